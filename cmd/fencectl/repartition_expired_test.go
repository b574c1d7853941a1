package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/partitioner"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// These tests move a loop after retention has deleted all records of some keys.

// agedLoop is a loop that counts the visits of each key.
type agedLoop struct {
	*jobFixture
	isHandler bool                          // it uses Run instead of ProcessAtomically
	place     func(key []byte, n int) int32 // the producers' partitioner
	// otherStates, if not nil, returns the snapshots that a record writes beside its count.
	otherStates func(m *persistence.Module, r *kgo.Record) ([]persistence.Snapshot, error)
}

func withAgedLoop(t *testing.T, partitions int32, test func(l *agedLoop)) {
	withJobFixture(t, partitions, func(f *jobFixture) {
		f.CreateTopic("j.count.state", partitions, map[string]string{"cleanup.policy": "compact"})
		test(&agedLoop{jobFixture: f, place: murmur2})
	})
}

func numberedKeys(prefix string, n int) (keys []string) {
	for i := range n {
		keys = append(keys, fmt.Sprint(prefix, i))
	}
	return keys
}

func nextCount(m *persistence.Module, r *kgo.Record, key []byte) (persistence.Snapshot, error) {
	state, _, err := m.Recover(r.Context, key)
	n, _ := strconv.Atoi(string(state.Value))
	return state.Update(r, []byte(strconv.Itoa(n+1))), err
}

func (l *agedLoop) count(m *persistence.Module, r *kgo.Record) error {
	state, err := nextCount(m, r, r.Key)
	if err != nil {
		return err
	}

	var others []persistence.Snapshot
	if l.otherStates != nil {
		if others, err = l.otherStates(m, r); err != nil {
			return err
		}
	}

	batch := persistence.Batch{Snapshots: append(others, state)}
	if l.isHandler {
		batch.Through = r
	}
	return m.Apply(r.Context, batch)
}

func (l *agedLoop) send(keys ...string) {
	partitions := l.PartitionsOf("visits")
	var records []*kgo.Record
	for _, key := range keys {
		records = append(records, &kgo.Record{Topic: "visits", Partition: l.place([]byte(key), partitions), Key: []byte(key)})
	}
	l.produce(records...)
}

// process sends a record of each key, and runs the loop until it has committed them.
func (l *agedLoop) process(keys ...string) {
	l.send(keys...)
	m, err := persistence.New(append(l.options(), persistence.Kafka(kgo.ConsumerGroup("j.count"), kgo.ConsumeTopics("visits")),
		persistence.SnapshotTopic("j.count.state"), persistence.TransactionalIDPrefix("j.count"))...)
	require.NoError(l, err)

	run := (*persistence.Module).ProcessAtomically
	if l.isHandler {
		run = runHandler
	}
	count := func(r *kgo.Record) error { return l.count(m, r) }
	ctx, stop := context.WithCancel(l.Ctx)
	defer stop()
	ended := make(chan error, 1)
	go func() { ended <- errors.Join(run(m, ctx, count), m.Close(l.Ctx)) }()

	ends, err := l.admin.ListEndOffsets(l.Ctx, "visits")
	require.NoError(l, err)
	for id, end := range ends["visits"] {
		if end.Offset == 0 { // an empty partition need not have a commit
			continue
		}
		l.await("the commit", func() bool {
			committed, _ := l.admin.FetchOffsets(l.Ctx, "j.count")
			return committed["visits"][id].At == end.Offset
		})
	}
	stop()
	require.NoError(l, <-ended)
}

// expire deletes all records of the input.
func (l *agedLoop) expire() {
	ends, err := l.admin.ListEndOffsets(l.Ctx, "visits")
	require.NoError(l, err)
	_, err = l.admin.DeleteRecords(l.Ctx, ends.Offsets())
	require.NoError(l, err)
}

// addProgressLists gives the commits of a handler the form that the former Module.Process has stored: they have a progress list,
// although a snapshot need not have the offset of its record.
func (l *agedLoop) addProgressLists() {
	committed, err := l.admin.FetchOffsets(l.Ctx, "j.count")
	require.NoError(l, err)
	offsets := committed.Offsets()
	for id, offset := range offsets["visits"] {
		meta, _ := format.ParseMetadata(offset.Metadata)
		list := format.Progress{Start: offset.At}
		meta.Progress = list.Encode()
		offset.Metadata = meta.String()
		offsets["visits"][id] = offset
	}
	require.NoError(l, l.admin.CommitAllOffsets(l.Ctx, "j.count", offsets))
}

func (l *agedLoop) countOf(key string) string {
	output := l.call(exitOK, "get "+key+" --snapshots j.count.state")
	count, _, _ := strings.Cut(output, "fencectl:") // the diagnostics follow the value
	return count
}

