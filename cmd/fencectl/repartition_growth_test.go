package main

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
)

// These tests add partitions to the input of a loop or flow without preparation, and then follow the advice. They use virtual time.

// withTwoPartitions runs a test for a service whose topics begin with two partitions.
func withTwoPartitions(t *testing.T, run func(context.Context, *persistence.Module) error, test func(*operatedService)) {
	withJobFixture(t, 2, func(f *jobFixture) { test(&operatedService{f, "g", "state", []string{"visits"}, run}) })
}

// sendAmong writes an event like a producer that knows of the given number of partitions.
func (s *operatedService) sendAmong(partitions int, at time.Time, key, value string) {
	s.produce(&kgo.Record{Topic: s.inputs[0], Partition: murmur2([]byte(key), partitions), Key: []byte(key), Value: []byte(value), Timestamp: at})
}

// serveDuring runs a member, calls change once the member is processing, and returns the member's error.
func (s *operatedService) serveDuring(change func(), more ...persistence.Option) error {
	const ready = "the member is ready"
	earlier := len(s.log.Lines(ready))
	ended := make(chan error, 1)
	go func() { ended <- s.tryServing(more...) }()
	s.await("a ready member", func() bool { return len(s.log.Lines(ready)) > earlier })
	change()
	return <-ended
}

func (s *operatedService) results() (all []string) {
	for _, r := range s.Read("out", 0) {
		all = append(all, string(r.Value))
	}
	return all
}

func TestAJoinStopsIfOneOfItsInputsDoubles(t *testing.T) {
	key := keyAt(t, "order", 0, 2)
	join := flowRunner(flow.Spec[bool]{Codec: flow.JSON[bool](1), Fold: func(_ context.Context, k *flow.Key[bool], r *kgo.Record) error {
		if r.Topic == "visits" {
			k.State = true
			return nil
		}
		k.Emit(&kgo.Record{Topic: "out", Value: fmt.Appendf(nil, "paid, order known: %v", k.State)})
		return nil
	}})
	withTwoPartitions(t, join, func(s *operatedService) {
		s.CreateTopic("payments", 2, nil)
		s.inputs = []string{"visits", "payments"}
		err := s.serveDuring(func() {
			s.expandVisitsTo(4)
			s.sendAmong(4, time.Now(), key, "")
			s.produce(&kgo.Record{Topic: "payments", Key: []byte(key)})
		})
		require.ErrorIs(s, err, persistence.ErrPartitionMismatch)
		require.Empty(s, s.results())
	})
}

var refuseLocked = persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Refuse)

func (s *operatedService) repartitionCommand() string {
	return "repartition --prefix g --settled" + s.flags()
}

// copyBacklog copies the backlog to the topic "new", as the command must advise, and returns the commands that it prints.
func (s *operatedService) copyBacklog() (commands []string) {
	require.Contains(s, s.call(exitProblem, s.repartitionCommand()), "run this with --to-input")
	s.CreateTopic("new", 2, nil)
	steps := s.call(exitOK, s.repartitionCommand()+" --to-input new")
	for _, match := range regexp.MustCompile(`(?m)^ +fencectl (.*)$`).FindAllStringSubmatch(steps, -1) {
		commands = append(commands, match[1])
	}
	return commands
}

// continueWithCopy runs the commands of copyBacklog, and gives the service its new topics.
func (s *operatedService) continueWithCopy(commands []string) {
	for _, command := range commands {
		s.call(exitOK, command)
	}
	s.inputs, s.state = []string{"new"}, "new-snapshots"
}

// orderTimeouts cancels an order that is not paid within 6 s.
func orderTimeouts() func(context.Context, *persistence.Module) error {
	return flowRunner(flow.Spec[bool]{
		Codec: flow.JSON[bool](1),
		Fold: func(_ context.Context, k *flow.Key[bool], r *kgo.Record) error {
			if string(r.Value) == "order" {
				k.State = true
				k.SetTimer("timeout", r.Timestamp.Add(6*time.Second))
				return nil
			}
			k.Emit(&kgo.Record{Topic: "out", Value: fmt.Appendf(nil, "paid, order known: %v", k.State)})
			k.Delete()
			return nil
		},
		Timer: func(_ context.Context, k *flow.Key[bool], _ string) error {
			k.Emit(&kgo.Record{Topic: "out", Value: []byte("canceled")})
			k.Delete()
			return nil
		},
	})
}

