package main

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// These tests follow docs/operate/runbooks.md step by step, so change them together.

// operatedService is a flow or a loop that writes "KEY COUNT" to the topic "out".
type operatedService struct {
	*jobFixture
	group, state string // state is empty for a Stateless service
	inputs       []string
	run          func(context.Context, *persistence.Module) error
}

func withService(t *testing.T, run func(context.Context, *persistence.Module) error, test func(*operatedService)) {
	withJobFixture(t, 1, func(f *jobFixture) {
		test(&operatedService{jobFixture: f, group: "g", state: "state", inputs: []string{"visits"}, run: run})
	})
}

// loopMethod runs a module, and calls a function for each record.
type loopMethod = func(*persistence.Module, context.Context, func(*kgo.Record) error) error

// errLeftUnfinished makes runHandler go on without finishing the record, as a pool does while one worker hangs.
var errLeftUnfinished = errors.New("the record stays unfinished")

// runHandler is a loopMethod under Module.Run, where a write commits before its record is finished.
func runHandler(m *persistence.Module, ctx context.Context, fn func(*kgo.Record) error) error {
	return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
		for {
			records, err := p.Poll(ctx)
			if err != nil {
				return err
			}
			for _, r := range records {
				if err := fn(r); errors.Is(err, errLeftUnfinished) {
					continue
				} else if err != nil {
					return err
				}
				if err := p.Done(r); err != nil {
					return err
				}
			}
		}
	})
}

func countRecord(key []byte, count int) *kgo.Record {
	return &kgo.Record{Topic: "out", Key: key, Value: fmt.Appendf(nil, "%s %d", key, count)}
}

// withFlowAndLoop runs a test for a flow that counts each key's events, and for a loop that does the same with process.
func withFlowAndLoop(t *testing.T, process func(*persistence.Module, *kgo.Record) error, test func(*operatedService)) {
	tier.Long(t)
	fold := flowRunner(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], r *kgo.Record) error {
		k.State++
		k.Emit(countRecord(r.Key, k.State))
		return nil
	}})
	loop := func(ctx context.Context, m *persistence.Module) error {
		return m.ProcessAtomically(ctx, func(r *kgo.Record) error { return process(m, r) })
	}

	t.Run("flow", func(t *testing.T) { withService(t, fold, test) })
	t.Run("loop", func(t *testing.T) { withService(t, loop, test) })
}

// withEachCounter runs a test for a flow, and for a loop whose states have prefixed keys.
func withEachCounter(t *testing.T, test func(*operatedService)) {
	withFlowAndLoop(t, func(m *persistence.Module, r *kgo.Record) error {
		key := fmt.Appendf(nil, "count/%s", r.Key)
		state, _, err := m.Recover(r.Context, key)
		if err != nil || state.Contains(r) {
			return err
		}
		state = persistence.Snapshot{Key: key, Value: fmt.Appendf(nil, "%s.", state.Value), SourceOffset: r.Offset}
		return m.Apply(r.Context, persistence.Batch{Snapshots: []persistence.Snapshot{state}, Outputs: []*kgo.Record{countRecord(r.Key, len(state.Value))}})
	}, test)
}

// minuteCounts counts by minute. Unless topic is "out", it is a link.
func minuteCounts(t testing.TB, topic string) flow.Spec[window.State] {
	spec, err := window.Count(window.Tumbling(time.Minute, 0), window.Final, func(w window.Result[int64]) (*kgo.Record, error) {
		r := countRecord([]byte(w.Key), int(w.Value))
		r.Topic = topic
		return r, nil
	})
	require.NoError(t, err)
	if topic != "out" {
		spec.Links = []string{topic}
	}
	return spec
}

// tryServing runs a member for long enough to process its inputs.
func (s *operatedService) tryServing(more ...persistence.Option) error {
	options := append(s.options(), persistence.Kafka(kgo.ConsumerGroup(s.group), kgo.ConsumeTopics(s.inputs...)),
		persistence.TransactionalIDPrefix(s.group))
	if s.state == "" {
		options = append(options, persistence.Stateless())
	} else {
		options = append(options, persistence.SnapshotTopic(s.state), persistence.CreateSnapshotTopic(-1, nil))
	}
	m, err := persistence.New(append(options, more...)...)
	require.NoError(s, err)

	ctx, cancel := context.WithCancel(s.Ctx)
	defer cancel()
	defer time.AfterFunc(10*time.Second, cancel).Stop()
	return errors.Join(s.run(ctx, m), m.Close(s.Ctx))
}

