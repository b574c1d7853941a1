package window_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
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
)

var outputFailures = []func() (*kgo.Record, error){
	func() (*kgo.Record, error) { return nil, errors.New("rejected") },
	func() (*kgo.Record, error) { panic("rejected") },
	func() (*kgo.Record, error) { return &kgo.Record{Topic: "results", Value: tooLarge}, nil },
}

var tooLarge = make([]byte, 1<<20)

func withPolicy(s spec, policy flow.ErrorPolicy) spec {
	s.Poison, s.TimerPoison = policy, policy
	return s
}

// failingJoin returns a join whose output calls the function that fail returns for a result's value, if any.
func failingJoin(kind string, fail func(result string) func() (*kgo.Record, error)) spec {
	j := joinSpec(5*ms, 5*ms, 100*ms)
	pair := j.Output
	j.Output = func(left, right *kgo.Record) (*kgo.Record, error) {
		r, _ := pair(left, right)
		if f := fail(string(r.Value)); f != nil {
			return f()
		}
		return r, nil
	}
	return must(joinKinds[kind](j))
}

// lostResults returns the values that joinSpec would have given to the results in a join's dead letters.
func lostResults(letters []*kgo.Record) (lost []string) {
	for _, l := range letters {
		if string(format.LastHeader(l.Headers, "kafka_dlt-original-topic")) == "right" {
			lost = append(lost, fmt.Sprintf("+%s", l.Value))
		} else {
			lost = append(lost, fmt.Sprintf("%s+%s", l.Value, format.LastHeader(l.Headers, "window.right-value")))
		}
	}
	return lost
}

// The model is the same join without failures: each of its results is either emitted or a dead letter.
func TestAJoinLosesOnlyTheResultsThatFail(t *testing.T) {
	for seed := range faketest.Seeds(24) {
		rng := rand.New(rand.NewPCG(seed, 0))
		kind := faketest.Pick(rng, "inner", "left", "outer")
		var events []*kgo.Record
		for _, at := range rng.Perm(40)[:12] {
			events = append(events, event(faketest.Pick(rng, "left", "right"), "k", int64(100+at)))
		}
		failures := map[string]func() (*kgo.Record, error){}
		s := withPolicy(failingJoin(kind, func(r string) func() (*kgo.Record, error) { return failures[r] }), flow.Retry(rng.IntN(2), ms, flow.DeadLetters("dead")))
		s.InOrder = rng.IntN(3) == 0
		run := func() *driver {
			d := drive(t, s, "left", "right")
			require.NoError(t, errors.Join(d.Send(events...), d.EndInput()))
			require.Empty(t, d.States())
			return d
		}
		var emitted, lost []string
		for _, r := range values(run().results()) {
			if rng.IntN(3) == 0 {
				failures[r], lost = faketest.Pick(rng, outputFailures...), append(lost, r)
			} else {
				emitted = append(emitted, r)
			}
		}
		rng.Shuffle(len(events), func(i, j int) { events[i], events[j] = events[j], events[i] })
		d := run()
		require.ElementsMatch(t, emitted, values(d.results()), "seed %d", seed)
		require.ElementsMatch(t, lost, lostResults(d.Outputs("dead")), "seed %d", seed)
		require.Len(t, d.DeadLetters(), len(lost))

		if seed < 4 { // a cluster commits several steps at once
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
				c.SetInputs("left", "right")
				c.CreateTopic("results")
				c.CreateTopic("dead")
				c.Produce(events...)
				s.Bounded = true
				require.NoError(t, c.Start(runQuietly(s)).Wait())
				require.ElementsMatch(t, emitted, values(c.Read("results")), "seed %d", seed)
				require.ElementsMatch(t, lost, lostResults(c.Read("dead")), "seed %d", seed)
			})
		}
	}
}

func TestEachPairHasItsOwnRetries(t *testing.T) {
	calls := map[string]int{}
	s := failingJoin("left", func(r string) func() (*kgo.Record, error) {
		if calls[r]++; r == "100+102" || calls[r] <= 2 {
			return outputFailures[0]
		}
		return nil
	})
	d := drive(t, withPolicy(s, flow.Retry(2, time.Second, flow.DeadLetters("dead"))), "left", "right")
	d.send("left", 100, 101)
	d.send("right", 102)
	d.expect("101+102")
	require.Equal(t, map[string]int{"100+102": 3, "101+102": 3}, calls)
	require.Equal(t, 3, d.DeadLetters()[0].Attempts)
	require.ErrorContains(t, d.DeadLetters()[0], "the left event at 1970-01-01T00:00:00.1Z paired with the right event at 1970-01-01T00:00:00.102Z: rejected")
	require.Nil(t, format.LastHeader(d.Outputs("dead")[0].Headers, "flow.event-time"), "a pair must not be replayed")

	clear(calls)
	d = drive(t, withPolicy(s, flow.Retry(2, time.Second, flow.Stop())), "left", "right")
	d.send("left", 100, 101)
	require.ErrorContains(t, d.Send(event("right", "k", 102)), "failed after 3 attempts")
	require.Equal(t, map[string]int{"100+102": 3}, calls)
	d.expect()
}

func TestAnUnavailableViewIsNotTheFaultOfAPair(t *testing.T) {
	s := failingJoin("inner", func(string) func() (*kgo.Record, error) {
		return func() (*kgo.Record, error) { return nil, flow.ErrViewUnavailable }
	})
	d := drive(t, withPolicy(s, flow.DeadLetters("dead")), "left", "right")
	require.ErrorIs(t, d.Send(event("left", "k", 100), event("right", "k", 100)), flow.ErrViewUnavailable)
	require.Empty(t, d.DeadLetters())
}