func TestNoTimerFiresWithoutTheEventsOfAnAddedPartition(t *testing.T) {
	key := keyAt(t, "order", 0, 2)
	withTwoPartitions(t, orderTimeouts(), func(s *operatedService) {
		s.sendAmong(2, time.Now(), key, "order")
		err := s.serveDuring(func() {
			s.expandVisitsTo(4)
			s.sendAmong(4, time.Now(), key, "payment")
		})
		require.ErrorIs(s, err, persistence.ErrPartitionMismatch)

		s.call(exitOK, s.repartitionCommand())
		s.serve()
		require.Equal(s, []string{"paid, order known: true"}, s.results())
	})
}

func TestADrainStopsBeforeATimerMissesAnEventOfAnAddedPartition(t *testing.T) {
	key := keyAt(t, "order", 0, 2)
	withTwoPartitions(t, orderTimeouts(), func(s *operatedService) {
		s.serve()
		s.sendAmong(2, time.Now(), key, "order")
		s.expandVisitsTo(4)
		s.call(exitOK, s.repartitionCommand()+" --drain")
		s.sendAmong(4, time.Now(), key, "payment")
		require.ErrorContains(s, s.tryServing(refuseLocked), "the added partition 2 of visits has records")
		require.Empty(s, s.results())

		s.CreateTopic("new", 2, nil)
		require.Contains(s, s.call(exitOK, s.repartitionCommand()+" --to-input new"), "2 unprocessed records were copied")
	})
}

func TestTheBacklogOfWindowsIsCopiedAfterADoubling(t *testing.T) {
	stays, leaves := keyAt(t, "stays", 0, 0), keyAt(t, "leaves", 0, 2)
	withTwoPartitions(t, flowRunner(minuteCounts(t, "out")), func(s *operatedService) {
		send := func(partitions, minute int, keys ...string) {
			for _, key := range keys {
				s.sendAmong(partitions, s.minute(minute), key, "")
			}
		}
		send(2, 0, stays, leaves)
		s.serve()
		send(2, 0, leaves)
		s.expandVisitsTo(4)
		for minute := range 4 {
			send(4, minute, stays, leaves)
		}

		require.Contains(s, s.call(exitProblem, s.repartitionCommand()+" --drain"), "would miss the events in the added partitions")
		s.continueWithCopy(s.copyBacklog())
		send(2, 10, stays)
		s.serve()

		var counts []string
		for _, result := range s.results() {
			if count, ok := strings.CutPrefix(result, leaves+" "); ok {
				counts = append(counts, count)
			}
		}
		require.Equal(s, []string{"3", "1", "1", "1"}, counts)
	})
}

// partitionZeroFirst makes the other partitions wait until partition 0 is claimed, which resolves its mismatch. The failure of
// another partition could otherwise end the member before that.
func partitionZeroFirst() persistence.Option {
	claimed := make(chan struct{})
	markClaimed := sync.OnceFunc(func() { close(claimed) })
	return persistence.WithTrace(persistence.Trace{TakenOver: func(info persistence.TakeoverInfo) {
		if info.Partition == 0 {
			markClaimed()
		}
		<-claimed
	}})
}

func TestADrainForAMismatchStopsAtRecordsThatWereNotChecked(t *testing.T) {
	crosses := keyWith(t, "crosses", map[int]int32{2: 0, 3: 1})
	withTwoPartitions(t, countUnless(never), func(s *operatedService) {
		s.visit(0, 0, crosses)
		s.serve()
		s.resetOffset(0)
		s.expandVisitsTo(3)
		s.call(exitOK, s.repartitionCommand()+" --drain")
		s.visit(1, 0, crosses)

		for range 2 { // a restart must not clear the refusal
			require.ErrorContains(s, s.tryServing(refuseLocked, partitionZeroFirst()), "has received records since fencectl repartition --drain")
		}
		s.call(exitOK, s.repartitionCommand())
		s.serve()
		require.Equal(s, []string{"1", "2"}, s.results())
	})
}

