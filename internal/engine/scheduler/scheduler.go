package scheduler

import (
	"cmp"
	"time"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/engine/limits"
)

// Scheduler keeps the work of one ownership between its poll and its commit. It is not safe for concurrent use: its caller holds one
// lock for it and for all of its parts. Each part has one job, and the scheduler's own methods are the steps that span several.
type Scheduler struct {
	Config
	spec      *call.Spec
	eventTime bool // the events' timestamps drive the clock

	inbox         inbox
	running       runningCalls
	overdue       overdueKeys
	buffer        writeBuffer
	encodings     encodings
	loader        loader
	offset        inputOffset
	order         outputOrder
	rejections    rejections
	isolation     isolation
	Queries       Queries
	tick          tickState
	timerProgress timerProgress
	deletions     passingDeletions
	hold          timerHold
	savedClock    savedTimerClock

	lastWasTimer bool        // the latest call was a timer's, so under the wall clock an event goes next
	timerClock   int64       // the clock of the recovered timers when Next last chose a call
	obstacle     *stall.Wait // why the last call that was chosen could not begin
	releaseBy    time.Time   // zero until the partition is being released
	stopped      bool        // no call begins any more, and the queued events are left to the next owner
	err          error       // ends the flow; once it is set, nothing more is collected

	maxKeys        int   // the last result of Config.MaxKeys
	committing     bool  // changes were collected, and are neither committed nor rolled back
	isSendingPages bool  // see holdForPages
	flushUntil     int64 // the changes created up to this position are due, whatever Spec.Persist says; -1 for none
}

// Config connects a scheduler to its surroundings. The functions must not block or call the scheduler.
type Config struct {
	Env   *call.Env
	Store *keystate.Store
	Cache Cache // nil without a local store

	// Charge reports the memory of the uncommitted results, and returns its limit, which must be positive. It may be nil.
	Charge func(bytes int) (limit int)
	// MaxKeys returns the approximate limit on the keys of a transaction, which must be positive. It is called after each commit.
	// If it is nil, the limit is limits.MaxKeysPerCommit.
	MaxKeys func() int

	Recycle        func([]call.Task) // takes back a slice that Scheduler.Offer was given, once it is cleared
	OnFlush        func()            // is called when a query begins to wait, or has made a change due
	KeepsCommitted func() bool       // reports whether Queries.LastCommitted is in use
}

func New(config Config) *Scheduler {
	if config.Cache == nil {
		config.Cache = allInMemory{}
	}

	inputs := config.Store.Inputs.All
	sched := &Scheduler{
		Config:     config,
		spec:       config.Env.Spec,
		eventTime:  config.Env.Spec.Time.Clock().FollowsEvents(),
		inbox:      newInbox(len(inputs), config.Recycle),
		running:    runningCalls{concurrent: make(map[*keystate.Entry]*ScheduledCall)},
		overdue:    overdueKeys{timers: &config.Store.Timers},
		buffer:     newWriteBuffer(config.Charge),
		encodings:  newEncodings(config.Env.Spec, config.Store),
		loader:     loader{cache: config.Cache, store: config.Store},
		rejections: newRejections(),
		flushUntil: -1,
		offset:     inputOffset{firstPosition: config.Store.Inputs.FirstPosition(), committed: -1, through: keystate.Position{Offset: -1}},
	}
	sched.buffer.allocator = newChangeAllocator(sched.spec.Persist)
	sched.order = newOutputOrder(&sched.running)
	sched.isolation = isolation{
		rejections: &sched.rejections,
		buffer:     &sched.buffer,
		running:    &sched.running,
		order:      &sched.order,
		store:      config.Store,
	}
	sched.deletions = passingDeletions{
		running:   &sched.running,
		inbox:     &sched.inbox,
		store:     config.Store,
		hasLedger: sched.spec.HasLedger,
		limit:     maxPassingDeletions,
		byCall:    make(map[*ScheduledCall]int),
	}
	sched.Queries = Queries{scheduler: sched, committedOffset: inputs[0].Resume}
	sched.updateMaxKeys()
	return sched
}

func (sched *Scheduler) updateMaxKeys() {
	sched.maxKeys = limits.MaxKeysPerCommit
	if sched.MaxKeys != nil {
		sched.maxKeys = sched.MaxKeys()
	}
}

