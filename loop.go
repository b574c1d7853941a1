package persistence

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/slots"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/pollloop"
)

// This file holds the loops that call a function for each record, and what only that function can use. runProcessor starts a
// loop as a handler that polls its partition. addToCall gives each write to the running call, and groupcommit.go follows the write
// from there to the broker. Module.Scan, Module.OnTick and Module.DeadLetter come last.

// ProcessSequentially joins the consumer group and calls fn for each input record. The states and outputs are those of calling
// fn once for each record of the partition, in order. If fn returns nil, everything that it has written commits exactly once.
// Otherwise nothing does.
//
//	func(record *kgo.Record) error {
//		state, _, err := module.Recover(record.Context, record.Key)
//		if err != nil {
//			return err
//		}
//		return module.Write(record.Context, state.Update(record, fold(state.Value, record)))
//	}
//
// fn can call [Module.Recover], [Module.Write] and [Module.Apply] any number of times, for any keys, and from
// goroutines that it waits for. Pass them the record's Context. A write copies its batch and returns, and Recover sees it, in
// this call and in all later calls of the partition. Each partition has its own states. Several inputs are merged by timestamp.
//
// [Module.State] declares typed values with deadlines. [Module.Emit] writes output records, [Module.Scan] visits the states
// with a prefix, and [Module.OnTick] runs a function by time. Outside the loop, [Module.Get] reads a committed state.
//
// Partitions run concurrently, up to [MaxConcurrentCalls], so fn must be safe for concurrent use. A slow call delays all later
// records of its partition; [Module.ProcessAtomically] overlaps such calls. fn may retain the record, and must not call Close.
//
// An error or a panic stops ProcessSequentially with an error that names the record; [Module.DeadLetter] sets a bad record
// aside instead. Errors that result from a rebalance or a shutdown, such as [ErrNotOwned], are not fatal: the record is
// redelivered to the partition's next owner. A revocation waits up to [RevokeTimeout] for the running call. If this member gets
// the partition back, the next call waits for that call to return.
//
// ProcessSequentially blocks until ctx is canceled, [Module.Close] is called or a fatal error occurs, and returns nil after a
// clean shutdown. Call Close afterwards. It replaces [Module.Run], which describes how the module starts and stops.
//
// # Limits
//
//   - The commit follows the return of fn, so effects outside Kafka can repeat. To act after the commit, use
//     [Module.Run], or emit a record to a topic that a second loop reads.
//   - A call's writes must fit into [MaxBytesPerTransaction]. A record that only the brokers reject stops the module.
//   - After an offset reset, the partition resumes from the offset that its snapshots cover; see [OffsetBehind]. Only a
//     [Stateless] module processes the records again. If the last record of the snapshot topic was a tombstone and has expired,
//     or an earlier owner has committed records out of order, the result may be inexact, which is logged.
func (m *Module) ProcessSequentially(ctx context.Context, fn func(*kgo.Record) error) error {
	return m.runProcessor(ctx, pollloop.ProcessSequentially, fn)
}

// ProcessAtomically is [Module.ProcessSequentially] for a function that waits for another service. The states and outputs are the
// same, and so is the stored data, so you can switch between the two in a rolling deploy. It cannot scan, and has no ticks.
//
// Calls run concurrently, up to [MaxConcurrentCalls], and take effect in the order of the input. Those for one record key run
// one at a time, in order. If a call has read a state that an earlier record then changes, its writes, its error and its dead
// letter are dropped, and fn is called again with the record as it was polled.
//
// That has a price:
//
//   - A call can repeat without a crash, up to twice. A dropped attempt may have sent a request that was based on an outdated state,
//     so if a request must follow from a shared state, emit it as a record instead. The repeat waits for that attempt, so limit the
//     retries of a request that the state could make invalid. The key's later calls that had started are repeated too.
//     [Trace].CallRepeated reports each repeat. An owner never repeats a function that uses only its own key's states.
//   - Repeats make fewer calls run at once. If most records change a state that the others read, they end up running one at a time.
//   - At a stop or a revocation, the next owner repeats the calls that are still ahead of an unfinished record after a quarter of [RevokeTimeout].
//   - A slow call or a busy key delays the commits of all later records of its partition, and a call must not wait for a later record.
//     If keys must overtake each other, use package flow.
func (m *Module) ProcessAtomically(ctx context.Context, fn func(*kgo.Record) error) error {
	return m.runProcessor(ctx, pollloop.ProcessAtomically, fn)
}

