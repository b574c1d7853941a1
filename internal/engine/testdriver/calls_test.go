package testdriver_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/testdriver"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

var (
	errBad    = errors.New("bad")
	retryOnce = failure.Retry(1, 0, failure.DeadLetters("dead"))
)

// counts is a state that folds change in place.
type counts map[string]int

func count(k *call.Key, name string) {
	state := k.State.(*counts)
	if *state == nil {
		*state = counts{}
	}
	(*state)[name]++
}

func start(t *testing.T, spec call.Spec, fold func(k *call.Key, value string) error) *testdriver.Driver {
	t.Helper()
	spec.Codec = codecs.Erase[counts](flow.JSON[counts](1))
	spec.AsError = func(f *failure.Failure) error { return f.Err }
	spec.Fold = func(_ context.Context, k *call.Key, r *kgo.Record) error { return fold(k, string(r.Value)) }
	d, err := testdriver.New(func() call.Spec { return spec }, testdriver.Config{})
	require.NoError(t, err)
	return d
}

func event(key, value string) *kgo.Record {
	return &kgo.Record{Topic: "input", Key: []byte(key), Value: []byte(value)}
}

func output(value string) []*kgo.Record { return []*kgo.Record{{Topic: "out", Value: []byte(value)}} }

func values(d *testdriver.Driver, topic string) (all []string) {
	for _, r := range d.Log.Outputs(topic) {
		all = append(all, string(r.Value))
	}
	return all
}

func TestFailedAttemptsAreUndone(t *testing.T) {
	failures := counts{"flaky": 1, "poison": 2}
	d := start(t, call.Spec{Poison: retryOnce}, func(k *call.Key, value string) error {
		count(k, value)
		k.Emit(output(value)...)
		if failures[value] == 0 {
			return nil
		}
		failures[value]--
		k.SetTimer("undone", k.Now().Add(time.Hour))
		return errBad
	})

	require.NoError(t, d.Send(event("a", "good"), event("a", "flaky"), event("a", "poison")))
	require.Equal(t, &counts{"good": 1, "flaky": 1}, d.Keys["a"].State)
	require.Empty(t, d.Keys["a"].Timers)
	require.Equal(t, []string{"good", "flaky"}, values(d, "out"))
	require.Equal(t, []string{"poison"}, values(d, "dead"))
}

func TestOnlyTheSuccessfulAttemptOfAPartHasOutputs(t *testing.T) {
	failures := counts{"flaky": 1, "poison": 2}
	d := start(t, call.Spec{Poison: retryOnce}, func(k *call.Key, value string) error {
		count(k, value)
		return k.Try(func() error {
			k.Deliver(call.Delivery{Records: output("delivered " + value)})
			k.Emit(output(value)...)
			if failures[value] == 0 {
				return nil
			}
			failures[value]--
			return errBad
		}, func() *kgo.Record { return event("a", "part") })
	})

	require.NoError(t, d.Send(event("a", "flaky"), event("a", "poison")))
	require.Equal(t, &counts{"flaky": 1, "poison": 1}, d.Keys["a"].State)
	require.Equal(t, []string{"flaky", "delivered flaky"}, values(d, "out"))
	require.Equal(t, []string{"part"}, values(d, "dead"))
}

func TestDeliveriesFailAloneOnlyWithDeadLetters(t *testing.T) {
	missed := func([]string) call.Missed { return call.Missed{} }
	fold := func(k *call.Key, _ string) error {
		k.Deliver(call.Delivery{Records: output("failed"), Err: errBad, Missed: missed}, call.Delivery{Records: output("good")})
		return nil
	}

	d := start(t, call.Spec{Poison: retryOnce}, fold)
	require.NoError(t, d.Send(event("a", "x")))
	require.Equal(t, []string{"good"}, values(d, "out"))
	require.Equal(t, []string{"x"}, values(d, "dead"))

	d = start(t, call.Spec{}, fold)
	require.ErrorIs(t, d.Send(event("a", "x")), errBad)
	require.Empty(t, values(d, "out"))
}

