package producer

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/wire"
)

// batch is a part of what goes to one partition.
type batch struct {
	topic     *wire.Leaders
	partition int32
	records   []*kgo.Record
	size      int   // at most, when encoded
	limit     int   // for several records; a lone one may be larger, and the broker judges
	earlier   int64 // records of this transaction for the partition in batches before
	sequence  int32
	metrics   kgo.ProduceBatchMetrics
	memory    *[]byte // of what encode made
	sent      bool
	leader    int32         // that it was sent to
	took      time.Duration // for all its answers
	err       error
	refused   []*RecordError // those of its records that are known to be why
}

const batchHeader = 61

// sizeOf bounds what a record takes in a batch.
func sizeOf(r *kgo.Record) int {
	n := 36 + len(r.Key) + len(r.Value) // lengths, timestamp, delta, attributes
	for i := range r.Headers {
		n += 10 + len(r.Headers[i].Key) + len(r.Headers[i].Value)
	}
	return n
}

// division puts the records of one Produce into batches.
type division struct {
	p       *Producer
	topic   *wire.Leaders // of the record before
	last    map[place]*batch
	batches []*batch
	singly  bool            // each record has a batch for itself
	anew    map[string]bool // topics that were looked up again, since they may have grown
}

// add gives a record the partition of one like it and puts it into the last batch of that. It
// returns the one before if that is full now.
func (d *division) add(ctx context.Context, r, like *kgo.Record) (full *batch, err error) {
	if d.topic == nil || d.topic.Name != r.Topic {
		if err = d.lookUp(ctx, r); err != nil {
			return nil, err
		}
	}
	asked := like.Partition
	if r.Partition, err = d.p.choose(d.topic, like, d.last); err != nil && !d.anew[r.Topic] {
		if d.anew == nil {
			d.anew = make(map[string]bool)
		}
		d.anew[r.Topic] = true
		d.p.clients.Topics.Forget(d.topic)
		if err = d.lookUp(ctx, r); err != nil {
			return nil, err
		}
		like.Partition = asked
		r.Partition, err = d.p.choose(d.topic, like, d.last)
	}
	switch {
	case err != nil && r.Topic == d.p.clients.Snapshots().Name: // which has the partition: not every broker knows it yet
		d.p.clients.Topics.Forget(d.topic)
		return nil, err
	case err != nil:
		return nil, &RecordError{Record: r, Err: err}
	}
	at, size := place{r.Topic, r.Partition}, sizeOf(r)
	b := d.last[at]
	if d.singly || !b.fits(size) {
		if most := d.p.maxRequest - batchOverhead - batchHeader; size > most {
			return nil, &RecordError{Record: r, Size: size, Limit: most, Err: fmt.Errorf("%w: up to %d bytes, but kgo.BrokerMaxWriteBytes allows %d", kerr.MessageTooLarge, size, most)}
		}
		full = b
		b = &batch{topic: d.topic, partition: r.Partition, size: batchHeader, limit: min(d.p.clients.batchLimit(r.Topic), d.p.maxRequest-batchOverhead), sequence: d.p.sequences[at]}
		if full != nil {
			b.earlier, b.sequence = full.earlier+int64(len(full.records)), full.next()
		}
		d.last[at] = b
		d.batches = append(d.batches, b)
	}
	b.records = append(b.records, r)
	b.size += size
	callHooks(d.p, func(h kgo.HookProduceRecordPartitioned) {
		h.OnProduceRecordPartitioned(r, d.topic.ByPartition[r.Partition])
	})
	return full, nil
}

// lookUp finds the leaders of a record's topic.
func (d *division) lookUp(ctx context.Context, r *kgo.Record) (err error) {
	if d.topic, err = d.p.leaders(ctx, r.Topic); err != nil {
		if errors.Is(err, kerr.InvalidTopicException) {
			return &RecordError{Record: r, Err: err}
		}
		return fmt.Errorf("looking up topic %s: %w", r.Topic, err)
	}
	if first := d.p.clients.Snapshots(); r.Topic == first.Name && d.topic.ID != first.ID {
		d.topic = nil
		return &TopicError{r.Topic, fmt.Errorf("the snapshot topic %s was deleted and recreated: %w", r.Topic, kerr.UnknownTopicID)}
	}
	return nil
}

// next is the sequence number of the batch after it; after the highest comes 0.
func (b *batch) next() int32 {
	return int32((int64(b.sequence) + int64(len(b.records))) & math.MaxInt32)
}

