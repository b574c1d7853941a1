package flow_test

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
)

type intFold = func(context.Context, *flow.Key[int], *kgo.Record) error

func newTestDriver[S any](t *testing.T, spec flow.Spec[S], config flow.TestConfig) *flow.TestDriver[S] {
	t.Helper()
	if spec.Codec == nil {
		spec.Codec = flow.JSON[S](1)
	}
	d, err := flow.NewTestDriver(spec, config)
	require.NoError(t, err)
	return d
}

func keyValue(key, value string) *kgo.Record {
	return &kgo.Record{Key: []byte(key), Value: []byte(value)}
}

func outputValues[S any](d *flow.TestDriver[S], topic string) (values []string) {
	for _, r := range d.Outputs(topic) {
		values = append(values, string(r.Value))
	}
	return values
}

// addValue adds the event's number to the state and emits the sum.
func addValue(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
	n, err := strconv.Atoi(string(e.Value))
	k.State += n
	k.Emit(&kgo.Record{Topic: "out", Value: fmt.Append(nil, k.State)})
	return err
}

func TestDriverPassesEveryStateThroughTheCodec(t *testing.T) {
	type state struct {
		Stored  int
		Dropped int `json:"-"`
	}
	increment := func(k *flow.Key[state]) error {
		k.State.Stored++
		k.State.Dropped++
		k.Emit(&kgo.Record{Topic: "out", Value: fmt.Append(nil, k.State)})
		return nil
	}
	d := newTestDriver(t, flow.Spec[state]{
		Fold:    func(_ context.Context, k *flow.Key[state], _ *kgo.Record) error { return increment(k) },
		Tick:    func(_ context.Context, tick *flow.Tick[state]) error { return tick.Each(increment) },
		Persist: flow.Every(time.Hour), TickEvery: time.Second,
	}, flow.TestConfig{})
	require.NoError(t, d.Send(keyValue("a", ""), keyValue("a", "")))
	require.NoError(t, d.Advance(2*time.Second))
	require.Equal(t, []string{"{1 1}", "{2 1}", "{3 1}", "{4 1}"}, outputValues(d, "out"))
	require.Equal(t, map[string]state{"a": {Stored: 4}}, d.States())
}

func TestDriverReportsAStateThatCannotBeDecoded(t *testing.T) {
	broken := errors.New("broken")
	codec := flow.NewCodec("text", 1, func(int) ([]byte, error) { return nil, nil }, func([]byte) (int, error) { return 0, broken })
	d := newTestDriver(t, flow.Spec[int]{Codec: codec, Fold: addValue}, flow.TestConfig{})
	require.ErrorIs(t, d.Send(keyValue("a", "1")), broken)
}

func TestDriverRunsTimersExpiryAndTicksAtTheirDueTimes(t *testing.T) {
	start := time.Date(2030, time.May, 1, 0, 0, 0, 0, time.UTC)
	var calls []string
	note := func(name string, k *flow.Key[int]) error {
		calls = append(calls, fmt.Sprint(name, " ", k.Now().Sub(start)))
		return nil
	}
	d := newTestDriver(t, flow.Spec[int]{
		Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			k.SetTimer("", e.Timestamp.Add(3*time.Hour))
			k.SetTimer("late", k.Now().Add(4*time.Hour))
			k.ExpireAt(k.Now().Add(5 * time.Hour))
			return nil
		},
		Timer: func(_ context.Context, k *flow.Key[int], name string) error { return note("timer "+name, k) },
		Tick: func(_ context.Context, tick *flow.Tick[int]) error {
			return tick.Each(func(k *flow.Key[int]) error { return note("tick", k) })
		},
		TickEvery: 2 * time.Hour,
	}, flow.TestConfig{Start: start})
	require.NoError(t, d.Send(keyValue("a", "")))
	require.Equal(t, map[string]time.Time{"": d.Now().Add(3 * time.Hour), "late": d.Now().Add(4 * time.Hour)}, d.Timers("a"))
	require.Equal(t, d.Now().Add(5*time.Hour), sealed.Open(d).Keys["a"].Expiry)

	require.NoError(t, d.Advance(5*time.Hour-time.Nanosecond))
	require.Equal(t, []string{"tick 2h0m0s", "timer  3h0m0s", "timer late 4h0m0s", "tick 4h0m0s"}, calls)
	require.Nil(t, d.Timers("a"))
	_, exists := d.State("a")
	require.True(t, exists)
	require.NoError(t, d.Advance(time.Nanosecond))
	_, exists = d.State("a")
	require.False(t, exists)
	require.Zero(t, sealed.Open(d).Keys["a"].Expiry)
}

