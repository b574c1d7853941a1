package chaintest_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

// inOrderConcat returns a spec whose state is the values of a key's events, in the order of their folds.
func inOrderConcat() flow.Spec[string] {
	return flow.Spec[string]{Codec: flow.JSON[string](1), Clock: flow.WatermarkClock, InOrder: true, Grace: 10 * time.Millisecond,
		Fold: func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
			k.State += string(e.Value)
			return nil
		}}
}

func inOrderRecord(key, value string, at int64) *kgo.Record {
	return &kgo.Record{Key: []byte(key), Value: []byte(value), Timestamp: time.UnixMilli(at)}
}

func inOrderDriver[S any](t *testing.T, spec flow.Spec[S], config flow.TestConfig) *flow.TestDriver[S] {
	d, err := flow.NewTestDriver(spec, config)
	require.NoError(t, err)
	return d
}

func TestInOrderRejectsInvalidSpecs(t *testing.T) {
	for want, change := range map[string]func(*flow.Spec[string]){
		"InOrder: requires WatermarkClock":  func(s *flow.Spec[string]) { s.Clock = flow.WallClock },
		"Grace -1s: must not be negative":   func(s *flow.Spec[string]) { s.Grace = -time.Second },
		"has no effect without InOrder":     func(s *flow.Spec[string]) { s.InOrder, s.TieOrder = false, []string{"input"} },
		`TieOrder "input": listed twice`:    func(s *flow.Spec[string]) { s.TieOrder = []string{"input", "input"} },
		`"other", which is not among the i`: func(s *flow.Spec[string]) { s.TieOrder = []string{"other"} },
	} {
		spec := inOrderConcat()
		change(&spec)
		_, err := flow.NewTestDriver(spec, flow.TestConfig{})
		require.ErrorContains(t, err, want)
	}
}

func TestInOrderWaitsUntilTheWatermarkExceedsTheGracePeriod(t *testing.T) {
	spec := inOrderConcat()
	spec.LateTopic = "late"
	d := inOrderDriver(t, spec, flow.TestConfig{})
	require.NoError(t, d.Send(inOrderRecord("k", "b", 5), inOrderRecord("k", "a", 0), inOrderRecord("other", "", 10)))
	require.Empty(t, d.States())
	require.NoError(t, d.Send(inOrderRecord("other", "", 15), inOrderRecord("k", "c", 5), inOrderRecord("k", "late", 4), inOrderRecord("new", "late", 4)))
	require.Equal(t, map[string]string{"k": "a"}, d.States())
	require.Empty(t, d.Timers("k"))
	require.NoError(t, sealed.Open(d).Replay())
	require.NoError(t, d.Send(inOrderRecord("other", "", 16)))
	require.Equal(t, map[string]string{"k": "abc"}, d.States())
	require.Len(t, d.Outputs("late"), 2)
}

// The largest event that the input accepts can wait, although a snapshot topic adds to each record.
func TestInOrderFoldsTheOriginalEvent(t *testing.T) {
	var got *kgo.Record
	var id string
	spec := inOrderConcat()
	spec.Key = func(e *kgo.Record) []byte { return e.Key[:1] }
	spec.Timestamp = func(e *kgo.Record) (time.Time, error) { return e.Timestamp.Add(-time.Second), nil }
	spec.Fold = func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
		got, id = e, k.EventID()
		require.EqualValues(t, 4000, k.Now().UnixMilli())
		require.EqualValues(t, 4000, k.EventTime().UnixMilli())
		return nil
	}
	d := inOrderDriver(t, spec, flow.TestConfig{ProducerBatchMaxBytes: 100_000})
	want := inOrderRecord("key", strings.Repeat("0123456789", 9_985), 5000)
	want.Headers = []kgo.RecordHeader{{Key: "null"}, {Key: "empty", Value: []byte{}}, {Key: "h", Value: []byte("v")}}
	require.NoError(t, d.Send(inOrderRecord("other", "", 5001), want))
	require.NoError(t, d.Restart())
	require.NoError(t, d.Send(inOrderRecord("other", "", 5011)))
	want.Topic, want.Offset = "input", 1
	require.Equal(t, want, got)
	require.Equal(t, "input/0/1/0", id)
}

