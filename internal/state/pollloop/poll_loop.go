package pollloop

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/keyorder"
)

// PollLoop passes the records of all ownerships to Module.Poll. Set Loop before use. It is safe for concurrent use.
type PollLoop struct {
	Loop *Loop

	handoff             *consumer.Handoff               // passes the ownerships' records to Poll; nil until Start
	pollSteps           keyorder.Polls                  // counts the starts and ends of Poll, for the trackers' order checks
	ctx                 atomic.Pointer[context.Context] // the context of the newest Poll
	stopped             atomic.Bool                     // the last Poll has ended because its context was canceled
	skippedBackpressure atomic.Bool                     // Submit has stopped waiting for room, so Poll must wait instead
}

// Start makes l the driver of the module. Call it once, before any tracker exists.
func (l *PollLoop) Start() {
	l.handoff = consumer.NewHandoff()
	l.Loop.Start(Poll, l)
	l.Loop.NoteContextUse()
}

// HasStarted reports whether Start has been called. It must not run concurrently with Start.
func (l *PollLoop) HasStarted() bool { return l.handoff != nil }

// ErrShutdown is the error of Poll once the module is shutting down.
var ErrShutdown = errors.New("the module is shutting down")

// Poll implements Module.Poll. It blocks until a partition has records, ctx ends or the shutdown begins. It
// calls start first, which must either ensure that Start has been called or return an error.
func (l *PollLoop) Poll(ctx, shutdown context.Context, start func() error) ([]*kgo.Record, error) {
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

	l.Loop.Polls.Begin()
	defer l.Loop.Polls.End()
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
func (l *PollLoop) mayBeStopping() bool {
	ctx := l.ctx.Load()
	return ctx != nil && (*ctx).Err() != nil
}

// awaitRoom makes up for backpressure that Submit has skipped because the loop seemed to be stopping: it blocks
// until all partitions have room for more batches. This bounds the memory of a loop that keeps polling after
// all.
func (l *PollLoop) awaitRoom(ctx context.Context) error {
	if !l.skippedBackpressure.Load() {
		return nil
	}

	for key := range l.Loop.serving.Range {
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
func (l *PollLoop) Serve(ctx context.Context, t *Tracker, closing, shutdown <-chan struct{}) error {
	l.Loop.serving.Store(t, nil)
	defer l.Loop.serving.Delete(t)
	t.Order.checker.SetLoop(&l.pollSteps)

	err := l.handoff.Offer(t.Outstanding, func(max int) ([]*kgo.Record, error) {
		if !t.submitter.HasRoom() { // Submit would block the loop, which also serves the other partitions
			owned, cancel := t.ownership.UntilReleased(ctx)
			t.submitter.AwaitRoom(owned)
			cancel()
		}
		return t.Order.Poll(ctx, max)
	})
	if t.ownership.ReleaseReason() == nil {
		return err // polling has failed, so there is no release to wait for
	}

	l.drain(ctx, t, closing, shutdown)
	return err
}

// drain waits for the outstanding records of a released partition, for as long as the loop can be expected to finish them.
func (l *PollLoop) drain(ctx context.Context, t *Tracker, closing, shutdown <-chan struct{}) {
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

// beginRecover implements Driver. A blocked poll loop stops all partitions, so it records which partition the loop is waiting for.
func (l *PollLoop) beginRecover(t *Tracker, _ *Call) (end func()) {
	l.Loop.recoverAllPartitions()
	l.Loop.BlockingPartition.Store(t.ownership.ID)
	l.Loop.BlockingRecovers.Begin()
	return l.Loop.BlockingRecovers.End
}

// awaitRoomToSubmit implements Driver. It blocks until there is room, or until the loop seems to be stopping.
func (l *PollLoop) awaitRoomToSubmit(t *Tracker, snapshots int) error {
	// Blocking the loop would stop all partitions. Let it exceed the limit a little, while Serve holds back this
	// partition's next records.
	submitterHasRoom := t.submitter.HasRoom() || t.submitter.MayOverdraw()
	if submitterHasRoom && t.storeHasRoom(snapshots) {
		return nil
	}
	if l.skippedBackpressure.Load() && l.mayBeStopping() {
		return nil // an earlier call has already given up waiting
	}

	// A loop that is blocked here must still be able to stop. Submit has no context, so watch the context of
	// the latest Poll. If the loop continues after all, skippedBackpressure makes its next Poll wait for room.
	ctx, cancel := context.WithCancel(t.ownership.HandlerCtx)
	defer cancel()
	go wait.Every(ctx, max(t.cfg.RevokeTimeout/10, time.Millisecond), func() {
		if l.mayBeStopping() {
			l.skippedBackpressure.Store(true)
			cancel()
		}
	})
	return t.awaitRoomUntil(ctx, snapshots)
}

// recoveryHint implements Driver. An inherited hint lapses if the program polls a record without calling Recover, so that
// the hint does not outlive the last version of the program that needed it.
func (l *PollLoop) recoveryHint(t *Tracker, inherited bool) func() bool {
	t.expectsRecover = inherited
	return func() bool {
		if l.Loop.usesRecover.Load() {
			return true
		}
		return inherited && !t.Outstanding.HasPolled(t.ownership.Inputs.Primary.ResumePosition().Offset)
	}
}

// Handlers is the Driver of a module with a handler for each partition. A handler that waits holds up only its own partition.
type Handlers struct{}

func (Handlers) beginRecover(*Tracker, *Call) (end func()) { return func() {} }

func (Handlers) awaitRoomToSubmit(t *Tracker, snapshots int) error { return t.awaitRoomFor(snapshots) }

func (Handlers) recoveryHint(*Tracker, bool) func() bool { return nil }