// Offer queues the events of a poll, and takes ownership of the slice. Timers are due up to clock. last is the position of
// the poll's last record, which need not be an event.
func (sched *Scheduler) Offer(events []call.Task, clock int64, last keystate.Position) {
	sched.inbox.put(events, clock, last)
}

// AttachEvent gives a running call the event that it is about to fold. With Spec.InOrder, an event waits in its key's collections, and
// its fold begins as the call of a timer. Only that call reads the event, so the scheduler learns of it here; see call.Host.
func (sched *Scheduler) AttachEvent(s *ScheduledCall, t *call.Task) {
	s.Task = t
	s.Clock = t.OrderTime
	s.sourceSum = 0 // unlike a timer, the event is identified by its callID alone
	s.Cause = sched.rejections.takeCause(waitingCallID(s.Key, t), s.Clock, 0)
}

// markLatestConcurrent prepares the latest call, if it is still running, for later ones to pass it. Most calls end before that is needed.
func (sched *Scheduler) markLatestConcurrent() {
	s := sched.running.markLatestConcurrent()
	if s == nil {
		return
	}

	if s.isNew && s.Key != "" {
		sched.Store.Put(s.Key, s.Entry) // so that later events of the key find it busy
	}
	sched.Store.Timers.Remove(&s.Entry.Scheduled) // the timers of a busy key must not fire; Finish puts them back
}

// GiveUpOn stops waiting for a stuck call. It then blocks only its key, ticks and the committed offset, up to maxPassingDeletions.
func (sched *Scheduler) GiveUpOn(s *ScheduledCall) {
	sched.markLatestConcurrent()
	sched.running.markStuck(s)
	if sched.eventTime {
		sched.order.bypass(s)
	}
}

// Finish stores the result of a call that has run, and frees its key. s must not be used afterwards. An error ends the flow.
func (sched *Scheduler) Finish(s *ScheduledCall) error {
	sched.running.remove(s)
	sched.deletions.callEnded(s)
	if err := sched.applyOutcomes(s); err != nil {
		sched.Fail(err)
		return err
	}
	sched.lastWasTimer = !s.isEvent()

	// The key's timers and events can be chosen again.
	if s.concurrent || s.wasOverdue { // both have taken the key out of the timer index
		sched.Store.Timers.Add(&s.Entry.Scheduled)
	}
	sched.inbox.unpark(s.Key)

	// Outputs, a tick, a write or a query may have waited for the call.
	if sched.eventTime {
		sched.keepOutputOrder(s)
	}
	sched.tick.callEnded(s)
	sched.Queries.afterCall(s.Key, s.Entry)
	sched.takeDeferredWrite(s.change)
	sched.Queries.retry()

	sched.running.recycle(s)
	return nil
}

// applyOutcome stores, discards or requeues the work of a call that has ended. It returns the call's fatal error.
func (sched *Scheduler) applyOutcome(s *ScheduledCall) error {
	e := s.Entry
	if s.Version > sched.spec.Codec.Version() && e.State != nil {
		sched.Store.SetNewerVersion(e, s.Version) // decoding has dropped the version from the entry
	}
	if s.isEvent() && s.Key != "" { // an event without a key is unfinished until its dead letter is committed
		sched.inbox.finish(s.event.Bytes)
		sched.buffer.noteFolded(s.event.Bytes)
	}
	if len(s.event.KeyBatch) > 0 {
		sched.inbox.endKeyBatch(s)
	}

	switch {
	case s.rejected != nil:
		sched.revertAfterCall(s)
		return nil
	case s.FatalErr != nil:
		return s.FatalErr
	case s.Outcome == call.Interrupted:
		// The next owner repeats the call. A later event must not move the key's source offset past this one, which returns
		// to the inbox to hold the committed offset back.
		sched.stopped = true
		if s.isEvent() {
			sched.replay(s.Key, []call.Task{s.event}, s.timerClock)
		}
	case s.Outcome == call.Split:
		sched.inbox.splitKeyBatch(s)
	case s.Outcome == call.Standalone: // the event's key is missing or cannot be written, so no change can hold its dead letter
		sched.buffer.addDeadLetter(newDeadLetter(s))
	case s.Outcome == call.Skipped:
		sched.skip(s)
	default:
		if s.isEvent() {
			sched.advanceSource(s)
		}
		sched.storeResult(s)
		return nil
	}

	// The call has stored no result, so no write follows that would free an entry which exists only to mark its key as busy.
	onlyMarksBusyKey := s.isNew && s.concurrent
	if onlyMarksBusyKey && sched.Store.IsBlank(e) {
		sched.Store.Delete(s.Key)
	}
	return nil
}