// runProcessor runs the module and calls fn for each record, until ctx ends or a call fails.
func (m *Module) runProcessor(ctx context.Context, kind pollloop.Kind, fn func(*kgo.Record) error) error {
	if fn == nil {
		return fmt.Errorf("persistence: %v: a function is required", kind)
	}
	if wrap := m.cfg.extension.WrapProcess; wrap != nil {
		fn = wrap(fn, kind.String())
	}

	processor := &pollloop.Processor{
		Kind:    kind,
		Func:    fn,
		Context: ctx,
		Slots:   slots.NewSharedPool(m.cfg.maxCalls, "MaxConcurrentCalls", m.assigned.Len),
		Fail:    m.fail,
		Log:     m.cfg.logger.With("group", m.cfg.user.Group),

		OnRepeat: func(topic string, partition int32, offset int64) {
			m.cfg.trace.CallRepeated(RepeatInfo{Topic: topic, Partition: partition, Offset: offset})
		},
		PastUntil:    m.cfg.pastUntil,
		MemoryBudget: m.cfg.budget.Bytes,
	}
	err := m.setHandler(kind, func(ctx context.Context, p *Partition) error { return processor.Serve(ctx, p.forProcessor()) })
	if err != nil {
		return err
	}
	processor.Ticks = m.ticks
	processor.Declarations = m.declared
	m.applyTickHooks(processor)
	m.loop.NoteContextUse()
	err = m.run(ctx)

	// The module only logs a failure that comes after its shutdown has begun.
	if failure := processor.Failure(); failure != nil && !isRepeated(failure, err) {
		err = errors.Join(failure, err)
	}

	waitCtx, cancel := m.stopDeadline.ForCleanup()
	defer cancel()
	err = errors.Join(err, processor.AwaitCalls(waitCtx))
	m.logStop(err)
	return err
}

func (p *Partition) forProcessor() pollloop.Partition {
	return pollloop.Partition{
		Tracker:          p.tracker,
		Poll:             p.pollForCalls,
		Account:          p.openAccount(),
		Assigned:         p.m.assigned.Len(),
		Watchdog:         p.watchdog,
		Metadata:         p.flowFields,
		ReportOutcome:    partitionHooks{p}.ReportOutcome,
		HandlerAllowance: p.m.watchdog.HandlerAllowance(),
		TickStart:        pollloop.TickStart{Clock: p.flowFields.Ticks(), Earliest: p.flowFields.Timers().At, AppliedEnds: p.appliedEnds},
	}
}

// applyAtomically is addToCall, with the errors that Write and Apply document.
func (p *Partition) applyAtomically(ctx context.Context, snapshots []Snapshot, outputs []*kgo.Record, events []context.Context) error {
	if err := p.addToCall(ctx, snapshots, outputs, events); err != nil {
		return p.markIfReleased(p.writeError(err))
	}
	return nil
}

// addToCall implements all write methods under an atomic loop. It validates the write immediately, so that the
// function can handle a refusal.
func (p *Partition) addToCall(ctx context.Context, snapshots []Snapshot, outputs []*kgo.Record, events []context.Context) error {
	var first *pollloop.SnapshotOrigin
	if len(snapshots) > 0 {
		first = &snapshots[0].origin
	}
	call, err := p.tracker.LockCallOf(ctx, first)
	if err != nil {
		return err
	}
	defer call.Unlock()

	for i := range snapshots {
		s := &snapshots[i]
		if err := call.Prepare(s.Key, s.Value, s.Headers, &s.origin); err != nil {
			return err
		}
	}
	return call.Add(ctx, outputs, events)
}

