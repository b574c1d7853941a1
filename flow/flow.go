package flow

import (
	"context"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/engine"
)

// Flow is a validated [Spec] that is ready to run. It is safe for concurrent use and may run on
// several modules.
//
// # Memory usage
//
// By default, a flow holds all state of its assigned partitions in memory. A state stays in encoded form
// until it is first used. Each key takes about as much memory as it would in a Go map, plus a few tens of
// bytes if it has a timer; see docs/reference/performance.md for measurements. Deleted keys are remembered
// for as long as their events could be redelivered. Uncommitted changes take additional memory, potentially
// for every key if Spec.Persist delays writes.
//
// With [persistence.LocalStore], only recently used keys and the earliest timers are kept in memory, within
// the store's budget. Other keys are read from the store and decoded on demand, so data that the codec does
// not encode can be lost between two folds. A changed key is always written before it is evicted, regardless
// of Spec.Persist.
type Flow[S any] struct {
	_ [0]*S // prevents conversions to a Flow of another type
	sealedFlow
}

// sealedFlow lets package answers reach the engine.
type sealedFlow = sealed.Value[*engine.Flow]

func (f *Flow[S]) engine() *engine.Flow { return sealed.Open(f.sealedFlow) }

// New validates spec, applies its defaults and returns a Flow. The error lists all invalid fields.
func New[S any](spec Spec[S]) (*Flow[S], error) {
	f, err := engine.New(spec.internal())
	if err != nil {
		return nil, err
	}
	return &Flow[S]{sealedFlow: sealed.New(f)}, nil
}

// Run runs the flow on a module. It verifies that the Spec's dead-letter, late-event and rekeyed topics
// exist, and then calls [persistence.Module.Run] with the flow as the handler. Run blocks until ctx is
// canceled, the module is closed or a fatal error occurs. Canceling ctx starts a graceful shutdown. The
// caller must close the module afterwards.
//
// For readiness probes, use [persistence.Module.Health]. By default, steady traffic commits every 20 ms; see
// [persistence.TransactionInterval].
//
// With Spec.Bounded, Run returns nil only when the whole consumer group has finished. If Run is stopped
// earlier, it returns an error that matches ctx.Err() or [persistence.ErrClosed].
func (f *Flow[S]) Run(ctx context.Context, module *persistence.Module) error {
	return f.engine().Run(ctx, module)
}

// Handle recovers and processes one partition, and blocks until its ownership ends. It is a
// [persistence.Handler] for callers that use Module.Run directly instead of [Flow.Run]. It fails
// if Spec.Bounded is set. After an offset reset, fencectl redrive then withholds the flow's earlier dead letters, as for any handler.
func (f *Flow[S]) Handle(ctx context.Context, p *persistence.Partition) error {
	return f.engine().Handle(ctx, p)
}
