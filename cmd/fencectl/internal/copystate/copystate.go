// Package copystate copies the state of a loop or flow to a new snapshot topic, for another input or cluster.
//
// # Invariants
//
//   - The old snapshot topic is only read.
//   - The copy has no offset of an old input, apart from those that order and identify waiting events.
//   - No member starts on an unfinished copy, and no run changes a finished copy.
//
// # Steps
//
//  1. Fence the previous owners in the new cluster, as a takeover does.
//  2. Read the old snapshots, choose the offsets, and check everything (NewPlan).
//  3. Lock all partitions in one transaction. A lock is a commit of the chosen offset with metadata that makes takeovers fail.
//     It says how the offset was chosen, and keeps the fields of the commit that it replaces, so the next run can start from it.
//  4. Create the new topic, and copy the newest record of each key. Each transaction ends with a marker of its progress.
//  5. In one transaction, write each partition's last record again with a checkpoint, and replace the locks with ordinary commits.
//
// The marker takes the place of the input's topic ID in the checkpoint. A member therefore refuses an unfinished copy even
// if the locks have expired. Package commitfields says what becomes of each field of the commit metadata.
package copystate

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/commitfields"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/fence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/newtopic"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// progressMarker has the old topic's ID, and the offset in that topic at which the copy continues.
const progressMarker = "(unfinished fencectl copy-state of %s at %d)"

const progressInterval = 5 * time.Second

// NewTopic returns the new snapshot topic. Its ID is zero until it exists.
func (p *Plan) NewTopic() wire.Topic {
	return wire.Topic{Name: p.cfg.New.Snapshots, ID: p.new.snapshots.ID}
}

// Execute makes the copy. w must have fenced the service before the plan was made.
func (p *Plan) Execute(ctx context.Context, w *fence.Writer) error {
	if err := w.Transact(ctx, 0, func(txn *producer.Producer) error { return p.lock(ctx, w, txn) }); err != nil {
		return err
	}
	for _, part := range p.partitions {
		w.MarkLocked(part.id)
	}
	if err := p.createTopic(ctx); err != nil {
		return err
	}

	for _, part := range p.partitions {
		if err := p.copyPartition(ctx, w, part); err != nil {
			return err
		}
	}
	for _, part := range p.partitions {
		added, err := firstRecord(ctx, p.old.Client, p.old.snapshots, part.id, part.scannedTo)
		if err != nil {
			return err
		}
		if added != nil {
			return fmt.Errorf("partition %d of %s has received records during the copy: stop the mirror or service that writes them", part.id, p.old.Snapshots)
		}
	}
	if err := p.checkNoLateRecords(ctx); err != nil {
		return err
	}

	err := w.Transact(ctx, 0, func(txn *producer.Producer) error { return p.release(ctx, w, txn) })
	if errors.Is(err, errReleased) {
		return nil
	}
	return err
}

// errReleased ends the retries of a release that has committed although its response was lost. A member may already be running.
var errReleased = fmt.Errorf("the partitions are released: %w", fence.ErrTakenOver)

func (p *Plan) lock(ctx context.Context, w *fence.Writer, txn *producer.Producer) error {
	current, err := p.new.fetchCommits(ctx, p.cfg.Group, len(p.partitions))
	if err != nil {
		return err
	}
	for id, commits := range current {
		if !slices.Equal(commits, p.new.commits[id]) && !w.IsOwnCommit(commits[0]) {
			return fence.ErrTakenOver
		}
	}
	return w.Commit(ctx, txn, p.offsets(w.Owner, nil)...)
}