func TestInOrderAppliesTheErrorPolicyWhenTheEventIsFolded(t *testing.T) {
	spec, attempts := inOrderConcat(), 0
	concat := spec.Fold
	spec.Fold = func(ctx context.Context, k *flow.Key[string], e *kgo.Record) error {
		if string(e.Value) == "bad" {
			attempts++
			return errors.New("a poison pill")
		}
		return concat(ctx, k, e)
	}
	stopped := inOrderDriver(t, spec, flow.TestConfig{})
	require.NoError(t, stopped.Send(inOrderRecord("k", "b", 3), inOrderRecord("k", "bad", 2), inOrderRecord("k", "a", 1)))
	failure, ok := errors.AsType[*flow.FoldError](stopped.Send(inOrderRecord("other", "", 100)))
	require.True(t, ok)
	want := flow.FoldError{Topic: "input", Offset: 1, Key: []byte("k"), Attempts: 1, Err: failure.Err}
	require.Equal(t, want, *failure)

	spec.Poison, want.Attempts = flow.Retry(2, time.Second, flow.DeadLetters("dead")), 3
	d, err := flow.UpgradeTestDriver(stopped, spec)
	require.NoError(t, err)
	require.Equal(t, map[string]string{"k": "ab"}, d.States())
	require.Equal(t, []*flow.FoldError{&want}, d.DeadLetters())
	require.Equal(t, "bad", string(d.Outputs("dead")[0].Value))
	require.Equal(t, 4, attempts)
}

func TestInOrderDeadLettersAnEventWhoseKeyCannotBeStored(t *testing.T) {
	spec := inOrderConcat()
	spec.Poison, spec.Key = flow.DeadLetters("dead"), func(e *kgo.Record) []byte { return bytes.Repeat(e.Key, len(e.Value)) }
	d := inOrderDriver(t, spec, flow.TestConfig{ProducerBatchMaxBytes: 20_000})
	require.NoError(t, d.Send(inOrderRecord("long", strings.Repeat("x", 6000), 1), inOrderRecord("k", "a", 2), inOrderRecord("other", "b", 100)))
	require.Equal(t, map[string]string{"k": "a"}, d.States())
	require.Len(t, d.DeadLetters(), 1)
	require.ErrorContains(t, d.DeadLetters()[0], "cannot be written")
}

func TestInOrderCanBeTurnedOnAndOnlyOffOnceNothingWaits(t *testing.T) {
	plain, ordered := inOrderConcat(), inOrderConcat()
	plain.InOrder, ordered.IdleTimeout = false, time.Minute
	d := inOrderDriver(t, plain, flow.TestConfig{})
	require.NoError(t, d.Send(inOrderRecord("k", "a", 1)))
	d, err := flow.UpgradeTestDriver(d, ordered)
	require.NoError(t, err)
	require.NoError(t, d.Send(inOrderRecord("k", "c", 3), inOrderRecord("k", "b", 2)))

	_, err = flow.UpgradeTestDriver(d, plain)
	require.ErrorContains(t, err, "Spec.InOrder is not set")
	require.NoError(t, d.Advance(2*time.Minute))
	d, err = flow.UpgradeTestDriver(d, plain)
	require.NoError(t, err)
	require.Equal(t, map[string]string{"k": "abc"}, d.States())
}

func TestInOrderWindowsEmitTheirUpdatesInTimeOrder(t *testing.T) {
	spec, err := window.Count(window.Tumbling(time.Second, 100*time.Millisecond), window.Updates, func(r window.Result[int64]) (*kgo.Record, error) {
		return &kgo.Record{Topic: "counts", Value: fmt.Appendf(nil, "%d=%d", r.Start.UnixMilli(), r.Value)}, nil
	})
	require.NoError(t, err)
	spec.InOrder = true
	d := inOrderDriver(t, spec, flow.TestConfig{})
	require.NoError(t, d.Send(inOrderRecord("k", "", 1050), inOrderRecord("k", "", 990), inOrderRecord("k", "", 950), inOrderRecord("other", "", 5000)))
	var got []string
	for _, r := range d.Outputs("counts") {
		got = append(got, string(r.Value))
	}
	require.Equal(t, []string{"0=1", "0=2", "1000=1"}, got)
	require.Empty(t, d.States())
}

