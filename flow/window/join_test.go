package window_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

var joinKinds = map[string]func(window.JoinSpec) (spec, error){"inner": window.Join, "left": window.LeftJoin, "outer": window.OuterJoin}

// sendBehind sends an event of the key "k" after another key has moved the time of its input to now.
func (d *driver) sendBehind(topic string, at, now int64) {
	d.t.Helper()
	require.NoError(d.t, d.Send(event(topic, "clock-"+topic, now), event(topic, "k", at)))
}

func TestAnEventBehindItsInputPairsInAnOpenWindow(t *testing.T) {
	for name, join := range joinKinds {
		t.Run(name, func(t *testing.T) {
			d := drive(t, must(join(joinSpec(0, 100*ms, 0))), "left", "right")
			d.send("left", 1000)
			d.sendBehind("right", 1010, 1011)
			d.expect("1000+1010")
			d.sendBehind("right", 1020, 1100)
			d.expect("1000+1020")
			d.expectLate("1010", "1020") // each may have missed an earlier partner
			d.sendBehind("right", 1000, 1101)
			d.expect()
			d.expectLate("1010", "1020", "1000")
		})
	}
}

func TestAnEventThatMissesItsPartnerIsLate(t *testing.T) {
	for name, join := range joinKinds {
		t.Run(name, func(t *testing.T) {
			d := drive(t, must(join(joinSpec(0, 100*ms, 10*ms))), "left", "right")
			d.send("left", 1000)
			d.sendBehind("right", 1095, 1105)
			d.expect("1000+1095")
			d.expectLate()

			d.sendBehind("right", 1090, 1111)
			d.expect()
			d.expectLate("1090")
		})
	}
}

// The right event's window has closed, but that of the left event is open and contains both.
func TestALeftEventBehindItsInputFindsAnEarlierPartner(t *testing.T) {
	for name, want := range map[string][]string{"inner": {"1000+1010"}, "left": {"1000+1010"}, "outer": {"+1010", "1000+"}} {
		t.Run(name, func(t *testing.T) {
			d := drive(t, must(joinKinds[name](joinSpec(0, 100*ms, 0))), "left", "right")
			d.send("right", 1010)
			d.watermark(1100)
			d.send("left", 1000)
			d.watermark(2000)
			d.expect(want...)
			if name == "outer" { // its partner was emitted as unmatched
				d.expectLate("1000")
			} else {
				d.expectLate()
			}
			d.expectDeleted()
		})
	}
}

func TestOuterJoinEmitsUnmatchedEventsOfBothSides(t *testing.T) {
	d := drive(t, must(window.OuterJoin(joinSpec(2*ms, 3*ms, 10*ms))), "left", "right")
	d.send("left", 90, 100)
	d.send("right", 88, 104, 104)
	d.watermark(113)
	d.expect("90+88")
	d.watermark(116)
	d.expect("100+")
	require.NoError(t, d.Restart())
	d.watermark(117)
	d.expect("+104", "+104")
	d.expectTimestamps(90, 100, 104, 104)
	d.expectDeleted()
}

func TestSelfJoin(t *testing.T) {
	j := joinSpec(0, 10*ms, 0)
	j.Right = j.Left
	pair := j.Output
	j.Output = func(left, right *kgo.Record) (*kgo.Record, error) {
		if left == right {
			return result("%s itself", left.Value)
		}
		return pair(left, right)
	}
	d := drive(t, must(window.Join(j)), "left")
	d.send("left", 100, 110)
	d.expect("100 itself", "110 itself", "100+110")
	d.send("left", 110) // an identical event is still another one
	d.expect("110 itself", "110+110", "100+110", "110+110")
	d.watermark(121)
	d.expectDeleted()

	require.ErrorContains(t, errorOf(window.OuterJoin(j)), "none would be unmatched; use Join")
}

func TestDeduplicationForwardsAnEventBehindItsInput(t *testing.T) {
	for _, inputs := range [][]string{{"a"}, {"a", "b"}} {
		d := drive(t, must(window.Deduplicate(window.Deduplication{Period: 100 * ms, Output: forward})), inputs...)
		d.sendBehind("a", 1000, 1001)
		d.watermark(1200)
		d.expect("1000")
		d.send("a", 1100, 1101, 1099) // a duplicate, a new event and a late one
		d.watermark(2000)
		d.expect("1101")
		d.expectTimestamps(1000, 1101)
		d.expectLate("1099")
		d.expectDeleted()
	}
}

