package main

import (
	"context"
	"encoding/binary"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/redrive/redrivetest"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// These tests check that a dead letter takes effect once, also if the command loses its progress, or the input is read again.
// An unused group stands for offsets that have expired.

const rereadWarning = "a replayed dead letter and its original"

func TestRedriveWithoutProgressReplaysOnlyNewDeadLetters(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	fail := func(value string) { b.produceLetters(letterOf(b.produceOrder(value), 0, value)) }
	fail("skipped")
	fail("replayed")
	b.requireRedrive(1, 0, "--match", "replayed", "--now")
	fail("new")

	// The first run leaves progress that is before the replayed letter.
	b.requireRedrive(2, 1, "--group", "later", "--dry-run")
	b.requireRedrive(1, 0, "--group", "later", "--max", "1")
	b.requireRedrive(1, 1, "--group", "later")
	require.Equal(t, []string{"skipped", "replayed", "replayed", "new", "skipped", "new"}, b.values("orders", 0))
}

func TestRedriveCountsTheCopiesOfEqualEventsWithoutAnOffset(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	for range 3 {
		headers := redrivetest.Headers(map[string][]byte{redrivetest.HeaderPartition: binary.BigEndian.AppendUint32(nil, 0),
			redrivetest.HeaderOffset: nil, redrivetest.HeaderTimestamp: nil})
		headers = append(headers, kgo.RecordHeader{Key: format.FlowEventTime, Value: strconv.AppendInt(nil, redrivetest.OriginalTime.UnixMilli(), 10)})
		b.produceLetters(&kgo.Record{Topic: "orders-dead", Key: []byte("a0"), Value: []byte("stored"), Headers: headers})
	}

	b.requireRedrive(1, 0, "--max", "1")
	b.requireRedrive(1, 0, "--max", "1")
	b.requireRedrive(1, 2, "--group", "later")
	require.Len(t, b.values("orders", 0), 3)
}

func TestRedriveWithoutProgressWithholdsAnOldDeadLetterWhoseCopyMayBeDeleted(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	old := letterOf(b.produceOrder("old"), 0, "")
	old.Timestamp = time.Now().Add(-48 * time.Hour)
	b.produceLetters(old)
	b.requireRedrive(1, 0)
	b.produceLetters(letterOf(b.produceOrder("recent"), 0, ""))
	b.produceOrder("good")
	b.deleteRecordsBefore("orders", 4)

	text, _ := b.call(exitProblem, "redrive", "--topic", "orders-dead", "--group", "later", "--dry-run")
	require.Regexp(t, "record 0 .*may have replayed.*are deleted.*--allow-duplicates.*\n1 would be replayed", text)
	b.requireRedrive(2, 0, "--group", "later", "--allow-duplicates")
}

// rereadings are the ways in which a service reads its input again without its state.
var rereadings = map[string]func(*resetService){
	"a rebuild": func(s *resetService) {
		s.deleteOffset()
		s.serve(rebuild)
	},
	"a new group": func(s *resetService) {
		s.deleteGroupForRebuild(s.group)
		s.group += "-new"
		if s.state != "" {
			s.state += "-new"
		}
		s.serve()
	},
}

// withReplayedEvent runs a test for each rereading of a fixed loop that has processed a good event, and the copy of a bad event.
func withReplayedEvent(t *testing.T, test func(s *resetService, reread func())) {
	for name, reread := range rereadings {
		t.Run(name, func(t *testing.T) {
			withResetService(t, "sequential", func(s *resetService) {
				s.fail([2]string{"a", "good"}, [2]string{"a", "bad"})
				s.call(exitOK, redriveDead)
				s.serve()
				s.expect("out", "a 1", "a 2")
				test(s, func() { reread(s) })
			})
		})
	}
}

func TestARereadingCountsAReplayedEventOnce(t *testing.T) {
	withReplayedEvent(t, func(s *resetService, reread func()) {
		reread()
		require.Contains(s, s.call(exitOK, redriveDead+" --group later"), "0 replayed, 0 skipped, 0 malformed, 0 failed; 1 duplicates")
		s.process(0)
		s.expect("out", "a 1", "a 2", "a 1", "a 2", "a 3")
		require.Empty(s, s.log.Lines(rereadWarning))
	})
}

func TestAReplayedEventThatFailsInARereadingIsReplayedAgain(t *testing.T) {
	withReplayedEvent(t, func(s *resetService, reread func()) {
		s.isBroken = true
		reread()
		s.isBroken = false
		s.serve() // a later owner keeps the evidence
		require.Len(s, s.Read("dead", 0), 2)

		require.Contains(s, s.call(exitOK, redriveDead), "1 replayed")
		require.Contains(s, s.call(exitOK, redriveDead+" --group later"), "0 replayed")
		s.serve()
		s.expect("out", "a 1", "a 2", "a 1", "a 2")

		s.deleteOffset()
		s.serve(rebuild) // skips both copies
		s.expect("out", "a 1", "a 2", "a 1", "a 2", "a 1", "a 2")
	})
}

func TestARebuildTakesACopyWhoseOriginalIsGone(t *testing.T) {
	for name, remove := range map[string]func(*operatedService){
		"retention": func(s *operatedService) { s.DeleteRecords("visits", 0, 2) },
		"compaction": func(s *operatedService) {
			_, err := s.admin.AlterTopicConfigs(s.Ctx, []kadm.AlterConfig{{Name: "cleanup.policy", Value: new("compact")}}, "visits")
			require.NoError(s, err)
			s.cluster.Compact()
			require.Len(s, s.Read("visits", 0), 3)
		},
	} {
		t.Run(name, func(t *testing.T) {
			tier.Long(t)
			withService(t, countUnless(never), func(s *operatedService) {
				s.CreateTopic("dead", 1, nil)
				s.put("visits", 0, "first", "")
				s.failInCounter("failed", "a")
				s.call(exitOK, redriveDead)
				s.put("visits", 0, "last", "")
				remove(s)

				s.serve()
				require.Equal(s, "1", s.call(exitOK, "get a --snapshots state")[:1])
			})
		})
	}
}

func TestTheNextOwnerSkipsTheCopyToo(t *testing.T) {
	withPrices(t, func(f *jobFixture) {
		f.failInCounter("failed", "a")
		f.put("visits", 0, "stuck", "")
		f.call(exitOK, redriveDead)

		s := &operatedService{f, "j.count", "state", []string{"visits"}, nil}
		s.run = stopsAtOffset(1)
		require.ErrorIs(f, s.tryServing(), errBroken)
		offset, _ := f.countCommit()
		require.EqualValues(f, 1, offset)

		s.run = stopsAtOffset(2)
		s.serve()
		offset, _ = f.countCommit()
		require.EqualValues(f, f.End("visits", 0), offset)
	})
}

// stopsAtOffset runs a loop that fails at the given offset, after the earlier records have committed.
func stopsAtOffset(offset int64) func(context.Context, *persistence.Module) error {
	return func(ctx context.Context, m *persistence.Module) error {
		return m.ProcessSequentially(ctx, func(r *kgo.Record) error {
			if r.Offset == offset {
				return errBroken
			}
			return m.Emit(r.Context, countRecord(r.Key, 0))
		})
	}
}

func TestARebuildSkipsACopyInAnotherInput(t *testing.T) {
	withFailedCounter(t, func(s *operatedService) {
		s.CreateTopic("retries", 1, nil)
		s.call(exitOK, "redrive --topic dead --to retries")
		s.inputs = append(s.inputs, "retries")
		s.serve()
		s.expect("out", "1")

		s.deleteGroupForRebuild(s.group)
		s.serve(rebuild)
		s.process(0)
		s.expect("out", "1", "1", "2")
	})
}

// After a reset, a flow's snapshots make it skip the original.
func TestAFlowTakesACopyAfterAReset(t *testing.T) {
	withFailedCounter(t, func(s *operatedService) {
		s.call(exitOK, redriveDead)
		s.resetOffset(0)
		s.serve()
		s.expect("out", "1")
	})
}

func TestARebuiltStepCountsAReplayedEventOnce(t *testing.T) {
	tier.Long(t)
	for _, isFixed := range []bool{true, false} {
		withJobFixture(t, 1, func(f *jobFixture) {
			f.visit(0, 0, "bad")
			f.runBriefly(checkedJob(false, directTotal))
			f.call(exitOK, redriveLetters)
			f.runBriefly(checkedJob(true, directTotal))

			f.deleteGroupForRebuild("j.direct")
			stop := f.start(checkedJob(isFixed, directTotal), rebuild)
			time.Sleep(30 * time.Second)
			stop()
			if !isFixed {
				require.Len(f, f.Read("j.dead-letters", 0), 2)
				require.Contains(f, f.call(exitOK, redriveLetters), "\n1 replayed")
			}

			require.Contains(f, f.call(exitOK, redriveLetters+" --group later"), "0 replayed")
			f.runBriefly(checkedJob(true, directTotal))
			f.expect("out", "direct bad 1", "direct bad 1")
		})
	}
}

func TestAJobsEventThatFailedInARebuildIsNotLostWithTheStepsOffsets(t *testing.T) {
	tier.Long(t)
	withJobFixture(t, 1, func(f *jobFixture) {
		f.visit(0, 0, "bad")
		f.runBriefly(checkedJob(false, directTotal))
		f.call(exitOK, redriveLetters)
		f.runBriefly(checkedJob(true, directTotal))

		f.deleteGroupForRebuild("j.direct")
		stop := f.start(checkedJob(false, directTotal), rebuild)
		time.Sleep(30 * time.Second)
		stop()
		f.deleteGroupForRebuild("j.direct")
		f.runBriefly(checkedJob(true, directTotal))

		f.call(exitProblem, redriveLetters)
		require.Contains(f, f.call(exitOK, redriveLetters+" --allow-duplicates --group unused"), "\n1 replayed")
		f.runBriefly(checkedJob(true, directTotal))
		f.expect("out", "direct bad 1", "direct bad 1")
	})
}

func TestAReplayedEventThatIsLateInARebuildIsReplayedAgain(t *testing.T) {
	tier.Long(t)
	totals := func(grace time.Duration) *stream.Job {
		job := stream.NewJob("j", stream.Config{})
		directTotal(stream.From(job, "visits", stream.Source[string]{Grace: grace})).To("out", nil, nil)
		return job
	}

	withJobFixture(t, 1, func(f *jobFixture) {
		f.visit(0, 30, "a")
		f.visit(0, 0, "late")
		f.runBriefly(totals(time.Second))
		require.Contains(f, f.call(exitOK, redriveLate), "\n1 replayed")

		for lateRecords := 2; lateRecords <= 3; lateRecords++ {
			time.Sleep(time.Minute)
			f.deleteGroupForRebuild("j.direct")
			stop := f.start(totals(time.Second), rebuild)
			time.Sleep(30 * time.Second)
			stop()

			require.Len(f, f.Read("j.late", 0), lateRecords)
			require.Contains(f, f.call(exitOK, redriveLate), "\n1 replayed")
			require.Contains(f, f.call(exitOK, redriveLate+" --group later --dry-run"), "0 would be replayed")
		}
	})
}
