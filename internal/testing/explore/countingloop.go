package explore

import (
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// countingLoop is a member of the combined service that reads its states with Module.Recover.
type countingLoop struct {
	*counting
	module  *persistence.Module
	member  *member
	ended   *endedOwnerships
	running context.Context // ends when the member is asked to stop
}

// runLoop runs a member in an atomic loop, or else in one of the recoveringModes.
func (s *counting) runLoop(ctx context.Context, m *persistence.Module, l *member) error {
	loop := &countingLoop{counting: s, module: m, member: l, ended: &endedOwnerships{runner: s.runner, member: l}, running: ctx}
	if l.processing == nil {
		return runDispatchers(ctx, m, s.Counting.Mode, loop.ended, loop.applyAndWait)
	}
	return s.runAtomicLoop(ctx, m, l, loop.applyAtomically)
}

// applyAtomically writes the state and the output separately. The member stalls or fails between the two.
func (loop *countingLoop) applyAtomically(r *kgo.Record) error {
	state, err := loop.stateOf(r.Context, r)
	if err != nil {
		return err
	}
	next, output, err := loop.foldSnapshot(state, r)
	if err != nil {
		return err
	}

	m := loop.module
	if err := loop.ended.checkCall("Write", r, func() error { return m.Write(r.Context, next...) }); err != nil {
		return err
	}
	if err := loop.disturb(loop.running, loop.member); err != nil {
		return err
	}

	if loop.member.processing.ReusesBuffers {
		b := persistence.Batch{Outputs: []*kgo.Record{output}}
		return loop.ended.checkCall("Apply", r, func() error { return kit.ApplyAndOverwrite(m, r, b) })
	}
	return loop.ended.checkCall("Emit", r, func() error { return m.Emit(r.Context, output) })
}

// stateOf returns the state that some records of one key need. If all are read-only events, that is an empty state.
func (loop *countingLoop) stateOf(ctx context.Context, records ...*kgo.Record) (state persistence.Snapshot, err error) {
	first := records[0]
	if !slices.ContainsFunc(records, func(r *kgo.Record) bool { return !isReadOnly(r) }) {
		return persistence.NewSnapshot(nil, first.Key, nil), nil
	}

	err = loop.ended.checkCall("Recover", first, func() (err error) {
		state, _, err = loop.module.Recover(ctx, first.Key)
		return err
	})
	return state, err
}

// applyAndWait commits the last state and all outputs of some records of one key in one batch.
func (loop *countingLoop) applyAndWait(ctx context.Context, records []*kgo.Record) error {
	for range records {
		if err := loop.disturb(loop.running, loop.member); err != nil {
			return err
		}
	}
	state, err := loop.stateOf(ctx, records...)
	if err != nil {
		return err
	}

	var b persistence.Batch
	for _, r := range records {
		if !isReadOnly(r) && state.Contains(r) {
			continue
		}
		next, output, err := loop.foldSnapshot(state, r)
		if err != nil {
			return err
		}

		b.Outputs = append(b.Outputs, output)
		if next != nil {
			b.Snapshots = next
			state = next[0]
		}
	}
	if len(b.Outputs) == 0 {
		return nil
	}

	last := records[len(records)-1]
	if loop.Counting.Mode == InOrder {
		b.Through = last
	}
	return loop.ended.checkCall("Apply", last, func() error { return loop.module.Apply(ctx, b) })
}