func (b *batch) fits(size int) bool { return b != nil && b.size+size <= b.limit }

// choose asks the partitioner. A record that need not go to a certain partition goes to
// one that has a leader, and a partitioner that stays with one for a batch is told when
// the batch is full.
func (p *Producer) choose(topic *wire.Leaders, r *kgo.Record, last map[place]*batch) (int32, error) {
	by := p.partitioners[topic.Name]
	if by == nil {
		by = p.clients.RecordPartitioner.ForTopic(topic.Name)
		p.partitioners[topic.Name] = by
	}
	from := topic.All
	if len(topic.Available) > 0 && !by.RequiresConsistency(r) {
		from = topic.Available
	}
	pick := func() (int32, error) {
		var i int
		if backup, ok := by.(kgo.TopicBackupPartitioner); ok {
			p.backlog = backlog{topic.Name, from, last} // which would have to be allocated for each record
			i = backup.PartitionByBackup(r, len(from), &p.backlog)
		} else {
			i = by.Partition(r, len(from))
		}
		if i < 0 || i >= len(from) {
			return 0, fmt.Errorf("the partitioner returned index %d, out of range for the %d partitions of %s", i, len(from), topic.Name)
		}
		return from[i], nil
	}
	partition, err := pick()
	if by, ok := by.(kgo.TopicPartitionerOnNewBatch); ok && err == nil && !last[place{topic.Name, partition}].fits(sizeOf(r)) {
		by.OnNewBatch()
		return pick()
	}
	return partition, err
}

// backlog tells a partitioner how much there is for each partition already.
type backlog struct {
	topic string
	left  []int32
	last  map[place]*batch
}

func (b *backlog) Rem() int { return len(b.left) }

func (b *backlog) Next() (int, int64) {
	i := len(b.left) - 1
	last := b.last[place{b.topic, b.left[i]}]
	b.left = b.left[:i]
	if last == nil {
		return i, 0
	}
	return i, last.earlier + int64(len(last.records))
}

var (
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
	packing    = sync.Pool{New: func() any { return new(bytes.Buffer) }}
	encoded    = sync.Pool{New: func() any { return new([]byte) }}
)

// transactional is the attribute of a batch that belongs to a transaction.
const transactional = 0x10

// encode makes a record batch of version 2, in memory that release gives back.
func (b *batch) encode(id wire.Producer, compressor kgo.Compressor) []byte {
	b.memory = encoded.Get().(*[]byte)
	raw := slices.Grow((*b.memory)[:0], b.size)[:batchHeader]
	first := b.records[0].Timestamp.UnixMilli()
	rb := kmsg.RecordBatch{PartitionLeaderEpoch: -1, Magic: 2, Attributes: transactional, LastOffsetDelta: int32(len(b.records) - 1),
		FirstTimestamp: first, MaxTimestamp: first, ProducerID: id.ID, ProducerEpoch: id.Epoch, FirstSequence: b.sequence, NumRecords: int32(len(b.records))}
	for i, r := range b.records {
		at := r.Timestamp.UnixMilli()
		rb.MaxTimestamp = max(rb.MaxTimestamp, at)
		raw = appendRecord(raw, r, at-first, int32(i))
	}
	plain := len(raw) - batchHeader
	b.metrics = kgo.ProduceBatchMetrics{NumRecords: len(b.records), UncompressedBytes: plain, CompressedBytes: plain}
	if compressor != nil {
		packed := packing.Get().(*bytes.Buffer)
		packed.Reset()
		if out, codec := compressor.Compress(packed, raw[batchHeader:]); out != nil && len(out) < plain {
			raw, rb.Attributes = append(raw[:batchHeader], out...), transactional|int16(codec)
			b.metrics.CompressedBytes, b.metrics.CompressionType = len(out), uint8(codec)
		}
		packing.Put(packed)
	}
	rb.Length = int32(len(raw) - 12)
	rb.AppendTo(raw[:0]) // the header, in place
	binary.BigEndian.PutUint32(raw[17:], crc32.Checksum(raw[21:], castagnoli))
	*b.memory = raw
	return raw
}

// release gives the memory back, once the batch was answered. One that was not may still
// be being written.
func (b *batch) release() {
	encoded.Put(b.memory)
	b.memory = nil
}

