package plainloop

import (
	"context"
	"errors"
	"sync"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

var errPlanned = errors.New("the call fails as planned")

// trouble makes one call fail or hang. The call has already written its effects.
type trouble struct {
	fails          bool
	ignoresContext bool          // the call can outlive its ownership
	over           chan struct{} // closed to let a hanging call continue
	afterOutputs   int           // for a tick, the number of outputs after which the trouble strikes
	awaitsRepeat   bool          // it spares the first call of a tick, which may be a rehearsal
}

// plan assigns trouble to the first call for a future record, which follows the given number of others. end is idempotent.
func (r *run) plan(t *trouble, after int) (end func()) {
	id := len(r.scripts) + after
	r.logf("planning trouble for record %d: fails %t, ignores its context %t", id, t.fails, t.ignoresContext)
	t.over = make(chan struct{})

	r.mu.Lock()
	defer r.mu.Unlock()
	r.troubles[id] = t
	return sync.OnceFunc(func() { close(t.over) })
}

// strike returns the call's error. t may be nil.
func (t *trouble) strike(ctx context.Context) error {
	switch {
	case t == nil:
		return nil
	case t.fails:
		return errPlanned
	case t.ignoresContext:
		ctx = context.Background()
	}

	select {
	case <-t.over:
		if t.awaitsRepeat { // it is meant to interrupt a sweep
			return errPlanned
		}
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// planForTick assigns trouble to the next tick or expiry that writes enough outputs. It replaces any earlier plan. end is idempotent.
func (r *run) planForTick(t *trouble) (end func()) {
	t.afterOutputs = 1
	if len(r.ticks) > 0 {
		t.afterOutputs = faketest.Pick(r.random, 1, 9, 9, 17) // a part of a sweep has up to 8
		t.awaitsRepeat = t.afterOutputs > 1 && r.hasSmallTransactions && r.random.IntN(4) > 0
	}
	t.over = make(chan struct{})
	r.logf("planning trouble for a tick after %d outputs: fails %t, ignores its context %t", t.afterOutputs, t.fails, t.ignoresContext)

	r.setTickTrouble(t)
	return sync.OnceFunc(func() { close(t.over) })
}

// failsLargeTick reports whether a tick must fail at its end. That is the history's first large tick that follows a rehearsal. A sweep has
// submitted parts by then, and any other tick must not have.
func (r *run) failsLargeTick(c *moduleCall) bool {
	isLarge := r.hasSmallTransactions && c.outputCount > maxEffects
	return isLarge && c.call.isRepeat && !r.hasFailedLargeTick.Swap(true)
}

func (r *run) setTickTrouble(t *trouble) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.tickTrouble = t
}

// takeTickTrouble returns the trouble of a tick or an expiry that has written the given number of outputs, or nil.
func (r *run) takeTickTrouble(c call, outputs int) *trouble {
	r.mu.Lock()
	defer r.mu.Unlock()

	t := r.tickTrouble
	if t == nil || outputs < t.afterOutputs || (t.awaitsRepeat && !c.isRepeat) {
		return nil
	}
	r.tickTrouble = nil
	return t
}
