package main

import (
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// Each key's producer learns of the third partition in its own time, and the producers' clocks are random.
func TestACopyOfTheBacklogHasEachKeysUnprocessedRecordsInOrder(t *testing.T) {
	t.Parallel()
	for seed := range faketest.Seeds(20) {
		r := rand.New(rand.NewPCG(seed, 1))
		keys := keysUpTo(12)
		s := newFixtureWithState(t, len(keys))
		s.send(keys...)
		s.expand("in", 3)

		knownPartitions := make(map[string]int)
		for i := range 40 {
			key := keys[r.IntN(len(keys))]
			knownPartitions[key] = max(knownPartitions[key], 2+r.IntN(2))
			s.write(murmur2([]byte(key), knownPartitions[key]), time.Now().Add(time.Duration(r.IntN(50)-i)*time.Second), key)
		}
		s.send(keys...)

		const partitions = 2
		if growsSnapshots := r.IntN(2) == 1; growsSnapshots {
			s.expand("counts", 3)
		}
		require.NoError(t, s.cluster.CreateTopic("new", partitions, nil))
		text, _ := s.repartition(exitOK, "--settled", "--to-input", "new")
		require.Contains(t, text, "64 unprocessed records were copied to new")

		numbers := make(map[string]int)
		for id := range int32(partitions) {
			for _, record := range s.read("new", id) {
				numbers[string(record.Key)]++
				require.Equal(t, fmt.Sprint(1+numbers[string(record.Key)]), string(record.Value), "seed %d, key %s", seed, record.Key)
				require.Equal(t, murmur2(record.Key, partitions), id)
			}
		}
		for _, key := range keys {
			require.Equal(t, s.sent[key]-1, numbers[key])
		}
	}
}

// withMixedBacklog returns a service whose 30 keys each have one unprocessed record from before the growth, and one from after it.
func withMixedBacklog(t *testing.T) *repartitionFixture {
	s := newFixtureWithState(t, 30)
	s.send(keysUpTo(30)...)
	s.expand("in", 3)
	s.send(keysUpTo(30)...)
	require.NoError(t, s.cluster.CreateTopic("new", 2, nil))
	return s
}

// keysWithState counts keys and not snapshots, because a timer may have fired and written a key again.
func (s *repartitionFixture) keysWithState(partition int32) int {
	keys := make(map[string]bool)
	for _, r := range s.read("counts", partition) {
		if r.Value != nil {
			keys[string(r.Key)] = true
		}
	}
	return len(keys)
}

func TestACopyOfTheBacklogOmitsTheRecordsThatAStateContains(t *testing.T) {
	t.Parallel()
	s := withMixedBacklog(t)

	// These states have overtaken the committed offset, in keys that stay and in keys that leave.
	records := s.read("in", 0)
	firstUnprocessed := s.keysWithState(0)
	for _, r := range records[firstUnprocessed+1 : firstUnprocessed+9] {
		headers := format.NewHeaders(1).WithSource([]kgo.RecordHeader{{Key: format.FlowCodec, Value: []byte("json/1")}}, r.Offset)
		require.NoError(t, s.client().ProduceSync(s.ctx, &kgo.Record{Topic: "counts", Key: r.Key, Value: []byte(`["1","2"]`), Headers: headers}).FirstErr())
	}

	text, _ := s.repartition(exitOK, "--settled", "--to-input", "new")
	require.Contains(t, text, "52 unprocessed records were copied")
}

func TestACopyOfTheBacklogNeedsAnEmptyTopicAndStoppedProducers(t *testing.T) {
	t.Parallel()
	s := withMixedBacklog(t)
	require.NoError(t, s.cluster.CreateTopic("wide", 3, nil))
	for _, topic := range []string{"wide", "absent", "out"} {
		_, note := s.repartition(exitIncomplete, "--settled", "--to-input", topic)
		require.Contains(t, note, "pass an empty topic with 2 partitions as --to-input")
	}
	_, note := s.repartition(exitUsage, "--to-input", "new", "--dry-run")
	require.Contains(t, note, "neither --dry-run nor --drain")

	var hasSent atomic.Bool
	s.cluster.ControlKey(kmsg.Produce.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
		if !hasSent.Swap(true) {
			s.cluster.SleepControl(func() { s.send("late") })
		}
		return nil, nil, false
	})
	_, note = s.repartition(exitIncomplete, "--settled", "--to-input", "new")
	require.Contains(t, note, "has received records meanwhile, so stop its producers; delete topic new")
}

// A handler may give all snapshots of a batch the batch's last offset.
func TestACopyOfTheBacklogOmitsTheRecordsOfAWrittenBatch(t *testing.T) {
	t.Parallel()
	s := withMixedBacklog(t)
	firstUnprocessed := s.keysWithState(0)
	batch := s.read("in", 0)[firstUnprocessed : firstUnprocessed+8]
	for _, r := range batch {
		snapshot := &kgo.Record{Topic: "counts", Key: r.Key, Value: []byte("2"), Headers: format.NewHeaders(1).WithSource(nil, batch[7].Offset)}
		require.NoError(t, s.client().ProduceSync(s.ctx, snapshot).FirstErr())
	}

	text, note := s.repartition(exitOK, "--settled", "--to-input", "new", "--partitioner", "murmur2")
	require.Contains(t, text, "52 unprocessed records were copied")
	require.Contains(t, note, "may not have finished the record")
}

