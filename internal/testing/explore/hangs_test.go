package explore

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

// hang is a point at which a member can stop making progress.
type hang struct {
	point      string     // an argument of hanger.at or hanger.hangs
	requests   []kmsg.Key // or the requests that get no answer
	rebalances int        // one every 8 s
	report     string     // part of the error of Health.Ready
}

var hangs = []hang{
	{point: "Key", report: "Spec.Key"},
	{point: "Fold", report: "folding"},
	{point: "Fold", rebalances: 100, report: "is stalled"},
	{point: "Timer", report: "timer"},
	{point: "Tick", report: "tick"},
	{point: "a timer that sets itself", report: "timer"},
	{point: "transient errors", report: "is stalled"},
	{point: "OnPartitionsAssigned", rebalances: 1, report: "rebalance callback"},
	{point: "OnPartitionsRevoked", rebalances: 1, report: "rebalance callback"},
	{point: "GivenUp", rebalances: 1, report: "Trace.GivenUp"},
	{point: "TakenOver", rebalances: 1, report: "partition 0"},
	{point: "RecoveryDone", rebalances: 1, report: "recovery"},
	{point: "Transaction", report: "is stalled"},
	{point: "OnFetchRecordUnbuffered", report: "to be fetched"},
	{point: "disk read", report: "local store"},
	{requests: []kmsg.Key{kmsg.Fetch}, report: "to be fetched"},
	{requests: []kmsg.Key{kmsg.Fetch, kmsg.ListOffsets}, report: "the leader of"},
	{requests: []kmsg.Key{kmsg.Produce}, report: "to commit"},
	{requests: []kmsg.Key{kmsg.TxnOffsetCommit}},
	{requests: []kmsg.Key{kmsg.EndTxn}},
	{requests: []kmsg.Key{kmsg.InitProducerID}, rebalances: 1},
	{requests: []kmsg.Key{kmsg.OffsetFetch}, rebalances: 1},
	{requests: []kmsg.Key{kmsg.JoinGroup}, rebalances: 1},
	{requests: []kmsg.Key{kmsg.SyncGroup}, rebalances: 1},
}

// hanger blocks the code at one point while it is active. It is also the member's store and a kgo hook.
type hanger struct {
	store.DB
	point  string
	active atomic.Bool
}

func (h *hanger) hangs(point string) bool { return point == h.point && h.active.Load() }

func (h *hanger) at(point string) { _ = h.until(context.Background(), point) }

func (h *hanger) until(ctx context.Context, point string) error {
	for h.hangs(point) && wait.Sleep(ctx, time.Second) {
	}
	return ctx.Err()
}

func (h *hanger) OnFetchRecordUnbuffered(*kgo.Record, bool) { h.at("OnFetchRecordUnbuffered") }

func (h *hanger) Open(ctx context.Context) (_ store.DB, err error) {
	h.DB, err = store.Memory(1 << 20).Open(ctx)
	return h, err
}

func (h *hanger) Get(key []byte) ([]byte, bool, error) {
	if strings.HasSuffix(string(key), "during") {
		h.at("disk read")
	}
	return h.DB.Get(key)
}

func (h *hanger) spec() flow.Spec[int] {
	return flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Workers: 1, TickEvery: time.Second,
		Key:  func(e *kgo.Record) []byte { h.at("Key"); return e.Key },
		Tick: func(ctx context.Context, _ *flow.Tick[int]) error { return h.until(ctx, "Tick") },
		Fold: func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
			if h.hangs("transient errors") {
				return persistence.ErrTransient
			}
			k.State++
			k.SetTimer("t", e.Timestamp.Add(time.Second))
			return h.until(ctx, "Fold")
		},
		Timer: func(ctx context.Context, k *flow.Key[int], name string) error {
			if h.hangs("a timer that sets itself") {
				time.Sleep(time.Second)
				k.SetTimer(name, k.Now())
			}
			return h.until(ctx, "Timer")
		}}
}