func TestThePairOfTwoLargeEventsGetsAShortenedDeadLetter(t *testing.T) {
	d := drive(t, withPolicy(must(window.Join(joinSpec(0, 0, 0))), flow.DeadLetters("dead")), "left", "right")
	left, right := event("left", "k", 100), event("right", "k", 100)
	left.Value, right.Value = tooLarge[:600_000], tooLarge[:600_000]
	require.NoError(t, d.Send(left, event("left", "k", 100), right))
	require.Len(t, d.results(), 1)
	require.Len(t, d.Outputs("dead"), 1)
	require.Equal(t, "headers,value", string(format.LastHeader(d.Outputs("dead")[0].Headers, "flow.omitted")))
}

func TestTheDeadLetterOfAHeldEventHasTheEvent(t *testing.T) {
	for _, fail := range outputFailures {
		s := must(window.Deduplicate(window.Deduplication{Period: 10 * ms, Output: func(e *kgo.Record) (*kgo.Record, error) {
			if string(e.Value) == "100" {
				return fail()
			}
			return forward(e)
		}}))
		d := drive(t, withPolicy(s, flow.DeadLetters("dead")), "a", "b")
		held := event("b", "k", 100)
		held.Headers = []kgo.RecordHeader{{Key: "own", Value: []byte("header")}}
		require.NoError(t, errors.Join(d.Send(held, event("a", "k", 101)), d.EndInput()))
		d.expect("101")
		require.Equal(t, []string{"100"}, values(d.Outputs("dead")))
		letter := d.Outputs("dead")[0]
		require.Equal(t, "k", string(letter.Key))
		for name, want := range map[string]string{"own": "header", "kafka_dlt-original-topic": "b", "flow.event-time": "100"} {
			require.Equal(t, want, string(format.LastHeader(letter.Headers, name)))
		}
	}
}

func TestAReplayedDuplicateIsNotLate(t *testing.T) {
	d := drive(t, must(window.Deduplicate(window.Deduplication{Period: 5 * ms, Grace: 3 * ms, Output: forward})))
	d.send("", 128, 123)
	d.watermark(132)
	require.NoError(t, sealed.Open(d).Replay())
	d.expect("128")
	d.expectLate()
}

func TestReplayStartsAtTheTimeOfTheLastSnapshot(t *testing.T) {
	var times []int64
	d, err := flow.NewTestDriver(flow.Spec[int]{Clock: flow.WatermarkClock, Codec: flow.JSON[int](1),
		Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
			if times = append(times, k.Now().UnixMilli()); k.Exists() {
				k.Skip()
			}
			return nil
		}}, flow.TestConfig{})
	require.NoError(t, err)
	require.NoError(t, errors.Join(d.Send(event("", "k", 128), event("", "k", 123), event("", "k", 132)), sealed.Open(d).Replay()))
	require.Equal(t, []int64{128, 128, 132, 128, 132}, times)
}

func TestAStoredEventNeedsOnlyTheDocumentedRoom(t *testing.T) {
	const limit = 4096
	key := strings.Repeat("k", 300)
	for _, s := range []spec{
		must(window.OuterJoin(joinSpec(time.Second, time.Second, 0))),
		must(window.Deduplicate(window.Deduplication{Period: time.Second, ID: func(*kgo.Record) (string, error) { return "", nil }, Output: forward})),
		must(window.Collect(window.Tumbling(time.Second, 0), func(collectedWindow) ([]*kgo.Record, error) { return nil, nil })),
	} {
		d, err := flow.NewTestDriver(s, flow.TestConfig{Inputs: []string{"left", "right"}, ProducerBatchMaxBytes: limit})
		require.NoError(t, err)
		e := event("left", key, 100)
		e.Value = slices.Clone(tooLarge[:limit-300-2*len(key)-len(e.Topic)])
		require.NoError(t, d.Send(event("left", "other", 101), e))
		e.Value = tooLarge[:limit-100-len(key)]
		require.ErrorContains(t, d.Send(e), "cannot be written")
	}
}

func runQuietly(s spec) persistencetest.Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		f, err := flow.New(s)
		if err != nil {
			return err
		}
		module, err := persistence.New(append(opts, persistence.Logger(slog.New(slog.DiscardHandler)))...)
		if err != nil {
			return err
		}
		return errors.Join(f.Run(ctx, module), module.Close(context.Background()))
	}
}

func TestAShutdownDuringTheRetriesOfAPairLosesNothing(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.SetInputs("left", "right")
		c.CreateTopic("results")
		c.CreateTopic("dead")
		c.Produce(event("left", "k", 100), event("right", "k", 100))
		var calls atomic.Int64
		s := withPolicy(failingJoin("inner", func(string) func() (*kgo.Record, error) {
			if calls.Add(1) == 1 {
				return outputFailures[0]
			}
			return nil
		}), flow.Retry(1, time.Hour, flow.DeadLetters("dead")))
		m := c.Start(runQuietly(s))
		c.Eventually("the pair has failed", func() bool { return calls.Load() == 1 })
		require.NoError(t, m.Stop())
		c.Settle(c.Start(runQuietly(s)))
		require.Equal(t, []string{"100+100"}, values(c.Read("results")))
		require.Empty(t, c.Read("dead"))
	})
}
