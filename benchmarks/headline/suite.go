// Package headline defines and runs the suite behind docs/reference/performance.md.
//
// The runner starts the clusters and saves the results. The cases run in a worker process, so a case that
// fails, panics or hangs costs only its own results: the runner kills the worker and continues with a new one.
// A case's context ends shortly before that, so that the case can report what its contestants were waiting for.
package headline

import (
	"fmt"
	"slices"
	"time"
)

// Step is a benchmark case with a size and a choice of peers.
type Step struct {
	Network   string
	Name      string
	Workload  string // describes the case at this scale, for the page
	Case      string
	Scale     float64
	Peers     string        // a regular expression
	Expected  time.Duration // with three rounds, or MaxRounds, on two idle cores
	MaxRounds int           // 0: as many as the run has
	Baseline  bool          // the run's baseline takes part, if it has one
}

// ID identifies the step in the results.
func (s Step) ID() string { return s.Network + "/" + s.Name }

// limit is the time after which a step counts as hung.
func (s Step) limit() time.Duration { return 2*s.Expected + time.Minute }

// caseTimeout returns the time that a case may take, if the runner kills its worker after the given time. In the rest, the
// case stops its contestants and reports what they were waiting for.
func caseTimeout(untilKill time.Duration) time.Duration {
	return untilKill - min(untilKill/10, 20*time.Second)
}

// share returns the part of the remaining time that the first of the steps may use.
func share(remaining time.Duration, steps []Step) time.Duration {
	var all time.Duration
	for _, s := range steps {
		all += s.Expected
	}
	return time.Duration(float64(remaining) * float64(steps[0].Expected) / float64(max(all, 1)))
}

