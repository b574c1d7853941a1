package localstate

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

const (
	foldEvents   = 1_000_000
	zipfExponent = 1.1
)

// rate is in events per second.
type rate float64

func (r rate) String() string { return fmt.Sprintf("%8.0f events/s", float64(r)) }

func measureFold(ctx context.Context, c *contest) error {
	if err := c.each(func(s *service) error {
		_, err := s.startAndAwait(ctx, s.addMember(memberOptions{SessionTimeout: defaultSessionTimeout, streamThreads: 2}))
		return err
	}); err != nil {
		return err
	}
	all, err := result.Rounds(c.contestants, c.Rounds, rounds(c, func(s *service) (rate, error) { return fold(ctx, s, c.Scaled(foldEvents, 100)) }))
	if err != nil {
		return err
	}
	return report(c, metric{"folds on disk", "", "events/s", result.Compare}, all, func(r rate) float64 { return float64(r) })
}

// fold makes events with skewed keys visible to the running member all at once, and waits until it has
// committed them.
func fold(ctx context.Context, s *service, events int) (rate, error) {
	producer, err := kgo.NewClient(append(producerOptions(), kgo.SeedBrokers(s.env.Brokers...), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.TransactionalID(s.input))...)
	if err != nil {
		return 0, err
	}
	defer producer.Close()
	if err := producer.BeginTransaction(); err != nil {
		return 0, err
	}
	var ends [partitions]int64 // the offsets after the last events
	sent := func(r *kgo.Record, err error) {
		if s.sent(r, err); err == nil {
			ends[r.Partition] = r.Offset + 1
		}
	}
	ranks := rand.NewZipf(s.generator.keys, zipfExponent, 1, uint64(len(s.counts)-1))
	for range events {
		producer.Produce(ctx, s.event(scatter(int(ranks.Uint64()), len(s.counts))), sent)
	}
	if err := flush(ctx, producer); err != nil {
		return 0, err
	}
	began := time.Now()
	if err := producer.EndTransaction(ctx, kgo.TryCommit); err != nil {
		return 0, fmt.Errorf("committing the events: %w", err)
	}
	err = await(ctx, "the committed offsets", 5*time.Millisecond, func() (bool, error) {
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
	return rate(float64(events) / time.Since(began).Seconds()), err
}
