package main

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// These tests follow docs/operate/failover.md with partitions that are in different situations.

// ignored is the key of the events that change no state.
const ignored = "ignored"

// tallyLoop adds a byte to a key's state for each event.
func tallyLoop(ctx context.Context, m *persistence.Module) error {
	return m.ProcessSequentially(ctx, func(r *kgo.Record) error {
		if string(r.Key) == ignored {
			return nil
		}
		state, _, err := m.Recover(r.Context, r.Key)
		if err != nil {
			return err
		}
		return m.Write(r.Context, state.Update(r, append(state.Value, '.')))
	})
}

// tallyFlow is like tallyLoop. It has no event time.
var tallyFlow = flowRunner(flow.Spec[[]byte]{Codec: flow.Bytes(), Fold: func(_ context.Context, k *flow.Key[[]byte], r *kgo.Record) error {
	if string(r.Key) == ignored {
		k.Skip()
		return nil
	}
	k.State = append(k.State, '.')
	return nil
}})

// withEachTally runs a test for a loop and for a flow, with two partitions.
func withEachTally(t *testing.T, test func(*operatedService)) {
	tier.Long(t)
	for name, run := range map[string]func(context.Context, *persistence.Module) error{"loop": tallyLoop, "flow": tallyFlow} {
		t.Run(name, func(t *testing.T) {
			withJobFixture(t, 2, func(f *jobFixture) { test(&operatedService{f, "g", "state", []string{"visits"}, run}) })
		})
	}
}

// sendAged writes events that are as old as if they had waited in the input.
func (s *operatedService) sendAged(partition int32, key string, count int, age time.Duration) {
	for range count {
		s.produce(&kgo.Record{Topic: "visits", Partition: partition, Key: []byte(key), Timestamp: time.Now().Add(-age)})
		time.Sleep(10 * time.Millisecond) // gives each event its own timestamp
	}
}

func (s *operatedService) tallies() map[string]int {
	tallies := make(map[string]int)
	for id := range s.Partitions {
		for _, r := range s.Read(s.state, id) {
			tallies[string(r.Key)] = len(r.Value)
		}
	}
	return tallies
}

// resumeAtInGuide returns the first value of --resume-at after a heading of the failover guide.
func (s *operatedService) resumeAtInGuide(heading string) string {
	match := regexp.MustCompile(`(?s)# ` + heading + `\n.*?--resume-at (\w+)`).FindStringSubmatch(readPage(s, "docs/operate/failover.md"))
	require.NotNil(s, match, heading)
	return match[1]
}

func (s *operatedService) preview(resumeAt string) string {
	s.Helper()
	return s.call(exitOK, s.copyCommand("--dry-run --resume-at "+resumeAt))
}

// advisedResumeAt previews a copy, and returns the value of --resume-at that the warnings advise, or else the same value.
func (s *operatedService) advisedResumeAt(resumeAt string) string {
	if advice := regexp.MustCompile(`warning: .* pass --resume-at (\S+)`).FindStringSubmatch(s.preview(resumeAt)); advice != nil {
		return advice[1]
	}
	return resumeAt
}

// keepState follows the guide and the command's advice, and then runs the service.
func (s *operatedService) keepState() {
	s.copyState("--resume-at " + s.advisedResumeAt(s.resumeAtInGuide("Keep the state")))
	s.serve()
}

// syncGroup replaces the group's offsets.
func (s *operatedService) syncGroup(offsets ...kadm.Offset) {
	s.deleteGroupForRebuild(s.group)
	require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, s.group, kadm.OffsetsList(offsets).Offsets()))
}

// commitOf returns the group's commit for a partition of the input.
func (s *operatedService) commitOf(partition int32) kadm.Offset {
	committed, err := s.admin.FetchOffsets(s.Ctx, s.group)
	require.NoError(s, err)
	commit := committed["visits"][partition]
	return kadm.Offset{Topic: "visits", Partition: partition, At: commit.At, LeaderEpoch: -1, Metadata: commit.Metadata}
}

