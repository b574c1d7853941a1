package differential

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream"
)

// sliding is a computation in sliding windows, with final results.
type sliding struct {
	difference, grace int64
	counts            bool // otherwise it lists the values, like aggregation
}

func (s sliding) operator() operator {
	windows := window.Sliding(millis(s.difference), millis(s.grace))
	if !s.counts {
		return aggregation(fmt.Sprintf("sliding %d %d aggregate", s.difference, s.grace), windows, final)
	}
	return operator{fmt.Sprintf("sliding %d %d count", s.difference, s.grace), func(output func(string) *kgo.Record) (flow.Spec[window.State], error) {
		return window.Count(windows, window.Final, func(r window.Result[int64]) (*kgo.Record, error) {
			return output(windowText(r.Start, r.End, r.Value)), nil
		})
	}}
}

// forSliding is forSeeds for a count and for an aggregate.
func forSliding(t *testing.T, compare func(*testing.T, *generator, sliding) (results int)) {
	for name, counts := range map[string]bool{"count": true, "aggregate": false} {
		t.Run(name, func(t *testing.T) {
			forSeeds(t, func(t *testing.T, g *generator) int { return compare(t, g, sliding{g.duration(1, 8), g.grace, counts}) })
		})
	}
}

// With one input, the same events are late, and each window closes at the same event. Only the windows near late events differ.
func TestSlidingWindows(t *testing.T) {
	forSliding(t, func(t *testing.T, g *generator, s sliding) int {
		op, events := s.operator(), g.events(s.difference, left)
		streams, got := runStreams(t, op, events), runOurs(t, op, events)
		require.Equal(t, streams.late, got.late, command(op, events))
		require.Equal(t, s.withLateEvents(t, events), withoutSteps(got.results), command(op, events))

		// Kafka Streams can keep a late event in windows that start after it.
		isNearLateEvent := func(r result) bool {
			start, end, _ := parseWindow(t, r)
			return slices.ContainsFunc(streams.late, func(i int) bool {
				return events[i].key == r.Key && start-s.difference <= events[i].time && events[i].time <= end
			})
		}
		want := slices.DeleteFunc(inOurForm(t, streams.results, events), isNearLateEvent)
		require.Equal(t, want, slices.DeleteFunc(slices.Clone(got.results), isNearLateEvent), command(op, events))
		if !s.counts {
			requireOnlyLateEventsDiffer(t, streams, got, events)
		}
		return len(got.results)
	})
}

// requireOnlyLateEventsDiffer checks that each aggregate of Kafka Streams equals ours, apart from late events.
func requireOnlyLateEventsDiffer(t *testing.T, streams, ours outcome, events []event) {
	isLate := func(value string) bool { return slices.Contains(streams.late, indexOf(events, value)) }
	ourWindows := lastPerWindow(ours.results)
	for name, values := range lastPerWindow(streams.results) {
		require.ElementsMatch(t, slices.DeleteFunc(values, isLate), slices.DeleteFunc(ourWindows[name], isLate), "%s of %v", name, events)
	}
}

func TestSlidingWindowsOfTwoInputs(t *testing.T) {
	forSliding(t, func(t *testing.T, g *generator, s sliding) int {
		op, events := s.operator(), g.skewed(g.events(s.difference, left, right))
		merged := mergedByTime(events)
		streams, got := runStreams(t, op, merged), runOurs(t, op, events)
		require.ElementsMatch(t, without(merged, streams.late), without(events, got.late), command(op, events))
		require.Equal(t, lastPerWindow(s.withLateEvents(t, merged)), lastPerWindow(got.results), command(op, events))
		return len(got.results)
	})
}

// A job takes the grace period from its source. With Wait, a late event counts as in a flow, and its first open window has a result too.
// With Grace, it counts in no window.
func TestSlidingWindowsOfAJob(t *testing.T) {
	forSliding(t, func(t *testing.T, g *generator, s sliding) int {
		s.grace = max(s.grace, 1) // 0 selects the default wait
		op, events := s.operator(), g.events(s.difference, left)

		source, late, want := stream.Source[string]{Wait: millis(s.grace)}, runStreams(t, op, events).late, s.withLateEvents(t, events)
		want = s.withFirstOpenWindows(want, events)
		if g.IntN(2) == 0 {
			source, late = stream.Source[string]{Grace: millis(s.grace)}, olderThan(events, s.grace)
			punctual := runStreams(t, op, without(events, late))
			require.Empty(t, punctual.late)
			want = withoutSteps(inOurForm(t, punctual.results, events))
		}

		got := s.runJob(t, source, g.IntN(2) == 0, events)
		require.Equal(t, late, got.late, command(op, events))
		require.Equal(t, want, got.results, command(op, events))
		return len(got.results)
	})
}