func TestDriverKeepsStreamTimeAcrossARestart(t *testing.T) {
	var calls []string
	d := newTestDriver(t, flow.Spec[int]{
		Clock: flow.WatermarkClock,
		Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
			calls = append(calls, fmt.Sprint("fold ", k.Now().Unix()))
			k.SetTimer("close", k.Now().Add(10*time.Second))
			return nil
		},
		Timer: func(_ context.Context, k *flow.Key[int], _ string) error {
			calls = append(calls, fmt.Sprint("timer ", k.Now().Unix()))
			return nil
		},
	}, flow.TestConfig{})
	at := func(seconds int64) *kgo.Record {
		return &kgo.Record{Key: []byte("a"), Timestamp: time.Unix(seconds, 0)}
	}
	require.NoError(t, errors.Join(d.Send(at(100)), d.Advance(time.Hour), d.Restart(), d.Send(at(50), at(200))))
	require.Equal(t, []string{"fold 100", "fold 100", "timer 110", "fold 200"}, calls)
}

func TestDriverStopsAtAPoisonPillUntilTheFoldIsCorrected(t *testing.T) {
	d := newTestDriver(t, flow.Spec[int]{Fold: addValue}, flow.TestConfig{})
	err := d.Send(keyValue("a", "1"), keyValue("a", " 2"), keyValue("a", "4"))
	failure, ok := errors.AsType[*flow.FoldError](err)
	require.True(t, ok, "%v", err)
	require.EqualValues(t, 1, failure.Offset)
	require.Equal(t, err, d.Send(keyValue("a", "8")))
	require.Equal(t, err, d.Advance(time.Second))
	require.EqualError(t, d.Restart(), err.Error())

	corrected, err := flow.UpgradeTestDriver(d, flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
		return addValue(ctx, k, keyValue("", strings.TrimSpace(string(e.Value))))
	}})
	require.NoError(t, err)
	require.Equal(t, []string{"1", "3", "7"}, outputValues(corrected, "out"))
	require.Equal(t, []string{"1"}, outputValues(d, "out"))
	require.Equal(t, map[string]int{"a": 1}, d.States())
}

func TestDriverUpgradesTheCodec(t *testing.T) {
	old := newTestDriver(t, flow.Spec[int]{Fold: addValue}, flow.TestConfig{})
	require.NoError(t, old.Send(keyValue("a", "5")))
	type account struct{ Sum int }
	spec := flow.Spec[account]{Codec: flow.JSON[account](2), Fold: func(context.Context, *flow.Key[account], *kgo.Record) error { return nil }}
	_, err := flow.UpgradeTestDriver(old, spec)
	require.ErrorContains(t, err, `key "a": snapshot of version 1 cannot be decoded`)

	spec.Codec = flow.JSON[account](2, func(data []byte) ([]byte, error) { return fmt.Appendf(nil, `{"Sum":%s}`, data), nil })
	upgraded, err := flow.UpgradeTestDriver(old, spec)
	require.NoError(t, err)
	require.Equal(t, map[string]account{"a": {5}}, upgraded.States())
	require.NoError(t, upgraded.Send(keyValue("a", "")))
	_, err = flow.UpgradeTestDriver(upgraded, flow.Spec[int]{Codec: flow.JSON[int](1), Fold: addValue})
	require.ErrorIs(t, err, flow.ErrNewerSnapshot)
}

