package main

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/testing/logcheck"
)

const (
	foldStep, countStep, rollUpStep = "fold", "count", "roll-up"

	jobKeys      = 17 // has no factor in common with partitions, so each key has inputs in every partition
	rollUpKeys   = 5
	countWindow  = 200 * time.Millisecond
	rollUpWindow = time.Second

	disorder   = 63      // how many milliseconds an input can be behind an earlier one; a power of two, minus one
	endOfInput = 1 << 30 // an input that only moves the time of its partition past all windows
)

var epoch = time.Date(2020, time.January, 1, 0, 0, 0, 0, time.UTC)

// timeOf gives each input its own millisecond. Time runs backward within each block of disorder+1 inputs.
func timeOf(number int) time.Time {
	return epoch.Add(time.Duration(number^disorder) * time.Millisecond)
}

func millis(t time.Time) int64 { return t.Sub(epoch).Milliseconds() }

// checksum depends on all inputs of a key, and on their order.
func checksum(sum int64, number int) int64 { return (sum*31 + int64(number) + 1) % 1_000_000_007 }

// series identifies the results of one key in one step, which must be written in time order.
type series struct {
	Step string
	Key  int
}

// jobResult is a record of the job's output.
type jobResult struct {
	series
	At    int64 // the input's time or the window's start, in milliseconds since epoch
	Value int64
}

// jobLogs holds what a read_committed consumer has read from the job's topics.
type jobLogs struct {
	inputs  []int       // without endOfInput
	results []jobResult // in order for each series
	late    int
}

// jobCounts counts the records in the job's topics.
type jobCounts struct {
	inputs, late int
	results      map[string]int // by step
}

func (c jobCounts) String() string {
	return fmt.Sprintf("job_inputs=%d job_folds=%d job_windows=%d job_rollups=%d job_late=%d",
		c.inputs, c.results[foldStep], c.results[countStep], c.results[rollUpStep], c.late)
}

// jobModel returns the values that the job must write, by series and jobResult.At.
func jobModel(inputs []int) map[series]map[int64]int64 {
	model := make(map[series]map[int64]int64)
	add := func(s series, at time.Time, value int64) {
		if model[s] == nil {
			model[s] = make(map[int64]int64)
		}
		model[s][millis(at)] += value
	}
	var sums [jobKeys]int64
	for _, n := range slices.SortedFunc(slices.Values(inputs), func(a, b int) int { return timeOf(a).Compare(timeOf(b)) }) {
		key, at := n%jobKeys, timeOf(n)
		sums[key] = checksum(sums[key], n)
		add(series{foldStep, key}, at, sums[key])
		add(series{countStep, key}, at.Truncate(countWindow), 1)
		add(series{rollUpStep, key % rollUpKeys}, at.Truncate(rollUpWindow), 1)
	}
	return model
}

// checkJob compares the job's results with the model, and adds its counts and violations.
func (v *result) checkJob(l jobLogs) {
	v.job = &jobCounts{inputs: len(l.inputs), late: l.late, results: make(map[string]int)}
	if len(l.inputs) != v.inputs {
		v.wrong = append(v.wrong, fmt.Sprintf("the job has %d inputs, and the flow %d: the test's producer or the cluster failed", len(l.inputs), v.inputs))
	}
	if l.late > 0 {
		v.wrong = append(v.wrong, fmt.Sprintf("the job has %d late records, want none", l.late))
	}
	note := func(list *[]string, s series, problem string, times ...int64) {
		for _, at := range times {
			*list = append(*list, fmt.Sprintf("step %s, key %d: the result at %d ms %s", s.Step, s.Key, at, problem))
		}
	}
	model, got := jobModel(l.inputs), make(map[series][]int64)
	for _, r := range l.results {
		v.job.results[r.Step]++
		got[r.series] = append(got[r.series], r.At)
		if want, ok := model[r.series][r.At]; !ok {
			note(&v.wrong, r.series, "has no input", r.At)
		} else if r.Value != want {
			note(&v.wrong, r.series, fmt.Sprintf("is %d, want %d", r.Value, want), r.At)
		}
	}
	for _, s := range slices.SortedFunc(maps.Keys(model), func(a, b series) int { return cmp.Or(cmp.Compare(a.Step, b.Step), a.Key-b.Key) }) {
		diff := logcheck.Compare(got[s], slices.Sorted(maps.Keys(model[s])))
		note(&v.lost, s, "is missing", diff.Lost...)
		note(&v.duplicated, s, "is repeated", diff.Duplicated...)
		note(&v.wrong, s, "is out of order", diff.Reordered...)
	}
}