func TestAFailedReleaseDoesNotBlockOtherHeldEvents(t *testing.T) {
	s := must(window.Deduplicate(window.Deduplication{Period: 10 * ms,
		ID: func(e *kgo.Record) (string, error) { return string(e.Value), nil },
		Output: func(e *kgo.Record) (*kgo.Record, error) {
			if e.Timestamp.UnixMilli()%2 == 1 {
				return nil, errors.New("rejected")
			}
			return forward(e)
		}}))
	s.TimerPoison = flow.DeadLetters("dead")
	d := drive(t, s, "a", "b")
	d.send("a", 103, 104, 99, 100, 106, 101, 102)
	d.watermark(200)
	d.expect("100", "104", "102", "106")
	require.Len(t, d.DeadLetters(), 3)
	d.expectDeleted()
}

func TestJoinsAndDeduplicationEmitSeveralOutputs(t *testing.T) {
	several := func() ([]*kgo.Record, error) {
		return []*kgo.Record{{Topic: "results", Value: []byte("first")}, nil, {Topic: "results", Value: []byte("second")}}, nil
	}
	j := window.JoinSpec{Left: "left", Right: "right", Outputs: func(_, _ *kgo.Record) ([]*kgo.Record, error) { return several() }}
	unique := window.Deduplication{Outputs: func(*kgo.Record) ([]*kgo.Record, error) { return several() }}
	for _, s := range []spec{must(window.LeftJoin(j)), must(window.Deduplicate(unique))} {
		d := drive(t, s, "left", "right")
		d.send("left", 100)
		d.watermark(101)
		d.expect("first", "second")
		d.expectTimestamps(100, 100)
	}
	j.Output, unique.Output = joinSpec(0, 0, 0).Output, forward
	require.ErrorContains(t, errorOf(window.Join(j)), "Output and Outputs: set only one")
	require.ErrorContains(t, errorOf(window.Deduplicate(unique)), "Output and Outputs: set only one")
}

// punctualEvents returns the events of a link, and checks that none is behind the time of its source.
func punctualEvents(t *testing.T, link []*kgo.Record) (events []*kgo.Record) {
	var announced int64
	for _, r := range link {
		if format.IsWatermarkRecord(r) {
			w, err := format.ParseWatermark(format.LastHeader(r.Headers, format.FlowWatermark))
			require.NoError(t, err)
			announced = max(announced, w.Time)
			continue
		}
		times, err := format.ParseRekeyed(format.LastHeader(r.Headers, format.FlowRekeyed))
		require.NoError(t, err)
		require.GreaterOrEqual(t, times.EventTime, max(times.SourceTime, announced), "%s", r.Value)
		events = append(events, r)
	}
	return events
}

// The right event's window has closed when it arrives, so its timer is postponed, and with it that of the left event.
func TestAPostponedUnmatchedEventMayGoToALink(t *testing.T) {
	s := must(window.OuterJoin(joinSpec(0, 100*ms, 0)))
	s.Links = []string{"results"}
	d := drive(t, s, "left", "right")
	d.send("left", 1000)
	d.sendBehind("right", 1099, 1199)
	d.watermark(2000)
	d.expect("+1099", "1000+")
	punctualEvents(t, d.Outputs("results"))
}

func TestTheResultAfterADiscardedOneMayGoToALink(t *testing.T) {
	j := joinSpec(0, 10*ms, 0)
	pair, calls := j.Output, 0
	j.Output = func(left, right *kgo.Record) (*kgo.Record, error) {
		if calls++; calls == 1 {
			return nil, errors.New("rejected")
		}
		return pair(left, right)
	}
	s := must(window.LeftJoin(j))
	s.Links, s.TimerPoison = []string{"results"}, flow.DeadLetters("dead")
	d := drive(t, s, "left", "right")
	d.send("left", 100, 100, 100)
	d.watermark(200)
	d.expect("100+", "100+")
	require.Len(t, d.DeadLetters(), 1)
}

func TestTheLongestJoinHasAValidLinkDelay(t *testing.T) {
	const longest = 100 * 365 * 24 * time.Hour
	require.Greater(t, must(window.OuterJoin(joinSpec(longest, longest, longest))).LinkDelay, 2*longest)
}

