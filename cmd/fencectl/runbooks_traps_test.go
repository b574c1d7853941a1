package main

import (
	"context"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/partitioner"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// In these tests, the operator overlooks a precondition of a runbook. The service or the command must say so.

// forbidBacklogs fails the test if any later commit has the field backlog.
func (f *jobFixture) forbidBacklogs() {
	f.cluster.ControlKey(kmsg.TxnOffsetCommit.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		for _, topic := range r.(*kmsg.TxnOffsetCommitRequest).Topics {
			for _, partition := range topic.Partitions {
				assert.NotContains(f, *partition.Metadata, "backlog")
			}
		}
		return nil, nil, false
	})
}

func TestAServiceThatRestartsWithLagStoresNoBacklog(t *testing.T) {
	withEachCounter(t, func(s *operatedService) {
		s.CreateTopic("more", 1, nil)
		s.inputs = append(s.inputs, "more")
		s.process(0)

		s.forbidBacklogs()
		s.put("more", 1, "b", "")
		s.process(1)
		s.expect("out", "a 1", "a 2", "b 1")
	})

	withJobFixture(t, 1, func(f *jobFixture) {
		for minute := range 2 {
			f.visit(0, minute, "a")
			m, err := persistence.New(append(f.options(), persistence.Stateless(), persistence.TransactionalIDPrefix("j.count"),
				persistence.Kafka(kgo.ConsumerGroup("j.count"), kgo.ConsumeTopics("visits")))...)
			require.NoError(f, err)

			ctx, cancel := context.WithCancel(f.Ctx)
			time.AfterFunc(10*time.Second, cancel)
			require.NoError(f, m.ProcessAtomically(ctx, func(*kgo.Record) error { return nil }))
			require.NoError(f, m.Close(f.Ctx))
			f.awaitCountOffset(int64(minute + 1))
			f.forbidBacklogs()
		}
	})

	withJobFixture(t, 1, func(f *jobFixture) {
		f.visit(0, 0, "a")
		f.runBriefly(f.resetJob())

		f.forbidBacklogs()
		f.visit(0, 2, "b")
		f.start(f.resetJob())
		f.expect("out", "count a 1", "count sum a 1 1")
		for _, r := range f.Read("j.source-visits.state", 0) {
			require.NotContains(f, format.PositionOf(r), "backlog")
		}
	})
}

func TestARebuildThatTheStartOffsetPreventsIsReported(t *testing.T) {
	withEachCounter(t, func(s *operatedService) {
		const warning = "the partition is not rebuilt"
		atEnd := persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd()))
		s.visit(0, 0, "a")
		s.serve(atEnd)
		require.Empty(s, s.log.Lines(warning))

		s.deleteOffset()
		s.serve(atEnd, rebuild)
		require.Len(s, s.log.Lines(warning), 1)

		s.deleteOffset()
		s.serve(rebuild)
		s.expect("out", "a 1")
		require.Len(s, s.log.Lines(warning), 1)
	})
}

func TestADrainResolvesAMismatchAfterTheInputHasGrown(t *testing.T) {
	tier.Long(t)
	leaves := keyAt(t, "leaves", 1, 1)
	for name, tc := range map[string]struct {
		damage func(*operatedService)
		want   []string
	}{
		"offset ahead":  {func(s *operatedService) { s.resetOffset(2) }, []string{"1", "2", "3"}},
		"offset behind": {func(s *operatedService) { s.resetOffset(0) }, []string{"1", "2", "3"}},
		"offsets expired": {func(s *operatedService) {
			s.deleteOffset()
			require.Contains(s, s.call(exitProblem, repartitionCount+" --drain"), "have expired")
			require.Contains(s, s.call(exitProblem, "verify --group j.count --input visits --snapshots j.count.state"), "set the group's offset to 1")
			s.resetOffset(1)
		}, []string{"1", "2", "3"}},
		"rebuild interrupted": {func(s *operatedService) {
			s.setCountCommit(0, format.Metadata{End: math.MaxInt64, Rebuilding: true}.String())
		}, []string{"1", "1", "2", "3"}},
	} {
		t.Run(name, func(t *testing.T) {
			withService(t, countUnless(never), func(s *operatedService) {
				s.group, s.state = "j.count", "j.count.state"
				s.visit(0, 0, leaves)
				s.serve()
				s.visit(0, 0, leaves)
				s.expandVisitsTo(2)
				s.visit(1, 0, leaves)
				tc.damage(s)

				require.Contains(s, s.call(exitProblem, repartitionCount), "run this with --drain")
				for range 2 {
					require.Contains(s, s.call(exitOK, repartitionCount+" --drain"), "your choice for each mismatch")
				}
				require.Contains(s, s.call(exitProblem, repartitionCount), "inconsistent", "the drain hides no mismatch")

				s.serve(persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Refuse),
					persistence.OnMismatch(persistence.OffsetAhead, persistence.Resume))
				s.call(exitOK, repartitionCount)
				s.serve()
				s.expect("out", tc.want...)
			})
		})
	}
}

