package window_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
)

// storedKey is a key's snapshot, timers and entries, byte for byte.
type storedKey[K flow.MapKey] struct {
	codec, state           string
	due                    int64
	collection, entryCodec string
	entries                map[K]string
}

// upgradeTo returns a driver that runs s on the stored key "k", at the time 21.
func (stored storedKey[K]) upgradeTo(t *testing.T, s spec) *driver {
	raw := func(id string) flow.Codec[string] {
		return flow.NewCodec(id, 1, func(s string) ([]byte, error) { return []byte(s), nil }, func(data []byte) (string, error) { return string(data), nil })
	}
	entries := flow.NewMap[K](stored.collection, raw(stored.entryCodec))
	old, err := flow.NewTestDriver(flow.Spec[string]{Clock: flow.WatermarkClock, Codec: raw(stored.codec), Collections: []flow.Collection{entries},
		Fold: func(_ context.Context, k *flow.Key[string], _ *kgo.Record) error {
			k.State = stored.state
			k.SetTimer("close", time.UnixMilli(stored.due))
			k.SetTimer("discard", time.UnixMilli(stored.due+1))
			for key, value := range stored.entries {
				entries.Of(k).Put(key, value)
			}
			return nil
		}}, flow.TestConfig{})
	require.NoError(t, err)
	require.NoError(t, old.Send(event("input", "k", 21)))
	d, err := flow.UpgradeTestDriver(old, s)
	require.NoError(t, err)
	return &driver{TestDriver: d, t: t, inputs: []string{"input"}}
}

// The bytes have each window as an entry of a collection, after events at the times 11, 12 and 21.
func TestOpenWindowsThatAreStoredAsEntriesContinue(t *testing.T) {
	finish := func(d *driver, want ...string) {
		t.Helper()
		d.send("input", 13, 22)
		d.expect()
		d.watermark(100)
		d.expect(want...)
		d.expectDeleted()
	}
	finish(storedKey[int64]{"window:tumbling(10ms,15ms):final:count", "\x46\x28\x02", 35, "windows", "count", map[int64]string{10: "\x04"}}.
		upgradeTo(t, count(t, window.Tumbling(10*ms, 15*ms), window.Final)), "10-20=3", "20-30=2")
	finish(storedKey[int64]{"window:hopping(20ms,10ms,15ms):final:json", "\x46", 35, "windows", "json", map[int64]string{0: "2", 10: "3", 20: "1"}}.
		upgradeTo(t, must(window.Aggregate(summing(window.Hopping(20*ms, 10*ms, 15*ms))))), "0-20=3", "10-30=5", "20-40=2")
	const zeros = "\x00\x00\x00\x00\x00\x00\x00"
	finish(storedKey[string]{"window:sessions(2ms,15ms):final:count", "\x3c", 30, "sessions", "count",
		map[string]string{zeros + "\x0c" + zeros + "\x0b": "\x04", zeros + "\x15" + zeros + "\x15": "\x02"}}.
		upgradeTo(t, count(t, window.Sessions(2*ms, 15*ms), window.Final)), "11-13=3", "21-22=2")
}
