package repartition

import (
	"context"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/commitfields"
	"github.com/kafkafence/persistence/internal/format"
)

// This file copies a backlog that can be neither drained nor left for after the move, so that the service can continue on a new input.
//
// Say the input has grown from 4 to 6 partitions, and the state of ann must move from partition 2 to 0, and that of bob from 0 to 2. Both
// partitions have unprocessed records of both keys. Wherever the two states are, each partition has a record that would find none.
//
// The invariant: the copy has each record that the state lacks once, and a key's records from its old partition come first. That is the
// order in which each producer has written them. The copy merges the partitions by timestamp, which keeps event time in order. It holds
// a record from a key's new partition back only while the old partition still has records of that key.

// CanCopyBacklog reports whether there is a backlog, and CopyBacklog and fencectl copy-state can save the state.
func (p *Plan) CanCopyBacklog() bool {
	refusesCopy := func(in inputPartition) bool {
		isDrainLock := commitfields.IsDrainLock(in.committed.Metadata, p.partitions[0].committed.Metadata)
		unlocked, _ := commitfields.WithoutBacklogLock(in.committed.Metadata) // an earlier copy can be repeated
		return !isDrainLock && commitfields.CheckCopy(unlocked) != nil
	}
	canCopyState := !p.isJobStep() && !p.readsLink && !slices.ContainsFunc(p.partitions, refusesCopy)

	// After several expansions, a key can return to a partition, and the order of its records is then unknown.
	hasOneExpansion := !p.IsForecast && p.To == p.InputPartitions()
	return p.HasBacklog && hasOneExpansion && canCopyState
}

// NewInputPartitions returns the partition count that a new input must have. That is the old count, with which no state has to move.
// A move would give a lagging partition the stream time of another, and make its backlog late.
func (p *Plan) NewInputPartitions() int {
	if p.hasAddedSnapshots { // the service has run with the added partitions, and their states must be kept
		return len(p.snapshots.Partitions)
	}
	return p.From
}

// CopyBacklog writes the unprocessed records to an empty topic, and returns their number. It then locks all partitions of the old
// input, because a member that processed the records there would count them twice. The producers must be stopped. opts are the
// connection options for the producer.
func (m *Mover) CopyBacklog(ctx context.Context, topic string, opts []kgo.Opt) (copied int, err error) {
	p := m.plan
	if err := p.checkNewInput(ctx, topic); err != nil {
		return 0, err
	}
	settings, err := p.client.OptionalTopicConfig(ctx, topic)
	if err != nil {
		return 0, err
	}
	if err := p.checkNewSettings(topic, settings); err != nil {
		return 0, err
	}

	opts = append(slices.Clip(opts), kgo.DefaultProduceTopic(topic), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MaxBufferedBytes(maxBufferedBytes))
	if limit, _ := strconv.Atoi(settings["max.message.bytes"]); limit > 0 {
		opts = append(opts, kgo.ProducerBatchMaxBytes(int32(min(limit, maxBufferedBytes))))
	}
	producer, err := kgo.NewClient(opts...)
	if err != nil {
		return 0, err
	}
	defer producer.Close()

	produced := kgo.AbortingFirstErrPromise(producer)
	send := func(r *kgo.Record) {
		record := cluster.CloneSnapshot(r)
		record.Partition = r.Partition % int32(p.NewInputPartitions())
		if len(r.Key) > 0 {
			record.Partition = p.partitioner(r.Key, p.NewInputPartitions())
		}
		producer.Produce(ctx, record, produced.Promise())
		copied++
	}

	err = p.orderBacklog(ctx, send)
	if err == nil {
		err = produced.Err()
	}
	if err == nil {
		err = p.checkProducersStopped(ctx)
	}
	if err == nil {
		m.backlogIn = topic
		err = m.lockFrom(ctx, 0)
	}
	if err != nil {
		return 0, fmt.Errorf("the copy of the backlog is incomplete: %w; delete topic %s, create it again, and retry", err, topic)
	}
	return copied, nil
}

// maxBufferedBytes limits the memory of the records that wait for the producer.
const maxBufferedBytes = 64 << 20

func (p *Plan) checkNewInput(ctx context.Context, name string) error {
	requirement := fmt.Sprintf("pass an empty topic with %d partitions as --to-input", p.NewInputPartitions())
	topic, err := p.client.Topic(ctx, name)
	if err != nil {
		return fmt.Errorf("%w; %s", err, requirement)
	}
	if len(topic.Partitions) != p.NewInputPartitions() {
		return fmt.Errorf("topic %s has %d partitions: %s", name, len(topic.Partitions), requirement)
	}

	for id := range topic.Partitions {
		_, end, err := p.client.OffsetRange(ctx, name, id)
		if err != nil {
			return err
		}
		if end > 0 {
			return fmt.Errorf("topic %s has records: %s", name, requirement)
		}
	}
	return nil
}

// retentionMargin is how long the new input must keep the oldest record of the copy, so that the service can process it.
const retentionMargin = time.Hour

