package soaktest

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Reader reads topics from their start, read_committed, and keeps everything. It is safe for concurrent use.
type Reader struct {
	client *kgo.Client
	cancel context.CancelFunc
	done   sync.WaitGroup

	mu      sync.Mutex
	next    map[string]map[int32]int64 // next offset to read
	records map[string][]*kgo.Record   // in order for each partition
	moved   chan struct{}
}

// Read starts a Reader, which the caller must close. All topics have the given number of partitions.
func Read(ctx context.Context, brokers []string, partitions int32, topics ...string) (*Reader, error) {
	from := make(map[string]map[int32]kgo.Offset)
	r := &Reader{next: make(map[string]map[int32]int64), records: make(map[string][]*kgo.Record), moved: make(chan struct{}, 1)}
	for _, topic := range topics {
		from[topic], r.next[topic] = make(map[int32]kgo.Offset), make(map[int32]int64)
		for id := range partitions {
			from[topic][id] = kgo.NewOffset().AtStart()
		}
	}
	var err error
	// Markers move the position too: the last offset is nearly always one.
	r.client, err = kgo.NewClient(append(ClientOptions(brokers), kgo.ConsumePartitions(from), kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.KeepControlRecords(), kgo.FetchMaxWait(200*time.Millisecond))...)
	if err != nil {
		return nil, err
	}
	ctx, r.cancel = context.WithCancel(ctx)
	r.done.Go(func() { r.run(ctx) })
	return r, nil
}

func (r *Reader) run(ctx context.Context) {
	for ctx.Err() == nil {
		fetches := r.client.PollFetches(ctx)
		r.mu.Lock()
		fetches.EachRecord(func(rec *kgo.Record) {
			r.next[rec.Topic][rec.Partition] = rec.Offset + 1
			if !rec.Attrs.IsControl() {
				r.records[rec.Topic] = append(r.records[rec.Topic], rec)
			}
		})
		r.mu.Unlock()
		select {
		case r.moved <- struct{}{}:
		default:
		}
	}
}

// Close stops reading.
func (r *Reader) Close() {
	r.cancel()
	r.done.Wait()
	r.client.Close()
}

// CatchUp waits until everything that is committed by now has been read.
func (r *Reader) CatchUp(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for topic := range r.next {
		var ends map[int32]int64
		for {
			var err error
			if ends, err = StableOffsets(ctx, kadm.NewClient(r.client), topic); err == nil {
				break
			} else if ctx.Err() != nil {
				return fmt.Errorf("listing the end offsets of %s: %w", topic, err)
			}
		}
		for !r.reached(topic, ends) {
			select {
			case <-r.moved:
			case <-ctx.Done():
				return fmt.Errorf("reading %s up to %v: %w", topic, ends, context.Cause(ctx))
			}
		}
	}
	return nil
}

func (r *Reader) reached(topic string, ends map[int32]int64) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for id, end := range ends {
		if r.next[topic][id] < end {
			return false
		}
	}
	return true
}

// Records returns what has been read from a topic, in order for each partition. The caller must not change it.
func (r *Reader) Records(topic string) []*kgo.Record {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clip(r.records[topic])
}

// StableOffsets returns the last stable offset of each partition of a topic.
func StableOffsets(ctx context.Context, adm *kadm.Client, topic string) (map[int32]int64, error) {
	found, err := adm.ListCommittedOffsets(ctx, topic)
	if err == nil {
		err = found.Error()
	}
	all := make(map[int32]int64)
	found.Each(func(o kadm.ListedOffset) { all[o.Partition] = o.Offset })
	return all, err
}
