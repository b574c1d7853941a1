// Package timereset takes back the event times of a stopped job that are in the future.
//
// A step's partition has such a time in its commits, in its state topic, and in the announcements of its links. One
// transaction replaces all three, so a reset can be interrupted and repeated. Records cannot be changed, so the state is
// copied, a link gets corrected copies of its unprocessed records, and the committed offset moves to those.
package timereset

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/commitfields"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/eventtime/wording"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
)

// Resetter resets the steps of a job that has no members.
type Resetter struct {
	Client             *cluster.Client
	Options            []kgo.Opt // the connection options for its producers
	TransactionTimeout time.Duration
	Limit              time.Time // later times are reset
	DryRun             bool      // fence and write nothing
	OnReset            func(step, topic string, partition int32, was int64)

	// Inspect checks a partition of a step, given its primary input. The job may be running during a dry run, so Inspect must
	// leave out the false mismatches that a concurrent commit causes.
	Inspect func(ctx context.Context, step definition.Step, input string, partition int32) (inspect.Result, error)
}

// input is one partition of a step's input.
type input struct {
	topic       kadm.TopicDetail
	commit      wire.Commit     // the one to write
	oldMetadata format.Metadata // of the commit that was found
	needsReset  bool
	tail        *linkTail // nil unless its records must be replaced
	end         int64     // the log's end, with tail
}

// Check fails if ResetStep would refuse a partition of the step. It ends the step's open transactions, and changes nothing else.
// Call it for senders first.
func (r *Resetter) Check(ctx context.Context, step definition.Step) error {
	return r.eachPartition(ctx, step, (*partition).prepare)
}

// ResetStep resets all partitions of a step. Call it for senders first, because it also ends their open transactions.
func (r *Resetter) ResetStep(ctx context.Context, step definition.Step) error {
	return r.eachPartition(ctx, step, (*partition).reset)
}

func (r *Resetter) eachPartition(ctx context.Context, step definition.Step, do func(*partition, context.Context) error) error {
	state, err := r.Client.Topic(ctx, step.StateTopic)
	if err != nil {
		return err
	}
	input, err := r.Client.Topic(ctx, step.Inputs[0].Topic)
	if err != nil {
		return err
	}

	for id := range int32(min(len(state.Partitions), len(input.Partitions))) { // a state topic can have unused partitions
		p := &partition{Resetter: r, step: step, state: state, id: id}
		err := do(p, ctx)
		if p.producer != nil {
			p.producer.Close()
		}
		if err != nil {
			return fmt.Errorf("partition %d of step %s: %w", id, step.Name, err)
		}
	}
	return nil
}

type partition struct {
	*Resetter
	step     definition.Step
	state    kadm.TopicDetail
	id       int32
	producer *producer.Producer
	inputs   []*input // the primary one first
}

func wireTopic(t kadm.TopicDetail) wire.Topic { return wire.Topic{Name: t.Topic, ID: t.ID} }

// prepare fences the last owner, reads the inputs, and fails if the partition needs a reset but cannot have one.
func (p *partition) prepare(ctx context.Context) error {
	if !p.DryRun {
		clients, version, err := p.Client.Producers(ctx, p.Options, p.TransactionTimeout, func() wire.Topic { return wireTopic(p.state) })
		if err != nil {
			return err
		}
		if p.producer, err = clients.New(ctx, format.TransactionalID(p.step.Group, p.id), p.id, version); err != nil {
			return err
		}
		if err := p.fenceShared(ctx); err != nil {
			return err
		}
	}
	if err := p.readInputs(ctx); err != nil {
		return err
	}
	if len(p.inputsToReset()) == 0 {
		return nil
	}
	return p.checkConsistency(ctx)
}

func (p *partition) inputsToReset() []*input {
	return slices.DeleteFunc(slices.Clone(p.inputs), func(in *input) bool { return !in.needsReset })
}

func (p *partition) reset(ctx context.Context) error {
	if err := p.prepare(ctx); err != nil {
		return err
	}
	toReset := p.inputsToReset()
	if len(toReset) == 0 {
		return nil
	}

	if !p.DryRun {
		if err := p.write(ctx); err != nil {
			return err
		}
	}
	for _, in := range toReset {
		p.OnReset(p.step.Name, in.topic.Topic, p.id, max(in.oldMetadata.StreamTime, in.oldMetadata.Jump))
	}
	return nil
}