func (s *operatedService) serve(more ...persistence.Option) {
	s.Helper()
	require.NoError(s, s.tryServing(more...))
}

// process writes an event of the key "a" for each minute, and then runs a member.
func (s *operatedService) process(minutes ...int) {
	s.Helper()
	for _, minute := range minutes {
		s.put(s.inputs[0], minute, "a", "")
	}
	s.serve()
}

func (s *operatedService) resetOffset(to int64) {
	var offsets kadm.Offsets
	offsets.AddOffset(s.inputs[0], 0, to, -1)
	require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, s.group, offsets))
}

func (s *operatedService) deleteOffset() {
	deleted, err := s.admin.DeleteOffsets(s.Ctx, s.group, kadm.TopicsSet{s.inputs[0]: {0: {}}})
	require.NoError(s, err)
	require.NoError(s, deleted.Error())
}

func (f *jobFixture) deleteAllRecords(topic string) { f.DeleteRecords(topic, 0, f.End(topic, 0)) }

// copyCommand returns a command line that copies the state to the topic STATE-new.
func (s *operatedService) copyCommand(flags string) string {
	return fmt.Sprintf("copy-state --group %s --prefix %[1]s --input %s --snapshots %s --to-snapshots %[3]s-new %s",
		s.group, strings.Join(s.inputs, ","), s.state, flags)
}

// copyState previews and makes a copy, and switches to the new snapshot topic. It returns what the command has printed.
func (s *operatedService) copyState(flags string) string {
	s.Helper()
	s.call(exitOK, s.copyCommand(flags+" --dry-run"))
	printed := s.call(exitOK, s.copyCommand(flags))
	s.state += "-new"
	return printed
}

// moveToAnotherInput continues after the records that the new input has at first.
func (s *operatedService) moveToAnotherInput(mirrored ...*kgo.Record) {
	s.Helper()
	s.requireNoLag()
	s.CreateTopic("moved", 1, nil)
	s.copyRecords("moved", mirrored)

	position := "start"
	if len(mirrored) > 0 {
		position = "end"
	}
	s.copyState("--to-input moved --resume-at " + position)
	s.inputs = []string{"moved"}
}

func (f *jobFixture) copyRecords(topic string, events []*kgo.Record) {
	for _, r := range events {
		f.produce(&kgo.Record{Topic: topic, Key: r.Key, Value: r.Value, Headers: r.Headers, Timestamp: r.Timestamp})
	}
}

// flags selects the service in a command line.
func (s *operatedService) flags() string {
	return fmt.Sprintf(" --group %s --input %s --snapshots %s", s.group, s.inputs[0], s.state)
}

func (s *operatedService) requireNoLag() {
	s.Helper()
	require.NotRegexp(s, nonzeroLag, s.call(exitOK, "lag -o json"+s.flags()))
}

var rebuild = persistence.OnMismatch(persistence.OffsetMissing, persistence.Rebuild)

func TestTheRunbookResolvesAMismatch(t *testing.T) {
	withEachCounter(t, func(s *operatedService) {
		const verify = "verify --group g --input visits --snapshots state"
		s.process(0)
		s.visit(0, 0, "a")
		s.resetOffset(2)
		require.ErrorIs(s, s.tryServing(), persistence.OffsetAhead)
		require.Contains(s, s.call(exitProblem, verify), "OffsetAhead")

		setting := regexp.MustCompile(`kubectl set env \S+ (\w+)=(\S+)`).FindStringSubmatch(readPage(s, "docs/operate/runbooks.md"))
		require.NotNil(s, setting)
		s.Setenv(setting[1], setting[2])
		s.serve()
		s.Setenv(setting[1], "")
		s.call(exitOK, verify)
		s.process(0)
		s.expect("out", "a 1", "a 2", "a 3")
	})
}

func TestTheRunbookRebuildsAPartition(t *testing.T) {
	withEachCounter(t, func(s *operatedService) {
		s.process(0, 0)
		s.deleteOffset()
		s.serve(rebuild)
		s.process(0)
		s.expect("out", "a 1", "a 2", "a 1", "a 2", "a 3")
	})
}