// Suite returns the steps in the order in which they run. The least important one comes last, because
// it is skipped if the run reaches its time limit. The short steps follow some that warm the JVMs up.
func Suite() []Step {
	const sec = time.Second
	throughput := func(name, workload, of string, expected time.Duration) Step {
		return Step{Name: name, Workload: workload, Case: of, Scale: 1, Expected: expected}
	}
	nexmark := func(query, title string) Step {
		return throughput("nexmark-"+query, "Nexmark "+query+", "+title, "nexmark-"+query, 105*sec)
	}
	table := func(name, workload string) Step {
		return Step{Name: name, Workload: workload, Case: name, Scale: 0.6, Expected: 95 * sec}
	}
	loop := func(name, keys string) Step {
		return Step{Name: name, Workload: "`ProcessSequentially`, " + keys, Case: name + "-keys", Scale: 0.6, Expected: 150 * sec}
	}
	sixSeconds := func(name, workload, of string, expected time.Duration) Step {
		return Step{Name: name, Workload: workload, Case: of, Scale: 0.6, Expected: expected}
	}
	// These steps have a third contestant or long turns.
	twoRounds := func(name, workload string, scale float64, expected time.Duration) Step {
		return Step{Name: name, Workload: workload, Case: name, Scale: scale, MaxRounds: 2, Expected: expected}
	}
	live := func(program, title string, partitions int, expected time.Duration) Step {
		name := fmt.Sprintf("live-%s-%d", program, partitions)
		return Step{Name: name, Workload: fmt.Sprintf("%s, %d", title, partitions), Case: name + "-partitions", Scale: 1, MaxRounds: 2, Expected: expected}
	}
	fold := throughput("fold", "Fold in memory", "flow-fold-50B-4-partitions", 120*sec)
	defaults := throughput("job-defaults", "Job: windowed sum", "job-defaults", 150*sec)
	defaults.Baseline = true
	return slices.Concat(
		on("10ms", fold,
			sixSeconds("loop-one-partition", "`ProcessSequentially`, backlog in one of 24 partitions", "loop-one-of-24-partitions", 100*sec),
			sixSeconds("fold-one-partition", "README's fold, backlog in one of 24 partitions", "flow-one-of-24-partitions", 100*sec),
			Step{Name: "many-partitions", Workload: "1,000 writers on 200 partitions", Case: "write-steady-200-partitions", Scale: 0.25, Peers: "^plain$", Expected: 40 * sec}),
		on("local", fold,
			loop("loop-uniform", "10,000 uniform keys"), loop("loop-zipf", "Zipf keys"),
			sixSeconds("loop-pay", "`ProcessSequentially`, a number as state and an output", "loop-pay", 100*sec),
			sixSeconds("loop-json", "`ProcessSequentially`, JSON state and an output", "loop-pay-json", 100*sec),
			sixSeconds("loop-transfer", "`ProcessSequentially`, transfer between two keys", "loop-transfer", 100*sec),
			throughput("loop-floor", "`ProcessSequentially`, 10,000 uniform keys", "loop-floor", 70*sec),
			twoRounds("job-running-total", "Total, 10,000 keys", 1, 180*sec),
			twoRounds("least-heap", "Total, 10,000 keys, smaller heaps", 1, 450*sec),
			twoRounds("job-total-million-keys", "Total, 1 million keys", 1, 400*sec),
			twoRounds("job-total-nested-json", "Total, nested JSON of 1 KB", 0.6, 130*sec),
			defaults,
			throughput("job-guide", "Job: windowed sum, dead letters and a minute's wait", "job-guide", 120*sec),
			table("table-lookup", "Table: lookup"),
			twoRounds("table-updating-count", "Table: updating count", 0.6, 110*sec),
			table("table-foreign-key-join", "Table: foreign-key join"),
			table("table-changing-join", "Table: foreign-key join, changing customers"),
			Step{Name: "latency", Workload: "Input to committed output", Case: "flow-loop-latency-50-a-second", Scale: 0.25, Expected: 22 * sec},
			Step{Name: "lookup-quiet", Workload: "Lookup in a quiet table", Case: "latency-lookup-quiet", Scale: 0.25, Peers: "^without", Expected: 25 * sec},
			Step{Name: "lookup-busy", Workload: "Lookup in a busy table", Case: "latency-lookup-busy", Scale: 0.25, Peers: "^without", Expected: 25 * sec},
			Step{Name: "sequential", Workload: "500 writes of 50 B, one at a time", Case: "write-one-writer-500x50B", Scale: 1, Peers: "^plain$", Expected: 6 * sec},
			Step{Name: "concurrent", Workload: "500 writes of 50 B, all at once", Case: "write-burst-500x50B", Scale: 1, Expected: sec},
			Step{Name: "burst", Workload: "2,000 writes of 10 KiB, all at once", Case: "write-burst-2000x10KiB", Scale: 1, Expected: 20 * sec},
			Step{Name: "flows", Workload: "2,000 flows with states of 10 KiB, all at once", Case: "write-flows-2000x10KiB", Scale: 1, Expected: 5 * sec},
			Step{Name: "commit-order", Workload: "50 writes of 50 B, one at a time", Case: "write-one-writer-500x50B", Scale: 0.1, Peers: "offset last", Expected: 5 * sec},
			Step{Name: "recovery", Workload: "100,000 snapshots of 1 KiB", Case: "recovery-100000x1KiB", Scale: 1, Peers: "16MiB$", Expected: 5 * sec},
			Step{Name: "memory", Workload: "300,000 keys in memory", Case: "keys-memory-bytes", Scale: 0.3, MaxRounds: 1, Expected: 11 * sec},
			Step{Name: "disk-restart", Workload: "300,000 keys on disk", Case: "state-recovery-1M-keys", Scale: 0.3, MaxRounds: 2, Expected: 35 * sec},
			live("loop", "Loop", 6, 320*sec),
			live("readme-fold", "Fold", 6, 190*sec), live("readme-fold", "Fold", 24, 190*sec),
			live("running-total", "Total", 6, 320*sec), live("running-total", "Total", 24, 235*sec),
			live("final-count", "Count", 6, 275*sec), live("final-count", "Count", 24, 275*sec),
			live("twelve-steps", "Twelve steps", 12, 250*sec),
			nexmark("q3", "local items"), nexmark("q5", "hot items"), nexmark("q7", "highest bid"),
			nexmark("q8", "new users"), nexmark("q9", "winning bids"), nexmark("q11", "user sessions"),
			throughput("disk-fold", "Fold on disk", "state-fold-1M-skewed-keys", 140*sec),
			throughput("postgres-relay", "Outbox relay", "postgres-relay", 130*sec),
			throughput("postgres-sink", "PostgreSQL sink", "postgres-sink", 85*sec)),
	)
}

func on(network string, steps ...Step) []Step {
	for i := range steps {
		steps[i].Network = network
	}
	return steps
}
