// Package backlog measures how fast folds and jobs process a backlog, beside tuned Kafka Streams under exactly_once_v2.
// Package contest describes the rounds.
//
// An input is written once, uncompressed, to topics of usually four partitions, where a default producer would put its keys. Each run
// reads it with new groups and new state. This library runs in a new process, and its clock starts at its first fetched
// input. Kafka Streams keeps one JVM for all cases, and its input is held back until all its tasks run. The clock stops when
// the offsets of the whole input are committed and, for a job, a read_committed reader has exactly the expected rows. Outputs
// and a fold's state are checked after the contestant has stopped.
//
// With windows and joins, this library runs a bounded job and writes each row once, when it is final. Kafka Streams has the easier
// task. From a backlog it would drop records as late after a repartition, and would never close the last windows. So its
// grace period covers the whole input there, it writes updates, and only the last update of each key is checked. In the
// Nexmark queries it aggregates before it repartitions where it can, and uses the faster kind of store.
//
// The cases that end in "guide" add dead letters, and a Wait and an IdleTimeout of one minute. In the windowed sum, that minute
// has 552,000 bids, so a smaller input waits as a whole. job-local-store is the windowed sum with pebblestore. Kafka Streams
// runs unchanged in these cases, with its state in memory.
//
// In the cases that begin with "table", both sides have the same task, and the job is not bounded. The lookup must write each result
// once. The count and the join may write any updates, and their final tables are checked. Customers count as events.
// The totals are checked as tables too.
//
// In the cases that begin with "sliding", both sides also have the same task: they count without repartitioning, and must write each
// window's final result once. A window holds about 10 events with 10,000 keys, and 200 events with the hot key.
//
// Where this library may commit only once a second, a second Kafka Streams has that interval, in a JVM of its own. It also commits
// when a thread runs out of records, so that a run does not end with a wait for the interval.
//
// The cases loop-uniform-keys and loop-zipf-keys run the README's loop: its function under Module.ProcessSequentially. Its peers are the same count in
// Kafka Streams, which writes only its changelog, the same function under Module.ProcessAtomically, and the README's fold. A baseline
// without ProcessSequentially runs ProcessAtomically. The cases that begin with "atomic" run only ProcessAtomically, for a
// comparison with a baseline. In all of them, each key is drawn at random.
//
// The case loop-floor compares the README's loop with a GroupTransactSession of franz-go that counts in a map. The cases that end in
// "one-of-24-partitions" run the README's loop and its fold on a topic in which one partition has the backlog, and the others are empty.
//
// The case loop-pay runs the embedding guide's pay, whose state and receipt are a number. In loop-pay-json they are a JSON object.
// Each call of loop-transfer reads and writes two states, neither of which has the record's key.
//
// The case least-heap runs the running total with smaller heaps for Kafka Streams, whose other settings stay the same.
package backlog

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/backlog/tablejobs"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/contest"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

const (
	partitions     = 4
	manyPartitions = 24 // in the cases in which only one has a backlog
)

// workload is the definition of a case.
type workload struct {
	name, program string
	trialEvents   int
	generate      generator
	settings      settings
}

var workloads = []workload{
	{"flow-fold-50B-4-partitions", programs.Fold, 1_500_000, countedOrders, settings{}},
	{"loop-uniform-keys", programs.Loop, 1_500_000, uniformOrders, settings{}},
	{"loop-zipf-keys", programs.Loop, 1_500_000, zipfOrders, settings{}},
	{"loop-one-of-24-partitions", programs.Loop, 1_000_000, laggingOrders, settings{noOtherAPIs: true}},
	{"flow-one-of-24-partitions", programs.ReadmeFold, 1_000_000, laggingOrders, settings{}},
	{"loop-pay", programs.Pay, 750_000, plainReceipts, settings{}},
	{"loop-pay-json", programs.PayJSON, 600_000, jsonReceipts, settings{}},
	{"loop-transfer", programs.Transfer, 500_000, transfers, settings{}},
	// An input that lasts the floor for a whole round would take gigabytes.
	{"loop-floor", programs.Loop, 1_500_000, uniformOrders, settings{noStreams: true, floor: true, events: 10 * million}},
	{"atomic-uniform-keys", programs.Atomic, 750_000, uniformOrders, settings{noStreams: true}},
	{"atomic-zipf-keys", programs.Atomic, 750_000, zipfOrders, settings{noStreams: true}},
	{"job-defaults", programs.SumByBidder, 250_000, jsonBids, settings{stateGrows: true}},
	{"job-guide", programs.SumByBidder, 250_000, jsonBids, settings{stateGrows: true, guide: true}},
	{"job-local-store", programs.SumByBidder, 250_000, jsonBids, settings{stateGrows: true, localStore: true}},
	{"job-running-total", programs.RunningTotal, 400_000, payments, settings{slowCommits: true}},
	{"job-running-total-guide", programs.RunningTotal, 400_000, payments, settings{guide: true, slowCommits: true}},
	{"job-running-maximum", programs.RunningMaximum, 400_000, steadyPayments, settings{noStreams: true}},
	// The share of the events that open an account depends on the size, so all contestants get the same.
	{"job-total-million-keys", programs.RunningTotal, 300_000, scatteredPayments, settings{events: 2 * million, slowCommits: true}},
	{"job-total-nested-json", tablejobs.NestedTotal, 100_000, nestedPurchases, settings{tables: true, slowCommits: true}},
	{"table-lookup", tablejobs.Lookup, 400_000, lookedUpOrders, settings{tables: true}},
	{"table-updating-count", tablejobs.UpdatingCount, 300_000, windowedOrders, settings{stateGrows: true, tables: true, slowCommits: true}},
	{"table-foreign-key-join", tablejobs.ForeignKeyJoin, 120_000, changingOrders, settings{stateGrows: true, tables: true}},
	{"table-changing-join", tablejobs.ChangingJoin, 100_000, movingCustomers, settings{stateGrows: true, tables: true}},
	{"sliding-count-uniform-keys", slidingCount, 30_000, slidingPayments(customers, orderInterval), settings{stateGrows: true}},
	// Kafka Streams updates each window that contains an event, so it gets far fewer events here. The state soon stops growing.
	{"sliding-count-hot-key", slidingCount, 300_000, slidingPayments(1, 50*time.Millisecond), settings{streamsTrial: 1500}},
	nexmark(3, 600_000, shares{persons: 1, auctions: 3}, settings{stateGrows: true}),
	nexmark(5, 300_000, shares{bids: 46}, settings{stateGrows: true}),
	nexmark(7, 700_000, shares{bids: 46}, settings{stateGrows: true}),
	nexmark(8, 300_000, shares{persons: 1, auctions: 3}, settings{stateGrows: true}),
	nexmark(9, 600_000, shares{auctions: 3, bids: 46}, settings{stateGrows: true}),
	nexmark(11, 250_000, shares{bids: 46}, settings{stateGrows: true}),
}

