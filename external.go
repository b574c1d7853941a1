package persistence

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/base/failing"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/extension"
	"github.com/kafkafence/persistence/internal/state/reconcile"
)

// This file contains the hooks for package postgres, which keeps its results in another system. Only ExternalHealth is public API.

// positionLoader reads a partition's positions from an external system, such as a database. group holds the
// consumer group's position for each input, and the loader may keep or modify the slice. The loader returns the
// stored positions in the same order as group, and the handler to run for this ownership.
//
// The loader runs during the takeover, concurrently for different partitions, and may block until ctx is
// canceled. It may call only these methods of p: ID, Topic, String, Logger, Revoked and ReportExternal. An
// error from the loader ends Run, unless the partition is being released.
type positionLoader func(ctx context.Context, p *Partition, group []extension.Position) ([]extension.Position, Handler, error)

// RunFrom is like [Module.Run], for services that store their input positions in an external system. Each
// ownership resumes from the positions that load returns, and the group's offsets are moved forwards or
// backwards to match. The module must be [Stateless].
//
// # Fencing the external system
//
// After load returns and before the handler starts, the takeover makes a fenced commit in Kafka. The handler
// therefore starts only if no newer owner had taken the partition over when load returned. To extend the fence
// to the external system:
//
//  1. In load, read an owner token from the external system.
//  2. In the handler, replace the token, on the condition that it is unchanged.
//  3. Make every write conditional on the new token and on the position.
//
// # Invalid positions
//
// If a loaded position does not exist in the input, RunFrom returns an error that wraps a [*MismatchError] with
// [InputRecreated], [OffsetBelowInput] or [OffsetAboveInput]. The error's Committed field holds the loaded
// offset. [OnMismatch] does not apply; correct the stored position instead.
func (h moduleHooks) RunFrom(ctx context.Context, load positionLoader) error {
	m := h.m
	if !m.cfg.stateless {
		return fmt.Errorf("persistence: the module has the snapshot topic %s, but its positions are stored in another system; use Stateless instead of SnapshotTopic", m.cfg.snapshotTopic)
	}
	return m.start(ctx, load, func(ctx context.Context, p *Partition) error { return p.loadedHandler(ctx, p) })
}

// loadPlan asks the positionLoader of RunFrom where the inputs resume. It updates the input logs in facts, because the loader may take long.
func (t *takeover) loadPlan(facts *reconcile.Facts) (plan reconcile.Plan, err error) {
	group, err := t.groupPositions(facts)
	if err != nil {
		return plan, err
	}
	stored, handler, err := t.m.positionLoader(t.ownership.TakeoverCtx, t.Partition, slices.Clone(group))
	hasSameTopic := func(a, b extension.Position) bool { return a.Topic == b.Topic }
	if err == nil && (handler == nil || !slices.EqualFunc(group, stored, hasSameTopic)) {
		err = fmt.Errorf("the loader must return a handler and one position for each input, in the order %v, but it returned %v", group, stored)
	}
	if err != nil {
		return plan, fmt.Errorf("persistence: loading the position of %v: %w", t, err)
	}
	t.loadedHandler = handler

	ctx, cancel := t.phaseContext()
	defer cancel()
	plan = reconcile.Plan{From: reconcile.FromExternal, StreamTimes: make([]int64, len(stored))}
	for i, s := range stored {
		in, f := t.inputs.All[i], &facts.InputFacts
		if i > 0 {
			f = &facts.Secondary[i-1]
		}
		err := t.ownership.Retry(ctx, "listing log offsets", func() (err error) {
			f.InputLog, err = in.Topic.SpanForCommit(ctx, t.id, wire.Commit{Offset: s.Offset, Epoch: s.LeaderEpoch})
			return err
		})
		if err != nil {
			return plan, err
		}
		if mismatch, evidence := reconcile.CheckExternal(*f, s.TopicID, s.Offset); evidence != "" {
			found := Agreement{Topic: s.Topic, Partition: t.id, Committed: s.Offset, InputStart: f.InputLog.Start, InputEnd: f.InputLog.End, InputID: f.InputID,
				Start: -1, End: -1, VouchedEnd: -1, Committable: -1, Source: -1}
			return plan, &externalMismatch{&MismatchError{Mismatch(mismatch), found}, fmt.Sprintf("cannot resume %v from its stored position: %s", in, evidence)}
		}
		if s.Offset < group[i].Offset && !group[i].Initial {
			t.log.Warn("the stored position is behind the group's offset; replaying", "input", s.Topic, "position", s.Offset, "group_offset", group[i].Offset)
		}
		plan.Resume = append(plan.Resume, offsets.Position{Offset: s.Offset, Epoch: s.LeaderEpoch})
	}
	return plan, nil
}