func TestTimersFireOnceUnlessCanceled(t *testing.T) {
	spec := call.Spec{TimerPoison: retryOnce}
	spec.Timer = func(_ context.Context, k *call.Key, name string) error {
		count(k, name)
		if name == "poison" {
			return errBad
		}
		return nil
	}
	d := start(t, spec, func(k *call.Key, value string) error {
		k.CancelTimer("canceled")
		k.SetTimer(value, k.Now().Add(time.Second))
		return nil
	})

	require.NoError(t, d.Send(event("a", "canceled"), event("a", "good"), event("a", "poison")))
	require.NoError(t, d.Advance(time.Minute))
	require.Equal(t, &counts{"good": 1}, d.Keys["a"].State)
	require.Empty(t, d.Keys["a"].Timers)
	require.Len(t, values(d, "dead"), 1)
}

func TestWaitingEventsKeepTheirTimes(t *testing.T) {
	for _, restarts := range []bool{false, true} {
		t.Run(fmt.Sprint("restarts=", restarts), func(t *testing.T) {
			times := map[string]int64{"newest": 5000, "older": 4500, "behind": 1000}
			decodings := counts{}
			delaysAll := func(*kgo.Record, int64, int64) bool { return true }
			policy, err := timing.Step(timing.Sources(1, timing.Grace(time.Second)), timing.Sorted{}, 0, delaysAll)
			require.NoError(t, err)

			spec := call.Spec{Time: policy}
			spec.Timestamp = func(r *kgo.Record) (time.Time, any, error) {
				value := string(r.Value)
				decodings[value]++
				return time.UnixMilli(times[value]), value, nil
			}

			var folded []call.Times
			var decoded []any
			d := start(t, spec, func(k *call.Key, _ string) error {
				folded = append(folded, k.Times())
				decoded = append(decoded, k.TakeDecoded())
				require.Nil(t, k.TakeDecoded())
				return nil
			})
			require.NoError(t, d.Send(event("a", "newest"), event("a", "older"), event("a", "behind")))
			require.Empty(t, folded)

			clear(decodings)
			if restarts {
				require.NoError(t, d.Restart())
			}
			require.NoError(t, d.EndInput())

			require.Equal(t, []call.Times{{EventTime: 1000, OrderTime: 4000, LinkOrderTime: 4000}, {EventTime: 4500, OrderTime: 4500, LinkOrderTime: 4500}, {EventTime: 5000, OrderTime: 5000, LinkOrderTime: 5000}}, folded)
			require.Equal(t, []any{"behind", "older", "newest"}, decoded)
			if restarts {
				require.Equal(t, counts{"behind": 1, "older": 1, "newest": 1}, decodings)
			} else {
				require.Empty(t, decodings)
			}
		})
	}
}

func TestAnExpiredKeyChangesNothing(t *testing.T) {
	var kept *call.Key
	d := start(t, call.Spec{}, func(k *call.Key, value string) error {
		count(k, value)
		if kept == nil {
			kept = k
			return nil
		}
		kept.Delete()
		kept.Skip()
		kept.Emit(output("emitted")...)
		kept.Deliver(call.Delivery{Records: output("delivered")})
		return nil
	})

	require.NoError(t, d.Send(event("a", "x"), event("b", "y")))
	require.Len(t, d.Keys, 2)
	require.Empty(t, values(d, "out"))
	require.Equal(t, "a", string(kept.Key()))
	require.Panics(t, func() { kept.Scope() })
}

func TestANewKeyStartsWithTheZeroState(t *testing.T) {
	spec := call.Spec{Codec: codecs.Erase[counts](flow.JSON[counts](1))}
	spec.Fold = func(context.Context, *call.Key, *kgo.Record) error { return nil }
	require.NoError(t, spec.Prepare())

	var reused call.Attempt
	for range 20 {
		k := spec.NewKey(&reused)
		require.Nil(t, k.Attempt, "a Key is used only once")
		require.Equal(t, new(counts), reused.State)

		k.Attempt = &reused
		count(k, "x")
	}
}