// Short logs, in which most events are near a boundary, give the model's outcome in every merge order.
func TestJoinsAndDeduplicationInEveryMergeOrder(t *testing.T) {
	for _, operation := range []string{"join", "leftjoin", "outerjoin", "selfjoin", "deduplicate"} {
		t.Run(operation, func(t *testing.T) {
			faketest.Bubble(t, func(t *testing.T) {
				usedBehind := 0
				for seed := range faketest.Seeds(uint64(*programs)) {
					rng := rand.New(rand.NewPCG(seed, 1))
					p := newShortProgram(operation, rng)
					want := p.model()
					first, second := p.logs[0].events, []logged(nil)
					if len(p.logs) == 2 {
						second = p.logs[1].events
					}
					for _, order := range mergeOrders(first, second) {
						require.Equal(t, want, p.runInOrder(t, order, rng), "seed %d: %+v, order %v", seed, p.settings, order)
					}
					var behind outcome
					for _, log := range p.logs {
						atMostBehind(&behind, log.events, p.Grace)
					}
					usedBehind += len(behind.Late) - len(want.Late)
				}
				isLateAfterGrace := operation == "outerjoin" // any of an event's partners may have been emitted as unmatched
				require.Equal(t, isLateAfterGrace, usedBehind == 0, "%d events are not late after their grace period", usedBehind)
			})
		})
	}
}

// newShortProgram returns a program with one partition, and either two inputs of three events or one of twelve.
func newShortProgram(operation string, rng *rand.Rand) *program {
	p := &program{Operation: operation, Size: rng.Int64N(4), Advance: rng.Int64N(4), Grace: faketest.Pick[int64](rng, 0, 0, 1), Partitions: 1}
	inputs, length := 2, 3
	if operation == "selfjoin" || operation == "deduplicate" && rng.IntN(4) == 0 {
		inputs, length = 1, 12
	}
	for input := range inputs {
		log, now := partitionLog{recordKey: lastKey, input: input}, int64(0)
		for i := range length {
			at := 1 + int64(i/3) + rng.Int64N(7)
			now = max(now, at)
			log.events = append(log.events, logged{name: fmt.Sprintf("e%d.%d", input, i), input: input, key: faketest.Pick(rng, "a", "a", "a", "b"), id: "-", at: at, now: now})
		}
		p.logs, p.Rekeyed = append(p.logs, log), append(p.Rekeyed, rng.IntN(6) == 0)
	}
	return p
}

// mergeOrders returns all ways to interleave two logs.
func mergeOrders(a, b []logged) (orders [][]logged) {
	if len(a) == 0 || len(b) == 0 {
		return [][]logged{slices.Concat(a, b)}
	}
	for _, rest := range mergeOrders(a[1:], b) {
		orders = append(orders, slices.Concat(a[:1], rest))
	}
	for _, rest := range mergeOrders(a, b[1:]) {
		orders = append(orders, slices.Concat(b[:1], rest))
	}
	return orders
}

// runInOrder sends the events to a TestDriver, with a restart at some point, and then closes all windows.
func (p *program) runInOrder(t *testing.T, events []logged, rng *rand.Rand) (o outcome) {
	s := must(p.windowSpec())
	s.LateTopic = "late"
	if rng.IntN(2) == 0 {
		s.Links = []string{"results"}
	}
	var inputs []string
	for input, rekeyed := range p.Rekeyed {
		inputs = append(inputs, sourceTopic(input), p.foldedTopic(input))
		if rekeyed {
			s.Rekey = append(s.Rekey, flow.Rekey{From: sourceTopic(input), To: p.foldedTopic(input),
				Key: func(e *kgo.Record) ([]byte, error) { return []byte(parse(e).key), nil }})
		}
	}
	d, err := flow.NewTestDriver(s, flow.TestConfig{Inputs: inputs})
	require.NoError(t, err)
	restartAt := rng.IntN(len(events))
	for i, e := range events {
		require.NoError(t, d.Send(p.record(p.logs[e.input], e)))
		if i == restartAt {
			require.NoError(t, d.Restart())
		}
	}
	for _, log := range p.logs {
		require.NoError(t, d.Send(p.record(log, logged{name: lastKey, key: lastKey, id: "-", at: 1000})))
	}
	for key := range d.States() {
		require.Equal(t, lastKey, key, "a state remains after all windows have closed")
	}
	results := d.Outputs("results")
	if s.Links != nil {
		results = punctualEvents(t, results)
	}
	for _, r := range results {
		if text := fmt.Sprintf("%s %s", r.Key, r.Value); !strings.HasPrefix(text, lastKey) {
			o.Results = append(o.Results, text)
		}
	}
	for _, r := range d.Outputs("late") {
		o.Late = append(o.Late, parse(r).name)
	}
	return o.sorted()
}
