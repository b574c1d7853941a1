package blackbox

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file tests that a dead letter is one bad record.

func countOwnKey(m *persistence.Module, r *kgo.Record) error { return increment(m, r, string(r.Key)) }

func TestACallThatARevocationInterruptsCommitsNoDeadLetter(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceCommands(w, w.Input, "a bad", "b slow", "b good", "c good")
		var calls callLog
		p := start(w, calls.around(func(m *persistence.Module, r *kgo.Record) error {
			switch string(r.Value) {
			case "good":
				return countOwnKey(m, r)
			case "slow":
				<-persistence.Revoked(r.Context)
			}
			return m.DeadLetter(r, "out", errInjected)
		}))
		w.Eventually("the slow call runs", func() bool { return len(calls.began()) >= 2 && w.Committed(0).Offset == 1 })
		require.NoError(t, p.stop(t))

		start.run(t, w, 4, countOwnKey)
		require.Equal(t, []string{"bad"}, outputValues(w))
		require.Equal(t, map[string]string{"b": "2", "c": "1"}, w.Values(0))
	})
}

// The stop cannot have caused the failure. If the record were left to the next owner, each run would stop at the same record.
func TestACallThatStopsTheLoopAfterDeadLetterCommitsItsDeadLetter(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		stops := make(chan context.CancelFunc, 1)
		p := start(w, func(m *persistence.Module, r *kgo.Record) error {
			stop := <-stops
			defer stop()
			return m.DeadLetter(r, "out", errInjected)
		})
		stops <- p.cancel
		produceCommands(w, w.Input, "a bad")

		require.NoError(t, p.result(t))
		require.Equal(t, []string{"bad"}, outputValues(w))
		require.EqualValues(t, 1, w.Committed(0).Offset)
	})
}

// During a handover to a cold standby, the member keeps its partition long after the stop has begun.
func TestACallThatFailsDuringAHandoverCommitsNoDeadLetter(t *testing.T) {
	// A program runs a service that passes the errors of request to the dead-letter topic "out".
	type program func(ctx context.Context, m *persistence.Module, request func() error) error
	loop := func(method processMethod) program {
		return func(ctx context.Context, m *persistence.Module, request func() error) error {
			return method(m, ctx, func(r *kgo.Record) error {
				if err := request(); err != nil {
					return m.DeadLetter(r, "out", err)
				}
				return countOwnKey(m, r)
			})
		}
	}
	fold := func(ctx context.Context, m *persistence.Module, request func() error) error {
		f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Poison: flow.DeadLetters("out"),
			Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
				k.State++
				return request()
			}})
		if err != nil {
			return err
		}
		return f.Run(ctx, m)
	}

	for name, run := range map[string]program{
		"sequential": loop((*persistence.Module).ProcessSequentially), "atomic": loop((*persistence.Module).ProcessAtomically), "flow": fold,
	} {
		for _, stop := range []string{"the context", "the client's context", "Close"} {
			t.Run(name+" stopped by "+stop, func(t *testing.T) {
				standbyTest(t, 1, func(t *testing.T, g *standbyGroup) {
					g.CreateTopic("out", 1, nil)
					start := func(network *kit.Network, request func() error, kafka ...kgo.Opt) *processor {
						method := func(m *persistence.Module, ctx context.Context, _ func(*kgo.Record) error) error {
							return run(ctx, m, request)
						}
						return startWith(g.Env, method, nil, persistence.Kafka(g.kafka(network, kafka...)...), persistence.Standbys(1))
					}

					var isStopping atomic.Bool
					var failures atomic.Int32
					request := func() error {
						if !isStopping.Load() {
							return nil
						}
						failures.Add(1)
						return errInjected
					}
					clientCtx, cancelClient := context.WithCancel(g.Ctx)
					defer cancelClient()
					owner := start(g.NewNetwork(), request, kgo.WithContext(clientCtx))
					produceKeys(g.Env, 0, "a")
					g.Eventually("the first record is committed", func() bool { return g.Committed(0).Offset == 1 })

					network := g.NewNetwork()
					keepsCold := network.EmptyFetches(g.State, -1)
					next := start(network, func() error { return nil })
					time.Sleep(2 * time.Second)

					isStopping.Store(true)
					switch stop {
					case "the context":
						owner.cancel()
					case "the client's context":
						cancelClient()
					case "Close":
						go owner.Close(context.Background())
					}
					produceKeys(g.Env, 0, "a b")
					g.Eventually("a request has failed", func() bool { return failures.Load() > 0 })
					time.Sleep(3 * time.Second) // a dead letter would commit in this time
					require.False(t, owner.hasEnded())

					keepsCold.Release()
					require.NoError(t, owner.result(t))
					g.Eventually("all records are committed", func() bool { return g.Committed(0).Offset == 3 })
					require.NoError(t, next.stop(t))
					require.Empty(t, outputValues(g.Env))
					require.Regexp(t, "2$", g.Values(0)["a"])
					require.Regexp(t, "1$", g.Values(0)["b"])
				})
			})
		}
	}
}