// Partition 1 has never had an event, so a refused start can commit the mirror's topic ID for it.
func TestARefusedStartOnAMirrorDoesNotMakeTheOldOffsetsApply(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		const expired = 20
		s.sendAged(0, "a", 50, 0)
		s.serve()
		s.sendAged(0, "a", 30, 0)
		translated := s.commitOf(0)
		translated.At -= expired
		s.becomeMirror("visits", func(all []*kgo.Record) []*kgo.Record { return all[min(expired, len(all)):] })
		s.becomeMirror("state", nil)
		s.syncGroup(translated)

		s.await("a commit for the empty partition", func() bool {
			require.ErrorIs(s, s.tryServing(), persistence.InputRecreated)
			return s.commitOf(1).Metadata != ""
		})
		s.expectRefusal("", "offsets do not apply to visits")
		s.keepState()
		require.Equal(s, map[string]int{"a": 80}, s.tallies())
	})
}

// The mirror lacks two events that the snapshots of partition 1 contain. Partition 0 was lagging.
func TestAStateIsKeptAfterAMirrorThatPreservesOffsetsWasRefused(t *testing.T) {
	for _, isPartlyAccepted := range []bool{true, false} {
		t.Run(fmt.Sprint(isPartlyAccepted), func(t *testing.T) {
			withEachTally(t, func(s *operatedService) {
				s.sendAged(0, "a", 10, time.Hour)
				s.sendAged(1, "b", 10, 0)
				s.serve()
				s.becomeMirror("visits", func(all []*kgo.Record) []*kgo.Record { return all[:10-2*all[0].Partition] })
				s.becomeMirror("state", nil)
				s.deleteGroupForRebuild(s.group)
				if isPartlyAccepted {
					s.await("a commit for partition 0", func() bool {
						require.Error(s, s.tryServing(persistence.OnMismatch(persistence.InputRecreated, persistence.Accept)))
						return s.commitOf(0).Metadata != ""
					})
				}
				s.sendAged(0, "a", 5, time.Hour)

				s.preview("end")
				s.expectRefusal("--resume-at cautious", "no translated offset")
				require.NotContains(s, s.copyState("--resume-at "+s.resumeAtInGuide("A mirror that preserves offsets")), "warning: partition")
				s.serve()
				require.Equal(s, map[string]int{"a": 15, "b": 10}, s.tallies())
			})
		})
	}
}

// failOverWithLag leaves partition 0 without its last snapshot, and partition 1 with 100 unprocessed events.
func (s *operatedService) failOverWithLag() {
	s.sendAged(0, "a", 10, 0)
	s.sendAged(1, "b", 10, time.Hour)
	s.serve()
	mirrored := len(s.Read("state", 0))
	s.sendAged(0, "a", 1, 0)
	s.serve()
	s.sendAged(1, "b", 100, time.Hour)

	s.failOver(0, func(all []*kgo.Record) []*kgo.Record {
		if all[0].Partition == 0 {
			return all[:mirrored]
		}
		return all
	})
}

func TestAMissingSnapshotSkipsNothingInALaggingPartition(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.failOverWithLag()
		s.keepState()
		require.Equal(s, map[string]int{"a": 11, "b": 110}, s.tallies())
	})
}

func TestAQuietPartitionRepeatsNothingInABusyPartition(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.sendAged(1, "b", 1, 0)
		s.serve()
		s.sendAged(1, ignored, 1, 0)
		s.sendAged(0, "a", 100, 0)
		s.serve()
		s.failOver(0, nil)

		s.keepState()
		require.Equal(s, map[string]int{"a": 100, "b": 1}, s.tallies())
	})
}

