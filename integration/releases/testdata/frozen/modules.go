package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/pebblestore"
)

// This file is written against release fb028ac.

var (
	disk     = flag.String("disk", "", "directory of the local store, if any")
	standbys = flag.Int("standbys", 0, "standbys per partition")

	rounds = flow.NewMap[int64, int]("rounds", flow.JSON[int](1))
)

const (
	rekeyedTopic = "rekeyed"
	diskBudget   = 32 << 20
)

func init() {
	programs["collections"] = runCollections
	programs["windows"] = runWindows
	programs["poll"] = runPollLoop
	programs["view"] = printView
	moduleOptions = append(moduleOptions, storeOptions)
}

func storeOptions() (opts []persistence.Option) {
	if *disk != "" {
		opts = append(opts, persistence.LocalStore(pebblestore.New(*disk, diskBudget)))
	}
	if *standbys > 0 {
		opts = append(opts, persistence.Standbys(*standbys))
	}
	return opts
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

// runPollLoop counts a key's events with Module.Poll.
func runPollLoop(ctx context.Context) error { return poll(ctx, count) }

// poll runs a member that passes each event to process.
func poll(ctx context.Context, process func(*persistence.Module, *kgo.Record) error) error {
	return serve(ctx, func(ctx context.Context, module *persistence.Module) error {
		for {
			events, err := module.Poll(ctx)
			if errors.Is(err, context.Canceled) {
				return nil
			} else if err != nil {
				return err
			}
			for _, e := range events {
				if err := process(module, e); err != nil && !errors.Is(err, persistence.ErrNotOwned) {
					return err
				}
			}
		}
	}, *input)
}

func count(module *persistence.Module, e *kgo.Record) error {
	s, _, err := module.Recover(e.Context, e.Key)
	if err == nil && !s.Contains(e) {
		n, _ := strconv.Atoi(string(s.Value))
		err = module.Apply(e.Context, persistence.Batch{
			Snapshots: []persistence.Snapshot{s.Update(e, []byte(strconv.Itoa(n+1)))},
			Outputs:   []*kgo.Record{output(string(e.Value), n+1)},
		})
	}
	if err != nil {
		return err
	}
	return module.Done(e)
}

// printView prints the state of runCollections from a view on disk, in the form of its outputs, and returns.
func printView(context.Context) error {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	view, err := flow.NewStoredView(flow.Table[int]{Topic: *state, Codec: flow.JSON[int](1)}, pebblestore.New(*disk, diskBudget))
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
