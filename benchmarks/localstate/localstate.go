// Package localstate measures a flow whose state is in pebblestore, beside Kafka Streams with RocksDB,
// exactly_once_v2 and one standby replica.
//
// Both sides count the events of each key in a state of 100 random bytes, on four partitions, and persist
// it every 100 ms. Each gets its own state topic, filled with the same uncompressed records, and restores
// it once. Every member is a process. Its store is in the temporary directory, so TMPDIR must be on a
// real disk; the page cache stays warm. In every case, each output must arrive once
// and carry its key's exact count, and at the end the state topic must have each key's count and last event.
//
// # Cases
//
// In state-recovery-N-keys one static member restores N keys and serves 5,000 events a second for random
// keys, each with an output. In each round it is stopped gracefully and restarted on the same disk, and then
// killed under load and restarted. A recovery lasts from the start until a read_committed reader has an
// output from every partition. Resident memory is read before each kill. The peak covers the restore and
// the first load, so it has one sample, like the restore.
//
// In state-standby-1M-keys two members serve the same load, with a heartbeat of 500 ms and a session
// timeout of 6 s. When each has a warm standby of the other's partitions, the member with more partitions
// is stopped gracefully (handover) or killed (failover). The figure is the longest time in which a
// read_committed reader got no output from some partition.
//
// In state-fold-1M-skewed-keys one member folds events without outputs, in the rounds of package contest.
// The keys have a Zipf distribution with exponent 1.1. The events are written in one transaction,
// and the clock runs from its commit until the group has committed their offsets.
//
// The cases with one member configure a standby but start no member for it. It would take over the
// partitions whose recovery is measured, and compete with the fold for the same processors.
//
// # Kafka Streams
//
// Kafka Streams gets the tuned client settings of package backlog, and these:
//
//   - Transactional state stores (KIP-892), without which every crash costs a full restore.
//   - One RocksDB cache of 64 MiB for blocks, memtables, and partitioned indexes and filters. That is
//     the whole memory budget of pebblestore; Kafka Streams has a record cache of 16 MiB in addition.
//   - poll.ms=20, and a transaction timeout below the session timeout, so that a failover does not wait
//     for the crashed member's transaction.
//   - Two stream threads per group: in one member, or one in each of two.
//   - Where memory is measured: a heap of 128 MiB, client buffers that fit into it, and two malloc arenas.
//
// No clock includes the start of a virtual machine, although each includes the start of our process. The
// virtual machine also survives a graceful stop, so it is cold only at the first start and after SIGKILL.
package localstate

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

const (
	partitions      = 4
	memoryBudget    = 64 << 20
	persistInterval = 100 * time.Millisecond
	heartbeat       = 500 * time.Millisecond
	eventsPerSecond = 5000
	// maxWarmLag is the number of offsets that a warm standby may lack: the default of
	// acceptable.recovery.lag in Kafka Streams.
	maxWarmLag = 10_000
)

// contestant is the name of an implementation in the results.
type contestant = string

const (
	onDisk  contestant = "ours"
	streams contestant = "kafka-streams exactly_once_v2, RocksDB"
)

func isBaseline(name contestant) bool { return name != onDisk && name != streams }

// Cases returns the cases of this package.
func Cases() (all []bench.Case) {
	const million = 1_000_000
	for _, s := range []scenario{
		{name: "state-recovery-1M-keys", keys: million, measure: measureRecovery},
		{name: "state-recovery-10M-keys", keys: 10 * million, measure: measureRecovery},
		{name: "state-standby-1M-keys", keys: million, measure: measureStandby},
		{name: "state-fold-1M-skewed-keys", keys: million, measure: measureFold, withBaseline: true},
	} {
		all = append(all, bench.Case{Name: s.name, Run: s.run})
	}
	return all
}

// scenario is the definition of a case.
type scenario struct {
	name    string
	keys    int
	measure func(context.Context, *session) error

	withBaseline bool // the revision of -against takes part
}

// session is one run of a scenario.
type session struct {
	bench.Env
	name        string
	contestants []contestant // the first is onDisk
	services    map[contestant]*service
}

// run prepares a service for each contestant, measures, and checks the state that each has left.
func (s scenario) run(ctx context.Context, env bench.Env) (err error) {
	limit := scaled(env, time.Hour, 5*time.Minute)
	ctx, cancel := context.WithTimeoutCause(ctx, limit, fmt.Errorf("the case takes longer than %v", limit))
	defer cancel()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)

	c := &session{Env: env, name: s.name, contestants: []contestant{onDisk}, services: make(map[contestant]*service)}
	if env.Java != nil && env.Includes(streams) {
		c.contestants = append(c.contestants, streams)
	}
	if b := env.Baseline; s.withBaseline && b != nil && b.HasAllPrograms && env.Includes(b.Name()) {
		c.contestants = append(c.contestants, b.Name())
	}
	defer func() {
		for _, svc := range c.services {
			if err != nil {
				err = svc.abort(ctx, err)
			}
			err = errors.Join(err, svc.close())
		}
	}()
	keys := env.Scaled(s.keys, 100)
	for _, name := range c.contestants {
		env.Progress("%s: filling the state topic of %s with %d keys", s.name, name, keys)
		svc, err := newService(ctx, env, name, keys, fail)
		if err != nil {
			return err
		}
		c.services[name] = svc
	}
	if err := s.measure(ctx, c); err != nil {
		return err
	}
	return c.each(func(svc *service) error { return svc.finish(ctx) })
}

// each calls do for one contestant after another, until the first error.
func (c *session) each(do func(*service) error) error {
	for _, name := range c.contestants {
		if err := do(c.services[name]); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

// rounds adapts once to the functions of package result that run rounds, and reports the progress.
func rounds[T fmt.Stringer](c *session, once func(*service) (T, error)) func(contestant, int) (T, error) {
	return func(name contestant, round int) (T, error) {
		figures, err := once(c.services[name])
		if err != nil {
			return figures, fmt.Errorf("%s, round %d: %w", name, round, err)
		}
		c.Progress("%s: round %d: %-40s %s", c.name, round, name, figures)
		return figures, nil
	}
}

// metric is one figure of a case. Lower is better.
type metric struct {
	name   string // of our own result
	suffix string // appended to the case's name in comparisons
	unit   string
}

// report writes our figure with its spread, and its ratio to each other contestant's.
func report[T any](c *session, m metric, all map[contestant][]T, figure func(T) float64) error {
	ours := result.Each(all[onDisk], figure)
	err := c.Out.Write(result.Measure(c.name, m.name, m.unit, ours))
	for _, peer := range c.contestants[1:] {
		err = errors.Join(err, c.Out.Write(result.CompareTimes(c.name+m.suffix, m.unit, ours, peer, result.Each(all[peer], figure))))
	}
	return err
}

func scaled(env bench.Env, d, atLeast time.Duration) time.Duration {
	return max(time.Duration(float64(d)*env.Scale), atLeast)
}

func millis(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

// await calls done at an interval until it returns true or an error, or ctx ends.
func await(ctx context.Context, what string, interval time.Duration, done func() (bool, error)) error {
	for {
		if ok, err := done(); ok || err != nil {
			return err
		}
		select {
		case <-time.After(interval):
		case <-ctx.Done():
			return fmt.Errorf("waiting for %s: %w", what, context.Cause(ctx))
		}
	}
}