func (p *Plan) release(ctx context.Context, w *fence.Writer, txn *producer.Producer) error {
	current, err := p.new.fetchCommits(ctx, p.cfg.Group, len(p.partitions))
	if err != nil {
		return err
	}

	var checkpoints []*kgo.Record
	ends := make([]int64, len(p.partitions))
	for id, part := range p.partitions {
		switch meta, _ := format.ParseMetadata(current[id][0].Metadata); {
		case meta.Owner != w.Owner:
			return fence.ErrTakenOver
		case !meta.IsCopyLock():
			return errReleased
		case part.last == nil:
			continue
		}
		_, end, err := p.new.Client.OffsetRange(ctx, p.new.Snapshots, part.id)
		if err != nil {
			return err
		}
		ends[id] = end + 1
		checkpoints = append(checkpoints, p.checkpoint(part))
	}

	if err := fence.Produce(ctx, txn, checkpoints...); err != nil {
		return err
	}
	return w.Commit(ctx, txn, p.offsets(w.Owner, ends)...)
}

// offsets returns the commits of all inputs. ends has the end of each new snapshot partition, or is nil for the locks.
func (p *Plan) offsets(owner string, ends []int64) (all []wire.Offsets) {
	for i, input := range p.new.inputs {
		commits := make(map[int32]wire.Commit)
		for _, part := range p.partitions {
			commits[part.id] = wire.Commit{Offset: part.inputs[i].Offset, Epoch: wire.NoEpoch, Metadata: p.metadata(part, i, owner, ends).String()}
		}
		all = append(all, wire.Offsets{Name: input.Topic, ID: input.ID, Partitions: commits})
	}
	return all
}

func (p *Plan) metadata(part *partition, input int, owner string, ends []int64) format.Metadata {
	in, isLock := part.inputs[input], ends == nil
	meta := commitfields.Copy(in.inherited, isLock || !p.cfg.ResetsTime, p.stays[input])
	meta.Input = format.TopicID(p.new.inputs[input].ID)
	meta.Copy = format.StateCopy{Topic: p.new.Snapshots, ResumeAt: in.choice, OldEnd: part.scannedTo, FirstInDoubt: in.firstInDoubt}
	meta.Progress = (&format.Progress{Start: in.Offset}).Encode() // the state contains no record from this offset on
	meta.End = math.MaxInt64

	var end int64
	if !isLock {
		end = ends[part.id]
		meta.Snapshots = format.TopicID(p.new.snapshots.ID)
		meta.StreamTime = p.streamTime(part, input)
	}
	if input > 0 {
		meta.Primary, meta.PrimaryEnd = p.new.Inputs[0], end
		return meta
	}

	meta.Owner, meta.Since = owner, time.Now().Unix()
	meta.Format = part.format
	for _, secondary := range p.new.inputs[1:] {
		meta.Secondary = append(meta.Secondary, secondary.Topic)
		meta.SecondaryIDs = append(meta.SecondaryIDs, format.TopicID(secondary.ID))
	}
	if !isLock {
		meta.End = end
	}
	return meta
}

func (p *Plan) streamTime(part *partition, input int) int64 {
	if p.cfg.ResetsTime {
		return 0
	}
	committed, _ := format.ParseMetadata(part.inputs[input].inherited)
	return max(committed.StreamTime, p.stored(part, input).StreamTime)
}

// checkpoint returns a partition's last record with the headers from which the service resumes if the group's offsets are lost.
func (p *Plan) checkpoint(part *partition) *kgo.Record {
	r := p.convert(part.id, part.last)
	r.Headers = format.AppendCommittable(r.Headers, part.inputs[0].Offset, format.TopicID(p.new.inputs[0].ID))
	r.Headers = format.AppendStreamTime(r.Headers, format.Primary, p.streamTime(part, 0))
	for i := 1; i < len(p.new.inputs); i++ {
		input := p.new.inputs[i]
		r.Headers = format.AppendInput(r.Headers, input.Topic, part.inputs[i].Offset)
		r.Headers = format.AppendInputID(r.Headers, input.Topic, format.TopicID(input.ID))
		r.Headers = format.AppendStreamTime(r.Headers, input.Topic, p.streamTime(part, i))
	}
	return r
}