func TestADrainForAMismatchSplitsNoKey(t *testing.T) {
	crosses := keyWith(t, "crosses", map[int]int32{2: 0, 3: 1})
	for want, damage := range map[string]func(*operatedService){
		"whose state is in another partition": func(s *operatedService) { s.visit(1, 0, crosses) },
		"check --group and --snapshots":       func(s *operatedService) { s.setCountCommit(1, format.Metadata{End: 1, Snapshots: "other"}.String()) },
		"belongs to a Stateless service": func(s *operatedService) {
			for partition := range int32(2) {
				commit := kadm.Offset{Topic: "visits", Partition: partition, LeaderEpoch: -1, Metadata: format.Metadata{End: format.Unknown, Owner: "o"}.String()}
				require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, s.group, kadm.OffsetsList{commit}.Offsets()))
			}
		},
		"pass --group writer": func(s *operatedService) {
			committed, err := s.admin.FetchOffsets(s.Ctx, s.group)
			require.NoError(s, err)
			require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, "writer", committed.Offsets()))
			require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, s.group, kadm.OffsetsList{{Topic: "visits", Partition: 1, LeaderEpoch: -1}}.Offsets()))
		},
		"delete that offset": func(s *operatedService) {
			s.visit(2, 0, "skipped")
			require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, s.group, kadm.OffsetsList{{Topic: "visits", Partition: 2, At: 1, LeaderEpoch: -1}}.Offsets()))
		},
	} {
		withJobFixture(t, 2, func(f *jobFixture) {
			s := &operatedService{f, "j.count", "j.count.state", []string{"visits"}, countUnless(never)}
			s.visit(0, 0, crosses)
			s.serve()
			s.resetOffset(0)
			s.expandVisitsTo(3)
			damage(s)

			require.Contains(s, s.call(exitProblem, repartitionCount+" --drain"), want)
			require.Equal(s, 2, s.PartitionsOf(s.state))
		})
	}
}

func TestRedriveWarnsOfAKeyThatOnlyAnotherPartitionerMoves(t *testing.T) {
	keys := keysUpTo(100)
	key := keys[slices.IndexFunc(keys, func(key string) bool {
		return murmur2([]byte(key), 2) == 0 && partitioner.ByName["fnv1a"]([]byte(key), 2) == 1
	})]

	withPrices(t, func(f *jobFixture) {
		f.put("visits", 0, key, "first")
		f.failInCounter("j.count", key)
		f.expandVisitsTo(2)
		f.call(exitOK, repartitionCount+" --partitioner fnv1a")

		require.Regexp(f, "WARNING: .*fnv1a", f.call(exitOK, "redrive --topic dead --dry-run"))
		require.NotContains(f, f.call(exitOK, "redrive --topic dead --partitioner fnv1a"), "WARNING")
		f.startCounter("j.count", false, "visits")
		f.expect("out", "j.count 1", "j.count 2")
	})
}

// The old partition's owner renews the tombstone of a moved key, which is then newer than the key's state.
func TestGetFindsAMovedKeyWhoseTombstoneWasRenewed(t *testing.T) {
	stays, leaves := keyAt(t, "stays", 0, 0), keyAt(t, "leaves", 1, 1)
	withService(t, countUnless(func(r *kgo.Record) bool { return string(r.Key) == stays }), func(s *operatedService) {
		s.group, s.state = "j.count", "j.count.state"
		s.visit(0, 0, stays)
		s.visit(0, 0, leaves)
		s.serve()
		s.expandVisitsTo(2)
		s.call(exitOK, repartitionCount)

		time.Sleep(11 * time.Minute) // makes the tombstone old enough to be renewed
		s.serve()
		output := s.call(exitOK, "get --snapshots j.count.state "+leaves)
		require.Regexp(s, "(?m)^1fencectl: ", output)
		require.Contains(s, output, "fencectl: partition 1,")
		require.Contains(s, output, "partition 0 has a newer tombstone")
		s.call(exitOK, "entries --snapshots j.count.state "+leaves)
	})
}