func TestTheRunbookRebuildsOnlyThePartitionWithoutAnOffset(t *testing.T) {
	withJobFixture(t, 2, func(f *jobFixture) {
		s := &operatedService{f, "g", "state", []string{"visits"}, countUnless(never)}
		s.visit(1, 0, "b")
		s.process(0, 0)
		s.deleteOffset()
		s.serve(rebuild)
		s.expect("out", "1", "1", "2", "1", "2")
		require.Equal(s, "1", s.call(exitOK, "get b --snapshots state")[:1])
	})
}

func TestTheRunbookDeletesDeadLettersBeforeARebuild(t *testing.T) {
	withFailedCounter(t, func(s *operatedService) {
		s.deleteAllRecords("dead")
		s.deleteOffset()
		s.serve(rebuild)
		require.Contains(s, s.call(exitOK, "redrive --topic dead"), "nothing to replay")
		s.process(0)
		s.expect("out", "1", "2")
	})
}

func TestTheRunbookRebuildsLostState(t *testing.T) {
	withEachCounter(t, func(s *operatedService) {
		s.process(0, 0)
		s.Recreate(s.state)
		s.deleteOffset()
		s.serve(rebuild)
		s.process(0)
		s.expect("out", "a 1", "a 2", "a 1", "a 2", "a 3")
	})
}

func TestTheRunbookRebuildsAChain(t *testing.T) {
	tier.Long(t)
	withService(t, flowRunner(minuteCounts(t, "link")), func(sender *operatedService) {
		sender.CreateTopic("link", 1, nil)
		receiver := &operatedService{sender.jobFixture, "next", "next-state", []string{"link"}, flowRunner(minuteCounts(t, "out"))}
		sender.process(0, 5)
		receiver.serve()

		sender.deleteOffset()
		receiver.deleteOffset()
		require.ErrorContains(sender, sender.tryServing(rebuild), "would count twice")
		sender.deleteAllRecords("link")
		sender.serve(rebuild)
		receiver.serve(rebuild)
		receiver.expect("out", "a 1", "a 1")

		sender.process(9)
		receiver.serve()
		receiver.expect("out", "a 1", "a 1", "a 1")
	})
}

// restore follows the runbook for partition 0.
func (s *operatedService) restore(backup []*kgo.Record, more ...persistence.Option) {
	s.Recreate(s.state)
	for _, r := range backup {
		s.produce(&kgo.Record{Topic: r.Topic, Key: r.Key, Value: r.Value, Headers: r.Headers})
	}
	s.resetOffset(0)
	s.serve(append(more, persistence.OnMismatch(persistence.OffsetBehind, persistence.Resume))...)
}

func TestTheRunbookRestoresABackup(t *testing.T) {
	withEachCounter(t, func(s *operatedService) {
		s.process(0)
		backup := s.Read(s.state, 0)
		s.process(0)

		s.restore(backup)
		s.process(0)
		s.expect("out", "a 1", "a 2", "a 2", "a 3")
	})
}

func TestTheRunbookRestoresAnEmptyPartitionDespiteTheStartOffset(t *testing.T) {
	withEachCounter(t, func(s *operatedService) {
		s.process(0)
		s.restore(nil, persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd())))
		s.process(0)
		s.expect("out", "a 1", "a 1", "a 2")
	})
}

func TestTheRunbookMovesStateToAnotherInput(t *testing.T) {
	withEachCounter(t, func(s *operatedService) {
		s.process(0, 0)
		s.moveToAnotherInput()
		s.serve()
		s.process(0)
		s.expect("out", "a 1", "a 2", "a 3")
		require.Empty(s, s.log.Lines("mismatch"))
	})
}

func TestTheRunbookMovesStateToAMirrorAfterReplayingDeadLetters(t *testing.T) {
	withFailedCounter(t, func(s *operatedService) {
		s.call(exitOK, "redrive --topic dead")
		s.serve()
		s.moveToAnotherInput(s.Read("visits", 0)...)
		s.serve()
		s.process(0)
		s.expect("out", "1", "2")
	})
}

func TestTheRunbookMovesAPartitionWithoutStateToAMirror(t *testing.T) {
	withService(t, countUnless(never), func(s *operatedService) {
		s.put("visits", 0, "a", "delete")
		s.serve()
		s.configure("state", "delete.retention.ms", "60000")
		time.Sleep(time.Hour) // lets the tombstone expire
		s.cluster.Compact()

		s.moveToAnotherInput(s.Read("visits", 0)...)
		s.process(0)
		s.expect("out", "1", "1")
	})
}