// convert returns the copy of a record. It keeps the timestamp, by which a view orders the records of a key that a repartition has moved.
func (p *Plan) convert(partition int32, old *kgo.Record) *kgo.Record {
	r := cluster.CloneSnapshot(old)
	r.Topic, r.Partition = p.new.Snapshots, partition
	r.Headers, _ = cluster.WithoutOffsets(r.Headers)

	// A flow chooses the fold of a waiting event by the event's topic.
	if id, _ := format.Identify(r); id.Kind == format.KindEntry && id.Name == format.WaitingCollection {
		r.Value = format.RenameWaitingTopic(id.Subkey, r.Value, p.newNames)
	}
	return r
}

// createTopic creates the new topic unless it exists, with the new input's replication and the old topic's limits.
func (p *Plan) createTopic(ctx context.Context) (err error) {
	if len(p.new.snapshots.Partitions) > 0 {
		return nil
	}
	settings, err := p.old.Client.OptionalTopicConfig(ctx, p.old.Snapshots)
	if err != nil {
		return err
	}

	spec := newtopic.Spec{Name: p.new.Snapshots, Partitions: int32(len(p.partitions)), Configs: map[string]string{"cleanup.policy": "compact"},
		Replication: int16(p.new.inputs[0].Partitions.NumReplicas())}
	for _, name := range []string{"max.message.bytes", "delete.retention.ms", "max.compaction.lag.ms"} {
		if value := settings[name]; value != "" {
			spec.Configs[name] = value
		}
	}
	if _, err := newtopic.Create(ctx, p.new.Client.Admin, spec); err != nil {
		return fmt.Errorf("creating topic %s: %w; create it yourself, with %d partitions and cleanup.policy=compact", spec.Name, err, spec.Partitions)
	}
	p.new.snapshots, err = p.new.Client.AwaitLeaders(ctx, spec.Name, len(p.partitions))
	return err
}

// copyPartition copies the planned records that no earlier run has copied, one batch per transaction.
func (p *Plan) copyPartition(ctx context.Context, w *fence.Writer, part *partition) error {
	var batch []*kgo.Record
	var size, copied int
	lastNote := time.Now()
	note := func() {
		p.new.Client.Note("partition %d: copied %d of %d records", part.id, copied, len(part.records))
		lastNote = time.Now()
	}

	var writeErr error
	err := p.old.Client.ReadStable(ctx, p.old.snapshots, part.id, part.copiedTo, func(r *kgo.Record) bool {
		index, isPlanned := slices.BinarySearch(part.records, r.Offset)
		if !isPlanned {
			return true
		}
		batch = append(batch, p.convert(part.id, r))
		size += cluster.RecordSize(r)
		isFull := len(batch) == p.cfg.SnapshotsPerTransaction || size >= fence.BytesPerTransaction
		if !isFull {
			return true
		}

		if writeErr = p.writeBatch(ctx, w, batch, r.Offset+1); writeErr != nil {
			return false
		}
		batch, size, copied = nil, 0, index+1
		if time.Since(lastNote) >= progressInterval {
			note()
		}
		return true
	})
	if err = errors.Join(err, writeErr); err == nil && len(batch) > 0 {
		err = p.writeBatch(ctx, w, batch, slices.Max(part.records)+1)
	}
	if err != nil {
		return err
	}

	copied = len(part.records)
	note()
	return nil
}

// writeBatch commits records of one partition. next is the offset in the old partition at which the copy continues.
func (p *Plan) writeBatch(ctx context.Context, w *fence.Writer, batch []*kgo.Record, next int64) error {
	last := batch[len(batch)-1]
	marker := fmt.Appendf(nil, progressMarker, format.TopicID(p.old.snapshots.ID), next)
	last.Headers = append(last.Headers, kgo.RecordHeader{Key: format.InputID, Value: marker})
	return w.Transact(ctx, last.Partition, func(txn *producer.Producer) error { return fence.Produce(ctx, txn, batch...) })
}
