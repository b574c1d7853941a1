package main

import (
	"context"
	"flag"
	"fmt"
	"strings"
	"time"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream"
)

var repaired = flag.Int("repaired", 0, "the last round whose faulty orders no longer fail")

func init() { programs["shop"] = runShop }

const (
	shopRound      = 10 * time.Minute
	alarmsPerRound = 150 // a key needs over 128 timers to store them in records
)

type shopKey = stream.Key[string, int, string]

// runShop is a job with dead letters whose sources, orders and payments, have the default options. Values are as for
// runJob. No result depends on the order of a round's events.
func runShop(ctx context.Context) error {
	job := newJob(stream.Config{DeadLetters: true})
	write := func(step string, results stream.Stream[string]) {
		stream.Map(results, func(result string) string { return step + " " + result }).To(outputTopic, textCodec, nil)
	}

	orders := stream.From(job, *input, stream.Source[string]{})
	payments := stream.From(job, "transfers", stream.Source[string]{})
	keyedOrders := stream.By(orders, firstLetter)
	coPartitioned := stream.CoPartitioned(stream.ByRecordKey(stream.Merge(orders, payments)), nil)

	// A faulty order fails in these three places, and fencectl redrive reaches each through another kind of topic.
	write("checked", stream.TryMap(orders, func(e stream.Event[string]) (string, error) { return e.Value, checkOrder(e.Value) }))
	write("linked", stream.Fold("linked", keyedOrders, addToTotal, emitTotal))
	write("direct", stream.Fold("direct", coPartitioned, addToTotal, emitTotal))

	counts := stream.Count("counts", keyedOrders, window.Tumbling(shopRound, 0))
	write("counts", stream.Map(counts, func(w stream.Windowed[string, int64]) string {
		return fmt.Sprint(w.Key, " ", w.Start.Unix(), " ", w.Value)
	}))

	paid := stream.Join("paid", keyedOrders, stream.By(payments, firstLetter), stream.Within{After: 10 * time.Second})
	write("paid", stream.Map(paid, func(p stream.Pair[string, string]) string { return *p.Left + " " + *p.Right }))

	write("alarms", stream.Fold("alarms", keyedOrders, setAlarms, countAlarm, stream.Collections(flow.TimerRecords())))
	return serveJob(ctx, job)
}

func isFaulty(order string) bool { return strings.HasSuffix(order, "-faulty") }

// checkOrder fails for a faulty order, such as "a3-faulty", until its round is repaired.
func checkOrder(order string) error {
	var round int
	if _, err := fmt.Sscanf(order[1:], "%d", &round); err != nil {
		return err
	}
	if isFaulty(order) && round > *repaired {
		return fmt.Errorf("order %s is faulty", order)
	}
	return nil
}

func endOfRound(t time.Time) time.Time { return t.Truncate(shopRound).Add(shopRound) }

// addToTotal emits an event, and counts it for the total that follows each round.
func addToTotal(k *shopKey, e stream.Event[string]) error {
	if err := checkOrder(e.Value); err != nil {
		return err
	}
	k.Emit(e.Value)

	if !isFaulty(e.Value) { // otherwise the totals would depend on the time of a redrive
		k.State++
		k.SetTimer("total", endOfRound(e.Time))
	}
	return nil
}

func emitTotal(k *shopKey, _ string) error {
	k.Emit(fmt.Sprint(k.Key, " total ", k.State))
	return nil
}

// setAlarms sets many timers for the end of the next round, so that a key has some whenever the job stops.
func setAlarms(k *shopKey, e stream.Event[string]) error {
	if strings.HasSuffix(e.Value, "-punctual") {
		for i := range alarmsPerRound {
			due := endOfRound(e.Time).Add(shopRound + time.Duration(i)*time.Millisecond)
			k.SetTimer(fmt.Sprint(e.Value, "-", i+1), due)
		}
	}
	return nil
}

// countAlarm emits the name of each round's last timer. It is another one if any timer was lost or repeated.
func countAlarm(k *shopKey, name string) error {
	k.State++
	if k.State%alarmsPerRound == 0 {
		k.Emit(name)
	}
	return nil
}