func TestNoMemberProcessesABacklogThatWasCopied(t *testing.T) {
	crosses, leaves := keyWith(t, "crosses", map[int]int32{2: 0, 3: 1}), keyWith(t, "leaves", map[int]int32{2: 0, 3: 2})
	withTwoPartitions(t, countUnless(never), func(s *operatedService) {
		s.visit(0, 0, crosses)
		s.serve()
		s.visit(0, 0, leaves)
		s.expandVisitsTo(3)
		s.call(exitOK, s.repartitionCommand()+" --drain")
		s.visit(1, 0, crosses)

		commands := s.copyBacklog()
		s.serve(refuseLocked)
		require.ErrorContains(s, s.tryServing(), "has copied this input's backlog to new")

		old := *s
		s.continueWithCopy(commands)
		old.serve(refuseLocked)
		s.serve()
		require.ElementsMatch(s, []string{"1", "1", "2"}, s.results())
	})
}

func TestTheNewInputMustKeepTheCopyOfTheBacklog(t *testing.T) {
	crosses := keyWith(t, "crosses", map[int]int32{2: 0, 3: 1})
	withTwoPartitions(t, flowRunner(minuteCounts(t, "out")), func(s *operatedService) {
		s.visit(0, 0, crosses)
		s.serve()
		s.sendAmong(2, time.Now(), crosses, "")
		s.expandVisitsTo(3)
		s.sendAmong(3, time.Now(), crosses, "")
		time.Sleep(2 * time.Hour) // the backlog ages

		for setting, value := range map[string]string{
			"cleanup.policy": "compact,delete", "retention.ms": "7200000", "retention.bytes": "1000", "message.timestamp.type": "LogAppendTime",
		} {
			s.CreateTopic(setting, 2, map[string]string{setting: value})
			require.Contains(s, s.call(exitIncomplete, s.repartitionCommand()+" --to-input "+setting), "set "+setting+"=")
		}

		commands := s.copyBacklog()
		s.DeleteRecords("new", 0, 1)
		require.Contains(s, s.call(exitProblem, commands[0]), "skip records of the copied backlog")
	})
}

func TestARecordAfterTheCopyOfTheBacklogIsNotLost(t *testing.T) {
	key := keyWith(t, "moves", map[int]int32{2: 0, 3: 1})
	withTwoPartitions(t, flowRunner(minuteCounts(t, "out")), func(s *operatedService) {
		s.sendAmong(2, s.minute(0), key, "")
		s.serve()
		s.sendAmong(2, s.minute(0), key, "")
		s.expandVisitsTo(3)
		s.sendAmong(3, s.minute(0), key, "")
		commands := s.copyBacklog()
		require.NotContains(s, s.call(exitOK, commands[0]+" --dry-run"), "WARNING")

		s.sendAmong(3, s.minute(0), key, "") // a producer was forgotten
		require.Contains(s, s.call(exitProblem, commands[0]), "repeat fencectl repartition --to-input with a new, empty topic")

		s.CreateTopic("newer", 2, nil)
		s.call(exitOK, s.repartitionCommand()+" --to-input newer")
		s.call(exitOK, strings.ReplaceAll(commands[0], "new", "newer"))
		s.inputs, s.state = []string{"newer"}, "newer-snapshots"
		s.sendAmong(2, s.minute(9), key, "")
		s.serve()
		require.Equal(s, []string{key + " 4"}, s.results())
	})
}