func (h *hanger) options() []persistence.Option {
	callback := func(point string) func(context.Context, *kgo.Client, map[string][]int32) {
		return func(context.Context, *kgo.Client, map[string][]int32) { h.at(point) }
	}
	opts := []persistence.Option{persistence.Logger(slog.New(slog.DiscardHandler)), persistence.RevokeTimeout(time.Second),
		persistence.ProgressTimeout(3 * time.Second), persistence.HandlerTimeout(6*time.Second, persistence.Report),
		persistence.Kafka(kgo.Balancers(kgo.RangeBalancer()), kgo.FetchMaxWait(time.Second), kgo.SessionTimeout(20*time.Second), kgo.WithHooks(h),
			kgo.OnPartitionsAssigned(callback("OnPartitionsAssigned")), kgo.OnPartitionsRevoked(callback("OnPartitionsRevoked")))}
	if h.point == "disk read" {
		opts = append(opts, persistence.LocalStore(h))
	}
	return opts
}

func (h *hanger) trace() persistence.Trace {
	return persistence.Trace{
		GivenUp:      func(persistence.GiveUpInfo) { h.at("GivenUp") },
		TakenOver:    func(persistence.TakeoverInfo) { h.at("TakenOver") },
		RecoveryDone: func(persistence.RecoveryInfo) { h.at("RecoveryDone") },
		Transaction:  func(persistence.TransactionInfo) { h.at("Transaction") },
	}
}

// Each hang must make the member unready for as long as it lasts, and no longer.
func TestExploreHangs(t *testing.T) {
	tier.Explore(t)
	if !virtual || *faults != "" {
		t.Skip("needs -tags synctests and no -faults; use make explore")
	}
	for _, c := range hangs {
		name := c.point
		for _, key := range c.requests {
			name += key.Name()
		}
		t.Run(name, func(t *testing.T) { synctest.Test(t, c.run) })
	}
}

func (c hang) run(t *testing.T) {
	backend, _ := kit.Virtual(t)
	env := kit.NewEnv(t, backend, 1)
	env.Ctx = t.Context()
	h, network := &hanger{point: c.point}, env.NewNetwork()
	f, err := flow.New(h.spec())
	require.NoError(t, err)
	m, err := persistence.New(env.Options([]kgo.Opt{network.Opt()}, h.options()...)...)
	require.NoError(t, err)
	require.NoError(t, m.AddTrace(h.trace()))
	var running sync.WaitGroup
	defer running.Wait()
	defer m.Close(t.Context())
	running.Go(func() { _ = f.Run(t.Context(), m) }) // Health has the error

	// await waits until a condition has held for 10 s.
	await := func(what string, holds func(ready error) bool) {
		for began, since := time.Now(), time.Now(); time.Since(since) < 10*time.Second; time.Sleep(time.Second / 2) {
			if ready := m.Health().Ready(); !holds(ready) {
				since = time.Now()
				require.Less(t, since.Sub(began), time.Minute, "waiting for %s; Ready returns %v", what, ready)
			}
		}
	}
	env.Produce(0, "before")
	await("the start", func(ready error) bool { return ready == nil })

	var held []*kit.Fault
	for _, key := range c.requests {
		held = append(held, network.All(key, kit.Hold))
	}
	h.active.Store(true)
	release := func() {
		h.active.Store(false)
		for _, fault := range held {
			fault.Release()
		}
	}
	defer release()
	running.Go(func() {
		for i := 0; i < c.rebalances && h.active.Load(); i++ {
			sealed.Open(m).Client().ForceRebalance()
			time.Sleep(8 * time.Second)
		}
	})
	for range 2 {
		time.Sleep(2 * time.Second)
		env.Produce(0, "during")
	}
	await("any report", func(ready error) bool { return ready != nil })
	env.Eventually("the report has the cause", func() bool { return strings.Contains(m.Health().Missing, c.report) })

	release()
	await("the report to clear", func(ready error) bool { return ready == nil && env.Committed(0).Offset == 3 })
}
