package main

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream"
)

// validJobLogs runs the job without Kafka, for two windows of the roll-up.
func validJobLogs(t *testing.T) (l jobLogs) {
	w := &env{group: "soak"}
	d, err := stream.NewTestDriver(w.newJob(flow.Every(0)))
	require.NoError(t, err)
	for n := range 1100 {
		l.inputs = append(l.inputs, n)
	}
	require.NoError(t, stream.Send(d, w.jobInput(), append(l.inputs, endOfInput)...))
	results, err := stream.Results[jobResult](d, w.jobOutput())
	require.NoError(t, err)
	for _, e := range results {
		l.results = append(l.results, e.Value)
	}
	l.late = len(d.Late())
	return l
}

func TestJobCheckDetectsEachViolation(t *testing.T) {
	valid := validJobLogs(t)
	summary := func(l jobLogs) string {
		v := result{inputs: len(valid.inputs)}
		v.checkJob(l)
		return v.String()
	}
	require.Regexp(t, `^ok: .* job_inputs=1100 job_folds=1100 job_windows=102 job_rollups=10 job_late=0$`, summary(valid))
	require.Contains(t, summary(jobLogs{}), "wrong: the job has 0 inputs")
	require.Contains(t, summary(jobLogs{valid.inputs, valid.results, 2}), "wrong: the job has 2 late records")

	for _, step := range []string{foldStep, countStep, rollUpStep} {
		i := slices.IndexFunc(valid.results, func(r jobResult) bool { return r.Step == step })
		before, r, after := valid.results[:i], valid.results[i], valid.results[i+1:]
		for name, c := range map[string]struct {
			instead, atEnd []jobResult
			want           string
		}{
			"lost":       {want: "is missing\nfailed: .* lost=1 duplicated=0 wrong=0 "},
			"repeated":   {instead: []jobResult{r, r}, want: "is repeated\nfailed: .* lost=0 duplicated=1 wrong=0 "},
			"wrong":      {instead: []jobResult{{r.series, r.At, -1}}, want: "is -1, want .*\nfailed: .* lost=0 duplicated=0 wrong=1 "},
			"unexpected": {instead: []jobResult{r, {r.series, -1, 1}}, want: "has no input\nfailed: "},
			"reordered":  {atEnd: []jobResult{r}, want: "is out of order\nfailed: "},
		} {
			t.Run(step+"/"+name, func(t *testing.T) {
				l := jobLogs{inputs: valid.inputs, results: slices.Concat(before, c.instead, after, c.atEnd)}
				require.Regexp(t, "step "+step+", .* "+c.want, summary(l))
			})
		}
	}
}