// No key leaves partition 0, and its records meet those of partition 1 in the copy.
func TestACopyOfOneProducersBacklogIsInTimeOrder(t *testing.T) {
	t.Parallel()
	s := newRepartitionFixture(t, 2)
	stays, moves := keyWith(t, "stays", map[int]int32{2: 0, 3: 0}), keyWith(t, "moves", map[int]int32{2: 1, 3: 0})
	at := time.Now().Add(-2 * time.Hour)
	for i := range 7 {
		at = at.Add(10 * time.Minute)
		s.write(0, at, stays)
		s.write(1, at, moves)
		if i == 0 {
			s.serve(2)
		}
	}
	s.expand("in", 3)
	s.expand("counts", 3)
	s.write(0, at.Add(time.Minute), stays, moves)

	// A state in the added partition makes the copy keep that partition.
	added := keyWith(t, "added", map[int]int32{3: 2})
	require.NoError(t, s.client().ProduceSync(s.ctx, &kgo.Record{Topic: "counts", Partition: 2, Key: []byte(added), Value: []byte("[]")}).FirstErr())

	require.NoError(t, s.cluster.CreateTopic("new", 3, nil))
	s.repartition(exitOK, "--settled", "--to-input", "new", "--partitioner", "murmur2")
	copied := s.read("new", 0)
	require.Len(t, copied, 14)
	require.True(t, slices.IsSortedFunc(copied, func(a, b *kgo.Record) int { return a.Timestamp.Compare(b.Timestamp) }))
}

func TestNoCopyOfTheBacklogIsAdvisedForTheReaderOfALink(t *testing.T) {
	t.Parallel()
	s := withMixedBacklog(t)
	_, note := s.repartition(exitProblem, "--settled")
	require.Contains(t, note, "--to-input")

	watermark := &kgo.Record{Topic: "in", Headers: []kgo.RecordHeader{{Key: format.FlowWatermark, Value: []byte("0")}}}
	require.NoError(t, s.client().ProduceSync(s.ctx, watermark).FirstErr())
	_, note = s.repartition(exitProblem, "--settled")
	require.NotContains(t, note, "--to-input")
}

func TestTheProducersMustStopBeforeADrainToACountThatIsNoMultiple(t *testing.T) {
	t.Parallel()
	s := newFixtureWithState(t, 30)
	s.send(keysUpTo(30)...)
	s.expand("in", 3)
	_, note := s.repartition(exitProblem, "--dry-run")
	require.Contains(t, note, "stop all producers and the service, then run this with --drain")
}

func TestRepartitionStoresTheNewCountEvenIfNoKeyMoves(t *testing.T) {
	t.Parallel()
	s := newRepartitionFixture(t, 2)
	keys := []string{keyAt(t, "a", 0, 0), keyAt(t, "b", 1, 1)}
	s.send(keys...)
	s.serve(2)
	s.expand("in", 4)
	s.expand("counts", 4)
	s.send(keys...)

	s.repartition(exitOK, "--settled")
	s.serveAndAudit(4)
}

func TestDoctorFindsNoSplitKeyAfterTheStopForAGrowth(t *testing.T) {
	t.Parallel()
	s := newRepartitionFixture(t, 2)
	moves := keyWith(t, "moves", map[int]int32{2: 1, 3: 0})
	s.send(moves, keyWith(t, "stays", map[int]int32{2: 0, 3: 0}))
	_, end := s.startService()
	require.Eventually(t, func() bool { return s.inputLag(2) == 0 }, 30*time.Second, 10*time.Millisecond)
	s.expand("in", 3)
	s.send(moves)
	require.ErrorIs(t, end(2), persistence.ErrPartitionMismatch)

	text, _ := s.call(exitProblem, "doctor", "--group", "g", "--input", "in", "--snapshots", "counts", "--prefix", "p")
	require.Contains(t, text, "ok    split keys")
}

// The producers learn of the growth between --drain and the start of the service.
func TestADrainStopsAtRecordsThatWereNotChecked(t *testing.T) {
	t.Parallel()
	s := newFixtureWithState(t, 30)
	s.send(keysUpTo(30)...)
	s.expand("in", 3)
	s.repartition(exitOK, "--drain")
	s.send(keysUpTo(30)...)

	for range 2 { // a restart must not clear the refusal
		_, end := s.startService(persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Refuse))
		require.ErrorContains(t, end(2), "has received records since fencectl repartition --drain")
	}
	for output := range s.outputs() {
		require.Regexp(t, " (1 of 1|timer-1)$", output)
	}

	require.NoError(t, s.cluster.CreateTopic("new", 2, nil))
	text, _ := s.repartition(exitOK, "--settled", "--to-input", "new")
	require.Contains(t, text, "60 unprocessed records were copied")
	require.Contains(t, text, "If nothing else reads in, let the producers write to new")
	for _, command := range regexp.MustCompile(`(?m)^ +fencectl (.*)$`).FindAllStringSubmatch(text, -1) {
		s.call(exitOK, strings.Fields(command[1])...)
	}

	s.startService(persistence.Kafka(kgo.ConsumeTopics("new")), persistence.SnapshotTopic("new-snapshots"))
	require.Eventually(t, func() bool {
		outputs := s.outputs()
		return !slices.ContainsFunc(keysUpTo(30), func(key string) bool { return outputs[key+" 2 of 2"] != 1 || outputs[key+" 3 of 3"] != 1 })
	}, 30*time.Second, 20*time.Millisecond)
}
