// Package headline defines and runs the suite behind docs/reference/performance.md.
//
// The runner starts the clusters and saves the results. The cases run in a worker process, so a case that
// fails, panics or hangs costs only its own results: the runner kills the worker and continues with a new one.
package headline

import (
	"slices"
	"time"
)

// Step is a benchmark case with a size and a choice of peers.
type Step struct {
	Network  string
	Name     string
	Workload string // describes the case at this scale, for the page
	Case     string
	Scale    float64
	Peers    string        // a regular expression
	Expected time.Duration // with three rounds on two idle cores
}

// ID identifies the step in the results.
func (s Step) ID() string { return s.Network + "/" + s.Name }

// limit is the time after which a step counts as hung.
func (s Step) limit() time.Duration { return 2*s.Expected + 30*time.Second }

const (
	tuned   = "tuned"
	noPeers = "^$"
	sec     = time.Second
)

// javaWarmUp lets the JIT compilers of the Java peers work before anything is measured.
var javaWarmUp = Step{Name: "warm-up", Case: "flow-loop-50B-1-partition", Scale: 0.6, Peers: tuned, Expected: 15 * sec}

// Suite returns the steps in the order in which they run. The least important ones come last, because
// they are skipped if the run reaches its time limit.
func Suite() []Step {
	var (
		loopSmall = Step{"", "loop-50B", "Loop, 500,000 events of 50 B", "flow-loop-50B-1-partition", 1, tuned, 33 * sec}
		loopLarge = Step{"", "loop-10KiB", "Loop, 15,000 events of 10 KiB", "flow-loop-10KiB-1-partition", 0.5, tuned, 35 * sec}
		fold      = Step{"", "fold", "Fold, 1 million events of 50 B", "flow-fold-50B-4-partitions", 1, tuned, 43 * sec}
		readme    = Step{"", "readme", "The README's programs, 1 million events of 50 B", "flow-readme-programs", 1, "", 65 * sec}
		latency   = Step{"", "latency", "Input to committed output", "flow-loop-latency-50-a-second", 0.5, "every 5 ms", 40 * sec}
		writers   = Step{"", "200-partitions", "1,000 writers on 200 partitions", "write-steady-200-partitions", 0.15, "^plain$", 25 * sec}
		recovery  = Step{"", "recovery", "Recovery, 100,000 snapshots of 1 KiB", "recovery-100000x1KiB", 1, "tuned|16MiB$", 15 * sec}
	)
	slowWriters := writers
	slowWriters.Expected = 55 * sec
	return slices.Concat(
		on("2ms", loopSmall),
		on("10ms", loopSmall, loopLarge, fold, readme, latency, writers, recovery,
			Step{"", "startup", "From `New` to the first record", "startup", 1, "", 5 * sec}),
		on("6-nodes-10ms",
			Step{"", "keyed-outputs", "A snapshot and 200 keyed outputs per transaction", "keyed-outputs", 1, "", 20 * sec},
			slowWriters),
		on("local", loopSmall, loopLarge, fold, readme, latency, recovery,
			Step{"", "sequential", "500 writes of 50 B, one at a time", "write-one-writer-500x50B", 1, "^plain$", 14 * sec},
			Step{"", "concurrent", "500 writes of 50 B, all at once", "write-burst-500x50B", 1, "^plain$", 2 * sec},
			Step{"", "burst", "2,000 writes of 10 KiB, all at once", "write-burst-2000x10KiB", 1, "^plain$|Transaction (1|16|256)$", 25 * sec},
			Step{"", "commit-order", "100 writes of 50 B, one at a time", "write-one-writer-500x50B", 0.2, "offset last|tuned, offset first", 15 * sec},
			Step{"", "reads", "Reads during a fold", "reads", 1, "", 22 * sec},
			Step{"", "tumbling-count", "Tumbling count, 500,000 events, 5,000 keys", "flow-tumbling-count-commit-100ms", 0.5, "", 45 * sec},
			Step{"", "nexmark-q3", "Nexmark q3, local item suggestion, 80,000 events", "nexmark-q3", 0.5, tuned, 45 * sec},
			Step{"", "nexmark-q5", "Nexmark q5, hot items, 138,000 events", "nexmark-q5", 0.5, tuned, 40 * sec},
			Step{"", "nexmark-q7", "Nexmark q7, highest bid, 230,000 events", "nexmark-q7", 0.5, tuned, 40 * sec},
			Step{"", "nexmark-q8", "Nexmark q8, new users, 80,000 events", "nexmark-q8", 0.5, tuned, 40 * sec},
			Step{"", "nexmark-q9", "Nexmark q9, winning bids, 147,000 events", "nexmark-q9", 0.5, tuned, 35 * sec},
			Step{"", "nexmark-q11", "Nexmark q11, user sessions, 69,000 events", "nexmark-q11", 0.5, tuned, 40 * sec},
			Step{"", "postgres-sink", "PostgreSQL sink, 250,000 upserts", "postgres-sink", 1, "", 40 * sec},
			Step{"", "postgres-relay", "Outbox relay, 100,000 rows of 100 B", "postgres-relay", 1, "", 45 * sec},
			Step{"", "postgres-latency", "From COMMIT to a consumer", "postgres-relay-latency", 1, "", 25 * sec},
			Step{"", "memory", "300,000 keys in memory", "keys-memory-bytes", 0.3, "", 10 * sec},
			Step{"", "disk-fold", "Fold on disk, 1 million skewed keys", "state-fold-1M-skewed-keys", 1, "", 190 * sec},
			Step{"", "disk-restart", "300,000 keys on disk", "state-recovery-1M-keys", 0.3, "", 50 * sec},
			Step{"", "disk-standby", "300,000 keys with a standby", "state-standby-1M-keys", 0.3, noPeers, 35 * sec},
			Step{"", "disk-cold", "Fold on disk, 1 million skewed keys, cold page cache", "state-fold-1M-cold-keys", 1, "", 90 * sec}),
	)
}

func on(network string, steps ...Step) []Step {
	for i := range steps {
		steps[i].Network = network
	}
	return steps
}
