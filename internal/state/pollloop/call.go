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

func (c *Call) String() string {
	_, offset := c.polled.Position()
	return fmt.Sprintf("the call for key %.64q at offset %d of partition %d of %s", c.key, offset, c.dispatcher.Tracker.own.ID, c.topic())
}

func (c *Call) topic() string {
	input, _ := c.polled.Position()
	return c.dispatcher.Tracker.own.Inputs.All[input].Topic.Name
}

// callOf is like CallOf, but returns nil for a call of another ownership.
func (t *Tracker) callOf(ctx context.Context) *Call {
	if c := CallOf(ctx); c != nil && c.dispatcher.Tracker == t {
		return c
	}
	return nil
}

// AttachCall makes the transaction of a write list a record as begun, if ctx belongs to a running call.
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

	// The key's previous call can no longer write, but the program may rely on calls that do not overlap.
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
	c.polled.Call.Store(c)
	err := usercode.Guard(func() error { return d.processor.Func(record) })
	c.polled.Call.Store((*Call)(nil))
	c.closeStates()
	if err != nil {
		return err
	}
	return c.finish()
}

// finish is Tracker.Done, without relying on the record, which the function may have changed. It leaves alone a record that
// Submit or Done has finished.
func (c *Call) finish() error {
	t := c.dispatcher.Tracker
	if reason := t.own.CheckCallable(); reason != nil {
		return fmt.Errorf("%w: %w", errdefs.ErrNotOwned, reason)
	}

	t.finish(c.polled)
	return nil
}

// hasReturned reports whether a result of dispatcher.abandon has returned.
func (c *Call) hasReturned() bool { return wait.IsClosed(c.returned) }

// longWait is the time from which a wait for the library does not count toward a call's duration. Shorter ones count, so that a
// call which hangs in a loop of quick writes keeps the start by which the watchdog identifies it.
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

// EndWait ends the wait of BeginWait.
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

// busySince returns the call's start, plus its long waits for the library. It returns false during such a wait.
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

// hold keeps a copy of a batch without snapshots, unless it can be submitted at once.
func (c *Call) hold(s commit.Submission, outputs []*kgo.Record, events []context.Context) (isHeld bool) {
	if c == nil {
		return false
	}

	d := c.dispatcher
	d.mu.Lock()
	defer d.mu.Unlock()

	// A goroutine of the function may be submitting just as the function returns.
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

func (c *Call) submitHeldLocked() error {
	b := c.held
	if err := c.dispatcher.Tracker.submitter.Submit(b.submission, nil, b.outputs, b.events); err != nil {
		return err
	}
	c.held = nil
	return nil
}
