package stream

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/stream/internal/definition"
)

// This file lets a fold call other services.

// Workers lets a member run a [Fold] for up to n keys at once, for a fold that waits for another service. It requires [AnyOrder].
// n can be changed in a rolling deploy. The calls of one key never overlap. The results of different keys commit as they come, in any order.
//
// Pass [Key.Context] to each request. If the service fails, wrap [persistence.ErrTransient] in the error. The call is then undone and
// repeated with backoff, which holds up only its key. A crash or a rebalance can repeat a call too, so the request must be idempotent.
//
// A key keeps its worker while it waits, and up to a quarter of the workers are reserved for other partitions. So other keys wait
// too once most workers are taken, or once 10,000 events of a partition wait. To keep services apart, give each its own Fold.
//
// A result has the time of its event. So a later step that waits for time, such as a window or a Fold with timers or without AnyOrder, waits
// for every unfinished call. To free it from that, pass the results through a topic of [Config.Feedback] with [Source.ArrivalTime].
func Workers(n int) StepOption { return func(o *stepOptions) { o.set.workers = &n } }

// setWorkers applies Workers, or records it as a mistake.
func (s *step) setWorkers(o settings) {
	switch {
	case o.workers == nil:
	case s.Kind != definition.KindFold:
		s.job.failf("step %q: Workers: only a Fold can call other services; remove it, and make the call in a Fold before this step", s.Name)
	case *o.workers < 1:
		s.job.failf("step %q: Workers(%d): must be at least 1", s.Name, *o.workers)
	default:
		s.workers = *o.workers
	}
}

// cancelGrace is how long a call may go on after its partition was revoked. Most requests end by then, and need not be repeated.
const cancelGrace = time.Second

var errPartitionMoved = errors.New("stream: the call was canceled, because its partition is being released")

// callContext is the context of one call of a fold or timer. It is created on first use, because most folds need none.
type callContext struct {
	parent context.Context
	ctx    context.Context
	cancel context.CancelCauseFunc
}

func (c *callContext) get() context.Context {
	if c.ctx != nil {
		return c.ctx
	}

	c.ctx, c.cancel = context.WithCancelCause(c.parent)
	if p := ownerctx.Handle[persistence.Partition](c.parent); p != nil { // a test driver has none
		go cancelAfterRevocation(c.ctx, c.cancel, p.Revoked())
	}
	return c.ctx
}

func cancelAfterRevocation(ctx context.Context, cancel context.CancelCauseFunc, revoked <-chan struct{}) {
	select {
	case <-revoked:
	case <-ctx.Done():
		return
	}

	select {
	case <-time.After(cancelGrace):
		cancel(errPartitionMoved)
	case <-ctx.Done():
	}
}

// end returns the result of a call that has returned err. A canceled call is left to the next owner even without an error, because
// the fold may have taken the cancellation for the service's answer.
func (c *callContext) end(err error) error {
	if c.ctx == nil {
		return err
	}

	wasCanceled := c.ctx.Err() != nil
	c.cancel(nil)
	if wasCanceled {
		return fmt.Errorf("%w: %w", persistence.ErrTransient, context.Cause(c.ctx))
	}
	return err
}

// connectFold is keyed.connect for a fold. A source becomes idle only once all of its events are processed, so if the fold read that itself,
// a failing call would stop all timers.
func (s *step) connectFold(in keyed, hasTimer bool) map[string]reader {
	needsLink := s.workers > 0 && hasTimer
	switch {
	case needsLink && in.partitioner != nil:
		s.job.failf("step %q: a Fold with Workers and timers needs an internal topic; remove CoPartitioned", s.Name)
	case needsLink:
		in.skipsLink = false
	}
	return in.connect(s, true)
}
