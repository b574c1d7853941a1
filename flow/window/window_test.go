package window_test

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
)

const ms = time.Millisecond

type spec = flow.Spec[window.State]

func result(format string, args ...any) (*kgo.Record, error) {
	return &kgo.Record{Topic: "results", Value: fmt.Appendf(nil, format, args...)}, nil
}

func values(records []*kgo.Record) (all []string) {
	for _, r := range records {
		all = append(all, string(r.Value))
	}
	return all
}

func countOutput(r window.Result[int64]) (*kgo.Record, error) {
	if r.Retracted {
		return result("%d-%d retracted", r.Start.UnixMilli(), r.End.UnixMilli())
	}
	return result("%d-%d=%d", r.Start.UnixMilli(), r.End.UnixMilli(), r.Value)
}

func count(t testing.TB, windows window.Windows, emit window.Emit) spec {
	s, err := window.Count(windows, emit, countOutput)
	require.NoError(t, err)
	return s
}

func joinSpec(before, after, grace time.Duration) window.JoinSpec {
	return window.JoinSpec{Left: "left", Right: "right", Before: before, After: after, Grace: grace, Output: func(left, right *kgo.Record) (*kgo.Record, error) {
		if left == nil {
			return result("+%s", right.Value)
		}
		if right == nil {
			return result("%s+", left.Value)
		}
		return result("%s+%s", left.Value, right.Value)
	}}
}

func forward(e *kgo.Record) (*kgo.Record, error) {
	e.Topic = "results"
	return e, nil
}

func must(s spec, err error) spec {
	if err != nil {
		panic(err)
	}
	return s
}

// driver is a TestDriver whose events have their time in milliseconds as the value.
type driver struct {
	*flow.TestDriver[window.State]
	t      *testing.T
	inputs []string
	read   int // number of results that expect has checked
}

func drive(t *testing.T, s spec, inputs ...string) *driver {
	if len(inputs) == 0 {
		inputs = []string{"input"}
	}
	s.LateTopic = "late"
	d, err := flow.NewTestDriver(s, flow.TestConfig{Inputs: inputs})
	require.NoError(t, err)
	return &driver{TestDriver: d, t: t, inputs: inputs}
}

func event(topic, key string, at int64) *kgo.Record {
	return &kgo.Record{Topic: topic, Key: []byte(key), Value: fmt.Append(nil, at), Timestamp: time.UnixMilli(at)}
}

// send sends events of the key "k".
func (d *driver) send(topic string, times ...int64) {
	d.t.Helper()
	for _, at := range times {
		require.NoError(d.t, d.Send(event(topic, "k", at)))
	}
}

// watermark moves the time of all inputs with events of other keys.
func (d *driver) watermark(at int64) {
	d.t.Helper()
	for _, topic := range d.inputs {
		require.NoError(d.t, d.Send(event(topic, "clock-"+topic, at)))
	}
}

func (d *driver) results() []*kgo.Record {
	return slices.DeleteFunc(d.Outputs("results"), func(r *kgo.Record) bool { return string(r.Key) != "k" })
}

// expect checks the results of the key "k" since the last call.
func (d *driver) expect(want ...string) {
	d.t.Helper()
	got := d.results()
	require.Equal(d.t, want, values(got[d.read:]))
	d.read = len(got)
}

func (d *driver) expectTimestamps(want ...int64) {
	d.t.Helper()
	var got []int64
	for _, r := range d.results() {
		got = append(got, r.Timestamp.UnixMilli())
	}
	require.Equal(d.t, want, got)
}

func (d *driver) expectLate(want ...string) {
	d.t.Helper()
	require.Equal(d.t, want, values(d.Outputs("late")))
}

func (d *driver) expectDeleted() {
	d.t.Helper()
	require.NotContains(d.t, d.States(), "k")
}

func TestTumblingBoundaries(t *testing.T) {
	d := drive(t, count(t, window.Tumbling(10*ms, 5*ms), window.Final))
	d.send("", 10, 19, 20, 24, 10)
	d.expect()
	d.watermark(25)
	d.expect("10-20=3")
	require.NoError(t, d.Restart())
	d.send("", 19, 20)
	d.watermark(35)
	d.expect("20-30=3")
	d.expectDeleted()
	d.send("", 29)
	d.expectDeleted()
	d.expectLate("19", "29")
	d.expectTimestamps(19, 29)
}