func TestARepartitionDoesNotHideALostCommit(t *testing.T) {
	key := keyWith(t, "moves", map[int]int32{2: 0, 4: 2})
	withTwoPartitions(t, flowRunner(minuteCounts(t, "out")), func(s *operatedService) {
		admin := kadm.NewClient(s.Admin)
		s.sendAmong(2, s.minute(0), key, "")
		s.serve()
		earlier, err := admin.FetchOffsets(s.Ctx, s.group)
		require.NoError(s, err)
		s.sendAmong(2, s.minute(0), key, "")
		s.serve()

		require.NoError(s, admin.CommitAllOffsets(s.Ctx, s.group, earlier.Offsets()))
		s.expandVisitsTo(4)

		require.Contains(s, s.call(exitProblem, s.repartitionCommand()), "is behind the service's last transaction")
	})
}

// Each producer has a key of its own. One learns of the growth at once, and the other after four minutes.
func TestASlowProducerMakesNoEventOfAnotherKeyLateInTheCopy(t *testing.T) {
	quick, slow := keyWith(t, "quick", map[int]int32{2: 0, 3: 1}), keyWith(t, "slow", map[int]int32{2: 0, 3: 2})
	withTwoPartitions(t, flowRunner(minuteCounts(t, "out")), func(s *operatedService) {
		s.visit(0, 0, quick)
		s.visit(0, 0, slow)
		s.serve()
		s.expandVisitsTo(3)
		want := []string{quick + " 1", slow + " 1"}
		for minute := 1; minute <= 4; minute++ {
			s.sendAmong(3, s.minute(minute), quick, "")
			s.sendAmong(2, s.minute(minute), slow, "")
			want = append(want, quick+" 1", slow+" 1")
		}
		s.sendAmong(3, s.minute(9), slow, "")

		s.continueWithCopy(s.copyBacklog())
		s.serve()
		require.ElementsMatch(s, want, s.results())
	})
}

func TestTheCopiedBacklogOfALaggingPartitionIsNotLate(t *testing.T) {
	fast, slow := keyWith(t, "fast", map[int]int32{2: 0, 3: 1}), keyWith(t, "slow", map[int]int32{2: 1, 3: 2})
	withTwoPartitions(t, flowRunner(minuteCounts(t, "out")), func(s *operatedService) {
		s.visit(0, 5, fast)
		s.visit(1, 0, slow)
		s.serve()
		for minute := range 4 {
			s.visit(1, minute, slow)
		}
		s.expandVisitsTo(3)
		s.Grow(s.state, 1)
		s.sendAmong(3, s.minute(6), fast, "")
		s.sendAmong(3, s.minute(6), slow, "")

		s.continueWithCopy(s.copyBacklog())
		s.serve()
		require.ElementsMatch(s, []string{fast + " 1", slow + " 2", slow + " 1", slow + " 1", slow + " 1"}, s.results())
	})
}

func TestAnAcceptedPartitionStartsAtItsFirstRecord(t *testing.T) {
	atEnd := persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd()))
	withTwoPartitions(t, countUnless(never), func(s *operatedService) {
		s.serve(atEnd)
		s.visit(0, 0, "old")
		s.serve(atEnd)
		s.expandVisitsTo(3)
		s.Grow(s.state, 1)
		s.visit(2, 0, "new")
		s.serve(atEnd, acceptGrowth)
		require.Equal(s, []string{"1", "1"}, s.results())

		// Partition 0 can store the new count before the added partition has its first owner.
		require.Equal(s, 2, s.initialPartitions())
	})
}

func (s *operatedService) initialPartitions() int {
	meta, _ := format.ParseMetadata(s.commitOf(0).Metadata)
	return meta.InitialPartitions
}

// offsetLosses are the ways in which a group loses the metadata of its commits.
var offsetLosses = map[string]func(*operatedService){
	"reset": (*operatedService).resetOldOffsets,
	"expired": func(s *operatedService) {
		_, err := s.admin.DeleteGroup(s.Ctx, s.group)
		require.NoError(s, err)
	},
}

// resetOldOffsets sets the offsets of the first two partitions to their start, as kafka-consumer-groups.sh would.
func (s *operatedService) resetOldOffsets() {
	var offsets kadm.Offsets
	offsets.AddOffset("visits", 0, 0, -1)
	offsets.AddOffset("visits", 1, 0, -1)
	require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, s.group, offsets))
}

