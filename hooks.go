package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/base/failing"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/txnsize"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/commit/flowmeta"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/bounded"
	"github.com/kafkafence/persistence/internal/state/extension"
	"github.com/kafkafence/persistence/internal/state/localcopy"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/state/reconcile"
)

// This file has the hooks through which the library's other packages use a Module and a Partition. They get the hooks with
// sealed.Open, which users cannot call.

// moduleHooks has the methods of a Module that are not public API.
type moduleHooks struct{ m *Module }

type sealedModuleHooks = sealed.Value[moduleHooks]

func (h moduleHooks) Client() *kgo.Client              { return h.m.group.Client }
func (h moduleHooks) Placement() *placement.Locator    { return h.m.placement }
func (h moduleHooks) Throughput() *consumer.Throughput { return h.m.throughput }

// Resolve implements partitionapi.Resolve. It does not use the module.
func (moduleHooks) Resolve(opts []Option) extension.Resolved {
	c := applyOptions(opts)
	resolved := extension.Resolved{
		Logger: c.logger, HasStore: c.store != nil, OutageTimeout: c.outageLimit(),
		OnMismatch: c.onMismatch, HasKafkaOptions: len(c.kafka) > 0,
	}
	if valid, err := newConfig(opts); err == nil {
		resolved.Partitioner = valid.user.Partitioner
		resolved.Kafka = valid.user.ReusableOptions()
	}
	return resolved
}

// partitionHooks adds the methods of a Partition that are not public API. It implements Partition of package
// internal/engine/partitionapi, which documents those in this file.
type partitionHooks struct{ *Partition }

// sealedPartitionHooks holds a pointer, because each user's package would otherwise compile wrappers for all methods of Partition.
type sealedPartitionHooks = sealed.Value[*partitionHooks]

func (p partitionHooks) MergeBy(timeOf func(*kgo.Record) int64) { p.inputs.MergeBy(timeOf) }
func (p partitionHooks) TieOrder() []string                     { return p.m.cfg.tieOrder }
func (p partitionHooks) WakePoll()                              { p.inputs.WakePoll() }
func (p partitionHooks) Bounded() (*bounded.Partition, bool)    { return p.bounded, p.bounded == nil }
func (p partitionHooks) OpenAccount() *budget.Account           { return p.openAccount() }
func (p partitionHooks) TransactionSize() *txnsize.Limit        { return p.ownership.Size }
func (p partitionHooks) IsEnding() bool                         { return p.ownership.IsEnding() }
func (p partitionHooks) HasStore() bool                         { return p.m.cfg.store != nil }
func (p partitionHooks) HasEarlierCommit() bool                 { return p.hasEarlierCommit }
func (p partitionHooks) Metadata() *flowmeta.Fields             { return p.flowFields }
func (p partitionHooks) Client() *kgo.Client                    { return p.m.group.Client }
func (p partitionHooks) Assigned() int                          { return len(p.m.assigned.Handles()) }
func (p partitionHooks) ReportWaits(waits func() stall.Flow)    { p.watchdog.ReportWaits(waits) }
func (p partitionHooks) PastUntil() time.Time                   { return p.m.cfg.pastUntil }
func (p partitionHooks) SentUntil() int64                       { return p.m.cfg.sentUntil() }
func (p partitionHooks) IsDrained() bool                        { return p.isDrained }
func (p partitionHooks) HandlerAllowance() time.Duration        { return p.m.watchdog.HandlerAllowance() }
func (p partitionHooks) Failing() *failing.Tracker              { return &p.failing }
func (p partitionHooks) CheckSession() error                    { return p.m.group.CheckSession() }
func (p partitionHooks) Keys() *placement.Keys                  { return p.keys }
func (p partitionHooks) Placement() *placement.Locator          { return p.m.placement }
func (p partitionHooks) Meter() *consumer.Meter                 { return p.inputs.Meter() }

func (p partitionHooks) JoinRound(now time.Time) time.Time { return p.m.shared.JoinRound(p.id, now) }
func (p partitionHooks) HasTransactionInterval() bool      { return p.m.cfg.hasTxnInterval }

func (p partitionHooks) Inputs() []consumer.Input {
	all := make([]consumer.Input, len(p.inputs.All))
	for i, in := range p.inputs.All {
		all[i] = consumer.Input{Topic: in.Topic.Name, Resume: in.ResumePosition().Offset}
	}
	return all
}

func (p partitionHooks) SetStreamTime(r *kgo.Record, t time.Time) error {
	in, err := p.inputs.InputOf(r)
	if err != nil {
		return fmt.Errorf("persistence: SetStreamTime: %w", err)
	}
	in.Offsets.StreamTime.Raise(r.Offset+1, t.UnixMilli())
	return nil
}

func (p partitionHooks) StreamTime(topic string) time.Time {
	if in, err := p.inputs.InputOf(&kgo.Record{Topic: topic, Partition: p.id}); err == nil {
		if millis := in.Offsets.StreamTime.At(in.Offsets.Committable().Offset); millis > 0 {
			return time.UnixMilli(millis)
		}
	}
	return time.Time{}
}

func (p partitionHooks) Watch(oldest func() (since time.Time, description string), stuck func(since time.Time)) {
	p.watchdog.Watch(oldest, stuck)
}

func (p partitionHooks) OpenLoan() *budget.Loan {
	loan := p.m.cfg.budget.OpenLoan()
	context.AfterFunc(p.ownership.Ctx, loan.Close)
	return loan
}

func (p partitionHooks) ReportEventTime(health func() *EventTimeHealth) { p.eventTime.Store(&health) }
func (p partitionHooks) ReportTimerWait(reason string)                  { p.timerWait.Store(reason) }
func (p partitionHooks) ReportBacklog(b ownerctx.Backlog)               { p.backlog.Store(&b) }

