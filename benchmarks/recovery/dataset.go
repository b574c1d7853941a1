package recovery

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
)

// dataset describes the contents of a snapshot topic.
type dataset struct {
	records    int // over all partitions
	valueBytes int
	keys       int
	partitions int
	zstd       bool
}

func key(n int) []byte { return fmt.Appendf(nil, "customer-%016d", n) }

func (d dataset) scaled(by float64) dataset {
	d.keys = max(int(float64(d.keys)*by), d.partitions)
	d.records = max(int(float64(d.records)*by), d.keys)
	return d
}

// topics holds the topics of one case.
type topics struct {
	*kafka.Topics
	input, snapshots string
	dataset          dataset
	written          summary // what every reader must find
}

// transactionRecords is the number of snapshots written per transaction.
const transactionRecords = 5_000

// withTopics creates an empty input topic and a filled snapshot topic, calls use, and deletes both.
func (d dataset) withTopics(ctx context.Context, brokers []string, use func(*topics) error) (err error) {
	codec := kgo.NoCompression()
	if d.zstd {
		codec = kgo.ZstdCompression()
	}
	id := "bench-recovery-" + strconv.FormatInt(time.Now().UnixNano(), 36)
	base, err := kafka.NewTopics(brokers, "recovery", kgo.TransactionalID(id), kgo.ProducerBatchCompression(codec))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, base.Close()) }()
	t := &topics{Topics: base, input: base.Name + "-in", snapshots: base.Name + "-state", dataset: d}
	if err := t.Create(ctx, t.input, d.partitions, nil); err != nil {
		return err
	}
	configs := kafka.Compacted()
	// All rounds must find the same log, so nothing is compacted meanwhile.
	configs["min.compaction.lag.ms"] = new(strconv.FormatInt((7 * 24 * time.Hour).Milliseconds(), 10))
	// Free the disk space quickly for the next case.
	configs["file.delete.delay.ms"] = new("1000")
	if err := t.Create(ctx, t.snapshots, d.partitions, configs); err != nil {
		return err
	}
	values, newest := newValues(d.valueBytes), make(map[string][]byte, d.keys)
	for first := 0; first < d.records; first += transactionRecords {
		if err := t.writeTransaction(ctx, first, min(first+transactionRecords, d.records), values, newest); err != nil {
			return fmt.Errorf("writing the transaction that starts at snapshot %d: %w", first, err)
		}
	}
	t.written = summarize(int64(d.records), newest)
	return use(t)
}

// writeTransaction writes the records in [first, last) in one transaction, and stores their values in newest.
func (t *topics) writeTransaction(ctx context.Context, first, last int, values *values, newest map[string][]byte) error {
	cl := t.Client
	if err := cl.BeginTransaction(); err != nil {
		return err
	}
	var once sync.Once
	var produceErr error
	for i := first; i < last; i++ {
		k := i % t.dataset.keys
		r := &kgo.Record{Topic: t.snapshots, Partition: int32(k % t.dataset.partitions), Key: key(k), Value: values.next()}
		newest[string(r.Key)] = r.Value
		cl.Produce(ctx, r, func(_ *kgo.Record, err error) {
			if err != nil {
				once.Do(func() { produceErr = err })
			}
		})
	}
	if err := cl.Flush(ctx); err != nil {
		return err
	}
	if produceErr != nil {
		return produceErr
	}
	return cl.EndTransaction(ctx, kgo.TryCommit)
}

// endOffsets returns the end offsets of the snapshot topic's non-empty partitions.
func (t *topics) endOffsets(ctx context.Context) (map[int32]int64, error) {
	found, err := t.Admin.ListEndOffsets(ctx, t.snapshots)
	if err == nil {
		err = found.Error()
	}
	ends := make(map[int32]int64)
	found.Each(func(o kadm.ListedOffset) {
		if o.Offset > 0 {
			ends[o.Partition] = o.Offset
		}
	})
	return ends, err
}

// values generates values that are half random and half text, so that they compress to about half their size.
type values struct {
	random *rand.ChaCha8
	text   []byte
	size   int
}

func newValues(size int) *values {
	v := &values{random: rand.NewChaCha8([32]byte{}), size: size}
	for n := 0; len(v.text) < size; n++ {
		v.text = fmt.Appendf(v.text, `{"item":%d,"status":"delivered","amount":"17.20"},`, n%10)
	}
	return v
}

func (v *values) next() []byte {
	value := make([]byte, v.size)
	half := v.size / 2
	v.random.Read(value[:half])
	copy(value[half:], v.text)
	return value
}
