package placement

import (
	"fmt"
	"log/slog"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// Every partition's poll needs the lock.
func TestThePartitionerRunsWithoutTheMonitorsLock(t *testing.T) {
	const n = 8
	var m *Monitor
	lockedCalls := 0
	assumed := func(key []byte, n int) int {
		if m.mu.TryLock() {
			m.mu.Unlock()
		} else {
			lockedCalls++
		}
		return Murmur2(key, n)
	}
	m = NewMonitor(Config{Assumed: assumed, Inputs: []string{"in"}, Snapshots: "state", Partitions: func() int { return n }, Log: slog.New(slog.DiscardHandler)})

	for i := range int32(30) { // no known partitioner fits, so the assumed one is also tried with other counts
		key := fmt.Sprint("key", i)
		m.PartitionOf([]byte(key))
		m.ObserveRecords([]*kgo.Record{{Topic: "in", Partition: i % n, Key: []byte(key)}})
		m.ObserveStates(i%n, slices.Values([]string{key}))
	}
	require.ErrorIs(t, m.Mismatch(), ErrPartitioner)
	require.Zero(t, lockedCalls)
}

func TestAnotherPartitionerIsAWarningOnlyIfItCanDoHarm(t *testing.T) {
	const n = 8
	for name, c := range map[string]struct {
		hasQueries    bool
		input, states Func
		level         string
	}{
		"no queries":           {false, CRC32, CRC32, "INFO"},
		"queries":              {true, CRC32, CRC32, "WARN"},
		"unknown partitioner":  {false, func([]byte, int) int { return 1 }, CRC32, "WARN"},
		"changed from murmur2": {false, CRC32, Murmur2, "WARN"},
		"changed from FNV-1a":  {false, CRC32, FNV1a, "WARN"},
	} {
		var log faketest.Log
		m := NewMonitor(Config{Assumed: Murmur2, Inputs: []string{"in"}, Snapshots: "state", Partitions: func() int { return n },
			HasQueries: c.hasQueries, Log: log.Logger()})
		for i := range 40 {
			key := fmt.Sprint("key", i)
			m.ObserveStates(int32(c.states([]byte(key), n)), slices.Values([]string{key}))
		}
		for i := range 40 {
			key := fmt.Append(nil, "key", i)
			m.ObserveRecords([]*kgo.Record{{Topic: "in", Partition: int32(c.input(key, n)), Key: key}})
		}

		require.ErrorIs(t, m.Mismatch(), ErrPartitioner, name)
		require.True(t, log.Has("level="+c.level, "keys of in "), "%s: %s", name, &log)
		require.Equal(t, c.level == "WARN", log.Has("level=WARN"), name)
		require.Equal(t, c.hasQueries, log.Has("queries must search"), name)
	}
}

// kgo guarantees that a TopicPartitioner gets one record at a time.
func TestOverlappingCallsShareNoTopicPartitioner(t *testing.T) {
	var place Func
	partitioner := kgo.BasicConsistentPartitioner(func(string) func(*kgo.Record, int) int {
		length := 0
		return func(r *kgo.Record, n int) int {
			length = len(r.Key)
			if string(r.Key) == "outer" {
				place([]byte("in"), n)
			}
			return length
		}
	})
	place = FromProducer(partitioner, func() string { return "t" })
	require.Equal(t, len("outer"), place([]byte("outer"), 100))
}

// The old snapshots belong to another input, so the service would stop with InputRecreated if only its input changed.
func TestTheAdviceForMovedKeysStartsWithoutTheOldState(t *testing.T) {
	const before, after = 2, 4
	var log faketest.Log
	m := NewMonitor(Config{Assumed: Murmur2, Inputs: []string{"in"}, Snapshots: "state", Partitions: func() int { return after }, Log: log.Logger()})
	m.WatchMovedKeys()

	for i := range 200 {
		key := fmt.Append(nil, "key", i)
		m.ObserveRecords([]*kgo.Record{{Topic: "in", Partition: int32(Murmur2(key, before)), Key: key}})
	}

	require.True(t, log.Has("before partitions were added", "with a new group and snapshot topic, or under a new job name"), "%s", &log)
}