// checkNewSettings refuses a topic that could delete the copied records, or change timestamps that the service depends on.
func (p *Plan) checkNewSettings(name string, settings map[string]string) error {
	keepsTimestamps := settings["message.timestamp.type"] != "LogAppendTime"
	neededRetention := retentionMargin
	if keepsTimestamps { // retention counts from a record's timestamp
		neededRetention += time.Since(p.oldestUnprocessed)
	}
	limitOf := func(setting string) (limit int64, isLimited bool) {
		limit, err := strconv.ParseInt(settings[setting], 10, 64)
		return limit, err == nil && limit >= 0
	}
	retention, hasRetention := limitOf("retention.ms")
	_, hasSizeLimit := limitOf("retention.bytes")

	switch {
	case strings.Contains(settings["cleanup.policy"], "compact"):
		return fmt.Errorf("topic %s is compacted, so it would keep only the last record of each key: set cleanup.policy=delete", name)
	case hasRetention && retention < neededRetention.Milliseconds():
		return fmt.Errorf("topic %s has retention.ms=%d, so it could delete the backlog before the service has processed it: "+
			"set retention.ms=-1 until then", name, retention)
	case hasSizeLimit:
		return fmt.Errorf("topic %s has a size limit, so it could delete the backlog before the service has processed it: "+
			"set retention.bytes=-1 until then", name)
	case !keepsTimestamps && p.UsesTime:
		return fmt.Errorf("topic %s would replace the timestamps, on which the service's timers, ticks or windows depend: "+
			"set message.timestamp.type=CreateTime until the backlog is copied", name)
	}
	return nil
}

// checkProducersStopped fails if the input has received a record since the plan was made.
func (p *Plan) checkProducersStopped(ctx context.Context) error {
	for id, input := range p.partitions {
		_, end, err := p.client.OffsetRange(ctx, p.cfg.Input, int32(id))
		if err != nil {
			return err
		}
		if end != input.end {
			return fmt.Errorf("partition %d of %s has received records meanwhile, so stop its producers", id, p.cfg.Input)
		}
	}
	return nil
}

// orderBacklog visits the records that the state lacks, in the order of the copy.
func (p *Plan) orderBacklog(ctx context.Context, visit func(*kgo.Record)) error {
	lastInOld := maps.Clone(p.lastInOldPartition) // of the keys whose records must still wait
	held := make(map[string][]*kgo.Record)
	overtaken := 0

	err := p.mergeBacklog(ctx, func(r *kgo.Record) {
		key := string(r.Key)
		last, mustWait := lastInOld[key]
		isInOld := mustWait && p.oldPartition(key) == r.Partition
		switch {
		case p.isInState(r.Partition, key, r.Offset):
		case mustWait && !isInOld:
			held[key] = append(held[key], cluster.CloneSnapshot(r)) // the original would keep its whole fetch in memory
		default:
			visit(r)
		}
		if !isInOld || r.Offset < last {
			return
		}

		for _, waiting := range held[key] {
			if waiting.Timestamp.Before(r.Timestamp) {
				overtaken++
			}
			visit(waiting)
		}
		delete(held, key)
		delete(lastInOld, key)
	})
	if err != nil {
		return err
	}

	if len(lastInOld) > 0 {
		return fmt.Errorf("unprocessed records of %s were deleted meanwhile", p.cfg.Input)
	}
	if overtaken > 0 && p.UsesTime {
		p.client.Note("WARNING: %d records are copied after newer records of their keys, which a producer has written to the keys' old partitions: "+
			"windows will report those beyond their grace period as late", overtaken)
	}
	return nil
}

// mergeBacklog visits the records from the resume offsets on: those of each partition in order, and otherwise the oldest first.
func (p *Plan) mergeBacklog(ctx context.Context, visit func(*kgo.Record)) error {
	type reader struct {
		next func() (*kgo.Record, error, bool)
		head *kgo.Record // nil at the end
	}

	var readers []*reader
	for id := range int32(len(p.partitions)) {
		next, stop := iter.Pull2(p.backlogOf(ctx, id))
		defer stop()
		head, err, _ := next()
		if err != nil {
			return err
		}
		readers = append(readers, &reader{next, head})
	}

	for {
		readers = slices.DeleteFunc(readers, func(r *reader) bool { return r.head == nil })
		if len(readers) == 0 {
			return nil
		}

		oldest := slices.MinFunc(readers, func(a, b *reader) int { return a.head.Timestamp.Compare(b.head.Timestamp) })
		visit(oldest.head)

		var err error
		if oldest.head, err, _ = oldest.next(); err != nil {
			return err
		}
	}
}

// backlogOf yields the records of a partition from its resume offset on.
func (p *Plan) backlogOf(ctx context.Context, partition int32) iter.Seq2[*kgo.Record, error] {
	input := &p.partitions[partition]
	return func(yield func(*kgo.Record, error) bool) {
		err := p.client.ReadStable(ctx, p.input, partition, input.resumeOffset(), func(r *kgo.Record) bool { return yield(r, nil) })
		if err != nil {
			yield(nil, err)
		}
	}
}

// isInState reports whether the service must not process a record again. It warns of a record that may be only partly processed.
func (p *Plan) isInState(partition int32, key string, offset int64) bool {
	if p.isFullyProcessed(partition, key, offset) {
		return true
	}

	input := &p.partitions[partition]
	list := input.progress
	isUnstarted := list != nil && list.StatusOf(offset) == format.RecordUnstarted && offset >= list.UnlistedEnd
	source, isAhead := input.highestSources[key]
	if isUnstarted || !isAhead || source < offset {
		return false
	}
	p.client.Note("WARNING: the record at offset %d of partition %d is not copied, because the state of key %s has that offset or a later one. "+
		"The service may not have finished the record, so check its effects", offset, partition, p.cfg.FormatKey([]byte(key)))
	return true
}