// Scan yields the partition's states whose keys begin with prefix, in the order of their bytes. A nil prefix selects all states,
// except the values of a [State]. It corresponds to all and prefixScan in Kafka Streams:
//
//	for state, err := range module.Scan(record.Context, []byte("cart/ann/")) {
//		if err != nil {
//			return err
//		}
//		// use state.Key and state.Value
//	}
//
// ctx is the Context of a running call or tick of [Module.ProcessSequentially]. The other loops cannot scan. Outside the loop,
// use [Partition.Page].
//
// Each result is what [Module.Recover] would return at that moment, and the caller owns its bytes. The loop's body may write and
// delete any state, and the scan later yields a new key if that is above the current one. Scan blocks and fails as Recover does.
// An error is the last result.
//
// A scan costs about one Recover for each result. Without a [LocalStore], an ownership's first scan builds an index of the
// partition's keys, which takes about 60 bytes for each key.
func (m *Module) Scan(ctx context.Context, prefix []byte) iter.Seq2[Snapshot, error] {
	copied := string(prefix) // the program may reuse the bytes before the scan begins
	return func(yield func(Snapshot, error) bool) {
		p, err := m.ownershipOf(ctx)
		if err == nil {
			err = p.scan(ctx, copied, yield)
		}
		if err != nil {
			yield(Snapshot{SourceOffset: offsets.NoPosition}, fmt.Errorf("persistence: Scan: %w", err))
		}
	}
}

func (p *Partition) scan(ctx context.Context, prefix string, yield func(Snapshot, error) bool) error {
	if p.m.cfg.stateless {
		return ErrStateless
	}

	err := p.tracker.Scan(ctx, prefix, func(s *pollloop.Snapshot) bool {
		var state Snapshot
		state.copyFrom(s)
		return yield(state, nil)
	})
	return p.markIfReleased(err)
}

// OnTick makes [Module.ProcessSequentially] call fn for each partition, between two records, whenever the partition's time reaches
// a multiple of every. It corresponds to schedule in Kafka Streams. Multiples count from 1970 in UTC, so a daily tick comes at
// midnight UTC. every must be a whole number of milliseconds.
//
// For a timeout or a TTL of each key, use the deadlines of a [State] instead. They cost nothing while a key is idle.
//
// Call OnTick before ProcessSequentially, once for each tick. Ticks of the same time run in the order of these calls, so
// keep that order from one deploy to the next. With several inputs, [MergeWait] must not be 0. If an argument is invalid,
// or the module runs another loop, that loop returns an error. A call after the start stops the module.
//
// fn receives a record that has only a Context, a Topic, a Partition, and the multiple as its Timestamp. Use it like an input record
// with [Module.Scan], [Module.Recover], [Module.Write], [Module.Emit] and [Snapshot.Update]. If fn returns nil, everything that it has
// written commits exactly once. An error, a panic or a hang has the same effect as in the call for a record.
//
// # The partition's time
//
// Compare deadlines with the tick's Timestamp, not with time.Now. The results are then the same on a backlog as under live traffic,
// because the partition's time advances only in these ways:
//
//   - To the timestamp of the next record, unless the two following records lie between the partition's time and the tick. So
//     one fast clock among right ones starts no tick. A timestamp is also ignored if it is more than a second in the future,
//     and while the records of another input wait behind such a timestamp or behind an open transaction; see [MergeWait].
//   - To a time of the wall clock, once all records are processed that were written by then. Ticks are thus prompt on a quiet topic,
//     but wait during an outage and behind an open transaction. [PartitionHealth].Tick reports the wait.
//
// If the time passes several multiples at once, as after downtime without records, only the last gets a tick.
//
// The time is committed with the offsets and the states, so it survives an offset reset unless the service has no state. At the first start
// with ticks, it begins at the timestamp of the first waiting record, or else at the wall clock, and the first tick is the next multiple.
// A tick that writes nothing costs no transaction, and may be repeated after a crash. After an owner without ticks, as in a rollback,
// the time also begins again, but it never goes back.
//
// # Large and slow ticks
//
// A tick's writes commit in one transaction, which may be as large as [MemoryBudget]. Each state counts with 200 bytes more than its size,
// so the default allows about a million small states. A larger tick fails before anything commits, unless it is a sweep.
//
// A sweep writes only in the body of a scan, and deletes each scanned state for which it writes. It stores no state that the scan has passed, and
// afterwards neither reads a state nor scans that prefix again. A sweep can have any size. Beyond half of [MaxBytesPerTransaction], fn is called twice:
// a rehearsal drops its writes, and the second call commits them in parts. After an interruption, the next owner repeats the tick for the
// remaining states, unless its ticks have other intervals. So the body of such a scan must not depend on variables that it has
// changed for earlier states.
//
// No tick is left out because it is slow. The partition falls behind instead, which its lag and [PartitionHealth].Tick show.
func (m *Module) OnTick(every time.Duration, fn func(tick *kgo.Record) error) {
	m.declare("OnTick", func() error {
		switch {
		case fn == nil:
			return errors.New("a function is required")
		case every <= 0 || every%time.Millisecond != 0:
			return fmt.Errorf("the interval is %v, but must be a whole number of milliseconds and at least 1ms, such as time.Minute", every)
		}
		m.ticks = append(m.ticks, pollloop.Tick{Every: every, Func: fn})
		return nil
	})
}