func TestTheRunbookForAnotherInputReopensNoWindow(t *testing.T) {
	withService(t, flowRunner(minuteCounts(t, "out")), func(s *operatedService) {
		s.process(0, 0, 0, 5)
		s.moveToAnotherInput()
		s.process(0, 5, 9)
		s.expect("out", "a 3", "a 2")
	})
}

func TestTheRunbookResetsTheTimeOfAFlow(t *testing.T) {
	tier.Long(t)
	credulous := minuteCounts(t, "out")
	credulous.MaxClockSkew = 2 * nextYear * time.Minute
	withService(t, flowRunner(credulous), func(s *operatedService) {
		s.process(0, nextYear)

		s.run = flowRunner(minuteCounts(t, "out"))
		s.copyState("--reset-time")
		s.process(2, 2, 9)
		s.expect("out", "a 1", "a 2")
	})
}

func TestTheRunbookResetsTheTimeOfAChain(t *testing.T) {
	tier.Long(t)
	spec := minuteCounts(t, "link")
	credulous := spec
	credulous.MaxClockSkew = 2 * nextYear * time.Minute
	withService(t, flowRunner(credulous), func(sender *operatedService) {
		sender.CreateTopic("link", 1, nil)
		sender.CreateTopic("dead", 1, nil)
		receiver := &operatedService{sender.jobFixture, "next", "next-state", []string{"link"}, flowRunner(minuteCounts(t, "out"))}
		sender.process(0, nextYear, 2)
		receiver.serve()
		receiver.expect("out", "a 1")

		sender.deleteOffset()
		receiver.deleteOffset()
		sender.deleteAllRecords("link")

		// The rebuild reads the event from the future again, and stops there unless the flow has dead letters.
		sender.run = flowRunner(spec)
		require.ErrorContains(sender, sender.tryServing(rebuild), "MaxClockSkew")
		spec.Poison = flow.DeadLetters("dead")
		sender.run = flowRunner(spec)
		sender.serve(rebuild)
		receiver.serve(rebuild)

		sender.process(9)
		receiver.serve()
		receiver.expect("out", "a 1", "a 1", "a 1")
		require.Len(sender, sender.Read("dead", 0), 1)
	})
}

func TestTheRunbookResetsTheTimeOfAJob(t *testing.T) {
	tier.Long(t)
	withJobFixture(t, 1, func(f *jobFixture) {
		counts := func(config stream.Config, source stream.Source[string]) *stream.Job {
			job := stream.NewJob("j", config)
			perMinute("count", byValue(stream.From(job, "visits", source))).To("out", nil, nil)
			return job
		}
		f.visit(0, nextYear, "fast")
		f.visit(0, 1, "late")
		f.runBriefly(counts(stream.Config{}, stream.Source[string]{}))
		f.visit(0, nextYear, "unread")
		f.visit(0, 9, "backlog")

		f.call(exitOK, resetTime+" --dry-run")
		f.call(exitOK, resetTime)
		f.call(exitOK, redriveLate)
		f.start(counts(stream.Config{DeadLetters: true}, stream.Source[string]{MaxClockSkew: time.Minute}))
		f.expect("out", "count late 1")
		f.expect("j.dead-letters", "unread")
	})
}

func TestTheRunbookResetsTheTimeOfAStepThatReadsItsSource(t *testing.T) {
	tier.Long(t)
	counts := func(config stream.Config, source stream.Source[string]) *stream.Job {
		job := stream.NewJob("j", config)
		perMinute("count", stream.ByRecordKey(stream.From(job, "visits", source))).To("out", nil, nil)
		return job
	}

	withJobFixture(t, 1, func(f *jobFixture) {
		f.visit(0, nextYear, "fast")
		f.visit(0, 1, "early")
		f.visit(0, 5, "later")
		f.runBriefly(counts(stream.Config{}, stream.Source[string]{}))

		f.call(exitOK, resetTime)
		f.call(exitOK, redriveLate)
		f.visit(0, 9, "resumed")
		f.start(counts(stream.Config{DeadLetters: true}, stream.Source[string]{MaxClockSkew: time.Minute}))
		f.expect("out", "count early 1", "count later 1")
	})
}

