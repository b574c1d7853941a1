package main

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// These tests combine a rebuild with a redrive or a repartition.

// withFailedCounter runs a test for a fixed flow that has one dead letter.
func withFailedCounter(t *testing.T, test func(*operatedService)) {
	tier.Long(t)
	withPrices(t, func(f *jobFixture) {
		f.failInCounter("g", "a")
		test(&operatedService{f, "g", "g.state", []string{"visits"}, countUnless(never)})
	})
}

func (f *jobFixture) deleteGroupForRebuild(group string) {
	_, err := f.admin.DeleteGroup(f.Ctx, group)
	require.NoError(f, err)
}

func TestRedriveWithholdsAnEventThatARebuildHasRetried(t *testing.T) {
	for _, hasSnapshots := range []bool{false, true} {
		withFailedCounter(t, func(s *operatedService) {
			s.process(0)
			if !hasSnapshots {
				s.Recreate(s.state)
			}
			s.deleteOffset()
			s.serve(rebuild)

			s.put("visits", 0, "a", "old")
			s.startCounter("g", true, "visits")
			s.awaitRecords("dead", 2)

			require.Contains(s, s.call(exitOK, "redrive --topic dead --dry-run --allow-duplicates"), "2 would be replayed")
			require.Regexp(s, `record 0 .*group g was rebuilt.*an unused --group.*\n1 replayed`, s.call(exitProblem, "redrive --topic dead"))
			require.Len(s, s.Read("visits", 0), 4)
			require.Contains(s, s.call(exitOK, "redrive --topic dead --allow-duplicates --group unused --max 1"), "1 replayed")
		})
	}
}

func TestRedriveWithholdsADeadLetterWithoutATimeOfFailureAfterARebuild(t *testing.T) {
	withFailedCounter(t, func(s *operatedService) {
		const preview = "redrive --topic own-dead --dry-run"

		// Another library writes only the standard headers.
		byFlow := s.Read("dead", 0)[0]
		headers := slices.DeleteFunc(byFlow.Headers, func(h kgo.RecordHeader) bool { return !strings.HasPrefix(h.Key, "kafka_dlt-") })
		s.CreateTopic("own-dead", 1, nil)
		s.produce(&kgo.Record{Topic: "own-dead", Key: byFlow.Key, Value: byFlow.Value, Headers: headers})
		s.process(0)
		require.Contains(s, s.call(exitOK, preview), "1 would be replayed")

		s.deleteOffset()
		s.serve(rebuild)
		require.Regexp(s, `group g was rebuilt.*if the event has failed since.*\n0 would be replayed`, s.call(exitProblem, preview))
		require.Contains(s, s.call(exitOK, preview+" --allow-duplicates"), "1 would be replayed")
	})
}

func TestRedriveReplaysAnEventOnceThatHasFailedInARebuildToo(t *testing.T) {
	tier.Long(t)
	withJobFixture(t, 1, func(f *jobFixture) {
		f.visit(0, 0, "bad")
		f.runBriefly(checkedJob(false, directTotal))
		f.deleteGroupForRebuild("j.direct")
		stop := f.start(checkedJob(false, directTotal), rebuild)
		f.awaitRecords("j.dead-letters", 2)
		stop()

		f.start(checkedJob(true, directTotal))
		require.Regexp(f, `dead letter 0 .*was rebuilt.*\n1 replayed`, f.call(exitProblem, redriveLetters))
		f.expect("out", "direct bad 1")
		require.Empty(f, f.log.Lines(rereadWarning))
	})
}

func TestRedriveReplaysALateEventOnlyIfItWasLateInTheRebuildToo(t *testing.T) {
	tier.Long(t)
	totals := func(grace time.Duration) *stream.Job {
		job := stream.NewJob("j", stream.Config{})
		directTotal(stream.From(job, "visits", stream.Source[string]{Grace: grace})).To("out", nil, nil)
		return job
	}

	withJobFixture(t, 1, func(f *jobFixture) {
		f.visit(0, 30, "a")
		f.visit(0, 29, "once")
		f.visit(0, 0, "twice")
		f.runBriefly(totals(time.Second))
		f.deleteGroupForRebuild("j.direct")
		f.start(totals(5*time.Minute), rebuild)
		f.awaitRecords("j.late", 3)

		require.Regexp(f, `record 1 .*was rebuilt.*\n1 replayed`, f.call(exitProblem, redriveLate))
		f.expect("out", "direct a 1", "direct a 1", "direct once 1", "direct twice 1")
	})
}

func TestARebuiltStepWarnsOfACopyThatNamesNoOriginal(t *testing.T) {
	tier.Long(t)
	withJobFixture(t, 1, func(f *jobFixture) {
		f.visit(0, 0, "bad")
		f.runBriefly(checkedJob(false, directTotal))
		f.produce(&kgo.Record{Topic: "visits", Key: []byte("bad"), Value: []byte(`"bad"`),
			Headers: []kgo.RecordHeader{{Key: format.StreamRedrive, Value: []byte("j.direct")}}})

		f.deleteGroupForRebuild("j.direct")
		f.start(checkedJob(true, directTotal), rebuild)
		f.await("the warning", func() bool { return len(f.log.Lines(rereadWarning)) > 0 })
	})
}

func TestARebuildOrRestoreAfterARepartitionIsReported(t *testing.T) {
	tier.Long(t)
	withService(t, countUnless(never), func(s *operatedService) {
		const warning = "keys from before partitions were added"
		s.group, s.state = "j.count", "j.count.state"
		for _, key := range keysUpTo(600) {
			s.visit(0, 0, key)
		}
		s.serve()
		backup := s.Read(s.state, 0)

		s.expandVisitsTo(2)
		s.Partitions = 2
		s.call(exitOK, repartitionCount)
		s.deleteOffset()
		s.serve()
		require.Empty(s, s.log.Lines(warning), "only the offset was lost")

		s.deleteGroupForRebuild(s.group)
		s.serve(rebuild)
		require.Len(s, s.log.Lines(warning), 1)

		s.deleteGroupForRebuild(s.group)
		s.restore(backup, acceptGrowth)
		require.Len(s, s.log.Lines(warning), 2)
	})
}
