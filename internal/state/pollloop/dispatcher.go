package pollloop

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/slots"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/conflict"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/perkey"
)

const (
	// recordsPerPoll limits by how many records a partition can exceed its share of the memory budget.
	recordsPerPoll = 256
	// recordMemory estimates the memory of a polled record and its bookkeeping, without its key, value and headers.
	recordMemory = 640
	// drainShare is the part of RevokeTimeout in which calls still start after a release has begun. The rest is for those
	// calls and for the last commit.
	drainShare = 4
)

// dispatcher runs the calls of one ownership.
//
// A worker holds one of the member's slots for each call. Before it calls, it starts the next worker if another record is ready.
// So there are as many workers as calls that block, and at most one more, which waits for a slot.
type dispatcher struct {
	Partition
	processor *Processor
	slots     *slots.Slots
	waits     stall.Waits
	inherited map[string]*Call // the running calls of the partition's earlier ownerships, by key; read-only
	changed   chan struct{}    // signaled when a call has returned, if that concerns poll or drain
	conflicts conflict.Detector

	mu          sync.Mutex
	queue       perkey.Queue
	lastOffsets []int64 // for each input, the offset up to which all records have been queued or skipped
	listBits    int64   // the most room that those records can take in a progress list; the scale of the queue's span
	charged     int     // the size of queue that Account knows
	isFull      bool    // polling is paused
	isDraining  bool
	isAbandoned bool // Serve has returned
	hasStarter  bool // a worker is about to take a slot, or waits for one
	workers     int

	unfinishedWriters map[format.WriterID]struct{} // the unfinished records that a WritersHeader of this ownership names
	spanWaiters       int                          // the calls that are blocked in requireListing
	hasExtraWorker    bool                         // see addExtraWorkerLocked
	oldestHasWritten  bool                         // see hotKeySample.hasWritten
}

func newDispatcher(p *Processor, partition Partition, inherited []*Call) *dispatcher {
	d := &dispatcher{Partition: partition, processor: p, slots: p.Slots.Join(partition.Assigned), changed: make(chan struct{}, 1)}

	d.unfinishedWriters = make(map[format.WriterID]struct{})
	for _, in := range d.Tracker.own.Inputs.All {
		d.lastOffsets = append(d.lastOffsets, in.ResumePosition().Offset-1)
	}

	d.inherited = make(map[string]*Call, len(inherited))
	for _, call := range inherited {
		// A later call of the key has only waited for the first, and ends with its ownership.
		if call.key != "" && d.inherited[call.key] == nil {
			d.inherited[call.key] = call
		}
	}

	d.Watchdog.Watch(d.oldestCall, nil)
	d.Watchdog.ReportWaits(func() stall.Flow {
		return stall.Flow{Waits: d.waits.List(d.HandlerAllowance, d.slots.Wait(&d.waits, d.HandlerAllowance))}
	})
	return d
}

// poll queues the partition's records until its release begins, or polling or the recovery fails.
func (d *dispatcher) poll(ctx context.Context) error {
	records, err := d.pollBegun(ctx)
	begun := d.Tracker.begunByKey(records)

	for err == nil {
		// Calls that wait for a long recovery would keep their slots from the other partitions.
		if err := d.Tracker.awaitRecovery(ctx); err != nil {
			return err
		}
		d.add(records, begun)
		begun = nil

		d.awaitRoom()
		records, err = d.Poll(ctx, recordsPerPoll)
	}
	return err
}

// awaitRoom blocks while the queue has its share of the memory budget, unless the release has begun.
func (d *dispatcher) awaitRoom() {
	defer d.waits.Polling.Store(nil)

	for !d.hasRoom() {
		d.waits.Polling.Store(stall.WaitMemberLoad)
		select {
		case <-d.changed:
		case <-d.Tracker.own.TakeoverCtx.Done():
			return
		}
	}
}

func (d *dispatcher) hasRoom() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return !d.isFull
}

// chargeLocked reports the queue's size to the memory budget.
func (d *dispatcher) chargeLocked() {
	d.charged = d.queue.Bytes()
	limit := d.Account.Set(d.charged)
	d.isFull = d.charged >= limit
	d.queue.MaxResultBytes = limit
}

