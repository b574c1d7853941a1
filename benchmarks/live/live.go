// Package live measures what live traffic costs, beside Kafka Streams with its default settings and exactly_once_v2. The
// programs are the README's fold, the README's running total and a final count, each on 6 and on 24 partitions, the
// README's loop on 6, and a job of twelve steps on 12. The loop's results are the counts in its snapshot topic, or in the
// changelog of Kafka Streams. A baseline without ProcessSequentially runs ProcessAtomically there.
//
// On 6 partitions, the loop and the total run twice: with the library's defaults, and with a longer TransactionInterval
// that gives about the rate of transactions of Kafka Streams. Both are compared with the same runs of Kafka Streams.
//
// A run starts one member on new topics, and gives it 2,000 events a second, then 50, and then none. Events have random
// intervals, keys and partitions, and do not wait for results. For each load, the run waits until the member has caught up
// and the earlier load has no more effects, and then measures an interval of eight seconds. Finally it checks every result.
// This library runs in a new process. Kafka Streams keeps one JVM, which an additional run warms up for each case.
//
// Requests are counted by the member's clients. The other figures are measured from outside:
//
//   - Transactions are those of the member that end in __transaction_state.
//   - Offsets and bytes are the growth of all logs that the member writes, with __consumer_offsets and __transaction_state.
//     So nothing else may use the cluster.
//   - Connections at the start are the most that are open at a time before the first interval. For the loop, the total and
//     the twelve steps, the first round then continues with 50 events a second, and counts them again after 65 s at scale 1.
//   - CPU time is that of the processes, without the compiler threads of a JVM. The brokers' includes serving the load and
//     the reader of the results, and is left out unless the benchmarks started the brokers as processes.
//   - Latency lasts from the time at which a result is due until a read_committed reader has it. A result is due when its
//     event is sent. A final count is due when its window and the wait for delayed events have passed.
package live

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

// Load is a level of traffic.
type Load struct {
	Name   string // in the names of results
	Rate   int    // events per second
	warmUp time.Duration
}

const lightRate = 50

// Loads returns the loads in the order of a run. The highest comes first, because it warms the member up.
func Loads() []Load {
	return []Load{{"2000-a-second", 2000, 5 * time.Second}, {"50-a-second", lightRate, 0}, {"idle", 0, 0}}
}

// These values of TransactionInterval give about eight transactions a second, as Kafka Streams has with its defaults.
const (
	LoopInterval = 125 * time.Millisecond

	// Each of the total's two steps commits once per interval, and the library shortens the second step's interval
	// by a tenth. That makes 4 + 4.4 transactions a second.
	TotalInterval = 250 * time.Millisecond
)

// IntervalSuffix ends the names of the results that were measured with a TransactionInterval. It is empty for the default, 0.
func IntervalSuffix(d time.Duration) string {
	if d == 0 {
		return ""
	}
	return "-with-interval-" + d.String()
}

// workload is the definition of a case.
type workload struct {
	program     program
	partitions  int
	countsLater bool // the first round also counts the connections after a minute

	longerInterval time.Duration // the TransactionInterval of a further contestant; 0 if there is none
}

var workloads = []workload{
	{program: readmeLoop, partitions: 6, countsLater: true, longerInterval: LoopInterval},
	{program: readmeFold, partitions: 6},
	{program: readmeFold, partitions: 24},
	{program: runningTotal, partitions: 6, countsLater: true, longerInterval: TotalInterval},
	{program: runningTotal, partitions: 24, countsLater: true},
	{program: finalCount, partitions: 6},
	{program: finalCount, partitions: 24},
	{program: twelveSteps, partitions: 12, countsLater: true},
}

func (w workload) name() string {
	return fmt.Sprintf("live-%s-%d-partitions", w.program.name, w.partitions)
}

// Cases returns the cases of this package. For every peer, each writes the comparisons CASE-LOAD-FIGURE and
// CASE-start-connections. Some add CASE-later-connections, and CASE-LOAD-FIGURE with an [IntervalSuffix].
func Cases() (all []bench.Case) {
	for _, w := range workloads {
		all = append(all, bench.Case{Name: w.name(), Run: w.compare})
	}
	return all
}

func (w workload) compare(ctx context.Context, env bench.Env) error {
	all, names := w.contestants(env)
	if env.Java != nil && env.Includes(streams) {
		if err := w.warmUpStreams(ctx, env); err != nil {
			return fmt.Errorf("warming %s up: %w", streams, err)
		}
	}

	rounds, err := result.WarmRounds(names, env.Rounds, func(name string, round int) (measurement, error) {
		// The wait for the later count lengthens a run by up to half, so only one round has it, and only with the defaults.
		countsLater := w.countsLater && round == 0 && name != oursLonger
		got, err := w.measure(ctx, env, all[name], round, countsLater)
		if err != nil {
			return got, fmt.Errorf("%s: %w", name, err)
		}

		for _, load := range Loads() {
			env.Progress("%s: round %d: %-16.16s %4d/s: %v", w.name(), round+1, name, load.Rate, got.samples[load])
		}
		return got, nil
	})
	if err != nil {
		return err
	}
	return env.Out.WriteAll(w.results(names, rounds))
}

// results compares this library with each peer: first with its defaults, and then with the longer interval if that has run.
func (w workload) results(names []string, rounds map[string][]measurement) (all []result.Compared) {
	peers := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return name == ours || name == oursLonger })
	if len(peers) == 0 {
		peers = []string{ours} // without a peer, this library is compared with itself
	}

	for _, peer := range peers {
		for _, load := range Loads() {
			all = append(all, comparisons(w.name(), load, rounds[ours], peer, rounds[peer])...)
		}
		all = append(all, compareConnections(w.name(), rounds[ours], peer, rounds[peer])...)

		if !slices.Contains(names, oursLonger) {
			continue
		}
		for _, load := range Loads() {
			for _, c := range comparisons(w.name(), load, rounds[oursLonger], peer, rounds[peer]) {
				c.Case += IntervalSuffix(w.longerInterval)
				all = append(all, c)
			}
		}
	}
	return all
}
