package blackbox

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// requireEnded checks that every call fails for the ownership of r, whose handle is owner.
func (p poller) requireEnded(owner *handledPartition, r *kgo.Record) {
	p.w.Helper()
	snapshot := persistence.NewSnapshot(r, r.Key, r.Value)
	_, _, recoverErr := p.Recover(r.Context, r.Key)
	for _, err := range []error{recoverErr, p.Write(r.Context, snapshot), p.Apply(r.Context, persistence.Batch{Through: r}), p.Write(r.Context)} {
		require.ErrorIs(p.w, err, persistence.ErrNotOwned)
	}
	for _, err := range []error{owner.Advance(r), owner.Done(r), owner.Write(p.w.Ctx, snapshot), owner.Write(p.w.Ctx)} {
		require.ErrorIs(p.w, err, persistence.ErrRevoked)
	}
}

func TestEveryCallFailsAfterErrNotOwned(t *testing.T) {
	for name, contextOf := range map[string]func(*kgo.Record) context.Context{
		"an interrupted recovery": func(r *kgo.Record) context.Context { return r.Context },
		"a context that ends with the reason": func(r *kgo.Record) context.Context {
			ctx, cancel := context.WithCancelCause(r.Context)
			cancel(persistence.ErrRevoked)
			return ctx
		},
	} {
		t.Run(name, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				p := newPoller(w, eagerBalancer, persistence.CommitInterval(time.Hour))
				w.Produce(0, "done", "a", "b")
				records := p.take(3)
				owner := p.owner()
				finish := owner.holdRelease()
				require.NoError(t, owner.Done(records[0]))
				p.rebalance(records[0])
				synctest.Wait()

				_, _, err := p.Recover(contextOf(records[1]), records[1].Key)
				require.ErrorIs(t, err, persistence.ErrNotOwned)
				p.requireEnded(owner, records[2])
				finish()
				kit.Await(t, owner.ctx.Done())
				require.EqualValues(t, 1, w.Committed(0).Offset)
			})
		})
	}
}

func TestEveryCallFailsDuringTheFinalCommit(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "a")
		network := w.NewNetwork()
		p := newPoller(w, append(slices.Clip(eagerBalancer), network.Opt()))
		r := p.take(1)[0]
		state, owner := p.stateBefore(r), p.owner()
		end, written := network.All(kmsg.EndTxn, kit.Hold), make(chan error)
		go func() { written <- p.Write(r.Context, state.Update(r, r.Value)) }()
		end.Await()
		require.NoError(t, p.done(r))
		p.rebalance(r)
		synctest.Wait()

		require.ErrorIs(t, p.Write(r.Context, state.Update(r, nil)), persistence.ErrNotOwned)
		p.requireEnded(owner, r)
		end.Release()
		require.NoError(t, kit.Await(t, written), "a write that was accepted earlier still commits")
	})
}

func TestAHandoverWaitsForTheHandlersWrites(t *testing.T) {
	standbyTest(t, 1, func(t *testing.T, g *standbyGroup) {
		p := newPoller(g.Env, nil, persistence.Standbys(1))
		g.Produce(0, "k")
		r := p.take(1)[0]
		finish := p.owner().holdRelease()
		next := g.StartKafka(false, g.kafka(g.NewNetwork()), persistence.Standbys(1))
		time.Sleep(5 * time.Second)
		closed := make(chan error, 1)
		go func() { closed <- p.Close(g.Ctx) }()
		kit.Await(t, persistence.Revoked(r.Context))
		time.Sleep(2 * time.Second)
		require.NoError(t, p.Write(r.Context, persistence.NewSnapshot(r, r.Key, []byte("v"))))
		require.NoError(t, p.done(r))
		finish()
		require.NoError(t, kit.Await(t, closed))
		require.Equal(t, map[string]string{"k": "v"}, next.Own().State)
		require.EqualValues(t, 1, g.Committed(0).Offset)
	})
}
