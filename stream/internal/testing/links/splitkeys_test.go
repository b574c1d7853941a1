package links

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

const splitKeyWarning = "a key has events in two partitions"

// sendUsers writes one visit for each of more keys than a step samples.
func sendUsers(s *streamtest.Cluster, partitioner func(key []byte, n int) int) {
	keys := make([][]string, s.Partitions)
	for i := range 1500 {
		key := fmt.Sprint("user-", i)
		p := partitioner([]byte(key), len(keys))
		keys[p] = append(keys[p], key)
	}
	for p := range s.Partitions {
		s.Send("visits", p, 0, keys[p]...)
	}
}

var acceptSplits = persistence.OnMismatch(persistence.SplitKey, persistence.Accept)

func TestSplitKeyIsNamedAndByJoinsIt(t *testing.T) {
	send := func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 2, 0, "a")
	}
	streamtest.Run(t, 3, func(s *streamtest.Cluster) {
		send(s)
		s.RunBoundedCount(stream.ByRecordKey, acceptSplits)
		s.Expect("a 1", "a 1")
		require.Regexp(s, splitKeyWarning+`.* with By .* step=count topic=visits .* key=a partitions="\[0 2\]"`, s.Logged())
	})
	streamtest.Run(t, 3, func(s *streamtest.Cluster) {
		send(s)
		s.RunBoundedCount(func(in stream.Stream[string]) stream.Keyed[string, string] { return stream.By(in, strings.ToLower) })
		s.Expect("a 2")
		require.NotContains(s, s.Logged(), splitKeyWarning)
	})
}

func TestSplitKeysOfTwoPartitionersAreReportedOnce(t *testing.T) {
	streamtest.Run(t, 3, func(s *streamtest.Cluster) {
		sendUsers(s, persistence.Murmur2)
		sendUsers(s, persistence.CRC32)
		s.RunBoundedCount(stream.ByRecordKey, acceptSplits)
		require.Equal(s, 1, strings.Count(s.Logged(), splitKeyWarning))
	})
}

func TestAnEventWhoseKeyHasItsStateElsewhereIsRefused(t *testing.T) {
	newJob := func() *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		visits := stream.ByRecordKey(stream.From(j, "visits", stream.Source[string]{}))
		stream.Total("total", visits, func(n int, _ stream.Event[string]) (int, error) { return n + 1, nil }).ToTopic("totals")
		return j
	}

	streamtest.Run(t, 3, func(s *streamtest.Cluster) {
		s.CreateTopic("totals", 1, map[string]string{"cleanup.policy": "compact"})
		home := int32(persistence.Murmur2([]byte("a"), 3))
		s.Send("visits", home, 0, "a")
		m := s.StartJob(newJob(), persistence.OnMismatch(persistence.SplitKey, persistence.Fail)).AwaitReady()
		s.AwaitCommitted(newJob())

		s.Send("visits", (home+1)%3, 0, "a")
		require.ErrorIs(s, m.Wait(), persistence.ErrPartitioner)
		require.Len(s, s.Read("totals", 0), 1)

		m = s.StartJob(newJob(), acceptSplits).AwaitReady()
		s.AwaitCommitted(newJob())
		require.Contains(s, m.Health().Steps[0].Health.SplitKeys, splitKeyWarning)
		m.Stop()
	})
}

func TestSplitKeysExcludeCustomPartitionersAndDroppedRecords(t *testing.T) {
	streamtest.Run(t, 3, func(s *streamtest.Cluster) {
		for p := range int32(2) {
			s.Send("visits", p, 0, "heartbeat")
		}
		for range 2 {
			sendUsers(s, func(key []byte, n int) int { return int(key[len(key)-1]) % n })
		}
		s.RunBoundedCount(stream.ByRecordKey)
		require.NotContains(s, s.Logged(), splitKeyWarning)
	})
}