func TestADeadLetterNamesTheRecordAsItWasPolled(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		second := w.Copy()
		second.Input = w.Input + "-second"
		w.CreateTopic(second.Input, 1, nil)
		w.Secondary = []string{second.Input}
		produceKeys(w, 0, "a")
		time.Sleep(time.Second) // gives the records different timestamps
		produceKeys(second, 0, "b c")

		p := start(w, func(m *persistence.Module, r *kgo.Record) error {
			r.Topic, r.Partition, r.Offset, r.Timestamp = "elsewhere", 7, 0, time.Time{}
			return m.DeadLetter(r, "out", errInjected)
		})
		w.Eventually("all records are dead letters", func() bool { return len(outputValues(w)) == 3 })
		require.NoError(t, p.stop(t))

		originals := append(w.Read(w.Input, 0), w.Read(second.Input, 0)...)
		for i, letter := range w.Read("out", 0) {
			require.Subset(t, letter.Headers, format.AppendOriginalHeaders(nil, originals[i]))
		}
	})
}

func TestATimeFunctionThatFailsDuringAHandoverMakesNoDeadLetter(t *testing.T) {
	standbyTest(t, 1, func(t *testing.T, g *standbyGroup) {
		g.CreateTopic("out", 1, nil)
		start := func(network *kit.Network) *processor {
			method := func(m *persistence.Module, ctx context.Context, _ func(*kgo.Record) error) error {
				f, err := flow.New(flow.Spec[int]{
					Codec:     flow.JSON[int](1),
					Poison:    flow.DeadLetters("out"),
					Timestamp: func(r *kgo.Record) (time.Time, error) { return r.Timestamp, ctx.Err() }, // such as a schema lookup with the program's context
					Fold:      func(context.Context, *flow.Key[int], *kgo.Record) error { return nil },
				})
				if err != nil {
					return err
				}
				return f.Run(ctx, m)
			}
			return startWith(g.Env, method, nil, persistence.Kafka(g.kafka(network)...), persistence.Standbys(1))
		}
		owner := start(g.NewNetwork())
		produceKeys(g.Env, 0, "a")
		g.Eventually("committed", func() bool { return g.Committed(0).Offset == 1 })
		network := g.NewNetwork()
		keepsCold := network.EmptyFetches(g.State, -1)
		next := start(network)
		time.Sleep(2 * time.Second)

		owner.cancel()
		produceKeys(g.Env, 0, "a b")
		time.Sleep(3 * time.Second)
		keepsCold.Release()
		require.NoError(t, owner.result(t))
		g.Eventually("all committed", func() bool { return g.Committed(0).Offset == 3 })
		require.NoError(t, next.stop(t))
		require.Empty(t, outputValues(g.Env))
	})
}

func TestDeadLetterLimitStopsALoop(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		const limit, scattered = 5, 40
		produceKeys(w, 0, strings.Repeat("bad good good good ", scattered/4)+strings.Repeat("bad ", 20))
		p := start(w, func(m *persistence.Module, r *kgo.Record) error {
			if string(r.Key) == "bad" {
				return m.DeadLetter(r, "out", errInjected)
			}
			return nil
		}, persistence.DeadLetterLimit(limit))

		err := p.result(t)
		require.ErrorIs(t, err, errInjected)
		require.ErrorContains(t, err, "exceed the DeadLetterLimit of 5")
		require.Len(t, outputValues(w), scattered/4+limit)
		require.EqualValues(t, scattered+limit, w.Committed(0).Offset)
	})
}