func TestAnEarlierWindowOpenedLaterClosesFirst(t *testing.T) {
	d := drive(t, count(t, window.Tumbling(10*ms, 100*ms), window.Final))
	d.send("", 55, 15)
	d.watermark(120)
	d.expect("10-20=1")
}

func TestUpdatesEmitNothingAtClose(t *testing.T) {
	d := drive(t, count(t, window.Tumbling(10*ms, 0), window.Updates))
	d.send("", 12, 11, 20)
	d.watermark(30)
	d.expect("10-20=1", "10-20=2", "20-30=1")
	d.expectTimestamps(12, 11, 20)
	d.expectDeleted()
}

func TestHoppingCountsAPartlyLateEventAndReportsIt(t *testing.T) {
	d := drive(t, count(t, window.Hopping(10*ms, 4*ms, 0), window.Final))
	d.send("", 1, 9, 10, 9)
	d.watermark(100)
	d.expect("0-10=2", "4-14=3", "8-18=3")
	d.expectLate("9")
	d.expectDeleted()
}

func TestSessionBoundaries(t *testing.T) {
	d := drive(t, count(t, window.Sessions(10*ms, 5*ms), window.Final))
	d.send("", 100, 110, 121)
	d.watermark(125)
	d.expect()
	d.watermark(126)
	d.expect("100-110=2")
	d.send("", 110, 111) // the first would form a closed session, and the second joins an open one
	d.watermark(137)
	d.expect("111-121=2")
	d.expectLate("110")
	d.expectTimestamps(110, 121)
	d.expectDeleted()
}

func TestSessionUpdatesRetractMergedSessions(t *testing.T) {
	d := drive(t, count(t, window.Sessions(10*ms, 50*ms), window.Updates))
	d.send("", 100, 120)
	d.expect("100-100=1", "120-120=1")
	d.send("", 110)
	d.expect("100-100 retracted", "120-120 retracted", "100-120=3")
	d.send("", 105)
	d.expect("100-120=4")
}

func TestSessionsOfSeveralSourcesAcceptOnlyEventsWithinGrace(t *testing.T) {
	d := drive(t, count(t, window.Sessions(10*ms, 5*ms), window.Final), "a", "b")
	d.send("a", 100, 95, 94, 500)
	d.send("b", 85)
	d.expect()
	d.send("b", 116)
	d.expect("85-100=3")
	d.expectLate("94")
}

func TestJoinBoundaries(t *testing.T) {
	d := drive(t, must(window.Join(joinSpec(2*ms, 3*ms, 10*ms))), "left", "right")
	d.send("right", 97, 98, 103, 104)
	d.send("left", 100)
	d.expect("100+98", "100+103")
	d.send("right", 97, 98, 103, 104, 89, 88)
	d.expect("100+98", "100+103")
	d.expectTimestamps(100, 103, 100, 103)
	d.watermark(115)
	d.send("right", 103, 102) // the last moment of the first one's window, and so for the left event
	d.expect("100+103")
	d.watermark(119)
	d.send("left", 106, 105, 104, 103) // the last moment of the first one's window, and so for the right events at 104
	d.expect("106+104", "106+104")
	d.expectLate("89", "88", "102", "105", "104", "103") // their own windows have closed
	d.watermark(122)
	d.expect()
	d.expectDeleted()
}

func TestLeftJoinEmitsUnmatchedEventsWhenNoPairCanArrive(t *testing.T) {
	d := drive(t, must(window.LeftJoin(joinSpec(2*ms, 3*ms, 10*ms))), "left", "right")
	d.send("left", 90, 100, 100)
	d.send("right", 88)
	d.expect("90+88")
	d.watermark(113)
	d.expect()
	d.watermark(114)
	d.expect("100+", "100+")
	d.expectTimestamps(90, 100, 100)
	d.expectDeleted()
}

