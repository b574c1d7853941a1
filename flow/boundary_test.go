package flow

import (
	"cmp"
	"context"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/stats"
)

// The engine has its own copies of some public structs. These tests fail if a field is added to only one side, or if
// the conversion leaves it out.

func TestEverySpecFieldReachesTheEngine(t *testing.T) {
	fold := func(context.Context, *Key[int], *kgo.Record) error { return nil }
	inTime := map[string]string{"Clock": "Time", "InOrder": "Time", "Grace": "Time", "LinkDelay": "Time"}
	requireEveryFieldIsCopied(t, Spec[int].internal, []string{"NewKey", "AsError"}, inTime, Spec[int]{
		Codec:          JSON[int](1),
		Fold:           fold,
		Folds:          map[string]func(context.Context, *Key[int], *kgo.Record) error{"in": fold},
		Rekey:          []Rekey{{From: "in", To: "rekeyed"}},
		Collections:    []Collection{NewMap[int]("map", JSON[int](1))},
		Timer:          func(context.Context, *Key[int], string) error { return nil },
		Tick:           func(context.Context, *Tick[int]) error { return nil },
		TickEvery:      time.Second,
		Key:            func(*kgo.Record) []byte { return nil },
		Persist:        Every(time.Second),
		Poison:         DeadLetters("events"),
		TimerPoison:    DeadLetters("timers"),
		DeadLettered:   func(*FoldError) {},
		Clock:          WatermarkClock,
		Timestamp:      func(*kgo.Record) (time.Time, error) { return time.Time{}, nil },
		MaxClockSkew:   time.Minute,
		IdleTimeout:    time.Hour,
		LateTopic:      "late",
		Links:          []string{"link"},
		LinkDelay:      time.Second,
		SkewFromRecord: true,
		InOrder:        true,
		Grace:          time.Second,
		TieOrder:       []string{"in"},
		Bounded:        true,
		LinkInputs:     []string{"in"},
		Workers:        3,
		MaxInFlight:    4,
	})
}

func TestTheSettingsAboutTimeKeepTheirValues(t *testing.T) {
	policy := Spec[int]{Clock: WatermarkClock, InOrder: true, Grace: time.Second, LinkDelay: time.Minute}.internal().Time
	require.Equal(t, timing.WatermarkClock, policy.Clock())
	require.True(t, policy.InOrder())
	require.Equal(t, time.Second, policy.Grace())
	require.Equal(t, time.Minute, policy.LinkDelay())
}

func TestEveryTransformFieldReachesTheEngine(t *testing.T) {
	requireEveryFieldIsCopied(t, Transform.internal, []string{"AsError"}, nil, Transform{
		Each:         func(context.Context, *kgo.Record) ([]*kgo.Record, error) { return nil, nil },
		Poison:       DeadLetters("events"),
		DeadLettered: func(*FoldError) {},
		Links:        []string{"link"},
		Bounded:      true,
		LinkInputs:   []string{"in"},
		Workers:      1,
		MaxInFlight:  2,
	})
}

func TestEveryStatsFieldReachesTheUser(t *testing.T) {
	requireEveryFieldIsCopied(t, publicStats, nil, nil, stats.Stats{Calls: stats.Durations{Total: time.Second}, DeadLetters: map[string]uint64{"error": 1},
		InFlight: 2, Keys: 3, Unsaved: 4, TimersDue: 5, LateEvents: 6, Watermark: time.UnixMilli(7), Queued: 8})
}

func TestEveryAnswerFieldReachesTheUser(t *testing.T) {
	require.Equal(t, reflect.TypeFor[engine.Answer]().NumField(), reflect.TypeFor[Answer[int]]().NumField())
	require.Equal(t, Answer[int]{"a", 1, 2, 3, sealed.New(true)}, publicAnswer[int](engine.Answer{Key: "a", State: new(1), Exists: true, Partition: 2, Offset: 3}))
}

func TestTheEngineNumbersTheClocksAlike(t *testing.T) {
	require.Equal(t, []Clock{WallClock, WatermarkClock}, []Clock{Clock(timing.WallClock), Clock(timing.WatermarkClock)})
}

func TestKeysComeInSlabsUnlessAStateCouldKeepOneAlive(t *testing.T) {
	type plain struct {
		N    int
		Name string
	}
	type selfReferring struct {
		Buffer [8]byte
		Used   []byte
	}
	require.EqualValues(t, 10, allocationsOf80Keys[[]byte]())
	require.EqualValues(t, 10, allocationsOf80Keys[plain]())
	require.EqualValues(t, 80, allocationsOf80Keys[selfReferring]())
	require.EqualValues(t, 80, allocationsOf80Keys[[maxSlabStateBytes + 1]byte]())
	require.LessOrEqual(t, int(reflect.TypeFor[Key[[]byte]]().Size()), 96)
}

func allocationsOf80Keys[S any]() float64 {
	spec := Spec[S]{Fold: func(context.Context, *Key[S], *kgo.Record) error { return nil }}.internal()
	attempt := new(call.Attempt)
	return testing.AllocsPerRun(20, func() {
		for range 80 {
			k := spec.NewKey(attempt)
			k.Attempt = attempt
			_ = spec.Fold(context.Background(), k, nil)
		}
	})
}

// requireEveryFieldIsCopied converts one field of full at a time, and requires that this sets the result's field of the
// same name and no other. added names the fields that only the result has, which must always be set. merged has the
// result's name for the fields that share one there.
func requireEveryFieldIsCopied[From, To any](t *testing.T, convert func(From) To, added []string, merged map[string]string, full From) {
	isSet := func(v reflect.Value) bool { return !v.IsZero() && (v.Kind() != reflect.Map || v.Len() > 0) }
	var offered []string
	for field := range reflect.TypeFor[To]().Fields() {
		isForJobs := field.Anonymous || field.Name == "Samplers" // package flow leaves these zero
		isSetByTheEngine := field.Name == "IsTransform"
		if !isForJobs && !isSetByTheEngine {
			offered = append(offered, field.Name)
		}
	}

	expected := slices.Clone(added)
	for field := range reflect.TypeFor[From]().Fields() {
		if name := cmp.Or(merged[field.Name], field.Name); !slices.Contains(expected, name) {
			expected = append(expected, name)
		}
	}
	require.ElementsMatch(t, expected, offered)

	for field, value := range reflect.ValueOf(full).Fields() {
		require.True(t, isSet(value), "set %s in this test", field.Name)
		var from From
		reflect.ValueOf(&from).Elem().FieldByIndex(field.Index).Set(value)
		var set []string
		for copied, got := range reflect.ValueOf(convert(from)).Fields() {
			if isSet(got) {
				set = append(set, copied.Name)
			}
			if copied.Name == field.Name && got.Kind() != reflect.Func && got.Kind() != reflect.Interface && got.CanConvert(field.Type) {
				require.Equal(t, value.Interface(), got.Convert(field.Type).Interface(), field.Name)
			}
		}
		require.ElementsMatch(t, append(slices.Clone(added), cmp.Or(merged[field.Name], field.Name)), set, "the fields that %s sets", field.Name)
	}
}
