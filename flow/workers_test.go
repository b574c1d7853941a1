package flow_test

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

// It counts the goroutines of the process, so it must not run in parallel.
func TestGoroutinesDoNotGrowWithPartitionsTimesWorkers(t *testing.T) {
	const partitions, many = 16, 128
	goroutines := func(workers int) (blocked, idle int) {
		persistencetest.Bubble(t, partitions, func(c *persistencetest.Cluster) {
			hold, release := context.WithCancel(context.Background())
			defer release()
			var folds atomic.Int64
			spec := counter(func(*flow.Key[int], *kgo.Record) error {
				folds.Add(1)
				<-hold.Done()
				return nil
			})
			spec.Workers = workers
			produceKeys(t, c, partitions*many)
			m := c.Start(service(spec))
			c.Eventually("all workers are in a fold", func() bool { return folds.Load() == int64(workers) })
			time.Sleep(time.Second) // gives needless goroutines time to start
			blocked = runtime.NumGoroutine()
			release()
			c.Settle(m)
			idle = runtime.NumGoroutine()
		})
		return blocked, idle
	}
	blockedWithFew, idleWithFew := goroutines(2)
	blocked, idle := goroutines(many)
	t.Logf("%d workers add %d goroutines in a backlog, and %d when idle", many, blocked-blockedWithFew, idle-idleWithFew)
	assert.Less(t, blocked-blockedWithFew, 2*many, "in a backlog")
	assert.Less(t, idle-idleWithFew, many, "when idle")
}

func TestASlowKeyDelaysNoOtherKeyUnderTheWallClock(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		const others, slowFold = 50, 5 * time.Second
		spec := counter(func(k *flow.Key[int], _ *kgo.Record) error {
			if string(k.Key()) == "slow" {
				time.Sleep(slowFold)
			}
			return nil
		})
		spec.Workers = 2
		m := c.Start(service(spec))
		c.Produce(keyed("first", ""))
		c.Settle(m)
		began := time.Now()
		c.Produce(events("slow=1", "slow=2", "slow=3")...)
		produceKeys(t, c, others)
		c.Eventually("the other keys are committed", func() bool { return len(c.State()) > others })
		assert.Less(t, time.Since(began), slowFold/2)
		c.Settle(m)
		require.Equal(t, "3", c.State()["slow"])
	})
}

// slowReadStore delays each Get once slow is set, and records how many overlap.
type slowReadStore struct {
	store.Store
	delay   time.Duration
	slow    atomic.Bool
	reading atomic.Int64
	overlap peak
}

func (s *slowReadStore) Open(ctx context.Context) (store.DB, error) {
	db, err := s.Store.Open(ctx)
	return slowReadDB{db, s}, err
}

type slowReadDB struct {
	store.DB
	s *slowReadStore
}

func (db slowReadDB) Get(key []byte) ([]byte, bool, error) {
	if s := db.s; s.slow.Load() {
		s.overlap.observe(int(s.reading.Add(1)))
		time.Sleep(s.delay)
		s.reading.Add(-1)
	}
	return db.DB.Get(key)
}

func TestSlowReadsOfOnePartitionOverlapUpToWorkers(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	const keys = 2000
	for _, test := range []struct {
		workers    int
		read, call time.Duration
	}{
		{workers: 8, read: 200 * time.Microsecond},
		{workers: 8, read: 5 * time.Millisecond},
		{workers: 8, read: 60 * time.Millisecond},
		{workers: 64, read: 5 * time.Millisecond},
		{workers: 8, read: 5 * time.Millisecond, call: 5 * time.Millisecond},
	} {
		for _, backlog := range []string{"events", "timers"} {
			t.Run(fmt.Sprintf("%s, %d workers, reads of %v, calls of %v", backlog, test.workers, test.read, test.call), func(t *testing.T) {
				storeTest(t, 1, func(c *persistencetest.Cluster) {
					s := &slowReadStore{Store: store.Memory(16 << 20), delay: test.read}
					began := time.Now().Add(time.Minute).Truncate(time.Second)
					spec := counter(func(k *flow.Key[int], _ *kgo.Record) error {
						if backlog == "timers" {
							k.SetTimer("t", began)
						}
						return nil
					})
					var calls atomic.Int64
					ended := make(chan time.Time, 1)
					step := func() error {
						time.Sleep(test.call)
						if calls.Add(1) == keys {
							s.slow.Store(false)
							ended <- time.Now()
						}
						return nil
					}
					spec.Workers = test.workers
					spec.Persist = flow.Every(time.Hour) // storing a snapshot reads its key too
					spec.Timer = func(context.Context, *flow.Key[int], string) error { return step() }
					produceKeys(t, c, keys)
					first := startStored(t, c, spec, s)
					c.Eventually("all events are folded", func() bool { return first.Stats().Unsaved == keys })
					require.NoError(t, first.Stop())

					spec.Fold = func(context.Context, *flow.Key[int], *kgo.Record) error { return step() }
					startStored(t, c, spec, s).serve(c, 1) // with an empty cache
					time.Sleep(time.Until(began) - time.Millisecond)
					s.slow.Store(true)
					if backlog == "events" {
						var shuffled []*kgo.Record
						for _, i := range rand.New(rand.NewPCG(1, 0)).Perm(keys) {
							shuffled = append(shuffled, keyed(numberedKey(i), ""))
						}
						produceAll(t, c, shuffled)
						began = time.Now()
					}
					c.Eventually("the backlog is done", func() bool { return len(ended) > 0 })
					took := (<-ended).Sub(began)
					ideal := keys * (test.read + test.call) / time.Duration(test.workers)
					t.Logf("took %v, ideally %v, with up to %d reads at once", took, ideal, s.overlap.observe(0))
					assert.Equal(t, test.workers, s.overlap.observe(0))
					assert.Less(t, took, ideal*11/10+5*test.read) // the first loads are small
				})
			})
		}
	}
}

// Keeping workers for other partitions must cost a busy partition nothing unless the program has chosen a limit.
func TestByDefaultOnePartitionRunsAFoldOnEachProcessorAndLeavesAWorker(t *testing.T) {
	for _, processors := range []int{2, 8} {
		defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(processors))
		persistencetest.Bubble(t, 4, func(c *persistencetest.Cluster) {
			hold, release := context.WithCancel(context.Background())
			defer release()
			var hung atomic.Int64
			c.Start(service(counter(func(_ *flow.Key[int], e *kgo.Record) error {
				if e.Partition == 0 {
					hung.Add(1)
					<-hold.Done()
				}
				return nil
			})))

			produceKeys(t, c, 100)
			c.Eventually("partition 0 has its workers", func() bool { return hung.Load() == int64(processors) })
			produceKeys(t, c, 100)
			c.Eventually("other partitions continue", func() bool { return slices.Contains(slices.Collect(maps.Values(c.State())), "2") })
			require.EqualValues(t, processors, hung.Load())
		})
	}
}
