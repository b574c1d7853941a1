package main

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/stream"
)

// becomeMirror leaves what MirrorMaker 2 makes of a topic: the same name and committed records, with another ID and no transactions.
// keep selects the records of each partition, and may be nil.
func (f *jobFixture) becomeMirror(topic string, keep func([]*kgo.Record) []*kgo.Record) {
	var copies []*kgo.Record
	for id := range f.Partitions {
		records := f.Read(topic, id)
		if keep != nil {
			records = keep(records)
		}
		for _, r := range records {
			copies = append(copies, &kgo.Record{Topic: topic, Partition: id, Key: r.Key, Value: r.Value, Headers: r.Headers, Timestamp: r.Timestamp})
		}
	}
	f.producer.PurgeTopicsFromProducing(topic)
	f.Recreate(topic)
	if topic != "state" {
		f.configure(topic, "cleanup.policy", "delete")
	}
	f.produce(copies...)
}

// failOver mirrors the inputs and the snapshots. The group gets the old metadata, and offsets that are lower by lag.
func (s *operatedService) failOver(lag int64, keepSnapshots func([]*kgo.Record) []*kgo.Record) {
	committed, err := s.admin.FetchOffsets(s.Ctx, s.group)
	require.NoError(s, err)
	for _, input := range s.inputs {
		s.becomeMirror(input, nil)
	}
	s.becomeMirror(s.state, keepSnapshots)

	var synced kadm.Offsets
	committed.Each(func(o kadm.OffsetResponse) {
		synced.Add(kadm.Offset{Topic: o.Topic, Partition: o.Partition, At: max(o.At-lag, 0), LeaderEpoch: -1, Metadata: o.Metadata})
	})
	require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, s.group, synced))
}

// interrupt runs a command line, and cancels it when the cluster receives its nth request that writes. The request is then
// either handled or lost.
func (f *jobFixture) interrupt(line string, n int64, isLost bool) (status int, printed string) {
	ctx, cancel := context.WithCancel(f.Ctx)
	defer cancel()
	var writes atomic.Int64
	f.cluster.Control(func(r kmsg.Request) (kmsg.Response, error, bool) {
		switch kmsg.Key(r.Key()) {
		case kmsg.Produce, kmsg.TxnOffsetCommit, kmsg.EndTxn, kmsg.CreateTopics:
			if ctx.Err() == nil && writes.Add(1) == n {
				cancel()
				return nil, errors.New("interrupted"), isLost
			}
		}
		return nil, nil, false
	})
	return f.try(ctx, line)
}

// hasTopic does not depend on a client's cached metadata.
func (f *jobFixture) hasTopic(name string) bool { return f.cluster.TopicInfo(name) != nil }

// interruptAfterRecords leaves a copy that has some records.
func (s *operatedService) interruptAfterRecords(line string) {
	for n := int64(1); !s.hasTopic("state-new") || len(s.Read("state-new", 0)) == 0; n++ {
		status, printed := s.interrupt(line, n, false)
		require.Equal(s, exitIncomplete, status, printed)
	}
}

func (s *operatedService) expectRefusal(flags, want string) {
	s.Helper()
	before, _ := s.admin.FetchOffsets(s.Ctx, s.group)
	existed := s.hasTopic(s.state + "-new")
	require.Contains(s, s.call(exitProblem, s.copyCommand(flags)), want)

	after, _ := s.admin.FetchOffsets(s.Ctx, s.group)
	require.Equal(s, before, after)
	require.Equal(s, existed, s.hasTopic(s.state+"-new"))
}

const toMoved = "--to-input moved --resume-at start"

