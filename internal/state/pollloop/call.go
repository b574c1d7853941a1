package pollloop

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/perkey"
)

// Call is one call of the function of Module.Process. Its exported methods are safe for concurrent use.
type Call struct {
	dispatcher *dispatcher
	task       perkey.Task // its Value is this call
	record     *kgo.Record // nil once the call has begun
	polled     *consumer.Polled
	key        string
	writerID   format.WriterID
	wasBegun   bool        // an earlier owner may have committed a batch of the record
	isListed   bool        // the call has started within the room of the progress list; see requireListing
	hasWritten atomic.Bool // the call has queued a write and waited for its commit

	// earlierOffsets has, for each input, the offset up to which all records are ahead of this one in the queue, or finished.
	earlierOffsets []int64
	oneOffset      [1]int64 // backs earlierOffsets for one input, which saves an allocation

	mu           sync.Mutex  // guards the next four fields
	since        time.Time   // the call's start, plus its long waits for the library
	waits        int         // the number of its goroutines that are in a method that may block
	waitingSince time.Time   // when waits last became positive
	states       *callStates // nil until the call starts, so that a waiting record stays small

	// dispatcher.mu guards these fields.
	held     *heldBatch
	returned chan struct{} // nil unless the call has outlived its ownership
}

// CallOf returns the running call whose record ctx belongs to, or nil.
func CallOf(ctx context.Context) *Call {
	polled := consumer.PolledFrom(ctx)
	if polled == nil {
		return nil
	}
	call, _ := polled.Call.Load().(*Call)
	return call
}

// String identifies the call by its record's key and position, for errors and logs.
func (c *Call) String() string {
	_, offset := c.polled.Position()
	return fmt.Sprintf("the call for key %.64q at offset %d of partition %d of %s", c.key, offset, c.dispatcher.Tracker.own.ID, c.topic())
}

// topic returns the input topic of the call's record.
func (c *Call) topic() string {
	input, _ := c.polled.Position()
	return c.dispatcher.Tracker.own.Inputs.All[input].Topic.Name
}

// callOf returns the running call that ctx belongs to. It returns nil if there is no such call, or if the call
// belongs to another ownership.
func (t *Tracker) callOf(ctx context.Context) *Call {
	if c := CallOf(ctx); c != nil && c.dispatcher.Tracker == t {
		return c
	}
	return nil
}

// AttachCall associates a write with the record of the running call that ctx belongs to, if any. The write's
// transaction then lists the record as begun, which tells the next owner that the record may have had an
// effect.
func (t *Tracker) AttachCall(ctx context.Context, w *commit.Write) {
	if c := t.callOf(ctx); c != nil {
		w.Input, w.Record = c.polled.Range()
		c.hasWritten.Store(true)
	}
}

// run calls the program's function, and finishes the record if that succeeds.
func (c *Call) run() error {
	d := c.dispatcher
	own := d.Tracker.own

	// A call for this key may still be running from an earlier ownership of the partition. That call can no
	// longer write, but wait for it anyway: the program may rely on the calls for one key never overlapping.
	if previous := d.inherited[c.key]; previous != nil && !previous.hasReturned() {
		select {
		case <-previous.returned:
		case <-own.TakeoverCtx.Done():
		}
		if reason := own.ReleaseReason(); reason != nil {
			return fmt.Errorf("%w: %w", errdefs.ErrNotOwned, reason)
		}
	}

	record := c.record
	c.record = nil
	c.states = new(callStates)

	// CallOf finds the call through the record's context, but only while the function runs.
	c.polled.Call.Store(c)
	err := usercode.Guard(func() error { return d.processor.Func(record) })
	c.polled.Call.Store((*Call)(nil))
	c.closeStates()

	if err != nil {
		return err
	}
	return c.finish()
}

// finish marks the call's record as processed, or returns ErrNotOwned if the ownership accepts no more calls.
// Unlike Tracker.Done, it does not use the kgo.Record, which the function may have modified. It is harmless if
// Submit or Done has already finished the record.
func (c *Call) finish() error {
	t := c.dispatcher.Tracker
	if reason := t.own.CheckCallable(); reason != nil {
		return fmt.Errorf("%w: %w", errdefs.ErrNotOwned, reason)
	}

	t.finish(c.polled)
	return nil
}

