package producer

import (
	"context"
	"fmt"
	"iter"
	"math"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// routeContext is a record context that holds the key of PlaceBy. It is retrieved with
// Value rather than a type assertion, because tracing may wrap the record's context.
type routeContext struct {
	context.Context
	key []byte // the key to partition by
}

// routeLookup is the context key under which a routeContext returns itself.
type routeLookup struct{}

func (c *routeContext) Value(key any) any {
	if key == (routeLookup{}) {
		return c
	}
	return c.Context.Value(key)
}

// PlaceBy makes Produce choose r's partition by key instead of r.Key. It replaces r.Context, and does not copy key.
func PlaceBy(r *kgo.Record, key []byte) {
	parent := r.Context
	if parent == nil {
		parent = context.Background()
	}
	r.Context = &routeContext{Context: parent, key: key}
}

// takePlacement returns the key that PlaceBy has given r. It restores r's previous context, unless another one has been
// derived from that of PlaceBy.
func takePlacement(r *kgo.Record) (key []byte, isPlaced bool) {
	if r.Context == nil {
		return nil, false
	}
	route, isPlaced := r.Context.Value(routeLookup{}).(*routeContext)
	if !isPlaced {
		return nil, false
	}

	if r.Context == route {
		r.Context = route.Context
	}
	return route.key, true
}

// Reserved values of kgo.Record.Partition.
const (
	// allPartitions is the mark of Broadcast. It is an arbitrary negative number, because applications may use an obvious one,
	// such as -1, for an output whose partition is not set.
	allPartitions = -0x62636173
	// pinnedToZero is the mark of Pin for partition 0. Those of the other partitions follow it, up to allPartitions.
	pinnedToZero = allPartitions - 1<<24
	// missingPartition is a partition that no topic has. Writing to it fails with a transient error.
	missingPartition = math.MaxInt32
)

// Broadcast makes Produce write r to every partition of its topic. It marks r by setting r.Partition, so copies of r are
// broadcast too. Produce overwrites the mark, so each attempt needs its own copy.
func Broadcast(r *kgo.Record) { r.Partition = allPartitions }

// Pin makes Produce write r to the given partition, whatever the partitioner says. It marks r as Broadcast does.
func Pin(r *kgo.Record, partition int) { r.Partition = pinnedToZero + int32(partition) }

// route applies PlaceBy, Pin and Broadcast. It yields each record to write, together with the record that the
// partitioner must see, or with nil if the partition is already set. Records without a context get ctx.
func (p *Producer) route(ctx context.Context, records iter.Seq[*kgo.Record]) iter.Seq2[*kgo.Record, *kgo.Record] {
	return func(yield func(r, forPartitioner *kgo.Record) bool) {
		for r := range records {
			forPartitioner := r
			if r.Context == nil {
				r.Context = ctx
			} else if key, isPlaced := takePlacement(r); isPlaced {
				forPartitioner = new(*r)
				forPartitioner.Key = key
			}

			var more bool
			switch {
			case r.Partition == allPartitions:
				more = p.yieldForAllPartitions(ctx, r, yield)
			case r.Partition >= pinnedToZero && r.Partition < allPartitions:
				r.Partition -= pinnedToZero
				more = yield(r, nil)
			default:
				more = yield(r, forPartitioner)
			}
			if !more {
				return
			}
		}
	}
}

// yieldForAllPartitions yields one record for each partition of r's topic, and returns false if yield does. That for
// partition 0 is r itself, so that the caller of Produce gets an offset for it. It comes last, so that the copies are made
// before any hook modifies it.
func (p *Producer) yieldForAllPartitions(ctx context.Context, r *kgo.Record, yield func(r, forPartitioner *kgo.Record) bool) bool {
	topic, err := p.leaders(ctx, r.Topic)
	if err != nil {
		// The record must fail even if the batcher's own lookup succeeds, or only one partition would get it.
		r.Partition = missingPartition
		return yield(r, nil)
	}

	for partition := 1; partition < len(topic.All); partition++ {
		clone := *r
		clone.Partition = int32(partition)
		if !yield(&clone, nil) {
			return false
		}
	}

	r.Partition = 0
	return yield(r, nil)
}

// choosePartition calls the user's partitioner as kgo does. A record that does not require
// consistency is offered only partitions with a leader, and a sticky partitioner is notified when a
// new batch starts.
func (p *Producer) choosePartition(topic *wire.Leaders, r *kgo.Record, openBatches map[topicPartition]*batch) (int32, error) {
	partitioner := p.partitioners[topic.Name]
	if partitioner == nil {
		partitioner = p.clients.RecordPartitioner.ForTopic(topic.Name)
		p.partitioners[topic.Name] = partitioner
	}

	candidates := topic.All
	if len(topic.Available) > 0 && !partitioner.RequiresConsistency(r) {
		candidates = topic.Available
	}

	pick := func() (int32, error) {
		var i int
		if backup, ok := partitioner.(kgo.TopicBackupPartitioner); ok {
			p.backupIter = backupIter{topic.Name, candidates, openBatches} // a field, to avoid an allocation per record
			i = backup.PartitionByBackup(r, len(candidates), &p.backupIter)
		} else {
			i = partitioner.Partition(r, len(candidates))
		}
		if i < 0 || i >= len(candidates) {
			return 0, fmt.Errorf("the partitioner returned index %d, out of range for the %d partitions of %s", i, len(candidates), topic.Name)
		}
		return candidates[i], nil
	}

	partition, err := pick()
	sticky, isSticky := partitioner.(kgo.TopicPartitionerOnNewBatch)
	if err != nil || !isSticky {
		return partition, err
	}

	open := openBatches[topicPartition{topic.Name, partition}]
	if open.fits(maxEncodedSize(r)) {
		return partition, nil
	}
	sticky.OnNewBatch()
	return pick()
}

// backupIter implements kgo.TopicBackupIter. It reports how many records the transaction already has
// for each partition.
type backupIter struct {
	topic       string
	remaining   []int32
	openBatches map[topicPartition]*batch
}

func (b *backupIter) Rem() int { return len(b.remaining) }

// Next removes the last of the remaining partitions, and returns its index and its number of records.
func (b *backupIter) Next() (int, int64) {
	i := len(b.remaining) - 1
	last := b.openBatches[topicPartition{b.topic, b.remaining[i]}]
	b.remaining = b.remaining[:i]

	if last == nil {
		return i, 0
	}
	return i, last.priorRecords + int64(len(last.records))
}

// SnapshotPartitioner keeps snapshots in the partition that they are given and
// leaves other topics to the user's partitioner.
type SnapshotPartitioner struct {
	Topic string
	Other kgo.Partitioner
}

func (p SnapshotPartitioner) ForTopic(topic string) kgo.TopicPartitioner {
	if topic == p.Topic {
		return kgo.ManualPartitioner().ForTopic(topic)
	}
	return p.Other.ForTopic(topic)
}