// revertAfterCall completes a rollback that had to wait for a call. The brokers have rejected the state that the call started
// from, so neither its result nor its failure counts, and its event is replayed with the earlier ones.
func (sched *Scheduler) revertAfterCall(s *ScheduledCall) {
	s.change = s.rejected
	if s.isEvent() {
		s.Cause = nil
		sched.buffer.logUnbufferedCall(s)
	}
	sched.revert(s.change)
}

// skip records an event without an effect, so that a replay does not fold it into a later state. With one input, a key that has
// no entry needs none for that: its first snapshot comes from a later event, whose offset covers this one.
func (sched *Scheduler) skip(s *ScheduledCall) {
	switch {
	case !s.isNew:
		sched.advanceSource(s)
		sched.buffer.holdOffsetAtSkip(s)
		sched.buffer.logUnbufferedCall(s)
		sched.rejections.countCall(s)
	case sched.Store.Inputs.MultiInput() && !sched.spec.HasLedger:
		// After a takeover, an event of another input could create the key before this event is replayed.
		sched.advanceSource(s)
		sched.Store.AddTombstone(s.Key, sched.inbox.lastPosition())
	}
}

// advanceSource records that a key contains the event of its call.
func (sched *Scheduler) advanceSource(s *ScheduledCall) {
	if s.isNew && !s.concurrent { // otherwise the store has the entry already
		sched.Store.Put(s.Key, s.Entry)
	}
	if !sched.spec.HasLedger { // a ledger records the settled events in place of source offsets
		sched.Store.AdvanceSource(s.Entry, s.event.Source)
		sched.Cache.Advanced(s.Entry)
	}
}

// storeResult gives a key the timers and collections of its call, and adds the call to its pending change. It
// logs the call if a rollback may need it, and makes the change due if Spec.Persist says so.
func (sched *Scheduler) storeResult(s *ScheduledCall) {
	e := s.Entry
	if s.Collections != s.Before.Collections {
		sched.Store.SetCollections(e, s.Collections)
	}
	if s.SetsTimers {
		overflows := sched.hold.isActive && (timer.Overflows(s.Before.Collections) || timer.Overflows(s.Collections))
		sched.Store.Timers.UpdateByCall(s.Key, &e.Scheduled, s.Timers, overflows)
	}
	sched.Store.UpdateLen(e)
	if !s.ReadOnly() {
		version := s.Version
		if s.Encoded.Data != nil {
			version = s.Encoded.Version
		}
		if version <= sched.spec.Codec.Version() {
			version = 0 // the store remembers only versions above the codec's own
		}
		sched.Store.SetNewerVersion(e, version)
	}

	beginsChange := s.change == nil
	ch := sched.buffer.addCall(s, sched.inbox.lastPosition())
	isolated := sched.rejections.isIsolated(s.Key) // each call of such a key commits alone, to find the one that is rejected
	if sched.Env.RollbackEnabled {
		sched.buffer.logIfUndoable(s, beginsChange, isolated || sched.tick.undoable)
	}
	if isolated || sched.spec.Persist.ShouldFlush(ch.callCount, len(s.Outputs)) {
		sched.buffer.requestFlush(ch)
	}

	if sched.eventTime {
		sched.recordEventTimeResult(s)
	}
	sched.Cache.Changed(e, ch.encoded)
	sched.rejections.countCall(s)
}

// Fail stops all further calls, commits and queries. The failed event must be replayed, and its key may be partly modified.
func (sched *Scheduler) Fail(err error) {
	sched.err = cmp.Or(sched.err, err)
	sched.stopped = true
	sched.Queries.Close()
}

// Stop lets no further call begin.
func (sched *Scheduler) Stop() { sched.stopped = true }
