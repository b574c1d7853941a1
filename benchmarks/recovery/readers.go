package recovery

import (
	"bytes"
	"context"
	"errors"
	"hash/crc32"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
)

// summary describes the result of reading a log. It must equal the summary of what was written.
type summary struct {
	records   int64  // snapshots read
	keys      int64  // keys that are not deleted
	liveBytes int64  // total size of the keys and their newest values
	checksum  uint64 // sum of the CRC-32 of each key and its newest value
}

func summarize(records int64, states ...map[string][]byte) summary {
	t := summary{records: records}
	for _, state := range states {
		t.keys += int64(len(state))
		for k, v := range state {
			t.liveBytes += int64(len(k) + len(v))
			t.checksum += uint64(crc32.Update(crc32.ChecksumIEEE([]byte(k)), crc32.IEEETable, v))
		}
	}
	return t
}

// fold applies a snapshot to the state. All Go readers use it.
func fold(state map[string][]byte, key, value []byte) {
	if value == nil {
		delete(state, string(key))
		return
	}
	state[string(key)] = value
}

// recoverMap recovers a partition into a map with Partition.Recover.
func recoverMap(ctx context.Context, p *persistence.Partition) (map[string][]byte, persistence.RecoveryInfo, error) {
	state := make(map[string][]byte)
	got, err := p.Recover(ctx, func(s persistence.Snapshot) error {
		fold(state, s.Key, s.Value)
		return nil
	}, func() { clear(state) })
	return state, got, err
}

// service configures the only member of a consumer group.
type service struct {
	brokers          []string
	input, snapshots string
	group            string
	partitions       int
}

// forEachPartition takes over all partitions, calls use for each, and returns when all calls have returned.
func (s service) forEachPartition(ctx context.Context, use func(context.Context, *persistence.Partition) error, opts ...persistence.Option) error {
	m, err := persistence.New(append([]persistence.Option{
		persistence.Kafka(kgo.SeedBrokers(s.brokers...), kgo.ConsumerGroup(s.group), kgo.ConsumeTopics(s.input), kgo.DisableClientMetrics()),
		persistence.SnapshotTopic(s.snapshots),
		persistence.TransactionalIDPrefix(s.group),
		persistence.Logger(child.Logger()),
	}, opts...)...)
	if err != nil {
		return err
	}
	runCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	var finished atomic.Int32
	err = m.Run(runCtx, func(ctx context.Context, p *persistence.Partition) error {
		if err := use(ctx, p); err != nil {
			return err
		}
		if int(finished.Add(1)) == s.partitions {
			cancel()
		}
		for {
			if _, err := p.Poll(ctx); err != nil {
				return err
			}
		}
	})
	err = errors.Join(err, m.Close(context.Background()))
	if err == nil && int(finished.Load()) < s.partitions {
		err = context.Cause(ctx)
	}
	return err
}

// withAllPartitions takes over all partitions, and then calls use once with all of them.
func (s service) withAllPartitions(ctx context.Context, use func(context.Context, []*persistence.Partition) error) error {
	var mu sync.Mutex
	var all []*persistence.Partition
	return s.forEachPartition(ctx, func(ctx context.Context, p *persistence.Partition) error {
		mu.Lock()
		all = append(all, p)
		complete := len(all) == s.partitions
		mu.Unlock()
		if !complete {
			return nil
		}
		return use(ctx, all)
	})
}

// recoverAll returns a reader that recovers the partitions concurrently.
func recoverAll(partitions []*persistence.Partition) reader {
	return func(ctx context.Context) (summary, time.Duration, error) {
		states := make([]map[string][]byte, len(partitions))
		errs := make([]error, len(partitions))
		var records atomic.Int64
		var wg sync.WaitGroup
		began := time.Now()
		for i, p := range partitions {
			wg.Go(func() {
				var got persistence.RecoveryInfo
				states[i], got, errs[i] = recoverMap(ctx, p)
				records.Add(got.Records)
			})
		}
		wg.Wait()
		took := time.Since(began)
		return summarize(records.Load(), states...), took, errors.Join(errs...)
	}
}

// loop is a plain kgo consumer that reads up to the end offsets that it looked up at its start.
type loop struct {
	brokers    []string
	topics     *topics
	fetchBytes int32
}

const kgoDefaultBytes = 1 << 20

// read reads the log once. The returned duration excludes connecting.
func (l loop) read(ctx context.Context) (summary, time.Duration, error) {
	cl, err := kgo.NewClient(kgo.SeedBrokers(l.brokers...), kgo.DisableClientMetrics(),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.KeepControlRecords(), kgo.FetchMaxPartitionBytes(l.fetchBytes))
	if err != nil {
		return summary{}, 0, err
	}
	defer cl.Close()
	if err := cl.Ping(ctx); err != nil {
		return summary{}, 0, err
	}
	began := time.Now()
	remaining, err := l.topics.endOffsets(ctx)
	if err != nil {
		return summary{}, 0, err
	}
	starts := make(map[int32]kgo.Offset)
	for partition := range remaining {
		starts[partition] = kgo.NewOffset().AtStart()
	}
	cl.AddConsumePartitions(map[string]map[int32]kgo.Offset{l.topics.snapshots: starts})
	state := make(map[string][]byte)
	records := int64(0)
	for len(remaining) > 0 {
		fetches := cl.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return summary{}, 0, err
		}
		fetches.EachPartition(func(p kgo.FetchTopicPartition) {
			for _, r := range p.Records {
				if r.Attrs.IsControl() {
					continue
				}
				records++
				value := bytes.Clone(r.Value) // a slice would retain its whole fetched batch
				fold(state, r.Key, value)
			}
			if n := len(p.Records); n > 0 && p.Records[n-1].Offset+1 >= remaining[p.Partition] {
				delete(remaining, p.Partition)
			}
		})
	}
	took := time.Since(began)
	return summarize(records, state), took, nil
}
