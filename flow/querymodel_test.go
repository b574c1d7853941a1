package flow_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

// Folds, timers and ticks change a slice in place, slowly, and some of them fail or are rejected. Every read must equal
// a snapshot that is committed at that moment, and once the service is idle, the newest one.
func TestGetAgreesWithTheLog(t *testing.T) {
	for seed := *modelSeed; seed < *modelSeed+faketest.Seeds(*modelPrograms); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			storeTest(t, 1, func(c *persistencetest.Cluster) { readWhileFolding(t, c, rand.New(rand.NewPCG(seed, 0))) })
		})
	}
}

func readWhileFolding(t *testing.T, c *persistencetest.Cluster, random *rand.Rand) {
	change := func(ctx context.Context, k *flow.Key[[]int], to int) error {
		if k.State == nil {
			k.State = []int{0}
		}
		k.State[0] = -1 // never committed
		err := sleepCtx(ctx, time.Duration(to%4)*5*time.Millisecond)
		k.State[0] = to
		return err
	}
	spec := flow.Spec[[]int]{Codec: flow.JSON[[]int](1), Workers: 1 + random.IntN(2), Poison: flow.DeadLetters("dead"),
		Persist: []flow.Persist{flow.Every(0), flow.Every(100 * time.Millisecond)}[random.IntN(2)],
		Fold: func(ctx context.Context, k *flow.Key[[]int], e *kgo.Record) error {
			switch string(e.Value) {
			case "skip":
				k.Skip()
				return sleepCtx(ctx, 10*time.Millisecond)
			case "delete":
				k.Delete()
			case "expire":
				k.ExpireAt(time.Now().Add(20 * time.Millisecond))
			case "reject":
				k.Emit(&kgo.Record{Topic: "no such topic"})
			case "fail":
				return errors.Join(change(ctx, k, 3), errors.New("failed"))
			}
			return change(ctx, k, 10+int(e.Offset))
		},
		TickEvery: 300 * time.Millisecond,
		Tick: func(ctx context.Context, tick *flow.Tick[[]int]) error {
			return tick.Each(func(k *flow.Key[[]int]) error {
				if k.State[0] > 1000 {
					k.Skip()
					return nil
				}
				return change(ctx, k, k.State[0]+1000)
			})
		}}
	var opts []persistence.Option
	if random.IntN(4) == 0 {
		opts = append(opts, persistence.LocalStore(store.Memory(0)))
	}
	f, err := flow.New(spec)
	require.NoError(t, err)
	m := c.Start(runOnModule(f.Run, opts...))
	c.Produce(events("a=")...)
	c.Settle(m)

	type reading struct {
		key, state string
		at         time.Time
	}
	var readings []reading
	read := func(key string) {
		a, err := f.Get(context.Background(), key)
		require.NoError(t, err)
		state := ""
		if a.Exists() {
			state = fmt.Sprint(a.State)
		}
		readings = append(readings, reading{key, state, time.Now()})
	}
	keys := []string{"a", "b", "c"}
	for range 8 {
		var burst []*kgo.Record
		for range 12 {
			burst = append(burst, keyed(keys[random.IntN(3)], strings.Split("skip,delete,expire,reject,fail,,,", ",")[random.IntN(8)]))
		}
		produceAll(t, c, burst)
		for range 60 {
			time.Sleep(2 * time.Millisecond)
			read(keys[random.IntN(3)])
		}
	}
	c.Settle(m)
	time.Sleep(time.Second)
	for _, key := range keys {
		read(key)
	}

	// A snapshot's timestamp is from before its commit.
	history := map[string][]reading{}
	for _, r := range c.Read(c.Snapshots()) {
		history[string(r.Key)] = append(history[string(r.Key)], reading{state: string(r.Value), at: r.Timestamp})
	}
	for _, key := range keys {
		remaining := append([]reading{{}}, history[key]...)
		for _, r := range readings {
			if r.key != key {
				continue
			}
			i := slices.IndexFunc(remaining, func(s reading) bool { return s.state == r.state && !s.at.After(r.at) })
			require.NotEqual(t, -1, i, "%v is not committed, or older than an earlier read: %v", r, remaining)
			remaining = remaining[i:]
		}
		require.Equal(t, remaining[len(remaining)-1].state, remaining[0].state)
	}
}

func TestPagesInMemoryFollowAddedAndDeletedKeys(t *testing.T) {
	storeTest(t, 2, func(c *persistencetest.Cluster) {
		random := rand.New(rand.NewPCG(1, 0))
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			if string(e.Value) == "delete" {
				k.Delete()
			}
			return nil
		})
		spec.Workers = 2
		f, err := flow.New(spec)
		require.NoError(t, err)
		m, model := c.Start(runOnModule(f.Run)), map[string]bool{}
		for _, changes := range []int{300, 50, 12_000, 50, 300} { // the third round outdates the index
			var burst []*kgo.Record
			for range changes {
				key, value := numberedKey(random.IntN(20*changes)), []string{"", "", "delete"}[random.IntN(3)]
				if burst, model[key] = append(burst, keyed(key, value)), true; value == "delete" {
					delete(model, key)
				}
			}
			produceAll(t, c, burst)
			c.Settle(m)
			time.Sleep(5 * time.Second)
			var listed []string
			for after, size := "", 1+random.IntN(200); ; after = listed[len(listed)-1] {
				page, _, err := f.Page(context.Background(), after, size)
				require.NoError(t, err)
				for _, a := range page {
					listed = append(listed, a.Key)
				}
				if len(page) < size {
					break
				}
			}
			require.Equal(t, slices.Sorted(maps.Keys(model)), listed)
		}
	})
}
