package flow_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

// clockReporter emits "VALUE@STREAMTIME" for each event.
func clockReporter(before func(*kgo.Record) error) flow.Spec[int] {
	spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
		k.Emit(&kgo.Record{Topic: "out", Value: fmt.Appendf(nil, "%s@%d", e.Value, k.Now().UnixMilli())})
		return before(e)
	})
	spec.Clock, spec.Workers = flow.WatermarkClock, 3
	return spec
}

func eventAt(topic, key, value string, millis int64) *kgo.Record {
	return &kgo.Record{Topic: topic, Key: []byte(key), Value: []byte(value), Timestamp: time.UnixMilli(millis)}
}

func deleteGroups(t *testing.T, c *persistencetest.Cluster) {
	cl, err := kgo.NewClient(c.Kafka()...)
	require.NoError(t, err)
	defer cl.Close()
	groups, err := kadm.NewClient(cl).ListGroups(context.Background())
	require.NoError(t, err)
	deleted, err := kadm.NewClient(cl).DeleteGroups(context.Background(), groups.Groups()...)
	require.NoError(t, errors.Join(err, deleted.Error()))
}

// Each fold must see the highest timestamp of its input up to its event. The service fails in a slow fold, so
// that other keys have committed later events than the offset it restarts from.
func TestStreamTimeDoesNotDependOnRestarts(t *testing.T) {
	tier.Long(t)
	for seed := range faketest.Seeds(20) {
		bubble(t, func(c *persistencetest.Cluster) {
			r := rand.New(rand.NewPCG(seed, 0))
			inputs := []string{c.Input()}
			if seed%2 == 1 {
				c.CreateInput("second")
				inputs = append(inputs, "second")
			}
			var want []string
			clocks, base := map[string]int64{}, time.Now().UnixMilli()
			for round := range 3 {
				topic := inputs[r.IntN(len(inputs))]
				for i := range 8 {
					name, millis := fmt.Sprint(round, "-", i), base+int64(len(want))*10+r.Int64N(100)
					clocks[topic] = max(clocks[topic], millis)
					want = append(want, fmt.Sprint(name, "@", clocks[topic]))
					c.Produce(eventAt(topic, strconv.Itoa(r.IntN(6)), name, millis))
				}
				failing := fmt.Sprint(round, "-", r.IntN(8))
				var failed atomic.Bool
				run := service(clockReporter(func(e *kgo.Record) error {
					if string(e.Value) != failing || failed.Load() {
						return nil
					}
					time.Sleep(time.Second)
					failed.Store(true)
					return errors.New("injected")
				}))
				m := c.Start(run)
				c.Eventually("the fold fails", failed.Load)
				_ = m.Stop() // reports the failure unless the shutdown came first
				if r.IntN(3) == 0 {
					deleteGroups(t, c)
				}
				m = c.Start(run)
				c.Settle(m)
				require.NoError(t, m.Stop())
			}
			require.ElementsMatch(t, want, values(c.Read("out")), "seed %d", seed)
		})
	}
}

func TestSkippedEventsAdvanceStreamTimeAndARebuildResetsIt(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		base := time.Now().UnixMilli()
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			if k.State = int(k.Now().UnixMilli() - base); string(e.Key) == "skipped" {
				k.Skip()
			}
			return nil
		})
		spec.Clock = flow.WatermarkClock
		drain := func(opts ...persistence.Option) {
			m := c.Start(service(spec, opts...))
			c.Settle(m)
			require.NoError(t, m.Stop())
		}
		for _, e := range []*kgo.Record{eventAt("", "early", "", base+10), eventAt("", "skipped", "", base+90), eventAt("", "late", "", base+20)} {
			c.Produce(e)
			drain()
		}
		want := map[string]string{"early": "10", "late": "90"}
		require.Equal(t, want, c.State())
		c.Rewind()
		drain(persistence.OnMismatch(persistence.OffsetBehind, persistence.Rebuild))
		require.Equal(t, want, c.State())
	})
}