func TestDriverRetriesWithoutWaitingAndReportsDeadLetters(t *testing.T) {
	var reported []*flow.FoldError
	d := newTestDriver(t, flow.Spec[int]{
		Fold: addValue, Poison: flow.Retry(2, time.Hour, flow.DeadLetters("dead")),
		DeadLettered: func(cause *flow.FoldError) { reported = append(reported, cause) },
	}, flow.TestConfig{})
	require.NoError(t, d.Send(keyValue("a", "x"), keyValue("", "1"), keyValue("a", "2")))
	require.Equal(t, []string{"x", "1"}, outputValues(d, "dead"))
	require.Equal(t, []string{"2"}, outputValues(d, "out"))
	require.Equal(t, reported, d.DeadLetters())
	require.Equal(t, 3, reported[0].Attempts)
	require.ErrorIs(t, reported[1], flow.ErrNoKey)
}

func TestDriverRejectsOutputsThatCannotBeWritten(t *testing.T) {
	for message, output := range map[string]*kgo.Record{
		"nil record":                          nil,
		"no topic":                            {},
		"invalid topic name":                  {Topic: "two words"},
		persistence.ErrRecordTooLarge.Error(): {Topic: "out", Value: make([]byte, 1<<20)},
	} {
		d := newTestDriver(t, flow.Spec[int]{Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
			k.Emit(&kgo.Record{Topic: "out"}, output)
			return nil
		}}, flow.TestConfig{})
		require.ErrorContains(t, d.Send(keyValue("a", "")), message)
		require.Empty(t, d.Outputs("out"))
		require.Empty(t, d.States())
	}
}

func TestDriverJoinsInputsAndFoldsOutputsToAnInput(t *testing.T) {
	d := newTestDriver(t, flow.Spec[int]{
		Key: func(e *kgo.Record) []byte { return e.Key[:1] },
		Folds: map[string]intFold{
			"credits": addValue,
			"transfers": func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
				k.State--
				k.Emit(&kgo.Record{Key: e.Value, Value: []byte("1")})
				return nil
			},
		},
	}, flow.TestConfig{DefaultProduceTopic: "credits"})
	require.NoError(t, d.Send(&kgo.Record{Topic: "transfers", Key: []byte("ann"), Value: []byte("bob")}))
	require.Equal(t, map[string]int{"a": -1, "b": 1}, d.States())
}

func TestDriverReplaysOnlyEventsThatNoSnapshotIncludes(t *testing.T) {
	d := newTestDriver(t, flow.Spec[int]{Fold: func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
		if string(e.Value) == "100" {
			k.Unchanged()
		}
		return addValue(ctx, k, e)
	}}, flow.TestConfig{})
	require.NoError(t, errors.Join(d.Send(keyValue("a", "1"), keyValue("a", "100")), d.Restart()))
	require.Equal(t, []string{"1", "101"}, outputValues(d, "out"))
	require.NoError(t, sealed.Open(d).Replay())
	require.Equal(t, []string{"1", "101", "101"}, outputValues(d, "out"))
	require.Equal(t, map[string]int{"a": 1}, d.States())
}

func TestDriverRejectsInvalidArguments(t *testing.T) {
	spec := flow.Spec[int]{Codec: flow.JSON[int](1), Folds: map[string]intFold{"a": addValue, "b": addValue}, Poison: flow.DeadLetters("dead")}
	for message, config := range map[string]flow.TestConfig{
		"no fold for input topic c":      {Inputs: []string{"a", "b", "c"}},
		"consumed by the service itself": {Inputs: []string{"a", "b", "dead"}},
		`invalid topic name ""`:          {Inputs: []string{""}},
		"must be after the Unix epoch":   {Start: time.Unix(0, 0)},
		"must be at least 512":           {ProducerBatchMaxBytes: -1},
	} {
		_, err := flow.NewTestDriver(spec, config)
		require.ErrorContains(t, err, message)
	}
	_, err := flow.NewTestDriver(flow.Spec[int]{}, flow.TestConfig{})
	require.ErrorContains(t, err, "invalid Spec")

	d := newTestDriver(t, spec, flow.TestConfig{})
	valid := &kgo.Record{Topic: "a", Key: []byte("k"), Value: []byte("1")}
	require.ErrorContains(t, d.Send(valid, keyValue("k", "1")), `event 1 has the topic "", which is not among the inputs ["a" "b"]`)
	require.ErrorContains(t, d.Send(valid, nil), "event 1 is nil")
	require.ErrorContains(t, d.Advance(-1), "must not be negative")
	require.NoError(t, d.Send(valid))
	require.Equal(t, map[string]int{"k": 1}, d.States())
}