func TestACopyRefusesWrongTopicsBeforeAnyChange(t *testing.T) {
	withService(t, countUnless(never), func(s *operatedService) {
		s.CreateTopic("moved", 1, nil)
		s.CreateTopic("state", 1, map[string]string{"cleanup.policy": "compact"})
		s.expectRefusal(toMoved, "has no snapshots")
		s.process(0)

		s.CreateTopic("wide", 2, nil)
		s.expectRefusal("--to-input wide --resume-at start", "wide has 2 partitions, but state has 1")
		s.expectRefusal("--to-input moved", "choose its first event that the state lacks with --resume-at")
		s.expectRefusal("--resume-at start", "applies to no input")
		s.expectRefusal("--to-input moved --resume-at translated --to-snapshots state", "never changes")
		s.put("moved", 0, "a", "")
		s.expectRefusal("--to-input moved --resume-at translated", "no translated offset")
		s.call(exitUsage, s.copyCommand("--to-input moved,wide --resume-at start"))

		s.CreateTopic("state-new", 1, nil)
		s.expectRefusal(toMoved, "cleanup.policy=delete")
		s.configure("state-new", "cleanup.policy", "compact")
		s.put("state-new", 0, "other", "")
		s.expectRefusal(toMoved, "is not empty")

		s.deleteAllRecords("state-new")
		s.Recreate("state")
		s.expectRefusal(toMoved, "with another snapshot topic than state")
	})
}

func TestACopyRefusesARunningGroupAndAMissingInput(t *testing.T) {
	withService(t, countUnless(never), func(s *operatedService) {
		s.CreateTopic("moved", 1, nil)
		s.CreateTopic("second", 1, nil)
		s.process(0)
		s.inputs = []string{"visits", "second"}

		var member sync.WaitGroup
		member.Go(func() { s.serve() })
		s.Eventually("the member has joined", func() bool {
			_, printed := s.try(s.Ctx, s.copyCommand("--to-input moved,second --resume-at start --dry-run"))
			return strings.Contains(printed, "has 1 members")
		})
		require.Contains(s, s.call(exitProblem, s.copyCommand("--to-input moved,second --resume-at start")), "has 1 members")
		s.call(exitOK, s.copyCommand("--to-input moved,second --resume-at start --dry-run"))
		require.False(s, s.hasTopic("state-new"))
		member.Wait()

		s.inputs = []string{"visits"}
		s.expectRefusal(toMoved, "the secondary input second")
		s.inputs = []string{"second"}
		s.expectRefusal(toMoved, "starting with visits")
	})
}

func TestACopyRefusesChainsJobsAndStatelessServices(t *testing.T) {
	withService(t, flowRunner(minuteCounts(t, "link")), func(s *operatedService) {
		s.CreateTopic("moved", 1, nil)
		s.CreateTopic("link", 1, nil)
		s.process(0, 5)
		s.expectRefusal(toMoved, "rebuild all services of the chain")

		receiver := &operatedService{s.jobFixture, "next", "next-state", []string{"link"}, flowRunner(minuteCounts(t, "out"))}
		receiver.serve()
		receiver.expectRefusal(toMoved, "rebuild all services of the chain")

		stateless := &operatedService{s.jobFixture, "plain", "", []string{"visits"}, func(ctx context.Context, m *persistence.Module) error {
			return m.ProcessAtomically(ctx, func(*kgo.Record) error { return nil })
		}}
		stateless.serve()
		stateless.state = "none"
		stateless.expectRefusal(toMoved, "Stateless service or a sink")

		job := stream.NewJob("j", stream.Config{})
		runningTotal("sum", stream.ByRecordKey(stream.From(job, "visits", stream.Source[string]{}))).To("out", nil, nil)
		s.runBriefly(job)
		step := &operatedService{s.jobFixture, "j.sum", "j.sum.state", []string{"visits"}, nil}
		step.expectRefusal(toMoved, "run the job under a new name")
		step.deleteOffset()
		step.expectRefusal(toMoved, "run the job under a new name")
	})
}

func TestACopyRefusesToRepeatEventsOfAnInputThatStays(t *testing.T) {
	withService(t, countUnless(func(r *kgo.Record) bool { return string(r.Key) == "stuck" }), func(s *operatedService) {
		s.visit(0, 0, "stuck")
		s.process(0)
		s.expectRefusal("--reset-time", "would count twice")
	})
}