// declare runs add for a method that must be called before the loop starts. The loop then returns the error of add.
func (m *Module) declare(method string, add func() error) {
	m.mu.Lock()
	defer m.mu.Unlock()

	if m.mu.handler != nil {
		m.fail(fmt.Errorf("persistence: %s was called after the module had started; call it once, before ProcessSequentially", method))
	} else if err := add(); err != nil {
		m.mu.declarationErr = errors.Join(m.mu.declarationErr, fmt.Errorf("persistence: %s: %w", method, err))
	}
}

// checkDeclarationsLocked returns an error if the ticks or the named states keep a loop from starting.
func (m *Module) checkDeclarationsLocked(kind pollloop.Kind) error {
	isSequential := kind == pollloop.ProcessSequentially
	switch {
	case len(m.ticks) > 0 && !isSequential:
		return fmt.Errorf("persistence: %v: OnTick works only with ProcessSequentially; use that loop, or a flow with timers", kind)
	case m.declared.HasDeadlines() && !isSequential:
		return fmt.Errorf("persistence: %v: OnExpiry works only with ProcessSequentially; use that loop, or a flow with timers", kind)
	case !m.declared.IsEmpty() && !kind.IsAtomic():
		return fmt.Errorf("persistence: %v: State and DropState work only with ProcessSequentially and ProcessAtomically", kind)
	case !m.declared.IsEmpty() && m.cfg.stateless:
		return fmt.Errorf("persistence: State: %w", ErrStateless)
	case (len(m.ticks) > 0 || m.declared.HasDeadlines()) && len(m.cfg.user.Topics) > 1 && m.cfg.mergeWait == 0:
		return errors.New("persistence: OnTick or OnExpiry with several inputs needs a MergeWait above 0s, because the records " +
			"of a backlog would otherwise not be in the order of their times; remove MergeWait(0)")
	}
	return m.mu.declarationErr
}

// applyTickHooks lets package persistencetest observe and control the processor's ticks and expiries.
func (m *Module) applyTickHooks(processor *pollloop.Processor) {
	if observe := m.cfg.tickObserver; observe != nil && (len(processor.Ticks) > 0 || processor.HasDeadlines()) {
		observe(m)
	}
	if clock := m.cfg.extension.TickClock; clock != nil {
		processor.AwaitTime = clock.Await
		processor.PastUntil = clock.PastUntil
	}
	if wrap := m.cfg.extension.WrapTick; wrap != nil {
		for i, tick := range processor.Ticks {
			processor.Ticks[i].Func = wrap(tick.Func, i)
		}
	}
	if wrap := m.cfg.extension.WrapExpiry; wrap != nil {
		for _, s := range processor.States {
			if s.Expire != nil {
				s.Expire = wrap(s.Expire, s.Name)
			}
		}
	}
}

