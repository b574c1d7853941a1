package stream_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"math/big"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// mixedValue has the kinds of values for which JSON allows more than one spelling.
type mixedValue struct {
	Text    string
	Floats  []float64
	Small   float32
	Quoted  uint64 `json:"quoted,string"`
	Omitted int    `json:",omitempty"`
	Nil     []int
	Bytes   []byte
	Array   [2]byte
	At      time.Time
	Wait    time.Duration
	Numbers map[int]json.Number
	Hosts   map[netip.Addr]*big.Int
	Raw     json.RawMessage
}

var mixed = mixedValue{
	Text:    "<é😀\u2028\ufffd\x00\b\x7f\"",
	Floats:  []float64{1e20, 1e21, 1e-7, math.Copysign(0, -1)},
	Small:   0.1,
	Quoted:  math.MaxUint64,
	Bytes:   []byte{0xff},
	Array:   [2]byte{1, 0xff},
	At:      time.Date(2024, time.March, 9, 1, 2, 3, 4000, time.FixedZone("", 5400)),
	Wait:    time.Second,
	Numbers: map[int]json.Number{9: "1.0", 10: "1e3"},
	Hosts:   map[netip.Addr]*big.Int{netip.IPv6Loopback(): big.NewInt(7)},
	Raw:     json.RawMessage(`["\ufffd"]`),
}

// mixedJob counts by record key and minute, and then writes each key's total from a fold with a composite key.
func mixedJob() *stream.Job {
	type key struct {
		Name string
		At   time.Time
	}
	type state struct {
		Total int64
		Value mixedValue
	}

	j := stream.NewJob("j", stream.Config{})
	visits := stream.From(j, "visits", stream.Source[string]{})
	counts := stream.Count("minutes", stream.ByRecordKey(visits), window.Tumbling(time.Minute, 0))
	byName := stream.By(counts, func(c streamtest.WordCount) key { return key{c.Key, mixed.At} })
	stream.Fold("total", byName, func(k *stream.Key[key, state, string], e stream.Event[streamtest.WordCount]) error {
		if k.State.Total == 0 {
			k.State.Value = mixed
		}
		k.State.Total += e.Value.Value
		k.Emit(fmt.Sprintf("%x %d", e.Value.Key, k.State.Total))
		return nil
	}, nil, stream.AnyOrder()).To("out", nil, nil)
	return j
}

// newestRecords describes the newest record of each key that starts with prefix.
func newestRecords(s *streamtest.Cluster, topic, prefix string) []string {
	lines := make(map[string]string)
	for partition := range s.Partitions {
		for _, r := range s.ReadUnpacked(topic, partition) {
			if strings.HasPrefix(string(r.Key), prefix) {
				lines[string(r.Key)] = fmt.Sprintf("%s %d %+q %+q", topic, partition, r.Key, r.Value)
			}
		}
	}
	return slices.Sorted(maps.Values(lines))
}

// The file has what release 0.5 stored when it was built with Go 1.26. Each version of Go writes these bytes and restarts from
// them, so it continues the work of any other.
func TestEachGoVersionStoresTheSameBytes(t *testing.T) {
	keys := []string{"k\x80", "k\x81", "k\ufffd", "k<😀\x7f"}
	streamtest.Run(t, 3, func(s *streamtest.Cluster) {
		producer := s.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()))
		send := func(partition int32, minute int, key string) {
			at := s.Epoch.Add(time.Duration(minute) * time.Minute)
			record := &kgo.Record{Topic: "visits", Partition: partition, Key: []byte(key), Value: []byte(`""`), Timestamp: at}
			require.NoError(s, producer.ProduceSync(s.Ctx, record).FirstErr())
		}
		sendAll := func(minute int) {
			for i, key := range keys {
				send(int32(i)%s.Partitions, minute, key)
			}
		}

		minutes := s.Copy()
		minutes.Group = "j.minutes"
		minutes.Input = "visits"

		var totals []string
		sendAll(0)
		for run := 1; run <= 2; run++ {
			m := s.StartJob(mixedJob()).AwaitReady()
			sendAll(10 * run) // closes the window of the previous events
			for _, key := range keys {
				totals = append(totals, fmt.Sprintf("%x %d", key, run))
			}
			s.Expect(totals...)
			// Partition 0 has two keys, and the event of the first already closes both windows.
			s.Eventually("the last event is committed", func() bool { return minutes.Committed(0).Offset == s.End("visits", 0) })
			m.Stop()
		}

		var definition struct{ Description json.RawMessage } // its other fields have random topic IDs
		require.NoError(s, json.Unmarshal(s.Read("j.definition", 0)[0].Value, &definition))
		stored := slices.Concat(
			[]string{string(definition.Description)},
			newestRecords(s, "j.minutes.state", "k"),
			newestRecords(s, "j.total.in.minutes", "["),
			newestRecords(s, "j.total.state", "["),
			newestRecords(s, "out", "["),
		)
		want, err := os.ReadFile("testdata/stored.txt")
		require.NoError(s, err)
		require.Equal(s, string(want), strings.Join(stored, "\n")+"\n")
	})
}

func TestAStateThatGo126StoredUnderAnotherNameNeedsAnUpgrade(t *testing.T) {
	type temperature struct {
		T int `json:"°C"`
	}
	encodeAsGo126 := func(v temperature) ([]byte, error) { return fmt.Appendf(nil, `{"T":%d}`, v.T), nil }
	go126 := flow.NewCodec("json", 1, encodeAsGo126, func([]byte) (temperature, error) { return temperature{}, nil })
	rename := func(data []byte) ([]byte, error) { return bytes.Replace(data, []byte(`"T"`), []byte(`"°C"`), 1), nil }

	warming := func(codec flow.Codec[temperature]) *stream.Job {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		visits := stream.ByRecordKey(stream.From(j, "visits", stream.Source[string]{}))
		stream.Fold("warm", visits, func(k *stream.Key[string, temperature, string], _ stream.Event[string]) error {
			k.State.T++
			k.Emit(fmt.Sprint(k.State.T))
			return nil
		}, nil, stream.StateCodec(codec)).To("out", nil, nil)
		return j
	}

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "a")
		m := s.StartJob(warming(go126))
		s.Expect("1")
		m.Stop()

		s.Send("visits", 0, 1, "a")
		s.RequireRefusal(warming(flow.JSON[temperature](1)), `has the member "T", which Go 1.26 wrote`)

		s.StartJob(warming(flow.JSON[temperature](2, rename)))
		s.Expect("1", "2")
	})
}