// appendRecord appends a record with its length before it.
func appendRecord(dst []byte, r *kgo.Record, sinceFirst int64, delta int32) []byte {
	field := func(n int) int { return kbin.VarintLen(int32(n)) + n }
	size := 1 + kbin.VarlongLen(sinceFirst) + kbin.VarintLen(delta) + field(len(r.Key)) + field(len(r.Value)) + kbin.VarintLen(int32(len(r.Headers)))
	for i := range r.Headers {
		size += field(len(r.Headers[i].Key)) + field(len(r.Headers[i].Value))
	}
	dst = kbin.AppendVarint(dst, int32(size))
	dst = append(dst, 0) // attributes
	dst = kbin.AppendVarlong(dst, sinceFirst)
	dst = kbin.AppendVarint(dst, delta)
	dst = kbin.AppendVarintBytes(dst, r.Key)
	dst = kbin.AppendVarintBytes(dst, r.Value)
	dst = kbin.AppendVarint(dst, int32(len(r.Headers)))
	for i := range r.Headers {
		dst = kbin.AppendVarintString(dst, r.Headers[i].Key)
		dst = kbin.AppendVarintBytes(dst, r.Headers[i].Value)
	}
	return dst
}

// settle finds the batch in the leader's answer. What is done about its error:
//
//   - none: the records have their offsets.
//   - UNKNOWN_TOPIC_OR_PARTITION, UNKNOWN_TOPIC_ID: a leader that has lost the partition, or
//     does not know it yet. The next look-up tells, and waits (see leaders).
//   - CONCURRENT_TRANSACTIONS: nothing was appended, and the batch is sent again (see tooEarly).
//   - a refusal: for the sake of one or several records, or of the topic (see refusal.go).
//   - any other, returned as it is. Where kgo would send the batch again, the caller makes a new
//     transaction with a new producer, so that no attempt is left in doubt.
//
// CurrentLeader would save a look-up after a move. LogStartOffset and LogAppendTime are for
// nobody here, and kgo keeps to the throttle time by itself.
func (b *batch) settle(p *Producer, leader int32, resp *kmsg.ProduceResponse) {
	a := b.find(resp)
	if a == nil {
		b.err = fmt.Errorf("the Produce response omits partition %d of %s", b.partition, b.topic.Name)
		return
	}
	switch err := kerr.ErrorForCode(a.ErrorCode); {
	case err == nil:
		b.err = nil
		for i, r := range b.records {
			r.Offset, r.ProducerID, r.ProducerEpoch = a.BaseOffset+int64(i), p.id.ID, p.id.Epoch
		}
		callHooks(p, func(h kgo.HookProduceBatchWritten) {
			h.OnProduceBatchWritten(b.topic.Brokers[leader], b.topic.Name, b.partition, b.metrics)
		})
	case err == kerr.UnknownTopicOrPartition || err == kerr.UnknownTopicID:
		b.err = fmt.Errorf("partition %d of %s: %w", b.partition, b.topic.Name, kerr.NotLeaderForPartition)
	default:
		b.refuse(p, err, a)
	}
}

// tooEarly are the batches that a leader did not take since it could not add their partitions to the
// transaction: the coordinator was busy, with another leader for example. With them are those behind
// them in their partitions, which leaders refuse for the gap in the sequence numbers. Nothing of them
// was appended. If anything else went wrong, the transaction fails anyway, and there are none.
func tooEarly(batches []*batch) (early []*batch) {
	gaps := make(map[place]bool)
	for _, b := range batches {
		at := place{b.topic.Name, b.partition}
		switch {
		case b.err == nil:
		case errors.Is(b.err, kerr.ConcurrentTransactions), gaps[at] && errors.Is(b.err, kerr.OutOfOrderSequenceNumber):
			gaps[at] = true
			b.err = kerr.ConcurrentTransactions // whatever it was told
			early = append(early, b)
		default:
			return nil
		}
	}
	return early
}

func (b *batch) find(resp *kmsg.ProduceResponse) *kmsg.ProduceResponseTopicPartition {
	for i := range resp.Topics {
		t := &resp.Topics[i]
		if resp.Version < 13 && t.Topic != b.topic.Name || resp.Version >= 13 && t.TopicID != b.topic.ID {
			continue
		}
		for j := range t.Partitions {
			if t.Partitions[j].Partition == b.partition {
				return &t.Partitions[j]
			}
		}
	}
	return nil
}