func TestNoPartitionLeavesItsTranslatedOffsetInSilence(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		began := time.Now().UTC().Format(time.RFC3339)
		s.failOverWithLag()

		require.Contains(s, s.preview("end"), "partition 1: events at offsets 10 to 109 of visits could be skipped")
		printed := s.preview(began)
		require.Contains(s, printed, "partition 0: events at offsets 0 to 9 of visits could count twice")
		require.Contains(s, printed, "partition 1: events at offsets 10 to 109 of visits could be skipped")
		printed = s.preview("cautious")
		require.Contains(s, printed, "partition 0: visits resumes at offset 10 instead of the translated offset 11")
		require.NotRegexp(s, "partition 1: (events|visits|at least)", printed)
	})
}

func TestTheAdviceWorksAfterACopyHasReplacedTheTranslatedOffsets(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.failOverWithLag()
		s.call(exitOK, s.copyCommand("--resume-at end"))

		command := s.copyCommand("--resume-at cautious")
		require.Contains(s, s.call(exitProblem, command), "pass a new name as --to-snapshots")
		s.call(exitOK, strings.Replace(command, "state-new", "state-newer", 1))
		s.state = "state-newer"
		s.serve()
		require.Equal(s, map[string]int{"a": 11, "b": 110}, s.tallies())
	})
}

func TestAnOldEventWithAFutureTimestampRewindsNothing(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.sendAged(0, "a", 1, -24*time.Hour)
		s.sendAged(0, "a", 10, 0)
		s.serve()
		s.failOver(0, nil)

		s.keepState()
		require.Equal(s, map[string]int{"a": 11}, s.tallies())
	})
}

// A translated offset lags, so it can be below the start of a partition that has been quiet for long.
func TestAPartitionWhoseEventsHaveExpiredNeedsNoOtherChoice(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.sendAged(0, "a", 5, 0)
		s.serve()
		s.failOver(2, nil)
		s.deleteAllRecords("visits")

		require.Contains(s, s.preview(s.resumeAtInGuide("Keep the state")), "offsets 3 to 4 of visits are deleted")
		s.keepState()
		require.Equal(s, map[string]int{"a": 5}, s.tallies())
	})
}

// Once its time has passed, the event looks like a punctual one that delayed events follow, as in the next test.
func TestAnEventFromAFastClockRewindsNothingInSilence(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.sendAged(0, "fast", 1, -5*time.Minute)
		s.sendAged(0, "a", 10, 0)
		s.serve()
		s.failOver(0, nil)
		time.Sleep(10 * time.Minute) // the clock passes the timestamp of the first event

		isLoop := strings.Contains(s.commitOf(0).Metadata, ";progress=")
		printed := s.copyState("--resume-at cautious")
		s.serve()
		if isLoop { // its commit has an offset, which settles the matter
			require.Equal(s, map[string]int{"fast": 1, "a": 10}, s.tallies())
			return
		}
		require.Contains(s, printed, "partition 0: visits resumes at offset 0 instead of the translated offset 11")
		require.Equal(s, map[string]int{"fast": 2, "a": 20}, s.tallies())
	})
}

// The mirror has the events and their commit, but lacks their snapshots.
func TestADelayedLastEventHidesNoEventsThatTheMirroredStateLacks(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.sendAged(0, "a", 10, 0)
		s.serve()
		mirrored := len(s.Read("state", 0))
		time.Sleep(5 * time.Minute) // the partition is quiet
		s.sendAged(0, "a", 20, 0)
		s.sendAged(0, "a", 1, 10*time.Minute)
		s.serve()
		s.failOver(0, func(all []*kgo.Record) []*kgo.Record { return all[:min(mirrored, len(all))] })

		s.keepState()
		require.Equal(s, map[string]int{"a": 31}, s.tallies())
	})
}

// withSlowTally runs a test for a tally in a handler. While *isStuck is set, the records of the key "slow" do not finish.
func withSlowTally(t *testing.T, test func(s *operatedService, isStuck *atomic.Bool)) {
	tier.Long(t)
	var isStuck atomic.Bool
	run := func(ctx context.Context, m *persistence.Module) error {
		return runHandler(m, ctx, func(r *kgo.Record) error {
			if string(r.Key) == "slow" && isStuck.Load() {
				return errLeftUnfinished
			}
			state, _, err := m.Recover(r.Context, r.Key)
			if err != nil || state.Contains(r) {
				return err
			}
			return m.Write(r.Context, state.Update(r, append(state.Value, '.')))
		})
	}
	withJobFixture(t, 2, func(f *jobFixture) { test(&operatedService{f, "g", "state", []string{"visits"}, run}, &isStuck) })
}

