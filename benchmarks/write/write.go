// Package write compares fenced writes with a producer without a fence.
//
// Each contestant writes the same uncompressed records to a topic, acknowledged by all replicas:
//
//	ours            Partition.Write, from one goroutine or from one per write
//	offset last     the same transaction in the usual order: record, offset, end
//	plain           an idempotent franz-go producer, with no fence and no offset
//
// Every caller waits for its own write, whichever the contestant. A burst submits all writes at once, each from its own
// goroutine. In a steady load, each of a thousand goroutines writes again as soon as its last write is acknowledged.
//
// In the case write-flows, this library makes the burst as a whole handler does. It polls an event for each key, and runs a flow for
// each key concurrently: Module.Recover, Contains and Module.Write. It then calls Advance. The bare burst is one of its peers.
//
// In a round each contestant runs once, and the order is reversed from round to round. The first round only
// warms up. Afterwards all records are read back and checked.
package write

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

// workload is the definition of a case.
type workload struct {
	name       string
	kind       kind
	writes     int
	bytes      int
	partitions int
	txnLimits  bool // also measure several values of MaxWritesPerTransaction
}

type kind int

const (
	sequential kind = iota
	burst
	flows  // a burst, which this library makes with keyFlows
	steady // steadyWriters goroutines, each with one write in flight
)

const steadyWriters = 1000

const (
	onlyWritesName = "ours, only the writes"
	plainName      = "plain"
	addedMetric    = "added to the burst"
)

var workloads = []workload{
	{"one-writer-500x50B", sequential, 500, 50, 1, false},
	{"burst-500x50B", burst, 500, 50, 1, false},
	{"burst-2000x10KiB", burst, 2_000, 10 << 10, 1, true},
	{"flows-2000x10KiB", flows, 2_000, 10 << 10, 1, false},
	{"steady-1-partition", steady, 200_000, 100, 1, false},
	{"steady-200-partitions", steady, 200_000, 100, 200, false},
}

// Cases returns a case for each workload.
func Cases() (all []bench.Case) {
	for _, w := range workloads {
		w.name = "write-" + w.name
		all = append(all, bench.Case{Name: w.name, Run: w.run})
	}
	return all
}

// contestants returns the contestants of a workload. The first is this library.
func contestants(env bench.Env, w workload) []contestant {
	all := []contestant{&ours{name: "ours", brokers: env.Brokers}, &plain{name: plainName, brokers: env.Brokers}}
	switch {
	case w.kind == sequential:
		all = append(all, &offsetLast{name: "offset last", brokers: env.Brokers})
	case w.kind == flows:
		all[0] = &keyFlows{name: "ours", brokers: env.Brokers}
		all = append(all, &ours{name: onlyWritesName, brokers: env.Brokers})
	case w.txnLimits:
		for _, n := range []int{1, 16, 256} {
			all = append(all, &ours{name: fmt.Sprintf("ours, MaxWritesPerTransaction %d", n), brokers: env.Brokers,
				opts: []persistence.Option{persistence.MaxWritesPerTransaction(n)}})
		}
	case w.partitions > 1:
		all = append(all, &ours{name: "ours, each partition alone", brokers: env.Brokers, opts: []persistence.Option{persistence.SharedTransactions(persistence.ShareNever)}})
	}
	return all
}

// run runs the rounds of a case and writes the results.
func (w workload) run(ctx context.Context, env bench.Env) (err error) {
	w.writes = env.Scaled(w.writes, 10)
	t, err := newTopics(env.Brokers)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, t.Close()) }()
	all := bench.Select(env, contestants(env, w), contestant.String)
	names := make([]string, len(all))
	for i, c := range all {
		names[i] = c.String()
		var input, state string
		input, state, err = t.create(ctx, i, w.partitions)
		if err == nil {
			err = c.open(ctx, input, state, w)
		}
		defer func() { err = joinClose(err, c) }()
		if err != nil {
			return fmt.Errorf("%v: %w", c, err)
		}
	}
	rounds, err := result.Rounds(names, env.Rounds, func(name string, round int) (measurement, error) {
		f, err := all[slices.Index(names, name)].write(ctx, w)
		if err != nil {
			return f, fmt.Errorf("%s: %w", name, err)
		}
		env.Progress("%s: round %d: %-52s %s", w.name, round, name, f)
		return f, nil
	})
	if err != nil {
		return err
	}
	for i, c := range all {
		if err := t.checkState(ctx, t.state(i), w, env.Rounds+1); err != nil {
			return fmt.Errorf("%v: %w", c, err)
		}
	}
	return report(env.Out, w, names, rounds)
}

// report compares this library with each peer. For a burst, it also writes how much longer than the plain producer this library took.
func report(out *result.Lines, w workload, names []string, rounds map[string][]measurement) (err error) {
	ours, each := rounds[names[0]], result.Each[measurement]
	for _, peer := range names[1:] {
		err = errors.Join(err, out.Write(result.Compare(w.name, "writes/s", each(ours, rate), peer, each(rounds[peer], rate))))
		if w.kind == steady {
			err = errors.Join(err, out.Write(result.CompareTimes(w.name+"-p50", "ms", each(ours, p50), peer, each(rounds[peer], p50))),
				out.Write(result.CompareTimes(w.name+"-p99", "ms", each(ours, p99), peer, each(rounds[peer], p99))))
		}
	}

	if unfenced, ok := rounds[plainName]; ok && w.kind == burst {
		err = errors.Join(err, out.Write(result.Measure(w.name, addedMetric, "ms", addedMillis(w, ours, unfenced))))
	}
	return err
}

// addedMillis returns how much longer this library took in each round. A value is negative if the peer took longer.
func addedMillis(w workload, ours, peer []measurement) (added []float64) {
	millis := func(m measurement) float64 { return 1000 * float64(w.writes) / m.rate }
	for round := range ours {
		added = append(added, millis(ours[round])-millis(peer[round]))
	}
	return added
}