func TestACopyRefusesToSkipUnprocessedEventsOfTheOldInput(t *testing.T) {
	withService(t, countUnless(never), func(s *operatedService) {
		s.CreateTopic("moved", 1, nil)
		s.process(0)
		require.NotContains(s, s.call(exitOK, s.copyCommand(toMoved+" --dry-run")), "warning")

		s.visit(0, 0, "a")
		s.expectRefusal(toMoved, "has not processed partition 0 of the old input visits from offset 1 on")
		s.expectRefusal("--to-input moved --resume-at end", "has not processed")

		// The operator has copied the event to the new input.
		s.put("moved", 0, "a", "")
		require.Contains(s, s.copyState("--to-input moved --resume-at 1970-01-01T00:00:00Z"), "has not processed it from offset 1 on")
	})
}

func TestACopyOnAMirrorShowsTheTimesAndWarnsOfSkippedEvents(t *testing.T) {
	withEachCounter(t, func(s *operatedService) {
		s.process(0, 1)
		written := s.Read("state", 0)[0].Timestamp.UTC()
		s.putAhead("visits", 0, "a", "")
		s.failOver(1, nil)

		printed := s.call(exitOK, s.copyCommand("--resume-at translated --dry-run"))
		require.Regexp(s, fmt.Sprintf(`0 +visits +1 +%s +1 +%s`, written.Format(time.RFC3339), s.minute(1).UTC().Format(time.RFC3339)), printed)
		require.Contains(s, printed, "nobody can know exactly")
		require.Contains(s, printed, "partition 0: up to 1 of the events of visits from offset 1 on could count twice")
		require.NotContains(s, printed, "partition 0: events at offsets")

		printed = s.call(exitOK, s.copyCommand("--resume-at end --dry-run -o json"))
		require.Contains(s, printed, `"offset":3,"may_skip":true}`)
		require.Contains(s, printed, "offsets 1 to 2 of visits could be skipped, because no snapshot is as new as the event at offset 2")

		require.Contains(s, s.copyState("--resume-at "+written.Format(time.RFC3339)), "offsets 1 to 1 of visits could be skipped")
		s.serve()
		s.expect("out", "a 1", "a 2", "a 3")
	})
}

func TestACopyTakesNoEventTimeFromACommitThatIsAheadOfTheMirror(t *testing.T) {
	withService(t, flowRunner(minuteCounts(t, "out")), func(s *operatedService) {
		s.process(0)
		mirrored := len(s.Read("state", 0))
		s.process(0, 5)
		s.failOver(0, func(all []*kgo.Record) []*kgo.Record { return all[:mirrored] })

		require.Contains(s, s.call(exitOK, s.copyCommand("--resume-at translated --dry-run")), "belongs to a later commit than the newest snapshot")
		s.resetOffsetKeepingMetadata(1)
		s.copyState("--resume-at translated")
		s.serve()
		s.expect("out", "a 2", "a 2")
	})
}

func sequentialCounter(ctx context.Context, m *persistence.Module) error {
	return m.ProcessSequentially(ctx, func(r *kgo.Record) error {
		state, _, err := m.Recover(r.Context, r.Key)
		if err != nil {
			return err
		}
		state = state.Update(r, append(state.Value, '.'))
		return m.Apply(r.Context, persistence.Batch{Snapshots: []persistence.Snapshot{state}, Outputs: []*kgo.Record{countRecord(r.Key, len(state.Value))}})
	})
}

// The service was catching up, so all events are older than the newest snapshot.
func TestTheAdviceInAWarningResumesBeforeTheEventsThatTheMirroredStateLacks(t *testing.T) {
	withService(t, sequentialCounter, func(s *operatedService) {
		s.process(0)
		mirrored := len(s.Read("state", 0))
		s.process(1, 2)
		s.failOver(0, func(all []*kgo.Record) []*kgo.Record { return all[:mirrored] })

		advice := regexp.MustCompile(`offsets 1 to 2 of visits could be skipped.* pass (--resume-at \S+)`)
		var flag string
		for _, resumeAt := range []string{"translated", "end", s.minute(30).Format(time.RFC3339)} {
			printed := s.call(exitOK, s.copyCommand("--dry-run --resume-at "+resumeAt))
			require.Regexp(s, advice, printed)
			flag = advice.FindStringSubmatch(printed)[1]
		}

		require.NotContains(s, s.copyState(flag), "could be skipped")
		s.serve()
		s.expect("out", "a 1", "a 2", "a 3", "a 2", "a 3")
	})
}