// preserveOffsets fails over to a mirror that lacks the last event of partition 1, and deletes the group as the guide says.
func (s *operatedService) preserveOffsets() {
	s.becomeMirror("visits", func(all []*kgo.Record) []*kgo.Record { return all[:len(all)-int(all[0].Partition)] })
	s.becomeMirror("state", nil)
	s.deleteGroupForRebuild(s.group)
}

func TestPreservedOffsetsWarnOfEventsThatOvertookAnUnfinishedOne(t *testing.T) {
	withSlowTally(t, func(s *operatedService, isStuck *atomic.Bool) {
		isStuck.Store(true)
		s.sendAged(0, "slow", 1, 0)
		s.sendAged(0, "a", 10, 0)
		s.sendAged(1, "b", 10, 0)
		s.serve()
		s.preserveOffsets()

		printed := s.preview("preserved")
		require.Contains(s, printed, "partition 0: events at offsets 0 to 10 of visits could count twice")
		require.NotContains(s, printed, "partition 1:")
	})
}

// The last blocking write of partition 0 has committed with the offset 9. A refused start commits that offset again.
func TestPreservedOffsetsRepeatNothingAfterARefusedStart(t *testing.T) {
	withSlowTally(t, func(s *operatedService, isStuck *atomic.Bool) {
		s.sendAged(0, "slow", 10, 0)
		s.sendAged(1, "b", 10, 0)
		s.serve()
		s.preserveOffsets()

		isStuck.Store(true)
		s.await("a commit for partition 0", func() bool {
			require.Error(s, s.tryServing(persistence.OnMismatch(persistence.InputRecreated, persistence.Accept)))
			return s.commitOf(0).Metadata != ""
		})
		isStuck.Store(false)

		s.copyState("--resume-at preserved")
		s.serve()
		require.Equal(s, map[string]int{"slow": 10, "b": 10}, s.tallies())
	})
}

// MirrorMaker translates coarsely for a group that lags, and syncs no commit whose translation has not advanced.
func TestAStaleTranslatedOffsetRepeatsNoEventsInSilence(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.sendAged(0, "a", 20, 0)
		s.serve()
		stale := s.commitOf(0)
		stale.At = 0
		s.sendAged(0, "a", 100, 0)
		s.serve()
		s.failOver(0, nil)
		s.syncGroup(stale)

		printed := s.preview("cautious")
		require.NotContains(s, printed, "all checks passed")
		if isLoop := strings.Contains(stale.Metadata, ";progress="); !isLoop {
			require.Contains(s, printed, "partition 0: up to 120 of the events of visits from offset 0 on could count twice")
			return
		}

		require.Contains(s, printed, "partition 0: at least 100 of the events of visits will count twice, and up to 120")
		require.Contains(s, printed, "set the partition's offset to 100")
		s.syncGroup(kadm.Offset{Topic: "visits", At: 100, LeaderEpoch: -1})
		s.copyState("--resume-at translated")
		s.serve()
		require.Equal(s, map[string]int{"a": 140}, s.tallies())
	})
}

// After a crash, MirrorMaker copies the last snapshots again. The original cluster fails before it has caught up.
func TestNoEventIsSkippedWhileTheMirrorCopiesSnapshotsAgain(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.sendAged(0, "a", 10, 0)
		s.serve()
		first := len(s.Read("state", 0))
		s.sendAged(0, "a", 90, 0)
		s.serve()
		s.failOver(0, func(all []*kgo.Record) []*kgo.Record { return append(all, all[:min(first, len(all))]...) })

		require.Contains(s, s.preview("end"), "partition 0: events at offsets 10 to 99 of visits could be skipped")
		s.keepState()
		require.Equal(s, map[string]int{"a": 100}, s.tallies())
	})
}