// persistencetest.Check compares states, so they must not reveal the merge order.
func TestStoredStateIgnoresTheMergeOrder(t *testing.T) {
	left := []*kgo.Record{event("left", "k", 100), event("left", "k", 100), event("left", "k", 106), event("left", "k", 104)}
	right := []*kgo.Record{event("right", "k", 103), event("right", "k", 107)}
	for _, s := range []spec{count(t, window.Sessions(10*ms, 2*ms), window.Final), must(window.LeftJoin(joinSpec(ms, ms, 10*ms)))} {
		a, b := drive(t, s, "left", "right"), drive(t, s, "left", "right")
		require.NoError(t, a.Send(slices.Concat(left, right)...))
		require.NoError(t, b.Send(slices.Concat(right, left)...))
		require.Len(t, a.States(), 1)
		require.Equal(t, a.States(), b.States())
	}
}

func TestJoinPassesTheSameRecordsInEitherOrder(t *testing.T) {
	left := &kgo.Record{Topic: "left", Key: []byte("k"), Timestamp: time.UnixMilli(5).UTC(),
		Headers: []kgo.RecordHeader{{Key: "nil"}, {Key: "", Value: []byte{}}, {Key: "h", Value: []byte("v")}}}
	right := &kgo.Record{Topic: "right", Key: []byte("k"), Value: []byte{}, Timestamp: time.UnixMilli(5).UTC()}
	for _, order := range [][]*kgo.Record{{left, right, right}, {right, right, left}} {
		var got []*kgo.Record
		j := joinSpec(0, 0, 0)
		j.Output = func(l, r *kgo.Record) (*kgo.Record, error) {
			require.Equal(t, left, l)
			l.Headers[2].Value[0]++ // must not affect the next pair
			got = append(got, r)
			return nil, nil
		}
		require.NoError(t, drive(t, must(window.Join(j)), "left", "right").Send(order...))
		require.Equal(t, []*kgo.Record{right, right}, got)
	}
}

func TestDeduplicationBoundaries(t *testing.T) {
	d := drive(t, must(window.Deduplicate(window.Deduplication{Period: 10 * ms, Grace: 20 * ms, Output: forward})))
	d.send("", 100, 90, 89, 110, 111, 81, 80)
	d.expect("100", "89", "111")
	d.watermark(151)
	d.send("", 121) // the last moment for a duplicate of 111
	d.expect()
	d.watermark(152)
	d.expectDeleted()
	d.expectLate("80")
}

func TestDeduplicationOfSeveralSourcesIgnoresTheirOrder(t *testing.T) {
	s := must(window.Deduplicate(window.Deduplication{Period: 10 * ms, Output: forward,
		ID: func(e *kgo.Record) (string, error) { return strings.Repeat(string(e.Value[:1]), 5000), nil }}))
	named := func(topic, value string, at int64) *kgo.Record {
		e := event(topic, "k", at)
		e.Value = []byte(value)
		return e
	}
	a := []*kgo.Record{named("a", "y from a", 101), named("a", "x from a", 110)}
	b := []*kgo.Record{named("b", "x from b", 100), named("b", "y from b", 101)}
	var got [][]string
	for _, order := range [][]*kgo.Record{slices.Concat(a, b), slices.Concat(b, a)} {
		d := drive(t, s, "a", "b")
		require.NoError(t, d.Send(order...))
		d.watermark(200)
		d.expectDeleted()
		got = append(got, values(d.results()))
	}
	require.Equal(t, got[0], got[1])
	require.Len(t, got[0], 2)
	require.Equal(t, "x from b", got[0][0])
}

func TestOutputKeepsItsOwnKeyAndTimestamp(t *testing.T) {
	own := kgo.Record{Topic: "results", Key: []byte("own"), Timestamp: time.UnixMilli(7)}
	d := drive(t, must(window.Count(window.Tumbling(ms, 0), window.Updates, func(window.Result[int64]) (*kgo.Record, error) { return new(own), nil })))
	d.send("", 100)
	got := d.Outputs("results")[0]
	require.Equal(t, own.Key, got.Key)
	require.True(t, own.Timestamp.Equal(got.Timestamp))
}

func TestAFailedEventChangesNoneOfItsWindows(t *testing.T) {
	s := must(window.Aggregate(window.Aggregation[int64]{Windows: window.Hopping(10*ms, 5*ms, 0), Codec: flow.JSON[int64](1), Output: countOutput,
		Add: func(n int64, e *kgo.Record) (int64, error) {
			if n == 0 && string(e.Value) == "15" { // in the second of its windows
				return 0, errors.New("rejected")
			}
			return n + 1, nil
		}}))
	s.Poison = flow.DeadLetters("dead")
	d := drive(t, s)
	d.send("", 10, 15)
	d.watermark(100)
	d.expect("5-15=1", "10-20=1")
	require.Len(t, d.DeadLetters(), 1)
}

