package chaintest

import (
	"context"
	"fmt"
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
	"github.com/kafkafence/persistence/internal/testing/randomrun"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

// Random bounded jobs count the events of a backlog by value and minute, while members join, stop and crash and more
// events arrive. The model is a count of the backlog. Whenever a member of the last step returns nil, the results must
// be complete.
func TestRandomBoundedRunsCountExactlyTheirBacklog(t *testing.T) {
	tier.Race(t)
	for seed := range faketest.Seeds(6) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			rng := rand.New(rand.NewPCG(seed, 47))
			partitions := 1 + rng.Int32N(3)
			boundedBubble(t, partitions, func(w *boundedWorld) {
				want := boundedBacklog(w, rng, partitions)
				boundedDisturb(w, rng, partitions, boundedJob(w, rng, seed), want)
			})
		})
	}
}

// boundedBacklog writes events, some in committed or aborted transactions, and returns the expected results.
func boundedBacklog(w *boundedWorld, rng *rand.Rand, partitions int32) (want []string) {
	counts := make(map[string]int)
	for partition := range partitions {
		second := int64(1)
		for range rng.IntN(5) {
			var events []*kgo.Record
			kind := rng.IntN(3)
			for range 1 + rng.IntN(6) {
				second += rng.Int64N(40)
				e := boundedEvents(partition, second)[0]
				e.Key, e.Value = fmt.Append(e.Key, "-", rng.IntN(3)), fmt.Append(nil, "v", rng.IntN(4))
				if events = append(events, e); kind != 0 {
					counts[fmt.Sprintf("%s:%d", e.Value, second/60)]++
				}
			}
			if kind == 2 {
				w.put(events...)
			} else {
				w.begin("backlog", events...)(kind == 1)
			}
		}
	}
	for window, n := range counts {
		want = append(want, fmt.Sprint(window, "=", n))
	}
	slices.Sort(want)
	return want
}

// boundedJob returns the steps of a job, each of which takes some time for an event.
func boundedJob(w *boundedWorld, rng *rand.Rand, seed uint64) []persistencetest.Run {
	pause := time.Duration(rng.IntN(400)) * time.Millisecond
	count := boundedCount(w)
	fold, closeWindow := count.Fold, count.Timer
	count.Fold, count.Timer = boundedSlow(pause, fold), boundedSlow(pause, closeWindow)
	count.Persist = flow.Every(time.Duration(rng.IntN(2)) * time.Second)
	last := func(inputs ...string) persistencetest.Run {
		run := w.step("count", boundedFlow(count), inputs)
		if seed%2 == 0 {
			return run
		}
		return func(ctx context.Context, opts ...persistence.Option) error {
			return run(ctx, append(opts, persistence.LocalStore(store.Memory(2<<10)))...)
		}
	}
	if seed%3 == 0 {
		count.Rekey = []flow.Rekey{{From: "in", To: "rekeyed", Key: func(e *kgo.Record) ([]byte, error) { return e.Value, nil }}}
		return []persistencetest.Run{last("in", "rekeyed")}
	}
	forward := boundedForward()
	forward.Fold = boundedSlow(pause, func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
		k.Emit(&kgo.Record{Topic: "link", Key: e.Value, Value: e.Value})
		return nil
	})
	first := w.step("forward", boundedFlow(forward), boundedIn)
	if count.LinkInputs = boundedLink; seed%3 == 1 {
		return []persistencetest.Run{first, last("link")}
	}
	middle := boundedCopy("link2")
	middle.LinkInputs, middle.Links, count.LinkInputs = boundedLink, []string{"link2"}, []string{"link2"}
	return []persistencetest.Run{first, w.step("copy", boundedTransform(middle), boundedLink), last("link2")}
}

func boundedSlow[K, A any](pause time.Duration, call func(context.Context, K, A) error) func(context.Context, K, A) error {
	return func(ctx context.Context, k K, arg A) error {
		time.Sleep(pause)
		return call(ctx, k, arg)
	}
}

// boundedDisturb runs the steps to their end under random faults, and checks the results.
func boundedDisturb(w *boundedWorld, rng *rand.Rand, partitions int32, steps []persistencetest.Run, want []string) {
	complete := make(chan struct{}, 100)
	var groups []*randomrun.Group
	for step, run := range steps {
		groups = append(groups, randomrun.NewGroup(rng, func() *persistencetest.Member {
			return w.Start(func(ctx context.Context, opts ...persistence.Option) error {
				err := run(ctx, opts...)
				if err == nil && step == len(steps)-1 {
					complete <- struct{}{}
				}
				return err
			})
		}))
	}
	captured := func() bool { // every partition of the first step has committed its end
		first := map[bool]string{true: "count", false: "forward"}[len(steps) == 1]
		for partition := range partitions {
			if !strings.Contains(w.log.String(), fmt.Sprintf(`msg="partition taken over" step=%s topic=in partition=%d `, first, partition)) {
				return false
			}
		}
		return true
	}
	for _, step := range rng.Perm(len(steps)) {
		groups[step].Join()
	}
	for range 10 {
		select {
		case <-complete:
			require.Equal(w, want, w.results())
		case <-time.After(time.Duration(rng.IntN(2500)) * time.Millisecond):
		}
		if captured() {
			w.put(boundedEvents(rng.Int32N(partitions), 1+rng.Int64N(1000))...)
		}
		group := faketest.Pick(rng, groups...)
		if len(group.Members) == 0 || (len(group.Members) < 3 && rng.IntN(2) == 0) {
			group.Join()
		} else if rng.IntN(3) > 0 {
			group.CrashOldest()
		} else if err := group.StopOldest(); err != nil {
			require.ErrorIs(w, err, context.Canceled)
		}
	}
	for step, group := range groups { // each step runs to its end before the next one is started again
		if len(group.Members) == 0 {
			group.Join()
		}
		time.Sleep(10 * time.Second)
		for _, m := range group.Members {
			require.NoError(w, m.Wait())
			if step == len(steps)-1 {
				require.Equal(w, want, w.results())
			}
		}
	}
	require.NotContains(w, w.log.String(), "stalled")
}