// commitAlone writes a record in a transaction of its own, so that a marker follows it.
func (s *operatedService) commitAlone(r *kgo.Record) {
	producer := s.Client(kgo.TransactionalID("producer"), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	require.NoError(s, producer.BeginTransaction())
	require.NoError(s, producer.ProduceSync(s.Ctx, r).FirstErr())
	require.NoError(s, producer.EndTransaction(s.Ctx, kgo.TryCommit))
}

// A transactional program has copied the events with their timestamps. Its markers have the time of the copy.
func TestATimeResolvesToAnEventAndNotToAMarker(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.sendAged(0, "a", 3, 2*time.Hour)
		s.serve()
		s.sendAged(0, "a", 1, 0)

		s.CreateTopic("moved", 2, nil)
		for _, event := range s.Read("visits", 0) {
			s.commitAlone(&kgo.Record{Topic: "moved", Key: event.Key, Timestamp: event.Timestamp})
		}

		s.copyState("--to-input moved --resume-at " + time.Now().Add(-time.Hour).UTC().Format(time.RFC3339))
		s.inputs = []string{"moved"}
		s.serve()
		require.Equal(s, map[string]int{"a": 4}, s.tallies())
	})
}

func TestACopyDoesNotHideSnapshotsOfAnotherInput(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.sendAged(0, "a", 5, 0)
		s.serve()
		stray := s.Read("state", 0)
		s.becomeMirror("visits", nil)
		s.deleteGroupForRebuild(s.group)
		s.serve(persistence.OnMismatch(persistence.InputRecreated, persistence.Rebuild))
		s.copyRecords("state", stray)

		s.expectRefusal("", "has received snapshots of another input than visits")
		require.Contains(s, s.call(exitProblem, "verify"+s.flags()), "InputRecreated")
	})
}

// By default, MirrorMaker puts the original cluster's alias before each topic's name.
func TestTheAdviceForTwoRenamedInputsWorks(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.CreateTopic("refunds", 2, nil)
		s.inputs = []string{"refunds", "visits"}
		s.sendAged(0, "a", 3, 0)
		s.produce(&kgo.Record{Topic: "refunds", Key: []byte("a")})
		s.serve()

		synced, err := s.admin.FetchOffsets(s.Ctx, s.group)
		require.NoError(s, err)
		var renamed []kadm.Offset
		synced.Each(func(o kadm.OffsetResponse) {
			renamed = append(renamed, kadm.Offset{Topic: "A." + o.Topic, Partition: o.Partition, At: o.At, LeaderEpoch: -1, Metadata: o.Metadata})
		})
		for _, input := range s.inputs {
			s.CreateTopic("A."+input, 2, nil)
			s.copyRecords("A."+input, s.Read(input, 0))
		}
		s.becomeMirror("state", nil)
		s.syncGroup(renamed...)
		_, err = s.admin.DeleteTopics(s.Ctx, s.inputs...)
		require.NoError(s, err)

		for _, inputs := range []string{"refunds,visits", "A.refunds,A.visits", "A.refunds,visits"} {
			status, printed := s.try(s.Ctx, s.copyCommand("--resume-at cautious --dry-run --input "+inputs))
			require.NotEqual(s, exitOK, status)
			require.Contains(s, printed, "pass their original names as --input, and their new names as --to-input")
		}

		s.copyState("--resume-at cautious --to-input A.refunds,A.visits")
		s.inputs = []string{"A.refunds", "A.visits"}
		s.produce(&kgo.Record{Topic: "A.refunds", Key: []byte("a")})
		s.serve()
		require.Equal(s, map[string]int{"a": 5}, s.tallies())
	})
}

func TestTheWayBackRefusesTheSnapshotTopicFromBeforeTheFailover(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.sendAged(0, "a", 5, 0)
		s.serve()
		s.failOver(0, nil)
		s.copyState("--resume-at end")
		s.sendAged(0, "a", 5, 0)
		s.serve()

		s.state = "state"
		s.failOver(0, nil)
		s.expectRefusal("--resume-at end --to-snapshots state-3", "pass the snapshot topic that the service last used")
	})
}

