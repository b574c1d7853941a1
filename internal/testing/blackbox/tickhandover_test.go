package blackbox

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/store"
)

// This file tests a loop with ticks that takes a partition over, or whose input gets another leader.

func TestAPromotedStandbyFinishesAnInterruptedSweep(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		storeStatesToSweep(t, w)

		var ownerVisits, standbyVisits, recoveredRecords atomic.Int64
		startMember := func(visits *atomic.Int64) *processor {
			start := withTicks(announce("before", time.Minute), sweep(func() {
				visits.Add(1)
				time.Sleep(15 * time.Millisecond) // the sweep must outlast the rebalance, because the owner works until then
			}), announce("after", time.Minute))

			trace := persistence.Trace{RecoveryDone: func(info persistence.RecoveryInfo) { recoveredRecords.Store(info.Records) }}
			return start(w, echoValue, smallTransactions, persistence.Standbys(1), persistence.LocalStore(store.Memory(1<<20)), persistence.WithTrace(trace))
		}

		owner := startMember(&ownerVisits)
		w.Eventually("the owner is ready", func() bool { return owner.Health().Ready() == nil })
		standby := startMember(&standbyVisits)
		w.Eventually("the standby is warm", func() bool {
			local := standby.Health().Store
			return local != nil && len(local.Copies) == 1 && local.Copies[0].Standby && local.Copies[0].Warm
		})

		sleepUntil(time.Minute)
		w.Eventually("the sweep has begun", func() bool { return ownerVisits.Load() > sweptStates+sweptStates/4 }) // after its rehearsal
		require.NoError(t, owner.stop(t))

		produceAt(w, time.Now(), "next")
		w.Eventually("the record is committed", func() bool { return w.Committed(0).Offset == sweptStates+1 })
		require.NoError(t, standby.stop(t))

		swept := slices.Sorted(strings.FieldsSeq(distinctKeys(sweptStates)))
		require.Equal(t, slices.Concat([]string{"before Jan 1 00:01"}, swept, []string{"after Jan 1 00:01", "next"}), outputValues(w))
		require.Empty(t, w.Values(0))
		require.NotZero(t, standbyVisits.Load(), "the owner has left a part of the sweep")
		require.Less(t, recoveredRecords.Load(), int64(sweptStates), "the standby has used its copy")
	})
}

// The leader changes just before each tick, while a record is not fetched yet. Only the new leader's high watermark shows that record.
func TestTicksFollowTheLeaderOfTheInput(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const brokers = 3
		backend, cluster := kit.VirtualBrokers(t, brokers)
		w := newProcessEnv(t, backend, 1)
		network := w.NewNetwork()
		p := withTicks(announce("tick", time.Minute))(w, echoValue, persistence.Kafka(network.Opt()))

		var want []string
		for minute := 1; minute <= brokers; minute++ {
			tickTime := time.Duration(minute) * time.Minute
			sleepUntil(tickTime - 7*time.Second) // the running fetch ends within five seconds
			fetches := network.All(kmsg.Fetch, kit.Hold)
			sleepUntil(tickTime - time.Second)
			produceAt(w, time.Now(), strconv.Itoa(minute))
			require.NoError(t, cluster.MoveTopicPartition(w.Input, 0, (cluster.LeaderFor(w.Input, 0)+1)%brokers))
			sleepUntil(tickTime + 5*time.Second)
			fetches.Release()

			sleepUntil(tickTime + 20*time.Second)
			want = append(want, strconv.Itoa(minute), fmt.Sprintf("tick Jan 1 00:%02d", minute))
			require.Equal(t, want, outputValues(w))
		}
		require.NoError(t, p.stop(t))
	})
}

func TestALoopCannotDamageTheTimerRecordsOfAFlow(t *testing.T) {
	const timers = 200 // a key with up to 128 timers has no timer records
	reminders, err := flow.New(flow.Spec[int]{
		Codec:       flow.JSON[int](1),
		Collections: []flow.Collection{flow.TimerRecords()},
		Fold: func(_ context.Context, k *flow.Key[int], r *kgo.Record) error {
			k.State++
			k.SetTimer(fmt.Sprint(r.Offset), k.Now().Add(3*time.Minute))
			return nil
		},
		Timer: func(_ context.Context, k *flow.Key[int], name string) error {
			k.Emit(&kgo.Record{Topic: "out", Value: []byte(name)})
			return nil
		},
	})
	require.NoError(t, err)
	startFlow := startFunc(func(w *kit.Env, _ processFunc, opts ...persistence.Option) *processor {
		run := func(m *persistence.Module, ctx context.Context, _ func(*kgo.Record) error) error {
			return reminders.Run(ctx, m)
		}
		return startWith(w, run, nil, opts...)
	})

	for name, process := range map[string]processFunc{
		"a call that reads":       countRecord,
		"a call that only writes": func(m *persistence.Module, r *kgo.Record) error { return setText(m, r, "k", "0") },
		"a sweep":                 nil,
	} {
		t.Run(name, func(t *testing.T) {
			storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
				produceKeys(w, 0, strings.Repeat("k ", timers))
				startFlow.run(t, w, timers, nil, storage...)
				states := w.Values(0)

				if process != nil {
					produceKeys(w, 0, "k")
				}
				loop := withTicks(sweep(func() {}))(w, process, storage...)
				sleepUntil(70 * time.Second)
				require.NoError(t, loop.stop(t))
				require.Len(t, loop.log.Lines("level=ERROR", "partition refused", "only a flow can read"), 1)
				require.Equal(t, states, w.Values(0))
				require.EqualValues(t, timers, w.Committed(0).Offset)

				startFlow.runFor(t, w, 4*time.Minute, nil, storage...)
				require.Len(t, outputValues(w), int(w.End(w.Input, 0)), "each record's timer has fired")
			})
		})
	}
}