// fenceShared ends a transaction that the last owner has shared with its other partitions.
func (p *partition) fenceShared(ctx context.Context) error {
	commits, err := p.Client.Offsets(ctx, p.step.Group)
	for _, byPartition := range commits {
		if m, _ := format.ParseMetadata(byPartition[p.id].Metadata); m.Shared != "" {
			return wire.NewFencer(p.Client.Kafka).Fence(ctx, format.SharedTransactionalID(p.step.Group, m.Shared))
		}
	}
	return err
}

func (p *partition) readInputs(ctx context.Context) error {
	for _, described := range p.step.Inputs {
		in, err := p.readInput(ctx, described)
		switch {
		case err != nil:
			return err
		case in.oldMetadata.Primary == "":
			p.inputs = slices.Insert(p.inputs, 0, in)
		default:
			p.inputs = append(p.inputs, in)
		}
	}
	for _, in := range p.inputs {
		metadata := resetMetadata(in.commit.Metadata, p.inputs[0].oldMetadata.Watermark, p.Limit.UnixMilli())
		in.needsReset = in.tail != nil || metadata != in.commit.Metadata
		in.commit.Metadata = metadata
	}
	return nil
}

func (p *partition) readInput(ctx context.Context, described definition.Input) (in *input, err error) {
	in = new(input)
	if in.topic, err = p.Client.Topic(ctx, described.Topic); err != nil {
		return nil, err
	}
	if in.commit, err = wire.StableOffset(ctx, p.Client.Kafka, p.step.Group, wireTopic(in.topic), p.id); err != nil && !errors.Is(err, kerr.GroupIDNotFound) {
		return nil, err
	}
	var byLibrary bool
	if in.oldMetadata, byLibrary = format.ParseMetadata(in.commit.Metadata); !byLibrary || format.TopicIDsDiffer(in.oldMetadata.Input, format.TopicID(in.topic.ID)) {
		return nil, fmt.Errorf("the job has not committed an offset for topic %s; start it, and stop it once it is ready", described.Topic)
	}
	if described.From == "" || described.IsTable { // the times in a table's link move no clock
		return in, nil
	}
	if _, in.end, err = p.Client.OffsetRange(ctx, described.Topic, p.id); err != nil {
		return nil, err
	}
	tail := newLinkTail(in.commit.Offset, p.Limit.UnixMilli())
	var damage error
	err = p.Client.ReadStable(ctx, in.topic, p.id, in.commit.Offset-format.RecallOffsets, func(r *kgo.Record) bool {
		damage = tail.read(r)
		return damage == nil
	})
	if tail.hasFutureTime() {
		in.tail = tail
	}
	return in, cmp.Or(err, damage)
}

// checkConsistency fails if a takeover would find a mismatch. The reset moves offsets and appends to the logs, which could hide
// lost events or lost state from that takeover.
func (p *partition) checkConsistency(ctx context.Context) error {
	found, err := p.Inspect(ctx, p.step, p.inputs[0].topic.Topic, p.id)
	if found.HasLostCommit {
		return errors.New("the group's commit is behind the step's last transaction; start the job, and stop it once it is ready")
	}
	if err != nil || len(found.Findings) == 0 {
		return err
	}

	first := found.Findings[0]
	return fmt.Errorf("input %s has the mismatch %s (%s); start the job, follow the advice in its error, and stop it once it is ready",
		first.Topic, first.Mismatch, first.Mismatch.Cause())
}

