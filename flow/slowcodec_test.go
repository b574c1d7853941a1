package flow_test

import (
	"context"
	"encoding/json"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// If a codec runs under the partition's lock, these tests hang, because virtual time does not pass during a wait for a mutex.

type countsByKey = map[string]int

// countingInPlace returns a flow whose fold modifies its state in place, so only the codec can copy it.
func countingInPlace(beforeEncode func(countsByKey)) flow.Spec[countsByKey] {
	encode := func(state countsByKey) ([]byte, error) {
		beforeEncode(state)
		return json.Marshal(state)
	}
	decode := func(data []byte) (state countsByKey, err error) {
		err = json.Unmarshal(data, &state)
		return state, err
	}
	fold := func(_ context.Context, k *flow.Key[countsByKey], e *kgo.Record) error {
		if k.State == nil {
			k.State = make(countsByKey)
		}
		k.State[string(e.Key)]++
		return nil
	}
	return flow.Spec[countsByKey]{Codec: flow.NewCodec("counts", 1, encode, decode), Fold: fold, Workers: 32}
}

func TestTheCallsOfASlowCodecOverlap(t *testing.T) {
	tier.Long(t)
	const keys, encodeTime = 320, time.Second
	inMemoryAndStored(t, func(t *testing.T, c *persistencetest.Cluster, local func() []persistence.Option) {
		spec := countingInPlace(func(countsByKey) { time.Sleep(encodeTime) })
		c.Start(service(spec, local()...))

		began := time.Now()
		produceKeys(t, c, keys)
		c.Eventually("all keys are committed", func() bool { return c.Committed(0) == keys })
		require.Less(t, time.Since(began), 2*keys*encodeTime/time.Duration(spec.Workers))
	})
}

func TestAHungCodecIsReportedAndItsSnapshotHasNoLaterEvent(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		hold, release := context.WithCancel(context.Background())
		defer release()
		f, err := flow.New(countingInPlace(func(countsByKey) { <-hold.Done() }))
		require.NoError(t, err)
		m := startWatched(c, f)

		c.Produce(events("a=")...)
		c.Eventually("the stall is reported", func() bool { return m.stall() != nil })
		require.Contains(t, m.stall().WaitingFor, `the codec, for the state of key "a"`)

		c.Produce(events("a=", "b=", "c=")...)
		c.Eventually("the other keys are folded", func() bool { return f.Stats().Unsaved == 2 })

		release()
		c.Settle(m.Member)
		require.Equal(t, `{"a":1}`, string(c.Read(c.Snapshots())[0].Value))
		require.Equal(t, `{"a":2}`, c.State()["a"])
	})
}

func TestACodecThatHangsInAQueryBlocksOnlyItsKey(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		hold, release := context.WithCancel(context.Background())
		defer release()
		var hangsNext atomic.Bool
		f, err := flow.New(countingInPlace(func(countsByKey) {
			if hangsNext.Swap(false) {
				<-hold.Done()
			}
		}))
		require.NoError(t, err)
		m := c.Start(runOnModule(f.Run))
		c.Produce(events("a=")...)
		c.Settle(m)

		hangsNext.Store(true)
		answered := make(chan countsByKey, 1)
		go func() {
			answer, _ := f.Get(context.Background(), "a")
			answered <- answer.State
		}()
		c.Eventually("the query is in the codec", func() bool { return !hangsNext.Load() })
		c.Produce(events("a=", "b=")...)
		c.Eventually("the other key is committed", func() bool { return c.State()["b"] != "" })

		release()
		require.Equal(t, countsByKey{"a": 1}, <-answered)
		c.Settle(m)
		require.Equal(t, `{"a":2}`, c.State()["a"])
	})
}

func TestACallThatWaitsForAHungCodecLeavesItsWorkerToOtherPartitions(t *testing.T) {
	storeTest(t, 2, func(c *persistencetest.Cluster) {
		hold, release := context.WithCancel(context.Background())
		defer release()
		var isHung atomic.Bool
		spec := countingInPlace(func(state countsByKey) {
			if state["hung"] > 0 {
				isHung.Store(true)
				<-hold.Done()
			}
		})
		spec.Workers = 1
		m := c.Start(service(spec))

		c.Produce(events("hung=")...)
		c.Eventually("the codec hangs", isHung.Load)
		c.Produce(events("hung=")...)
		time.Sleep(time.Second) // lets the key's second call begin
		produceKeys(t, c, 10)
		c.Eventually("the other partition commits", func() bool { return len(c.State()) > 0 })

		release()
		c.Settle(m)
		require.Equal(t, `{"hung":2}`, c.State()["hung"])
	})
}
