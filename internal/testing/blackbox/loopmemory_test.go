package blackbox

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestTheContextsOfUncommittedCallsCountTowardTheBudget(t *testing.T) {
	const budget, spanBytes, records = 1 << 20, 512, 6000
	type spanKey struct{}

	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		network := w.NewNetwork()
		var calls atomic.Int64
		p := startSequential(w, func(m *persistence.Module, r *kgo.Record) error {
			calls.Add(1)
			ctx := context.WithValue(r.Context, spanKey{}, new([spanBytes]byte))
			return m.Write(ctx, persistence.NewSnapshot(r, []byte("last"), r.Key))
		}, persistence.Kafka(network.Opt()), persistence.MemoryBudget(budget))
		time.Sleep(5 * time.Second)

		commits := network.All(kmsg.EndTxn, kit.Hold)
		produceKeys(w, 0, distinctKeys(records))
		time.Sleep(5 * time.Second)
		require.Positive(t, calls.Load())
		require.Less(t, calls.Load()*spanBytes, int64(budget/2))

		commits.Release()
		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == records })
		require.NoError(t, p.stop(t))
	})
}

func TestTheErrorOfARefusedOutputKeepsItsKeyWhenTheCallerReusesTheBuffer(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		refusals := make(chan error, 1)
		p := startSequential(w, func(m *persistence.Module, r *kgo.Record) error {
			key := []byte("ann")
			err := m.Emit(r.Context, &kgo.Record{Topic: w.Input, Key: key, Value: make([]byte, 2<<20)})
			copy(key, "bob")
			refusals <- err
			return nil
		})

		produceKeys(w, 0, distinctKeys(1))
		require.ErrorContains(t, kit.Await(w, refusals), `key "ann"`)
		require.NoError(t, p.stop(t))
	})
}

// liveBytes measures the heap, so its callers must not run in parallel.
func liveBytes() int {
	runtime.GC()
	runtime.GC() // a sync.Pool keeps its values for one collection
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int(stats.HeapAlloc)
}

// Each record creates states, and deletes those of the previous record.
func TestDeletedStatesTakeNoMemory(t *testing.T) {
	tier.Long(t)
	const records, statesPerRecord = 400, 250
	replace := func(m *persistence.Module, r *kgo.Record) (err error) {
		time.Sleep(20 * time.Millisecond) // spreads the records over many transactions
		for i := range statesPerRecord {
			err = errors.Join(err, setText(m, r, fmt.Sprint(r.Offset, "/", i), "new"), deleteState(m, r, fmt.Sprint(r.Offset-1, "/", i)))
		}
		return err
	}

	for name, start := range loops {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				backend, _ := kit.Virtual(t)
				w := newProcessEnv(t, backend, 1)
				p := start(w, replace)
				w.Eventually("the member is ready", func() bool { return p.Health().Ready() == nil })
				partition, err := p.Partition(0)
				require.NoError(t, err)
				_, err = partition.Page(w.Ctx, nil, nil, 1) // builds an index of the keys
				require.NoError(t, err)

				produceKeys(w, 0, strings.Repeat("k ", records))
				w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == records })
				whileRunning := liveBytes()
				require.NoError(t, p.stop(t))

				// The heap also has the cluster's log, so only what the stop frees is the member's.
				require.Less(t, whileRunning-liveBytes(), 20*records*statesPerRecord)
			})
		})
	}
}

func TestParkedResultsStayWithinTheBudget(t *testing.T) {
	const records, resultBytes, budgetBytes = 100, 200 << 10, 8 << 20
	large := strings.Repeat("x", resultBytes)
	for name, process := range map[string]processFunc{
		"outputs": func(m *persistence.Module, r *kgo.Record) error { return emitText(m, r, large) },
		"states":  func(m *persistence.Module, r *kgo.Record) error { return setText(m, r, string(r.Key), large) },
		"lookups": func(m *persistence.Module, r *kgo.Record) error {
			_, _, err := m.Recover(r.Context, fmt.Append(nil, r.Offset, large))
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, distinctKeys(records))
				proceed := make(chan struct{})
				var calls callLog
				p := startAtomic(w, calls.around(func(m *persistence.Module, r *kgo.Record) error {
					if r.Offset == 0 {
						<-proceed
					}
					return process(m, r)
				}), persistence.MemoryBudget(budgetBytes), persistence.MaxConcurrentCalls(4))

				time.Sleep(10 * time.Second)
				assert.Greater(t, len(calls.began()), 1)
				assert.Less(t, len(calls.began())*resultBytes, budgetBytes)

				close(proceed)
				w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == records })
				require.NoError(t, p.stop(t))
			})
		})
	}
}