// runJob is like runOurs, but its results have no steps.
func (s sliding) runJob(t *testing.T, source stream.Source[string], repartitions bool, events []event) (o outcome) {
	job := stream.NewJob("job", stream.Config{})
	values := stream.From(job, left, source)
	var keyed stream.Keyed[string, string]
	if repartitions {
		keyed = stream.By(values, func(value string) string { return events[indexOf(events, value)].key })
	} else {
		keyed = stream.ByRecordKey(values)
	}

	windows := window.Sliding(millis(s.difference), 0)
	if s.counts {
		writeWindows(stream.Count("windows", keyed, windows))
	} else {
		writeWindows(stream.Aggregate("windows", keyed, windows, func(list string, e stream.Event[string]) (string, error) {
			return list + "+" + e.Value, nil
		}))
	}

	driver, err := stream.NewTestDriver(job)
	require.NoError(t, err)
	for _, e := range events {
		require.NoError(t, driver.SendRecords(e.jsonRecord()))
	}

	results, err := stream.Results[string](driver, "results")
	require.NoError(t, err)
	for _, r := range results {
		o.add(t, fmt.Sprintf("0 %s %d %s", r.Key, r.Time.UnixMilli(), r.Value))
	}
	for _, r := range driver.Late() {
		o.late = append(o.late, indexOf(events, strings.Trim(string(r.Value), "\x01\"")))
	}
	o.sortByKey()
	slices.Sort(o.late)
	return o
}

func writeWindows[A any](results stream.Stream[stream.Windowed[string, A]]) {
	stream.Map(results, func(w stream.Windowed[string, A]) string { return windowText(w.Start, w.End, w.Value) }).To("results", nil, nil)
}

// withLateEvents returns the results if a late event counts in all of its windows that are still open. Kafka Streams loses
// some of those, so it gets a longer grace period here, and what arrived after a window had closed is then removed.
func (s sliding) withLateEvents(t *testing.T, events []event) (results []result) {
	events = without(events, olderThan(events, s.difference+s.grace))
	patient := runStreams(t, sliding{difference: s.difference, grace: s.difference + s.grace}.operator(), events)
	require.Empty(t, patient.late)

	now := inputTimes(events)
	for _, r := range withoutSteps(inOurForm(t, patient.results, events)) {
		start, end, list := parseWindow(t, r)
		isTooLate := func(value string) bool { return now[indexOf(events, value)] > end+s.grace }
		hasCause := start == 0 || slices.ContainsFunc(events, func(e event) bool {
			return e.key == r.Key && (e.time == end || e.time == start-1) && !isTooLate(e.value)
		})
		values := slices.DeleteFunc(strings.Split(list, "+")[1:], isTooLate)
		if !hasCause || len(values) == 0 {
			continue
		}

		r.Value = fmt.Sprintf("%d..%d=+%s", start, end, strings.Join(values, "+"))
		if s.counts {
			r.Value = fmt.Sprintf("%d..%d=%d", start, end, len(values))
		}
		results = append(results, r)
	}
	return results
}

// withFirstOpenWindows adds the first open window of each late event to the results, unless they have it. Kafka Streams has no such window.
func (s sliding) withFirstOpenWindows(results []result, events []event) []result {
	now := inputTimes(events)
	for i, late := range events {
		end := now[i] - s.grace
		start := end - s.difference
		isPartlyLate := start > 0 && start <= late.time && late.time < end
		exists := slices.ContainsFunc(results, func(r result) bool { return r.Key == late.key && r.Timestamp == end })
		if !isPartlyLate || exists {
			continue
		}

		var members []event
		for j, e := range events {
			if e.key == late.key && start <= e.time && e.time <= end && now[j] <= end+s.grace {
				members = append(members, e)
			}
		}
		results = append(results, result{Key: late.key, Timestamp: end, Value: fmt.Sprintf("%d..%d=%s", start, end, s.valueOf(members))})
	}

	return slices.SortedFunc(slices.Values(results), func(a, b result) int {
		return cmp.Or(cmp.Compare(a.Key, b.Key), cmp.Compare(a.Timestamp, b.Timestamp))
	})
}

// valueOf returns the count or the list of a window's events, which are given in their order of arrival.
func (s sliding) valueOf(members []event) (value string) {
	if s.counts {
		return fmt.Sprint(len(members))
	}

	slices.SortStableFunc(members, func(a, b event) int { return cmp.Compare(a.time, b.time) })
	for _, e := range members {
		value += "+" + e.value
	}
	return value
}

// inOurForm gives each result of Kafka Streams the time of its window's end, and sorts its values by time. Values with the
// same time stay in their order of arrival.
func inOurForm(t *testing.T, results []result, events []event) (converted []result) {
	for _, r := range results {
		start, end, value := parseWindow(t, r)
		r.Timestamp = end
		if list, isList := strings.CutPrefix(value, "+"); isList {
			values := strings.Split(list, "+")
			slices.SortFunc(values, func(a, b string) int {
				i, j := indexOf(events, a), indexOf(events, b)
				return cmp.Or(cmp.Compare(events[i].time, events[j].time), cmp.Compare(i, j))
			})
			r.Value = fmt.Sprintf("%d..%d=+%s", start, end, strings.Join(values, "+"))
		}
		converted = append(converted, r)
	}
	return converted
}

func parseWindow(t *testing.T, r result) (start, end int64, value string) {
	_, err := fmt.Sscanf(r.Value, "%d..%d=%s", &start, &end, &value)
	require.NoError(t, err, r.Value)
	return start, end, value
}