func TestRepartitionMovesALoopWithExpiredKeys(t *testing.T) {
	tier.Long(t)
	for name, tc := range map[string]struct {
		partitions     int32
		former, recent int // numbers of keys
		isHandler      bool
	}{
		"ProcessAtomically with one partition": {partitions: 1, former: 3, recent: 1},
		"ProcessAtomically with few keys":      {partitions: 2, former: 3, recent: 3},
		"a handler, which names no writers":    {partitions: 2, former: 1, recent: 19, isHandler: true},
		"no record left":                       {partitions: 2, former: 20},
	} {
		t.Run(name, func(t *testing.T) {
			withAgedLoop(t, tc.partitions, func(l *agedLoop) {
				l.isHandler = tc.isHandler
				former := numberedKeys("former", tc.former)
				l.process(former...)
				l.expire()
				if tc.recent > 0 {
					l.process(numberedKeys("recent", tc.recent)...)
				}
				l.expandVisitsTo(4)

				require.Contains(l, l.call(exitOK, repartitionCount), fmt.Sprintf("%d states of j.count.state", tc.former))
				l.process(former...)
				for _, key := range former {
					require.Equal(l, "2", l.countOf(key), key)
				}
			})
		})
	}
}

// The first move has removed the source offsets of the states that it has moved.
func TestRepartitionMovesExpiredKeysAgain(t *testing.T) {
	tier.Long(t)
	withAgedLoop(t, 2, func(l *agedLoop) {
		former := numberedKeys("former", 40)
		l.process(former...)
		l.expire()
		for _, partitions := range []int{4, 8} {
			l.expandVisitsTo(partitions)
			l.call(exitOK, repartitionCount)
		}

		l.process(former...)
		for _, key := range former {
			require.Equal(l, "2", l.countOf(key), key)
		}
	})
}

// Too few states move in the first step to vouch for each other in the second.
func TestRepartitionChecksExpiredKeysOnlyBeforeItsFirstMove(t *testing.T) {
	withAgedLoop(t, 2, func(l *agedLoop) {
		former := keyAt(t, "former", 0, 2)
		l.process(former)
		l.expire()
		l.process(keyAt(t, "recent", 0, 0), keyAt(t, "recent", 1, 1))
		l.expandVisitsTo(8)

		l.call(exitOK, repartitionCount+" --from 4")
		l.process(former)
		require.Equal(l, "2", l.countOf(former))
	})
}

// The state with another key is in that key's partition, and its record has expired. Many other states have the keys of their records.
func TestRepartitionRefusesAnExpiredStateWithAnotherKey(t *testing.T) {
	tier.Long(t)
	const custom, unproven = "states that were written for records with other keys", "states that cannot be traced to a record"
	ann, points := keyAt(t, "ann", 0, 0), []byte(keyAt(t, "ann/points", 0, 2))

	update := func(m *persistence.Module, r *kgo.Record) (persistence.Snapshot, error) {
		return nextCount(m, r, points)
	}
	omitRecord := func(*persistence.Module, *kgo.Record) (persistence.Snapshot, error) {
		return persistence.Snapshot{Key: points, Value: []byte("1"), SourceOffset: -1}, nil
	}
	omitOffset := func(*persistence.Module, *kgo.Record) (persistence.Snapshot, error) {
		return persistence.Snapshot{Key: points, Value: []byte("1")}, nil
	}
	for name, tc := range map[string]struct {
		build     func(*persistence.Module, *kgo.Record) (persistence.Snapshot, error)
		isHandler bool
		want      string
	}{
		"Update under ProcessAtomically": {update, false, custom},
		"Update in a handler":            {update, true, unproven},
		"no source offset":               {omitRecord, true, unproven},
		"a struct literal":               {omitOffset, true, unproven},
	} {
		for _, partitions := range []int32{1, 2} {
			t.Run(fmt.Sprint(name, " with ", partitions), func(t *testing.T) {
				withAgedLoop(t, partitions, func(l *agedLoop) {
					l.isHandler = tc.isHandler
					l.otherStates = func(m *persistence.Module, r *kgo.Record) ([]persistence.Snapshot, error) {
						if string(r.Key) != ann {
							return nil, nil
						}
						state, err := tc.build(m, r)
						return []persistence.Snapshot{state}, err
					}
					l.process(append(numberedKeys("former", 20), ann)...)
					l.expire()
					l.process(numberedKeys("former", 20)...) // the state of the first record loses its source offset 0
					l.expandVisitsTo(4)

					require.Contains(l, l.call(exitProblem, repartitionCount), tc.want)
					if tc.isHandler {
						l.addProgressLists()
						require.Contains(l, l.call(exitProblem, repartitionCount), tc.want)
					}
				})
			})
		}
	}
}

func TestRepartitionRefusesExpiredKeysWithoutEvidence(t *testing.T) {
	tier.Long(t)
	const unproven, misplaced = "states that cannot be traced to a record", "--partitioner murmur2 puts elsewhere"
	byLastDigit := func(key []byte, n int) int32 { return int32(int(key[len(key)-1]) % n) }
	for name, tc := range map[string]struct {
		partitions int32
		keys       int
		place      func([]byte, int) int32
		want       string
	}{
		"one partition":        {1, 40, murmur2, unproven},
		"too few states":       {2, 19, murmur2, unproven},
		"librdkafka":           {2, 40, partitioner.ByName["crc32"], misplaced},
		"a custom partitioner": {2, 40, byLastDigit, misplaced},
	} {
		t.Run(name, func(t *testing.T) {
			withAgedLoop(t, tc.partitions, func(l *agedLoop) {
				l.place = tc.place
				l.process(numberedKeys("former", tc.keys)...)
				l.expire()
				l.expandVisitsTo(4)

				require.Contains(l, l.call(exitProblem, repartitionCount), tc.want)
			})
		})
	}
}
