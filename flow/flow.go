package flow

import (
	"context"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine"
)

// Flow is a validated [Spec] that is ready to run. It is safe for concurrent use and may run on
// several modules.
//
// By default, it holds all state of the assigned partitions in memory, encoded until it is first used. Deleted keys are
// remembered while their events could be redelivered. A key takes about as much memory as in a Go map, plus some tens of bytes
// if it has a timer; docs/reference/performance.md has measurements. Uncommitted changes take additional memory, potentially
// for every key if Spec.Persist delays writes.
//
// With [persistence.LocalStore], memory holds only the recently used keys and the earliest timers, within the store's budget.
// Other keys are read from the store and decoded when they are needed, so only what the codec encodes outlasts a fold. A
// changed key is written before it is evicted, whatever Spec.Persist says.
type Flow[S any] struct {
	_      [0]*S // prevents conversions to a Flow of another type
	engine *engine.Flow
}

// New validates spec, applies its defaults and returns a Flow. The error lists all invalid fields.
func New[S any](spec Spec[S]) (*Flow[S], error) {
	f, err := engine.New(spec.internal())
	if err != nil {
		return nil, err
	}
	return &Flow[S]{engine: f}, nil
}

// Run verifies that the Spec's dead-letter, late-event and rekeyed topics exist, then
// calls [persistence.Module.Run] with the flow
// as the handler. It blocks until ctx is canceled, the module is closed or a fatal error occurs.
// Canceling ctx starts a graceful shutdown. The caller closes the module afterwards.
//
// By default, steady traffic commits every 20 ms; see [persistence.TransactionInterval].
//
// With Spec.Bounded, Run returns nil only when the whole group has finished. If it is stopped before, the
// error matches ctx's error, or [persistence.ErrClosed].
func (f *Flow[S]) Run(ctx context.Context, module *persistence.Module) error {
	return f.engine.Run(ctx, module)
}

// Handle recovers and processes one partition, and blocks until its ownership ends. It is a
// [persistence.Handler] for callers that use Module.Run directly instead of [Flow.Run]. It fails
// if Spec.Bounded is set.
func (f *Flow[S]) Handle(ctx context.Context, p *persistence.Partition) error {
	return f.engine.Handle(ctx, p)
}