func TestTheRunbookAddsPartitions(t *testing.T) {
	stays, leaves := keyWith(t, "stays", map[int]int32{2: 0, 3: 0}), keyWith(t, "leaves", map[int]int32{2: 0, 3: 2})
	withJobFixture(t, 2, func(f *jobFixture) {
		s := &operatedService{f, "g", "state", []string{"visits"}, countUnless(never)}
		s.visit(0, 0, stays)
		s.visit(0, 0, leaves)
		s.visit(0, 0, leaves)
		s.serve()
		s.requireNoLag()
		s.call(exitOK, "verify"+s.flags())

		s.expandVisitsTo(3)
		s.visit(0, 0, stays)
		s.visit(2, 0, leaves)
		move := "repartition --prefix g --settled" + s.flags()
		require.Contains(s, s.call(exitOK, move+" --dry-run"), "all checks passed")
		s.call(exitOK, move+" --timeout 10m")
		require.Equal(s, 3, s.PartitionsOf("state"))

		s.serve()
		s.expect("out", "1", "1", "2", "2", "3")
	})
}

func TestTheRunbookReplaysTheDeadLettersOfARunningFlow(t *testing.T) {
	withPrices(t, func(f *jobFixture) {
		f.failInCounter("g", "a")
		f.startCounter("g", false, "visits")
		require.Contains(f, f.call(exitOK, "redrive --topic dead --dry-run"), "1 would be replayed")
		require.Contains(f, f.call(exitOK, "redrive --topic dead"), "1 replayed")
		require.Contains(f, f.call(exitOK, "redrive --topic dead"), "nothing to replay")
		f.visit(0, 1, "a")
		f.expect("out", "g 1", "g 2")
	})
}

func TestTheRunbookErasesReplayedRecords(t *testing.T) {
	tier.Long(t)
	withJobFixture(t, 1, func(f *jobFixture) {
		linked := func(s stream.Stream[string]) stream.Stream[string] { return runningTotal("sum", byValue(s)) }
		failAndReplay := func(group string) {
			f.visit(0, 0, "bad")
			f.runBriefly(checkedJob(false, linked))
			f.call(exitOK, redriveLetters+" --group "+group)
			f.runBriefly(checkedJob(true, linked))
		}
		failAndReplay("first")

		f.deleteAllRecords("j.redrive")
		require.Contains(f, f.call(exitProblem, redriveLetters+" --group second"), "the oldest records of topic j.redrive are deleted")

		f.deleteAllRecords("j.dead-letters")
		failAndReplay("second --allow-duplicates")
		failAndReplay("third") // this dead letter is newer than the oldest receipt
		f.expect("out", "sum bad 1", "sum bad 2", "sum bad 3")
	})
}

// countUnless runs a flow that writes each key's count. It keeps retrying the stuck events, and the value "delete" deletes the key.
func countUnless(isStuck func(*kgo.Record) bool) func(context.Context, *persistence.Module) error {
	return flowRunner(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], r *kgo.Record) error {
		if isStuck(r) {
			return persistence.ErrTransient
		}

		k.State++
		k.Emit(&kgo.Record{Topic: "out", Value: fmt.Append(nil, k.State)})
		if string(r.Value) == `"delete"` {
			k.Delete()
		}
		return nil
	}})
}

func never(*kgo.Record) bool { return false }

func TestTheRunbookAcceptsExpiredTombstones(t *testing.T) {
	withService(t, countUnless(func(r *kgo.Record) bool { return string(r.Key) == "stuck" }), func(s *operatedService) {
		const verify = "verify --group g --input visits --snapshots state"
		s.process(0)
		s.visit(0, 0, "stuck")
		s.put("visits", 0, "gone", "delete")
		s.serve()
		s.process(0)
		s.configure("state", "delete.retention.ms", "60000")
		time.Sleep(time.Hour) // lets the tombstone expire
		s.cluster.Compact()

		s.run = countUnless(never)
		require.ErrorContains(s, s.tryServing(), "the offset to resume from is 1")
		require.Contains(s, s.call(exitProblem, verify), "TombstonesExpired")
		s.serve(persistence.OnMismatch(persistence.TombstonesExpired, persistence.Accept))
		s.call(exitOK, verify)
		s.process(0)
		s.expect("out", "1", "1", "2", "1", "1", "3") // only the deleted key's event is repeated
	})
}