func TestAFailedResultDoesNotBlockLaterWindows(t *testing.T) {
	failures := map[string]func() (*kgo.Record, error){
		"error":     func() (*kgo.Record, error) { return nil, errors.New("rejected") },
		"panic":     func() (*kgo.Record, error) { panic("rejected") },
		"too large": func() (*kgo.Record, error) { return &kgo.Record{Topic: "results", Value: make([]byte, 2<<20)}, nil },
	}
	for name, fail := range failures {
		t.Run(name, func(t *testing.T) {
			s := must(window.Count(window.Tumbling(ms, 100*ms), window.Final, func(r window.Result[int64]) (*kgo.Record, error) {
				if r.Value == 2 {
					return fail()
				}
				return countOutput(r)
			}))
			stopping := drive(t, s)
			stopping.send("", 1, 1)
			require.Error(t, stopping.Send(event("", "k", 200)))

			s.TimerPoison = flow.DeadLetters("dead")
			d := drive(t, s)
			d.send("", 1, 1, 2, 3, 4, 4)
			d.watermark(200)
			d.expect("2-3=1", "3-4=1")
			require.Len(t, d.DeadLetters(), 2)
			d.expectDeleted()
		})
	}
}

func TestAChangedClockFails(t *testing.T) {
	s := count(t, window.Tumbling(ms, 0), window.Final)
	s.Clock = flow.WallClock
	d, err := flow.NewTestDriver(s, flow.TestConfig{})
	require.NoError(t, err)
	require.ErrorContains(t, d.Send(event("", "k", 1)), "windows need flow.WatermarkClock")
}

func TestAChangedDefinitionIsRefused(t *testing.T) {
	swapped := joinSpec(ms, ms, ms)
	swapped.Left, swapped.Right = swapped.Right, swapped.Left
	specs := []spec{
		count(t, window.Tumbling(10*ms, ms), window.Final),
		count(t, window.Tumbling(10*ms, ms), window.Updates),
		count(t, window.Tumbling(10*ms, 2*ms), window.Final),
		count(t, window.Tumbling(20*ms, ms), window.Final),
		count(t, window.Hopping(10*ms, 5*ms, ms), window.Final),
		count(t, window.Hopping(10*ms, 2*ms, ms), window.Final),
		count(t, window.Sessions(10*ms, ms), window.Final),
		count(t, window.Sessions(20*ms, ms), window.Final),
		must(window.Aggregate(window.Aggregation[int64]{Windows: window.Tumbling(10*ms, ms), Codec: flow.JSON[int64](1), Output: countOutput,
			Add: func(n int64, _ *kgo.Record) (int64, error) { return n, nil }})),
		must(window.Join(joinSpec(ms, ms, ms))),
		must(window.Join(joinSpec(2*ms, ms, ms))),
		must(window.Join(swapped)),
		must(window.LeftJoin(joinSpec(ms, ms, ms))),
		must(window.Deduplicate(window.Deduplication{Period: ms, Output: forward})),
		must(window.Deduplicate(window.Deduplication{Period: 2 * ms, Output: forward})),
		must(window.Deduplicate(window.Deduplication{Period: ms, Output: forward, ID: func(*kgo.Record) (string, error) { return "", nil }})),
		must(window.OuterJoin(joinSpec(ms, ms, ms))),
	}
	for i, old := range specs {
		d := drive(t, old, "left", "right")
		d.send("left", 100)
		for j, next := range specs {
			if _, err := flow.UpgradeTestDriver(d.TestDriver, next); i == j {
				require.NoError(t, err)
			} else {
				require.ErrorIs(t, err, flow.ErrOtherCodec, "from %s to %s", old.Codec.ID(), next.Codec.ID())
			}
		}
	}
	// The IDs are stored, so a change here would refuse existing state.
	for i, id := range map[int]string{0: "tumbling(10ms,1ms):final:count", 4: "hopping(10ms,5ms,1ms):final:count", 6: "sessions(10ms,1ms):final:count",
		12: "leftjoin(1ms,1ms,1ms):topics=45429258", 15: "deduplicate(1ms,0s):id"} {
		require.Equal(t, "window:"+id, specs[i].Codec.ID())
	}
}