// Cases returns the cases of this package.
func Cases() (all []bench.Case) {
	for _, w := range workloads {
		all = append(all, bench.Case{Name: w.name, Run: w.run})
	}
	return append(all, bench.Case{Name: heapWorkload.name, Run: searchHeap})
}

func (w workload) ours(env bench.Env) contestant {
	return contestant{name: "ours", program: w.program, serve: w.serveIn("", env.Profile)}
}

// serveIn runs the workload's program in a new process of the executable. If that is empty, it is this one.
func (w workload) serveIn(executable, profile string) server {
	program := programs.Child
	if w.settings.tables {
		program = tablejobs.Child
	}
	if w.program == slidingCount {
		program = SlidingChild
	}
	return w.settings.applyTo(inChild(program, executable, profile))
}

func (w workload) contestants(env bench.Env) []contestant {
	streams := func(name string, jvm peer.JVM, commitInterval time.Duration) contestant {
		return contestant{name: name, program: w.program, streams: true, trialEvents: w.settings.streamsTrial,
			serve: inStreams(env.Java, jvm, commitInterval)}
	}

	all := []contestant{w.ours(env)}
	if env.Java != nil && !w.settings.noStreams {
		all = append(all, streams(tunedStreams, peer.JVM{}, programs.CommitInterval))
		if w.settings.slowCommits {
			// A JVM is suspended as a whole, so two contestants cannot share one.
			all = append(all, streams(slowStreams, peer.JVM{Name: "slow commits"}, time.Second))
		}
	}
	return slices.Concat(all, w.goPeers(), w.baseline(env))
}

// baseline returns the contestant of the revision of -against, if that takes part.
func (w workload) baseline(env bench.Env) []contestant {
	b := env.Baseline
	if b == nil {
		return nil
	}
	serve := w.serveIn(b.Executable, "")
	if w.runsIn(*b) {
		return []contestant{{name: b.Name(), isBaseline: true, program: w.program, serve: serve}}
	}
	if w.program != programs.Loop || !b.HasAtomicCalls {
		return nil
	}

	// The earlier loop is several times slower, so it is an ordinary peer, whose own rate decides the size of its input.
	return []contestant{{name: b.EarlierLoopName(), program: programs.Atomic, serve: serve}}
}

// runsIn reports whether a baseline has the workload's program.
func (w workload) runsIn(b bench.Baseline) bool {
	if w.settings.tables {
		return b.HasTables
	}
	if w.program == slidingCount {
		return false // see SlidingChild
	}
	if w.program == programs.Loop || slices.Contains(accountLoops, w.program) {
		return b.HasSequentialCalls
	}
	if w.program == programs.Atomic {
		return b.HasAtomicCalls
	}
	return true
}

func (w workload) run(ctx context.Context, env bench.Env) (err error) {
	inputs := newInputs(w, env)
	defer func() { err = errors.Join(err, inputs.Close()) }()

	var entered []contest.Contestant
	for _, c := range w.contestants(env) {
		entered = append(entered, inputs.enter(c))
	}
	figures, err := w.compare(ctx, env, inputs, entered)
	if err != nil {
		return err
	}
	return env.Out.WriteAll(figures)
}

// compare runs the rounds of a contest.
func (w workload) compare(ctx context.Context, env bench.Env, inputs *inputs, entered []contest.Contestant) ([]result.Compared, error) {
	if env.Events == 0 && w.settings.events > 0 {
		env.Events = env.Scaled(w.settings.events, contest.MinEvents)
	}

	c := contest.Contest{Name: w.name, Unit: "events/s", TrialEvents: w.trialEvents, StateGrows: w.settings.stateGrows,
		Interleaved: true, Prepare: inputs.prepare, Contestants: entered}
	return c.Compare(ctx, env)
}