// countsWithItems counts each key's events, and adds an entry to the key's collection "items" for each event.
func countsWithItems() flow.Spec[int] {
	items := flow.NewMap[int, int]("items", flow.JSON[int](1))
	return flow.Spec[int]{Codec: flow.JSON[int](1), Collections: []flow.Collection{items},
		Fold: func(_ context.Context, k *flow.Key[int], r *kgo.Record) error {
			k.State++
			items.Of(k).Put(k.State, 7)
			k.Emit(countRecord(r.Key, k.State))
			return nil
		}}
}

func TestTheRunbookScalesAFlowAndInspectsAKey(t *testing.T) {
	tier.Long(t)
	spec := countsWithItems()
	withJobFixture(t, 2, func(f *jobFixture) {
		var members sync.WaitGroup
		var want []string
		for n := 1; n <= 3; n++ { // the last member is one too many
			spec.Workers = 4 * n
			s := &operatedService{f, "g", "state", []string{"visits"}, flowRunner(spec)}
			members.Go(func() {
				assert.NoError(f, s.tryServing(persistence.TransactionInterval(time.Duration(n)*100*time.Millisecond)))
			})
			f.visit(0, 0, "a")
			f.visit(1, 0, "b")
			want = append(want, fmt.Sprint("a ", n), fmt.Sprint("b ", n))
			time.Sleep(2 * time.Second) // the next member joins while the earlier members are running
		}
		members.Wait()
		f.expect("out", want...)

		require.Regexp(f, "(?s)^3.*items=3", f.call(exitOK, "get b --snapshots state"))
		require.Regexp(f, "committed .* items=3", f.call(exitOK, "history b --snapshots state"))
		require.Equal(f, 3, strings.Count(f.call(exitOK, "entries b --snapshots state --collection items"), "items"))
		f.call(exitOK, "verify --group g --input visits --snapshots state")
	})
}

func TestTheRunbookRebuildsADamagedCollection(t *testing.T) {
	withService(t, flowRunner(countsWithItems()), func(s *operatedService) {
		s.process(0, 0)
		snapshots := s.Read("state", 0)
		entry := snapshots[slices.IndexFunc(snapshots, func(r *kgo.Record) bool { return string(r.Key) != "a" })]
		s.produce(&kgo.Record{Topic: "state", Key: entry.Key, Headers: entry.Headers})
		require.Contains(s, s.call(exitProblem, "verify"+s.flags()), "CollectionsDamaged")

		s.deleteOffset()
		s.serve(rebuild)
		s.call(exitOK, "verify"+s.flags())
		require.Equal(s, 2, strings.Count(s.call(exitOK, "entries a --snapshots state --collection items"), "items"))
	})
}

// The commands must cope with a step that has gained an input, and has lost it again.
func TestTheRunbookAddsAndRemovesAnInputForCorrections(t *testing.T) {
	tier.Long(t)
	counts := func(config stream.Config, hasCorrections bool) *stream.Job {
		job := stream.NewJob("j", config)
		events := stream.From(job, "visits", stream.Source[string]{})
		if hasCorrections {
			events = stream.Merge(events, stream.From(job, "corrections", stream.Source[string]{IdleTimeout: 5 * time.Second}))
		}
		perMinute("count", byValue(events)).To("out", nil, nil)
		return job
	}

	withJobFixture(t, 1, func(f *jobFixture) {
		f.visit(0, 0, "a")
		f.visit(0, 5, "a")
		f.runBriefly(counts(stream.Config{}, false))

		f.CreateTopic("corrections", 2, nil)
		f.put("corrections", 0, "", "closed")
		f.put("corrections", 5, "", "a")
		stop := f.start(counts(stream.Config{}, true))
		f.awaitRecords("j.late", 1)
		f.visit(0, 9, "b")
		f.expect("out", "count a 1", "count a 2")
		f.call(exitOK, "lag --job j")
		stop()

		rolledBack := counts(stream.Config{Removed: []string{"source-corrections"}}, false)
		f.visit(0, nextYear, "fast")
		f.runBriefly(rolledBack)
		require.Contains(f, f.call(exitProblem, redriveLate), "0 replayed")
		f.call(exitOK, resetTime)

		f.visit(0, 20, "c")
		f.put("corrections", 20, "", "c")
		f.visit(0, 30, "d")
		f.start(counts(stream.Config{}, true))
		f.expect("out", "count a 1", "count a 2", "count b 1", "count c 1")
		f.awaitRecords("j.late", 2) // the idle timeout has moved the time of the corrections
	})
}
