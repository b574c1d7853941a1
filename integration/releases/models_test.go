package releases

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This file has the inputs of the programs in testdata/member, and computes their outputs without the library.

const (
	partitions = 2

	rekeyedTopic = "rekeyed"
	tipsTopic    = "tips" // the secondary input of the program "two-inputs"
)

// keys has some keys of each partition.
var keys = []string{"a", "b", "c", "d", "e", "f"}

// model describes a program, whose input comes in rounds. They are counted from 1, and round n is in minute n.
type model struct {
	collections bool
	// events returns a key's records of round n. Their default topic is the input.
	events func(key string, n int) []*kgo.Record
	// outputs returns what round n adds to the outputs of a key.
	outputs func(key string, n int) []string
}

var models = map[string]model{
	"collections": {true, keyedEvent, func(key string, n int) []string {
		if n == 1 || n%5 == 0 {
			return []string{fmt.Sprint(key, " ", n, " ", []int{n})}
		}
		return []string{fmt.Sprint(key, " ", n, " ", []int{n - 1, n})}
	}},
	"windows": {true, eventToRekey, func(key string, n int) []string {
		if n == 1 {
			return nil
		}
		return []string{fmt.Sprint(key, " ", roundTime(n-2).Unix(), " ", min(n-1, 2))}
	}},
	"poll":     {false, keyedEvent, countOutput},
	"process":  {false, keyedEvent, countToLimitOutput},
	"submit":   {false, keyedEvent, countToLimitOutput},
	"job":      {true, jobRecords, jobOutputs},
	"disorder": {true, disorderRecords, func(string, int) []string { return nil }}, // see checkDisorder
	"shop":     {true, shopRecords, func(string, int) []string { return nil }},     // see checkShop
	"visits":   {true, visitRecords, func(string, int) []string { return nil }},    // see checkVisits
	"billing":  {true, billingRecords, billingOutputs},
	"league":   {true, leagueRecords, func(string, int) []string { return nil }}, // see checkLeague
	"recent":   {true, jobRecords, recentOutputs},                                // see also checkLiveWindows
	"atomic":   {false, keyedEvent, countToLimitOutput},
	"letters":  {false, badAndGoodEvent, countToLimitOutput}, // see also checkLetters
	"sink":     {false, keyedEvent, countOutput},

	"sequential": {false, keyedEvent, countToLimitOutput},
	"reminders":  {false, keyedEvent, countOutput},
	"named":      {false, keyedEvent, countOutput},

	"tally":       {false, keyedEvent, countToLimitOutput},
	"two-inputs":  {false, eventOfEitherInput, countToLimitOutput},
	"poll-by-key": {false, keyedEvent, countToLimitOutput},
	"deadlines":   {false, keyedEvent, deadlineOutput},
	"direct":      {true, keyedJobRecords, directOutputs},
}

func roundTime(n int) time.Time { return time.Date(2020, 1, 1, 0, n, 0, 0, time.UTC) }

func eventTime(n int) time.Time { return roundTime(n).Add(time.Second) }

func keyedEvent(key string, n int) []*kgo.Record {
	return []*kgo.Record{{Partition: int32(persistence.Murmur2([]byte(key), partitions)), Key: []byte(key), Value: []byte(key),
		Timestamp: eventTime(n)}}
}

func eventOfEitherInput(key string, n int) []*kgo.Record {
	events := keyedEvent(key, n)
	if n%2 == 0 {
		events[0].Topic = tipsTopic
	}
	return events
}

// eventToRekey returns an event that has its key only in the value, and is in another partition in each round.
func eventToRekey(key string, n int) []*kgo.Record {
	i, e := slices.Index(keys, key), keyedEvent(key, n)[0]
	e.Key, e.Partition = fmt.Append(nil, "source-", i, "-", n), int32((i+n)%partitions)
	for int32(persistence.Murmur2(e.Key, partitions)) != e.Partition {
		e.Key = append(e.Key, byte('a'+len(e.Key)))
	}
	return []*kgo.Record{e}
}

func countOutput(key string, n int) []string { return []string{fmt.Sprint(key, " ", n)} }

// countToLimitOutput is the output of a program that deletes "a" at the count 2, "b" at 3, and so on.
func countToLimitOutput(key string, n int) []string {
	limit := 2 + slices.Index(keys, key)
	return countOutput(key, (n-1)%limit+1)
}

