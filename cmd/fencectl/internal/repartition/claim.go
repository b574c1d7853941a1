package repartition

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/fence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// claim is the Mover's ownership of one partition.
type claim struct {
	partition int32
	resume    wire.Commit // input offset to commit

	countBefore int // the partition count that the lock records

	beforeMove format.Metadata         // the inherited fields of the lock, which stay right if a drain undoes the move
	inherited  format.Metadata         // the inherited fields of this run's last commit
	tombstones format.NeededTombstones // replaces the field of both
}

func (m *Mover) inputTopic() wire.Topic { return wire.Topic{Name: m.cfg.Input, ID: m.plan.input.ID} }

// commitOffset adds the partition's offset to the transaction of txn.
func (m *Mover) commitOffset(ctx context.Context, txn *producer.Producer, c *claim, metadata string) error {
	commit := wire.Commit{Offset: c.resume.Offset, Epoch: c.resume.Epoch, Metadata: metadata}
	return m.writer.Commit(ctx, txn, wire.Offsets{Topic: m.inputTopic(), Partitions: map[int32]wire.Commit{c.partition: commit}})
}

// metadata returns the commit metadata for a partition. transaction numbers the commits of this
// run: "1" for the lock, and "2" for its release or renewal.
func (m *Mover) metadata(c *claim, inherited format.Metadata, transaction string) format.Metadata {
	meta := inherited
	meta.Tombstones = c.tombstones
	meta.Owner = m.writer.Owner
	meta.Transaction = transaction
	meta.Input = format.TopicID(m.plan.input.ID)
	meta.Snapshots = format.TopicID(m.plan.snapshots.ID)
	return meta
}

func (m *Mover) lockMetadata(c *claim) string {
	meta := m.metadata(c, c.beforeMove, "1")
	if m.backlogIn != "" {
		meta.BacklogIn = m.backlogIn
		meta.BacklogEnd, meta.HasBacklogEnd = m.plan.partitions[c.partition].end, true
	}

	// A drain for a mismatch does not commit for the old partitions, so their owners read the checked ends from this lock.
	isFirstAdded := int(c.partition) == m.plan.From
	if m.plan.DrainsMismatch && isFirstAdded && m.plan.keysCanArrive() {
		for _, old := range m.plan.partitions[:m.plan.From] {
			meta.DrainEnds = append(meta.DrainEnds, old.end)
		}
	}
	return meta.RepartitionLock(c.countBefore)
}

// lockFrom commits a lock on every partition from first on, which makes takeovers fail. It returns fence.ErrTakenOver if
// another process has committed since the plan was made.
func (m *Mover) lockFrom(ctx context.Context, first int) error {
	for _, c := range m.claims[first:] {
		input := &m.plan.partitions[c.partition]
		c.resume = wire.Commit{Offset: input.resumeOffset(), Epoch: input.committed.Epoch}
		c.countBefore = m.plan.countBefore(c.partition)
		c.beforeMove = m.plan.metadataBeforeMove(c.partition)
		c.inherited = c.beforeMove
		c.tombstones = c.beforeMove.Tombstones

		err := m.writer.Transact(ctx, c.partition, func(txn *producer.Producer) error {
			last, err := wire.StableOffset(ctx, m.client.Kafka, m.cfg.Group, m.inputTopic(), c.partition)
			if err != nil {
				return err
			}
			if last != input.committed && !m.writer.IsOwnCommit(last) {
				return fence.ErrTakenOver
			}
			return m.commitOffset(ctx, txn, c, m.lockMetadata(c))
		})
		if err != nil {
			return err
		}
		m.writer.MarkLocked(c.partition)
	}
	return nil
}

// lockForNextExpansion renews the locks with the partition count just reached. The partitions cannot
// be released yet, because they may have records of keys whose state arrives with the next move.
func (m *Mover) lockForNextExpansion(ctx context.Context) error {
	for _, c := range m.claims[:m.plan.To] {
		if err := m.writer.Transact(ctx, c.partition, func(txn *producer.Producer) error {
			return m.commitOffset(ctx, txn, c, m.metadata(c, c.inherited, "2").RepartitionLock(m.plan.To))
		}); err != nil {
			return err
		}
	}
	return nil
}

// release replaces the locks on the first count partitions with ordinary commits, so that the
// service can take them over.
func (m *Mover) release(ctx context.Context, count int) error {
	for _, c := range m.claims[:count] {
		start, end, err := m.client.OffsetRange(ctx, m.cfg.Snapshots, c.partition)
		if err != nil {
			return err
		}
		meta := m.metadata(c, c.inherited, "2")
		if !m.plan.hasPositions { // a job's definition has the counts of its steps
			meta.Partitions = count
			keysCanArrive := m.plan.InputPartitions()%count != 0 // only a drain releases fewer than all partitions
			if keysCanArrive {
				meta.Draining, meta.DrainEnd = true, m.plan.partitions[c.partition].end
			}
		}
		if start < end || m.plan.partitions[c.partition].locked { // recording the end of a log that was already empty would make a takeover report lost snapshots
			meta.End = end
		}
		if err := m.writer.Transact(ctx, c.partition, func(txn *producer.Producer) error { return m.writeRelease(ctx, txn, c, meta) }); err != nil {
			return err
		}
	}
	return nil
}

// writeRelease adds a partition's final commit to the transaction. For a job's step it also adds a position record, which keeps the
// metadata if the group's offsets expire.
func (m *Mover) writeRelease(ctx context.Context, txn *producer.Producer, c *claim, meta format.Metadata) error {
	if m.plan.hasPositions {
		meta.End++
		if err := fence.Produce(ctx, txn, m.positionRecord(c.partition, meta)); err != nil {
			return err
		}
	}
	return m.commitOffset(ctx, txn, c, meta.String())
}

func (m *Mover) positionRecord(partition int32, meta format.Metadata) *kgo.Record {
	written := time.Now()
	if previous := m.plan.partitions[partition].position; previous != nil {
		written, _ = format.PositionTime(previous) // a takeover compares the step's links with the time of the step's own last transaction
	}
	meta.QuietSince, meta.Jump = 0, 0 // as in the step's own position records

	r := &kgo.Record{Topic: m.cfg.Snapshots, Partition: partition, Key: []byte(format.PositionKey), Value: []byte{}, Headers: format.PositionHeaders(meta, written)}
	r.Headers = m.withResumeHeaders(r)
	return r
}