// DeadLetter finishes a record that cannot be processed, by writing a copy of it to topic. The copy has headers with the
// record's origin and the text of cause, so that "fencectl redrive" can replay it. The topic must exist, and must not be an input.
// Do not use a compacted topic, which keeps only one dead letter for each key and refuses those without a key.
//
//	var order Order
//	if err := json.Unmarshal(record.Value, &order); err != nil {
//		return module.DeadLetter(record, "orders-dead", err)
//	}
//
// Under [Module.ProcessSequentially] and [Module.ProcessAtomically], the dead letter replaces all that the call has written,
// and a later write of the call fails. If a stop or a revocation has begun before DeadLetter is called, it may have caused the
// failure. The call then commits nothing, and the partition's next owner tries the record again. So to stop the loop after a bad
// record, call DeadLetter first.
//
// Under [Module.Run], call DeadLetter instead of any write for the record, and instead of [Partition.Done]. It queues the letter
// and does not wait for the commit. If an earlier record is still unfinished, a crash can repeat the letter.
// DeadLetter also works during a stop or a revocation, so do not pass it their errors.
// [DeadLetterLimit] does not apply under Run.
//
// The origin is the position and the timestamp with which the record was polled, even if you have changed its Topic to pass it on.
// The key, value and headers are copied as they are now, and a replay repeats them, so leave them as you have received them.
// If the copy is too large, it omits the headers and the value, and then the key. A replay then reads them from the input.
func (m *Module) DeadLetter(record *kgo.Record, topic string, cause error) error {
	switch {
	case record == nil || topic == "" || cause == nil:
		return errors.New("persistence: DeadLetter: a record, a topic and a cause are required")
	case m.topics.Consumes(topic):
		return fmt.Errorf("persistence: DeadLetter: %s is an input, so the record would fail again and again; use another topic", topic)
	}

	p, err := m.ownershipOf(record.Context)
	if p == nil {
		return fmt.Errorf("persistence: DeadLetter: %w", err)
	}
	if err == nil {
		err = p.submitLargestLetter(record, topic, cause)
	}
	if err != nil {
		return &SubmitError{Topic: record.Topic, Partition: record.Partition, Offset: record.Offset, Err: p.markIfReleased(p.writeError(err))}
	}
	return nil
}

// submitLargestLetter submits the most complete dead letter of a record that is not too large.
func (p *Partition) submitLargestLetter(record *kgo.Record, topic string, cause error) (err error) {
	for omitted := range len(omissions) {
		letter := newDeadLetter(record, topic, cause, omitted)
		err = p.submitDeadLetter(record, letter, cause)
		if !errors.Is(err, ErrRecordTooLarge) {
			break
		}
	}
	return err
}

// omissions lists what a dead letter leaves out of its record, from the complete copy to the smallest.
var omissions = [...]string{"", "headers,value", "headers,value,key"}

// newDeadLetter returns the dead letter of a record, with which it shares bytes. omitted is an index in omissions.
func newDeadLetter(record *kgo.Record, topic string, cause error, omitted int) *kgo.Record {
	letter := &kgo.Record{Topic: topic, Context: record.Context}
	if omitted < len(omissions)-1 {
		letter.Key = record.Key
	}
	if omitted == 0 {
		letter.Value = record.Value
		letter.Headers = format.OwnHeaders(record)
	}

	message := cause.Error()
	message = strings.ToValidUTF8(message[:min(len(message), format.MaxExceptionMessage)], "")

	letter.Headers = format.AppendOriginalHeaders(letter.Headers, consumer.Origin(record))
	letter.Headers = append(letter.Headers, kgo.RecordHeader{Key: format.ExceptionMessage, Value: []byte(message)})
	// This header tells fencectl redrive that the letter's timestamp is the time of the failure.
	letter.Headers = append(letter.Headers, kgo.RecordHeader{Key: format.DeadLetterAttempts, Value: []byte("1")})
	if omitted > 0 {
		letter.Headers = append(letter.Headers, kgo.RecordHeader{Key: format.DeadLetterOmitted, Value: []byte(omissions[omitted])})
	}
	return letter
}

// submitDeadLetter makes letter the effect of a polled record.
func (p *Partition) submitDeadLetter(record, letter *kgo.Record, cause error) error {
	if !p.tracker.Kind.IsAtomic() {
		return p.tracker.SubmitDeadLetter(record, letter)
	}

	call, err := p.tracker.LockCallOf(record.Context, nil)
	if err != nil {
		return err
	}
	defer call.Unlock()
	return call.ReplaceWithDeadLetter(record.Context, letter, cause)
}
