package releases

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file is the model of the program "disorder". Which events are late depends on the release that reads them, so it
// checks that each step has either a correct result or a late record for each event.
//
// If release 8b36b3f inherits a waiting event of an AsOf that was behind its partition, that event meets the row of its
// partition's time. So does one that release 44f733c has read from the source.
// The model allows this.

const (
	pricesTopic    = "prices"
	timersPerRound = 200
)

// disorderTime returns a time in round n, which is one window.
func disorderTime(n int, offset time.Duration) time.Time { return roundTime(10 * n).Add(offset) }

// disorderEvents returns a key's events of round n: a punctual one, one that is slightly behind, and one that is far behind.
func disorderEvents(key string, n int) []jobEvent {
	return []jobEvent{
		{value: fmt.Sprint(key, n, "-punctual"), at: disorderTime(n, 5*time.Minute)},
		{value: fmt.Sprint(key, n, "-near"), at: disorderTime(n, 5*time.Minute-time.Second)},
		{value: fmt.Sprint(key, n, "-far"), at: disorderTime(n, time.Minute)},
	}
}

// priceRows returns a key's rows of round n. The delayed ones arrive after the grace period.
func priceRows(key string, n int) (punctual, delayed []jobEvent) {
	row := func(kind string, offset time.Duration) []jobEvent {
		return []jobEvent{{value: fmt.Sprint(key, n, "-", kind), at: disorderTime(n, offset)}}
	}
	price, deletion, superseded := row("price", 3*time.Minute), row("deletion", 3*time.Minute), row("superseded", 2*time.Minute)
	switch (slices.Index(keys, key) + n) % 5 {
	case 0:
		return price, superseded
	case 1:
		return deletion, superseded
	case 2:
		return nil, price
	case 3:
		return nil, nil
	}
	return nil, deletion
}

// disorderRecords returns a key's events, and with the first key also all rows of the table.
func disorderRecords(key string, n int) (records []*kgo.Record) {
	add := func(topic string, partition int, events ...jobEvent) {
		for _, e := range events {
			records = append(records, &kgo.Record{Topic: topic, Partition: int32(partition % partitions), Value: fmt.Appendf(nil, "%q", e.value),
				Timestamp: e.at, Headers: []kgo.RecordHeader{{Key: "id", Value: []byte(e.value)}}})
		}
	}
	add("", slices.Index(keys, key), disorderEvents(key, n)...)
	if key != keys[0] {
		return records
	}
	for i, key := range keys {
		punctual, _ := priceRows(key, n)
		add(pricesTopic, i, punctual...)
	}
	for i, key := range keys {
		_, delayed := priceRows(key, n)
		add(pricesTopic, i, jobEvent{value: "z-clock", at: disorderTime(n, 4*time.Minute)})
		add(pricesTopic, i, delayed...)
	}
	return records
}

// outcomes has what the steps have made of each event, by "STEP EVENT": the rest of an output after "#", or late.
type outcomes map[string][]string

const late = "late"

func (o outcomes) isLate(step, event string) bool { return slices.Contains(o[step+" "+event], late) }

func (d *deployment) outcomes() outcomes {
	o := outcomes{}
	for _, output := range d.written() {
		id, result, _ := strings.Cut(output, "#")
		o[id] = append(o[id], result)
	}
	for partition := range int32(d.PartitionsOf("job.late")) {
		for _, r := range d.Read("job.late", partition) {
			header := func(name string) string { return string(format.LastHeader(r.Headers, name)) }
			missed := header("stream.consumers") + header("kafka_dlt-original-topic")
			for _, step := range []jobStep{"ranks", "counts", "priced"} {
				if id := fmt.Sprint(step, " ", header("id")); missed == d.Input || missed == pricesTopic || strings.Contains(missed, step.group()) {
					o[id] = append(o[id], late)
				}
			}
		}
	}
	return o
}

// priceAt returns the newest row up to a time that was not reported as late.
func (o outcomes) priceAt(key string, at time.Time) string {
	var last jobEvent
	for n := 1; disorderTime(n, 0).Before(at); n++ {
		for _, row := range slices.Concat(priceRows(key, n)) {
			if !row.at.After(at) && !o.isLate("priced", row.value) && row.at.After(last.at) {
				last = row
			}
		}
	}
	if last.value == "" || strings.HasSuffix(last.value, "-deletion") {
		return "none"
	}
	return last.value
}

// expected returns a pattern for the only outcome of each event of the given rounds.
func (o outcomes) expected(rounds int) map[string]string {
	want := map[string]string{}
	for _, key := range keys {
		rank := 0
		for n := 1; n <= rounds; n++ {
			count := 0
			for i, e := range disorderEvents(key, n) {
				isLate := func(step string) bool { return i > 0 && o.isLate(step, e.value) }
				want["ranks "+e.value], want["priced "+e.value] = late, late
				if !isLate("ranks") {
					rank++
					want["ranks "+e.value] = fmt.Sprint(rank)
				}
				if !isLate("priced") {
					want["priced "+e.value] = fmt.Sprintf("(%s|%s)", o.priceAt(key, e.at), o.priceAt(key, disorderEvents(key, n)[0].at))
				}
				if !isLate("counts") {
					count++
				}
			}
			want[fmt.Sprint("counts ", key, disorderTime(n, 0).Unix())] = fmt.Sprint(count)
			want[fmt.Sprint("heard ", key, n, "-punctual")] = fmt.Sprint((n-1)*timersPerRound, `#\d+`)
		}
	}
	return want
}

// checkDisorder checks all rounds but the last, whose events are still waiting.
func checkDisorder(d *deployment) {
	d.Helper()
	d.await(fmt.Sprint("the events before round ", d.rounds, " have their outcomes"), func() bool {
		o := d.outcomes()
		for id := range o.expected(d.rounds - 1) {
			if o[id] == nil {
				return false
			}
		}
		return true
	})
	o := d.outcomes()
	for id, pattern := range o.expected(d.rounds - 1) {
		require.Len(d, o[id], 1, id)
		require.Regexp(d, "^"+pattern+"$", o[id][0], id)
	}
}