// add queues polled records, and skips the records that an earlier owner has finished. A record in begun, which is indexed by key,
// is moved ahead of the other records of its key.
func (d *dispatcher) add(records []*kgo.Record, begun map[string]*kgo.Record) {
	t := d.Tracker
	d.mu.Lock()
	defer d.mu.Unlock()

	var moved map[*kgo.Record]bool
	if len(begun) > 0 {
		moved = make(map[*kgo.Record]bool)
	}

	for _, r := range records {
		polled := consumer.PolledFrom(r.Context)
		input, events := polled.Range()
		bits := int64(format.RunBits(events.To.Offset - events.From))

		if t.inheritedStatus(polled) == format.RecordFinished {
			t.finish(polled)
		} else {
			if first := begun[string(r.Key)]; first != nil && !moved[first] {
				d.queueLocked(first, bits)
				moved[first] = true
			}
			if !moved[r] {
				d.queueLocked(r, bits)
			}
		}

		d.lastOffsets[input] = r.Offset
		d.listBits += bits
	}

	d.chargeLocked()
	d.addWorkerLocked()
}

// queueLocked adds the call for a record to the queue. bits is the most room that the record can take in a progress list.
func (d *dispatcher) queueLocked(r *kgo.Record, bits int64) {
	call := &Call{dispatcher: d, record: r, polled: consumer.PolledFrom(r.Context)}
	call.task = perkey.Task{Value: call, SpanStart: d.listBits, SpanEnd: d.listBits + bits}
	call.key = string(r.Key) // a copy, because the function may change its record
	call.wasBegun = d.Tracker.inheritedStatus(call.polled) == format.RecordBegun
	call.earlierOffsets = append(call.oneOffset[:0], d.lastOffsets...)

	call.writerID = format.WriterOfKey(r.Key)
	if len(r.Key) == 0 {
		call.writerID = format.WriterOfRecord(r.Topic, r.Offset)
	}

	d.queue.Add(&call.task, call.key, recordMemory+2*len(r.Key)+len(r.Value)+wire.HeaderSize(r.Headers))
}

// addWorkerLocked starts a worker if a record is ready, unless another one still waits for a slot.
func (d *dispatcher) addWorkerLocked() {
	d.addExtraWorkerLocked()
	if d.hasStarter || !d.queue.CanStart() {
		return
	}
	d.hasStarter = true
	d.workers++
	d.processor.workers.start(d)
}

// work runs calls for as long as it finds both a slot and a record.
func (d *dispatcher) work() {
	defer d.removeWorker()

	for call := d.awaitCall(); call != nil; {
		d.runCall(call, d.slots.Release) // another partition may be waiting for the slot
		call = d.nextCall()
	}
}

// runCall runs a call that has started, and acts on its result. It then calls release, even if the function has ended the goroutine.
func (d *dispatcher) runCall(call *Call, release func()) {
	defer release()

	var err error
	wait.OnGoexit(func() { err = call.run() }, func() { d.endCall(call, wait.ErrExited) })
	d.endCall(call, err)
}