// deadlineOutput is the output of the timer that the event of two rounds earlier has set.
func deadlineOutput(key string, n int) []string {
	if n <= 2 {
		return nil
	}
	return []string{fmt.Sprint(key, " ", n-2, " ", eventTime(n-2).Add(90*time.Second).Unix())}
}

// The durations of the program "job".
const (
	jobGrace      = 90 * time.Second
	jobTimerDelay = 45 * time.Second
)

type jobEvent struct {
	value string
	at    time.Time
	timer bool
}

// jobEvents returns a key's events of round n, in the order of their offsets. The first is the newest. The others belong
// before and after the newest event of the previous round, which is still waiting when they arrive.
func jobEvents(key string, n int) []jobEvent {
	return []jobEvent{
		{value: fmt.Sprint(key, n, "-new"), at: roundTime(n).Add(10 * time.Second)},
		{value: fmt.Sprint(key, n, "-older"), at: roundTime(n - 1).Add(5 * time.Second)},
		{value: fmt.Sprint(key, n, "-tied"), at: roundTime(n - 1).Add(10 * time.Second)},
	}
}

func jobRecords(key string, n int) (records []*kgo.Record) {
	for _, e := range jobEvents(key, n) {
		records = append(records, &kgo.Record{Partition: int32(slices.Index(keys, key) % partitions), Value: fmt.Appendf(nil, "%q", e.value), Timestamp: e.at})
	}
	return records
}

// jobWatermark returns the watermark after round n.
func jobWatermark(n int) time.Time { return jobEvents(keys[0], n)[0].at.Add(-jobGrace) }

// isDueInRound reports whether the watermark passes a time in round n.
func isDueInRound(at time.Time, n int) bool {
	return !at.Before(jobWatermark(n-1)) && at.Before(jobWatermark(n))
}

// jobOutputs returns the results whose time the watermark passes in round n.
func jobOutputs(key string, n int) []string {
	return jobResults(key, n, func(at time.Time) bool { return isDueInRound(at, n) })
}

// jobResults returns those results of the first n rounds whose time is due.
func jobResults(key string, n int, isDue func(time.Time) bool) (outputs []string) {
	var calls []jobEvent
	for round := 1; round <= n; round++ {
		for _, e := range jobEvents(key, round) {
			calls = append(calls, e)
			if strings.HasSuffix(e.value, "-new") {
				calls = append(calls, jobEvent{e.value + "-timer", e.at.Add(jobTimerDelay), true})
			}
		}
	}
	slices.SortStableFunc(calls, func(a, b jobEvent) int { return a.at.Compare(b.at) })

	windows := map[time.Time][]string{}
	for i, call := range calls {
		ranked, start := fmt.Sprint(call.value, "#", i+1), call.at.Truncate(time.Minute)
		windows[start] = append(windows[start], ranked)
		if !isDue(call.at) {
			continue
		}
		outputs = append(outputs, "rank "+ranked)
		for _, partner := range calls {
			if !partner.timer && partner.at.Equal(call.at) {
				outputs = append(outputs, "pair "+partner.value+" "+ranked)
			}
		}
	}
	for start, ranked := range windows {
		if isDue(start.Add(time.Minute)) {
			outputs = append(outputs, fmt.Sprint("count ", key, " ", start.Unix(), " ", len(ranked)),
				fmt.Sprint("list ", key, " ", start.Unix(), " ", strings.Join(ranked, " ")))
		}
	}
	return outputs
}

func keyedJobRecords(key string, n int) []*kgo.Record {
	records := jobRecords(key, n)
	for _, r := range records {
		r.Key, r.Partition = []byte(key), partitionOf(key)
	}
	return records
}

// directOutputs returns the timers and windows of the program "direct" whose time the watermark passes in round n.
func directOutputs(key string, n int) (outputs []string) {
	counts := map[time.Time]int{}
	for _, e := range eventsInTimeOrder(key, n) {
		counts[e.at.Truncate(time.Minute)]++
		if strings.HasSuffix(e.value, "-new") && isDueInRound(e.at.Add(jobTimerDelay), n) {
			outputs = append(outputs, e.value+"-timer")
		}
	}
	for start, count := range counts {
		if isDueInRound(start.Add(time.Minute), n) {
			outputs = append(outputs, fmt.Sprint("count ", key, " ", start.Unix(), " ", count))
		}
	}
	return outputs
}
