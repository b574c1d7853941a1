package releases

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
)

// This file is the model of the program "shop". Release 44f733c shifts an order that is behind its partition to the
// partition's time. The model holds whether the order counts at that time or at its own: both are in one window, no result
// shows the order of events, and a round's results are due only with the next round.

const (
	// paymentsTopic sorts after the orders' topic, which makes that the primary input of the CoPartitioned step. The fencectl
	// of release 44f733c refuses to replay records to a secondary input.
	paymentsTopic  = "transfers"
	alarmsPerRound = 150
	// orderDelay is how far a delayed order is behind its partition.
	orderDelay = 2 * time.Second
)

// shopTime returns the time of the punctual orders of round n, which is in the middle of a window.
func shopTime(n int) time.Time { return roundTime(10*n + 5) }

// hasFaultyOrders is false for every second round, after which all dead letters so far are written.
func hasFaultyOrders(n int) bool { return n%2 == 1 }

// shopRecords returns a key's orders and its payment. The payment is between the delayed order's own time and its shifted
// time, so the two pair only if the join knows the former.
func shopRecords(key string, n int) []*kgo.Record {
	record := func(topic, kind string, delay time.Duration) *kgo.Record {
		id := fmt.Sprint(key, n, "-", kind)
		return &kgo.Record{
			Topic:     topic,
			Partition: int32(persistence.Murmur2([]byte(key), partitions)),
			Key:       []byte(key),
			Value:     fmt.Appendf(nil, "%q", id),
			Timestamp: shopTime(n).Add(-delay),
			Headers:   []kgo.RecordHeader{{Key: "id", Value: []byte(id)}},
		}
	}

	records := []*kgo.Record{record("", "punctual", 0), record("", "delayed", orderDelay), record(paymentsTopic, "payment", orderDelay/2)}
	if hasFaultyOrders(n) {
		records = append(records, record("", "faulty", 0))
	}
	return records
}

// shopResults returns the outputs and the dead letters of a key in round n.
func (d *deployment) shopResults(key string, n int) []string {
	id := func(kind string) string { return fmt.Sprint(key, n, "-", kind) }
	results := []string{
		"direct " + id("payment"),
		"paid " + id("delayed") + " " + id("payment"),
		fmt.Sprint("linked ", key, " total ", 2*n),
		fmt.Sprint("direct ", key, " total ", 3*n),
	}
	if n > 1 {
		results = append(results, fmt.Sprint("alarms ", key, n-1, "-punctual-", alarmsPerRound))
	}

	accepted := []string{id("punctual"), id("delayed")}
	orders := len(accepted)
	if hasFaultyOrders(n) {
		orders++
		for _, step := range []jobStep{d.jobSource(), "linked", "direct"} {
			results = append(results, "job.dead-letters "+step.group()+" "+id("faulty"))
		}
		if n <= d.redriven {
			accepted = append(accepted, id("faulty"))
		}
	}

	for _, order := range accepted {
		results = append(results, "checked "+order, "linked "+order, "direct "+order)
	}
	return append(results, fmt.Sprint("counts ", key, " ", roundTime(10*n).Unix(), " ", orders))
}

func (d *deployment) shopResultsUpTo(round int) (results []string) {
	for n := 1; n <= round; n++ {
		for _, key := range keys {
			results = append(results, d.shopResults(key, n)...)
		}
	}
	return results
}

// letters returns "TOPIC STEP EVENT" for each of the job's dead letters or late records.
func (d *deployment) letters(topic string) (letters []string) {
	d.Helper()
	for partition := range int32(d.PartitionsOf(topic)) {
		for _, r := range d.Read(topic, partition) {
			letters = append(letters, strings.Join([]string{topic, headerOf(r, "stream.step"), headerOf(r, "id")}, " "))
		}
	}
	return letters
}

func headerOf(r *kgo.Record, name string) string { return string(format.LastHeader(r.Headers, name)) }

// checkShop waits for the results of all rounds but the last. It fails at a result that is wrong or repeated, and at any
// late record.
func checkShop(d *deployment) {
	d.Helper()
	due, allowed := d.shopResultsUpTo(d.rounds-1), d.shopResultsUpTo(d.rounds)

	var missing []string
	defer func() {
		if len(missing) > 0 {
			d.Logf("missing results: %q", missing)
		}
	}()
	d.await(fmt.Sprint("the events before round ", d.rounds, " have their results"), func() bool {
		results := slices.Concat(d.written(), d.letters("job.dead-letters"), d.letters("job.late"))
		require.Empty(d, subtract(results, allowed), "wrong or repeated results")
		missing = subtract(due, results)
		return len(missing) == 0
	})
}

// subtract returns a without one occurrence of each element of b.
func subtract(a, b []string) []string {
	rest := slices.Clone(a)
	for _, s := range b {
		if i := slices.Index(rest, s); i >= 0 {
			rest = slices.Delete(rest, i, i+1)
		}
	}
	return rest
}