// afterGrowthOfBothTopics runs a test for each of offsetLosses. The counter has processed one event of the key, in partition 1 of 2.
// Partition 0 has no snapshots.
func afterGrowthOfBothTopics(t *testing.T, key string, test func(s *operatedService, loseOffsets func())) {
	for name, lose := range offsetLosses {
		t.Run(name, func(t *testing.T) {
			withTwoPartitions(t, countUnless(never), func(s *operatedService) {
				s.visit(1, 0, key)
				s.serve()
				s.expandVisitsTo(4)
				s.Grow(s.state, 2)
				test(s, func() { lose(s) })
			})
		})
	}
}

func TestLostOffsetsDoNotHideAGrowth(t *testing.T) {
	for _, target := range []int32{1, 3} { // the key stays, or moves
		key := keyWith(t, "key", map[int]int32{2: 1, 4: target})
		afterGrowthOfBothTopics(t, key, func(s *operatedService, loseOffsets func()) {
			s.visit(target, 0, key)
			loseOffsets()
			for range 2 { // a restart must not clear the refusal
				require.ErrorIs(s, s.tryServing(), persistence.PartitionCountChanged)
			}
			require.Equal(s, []string{"1"}, s.results())

			s.resetOldOffsets()
			require.Contains(s, s.call(exitProblem, s.repartitionCommand()), "run this with --drain")
			s.call(exitOK, s.repartitionCommand()+" --drain")
			s.serve(refuseLocked)
			s.call(exitOK, s.repartitionCommand())
			s.serve()
			require.Equal(s, []string{"1", "2"}, s.results())
		})
	}
}

func TestLostOffsetsDoNotUndoARepartition(t *testing.T) {
	key := keyWith(t, "key", map[int]int32{2: 1, 4: 3})
	afterGrowthOfBothTopics(t, key, func(s *operatedService, loseOffsets func()) {
		s.call(exitOK, s.repartitionCommand())
		loseOffsets()
		s.visit(3, 0, key)
		s.serve()
		require.Equal(s, []string{"1", "2"}, s.results())
	})
}

func TestLostOffsetsDoNotUndoAnAcceptedGrowth(t *testing.T) {
	afterGrowthOfBothTopics(t, "old", func(s *operatedService, loseOffsets func()) {
		s.visit(3, 0, "new")
		s.serve(acceptGrowth)
		loseOffsets()
		s.visit(1, 0, "old")
		s.serve()
		require.Equal(s, []string{"1", "1", "2"}, s.results())
	})
}

// A rebuild would find a key's old events in one partition, and its new events in another.
func TestNoRebuildHidesAGrowth(t *testing.T) {
	key := keyWith(t, "key", map[int]int32{2: 1, 4: 3})
	for _, mismatch := range []persistence.Mismatch{persistence.OffsetMissing, persistence.OffsetBehind, persistence.InputRecreated} {
		afterGrowthOfBothTopics(t, key, func(s *operatedService, loseOffsets func()) {
			s.visit(3, 0, key)
			loseOffsets()
			require.ErrorIs(s, s.tryServing(persistence.OnMismatch(mismatch, persistence.Rebuild)), persistence.PartitionCountChanged)
			require.Equal(s, []string{"1"}, s.results())
		})
	}
}

func TestARebuildFromANewInputMayHaveMorePartitions(t *testing.T) {
	afterGrowthOfBothTopics(t, "old", func(s *operatedService, _ func()) {
		s.CreateTopic("wide", 4, nil)
		s.inputs = []string{"wide"}
		s.produce(&kgo.Record{Topic: "wide", Partition: 3, Key: []byte("old")})
		s.serve(persistence.OnMismatch(persistence.InputRecreated, persistence.Rebuild))
		require.Equal(s, []string{"1", "1"}, s.results())
	})
}

