package main

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/integration/internal/soaktest"
)

// feed produces numbered inputs. kgo's idempotent producer writes each once, despite broker faults.
type feed struct {
	client *kgo.Client
	cancel context.CancelFunc
	done   sync.WaitGroup
	mu     sync.Mutex
	next   int
	acked  map[int]struct{}
	err    error // of the first record that failed
}

// newProducer returns the client that a feed needs. It waits for a topic without a limit: a busy broker can take
// seconds to learn of a new one, and by default kgo fails the records after five lookups.
func newProducer(brokers []string) (*kgo.Client, error) {
	return kgo.NewClient(append(soaktest.ClientOptions(brokers), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.UnknownTopicRetries(-1))...)
}

func (w *env) feed(ctx context.Context, rate int) *feed {
	ctx, cancel := context.WithCancel(ctx)
	f := &feed{client: w.client, cancel: cancel, acked: make(map[int]struct{})}
	f.done.Go(func() { f.run(ctx, w, rate) })
	return f
}

func (w *env) keyOf(number int) string { return fmt.Sprintf("k%02d", number%w.keys) }

func (f *feed) run(ctx context.Context, w *env, rate int) {
	const every = 20 * time.Millisecond
	t := time.NewTicker(every)
	defer t.Stop()
	owed := 0.0
	tables := tableFeed{feed: f, w: w}
	for {
		select {
		case <-t.C:
		case <-ctx.Done():
			// Records in flight are part of the input.
			flush, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
			defer cancel()
			if err := f.client.Flush(flush); err != nil {
				f.fail(fmt.Errorf("flushing the inputs: %w", err))
			}
			return
		}
		for owed += float64(rate) * every.Seconds(); owed >= 1; owed-- {
			f.mu.Lock()
			n := f.next
			f.next++
			f.mu.Unlock()

			record := &kgo.Record{Topic: w.input, Partition: int32(n % w.keys % partitions), Key: []byte(w.keyOf(n)), Value: []byte(strconv.Itoa(n))}
			f.produce(record, func() {
				f.mu.Lock()
				defer f.mu.Unlock()
				f.acked[n] = struct{}{}
			})
			if w.job != nil {
				f.produce(w.jobRecord(n%partitions, n), func() {})
			}
			if w.tables {
				tables.change(n)
			}
		}
		tables.probe()
	}
}

// produce sends a record, and later calls acknowledged or notes the failure.
func (f *feed) produce(record *kgo.Record, acknowledged func()) {
	// The record is never canceled, because its outcome would be unknown.
	f.client.Produce(context.Background(), record, func(_ *kgo.Record, err error) {
		if err != nil {
			f.fail(fmt.Errorf("producing to partition %d of %s: %w", record.Partition, record.Topic, err))
			return
		}
		acknowledged()
	})
}

func (f *feed) fail(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.err == nil {
		f.err = err
	}
}

// stop returns when everything is acknowledged. After an error, the topics lack inputs that the models include.
func (f *feed) stop() error {
	f.cancel()
	f.done.Wait()

	f.mu.Lock()
	defer f.mu.Unlock()
	return f.err
}

func (f *feed) acknowledged() map[int]struct{} {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.acked
}

func (f *feed) count() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return len(f.acked)
}