func (p partitionHooks) OpenCopy(ctx context.Context) (*localcopy.Lease, error) {
	return p.recovery.OpenCopy(ctx, true)
}

func (p partitionHooks) Recover(ctx context.Context, each func(Snapshot) error, forget func()) (RecoveryInfo, error) {
	return p.recoverAll(ctx, true, each, forget)
}

func (p partitionHooks) Poll(ctx context.Context) ([]*kgo.Record, error) {
	p.watchdog.Polls.Begin()
	defer p.watchdog.Polls.End()
	p.inputs.DeriveKeys()
	p.startFetching()
	records, err := p.inputs.Poll(ctx)
	p.m.placement.ObserveRecords(records)
	return records, err
}

func (p partitionHooks) Pace(maxRecords int, pauseOf func(string, time.Time) ownerctx.PollPause) {
	p.inputs.Pace(maxRecords, pauseOf)
}

func (p partitionHooks) EnableCollections() {
	p.ownership.Commit.SetFormat(format.CollectionsFormat) // first, so that no such record commits without it
	p.collections.Store(true)
}

func (p partitionHooks) InputEnd(ctx context.Context, topic string, stable bool) (int64, error) {
	in, err := p.inputs.InputOf(&kgo.Record{Topic: topic, Partition: p.id})
	if err != nil {
		return 0, err
	}
	return in.Topic.End(ctx, p.id, stable)
}

func (p partitionHooks) NoteEnd(ctx context.Context, topic string) (isProcessed func() bool, err error) {
	in, err := p.inputs.InputOf(&kgo.Record{Topic: topic, Partition: p.id})
	if err != nil {
		return nil, err
	}
	log, err := in.Topic.Span(ctx, p.id)
	if err != nil {
		return nil, err
	}

	// The caller may advance the time without a fetch, so it must know of added partitions.
	if err := p.m.partitionCounter.Count(ctx); err != nil {
		return nil, err
	}
	return func() bool { return in.Offsets.Committable().Offset >= log.End }, nil
}

func (p partitionHooks) NextEventOffset(input int, from int64) int64 {
	return p.inputs.All[input].Offsets.CommittableAfter(offsets.Position{Offset: from}).Offset
}

func (p partitionHooks) FetchedEnd(input int) int64 { return p.inputs.All[input].FetchedEnd() }

func (p partitionHooks) KnownLag() (lag int64, isKnown bool) {
	for _, in := range p.inputs.All {
		if end := in.FetchedEnd(); end > 0 {
			lag += max(end-in.Offsets.Committable().Offset, 0)
			isKnown = true
		}
	}
	return lag, isKnown
}

func (p partitionHooks) MaxSnapshotBytes() int { return p.m.topics.Limits.SnapshotRecord() }

func (p partitionHooks) AwaitPartitionCount(ctx context.Context) error {
	if !p.m.cfg.extension.DefersCounts {
		return nil
	}

	// As in Apply, a handler that waits for the brokers does not count as stalled.
	p.ownership.ActiveCalls.Add(1)
	defer func() {
		p.ownership.MarkProgress()
		p.ownership.ActiveCalls.Add(-1)
	}()

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(p.ownership.Ctx, cancel)()
	if err := p.m.partitionCounter.AwaitCount(ctx); err != nil {
		return p.writeError(cmp.Or(context.Cause(p.ownership.Ctx), err))
	}
	return nil
}

func (p partitionHooks) ReadBack(ctx context.Context, topic string, from, to int64, visit func(*kgo.Record) bool) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(p.ownership.TakeoverCtx, cancel)()
	return cursor.ReadBack(ctx, p.m.reader, topic, p.id, from, to, visit)
}

func (p partitionHooks) ReadFrom(ctx context.Context, topic string, from int64, visit func(*kgo.Record) bool) error {
	// The handler does not poll meanwhile, and HandlerTimeout must not end a long read that the next owner would only repeat.
	err := cursor.ReadFrom(ctx, p.m.reader, topic, p.id, from, func(record *kgo.Record) bool {
		p.ownership.MarkProgress()
		return visit(record)
	})
	if err == nil { // also without records, because the caller may be waiting for an open transaction
		p.ownership.MarkProgress()
	}
	return err
}

func (p partitionHooks) Retry(ctx context.Context, operation string, try func(context.Context) error) error {
	ctx, cancel := p.ownership.UntilReleased(ctx) // a revocation must not wait for the requests
	defer cancel()
	ctx, cancelTimeout := p.ownership.WithStallTimeout(ctx, "timed out after")
	defer cancelTimeout()
	return p.ownership.Retry(ctx, operation, func() error { return try(ctx) })
}

func (p partitionHooks) FindRecord(ctx context.Context, topic string, partition int32, match func(*kgo.Record) bool) (found bool, err error) {
	var next int64
	visit := func(record *kgo.Record) bool {
		p.ownership.MarkProgress()
		next = record.Offset + 1
		found = match(record)
		return !found
	}

	for isDone := false; !isDone && err == nil; {
		from := next
		err = p.Retry(ctx, "reading "+topic, func(ctx context.Context) error {
			err := cursor.ReadFrom(ctx, p.m.reader, topic, partition, from, visit)
			isAbsent := errors.Is(err, kerr.UnknownTopicOrPartition) && wire.IsAbsent(ctx, p.m.reader, topic, partition)
			isDone = err == nil || isAbsent
			if isDone || next > from { // a read that has made progress continues with a new timeout
				return nil
			}
			return err
		})
	}
	return found, err
}

// The remaining hooks are for package postgres, which keeps its results in another system. Only ExternalHealth is public API.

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