// write commits the reset. After an error, the next reset or owner aborts the transaction.
func (p *partition) write(ctx context.Context) error {
	limit := p.Limit.UnixMilli()
	state := newStateIndex()
	err := p.Client.ReadStableSnapshots(ctx, p.state, p.id, func(_ format.Identity, r *kgo.Record) error {
		state.add(r, p.inputs, limit)
		if p.step.Kind == definition.KindAsOf {
			state.rows.add(r, limit)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := p.dropProcessed(&state); err != nil {
		return err
	}

	waiting := p.planMoves(&state)
	if anyAbove(state.inputs.StreamTimes, limit) || len(waiting.values) > 0 {
		if err := p.copyState(ctx, &state, waiting); err != nil {
			return err
		}
		primary := &p.inputs[0].commit
		primary.Metadata = commitfields.Remove(primary.Metadata, format.ResetWithState)
	}
	var offsets []wire.Offsets
	for _, in := range p.inputs {
		if in.tail != nil {
			if err := p.replaceTail(ctx, in); err != nil {
				return err
			}
		}
		offsets = append(offsets, wire.Offsets{Topic: wireTopic(in.topic), Partitions: map[int32]wire.Commit{p.id: in.commit}})
	}
	if state.last != nil {
		if err := p.produce(ctx, checkpoint(state.last, p.inputs)); err != nil {
			return err
		}
	}
	if err := p.producer.CommitOffsets(ctx, wire.Member{Group: p.step.Group, Generation: -1}, offsets); err != nil {
		return err
	}
	return p.producer.End(ctx)
}

// dropProcessed removes the events from the links' tails whose effects have committed. A job that has switched to format 2 can have both
// a ledger and source offsets.
func (p *partition) dropProcessed(state *stateIndex) error {
	stored, err := cluster.ParseLedger(state.ledger)
	if err != nil {
		return err
	}

	for _, in := range p.inputs {
		if in.tail == nil {
			continue
		}
		if err := in.tail.dropProcessed(stored[in.topic.Topic]); err != nil {
			return err
		}
		in.tail.pending = slices.DeleteFunc(in.tail.pending, state.hasFolded)
	}
	return nil
}

// KeepsFutureEvents reports whether an event from the future keeps its time in a step, because that selects its window or partners.
func KeepsFutureEvents(step definition.Step) bool {
	return slices.Contains([]string{"count", "aggregate", "join", "updating-count", "updating-aggregate"}, step.Kind)
}

// planMoves completes the unprocessed records of the links, and returns the new ordering times of the stored events.
func (p *partition) planMoves(state *stateIndex) moves {
	limit := p.Limit.UnixMilli()
	m := moves{keys: make(map[string][]byte), values: make(map[string][]byte), earliest: make(map[format.CollectionID]int64)}
	keepsFuture := KeepsFutureEvents(p.step)
	queued := state.waiting.queues(m, limit, !keepsFuture)
	for _, in := range p.inputs {
		if in.tail == nil {
			continue
		}
		for _, r := range in.tail.pending {
			if times, isEvent := in.tail.originalTimes[r]; isEvent && !keepsFuture {
				queued.addPending(r, times)
			}
		}
	}

	for _, in := range p.inputs {
		// An input can have events from the future although its time is right. Its later events are folded
		// already, so moving those from the future would let a wrong row replace its correction.
		if !in.needsReset {
			continue
		}

		ofInput := p.boundsOf(in, state)
		var rowTimes map[string]int64
		if ofInput.isTable {
			rowTimes = state.rows.moveBack(m, ofInput.rowTime(), limit)
		}
		for id, events := range queued {
			if id.topic != in.topic.Topic {
				continue
			}
			if keepsFuture {
				events = slices.DeleteFunc(events, func(e queuedEvent) bool { return e.eventTime > limit })
			}
			ofKey := ofInput
			ofKey.rowsAfter = max(ofInput.rowsAfter, rowTimes[id.key])
			moveBack(events, ofKey)
		}
	}
	return m
}

func (p *partition) boundsOf(in *input, state *stateIndex) moveBounds {
	var valid validTime
	var indexes map[eventID]int
	if in.tail != nil {
		valid = in.tail.valid
		indexes = in.tail.indexInPack
	}

	limit := p.Limit.UnixMilli()
	now := limit - wording.ResetTolerance.Milliseconds()
	return moveBounds{
		limit:        limit,
		minOrderTime: lowestResetTime(p.inputs[0].oldMetadata.Watermark, limit),
		lastValid:    cmp.Or(valid.millis, state.valid.millis, now),
		isTable:      p.step.IsAsOfTable(in.topic.Topic),
		rowsAfter:    valid.beforeJump,
		indexInPack:  indexes,
	}
}

func (p *partition) replaceTail(ctx context.Context, in *input) error {
	announcements := in.tail.zeroAnnouncements()
	records := slices.Concat(announcements, in.tail.pending)
	if err := p.produce(ctx, records...); err != nil {
		return err
	}

	// The offsets cannot show whether another producer has written, because they can have gaps.
	appended := 0
	err := p.Client.ReadUncommittedFrom(ctx, in.topic, p.id, in.end, func(r *kgo.Record) {
		if !r.Attrs.IsControl() {
			appended++
		}
	})
	if err != nil {
		return err
	}
	if appended != len(records) {
		return errChanged(in.topic.Topic)
	}

	in.commit.Offset = in.end
	if len(announcements) > 0 {
		in.commit.Offset = announcements[len(announcements)-1].Offset + 1
	}
	in.commit.Epoch = wire.NoEpoch
	return nil
}

func errChanged(topic string) error {
	return fmt.Errorf("topic %s has changed during the reset; keep the job stopped", topic)
}

func (p *partition) produce(ctx context.Context, records ...*kgo.Record) error {
	if len(records) == 0 {
		return nil
	}
	if failed := p.producer.Produce(ctx, slices.Values(records), false); len(failed) > 0 {
		return failed[0]
	}
	return nil
}
