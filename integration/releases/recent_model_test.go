package releases

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// This file computes the results of the program "recent" without the library.

const (
	liveWindowsTopic = "live-windows"

	// slidingDifference is the distance between some of the events, so that they lie on both bounds of a window.
	slidingDifference = 65 * time.Second
	liveWindowSize    = 2 * time.Minute
	liveWindowGrace   = time.Minute
)

// eventsInTimeOrder returns a key's events of the rounds up to n.
func eventsInTimeOrder(key string, n int) (events []jobEvent) {
	for round := 1; round <= n; round++ {
		events = append(events, jobEvents(key, round)...)
	}
	slices.SortStableFunc(events, func(a, b jobEvent) int { return a.at.Compare(b.at) })
	return events
}

// recentOutputs returns the results of the sliding windows that close in round n.
func recentOutputs(key string, n int) (outputs []string) {
	events := eventsInTimeOrder(key, n)
	starts := map[time.Time]bool{}
	for _, e := range events {
		starts[e.at.Add(-slidingDifference)] = true
		starts[e.at.Add(time.Millisecond)] = true
	}

	for start := range starts {
		end := start.Add(slidingDifference)
		var values []string
		for _, e := range events {
			if !e.at.Before(start) && !e.at.After(end) {
				values = append(values, e.value)
			}
		}

		if len(values) > 0 && isDueInRound(end, n) {
			outputs = append(outputs, fmt.Sprint("count ", key, " ", start.UnixMilli(), " ", len(values)),
				fmt.Sprint("list ", key, " ", start.UnixMilli(), " ", strings.Join(values, " ")))
		}
	}
	return outputs
}

// checkLiveWindows waits until the table of expiring windows has the counts of the windows that still take events, and no other rows.
func checkLiveWindows(d *deployment) {
	d.Helper()
	counts := map[string]int{}
	for _, key := range keys {
		for _, e := range eventsInTimeOrder(key, d.rounds) {
			start := e.at.Truncate(liveWindowSize)
			end := start.Add(liveWindowSize)
			if end.Add(liveWindowGrace).After(jobWatermark(d.rounds)) {
				counts[liveWindowKey(key, start, end)]++
			}
		}
	}

	want := map[string]string{}
	for row, n := range counts {
		want[row] = strconv.Itoa(n)
	}
	d.awaitRows(liveWindowsTopic, want)
}

func liveWindowKey(key string, start, end time.Time) string {
	return fmt.Sprintf(`{"Key":%q,"Start":%q,"End":%q}`, key, start.Format(time.RFC3339), end.Format(time.RFC3339))
}
