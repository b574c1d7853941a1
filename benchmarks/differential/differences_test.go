package differential

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/stream"
)

// Each case is an item of "Differences in windows" in docs/migrate/from-kafka-streams.md, or of this directory's README.md.
func TestIntendedDifferences(t *testing.T) {
	for _, c := range []struct {
		name          string
		op            operator
		events        string // TOPIC KEY TIME VALUE, ...
		streams, ours string // the results of key k as VALUE@TIMESTAMP, then the late events
	}{
		{
			"a join finds no pair after both windows have closed", join(5, 5, 0, "inner"),
			"left k 100 a, right x 106 b, right k 100 c",
			"a&c@100", "",
		}, {
			"an event that was emitted as unmatched gets no pair", join(5, 5, 0, "outer"),
			"left k 100 a, left x 106 b, right x 106 c, right k 104 d",
			"a&none@100 a&d@104", "a&none@100 none&d@104",
		}, {
			"a late event of a left join is not emitted as unmatched", join(5, 5, 0, "left"),
			"right x 111 c, left x 111 a, left k 100 b",
			"b&none@100 late:b", "late:b",
		}, {
			"a join waits for an input that is behind", join(5, 5, 0, "left"),
			"left k 100 a, left x 200 b, right k 100 c",
			"a&none@100", "a&c@100",
		}, {
			"a left join gives an out-of-order event the whole grace period", join(1, 1, 10, "left"),
			"left x 105 a, left k 100 b, right k 100 c",
			"b&none@100 b&c@100", "b&c@100",
		}, {
			"a join with a bound of zero finds the pair at its other bound", join(0, 5, 0, "inner"),
			"left k 100 a, left x 105 b, right k 105 c",
			"", "a&c@105",
		}, {
			"a join uses nil values", join(5, 5, 0, "inner"),
			"left k 100 a, right k 100 -",
			"late:-", "a&-@100",
		}, {
			"a window waits for an input that is behind", timeWindows(10, 10, 0, final),
			"left k 109 a, left x 200 b, right k 109 c",
			"100..110=+a@109 late:c", "100..110=+a+c@109",
		}, {
			"a time window's final result has the window's last millisecond as its timestamp", timeWindows(10, 10, 0, final),
			"left k 103 a",
			"100..110=+a@103", "100..110=+a@109",
		}, {
			"an update has the timestamp of its event", timeWindows(10, 10, 0, updates),
			"left k 105 a, left k 103 b",
			"100..110=+a@105 100..110=+a+b@105", "100..110=+a@105 100..110=+a+b@103",
		}, {
			"a closed session is not reopened", sessions(5, 0, final),
			"left k 100 a, left x 106 b, left k 104 c",
			"100..100=+a@100 100..104=+a+c@104", "100..100=+a@100 104..104=+c@104",
		}, {
			"a session stays open while an event can extend it, unlike with suppress", sessions(5, 0, suppress),
			"left k 100 a, left x 105 b, left k 105 c",
			"100..100=+a@100 100..105=+a+c@105", "100..105=+a+c@105",
		}, {
			"sessions of several sources do not use an event that is older than the grace period", sessions(5, 0, final),
			"left k 100 a, right x 101 b, right k 100 c",
			"100..100=+a+c@100", "100..100=+a@100 late:c",
		}, {
			"a session is retracted only if its bounds change", sessions(5, 0, updates),
			"left k 100 a, left k 104 b, left k 104 c",
			"100..100=+a@100 100..100=retracted@100 100..104=+a+b@104 100..104=retracted@104 100..104=+a+b+c@104",
			"100..100=+a@100 100..100=retracted@104 100..104=+a+b@104 100..104=+a+b+c@104",
		}, {
			"a sliding window's result has the window's end as its timestamp", sliding{difference: 10}.operator(),
			"left k 100 a, left k 103 b",
			"90..100=+a@100 93..103=+a+b@103 101..111=+b@103", "90..100=+a@100 93..103=+a+b@103 101..111=+b@111",
		}, {
			"a sliding window adds its events in time order", sliding{difference: 10, grace: 5}.operator(),
			"left k 103 a, left k 100 b",
			"90..100=+b@100 93..103=+a+b@103 101..111=+a@103", "90..100=+b@100 93..103=+b+a@103 101..111=+a@111",
		}, {
			"a late event counts in the sliding windows of later events", sliding{difference: 10}.operator(),
			"left x 105 a, left k 100 b, left k 106 c",
			"96..106=+c@106 late:b", "96..106=+b+c@106 101..111=+c@111 late:b",
		}, {
			"a late event counts in no sliding window that starts after it", sliding{difference: 10}.operator(),
			"left k 100 a, left k 102 b, left x 105 c, left k 103 d, left k 106 e, left k 115 f",
			"90..100=+a@100 92..102=+a+b@102 96..106=+a+b+e@106 101..111=+b+d+e@106 103..113=+d+e@106 105..115=+d+e+f@115 107..117=+f@115 late:d",
			"90..100=+a@100 92..102=+a+b@102 96..106=+a+b+d+e@106 101..111=+b+d+e@111 103..113=+d+e@113 104..114=+e@114 105..115=+e+f@115 " +
				"107..117=+f@117 late:d",
		}, {
			"a sliding window uses nil values", sliding{difference: 10}.operator(),
			"left k 100 -",
			"late:-", "90..100=+-@100",
		}, {
			"deduplication of several sources forwards the earliest event", deduplication(5, 5),
			"left k 102 a1, right k 100 a2",
			"a1@102", "a2@100",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			events := parseEvents(t, c.events)
			require.Equal(t, c.streams, describe(runStreams(t, c.op, events), events), "Kafka Streams")
			require.Equal(t, c.ours, describe(runOurs(t, c.op, events), events), "flow/window")
		})
	}
}