// awaitCall waits for a slot on behalf of the partition, and starts a call with it. It returns nil if there is none.
func (d *dispatcher) awaitCall() *Call {
	own := d.Tracker.own
	hasSlot := d.slots.TryTake()
	if !hasSlot {
		own.ActiveCalls.Add(1) // the watchdog must blame the calls that have the slots, not this partition
		hasSlot = d.slots.Take(own.Ctx, nil, &d.waits)
		own.ActiveCalls.Add(-1)
		own.MarkProgress()
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	d.hasStarter = false
	if !hasSlot {
		return nil // the ownership has ended
	}
	return d.startCallLocked()
}

// nextCall starts a call if a record is ready and a slot is free. Otherwise it leaves the waiting to another worker, and
// returns nil.
func (d *dispatcher) nextCall() *Call {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.queue.CanStart() && d.slots.TryTake() {
		return d.startCallLocked()
	}
	d.addWorkerLocked()
	return nil
}

// startCallLocked returns the next call for a worker that has a slot. If there is none, it releases the slot.
func (d *dispatcher) startCallLocked() *Call {
	call := d.takeCallLocked()
	if call == nil {
		d.slots.Release()
		return nil
	}
	d.addWorkerLocked()
	return call
}

// takeCallLocked marks the next call as started and returns it, or returns nil if no call may start.
func (d *dispatcher) takeCallLocked() *Call {
	if d.processor.Failure() != nil || d.Tracker.own.CheckCallable() != nil {
		d.queue.Stop()
		wait.Notify(d.changed)
	}

	task := d.queue.Start()
	if task == nil {
		return nil
	}

	call := task.Value.(*Call)
	call.since = time.Now() // no other goroutine uses the call yet
	call.isListed = d.queue.MaxSpan > 0
	return call
}

// endCall acts on the result of a call.
func (d *dispatcher) endCall(call *Call, err error) {
	if err != nil {
		d.reportError(call, err)
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	if call.hasWritten.Load() && d.queue.IsOldest(&call.task) {
		d.oldestHasWritten = true
	}

	switch {
	case err != nil:
		// The record stays unfinished, so no later one of its key may be written.
		d.queue.Abort(&call.task)
	case call.held != nil:
		d.queue.Hold(&call.task)
	default:
		d.finishLocked(call)
	}
	if call.returned != nil {
		close(call.returned)
	}
	d.submitDueLocked()

	// The budget is shared, so it learns of the queue's size in steps.
	if size := d.queue.Bytes(); size <= d.charged/8*7 || size >= d.charged/8*9 {
		d.chargeLocked()
		wait.Notify(d.changed)

		// In a backlog, the commit of submitted batches waits for more records, so the poll must not wait for that commit.
		d.Tracker.Outstanding.NoteExempt()
	}
	if d.isDraining {
		wait.Notify(d.changed)
	}
}

func (d *dispatcher) finishLocked(call *Call) {
	d.queue.Finish(&call.task)
	delete(d.unfinishedWriters, call.writerID)
}

// reportError ends the module, unless err only says that the record is left to the partition's next owner.
func (d *dispatcher) reportError(call *Call, err error) {
	own := d.Tracker.own
	_, isPanic := errors.AsType[*usercode.PanicError](err)
	isNotOwned := errors.Is(err, errdefs.ErrNotOwned)
	reason := own.ReleaseReason()
	isAboutRelease := reason != nil && (isNotOwned || errors.Is(err, reason))

	switch {
	case isPanic: // a panic is a bug, whatever has happened to the partition
	case own.Ctx.Err() != nil: // the record's context has ended, which can cause any error
		return
	case isAboutRelease, d.processor.isStopError(err):
		return
	case isNotOwned:
		// Dropping the record would stall its partition.
		err = fmt.Errorf("the error is about another ownership, because the record's partition is still owned; use the record's own Context: %w", err)
	}
	d.processor.fail(fmt.Errorf("persistence: Process: %v failed: %w", call, err))
}

// submitDueLocked submits the held batches whose records are now the oldest.
func (d *dispatcher) submitDueLocked() {
	for task := d.queue.Due(); task != nil; task = d.queue.Due() {
		if err := task.Value.(*Call).submitHeldLocked(); err != nil {
			d.queue.Stop() // the ownership accepts no more writes
			return
		}
		d.finishLocked(task.Value.(*Call))
	}
}

// drain waits for the calls of a partition that is being released, or until its ownership ends. For a while it also starts the
// calls that others have overtaken, because an owner without the progress list would receive those others again.
func (d *dispatcher) drain(ctx context.Context) {
	d.mu.Lock()
	d.isDraining = true
	d.queue.Drain()
	if d.Tracker.own.ReleaseReason() == nil { // polling has failed, which ends the module
		d.queue.Stop()
	}
	d.mu.Unlock()

	lastStart := time.After(d.Tracker.cfg.RevokeTimeout / drainShare)
	for !d.isIdle() {
		select {
		case <-d.changed:
		case <-lastStart:
			d.mu.Lock()
			d.queue.Stop()
			d.mu.Unlock()
		case <-ctx.Done():
			return
		}
	}
}

func (d *dispatcher) isIdle() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.queue.IsIdle()
}

// abandon stops the dispatcher, and returns the calls that are still running.
func (d *dispatcher) abandon() (running []*Call) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.queue.Stop()
	for task := range d.queue.Running() {
		call := task.Value.(*Call)
		call.returned = make(chan struct{})
		running = append(running, call)
	}

	d.isAbandoned = true
	d.leaveIfUnusedLocked()
	return running
}

func (d *dispatcher) removeWorker() {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.workers--
	d.leaveIfUnusedLocked()
}

// leaveIfUnusedLocked leaves the pool after the last worker, so that a call which outlives its ownership still counts.
func (d *dispatcher) leaveIfUnusedLocked() {
	if d.isAbandoned && d.workers == 0 {
		d.slots.Leave()
		d.queue = perkey.Queue{} // a leftover call refers to the dispatcher, and must not keep its records
	}
}

// oldestCall returns the start and a description of the call that has spent the most time in the program's own code.
func (d *dispatcher) oldestCall() (since time.Time, description string) {
	d.mu.Lock()
	defer d.mu.Unlock()

	var oldest *Call
	for task := range d.queue.Running() {
		call := task.Value.(*Call)
		began, isBusy := call.busySince()
		if isBusy && (oldest == nil || began.Before(since)) {
			oldest = call
			since = began
		}
	}

	if oldest == nil {
		return time.Time{}, ""
	}
	return since, oldest.String()
}
