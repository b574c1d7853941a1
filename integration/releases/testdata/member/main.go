// Command member has the programs that the tests build with the current code. They take over from those in ../frozen.
// A member prints its Health as lines of JSON, and stops gracefully when its standard input is closed.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/pebblestore"
)

var (
	brokers  = flag.String("brokers", "", "comma-separated seed brokers")
	group    = flag.String("group", "", "consumer group and transactional ID prefix")
	input    = flag.String("input", "", "input topic, or for a loop several with commas; each event's value is the key that it counts for")
	state    = flag.String("state", "", "snapshot topic, if any")
	disk     = flag.String("disk", "", "directory of the local store, if any")
	standbys = flag.Int("standbys", 0, "standbys per partition")

	programs = map[string]func(context.Context) error{"collections": runCollections, "windows": runWindows, "view": printView}
	rounds   = flow.NewMap[int64, int]("rounds", flow.JSON[int](1))
)

const (
	outputTopic  = "out"
	rekeyedTopic = "rekeyed"
	diskBudget   = 32 << 20
)

func main() {
	flag.Parse()
	ctx, stop := context.WithCancel(context.Background())
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		stop()
	}()
	if err := programs[flag.Arg(0)](ctx); err != nil {
		log.Fatal(err)
	}
}

func seeds() kgo.Opt { return kgo.SeedBrokers(strings.Split(*brokers, ",")...) }

func output(values ...any) *kgo.Record {
	return &kgo.Record{Topic: outputTopic, Value: []byte(strings.TrimSpace(fmt.Sprintln(values...)))}
}

// commonOptions returns the brokers, and short intervals.
func commonOptions() []persistence.Option {
	return []persistence.Option{
		persistence.Kafka(seeds(), kgo.SessionTimeout(6*time.Second), kgo.HeartbeatInterval(200*time.Millisecond), kgo.FetchMaxWait(100*time.Millisecond)),
		persistence.CommitInterval(50 * time.Millisecond),
	}
}

func printHealth(health func() any) {
	for range time.Tick(50 * time.Millisecond) {
		_ = json.NewEncoder(os.Stdout).Encode(health())
	}
}

// serve runs a member of the group.
func serve(ctx context.Context, run func(context.Context, *persistence.Module) error, inputs ...string) error {
	opts := append(commonOptions(), persistence.Kafka(kgo.ConsumerGroup(*group), kgo.ConsumeTopics(inputs...)), persistence.TransactionalIDPrefix(*group))
	if *state == "" {
		opts = append(opts, persistence.Stateless())
	} else {
		opts = append(opts, persistence.SnapshotTopic(*state))
	}
	if *disk != "" {
		opts = append(opts, persistence.LocalStore(pebblestore.New(*disk, diskBudget)))
	}
	if *standbys > 0 {
		opts = append(opts, persistence.Standbys(*standbys))
	}
	module, err := persistence.New(opts...)
	if err != nil {
		return err
	}
	go printHealth(func() any { return module.Health() })
	return errors.Join(run(ctx, module), module.Close(context.Background()))
}

// runCollections counts a key's events, and keeps the two newest counts in a collection, which every fifth event clears.
func runCollections(ctx context.Context) error {
	f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Collections: []flow.Collection{rounds}, Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
		entries := rounds.Of(k)
		if k.State++; k.State%5 == 0 {
			entries.Clear()
		}
		entries.Put(int64(k.State), k.State)
		entries.Delete(int64(k.State - 2))
		var kept []int
		for _, n := range entries.All() {
			kept = append(kept, n)
		}
		k.Emit(output(string(e.Value), k.State, kept))
		return nil
	}})
	if err != nil {
		return err
	}
	return serve(ctx, f.Run, *input)
}

// runWindows rekeys events by their value, and counts them in windows of two minutes that start every minute.
func runWindows(ctx context.Context) error {
	spec, err := window.Count(window.Hopping(2*time.Minute, time.Minute, 0), window.Final, func(r window.Result[int64]) (*kgo.Record, error) {
		return output(string(r.Key), r.Start.Unix(), r.Value), nil
	})
	if err != nil {
		return err
	}
	spec.Rekey = []flow.Rekey{{From: *input, To: rekeyedTopic, Key: func(e *kgo.Record) ([]byte, error) { return e.Value, nil }}}
	f, err := flow.New(spec)
	if err != nil {
		return err
	}
	return serve(ctx, f.Run, *input, rekeyedTopic)
}

// printView prints the state of runCollections from a view on disk, in the form of its outputs, and returns.
func printView(context.Context) error {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	view, err := flow.NewStoredView(flow.ViewConfig[int]{Topic: *state, Codec: flow.JSON[int](1)}, pebblestore.New(*disk, diskBudget))
	if err != nil {
		return err
	}
	done := make(chan error)
	go func() { done <- view.Run(ctx, seeds()) }()
	counts := map[string]int{}
	err = view.Range(ctx, func(key string, n int) bool {
		counts[key] = n
		return true
	})
	for key, n := range counts {
		var kept []int
		for round := range int64(n + 1) {
			value, ok, lookupErr := rounds.Lookup(ctx, view, key, round)
			if err = errors.Join(err, lookupErr); ok {
				kept = append(kept, value)
			}
		}
		fmt.Println(key, n, kept)
	}
	stop()
	return errors.Join(err, <-done)
}
