package window_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
)

// These tests pin the stored bytes of joins and deduplication. A listing has one entry of the key "k" per line, as
// COLLECTION SUBKEY VALUE in hexadecimal.

func rawCodec(id string) flow.Codec[[]byte] {
	return flow.NewCodec(id, 1, func(data []byte) ([]byte, error) { return bytes.Clone(data), nil }, func(data []byte) ([]byte, error) { return data, nil })
}

func rawMap(name string) *flow.Map[string, []byte] {
	if name == "left" || name == "right" || name == "held" {
		return flow.NewMap[string](name, rawCodec("event"))
	}
	return flow.NewMap[string](name, rawCodec("varint"))
}

var storedCollections = []string{"left", "right", "unmatched", "unmatched-right", "ids", "times", "held", "deferred"}

func (d *driver) listing() string {
	text := "\n"
	for _, name := range storedCollections {
		entries, err := rawMap(name).Page(d.t.Context(), d.TestDriver, "k", nil, 100)
		require.NoError(d.t, err)
		for _, e := range entries {
			text += fmt.Sprintf("%s %x %x\n", name, e.Key, e.Value)
		}
	}
	return text
}

// driveStored returns a driver for s whose key "k" has the given codec ID, due time and entries.
func driveStored(t *testing.T, s spec, codecID string, due int64, listing string) *driver {
	writer := flow.Spec[[]byte]{Codec: rawCodec(codecID), Clock: flow.WatermarkClock,
		Timer: func(context.Context, *flow.Key[[]byte], string) error { return nil }}
	collections := make(map[string]*flow.Map[string, []byte])
	for _, name := range storedCollections {
		collections[name] = rawMap(name)
		writer.Collections = append(writer.Collections, collections[name])
	}
	writer.Fold = func(_ context.Context, k *flow.Key[[]byte], _ *kgo.Record) error {
		k.State = binary.AppendVarint(nil, due)
		k.SetTimer("close", time.UnixMilli(due))
		k.SetTimer("discard", time.UnixMilli(due+1))
		for line := range strings.Lines(strings.TrimSpace(listing)) {
			var name, subkey string
			var value []byte
			if _, err := fmt.Sscanf(line, "%s %x %x", &name, &subkey, &value); err != nil {
				return err
			}
			collections[name].Of(k).Put(subkey, value)
		}
		return nil
	}
	inputs := []string{"left", "right"}
	old, err := flow.NewTestDriver(writer, flow.TestConfig{Inputs: inputs})
	require.NoError(t, err)
	require.NoError(t, old.Send(event("left", "k", 1)))
	s.LateTopic = "late"
	upgraded, err := flow.UpgradeTestDriver(old, s)
	require.NoError(t, err)
	return &driver{TestDriver: upgraded, t: t, inputs: inputs}
}

func TestAJoinOfRelease03Continues(t *testing.T) {
	const stored = `
left 0000000000000064c36adadc0b0e01fbb6e41b2aeb21a6f57ffffffffffffffe 086c656674026b06313030
left 0000000000000064c36adadc0b0e01fbb6e41b2aeb21a6f57fffffffffffffff 086c656674026b06313030
left 000000000000006e644f102d44c8ebb874adf6d33b087a6e7fffffffffffffff 086c656674026b06313130
right 000000000000005fb92bf385ff9d3638ca0fe01acfc17cca7fffffffffffffff 0a7269676874026b043935
unmatched 0000000000000064c36adadc0b0e01fbb6e41b2aeb21a6f57ffffffffffffffe 00
unmatched 0000000000000064c36adadc0b0e01fbb6e41b2aeb21a6f57fffffffffffffff 00
unmatched 000000000000006e644f102d44c8ebb874adf6d33b087a6e7fffffffffffffff 00
`
	s := must(window.LeftJoin(joinSpec(2*ms, 3*ms, 0)))
	d := drive(t, s, "left", "right")
	d.send("left", 100, 100, 110)
	d.send("right", 95)
	require.Equal(t, stored, d.listing(), "events within the grace period are stored as before")

	d = driveStored(t, s, "window:leftjoin(2ms,3ms,0s):topics=45429258", 98, stored)
	d.watermark(100)
	d.send("left", 97)
	d.expect("97+95")
	d.watermark(103)
	d.send("right", 101)
	d.expect("100+101", "100+101")
	d.watermark(114)
	d.expect("110+")
	d.expectDeleted()
}

func TestADeduplicationOfRelease03Continues(t *testing.T) {
	const stored = `
ids 0000000000000064 00
times 0000000000000064 00
held 0000000000000082cf62b1c70127a9297e608671eab49918 086c656674026b06313330
`
	s := must(window.Deduplicate(window.Deduplication{Period: 10 * ms, Output: forward}))
	d := drive(t, s, "left", "right")
	d.send("left", 100, 130)
	d.watermark(101)
	require.Equal(t, stored, d.listing(), "events within the grace period are stored as before")

	d = driveStored(t, s, "window:deduplicate(10ms,0s):key", 111, stored)
	d.watermark(120)
	d.send("right", 110)
	d.watermark(151)
	d.expect("130")
	d.expectLate()
	d.expectDeleted()
}

// The subkey of a delayed event has the layout of a punctual event's: the time is in the first 8 bytes. In a join, a number
// is at byte 24. In deduplication, everything between the time and the last 16 bytes is the ID.
func TestEventsBehindTheGracePeriodAreStoredLikeOthers(t *testing.T) {
	d := drive(t, must(window.LeftJoin(joinSpec(2*ms, 3*ms, 0))), "left", "right")
	d.sendBehind("left", 100, 101)
	require.Equal(t, `
left 00000000000000643403428624b03931c83d2086020b15637fffffffffffffff0000000000000065 086c656674026b06313030
unmatched 00000000000000643403428624b03931c83d2086020b15637fffffffffffffff0000000000000065 00
`, d.listing())

	s := must(window.Deduplicate(window.Deduplication{Period: 10 * ms, Output: forward}))
	d = drive(t, s, "left", "right")
	d.sendBehind("left", 100, 101)
	const deferred = `
held 0000000000000064ffffffffffffffffc83d2086020b1563 086c656674026b06313030
deferred 00000000000000650000000000000064ffffffffffffffffc83d2086020b1563 00
`
	require.Equal(t, deferred, d.listing())

	// The held event was forwarded by an owner that did not know the index, and its entry there is left over.
	_, leftover, _ := strings.Cut(strings.TrimSpace(deferred), "\n")
	d = driveStored(t, s, s.Codec.ID(), 111, leftover)
	d.watermark(111)
	d.expect()
	d.expectDeleted()
}
