package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/stream"
)

func TestLagAndWatermarksNameTheSourcePartitionThatHoldsAJobBack(t *testing.T) {
	withJobFixture(t, 2, func(f *jobFixture) {
		stop := f.start(chainJob(stream.Source[string]{}))
		require.NotContains(f, f.call(exitOK, "lag --job j"), "warning", "no event waits")
		f.visit(0, 0, "a")
		f.visit(0, 9, "b")
		require.Regexp(f, "of first, second; .* Source.IdleTimeout", f.awaitOutput("lag --job j", "warning: partition 1 of visits has no event time yet"))
		require.Regexp(f, `\nsecond +0 +- +partition 1 of visits\n`, f.call(exitOK, "watermarks --job j"))
		f.visit(1, 0, "a")
		f.awaitOutput("lag --job j -o json", `"warning":"partition 1 of visits stands at `+f.epoch.UTC().Format(time.RFC3339))
		stop()

		f.start(chainJob(stream.Source[string]{IdleTimeout: time.Second}))
		f.expect("out", "second first a 2 1", "second first b 1 1")
		require.NotContains(f, f.call(exitOK, "lag --job j"), "warning")
	})
}
