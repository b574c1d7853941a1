package main

import (
	"context"
	"flag"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

// This file is written against release 1b02e0b, which cannot run "two-inputs".

var (
	accepts  = flag.Bool("accept", false, "choose Accept for InputRecreated")
	rebuilds = flag.Bool("rebuild", false, "choose Rebuild for every mismatch")
)

func init() {
	programs["tally"] = func(ctx context.Context) error { return runTally(ctx, *input) }
	programs["two-inputs"] = func(ctx context.Context) error { return runTally(ctx, *input, "tips") }
	moduleOptions = append(moduleOptions, mismatchOptions)
}

func mismatchOptions() (opts []persistence.Option) {
	if *accepts {
		opts = append(opts, persistence.OnMismatch(persistence.InputRecreated, persistence.Accept))
	}
	if *rebuilds {
		for m := persistence.OffsetMissing; m <= persistence.SnapshotsEmptied; m++ {
			opts = append(opts, persistence.OnMismatch(m, persistence.Rebuild))
		}
	}
	return opts
}

// runTally is a flow without collections. It counts a key's events, and deletes "a" at the count 2, "b" at 3, and so on.
func runTally(ctx context.Context, inputs ...string) error {
	const workers = 1024 // the first releases assign keys to workers at random, and no key may share the one that hangs
	f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: countToLimit, Workers: workers})
	if err != nil {
		return err
	}
	return serve(ctx, f.Run, inputs...)
}

func countToLimit(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
	hangIfKeyIs(*stuckKey, e)
	k.State++
	k.Emit(output(string(e.Value), k.State))
	if limit := 2 + int(e.Key[0]-'a'); k.State == limit {
		k.Delete()
	}
	return nil
}
