// Package pollloop serves programs that finish polled records one by one: with Module.ProcessSequentially,
// Module.ProcessAtomically or Module.Process, in a loop around Module.Poll, or in a handler. A [Kind] says which of these drives
// a module. Flows track their records themselves.
//
// A [Loop] passes the records of all ownerships to Module.Poll. Each ownership has a [Tracker], which follows a
// record from the poll to Done (tracker.go), answers Module.Recover (lookup.go), checks writes against those
// reads (keyorder.go), and holds submitted batches (submit.go).
//
// A [Processor] does the polling itself, and runs a [Call] of the program's function for each record (runner.go).
// Each snapshot of a call says which records its state contains (writers.go). There are three kinds of calls:
//
//   - Under ProcessSequentially, one call follows another (sequence.go). A call collects its writes (atomic.go), and submits
//     them as one batch (atomic_commit.go).
//   - ProcessAtomically runs the same calls concurrently (dispatcher.go), and checks them against each other (atomic_conflicts.go).
//   - Process uses the dispatcher too. Its batches commit while the call runs, so guards check each of them (callbatch.go,
//     access.go, replay.go, retry.go and listneed.go).
//
// # Terms
//
// A state "contains" a record if the record's effect is already part of the state. A record's "own state" is
// the state whose key equals the record's key. An "update" is a write that is based on a read of the same
// state; any other write is "blind". The "progress list" is committed with an input's offset, and says which
// records above that offset are begun or finished; see package progress.
//
// The subfolders have the order, the conflicts and the cached state of such programs' calls.
package pollloop

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/keyorder"
)

// Loop is what the trackers of one module share. The zero value is ready for concurrent use.
type Loop struct {
	Polls             stall.Calls  // the calls of Poll
	BlockingRecovers  stall.Calls  // the calls of Recover that block the loop, and so possibly all partitions
	BlockingPartition atomic.Int32 // the partition of the newest of BlockingRecovers

	kind       Kind              // set by Start
	handoff    *consumer.Handoff // passes the ownerships' records to Poll; nil for any other kind
	serving    sync.Map          // set of the *Tracker in Serve
	ownerships atomic.Int32      // the number of ownerships that have not ended
	warned     hazardWarnings
	warnings   sync.Map // the set of the messages that were passed to isFirstWarning

	pollSteps           keyorder.Polls                  // counts the starts and ends of Poll, for the trackers' order checks
	ctx                 atomic.Pointer[context.Context] // the context of the newest Poll
	stopped             atomic.Bool                     // the last Poll has ended because its context was canceled
	skippedBackpressure atomic.Bool                     // Submit has stopped waiting for room, so Poll must wait instead
	usesRecover         atomic.Bool                     // the loop has called Recover
	usesContexts        atomic.Bool                     // see NoteContextUse
}

// Start declares which method drives the module. Call it once, before any tracker exists.
func (l *Loop) Start(kind Kind) {
	l.kind = kind
	if kind == Poll {
		l.handoff = consumer.NewHandoff()
	}
	if kind != Run {
		l.NoteContextUse()
	}
}

// Kind returns the argument of Start. It must not run concurrently with Start.
func (l *Loop) Kind() Kind { return l.kind }

// NoteContextUse records that the program uses contexts to identify ownerships, so that a record's context must
// be canceled when its ownership ends. It runs for every record, and therefore avoids writing to the shared
// flag once the flag is set.
func (l *Loop) NoteContextUse() {
	if !l.usesContexts.Load() {
		l.usesContexts.Store(true)
	}
}

// isFirstWarning reports whether the member has yet to log a message, and notes that it now does.
func (l *Loop) isFirstWarning(message string) bool {
	_, found := l.warnings.LoadOrStore(message, nil)
	return !found
}

// ErrShutdown is the error of Poll once the module is shutting down.
var ErrShutdown = errors.New("the module is shutting down")

