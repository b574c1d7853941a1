package flow_test

import (
	"context"
	"fmt"
	"log/slog"
	"strconv"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// history records the state that each fold of an event started from. That state depends only on the preceding
// events, so an event that is folded again after an abort must see the same state.
type history struct {
	mu     sync.Mutex
	before map[string]int // the state before each event
	again  int            // events folded again
	wrong  []string
}

func (h *history) note(event string, state int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	found, ok := h.before[event]
	switch {
	case !ok:
		h.before[event] = state
	case found != state:
		h.wrong = append(h.wrong, fmt.Sprintf("event %s found %d, and %d the next time", event, found, state))
	default:
		h.again++
	}
}

// A failed transaction is either retried unchanged, or the ownership ends and its in-memory state is discarded.
func TestFoldsNeverSeeAbortedChanges(t *testing.T) {
	tier.Long(t)
	const events, keys = 120, 5
	type fixture struct {
		*kit.Env
		net    *kit.Network
		module *persistence.Module
	}
	evict := func(fx fixture) {
		id, _ := sealed.Open(fx.module).Client().GroupMetadata()
		fx.Evict(id)
	}
	// The request is held until the member is evicted from the group.
	evictedAt := func(key kmsg.Key, how kit.Action) func(fixture) func() {
		return func(fx fixture) func() {
			held := fx.net.Next(key, how)
			return func() {
				held.Await()
				evict(fx)
				held.Release()
			}
		}
	}
	once := func(fault func(fx fixture)) func(fixture) func() {
		return func(fx fixture) func() { fault(fx); return func() {} }
	}
	for name, c := range map[string]struct {
		// fault injects a fault in mid-stream. It returns a function to call once more events have been produced.
		fault func(fx fixture) (then func())
		again bool // events are folded again
	}{
		"TxnOffsetCommit request is lost":    {fault: once(func(fx fixture) { fx.net.Next(kmsg.TxnOffsetCommit, kit.LoseRequest) })},
		"TxnOffsetCommit response is lost":   {fault: once(func(fx fixture) { fx.net.Next(kmsg.TxnOffsetCommit, kit.LoseReply) })},
		"Produce request is lost":            {fault: once(func(fx fixture) { fx.net.Next(kmsg.Produce, kit.LoseRequest) })},
		"Produce response is lost":           {fault: once(func(fx fixture) { fx.net.Next(kmsg.Produce, kit.LoseReply) })},
		"EndTxn request is lost":             {fault: once(func(fx fixture) { fx.net.Next(kmsg.EndTxn, kit.LoseRequest).NonRetriable() })},
		"EndTxn response is lost":            {fault: once(func(fx fixture) { fx.net.Next(kmsg.EndTxn, kit.LoseReply).NonRetriable() })},
		"the owner is evicted":               {fault: once(evict), again: true},
		"evicted before TxnOffsetCommit":     {fault: evictedAt(kmsg.TxnOffsetCommit, kit.Hold), again: true},
		"evicted before EndTxn":              {fault: evictedAt(kmsg.EndTxn, kit.Hold), again: true},
		"evicted before the EndTxn response": {fault: evictedAt(kmsg.EndTxn, kit.HoldReply), again: true},
	} {
		t.Run(name, func(t *testing.T) {
			cluster := fakekafka.Must(kfake.NumBrokers(1))
			t.Cleanup(cluster.Close)
			fx := fixture{Env: kit.NewEnv(t, kit.Backend{Brokers: cluster.ListenAddrs(), TransactionVersion: 2}, 1)}
			out := fx.Input + "-out"
			fx.CreateTopic(out, 1, nil)
			fx.net = fx.NewNetwork()
			h := history{before: make(map[string]int)}
			struck := make(chan struct{})
			f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 64, MaxInFlight: 30,
				Fold: func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
					if string(e.Key) == "k0" && e.Offset >= events/3 {
						// So that other keys are persisted ahead of the committed offset.
						select {
						case <-struck:
						case <-ctx.Done():
							return ctx.Err()
						}
					}
					h.note(k.EventID(), k.State)
					k.State++
					k.Emit(&kgo.Record{Topic: out, Key: e.Key, Value: strconv.AppendInt(nil, int64(k.State), 10)})
					return nil
				}})
			require.NoError(t, err)
			fx.module, err = persistence.New(fx.Options([]kgo.Opt{fx.net.Opt()}, persistence.Logger(slog.New(slog.DiscardHandler)))...)
			require.NoError(t, err)
			ctx, stop := context.WithCancel(fx.Ctx)
			ended := make(chan error, 1)
			go func() { ended <- f.Run(ctx, fx.module) }()
			t.Cleanup(func() { stop(); _ = fx.module.Close(context.Background()) })

			produce := func(n int) {
				for i := range n {
					require.NoError(t, fx.Admin.ProduceSync(fx.Ctx, &kgo.Record{Topic: fx.Input, Key: fmt.Append(nil, "k", i%keys)}).FirstErr())
				}
			}
			produce(events / 3)
			fx.Eventually("the first events are committed", func() bool { return fx.Committed(0).Offset == events/3 })
			var feeding sync.WaitGroup
			feeding.Go(func() { produce(events / 3) })
			fx.Eventually("other keys are ahead of the committed offset", func() bool { return len(fx.Read(out, 0)) > events/3+keys })
			then := c.fault(fx)
			close(struck)
			then()
			feeding.Wait()
			produce(events / 3)
			fx.Eventually("all events are committed", func() bool { return fx.Committed(0).Offset == events })
			stop()
			require.NoError(t, <-ended)

			h.mu.Lock()
			defer h.mu.Unlock()
			require.Empty(t, h.wrong)
			require.Len(t, h.before, events)
			if c.again {
				t.Logf("%d events were folded again", h.again)
			} else {
				require.Zero(t, h.again, "the transaction was retried unchanged")
			}
			next := make(map[string]int)
			for _, r := range fx.Read(out, 0) {
				next[string(r.Key)]++
				require.Equal(t, strconv.Itoa(next[string(r.Key)]), string(r.Value), "key %s", r.Key)
			}
			for key, value := range fx.Values(0) {
				require.Equal(t, strconv.Itoa(events/keys), value, key)
				require.Equal(t, events/keys, next[key], key)
			}
		})
	}
}