// The mirror lacks the transaction markers, so the original offset is too high for it.
func TestAnUntranslatedOffsetSkipsNoEventsInSilence(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		for range 5 {
			s.commitAlone(&kgo.Record{Topic: "visits", Key: []byte("a")})
		}
		s.serve()
		s.sendAged(0, "a", 10, 0)
		s.failOver(0, nil)

		require.Regexp(s, "events at offsets 5 to 9 of visits could be skipped|resumes at offset 5 instead", s.preview("cautious"))
	})
}

func TestAPartitionWithoutSnapshotsDoesNotReturnToEventsFromBeforeTheServiceBegan(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.sendAged(1, "old", 5, 0)
		s.serve(persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd())))
		s.sendAged(0, "a", 5, 0)
		s.serve()
		s.failOver(0, nil)

		s.keepState()
		require.Equal(s, map[string]int{"a": 5}, s.tallies())
	})
}

func TestASecondCopyAcceptsAnOldLogThatIsLongerThanTheFirstCopy(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		for range 6 {
			s.sendAged(0, "a", 1, 0)
			s.serve()
		}
		s.failOver(0, nil)
		s.call(exitOK, s.copyCommand("--resume-at end"))
		s.call(exitOK, s.copyCommand("--resume-at cautious --to-snapshots state-newer"))
	})
}

// In each case, the mirror has synced only the commit after the first 10 events, and the state has 40 more.
func TestAStaleTranslatedOffsetIsReportedInEachSituation(t *testing.T) {
	copyFirstAgain := func(all []*kgo.Record) []*kgo.Record { return append(all, all[:min(1, len(all))]...) }
	for name, c := range map[string]struct {
		age           time.Duration // of the first event after that commit
		snapshots     func([]*kgo.Record) []*kgo.Record
		duplicates    int // of the first events, in the mirror's input
		resumesAtTime bool
	}{
		"a fast clock":                    {age: -time.Minute},
		"snapshots that are copied again": {snapshots: copyFirstAgain},
		"events that were copied twice":   {duplicates: 10},
		"a time":                          {resumesAtTime: true},
	} {
		t.Run(name, func(t *testing.T) {
			withEachTally(t, func(s *operatedService) {
				s.sendAged(0, "a", 10, 0)
				s.serve()
				stale := s.commitOf(0)
				resumeAt := "cautious"
				if c.resumesAtTime {
					resumeAt = time.Now().Add(-time.Second).UTC().Format(time.RFC3339)
				}
				s.sendAged(0, "b", 1, c.age)
				s.sendAged(0, "b", 39, 0)
				s.serve()

				s.becomeMirror("visits", func(all []*kgo.Record) []*kgo.Record { return slices.Concat(all[:min(c.duplicates, len(all))], all) })
				s.becomeMirror("state", c.snapshots)
				stale.At += int64(c.duplicates)
				s.syncGroup(stale)
				time.Sleep(time.Minute) // the clock passes all timestamps

				require.Regexp(s, "partition 0: (at least|up to) (39|40) of the events", s.preview(resumeAt))
			})
		})
	}
}

func TestACopyMakesItsFetchesSmallEnoughForAQuota(t *testing.T) {
	withEachTally(t, func(s *operatedService) {
		s.sendAged(0, "a", 3, 0)
		s.serve()
		s.failOver(0, nil)
		s.cluster.ControlKey(kmsg.Fetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			s.cluster.KeepControl()
			throttled := r.ResponseKind().(*kmsg.FetchResponse)
			throttled.ThrottleMillis = 1000
			return throttled, nil, fakekafka.FetchMaxBytes(r.(*kmsg.FetchRequest)) > 300_000
		})

		s.call(exitOK, s.copyCommand("--dry-run --resume-at cautious --timeout 2m"))
	})
}
