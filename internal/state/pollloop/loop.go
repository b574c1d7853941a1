// Package pollloop serves programs that finish polled records one by one, in a loop around Module.Poll or in a handler.
// A Loop passes the records of all ownerships to Module.Poll. Each ownership has a Tracker, which follows a record
// from the poll to Done (tracker.go), answers Module.Recover (lookup.go), checks writes against those reads (admit.go),
// and holds submitted batches (submit.go). A Processor runs such a loop itself, for Module.Process. Flows track their records themselves.
package pollloop

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/keyorder"
)

// Loop is what the trackers of one module share. The zero value is ready for concurrent use.
type Loop struct {
	Polls             stall.Calls  // the calls of Poll
	BlockingRecovers  stall.Calls  // the calls of Recover that block the loop, and so possibly all partitions
	BlockingPartition atomic.Int32 // the partition of the newest of BlockingRecovers

	handoff    atomic.Pointer[consumer.Handoff] // nil until Start
	serving    sync.Map                         // set of the *Tracker in Serve
	ownerships atomic.Int32                     // the number of ownerships that have not ended
	warned     hazardWarnings

	calls        keyorder.Polls                  // counts the starts and ends of Poll, for the trackers' order checks
	ctx          atomic.Pointer[context.Context] // the context of the newest Poll
	stopped      atomic.Bool                     // the last Poll has ended because its context was canceled
	overfull     atomic.Bool                     // Submit has stopped waiting for room, so Poll must wait instead
	recovers     atomic.Bool                     // the loop has called Recover
	isProcessing atomic.Bool                     // see StartProcessing
	usesContexts atomic.Bool                     // see NoteContextUse
}

// Start declares that the module is driven by Poll. Call it once, before any tracker exists.
func (l *Loop) Start() {
	l.handoff.Store(consumer.NewHandoff())
	l.NoteContextUse()
}

// IsStarted reports whether Start has been called.
func (l *Loop) IsStarted() bool { return l.handoff.Load() != nil }

// StartProcessing declares that the module is driven by a Processor. Call it once, before any tracker exists.
func (l *Loop) StartProcessing() {
	l.isProcessing.Store(true)
	l.NoteContextUse()
}

// servesAllPartitions reports whether the same code processes the records of all partitions, so that all need a recovery if one does.
func (l *Loop) servesAllPartitions() bool { return l.IsStarted() || l.isProcessing.Load() }

// NoteContextUse records that the program identifies ownerships by contexts. It writes only once, because it runs for
// every record.
func (l *Loop) NoteContextUse() {
	if !l.usesContexts.Load() {
		l.usesContexts.Store(true)
	}
}

// ErrShutdown is the error of Poll once the module is shutting down.
var ErrShutdown = errors.New("the module is shutting down")

// Poll implements Module.Poll. It calls start each time, which must see to it that Start has been called, or fail.
func (l *Loop) Poll(ctx, shutdown context.Context, start func() error) ([]*kgo.Record, error) {
	l.ctx.Store(&ctx)
	l.calls.Step()
	defer l.calls.Step()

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

	records := l.handoff.Load().Take(ctx, shutdown.Done())
	switch {
	case len(records) > 0:
		return records, nil
	case shutdown.Err() != nil:
		return nil, ErrShutdown
	}
	return nil, context.Cause(ctx)
}

// mayBeStopping reports whether the context of the newest Poll has ended. That is also the case in a running loop
// that has a context for each call.
func (l *Loop) mayBeStopping() bool {
	ctx := l.ctx.Load()
	return ctx != nil && (*ctx).Err() != nil
}

// awaitRoom blocks until all partitions have room, if Submit has skipped that wait because the loop seemed to be
// stopping. This bounds the memory of a loop that goes on after all.
func (l *Loop) awaitRoom(ctx context.Context) error {
	if !l.overfull.Load() {
		return nil
	}

	for key := range l.serving.Range {
		t := key.(*Tracker)
		owned, cancel := t.own.UntilReleased(ctx)
		_ = t.awaitRoom(owned, t.own.Lease.Load()) // the next Submit reports a failure of the store
		cancel()
	}

	err := context.Cause(ctx)
	l.overfull.Store(err != nil) // the next Poll resumes a wait that was cut short
	return err
}

// Serve is the handler of a module that is driven by Poll. When the partition is released, it
// waits for the outstanding records, and has each advance committed in case RevokeTimeout expires.
// closing is closed by Module.Close, and shutdown when the shutdown begins.
func (l *Loop) Serve(ctx context.Context, t *Tracker, closing, shutdown <-chan struct{}) error {
	l.serving.Store(t, nil)
	defer l.serving.Delete(t)
	t.order.Follow(&l.calls)

	err := l.handoff.Load().Offer(t.Outstanding, func(max int) ([]*kgo.Record, error) {
		if !t.submitter.HasRoom() { // Submit would block the loop, which also serves the other partitions
			owned, cancel := t.own.UntilReleased(ctx)
			t.submitter.AwaitRoom(owned)
			cancel()
		}
		return t.Poll(ctx, max)
	})
	if t.own.ReleaseReason() == nil {
		return err
	}

	l.drain(ctx, t, closing, shutdown)
	return err
}

// drain waits for the outstanding records of a released partition, for as long as the loop can be expected to finish them.
func (l *Loop) drain(ctx context.Context, t *Tracker, closing, shutdown <-chan struct{}) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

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

	t.Outstanding.Drain(ctx, t.own.CallsEnded, t.own.Commit.CommitSoon)
}