func TestInOrderHidesWaitingEventsFromReaders(t *testing.T) {
	for _, localStore := range []bool{false, true} {
		t.Run(fmt.Sprint("local store ", localStore), func(t *testing.T) {
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
				ctx, cancel := context.WithCancel(context.Background())
				var running sync.WaitGroup
				defer running.Wait()
				defer cancel()
				var current atomic.Pointer[flow.Flow[string]]
				var visited sync.Map
				spec := inOrderConcat()
				spec.TickEvery, spec.Tick = time.Second, func(_ context.Context, tick *flow.Tick[string]) error {
					return tick.Each(func(k *flow.Key[string]) error { visited.Store(string(k.Key()), true); k.Skip(); return nil })
				}
				run := inOrderService(spec, localStore, current.Store)
				c.Produce(inOrderRecord("k", "a", 1), inOrderRecord("k", "b", 100), inOrderRecord("waits", "c", 100))
				for range 2 { // the second member recovers the keys
					member := c.Start(run)
					c.Settle(member)
					time.Sleep(5 * time.Second)
					f, states := current.Load(), map[string]string{}
					for a, err := range f.All(ctx) {
						require.NoError(t, err)
						states[a.Key] = a.State
					}
					require.Equal(t, map[string]string{"k": "a"}, states)
					a, err := f.Get(ctx, "waits")
					require.NoError(t, err)
					require.False(t, a.Exists())
					require.Equal(t, 1, f.Stats().Keys)
					require.EqualValues(t, 100, f.Stats().Watermark.UnixMilli())
					require.NoError(t, member.Stop())
				}
				_, sawState := visited.Load("k")
				_, sawWaiting := visited.Load("waits")
				require.True(t, sawState && !sawWaiting)

				config := flow.ViewConfig[string]{Topic: c.Snapshots(), Codec: spec.Codec, Logger: slog.New(slog.DiscardHandler)}
				states := map[string]string{}
				if localStore {
					view, err := flow.NewStoredView(config, store.Memory(1<<20))
					require.NoError(t, err)
					running.Go(func() { _ = view.Run(ctx, c.Kafka()...) }) // Range returns its error
					require.NoError(t, view.Range(ctx, func(key, state string) bool { states[key] = state; return true }))
				} else {
					view, err := flow.NewView(config)
					require.NoError(t, err)
					running.Go(func() { _ = view.Run(ctx, c.Kafka()...) }) // Ready returns its error
					require.NoError(t, view.Ready(ctx))
					maps.Insert(states, view.All())
				}
				require.Equal(t, map[string]string{"k": "a"}, states)

				// The tag marks the snapshots of keys with waiting events.
				tags := map[string]string{}
				for _, r := range c.Read(c.Snapshots()) {
					tags[string(r.Key)] = string(format.LastHeader(r.Headers, format.FlowCodec))
				}
				require.Equal(t, []string{"json/1+waiting", "+waiting"}, []string{tags["k"], tags["waits"]})

				var log faketest.Log
				spec.InOrder = false
				c.Start(inOrderService(spec, localStore, nil, persistence.Logger(log.Logger())))
				c.Eventually("the partition is refused", func() bool { return log.Has("Spec.InOrder is not set") })
				require.Equal(t, []string{"k", "waits"}, inOrderWaitingKeys(t, c))
			})
		})
	}
}

func TestInOrderWritesNoRecordForABriefWait(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		spec := inOrderConcat()
		spec.Persist = flow.Every(time.Hour)
		var events []*kgo.Record
		for at := range int64(100) {
			events = append(events, inOrderRecord("k", "x", 1000+100*(at/2)-at%2)) // each pair is out of order
		}
		c.Produce(events...)
		member := c.Start(inOrderService(spec, false, nil))
		time.Sleep(10 * time.Second)
		require.NoError(t, member.Stop())
		require.Len(t, c.State()["k"], 98+len(`""`))
		require.Len(t, c.Read(c.Snapshots()), 3, "the snapshot and the last two events")
	})
}

func TestInOrderAppliesTheErrorPolicyToEventsOfARemovedInput(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.SetInputs("a", "b")
		c.CreateTopic("dead")
		spec := inOrderConcat()
		spec.Poison = flow.DeadLetters("dead")
		removed := inOrderRecord("k", "b", 1)
		removed.Topic = "b"
		c.Produce(removed, inOrderRecord("k", "a", 2), inOrderRecord("other", "", 100))
		member := c.Start(inOrderService(spec, false, nil))
		c.Settle(member)
		require.NoError(t, member.Stop())

		causes := make(chan *flow.FoldError, 1)
		spec.DeadLettered = func(cause *flow.FoldError) { causes <- cause }
		spec.Fold, spec.Folds = nil, map[string]func(context.Context, *flow.Key[string], *kgo.Record) error{"a": spec.Fold}
		c.Start(inOrderService(spec, false, nil, persistence.Kafka(kgo.ConsumeTopics("a"))))
		c.Eventually("both events are processed", func() bool { return len(causes) == 1 && c.State()["k"] == `"a"` })
		cause := <-causes
		require.Equal(t, "b", cause.Topic)
		require.ErrorContains(t, cause, "was removed from the inputs")
	})
}

func TestInOrderSortsTheOutputsOfAllKeys(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateTopic("sorted")
		spec := inOrderConcat()
		spec.Workers, spec.Fold = 2, func(_ context.Context, k *flow.Key[string], _ *kgo.Record) error {
			k.Emit(&kgo.Record{Topic: "sorted", Timestamp: k.Now()})
			return nil
		}
		var want, got []int64
		for i := range int64(120) {
			c.Produce(inOrderRecord(fmt.Sprint(i), "", 100+(i^3))) // each four are reversed
			want = append(want, 100+i)
		}
		c.Produce(inOrderRecord("last", "", 1000))
		c.Settle(c.Start(inOrderService(spec, false, nil)))
		for _, r := range c.Read("sorted") {
			got = append(got, r.Timestamp.UnixMilli())
		}
		require.Equal(t, want, got)
	})
}