// Poll implements Module.Poll. It blocks until a partition has records, ctx ends or the shutdown begins. It
// calls start first, which must either ensure that Start has been called or return an error.
func (l *Loop) Poll(ctx, shutdown context.Context, start func() error) ([]*kgo.Record, error) {
	// Submit has no context, and watches this one instead; see mayBeStopping.
	l.ctx.Store(&ctx)
	l.pollSteps.Step()
	defer l.pollSteps.Step()

	// Tell drain whether the program has stopped polling. A deadline does not count, because a running loop may
	// set one for each poll.
	l.stopped.Store(false)
	defer func() { l.stopped.Store(errors.Is(ctx.Err(), context.Canceled)) }()
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}

	l.Polls.Begin()
	defer l.Polls.End()
	if err := start(); err != nil {
		return nil, err
	}
	if err := l.awaitRoom(ctx); err != nil {
		return nil, err
	}
	if shutdown.Err() != nil {
		return nil, ErrShutdown
	}

	records := l.handoff.Take(ctx, shutdown.Done())
	switch {
	case len(records) > 0:
		return records, nil
	case shutdown.Err() != nil:
		return nil, ErrShutdown
	}
	return nil, context.Cause(ctx)
}

// mayBeStopping reports whether the context of the latest Poll has ended. The loop may still be running,
// because a program can use a separate context for each poll.
func (l *Loop) mayBeStopping() bool {
	ctx := l.ctx.Load()
	return ctx != nil && (*ctx).Err() != nil
}

// awaitRoom makes up for backpressure that Submit has skipped because the loop seemed to be stopping: it blocks
// until all partitions have room for more batches. This bounds the memory of a loop that keeps polling after
// all.
func (l *Loop) awaitRoom(ctx context.Context) error {
	if !l.skippedBackpressure.Load() {
		return nil
	}

	for key := range l.serving.Range {
		t := key.(*Tracker)
		owned, cancel := t.ownership.UntilReleased(ctx)
		_ = t.awaitRoom(owned, t.ownership.Lease.Load()) // the next Submit reports a failure of the store
		cancel()
	}

	err := context.Cause(ctx)
	l.skippedBackpressure.Store(err != nil) // the next Poll resumes a wait that was cut short
	return err
}

// Serve is the partition handler of a module that is driven by Poll. It offers the partition's records to Poll
// until the partition is released. It then waits for the program to finish the outstanding records, and
// requests a commit whenever the offset advances, in case RevokeTimeout expires.
//
// closing is closed by Module.Close, and shutdown is closed when the shutdown begins.
func (l *Loop) Serve(ctx context.Context, t *Tracker, closing, shutdown <-chan struct{}) error {
	l.serving.Store(t, nil)
	defer l.serving.Delete(t)
	t.keyOrder.SetLoop(&l.pollSteps)

	err := l.handoff.Offer(t.Outstanding, func(max int) ([]*kgo.Record, error) {
		if !t.submitter.HasRoom() { // Submit would block the loop, which also serves the other partitions
			owned, cancel := t.ownership.UntilReleased(ctx)
			t.submitter.AwaitRoom(owned)
			cancel()
		}
		return t.Poll(ctx, max)
	})
	if t.ownership.ReleaseReason() == nil {
		return err // polling has failed, so there is no release to wait for
	}

	l.drain(ctx, t, closing, shutdown)
	return err
}

// drain waits for the outstanding records of a released partition, for as long as the loop can be expected to finish them.
func (l *Loop) drain(ctx context.Context, t *Tracker, closing, shutdown <-chan struct{}) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	// Cancel the wait once the module is closing and nobody is left to finish the records.
	go func() {
		defer cancel()
		select {
		case <-closing:
		case <-ctx.Done():
		}
		if l.stopped.Load() {
			return
		}

		// The loop has not stopped. While Close hands the partitions over, it keeps serving until the shutdown begins.
		select {
		case <-shutdown:
		case <-ctx.Done():
		}
	}()

	t.Outstanding.Drain(ctx, t.ownership.CallsEnded, t.ownership.Commit.CommitSoon)
}
