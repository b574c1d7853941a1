package blackbox

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// pollTest runs test in virtual time, with topics of one partition.
func pollTest(t *testing.T, test func(t *testing.T, w *kit.Env)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w, _ := virtualEnv(t)
		test(t, w)
	})
}

// poller is a module under Run whose handlers only wait for their release. The test makes their calls, in any order.
// The topics must have one partition.
type poller struct {
	*persistence.Module
	w      *kit.Env
	member *kit.Member
	newest *atomic.Pointer[handledPartition]
}

// handledPartition holds the arguments of one of a poller's handlers.
type handledPartition struct {
	*persistence.Partition
	ctx      context.Context
	flushing atomic.Pointer[chan struct{}] // see holdRelease
}

func newPoller(w *kit.Env, kafka []kgo.Opt, opts ...persistence.Option) poller {
	newest := new(atomic.Pointer[handledPartition])
	member := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
		handled := &handledPartition{Partition: p, ctx: ctx}
		newest.Store(handled)
		<-p.Revoked()

		if flushed := handled.flushing.Load(); flushed != nil {
			select {
			case <-*flushed:
			case <-ctx.Done():
			}
		}
		return nil
	}, kafka, opts...)
	return poller{Module: member.Module, w: w, member: member, newest: newest}
}

// holdRelease keeps the handler from returning until the result is called, or its context ends.
func (h *handledPartition) holdRelease() (finish func()) {
	flushed := make(chan struct{})
	h.flushing.Store(&flushed)
	return func() { close(flushed) }
}

// owner waits for an ownership whose release has not begun.
func (p poller) owner() (h *handledPartition) {
	p.w.Helper()
	p.w.Eventually("the partition has a handler", func() bool {
		h = p.newest.Load()
		return h != nil && !wait.IsClosed(h.Revoked())
	})
	return h
}

// take polls exactly n records.
func (p poller) take(n int) (records []*kgo.Record) {
	p.w.Helper()
	ctx, cancel := context.WithTimeout(p.w.Ctx, kit.Timeout)
	defer cancel()

	owner := p.owner()
	for len(records) < n {
		more, err := owner.Poll(ctx)
		require.NoError(p.w, err)
		records = append(records, more...)
	}
	require.Len(p.w, records, n)
	return records
}

// done passes a record to Done of the newest ownership.
func (p poller) done(r *kgo.Record) error { return p.newest.Load().Done(r) }

// beginTracking sends an event to each input, and finishes it. The module tracks only the records that a handler polls after its
// first Done.
func (p poller) beginTracking() {
	p.w.Helper()
	inputs := append([]string{p.w.Input}, p.w.Secondary...)
	for _, topic := range inputs {
		require.NoError(p.w, p.w.Admin.ProduceSync(p.w.Ctx, &kgo.Record{Topic: topic, Key: []byte("first")}).FirstErr())
	}
	for _, r := range p.take(len(inputs)) {
		require.NoError(p.w, p.done(r))
	}
}

// state recovers the key of a record.
func (p poller) state(r *kgo.Record) persistence.Snapshot {
	p.w.Helper()
	s, found, err := p.Recover(r.Context, r.Key)
	require.NoError(p.w, err)
	require.Equal(p.w, s.Value != nil, found)
	return s
}

// stateBefore is state for a record that is no replay. It asks Contains, as a handler must before it writes.
func (p poller) stateBefore(r *kgo.Record) persistence.Snapshot {
	p.w.Helper()
	s := p.state(r)
	require.False(p.w, s.Contains(r))
	return s
}

// askGuard asks an unrelated state whether it contains the records. The handler may then write any state for them, without
// having used that state.
func (p poller) askGuard(records ...*kgo.Record) {
	p.w.Helper()
	for _, r := range records {
		guard, _, err := p.Recover(r.Context, []byte("guard"))
		require.NoError(p.w, err)
		require.False(p.w, guard.Contains(r))
	}
}

// eagerBalancer makes every rebalance revoke all partitions.
var eagerBalancer = []kgo.Opt{kgo.Balancers(kgo.RangeBalancer())}

// rebalance revokes the partition of a member that uses eagerBalancer, and waits until the release has begun.
func (p poller) rebalance(r *kgo.Record) {
	sealed.Open(p.Module).Client().ForceRebalance()
	kit.Await(p.w, persistence.Revoked(r.Context))
}

// recordFunc is what a handler does with one record. ctx is the handler's.
type recordFunc func(ctx context.Context, p *persistence.Partition, r *kgo.Record) error

// eachRecord is a handler that passes its records to process, one at a time.
func eachRecord(process recordFunc) persistence.Handler {
	return func(ctx context.Context, p *persistence.Partition) error {
		for {
			records, err := p.Poll(ctx)
			if err != nil {
				return err
			}
			for _, r := range records {
				if err := process(ctx, p, r); err != nil {
					return err
				}
			}
		}
	}
}

// runHandlers is a processMethod that calls fn in the handlers of Run, and then marks the record as done.
func runHandlers(m *persistence.Module, ctx context.Context, fn func(*kgo.Record) error) error {
	return m.Run(ctx, eachRecord(func(_ context.Context, p *persistence.Partition, r *kgo.Record) error {
		if err := fn(r); err != nil {
			return err
		}
		return p.Done(r)
	}))
}

// startHandlers is the startFunc of runHandlers.
func startHandlers(w *kit.Env, process processFunc, opts ...persistence.Option) *processor {
	return startWith(w, runHandlers, process, opts...)
}
