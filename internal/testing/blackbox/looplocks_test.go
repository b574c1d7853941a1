package blackbox

import (
	"context"
	"log/slog"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file tests that a loop holds no lock of its states while it runs the program's code, or answers a probe.
// A goroutine that waits for a mutex stops virtual time, so a deadlock shows as a timeout of the test binary.

// Each member has one of two partitions, so a write also asks for the assignment, to report the two partitioners.
func TestHealthAndQueriesRunBesideCallsUnderTwoPartitioners(t *testing.T) {
	tier.Race(t)
	const keys = 300
	count := func(m *persistence.Module, r *kgo.Record) error {
		time.Sleep(time.Millisecond) // the probes wake at the same instants
		return increment(m, r, string(r.Key), "total")
	}

	for name, start := range loops {
		t.Run(name, func(t *testing.T) {
			processTest(t, 2, func(t *testing.T, w *kit.Env) {
				s := &keyService{Env: w}
				first := start(w, count, refuseSplits)
				s.awaitCommits(first.Module) // it begins with both partitions
				members := []*processor{first, start(w, count, refuseSplits)}
				s.awaitCommits(members[0].Module, members[1].Module)
				sendBy(w, persistence.CRC32, "crc", keys)
				sendBy(w, persistence.Murmur2, "murmur", keys)

				var probes sync.WaitGroup
				for _, p := range members {
					partition, err := p.Partition(p.Health().Partitions[0].Partition)
					require.NoError(t, err)
					records := int(w.End(w.Input, partition.ID()))
					for range 2 {
						probes.Go(func() { probeUntil(t, p, partition, records) })
					}
				}
				probes.Wait()

				for _, p := range members {
					require.ErrorIs(t, p.Health().Partitioner, persistence.ErrPartitioner)
				}
			})
		})
	}
}

// probeUntil calls Health, Get and Page until the state "total" has the given value.
func probeUntil(t *testing.T, p *processor, partition *persistence.Partition, records int) {
	deadline := time.Now().Add(kit.Timeout)
	for total := 0; total < records && assert.True(t, time.Now().Before(deadline)); time.Sleep(time.Millisecond) {
		assert.NoError(t, p.Health().Alive())

		state, _, err := partition.Get(t.Context(), []byte("total"))
		assert.NoError(t, err)
		previous := total
		total, _ = strconv.Atoi(string(state.Value))
		assert.GreaterOrEqual(t, total, previous)

		page, err := partition.Page(t.Context(), nil, nil, 3)
		assert.NoError(t, err)
		assert.GreaterOrEqual(t, len(page), min(total/2, 3), "a key has at most two records")
	}
}

// callbackHandler is a log handler that calls a function for each message.
type callbackHandler func()

func (callbackHandler) Enabled(_ context.Context, l slog.Level) bool { return l >= slog.LevelInfo }
func (h callbackHandler) WithAttrs([]slog.Attr) slog.Handler         { return h }
func (h callbackHandler) WithGroup(string) slog.Handler              { return h }

func (h callbackHandler) Handle(context.Context, slog.Record) error {
	h()
	return nil
}

// The write for a key that another partition has too asks the partitioner, and logs a warning.
func TestABlockedCallbackInAWriteStopsNeitherCommitsNorHealth(t *testing.T) {
	for callback, option := range map[string]func(block func()) persistence.Option{
		"log handler": func(block func()) persistence.Option { return persistence.Logger(slog.New(callbackHandler(block))) },
		"partitioner": func(block func()) persistence.Option {
			return persistence.InputPartitioner(func(key []byte, _ int) int {
				if string(key) == "ann" { // the earlier record's call may still be running, and asks too
					block()
				}
				return 0
			})
		},
	} {
		for name, start := range loops {
			t.Run(callback+" "+name, func(t *testing.T) {
				processTest(t, 2, func(t *testing.T, w *kit.Env) {
					var isArmed, isBlocked atomic.Bool
					block := func() {
						if isArmed.Load() {
							isBlocked.Store(true)
							<-t.Context().Done()
						}
					}
					p := start(w, func(m *persistence.Module, r *kgo.Record) error {
						if string(r.Key) == "earlier" {
							return increment(m, r, "total")
						}
						isArmed.Store(r.Partition == 0)
						return countOwnKey(m, r)
					}, option(block), slowTransactions)

					produceKeys(w, 1, "ann")
					w.Eventually("the key has a state", func() bool { return w.Committed(1).Offset == 1 })
					produceKeys(w, 0, "earlier ann")
					w.Eventually("the earlier record is committed", func() bool { return w.Committed(0).Offset == 1 })
					require.True(t, isBlocked.Load())
					require.Len(t, p.Health().Partitions, 2)
					require.Equal(t, map[string]string{"total": "1"}, w.Values(0))
				})
			})
		}
	}
}

func TestAPanicOfTheLocalStoreInACallStopsTheLoop(t *testing.T) {
	for name, process := range map[string]processFunc{
		"Recover":      countOwnKey,
		"an overwrite": func(m *persistence.Module, r *kgo.Record) error { return setText(m, r, string(r.Key), "1") },
	} {
		t.Run(name, func(t *testing.T) {
			loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
				disk := newFaultyStore()
				disk.panicsFor = "poison"
				produceKeys(w, 0, "a poison b")

				err := start(w, process, persistence.LocalStore(disk)).result(t)
				require.ErrorContains(t, err, `key "poison" at offset 1`)
				require.ErrorContains(t, err, "panic: "+errInjected.Error())
				require.Equal(t, map[string]string{"a": "1"}, w.Values(0))
			})
		})
	}
}
