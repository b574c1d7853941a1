package main

import (
	"io"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

func TestThroughputRatiosMustAgreeWithinAFifth(t *testing.T) {
	run := func(rate, cpu float64, more ...result.Outcome) *result.File {
		return &result.File{Outcomes: append(more, result.Outcome{Network: "local", Step: "fold", Compared: []result.Compared{
			{Case: "fold", Ratio: rate, Rounds: 3, OurRuns: new(result.Runs)}, {Case: "fold-cpu", Ratio: cpu, Rounds: 3}}})}
	}
	require.NoError(t, compare(io.Discard, run(2, 1), run(2.39, 5)))
	for _, other := range []*result.File{run(2.41, 1), run(1.66, 1), {}} {
		require.ErrorContains(t, compare(io.Discard, run(2, 1), other), "local/fold")
		require.ErrorContains(t, compare(io.Discard, other, run(2, 1)), "local/fold")
	}
	failed := run(2, 1, result.Outcome{Network: "local", Step: "relay", Error: "it hung"})
	require.ErrorContains(t, compare(io.Discard, failed, failed), "local/relay")
	require.ErrorContains(t, compare(io.Discard, &result.File{}, &result.File{}), "no throughput ratios")
}