func TestDecodeIsRetriedButNeverMakesADeadLetter(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var failures atomic.Int32
		unavailable := errors.New("schema registry unavailable")
		spec := counter(nil)
		spec.Codec = flow.NewCodec("registry", 1, spec.Codec.Encode, func(data []byte) (int, error) {
			if failures.Add(-1) >= 0 {
				return 0, unavailable
			}
			return strconv.Atoi(string(data))
		})
		spec.Poison = flow.Retry(2, time.Second, flow.DeadLetters("dead"))
		start := func(failing int32) *persistencetest.Member {
			failures.Store(failing)
			c.Produce(keyed("k", "event"))
			return c.Start(service(spec))
		}
		m := start(0)
		c.Settle(m)
		require.NoError(t, m.Stop())

		m = start(3)
		c.Eventually("the first attempt fails", func() bool { return failures.Load() < 3 })
		require.NoError(t, m.Stop(), "a shutdown during the backoff is graceful")
		require.ErrorIs(t, start(3).Wait(), unavailable)

		c.Settle(start(2))
		require.Equal(t, map[string]string{"k": "4"}, c.State())
		require.Empty(t, c.Read("dead"))
	})
}

func TestRecoveryReleasesTheMemoryOfDeletedKeys(t *testing.T) {
	if testing.Short() {
		t.Skip("writes 300,000 records")
	}
	heap := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.GC() // empties sync.Pool's victim cache
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	bubble(t, func(c *persistencetest.Cluster) {
		memberHeap := func(offset int64) int64 {
			c.Produce(keyed("k", "event"))
			// Fetches are small, because kfake keeps each connection's largest response in this heap.
			m := c.Start(service(counter(nil), persistence.RecoveryMaxBytes(2<<20), persistence.OnMismatch(persistence.ForeignSnapshots, persistence.Accept)))
			c.Eventually("the event is committed", func() bool { return c.Committed(0) == offset })
			serving := heap()
			require.NoError(t, m.Stop())
			t.Log("the member held", serving-heap(), "bytes")
			return serving - heap()
		}
		empty := memberHeap(1)
		const keys = 150_000
		cl, err := kgo.NewClient(c.Kafka()...)
		require.NoError(t, err)
		for _, value := range [][]byte{[]byte("1"), nil} {
			rows := make([]*kgo.Record, keys)
			for i := range rows {
				rows[i] = &kgo.Record{Topic: c.Snapshots(), Key: []byte(strconv.Itoa(i)), Value: value}
			}
			require.NoError(t, cl.ProduceSync(context.Background(), rows...).FirstErr())
		}
		cl.Close()
		require.Less(t, memberHeap(2)-empty, int64(keys*25), "a map slot alone takes 25 bytes")
	})
}

// A stored timer outlives its owner, and also a deploy that lacks Spec.Timer.
func TestAStoredTimerNeedsItsHandlerAndFiresOnce(t *testing.T) {
	tier.Long(t)
	withHandler := counter(func(k *flow.Key[int], e *kgo.Record) error {
		if string(e.Value) == "set" {
			k.SetTimer("wake", k.Now().Add(time.Minute))
		}
		return nil
	})
	withHandler.Timer = func(_ context.Context, k *flow.Key[int], name string) error {
		k.Emit(&kgo.Record{Topic: "out", Value: []byte(name)})
		return nil
	}

	for name, clock := range map[string]flow.Clock{"wall": flow.WallClock, "watermark": flow.WatermarkClock} {
		for _, hasStore := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/store=%t", name, hasStore), func(t *testing.T) {
				bubble(t, func(c *persistencetest.Cluster) {
					start := func(spec flow.Spec[int], event string) *persistencetest.Member {
						spec.Clock = clock
						c.Produce(events(event)...)
						if hasStore {
							return c.Start(service(spec, persistence.LocalStore(store.Memory(1<<20))))
						}
						return c.Start(service(spec))
					}

					m := start(withHandler, "a=set")
					c.Settle(m)
					m.Crash()
					require.Empty(t, c.Read("out"))
					time.Sleep(2 * time.Minute) // the timer becomes due while no member runs

					require.ErrorContains(t, start(counter(nil), "b=1").Wait(), `timer "wake" is due, but Spec.Timer is nil`)

					for range 2 {
						m = start(withHandler, "a=1")
						c.Settle(m)
						c.Eventually("the timer has fired", func() bool { return len(c.Read("out")) > 0 })
						require.NoError(t, m.Stop())
					}
					require.Equal(t, []string{"wake"}, values(c.Read("out")))
					require.Equal(t, map[string]string{"a": "3", "b": "1"}, c.State())
				})
			})
		}
	}
}
