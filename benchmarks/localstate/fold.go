package localstate

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/benchmarks/internal/contest"
)

const zipfExponent = 1.1

func measureFold(ctx context.Context, c *session) error {
	if err := c.each(func(s *service) error {
		_, err := s.startAndAwait(ctx, s.addMember(memberOptions{SessionTimeout: defaultSessionTimeout, streamThreads: 2}))
		return err
	}); err != nil {
		return err
	}

	// The number of keys is fixed, but more events change more of them, and leave the stores more to compact.
	folds := contest.Contest{Name: c.name, Unit: "events/s", TrialEvents: 250_000, StateGrows: true, Interleaved: true}
	for _, name := range c.contestants {
		folds.Contestants = append(folds.Contestants, contest.Contestant{Name: name, IsBaseline: isBaseline(name), WarmsUp: true, Run: c.services[name].fold})
	}
	return folds.Run(ctx, c.Env)
}

// fold makes a round's events visible to the running member all at once, and waits until it has committed them.
func (s *service) fold(ctx context.Context, events int) (round contest.Sample, err error) {
	producer, err := kgo.NewClient(append(producerOptions(),
		kgo.SeedBrokers(s.env.Brokers...),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.TransactionalID(s.input),
	)...)
	if err != nil {
		return round, err
	}
	defer producer.Close()

	if err := producer.BeginTransaction(); err != nil {
		return round, err
	}

	var ends [partitions]int64 // the offsets after the last events
	sent := func(r *kgo.Record, err error) {
		s.sent(r, err)
		if err == nil {
			ends[r.Partition] = r.Offset + 1
		}
	}

	// The contestants warm up for different numbers of runs, so a round's keys must not depend on the runs of the trial's size.
	s.foldsBySize[events]++
	random := rand.New(rand.NewPCG(uint64(events), s.foldsBySize[events]))
	ranks := rand.NewZipf(random, zipfExponent, 1, uint64(len(s.counts)-1))
	for range events {
		producer.Produce(ctx, s.event(s.key(int(ranks.Uint64()))), sent)
	}
	if err := flush(ctx, producer); err != nil {
		return round, err
	}

	return contest.Measure(ctx, s.members[0].pid(), events, func() error {
		if err := producer.EndTransaction(ctx, kgo.TryCommit); err != nil {
			return fmt.Errorf("committing the events: %w", err)
		}
		return awaitOffsets(ctx, s, ends)
	})
}

// awaitOffsets waits until the group has committed the given offsets.
func awaitOffsets(ctx context.Context, s *service, ends [partitions]int64) error {
	return await(ctx, "the committed offsets", 50*time.Millisecond, func() (bool, error) {
		committed, err := s.Admin.FetchOffsets(ctx, s.Name)
		if err != nil {
			return false, nil // an offset is pending
		}
		for partition, end := range ends {
			if o, _ := committed.Lookup(s.input, int32(partition)); o.Err != nil || max(o.At, 0) < end {
				return false, nil
			}
		}
		return true, nil
	})
}