// hasReturned reports whether a call that outlived its ownership has returned by now. It is only valid for the
// calls that dispatcher.abandon returns.
func (c *Call) hasReturned() bool { return wait.IsClosed(c.returned) }

// longWait is the shortest wait in the library that is subtracted from a call's duration. Shorter waits are not
// subtracted, because the watchdog identifies a call by its start time, and a call that hangs in a loop of
// quick writes must keep the same start time.
const longWait = 50 * time.Millisecond

// BeginWait notes that the call may block in the library until EndWait. Those waits have their own timeouts, and an
// outage must not make the program look stuck. c may be nil.
func (c *Call) BeginWait() {
	if c == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.waits == 0 {
		c.waitingSince = time.Now()
	}
	c.waits++
}

// EndWait ends a wait that BeginWait started. When the last concurrent wait ends after at least longWait, the
// call's start time moves forward by the time waited, so that the watchdog does not blame the program for it. c
// may be nil.
func (c *Call) EndWait() {
	if c == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()

	c.waits--
	if waited := time.Since(c.waitingSince); c.waits == 0 && waited >= longWait {
		c.since = c.since.Add(waited)
	}
}

// busySince returns the call's start time, moved forward by its long waits in the library. isBusy is false if
// the call is currently in a wait that has lasted at least longWait.
func (c *Call) busySince() (since time.Time, isBusy bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.since, c.waits == 0 || time.Since(c.waitingSince) < longWait
}

// heldBatch is a submitted batch without snapshots that waits for the earlier records of its partition.
//
// That keeps such outputs in the order of the input. It also makes them commit together with the offset of their record, so that an owner
// without the progress list does not repeat them. The key's next record waits too: if its snapshot committed first, the state
// would contain a record whose outputs a crash can still lose.
type heldBatch struct {
	submission commit.Submission
	outputs    []*kgo.Record
	events     []context.Context
}

// hold delays a submitted batch without snapshots until the partition's earlier records have finished; see
// heldBatch. It copies the batch, because the program may reuse its memory. If hold returns false, the caller
// must submit the batch immediately. c may be nil.
func (c *Call) hold(s commit.Submission, outputs []*kgo.Record, events []context.Context) (isHeld bool) {
	if c == nil {
		return false
	}

	d := c.dispatcher
	d.mu.Lock()
	defer d.mu.Unlock()

	// The oldest record has nothing to wait for. It is also too late to hold a batch once the function has
	// returned, which happens if one of its goroutines submits at that moment.
	if CallOf(c.polled) == nil || d.queue.IsOldest(&c.task) {
		return false
	}

	c.held = &heldBatch{submission: s, events: slices.Clone(events)}
	for _, r := range outputs {
		c.held.outputs = append(c.held.outputs, cloneOutput(r))
	}
	d.queue.AddResult(&c.task, s.OutputBytes+len(outputs)*recordMemory)
	return true
}

// cloneOutput copies an output record, including the bytes that the program may reuse after Submit.
func cloneOutput(r *kgo.Record) *kgo.Record {
	output := *r
	output.Key = bytes.Clone(r.Key)
	output.Value = bytes.Clone(r.Value)
	output.Headers = cloneHeaders(r.Headers)
	producer.CopyPlacement(&output, bytes.Clone)
	return &output
}

// hasHeldBatch reports whether the call has a batch that waits for earlier records. c may be nil.
func (c *Call) hasHeldBatch() bool {
	if c == nil {
		return false
	}

	c.dispatcher.mu.Lock()
	defer c.dispatcher.mu.Unlock()
	return c.held != nil
}

// submitHeld submits the call's held batch ahead of its turn, if it has one, because the call is about to wait for its commit.
func (c *Call) submitHeld() error {
	if c == nil {
		return nil
	}

	d := c.dispatcher
	d.mu.Lock()
	defer d.mu.Unlock()

	if c.held == nil {
		return nil
	}
	return c.submitHeldLocked()
}

// submitHeldLocked passes the call's held batch, which must exist, to the submitter. The batch stays held if
// that fails. The caller holds dispatcher.mu.
func (c *Call) submitHeldLocked() error {
	b := c.held
	if err := c.dispatcher.Tracker.submitter.Submit(b.submission, nil, b.outputs, b.events); err != nil {
		return err
	}
	c.held = nil
	return nil
}