func TestAnIdlePartitionWithoutACountDoesNotHideAGrowth(t *testing.T) {
	withTwoPartitions(t, countUnless(never), func(s *operatedService) {
		s.visit(0, 0, "idle")
		s.serve()
		s.copyState("") // the copy has no counts
		s.visit(1, 0, "busy")
		s.serve()

		s.expandVisitsTo(4)
		s.Grow(s.state, 2)
		offsetLosses["expired"](s)
		require.ErrorIs(s, s.tryServing(), persistence.PartitionCountChanged)
	})
}

func TestAResetOfOnePartitionDoesNotUndoARepartitionWithoutMoves(t *testing.T) {
	withTwoPartitions(t, countUnless(never), func(s *operatedService) {
		s.visit(0, 0, keyWith(t, "key", map[int]int32{2: 0, 4: 0}))
		s.serve()
		s.expandVisitsTo(4)
		s.call(exitOK, s.repartitionCommand())
		s.resetOffset(0)
		s.serve()
		require.Equal(s, []string{"1"}, s.results())
	})
}

func TestAServiceWithSeveralInputsDoesNotDrain(t *testing.T) {
	withTwoPartitions(t, countUnless(never), func(s *operatedService) {
		s.CreateTopic("payments", 2, nil)
		s.inputs = []string{"payments", "visits"}
		s.visit(1, 0, "key")
		s.serve()
		s.expandVisitsTo(4)
		s.Grow("payments", 2)

		var offsets kadm.Offsets
		offsets.AddOffset("payments", 0, 0, -1)
		offsets.AddOffset("payments", 1, 0, -1)
		require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, s.group, offsets))
		s.call(exitOK, s.repartitionCommand()+" --drain") // the commits no longer name the other input
		require.ErrorIs(s, s.tryServing(refuseLocked), persistence.PartitionCountChanged)
	})
}

func TestTakeoversShareOneReadOfTheCheckpoints(t *testing.T) {
	const partitions = 16
	withJobFixture(t, partitions, func(f *jobFixture) {
		s := &operatedService{f, "g", "state", []string{"visits"}, countUnless(never)}
		for id := range int32(partitions) {
			s.visit(id, 0, fmt.Sprint("key", id))
		}
		s.serve()
		s.expandVisitsTo(2 * partitions)
		s.Grow(s.state, partitions)
		offsetLosses["expired"](s)

		network := s.NewNetwork()
		network.SetRoundTrip(20 * time.Millisecond) // so that no takeover can use the claim of partition 0
		s.serve(acceptGrowth, persistence.Kafka(network.Opt()))
		require.Less(s, network.Count(0, kmsg.ListOffsets), partitions*partitions)
	})
}

func TestVerifyFindsNoMovedKeysIfOnlyTheSnapshotTopicHasGrown(t *testing.T) {
	withTwoPartitions(t, countUnless(never), func(s *operatedService) {
		s.visit(0, 0, "key")
		s.serve()
		s.Grow(s.state, 2)
		_, printed := s.try(s.Ctx, "verify"+s.flags())
		require.NotContains(s, printed, "PartitionCountChanged")
	})
}

func TestABackupFromBeforeARepartitionIsRefused(t *testing.T) {
	key := keyWith(t, "key", map[int]int32{2: 0, 4: 2})
	withTwoPartitions(t, countUnless(never), func(s *operatedService) {
		s.visit(0, 0, key)
		s.serve()
		backup := s.Read(s.state, 0)
		s.expandVisitsTo(4)
		s.call(exitOK, s.repartitionCommand())

		s.Partitions = 4
		s.Recreate(s.state)
		s.copyRecords(s.state, backup)
		offsetLosses["expired"](s)
		require.ErrorIs(s, s.tryServing(), persistence.PartitionCountChanged)
	})
}

func TestAResetPartitionDoesNotWaitForTheLeaderOfAnother(t *testing.T) {
	withTwoPartitions(t, countUnless(never), func(s *operatedService) {
		s.process(0)
		s.resetOffset(0)
		s.cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.ListOffsets}, Topic: s.state, Partitions: []int32{1}, Err: kerr.LeaderNotAvailable, Count: -1})
		s.process(1)
		require.Equal(s, []string{"1", "2"}, s.results())
	})
}