func TestATranslatedOffsetThatMayBeAheadOfTheMirroredStateIsNeverSilent(t *testing.T) {
	withEachCounter(t, func(s *operatedService) {
		s.process(0)
		mirrored := len(s.Read("state", 0))
		s.process(1, 2)
		s.failOver(0, func(all []*kgo.Record) []*kgo.Record { return all[:mirrored] })

		line := s.copyCommand("--resume-at translated -o json")
		printed := s.call(exitOK, line+" --dry-run")
		require.Contains(s, printed, "could be skipped")
		require.NotContains(s, printed, "all checks passed")

		s.interruptAfterRecords(line)
		require.Contains(s, s.call(exitProblem, "doctor"+s.flags()+" --prefix g"), "held by an unfinished copy")
		require.Contains(s, s.call(exitOK, line), `"may_skip":true`)
	})
}

func TestTheEventsOfAPartlyMirroredTransactionAreInDoubt(t *testing.T) {
	withService(t, sequentialCounter, func(s *operatedService) {
		s.process(0)
		s.put("visits", 1, "b", "")
		s.put("visits", 2, "c", "")
		s.serve(persistence.TransactionLinger(10 * time.Millisecond)) // or the first call could commit before the second returns
		s.failOver(0, func(all []*kgo.Record) []*kgo.Record { return all[:len(all)-1] })

		printed := s.call(exitOK, s.copyCommand("--resume-at translated --dry-run"))
		_, _, checkpoint := format.SplitHeaders(s.Read("state", 0)[1].Headers)
		require.Negative(s, checkpoint, "the last two events share a transaction")
		require.Contains(s, printed, "offsets 1 to 2 of visits could be skipped")
	})
}

func TestAWarningOfNewerEventsDoesNotHideThatAFlowMayHaveLagged(t *testing.T) {
	withService(t, countUnless(never), func(s *operatedService) {
		s.process(0)
		mirrored := len(s.Read("state", 0))
		s.putAhead("visits", 0, "a", "")
		s.serve()
		s.failOver(0, func(all []*kgo.Record) []*kgo.Record { return all[:mirrored] })

		printed := s.call(exitOK, s.copyCommand("--resume-at translated --dry-run"))
		require.Contains(s, printed, "no snapshot is as new")
		require.Contains(s, printed, "If the service was lagging")
	})
}

// The snapshots have the events at offsets 0 and 2. That at offset 1 has finished in a transaction that the mirror lacks.
func TestACopyWarnsOfAnEventThatLaterEventsHadPassed(t *testing.T) {
	isStuck := true
	loop := func(ctx context.Context, m *persistence.Module) error {
		method := (*persistence.Module).ProcessAtomically
		if isStuck { // only a handler commits a record before an earlier one
			method = runHandler
		}
		return method(m, ctx, func(r *kgo.Record) error {
			if isStuck && string(r.Key) == "slow" {
				return errLeftUnfinished
			}
			return m.Write(r.Context, persistence.Snapshot{Key: r.Key, Value: []byte("seen"), SourceOffset: r.Offset})
		})
	}
	withService(t, loop, func(s *operatedService) {
		for _, key := range []string{"a", "slow", "b"} {
			s.put("visits", 0, key, "")
		}
		s.serve()
		mirrored := len(s.Read("state", 0))
		isStuck = false
		s.serve()
		s.failOver(0, func(all []*kgo.Record) []*kgo.Record { return all[:mirrored] })

		require.Regexp(s, "offsets [01] to 2 of visits could be skipped", s.call(exitOK, s.copyCommand("--resume-at translated --dry-run")))
	})
}

