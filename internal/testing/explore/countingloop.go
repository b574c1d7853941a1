package explore

import (
	"context"
	"errors"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// countingLoop is a member of the combined service that uses Module.Poll as the manual describes: it drops a
// record after ErrNotOwned, and stops after any other error. Or it leaves that to Module.Process.
type countingLoop struct {
	*counting
	module *persistence.Module
	member *member
	ended  sync.Map // the ownerships (*persistence.Partition) for which a call has returned ErrNotOwned
}

func (s *counting) poll(parent context.Context, m *persistence.Module, l *member) error {
	loop := &countingLoop{counting: s, module: m, member: l}
	ctx, stop := context.WithCancelCause(parent)
	defer stop(nil)
	process := func(r *kgo.Record) {
		if ctx.Err() != nil {
			return // a later event must not overtake one that has failed
		}
		if err := loop.process(ctx, r); err != nil && !errors.Is(err, persistence.ErrNotOwned) {
			stop(err)
		}
	}
	var workers sync.WaitGroup
	workers.Go(func() { // ends the calls that are blocked
		<-ctx.Done()
		if err := m.Close(s.w.Ctx); err != nil {
			s.logf("member %s: Close: %v", l.name, err)
		}
	})
	newest := make(map[string]chan struct{}) // for each key, closed when its newest record is finished
	for ctx.Err() == nil {
		records, err := m.Poll(ctx)
		for _, r := range records {
			if s.Counting.InOrder {
				process(r)
				continue
			}
			previous, finished := newest[string(r.Key)], make(chan struct{})
			newest[string(r.Key)] = finished
			workers.Go(func() {
				defer close(finished)
				if previous != nil {
					<-previous
				}
				process(r)
			})
		}
		if err != nil {
			stop(err)
		}
	}
	workers.Wait()
	if err := context.Cause(ctx); !errors.Is(err, context.Cause(parent)) {
		return err
	}
	return nil
}

// processRecords is like poll, with Module.Process or an atomic loop.
func (s *counting) processRecords(ctx context.Context, m *persistence.Module, l *member) error {
	loop := &countingLoop{counting: s, module: m, member: l}
	process := loop.process
	if l.processing.IsAtomic {
		process = loop.processAtomically
	}
	return s.runProcess(ctx, m, l, func(r *kgo.Record) error { return process(ctx, r) })
}

// processAtomically writes the state and the output separately. The member stalls or fails between the two.
func (loop *countingLoop) processAtomically(ctx context.Context, r *kgo.Record) error {
	state, err := loop.stateOf(r)
	if err != nil {
		return err
	}
	next, output, err := loop.foldSnapshot(state, r)
	if err != nil {
		return err
	}

	m := loop.module
	if err := loop.call("Write", r, func() error { return m.Write(r.Context, next...) }); err != nil {
		return err
	}
	if err := loop.disturb(ctx, loop.member); err != nil {
		return err
	}

	b := persistence.Batch{Outputs: []*kgo.Record{output}}
	if loop.choosesSubmit(r) {
		return loop.call("Submit", r, func() error { return kit.SubmitAndOverwrite(m, r, b) })
	}
	return loop.call("Apply", r, func() error { return m.Apply(r.Context, b) })
}

// stateOf returns the state of a record's key. A read-only event gets an empty state.
func (loop *countingLoop) stateOf(r *kgo.Record) (state persistence.Snapshot, err error) {
	if isReadOnly(r) {
		return persistence.NewSnapshot(nil, r.Key, nil), nil
	}

	err = loop.call("Recover", r, func() (err error) {
		state, _, err = loop.module.Recover(r.Context, r.Key)
		return err
	})
	return state, err
}

// choosesSubmit reports whether a record is among the share of Counting.Submits.
func (loop *countingLoop) choosesSubmit(r *kgo.Record) bool {
	return int(r.Offset*37%100) < loop.Counting.Submits
}

func (loop *countingLoop) process(ctx context.Context, r *kgo.Record) error {
	if err := loop.disturb(ctx, loop.member); err != nil {
		return err
	}
	state, err := loop.stateOf(r)
	if err != nil {
		return err
	}

	m := loop.module
	processing := loop.member.processing
	submits := loop.choosesSubmit(r) || loop.reliesOnHeldBatch(r)
	if processing.omitsContains() || !state.Contains(r) {
		next, output, err := loop.foldSnapshot(state, r)
		if err != nil {
			return err
		}
		b := persistence.Batch{Snapshots: next, Outputs: []*kgo.Record{output}}
		if submits {
			return loop.submit(r, b)
		}
		if loop.Counting.InOrder && processing == nil {
			b.Through = r
		}
		if err := loop.call("Apply", r, func() error { return m.Apply(r.Context, b) }); err != nil || b.Through != nil {
			return err
		}
	}
	if submits {
		return loop.submit(r, persistence.Batch{})
	}
	if processing != nil {
		return nil
	}
	return loop.call("Done", r, func() error { return m.Done(r) })
}

// reliesOnHeldBatch reports whether a record's output must go to Submit, with no Flush after it. The output of a read-only
// event has no snapshot, and must not repeat in a group with sequential loops. Module.Process promises that only for such a batch.
func (loop *countingLoop) reliesOnHeldBatch(r *kgo.Record) bool {
	return loop.member.processing != nil && loop.Counting.InOrder && isReadOnly(r)
}

// submit submits a record's batch, and sometimes waits for its commit.
func (loop *countingLoop) submit(r *kgo.Record, b persistence.Batch) error {
	err := loop.call("Submit", r, func() error { return kit.SubmitAndOverwrite(loop.module, r, b) })
	if err == nil && r.Offset%10 == 0 && !loop.reliesOnHeldBatch(r) {
		err = loop.module.Flush(r.Context)
	}
	return err
}

// call runs one call of the module for a record, and checks that ErrNotOwned is final for the ownership.
func (loop *countingLoop) call(name string, r *kgo.Record, do func() error) error {
	ownership := ownerctx.Handle[persistence.Partition](r.Context)
	_, ended := loop.ended.Load(ownership)
	err := do()
	if errors.Is(err, persistence.ErrNotOwned) {
		loop.ended.Store(ownership, nil)
		if !ended { // the next record may not come in time, so try a call that has no effect
			_ = loop.call("an empty Apply", r, func() error { return loop.module.Apply(r.Context, persistence.Batch{}) })
		}
	} else if ended {
		loop.reportFault("NOT FINAL: member %s got ErrNotOwned for partition %d, and then %s for offset %d returned %v", loop.member.name, r.Partition, name, r.Offset, err)
	}
	return err
}
