// Package nexmark compares six queries of examples/nexmark, as they are, with tuned Kafka Streams under
// exactly_once_v2. Both read the same uncompressed records from topics of four partitions, and write their state every
// 100 ms. A rate counts the records of the topics that the query reads.
//
// Each run gets new topics. The input is written first, in a transaction that stays open until the contestant has
// started and serves all of its partitions. The clock runs from that commit until a read_committed reader has exactly the
// rows of the sequential computation, and the contestant has committed the offsets of the whole input. The output is
// checked again after the contestant has stopped. CPU time is that of this process, which includes the reader, plus the
// JVM's. It leaves out the brokers.
//
// This library runs a bounded job and writes each row once, when it is final. Kafka Streams has the easier task. From a
// backlog it would drop records as late after a repartition, and would never close the last windows. So its grace period
// covers the whole input there, it writes updates, and only the last update of each key is checked. It aggregates before
// it repartitions where it can, and uses the faster kind of store; see peers.NexmarkQueries.
//
// In a round each contestant runs once, and the order is reversed from round to round. The first round only warms up.
// The JVM lives through all cases. After all six cases, their geometric mean follows as nexmark-geometric-mean.
package nexmark

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
	"github.com/kafkafence/persistence/examples/nexmark/queries"
)

const (
	partitions     = 4
	commitInterval = 100 * time.Millisecond

	ours    = "ours"
	streams = "kafka-streams exactly_once_v2, tuned"
)

// workload is the definition of a case.
type workload struct {
	query                   int
	job                     *manualJob // replaces the query
	events                  int        // of all kinds: 2% are persons, 6% auctions and 92% bids
	persons, auctions, bids bool       // the topics that the query reads
}

var workloads = []workload{
	{query: 3, events: 2_000_000, persons: true, auctions: true},
	{query: 5, events: 300_000, bids: true},
	{query: 7, events: 500_000, bids: true},
	{query: 8, events: 2_000_000, persons: true, auctions: true},
	{query: 9, events: 300_000, auctions: true, bids: true},
	{query: 11, events: 150_000, bids: true},
}

func (w workload) name() string {
	if w.job != nil {
		return w.job.name
	}
	return "nexmark-" + queries.All[w.query].Name
}

// Cases returns a case for each query. They must not run concurrently.
func Cases() (all []bench.Case) {
	var finished []rates // of the cases on the current network
	for i, w := range workloads {
		all = append(all, bench.Case{Name: w.name(), Run: func(ctx context.Context, env bench.Env) error {
			r, err := w.run(ctx, env)
			if err != nil {
				return err
			}
			if finished = append(finished, r); len(finished) != i+1 { // an earlier case was left out
				finished = nil
			}
			if len(finished) < len(workloads) {
				return nil
			}
			mean := geometricMean(finished)
			finished = nil
			return env.Out.Write(mean)
		}})
	}
	for _, job := range manualJobs {
		all = append(all, bench.Case{Name: job.name, Run: func(ctx context.Context, env bench.Env) error {
			env.Java = nil
			_, err := workload{job: &job, events: 200_000}.run(ctx, env)
			return err
		}})
	}
	return all
}

// rates holds the events per second of each round of a case.
type rates struct {
	ours, peers []float64
	peer        string
}

// run runs the rounds of a case and writes the results. Without Kafka Streams, it compares this library with itself.
func (w workload) run(ctx context.Context, env bench.Env) (rates, error) {
	in := w.generate(env.Scaled(w.events, 2000))
	env.Progress("%s: %d records, %d rows of results", w.name(), len(in.records), len(in.want))
	names, contestants := []string{ours}, map[string]contestant{ours: startJob}
	if env.Java != nil && env.Includes(streams) {
		names, contestants[streams] = append(names, streams), startStreams(env.Java)
	}
	rounds, err := result.Rounds(names, env.Rounds, func(name string, round int) (measurement, error) {
		m, err := in.measure(ctx, env.Brokers, contestants[name])
		if err != nil {
			return m, fmt.Errorf("%s: %w", name, err)
		}
		env.Progress("%s: round %d: %-40s %8.0f events/s, %5.1f µs of CPU each", w.name(), round, name, m.rate, m.cpu)
		return m, nil
	})
	if err != nil {
		return rates{}, err
	}
	peer := names[len(names)-1]
	rate, cpu := func(m measurement) float64 { return m.rate }, func(m measurement) float64 { return m.cpu }
	r := rates{result.Each(rounds[ours], rate), result.Each(rounds[peer], rate), peer}
	return r, errors.Join(
		env.Out.Write(result.Compare(w.name(), "events/s", r.ours, peer, r.peers)),
		env.Out.Write(result.CompareTimes(w.name()+"-cpu", "µs/event", result.Each(rounds[ours], cpu), peer, result.Each(rounds[peer], cpu))))
}

// geometricMean summarizes the cases. Its ratio is the mean of theirs, and its spread that of the means of each round.
func geometricMean(cases []rates) result.Compared {
	compare := func(summaries ...func([]float64) float64) result.Compared {
		our, their := slices.Repeat([]float64{1}, len(summaries)), slices.Repeat([]float64{1}, len(summaries))
		for i, summary := range summaries {
			for _, c := range cases {
				our[i] *= math.Pow(summary(c.ours), 1/float64(len(cases)))
				their[i] *= math.Pow(summary(c.peers), 1/float64(len(cases)))
			}
		}
		return result.Compare("nexmark-geometric-mean", "events/s", our, cases[0].peer, their)
	}
	var eachRound []func([]float64) float64
	for i := range cases[0].ours {
		eachRound = append(eachRound, func(rounds []float64) float64 { return rounds[i] })
	}
	mean, spread := compare(result.Median), compare(eachRound...)
	mean.Min, mean.Max, mean.Rounds = spread.Min, spread.Max, spread.Rounds
	return mean
}