func TestALateEventCountsInNoSlidingWindowBehindAGrace(t *testing.T) {
	s, events := sliding{difference: 10, grace: 1}, parseEvents(t, "left k 105 a, left k 100 b")
	require.Equal(t, "95..105=+a+b@105 101..111=+a@105 late:b", describe(runStreams(t, s.operator(), events), events), "Kafka Streams")
	require.Equal(t, "95..105=+a@105 late:b", describe(s.runJob(t, stream.Source[string]{Grace: millis(s.grace)}, false, events), events), "the job")
}

// Kafka Streams measures the retention from the start of its newest window, and not from the newest event.
func TestAWindowExpiresAsSoonAsItCloses(t *testing.T) {
	s := store{size: 10, advance: 10, grace: 5}
	events := []event{{left, "k", 100, "a"}, {left, "k", 115, "b"}, newQuery("k", 100, 110)}
	require.Equal(t, "1@100 1@110", describe(runStreams(t, s.operator(), events), events), "Kafka Streams")
	require.Equal(t, "1@110", describe(outcome{results: s.query(t, events)}, events), "the job")
}

// An event that is older than the grace period is used while one of its windows is open.
func TestEventsOfOpenWindowsGiveTheSameResults(t *testing.T) {
	for _, c := range []struct {
		op           operator
		events, want string
	}{
		{join(0, 50, 0, "inner"), "left k 100 a, right x 111 b, right k 110 c", "a&c@110"},
		{join(0, 50, 0, "left"), "left k 100 a, right x 111 b, right k 110 c", "a&c@110"},
		{join(0, 50, 0, "left"), "right k 110 a, left x 120 b, left k 100 c", "c&a@110"},
		{join(0, 50, 0, "outer"), "left k 100 a, right x 111 b, right k 110 c", "a&c@110"},
		{join(0, 50, 0, "self"), "left k 100 a, left x 101 b, left k 90 c", "a&a@100 c&c@90 c&a@100"},
		{deduplication(5, 0), "left x 101 a, left k 100 b", "b@100"},
	} {
		events := parseEvents(t, c.events)
		require.ElementsMatch(t, strings.Fields(c.want), strings.Fields(describe(runStreams(t, c.op, events), events)), "Kafka Streams: %s", command(c.op, events))
		require.Equal(t, c.want, describe(runOurs(t, c.op, events), events), "flow/window: %s", command(c.op, events))
	}
}

// parseEvents reads "TOPIC KEY TIME VALUE, ...", and adds events that close all windows.
func parseEvents(t *testing.T, list string) (events []event) {
	for text := range strings.SplitSeq(list, ",") {
		var e event
		_, err := fmt.Sscan(text, &e.topic, &e.key, &e.time, &e.value)
		require.NoError(t, err)
		events = append(events, e)
	}
	for _, topic := range topicsOf(events) {
		events = append(events, event{topic, closingKey, 1000, topic})
	}
	return events
}

func describe(o outcome, events []event) string {
	var words []string
	for _, r := range o.results {
		if r.Key == "k" {
			words = append(words, fmt.Sprintf("%s@%d", r.Value, r.Timestamp))
		}
	}
	for _, i := range o.late {
		words = append(words, "late:"+events[i].value)
	}
	return strings.Join(words, " ")
}
