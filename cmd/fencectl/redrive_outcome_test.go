package main

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream"
)

func TestRedriveReportsWhatIsLateAgain(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		job := stream.NewJob("j", stream.Config{})
		visits := stream.From(job, "visits", stream.Source[string]{Grace: time.Second})
		direct := stream.ByRecordKey(visits)
		stream.Merge(perMinute("linked", byValue(visits)), perMinute("direct", direct), runningTotal("total", direct)).To("out", nil, nil)
		stop := f.start(job)
		f.visit(0, 5, "a")
		f.visit(0, 0, "a")
		f.awaitRecords("j.late", 3)

		text := f.call(exitProblem, redriveLate)
		require.Contains(f, text, "1 replayed, 0 skipped, 0 malformed, 2 failed\n")
		require.Contains(f, text, "late in j.linked")
		require.Contains(f, text, "late in j.direct")
		require.Contains(f, f.call(exitProblem, redriveLate), "0 replayed, 0 skipped, 0 malformed, 2 failed\n")
		require.Contains(f, f.call(exitOK, redriveLate+" --dry-run"), "a dry run cannot tell")

		stop()
		require.Regexp(f, `"replayed":2,.*"unconfirmed":2}\n.*has no members`, f.call(exitOK, redriveLate+" -o json"))
	})
}

func TestRedriveReportsAnEventThatCountsInSomeWindowsAsReplayed(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		job := stream.NewJob("j", stream.Config{})
		visits := stream.ByRecordKey(stream.From(job, "visits", stream.Source[string]{Grace: time.Minute}))
		counts := stream.Count("count", visits, window.Sliding(10*time.Minute, 0))
		stream.Map(counts, func(w stream.Windowed[string, int64]) string { return fmt.Sprint(w.Key, " ", w.Value) }).To("out", nil, nil)
		f.start(job)
		f.visit(0, 5, "a")
		f.visit(0, 0, "a")
		f.awaitRecords("j.late", 1)

		text := f.call(exitOK, redriveLate)
		require.Contains(f, text, "1 replayed, 0 skipped, 0 malformed, 0 failed\n")
		require.Contains(f, text, fmt.Sprintf("has counted in j.count, except in the windows that end from %s to %s",
			cli.FormatTime(f.minute(0)), cli.FormatTime(f.minute(4).Add(-time.Millisecond))))

		f.visit(0, 7, "z")
		f.expect("out", "a 1", "a 2")
	})
}

func TestRedriveDoesNotConfirmAnEventThatWaitsForItsTime(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.CreateTopic("prices", 1, nil)
		source := stream.Source[string]{Grace: time.Second}
		f.start(pricedJob(source, source))
		f.visit(0, 5, "a")
		f.visit(0, 0, "a")
		f.awaitRecords("j.late", 1)

		require.Regexp(f, `1 of the replayed records unconfirmed\n.*wait for their event time`, f.call(exitOK, redriveLate))
	})
}

func TestRedriveReportsWhatReachesNoConsumer(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.visit(0, 5, "a")
		f.visit(0, 0, "a")
		f.runBriefly(totalsJob(stream.Config{}))

		job := stream.NewJob("j", stream.Config{Removed: []string{"linked", "direct"}})
		stream.From(job, "visits", stream.Source[string]{}).To("out", nil, nil)
		f.start(job)

		text := f.call(exitProblem, redriveLate)
		require.Contains(f, text, "0 replayed, 0 skipped, 0 malformed, 2 failed")
		require.Contains(f, text, "no longer passes it to j.direct")
		require.Len(f, f.Read("visits", 0), 2)
	})
}