func TestACopyThatTheOldServiceHasOutdatedIsNotComplete(t *testing.T) {
	withEachCounter(t, func(s *operatedService) {
		s.CreateTopic("moved", 1, nil)
		s.process(0)
		s.call(exitOK, s.copyCommand(toMoved))
		require.Contains(s, s.call(exitOK, s.copyCommand(toMoved)), "already complete")

		s.process(1) // the move is postponed
		require.Contains(s, s.call(exitProblem, s.copyCommand(toMoved)), "state-new is out of date")

		s.call(exitOK, strings.Replace(s.copyCommand(toMoved), "state-new", "state-newer", 1))
		s.inputs, s.state = []string{"moved"}, "state-newer"
		s.process(2)
		s.expect("out", "a 1", "a 2", "a 3")
	})
}

func TestACopyChecksTheNamesAndTheNewTopicsLimit(t *testing.T) {
	withService(t, sequentialCounter, func(s *operatedService) {
		s.CreateTopic("moved", 1, nil)
		s.CreateTopic("second", 1, nil)
		s.process(0)

		preview := s.copyCommand(toMoved + " --dry-run")
		require.Contains(s, s.call(exitOK, strings.Replace(preview, "--input visits", "--input vists", 1)), "topic vists does not exist")
		require.Contains(s, s.call(exitOK, strings.Replace(preview, "--group g", "--group h", 1)), "group h has no offsets")

		s.inputs = []string{"visits", "second"}
		s.expectRefusal("--to-input second,visits", "list the inputs in the same order")

		s.CreateTopic("state-new", 1, map[string]string{"cleanup.policy": "compact", "max.message.bytes": "10000"})
		require.Contains(s, s.call(exitProblem, s.copyCommand("--to-input moved,second --resume-at start")), "could reject snapshots")
	})
}

func (s *operatedService) resetOffsetKeepingMetadata(to int64) {
	committed, err := s.admin.FetchOffsets(s.Ctx, s.group)
	require.NoError(s, err)
	var offsets kadm.Offsets
	offsets.Add(kadm.Offset{Topic: s.inputs[0], At: to, LeaderEpoch: -1, Metadata: committed[s.inputs[0]][0].Metadata})
	require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, s.group, offsets))
}

func TestACopyLeavesOutAPartlyMirroredTransaction(t *testing.T) {
	withService(t, flowRunner(countsWithItems()), func(s *operatedService) {
		s.process(0)
		s.process(1)
		s.failOver(1, func(all []*kgo.Record) []*kgo.Record { return all[:len(all)-1] }) // the entry without its snapshot

		require.Contains(s, s.copyState("--resume-at translated"), "only a part of the last transaction")
		s.call(exitOK, "verify"+s.flags())
		s.serve()
		s.expect("out", "a 1", "a 2", "a 2")
	})
}

func TestNoServiceStartsOnAnUnfinishedCopyOrOnTheOldTopic(t *testing.T) {
	withService(t, countUnless(never), func(s *operatedService) {
		s.process(0, 0)
		s.failOver(1, nil)
		command := s.copyCommand("--resume-at end")
		s.interruptAfterRecords(command)

		accept := persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Accept)
		require.ErrorContains(s, s.tryServing(accept), "copy-state is running or was interrupted")
		s.expectRefusal("--resume-at translated", "has replaced the translated offsets")
		s.state = "state-new"
		require.ErrorContains(s, s.tryServing(accept), "copy-state is running or was interrupted")
		s.deleteOffset()
		require.ErrorContains(s, s.tryServing(), "unfinished fencectl copy-state")

		s.call(exitOK, command)
		require.Contains(s, s.call(exitOK, command), "already complete")
		s.state = "state"
		require.ErrorContains(s, s.tryServing(), "Start the service with the snapshot topic state-new")

		s.state = "state-new"
		s.process(0)
		require.Contains(s, s.call(exitProblem, command), "would rewind it")
		s.deleteOffset()
		require.Contains(s, s.call(exitProblem, command), "is not empty")
		s.process(0)
		s.expect("out", "1", "2", "3", "4")
	})
}

