package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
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
)

// This file has the hooks through which the library's other packages use a Module and a Partition. They get the hooks with
// sealed.Open, which users cannot call. The hooks for package postgres are in external.go.

// moduleHooks has the methods of a Module that are not public API.
type moduleHooks struct{ m *Module }

type sealedModuleHooks = sealed.Value[moduleHooks]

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
func (p partitionHooks) Client() *kgo.Client                    { return p.m.Client() }
func (p partitionHooks) Assigned() int                          { return len(p.m.assigned.Handles()) }
func (p partitionHooks) ReportWaits(waits func() stall.Flow)    { p.watchdog.ReportWaits(waits) }
func (p partitionHooks) PastUntil() time.Time                   { return p.m.cfg.pastUntil }
func (p partitionHooks) HandlerAllowance() time.Duration        { return p.m.watchdog.HandlerAllowance() }
func (p partitionHooks) Failing() *failing.Tracker              { return &p.failing }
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