// externalMismatch wraps a MismatchError without its advice, which is about the group's offsets.
type externalMismatch struct {
	mismatch *MismatchError
	text     string
}

func (e *externalMismatch) Error() string {
	return fmt.Sprintf("persistence: %s (%s)", e.text, e.mismatch.Mismatch.String())
}

func (e *externalMismatch) Unwrap() error { return e.mismatch }

// groupPositions returns the argument of the loader.
func (t *takeover) groupPositions(facts *reconcile.Facts) ([]extension.Position, error) {
	var group []extension.Position
	for i, f := range facts.Inputs() {
		at := extension.Position{Topic: f.Input, TopicID: f.InputID, Offset: f.Committed.Offset, LeaderEpoch: f.Committed.Epoch}
		at.Initial = at.Offset < 0
		if at.Initial {
			start, err := t.startPosition(t.inputs.All[i], f.InputLog, facts.Growth)
			if err != nil {
				return nil, err
			}
			at.Offset = start.Offset
			at.LeaderEpoch = start.Epoch
		}
		group = append(group, at)
	}
	return group, nil
}

// Positions returns the position up to which each input has been processed and can be committed. The result is
// a new slice, with the primary input first. Positions does not block.
//
// A position advances past transaction markers and aborted records automatically. Under RunFrom, store
// the positions periodically even while the input is idle. Otherwise retention may delete a marker at the
// stored position, and the next takeover would mistake the marker for a lost event.
func (p partitionHooks) Positions() []extension.Position {
	all := make([]extension.Position, len(p.inputs.All))
	for i, in := range p.inputs.All {
		at := in.Offsets.Committable()
		all[i] = extension.Position{Topic: in.Topic.Name, TopicID: format.TopicID(in.Topic.ID), Offset: at.Offset, LeaderEpoch: at.Epoch}
	}
	return all
}

// retakePause keeps a handler that always asks for a new takeover from flooding the coordinators.
const retakePause = 100 * time.Millisecond

// ExternalHealth describes a partition's exchange with another system, such as a database.
type ExternalHealth struct {
	// Oldest is the time of the oldest record that is waiting to be written to the external system, or to be
	// published from it. It is zero if no record is known to be waiting.
	Oldest time.Time `json:",omitzero"`
	// Err is the reason why the handler cannot continue, or nil. While Err is set, the handler keeps retrying
	// and the partition is in StageInterrupted.
	Err error `json:",omitempty"`
	// Held means that Err is not an outage: the system responds, but lacks data that the handler needs.
	Held bool `json:",omitempty"`
	// Rejected counts the records that became dead letters or were set aside during this ownership.
	Rejected int64 `json:",omitempty"`
	// Conflicts counts the transactions that a deadlock or serialization failure has undone during this ownership.
	Conflicts int64 `json:",omitempty"`
}

// ReportExternal publishes h as PartitionHealth.External, until the next call or the end of the ownership. It
// does not block.
//
// While h.Err is set, the member is not ready, and the handler does not count as stuck. If the handler itself
// is to blame and should still count as stuck, give the error a method HandlerBlocked().
func (p partitionHooks) ReportExternal(h ExternalHealth) {
	if p.isWaitingForExternal() {
		p.ownership.MarkProgress() // HandlerTimeout starts again
	}
	h.Err = asTextError(h.Err)
	p.external.Store(&h)
}

// ReportOutcome records whether an event from the given input topic succeeded, for PartitionHealth.Failing and
// [DeadLetterLimit]. Call it in the order of the events. Pass nil after a success, and pass the cause of a
// failure before you write the dead letter.
//
// If the dead letter would exceed the limit, ReportOutcome returns an error that wraps cause. The handler
// should return this error instead of writing the dead letter.
func (p partitionHooks) ReportOutcome(topic string, cause error) error {
	return p.failing.Count(failing.Events(topic), failing.Position{}, cause)
}

// isWaitingForExternal reports whether the last ReportExternal had an error that is not the handler's own fault.
func (p *Partition) isWaitingForExternal() bool {
	h := p.external.Load()
	return h != nil && h.Err != nil && !errors.As(h.Err, new(interface{ HandlerBlocked() }))
}