func TestARepeatedCopyKeepsItsEndUnlessTheOldStateHasAdvanced(t *testing.T) {
	for _, hasAdvanced := range []bool{false, true} {
		withService(t, countUnless(never), func(s *operatedService) {
			s.CreateTopic("moved", 1, nil)
			s.process(0)
			s.put("moved", 0, "a", "")
			command := s.copyCommand("--to-input moved --resume-at end")
			s.interruptAfterRecords(command)

			if hasAdvanced {
				s.process(0)
			}
			s.put("moved", 0, "a", "")
			s.call(exitOK, command)
			s.inputs, s.state = []string{"moved"}, "state-new"
			s.process(0)
			s.expect("out", "1", "2", "3")
		})
	}
}

func TestACopyNoticesAMirrorThatIsStillRunning(t *testing.T) {
	withService(t, countUnless(never), func(s *operatedService) {
		s.process(0)
		s.failOver(0, nil)
		late := s.Read("state", 0)[0]

		written := make(chan error, 1)
		s.cluster.ControlKey(kmsg.TxnOffsetCommit.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
			s.cluster.DropControl()
			go func() {
				written <- s.producer.ProduceSync(s.Ctx, &kgo.Record{Topic: "state", Key: []byte("b"), Value: late.Value, Headers: late.Headers}).FirstErr()
			}()
			return nil, errors.New("the command's retry gives the mirror time to write"), true
		})
		require.Contains(s, s.call(exitIncomplete, s.copyCommand("--resume-at translated")), "stop the mirror")
		require.NoError(s, <-written)
		require.Contains(s, s.copyState("--resume-at translated"), "2 keys")
	})
}

func TestACopyRenamesTheInputOfALargeWaitingEvent(t *testing.T) {
	sizes := func(input string) func(context.Context, *persistence.Module) error {
		fold := func(_ context.Context, k *flow.Key[int], r *kgo.Record) error {
			k.Emit(&kgo.Record{Topic: "out", Value: fmt.Append(nil, r.Topic, " ", len(r.Value))})
			return nil
		}
		return flowRunner(flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, InOrder: true,
			Folds: map[string]func(context.Context, *flow.Key[int], *kgo.Record) error{input: fold}})
	}
	withService(t, sizes("visits"), func(s *operatedService) {
		// Wherever this value is split, the next part begins much like a stored event.
		value := strings.Repeat("\x00\x00\x00\x00\x00\x0cvisits\x00", 20_000)
		s.produce(&kgo.Record{Topic: "visits", Key: []byte("a"), Value: []byte(value), Timestamp: s.minute(0)})
		s.serve()
		s.moveToAnotherInput()
		s.run = sizes("moved")
		s.process(5)
		s.expect("out", fmt.Sprint("moved ", len(value)))
	})
}

func TestACopyKeepsEventTimeThatOnlyTheCommitHas(t *testing.T) {
	spec := flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
		k.Skip()
		return nil
	}}
	withService(t, flowRunner(spec), func(s *operatedService) {
		s.process(5)
		require.Empty(s, s.Read("state", 0))
		s.moveToAnotherInput()
		s.serve()
		require.Contains(s, s.call(exitOK, "verify -o json"+s.flags()), fmt.Sprint(";time=", s.minute(5).UnixMilli()))
	})
}

func TestACopyMovesStateToAnotherCluster(t *testing.T) {
	old, other := newProcessedFixture(t), newFixture(t)
	command := strings.Fields("copy-state --group g --prefix p --input orders --snapshots state --to-snapshots state --resume-at start")
	config := writeFile(t, []byte("bootstrap.servers="+other.brokers))
	old.call(exitUsage, append(command, "--to-command-config", writeFile(t, nil))...)
	old.call(exitOK, append(command, "--to-brokers", other.brokers, "--dry-run")...)
	_, notes := old.call(exitOK, append(command, "--to-command-config", config)...)
	require.Contains(t, notes, "partition 0: copied 3 of 3 records")

	old.call(exitOK, "verify", "--group", "g", "--input", "orders", "--snapshots", "state")
	other.call(exitOK, "verify", "--group", "g", "--input", "orders", "--snapshots", "state")
	value, _ := other.call(exitOK, "get", "order-1", "--snapshots", "state")
	require.True(t, strings.HasPrefix(value, "2"), value)
}