// Decoding is the work that would grow if an event visited the key's other windows.
func TestAnEventDecodesOnlyNearbyWindows(t *testing.T) {
	for _, windows := range []window.Windows{window.Tumbling(10*ms, time.Hour), window.Sessions(ms, time.Hour)} {
		decoded := 0
		codec := flow.NewCodec("counted", 1, func(int64) ([]byte, error) { return []byte{0}, nil }, func([]byte) (int64, error) { decoded++; return 0, nil })
		d := drive(t, must(window.Aggregate(window.Aggregation[int64]{Windows: windows, Codec: codec, Output: countOutput,
			Add: func(int64, *kgo.Record) (int64, error) { return 0, nil }, Merge: func(int64, int64) int64 { return 0 }})))
		const open = 300
		for i := range int64(open) {
			d.send("", 10+10*i)
		}
		decoded = 0
		d.send("", 10*open/2)
		require.LessOrEqual(t, decoded, 2)
		d.watermark(2 * time.Hour.Milliseconds())
		require.Len(t, d.results(), open)
		require.LessOrEqual(t, decoded, 3*open)
	}
}

func TestInvalidArgumentsAreRejected(t *testing.T) {
	counting := func(w window.Windows) error { return errorOf(window.Count(w, window.Final, countOutput)) }
	for want, err := range map[string]error{
		"Windows: required":                                     counting(window.Windows{}),
		"size 0s: must be at least 1ms":                         counting(window.Tumbling(0, 0)),
		"size -1s: must be at least 1ms":                        counting(window.Tumbling(-time.Second, 0)),
		"size 60ns: must be a whole number of milliseconds":     counting(window.Tumbling(60, 0)),
		"gap 1.5ms: must be a whole number of milliseconds":     counting(window.Sessions(1500*time.Microsecond, 0)),
		"grace -1ms: must be at least 0s":                       counting(window.Tumbling(ms, -ms)),
		"must be at most 100 years":                             counting(window.Tumbling(ms, math.MaxInt64)),
		"advance 0s: must be at least 1ms":                      counting(window.Hopping(ms, 0, 0)),
		"advance 2ms: must be at most the size, 1ms":            counting(window.Hopping(ms, 2*ms, 0)),
		"limit is 10000; use an advance of at least 8.64s":      counting(window.Hopping(24*time.Hour, ms, 0)),
		"into 10001 windows":                                    counting(window.Hopping(20_001*ms, 2*ms, 0)),
		"Emit 2: must be":                                       errorOf(window.Count(window.Tumbling(ms, 0), 2, countOutput)),
		"flow.NewCodec\nAdd: required\nMerge: required for ses": errorOf(window.Aggregate(window.Aggregation[int]{Windows: window.Sessions(ms, 0)})),
		"aggregation: Output: required":                         errorOf(window.Count(window.Tumbling(ms, 0), window.Final, nil)),
		"Before -1ms: must be at least 0s":                      errorOf(window.Join(joinSpec(-ms, 0, 0))),
		"two different input topics\nOutput: required":          errorOf(window.LeftJoin(window.JoinSpec{Left: "a", Right: "a"})),
		"Period -1s: must be at least 0s\nOutput: required":     errorOf(window.Deduplicate(window.Deduplication{Period: -time.Second})),
	} {
		require.ErrorContains(t, err, want)
	}
	require.NoError(t, counting(window.Hopping(20_000*ms, 2*ms, 0)))

	type hidden struct{ n int }
	_, err := flow.New(must(window.Aggregate(window.Aggregation[hidden]{Windows: window.Tumbling(ms, 0), Codec: flow.JSON[hidden](1),
		Add:    func(h hidden, _ *kgo.Record) (hidden, error) { return hidden{h.n + 1}, nil },
		Output: func(window.Result[hidden]) (*kgo.Record, error) { return nil, nil }})))
	require.ErrorContains(t, err, "unexported")
}

func errorOf(_ spec, err error) error { return err }

func TestAFirstEventAtTheEpochIsNotLate(t *testing.T) {
	d := drive(t, count(t, window.Tumbling(ms, 0), window.Final))
	d.send("input", 0)
	d.watermark(1)
	require.Equal(t, []string{"0-1=1"}, values(d.results()))
}
