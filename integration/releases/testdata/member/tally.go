package main

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
)

func init() {
	programs["tally"] = func(ctx context.Context) error { return runTally(ctx, *input) }
	programs["two-inputs"] = func(ctx context.Context) error { return runTally(ctx, *input, "tips") }
}

// runTally is a flow without collections. It counts a key's events, and deletes "a" at the count 2, "b" at 3, and so on.
func runTally(ctx context.Context, inputs ...string) error {
	f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: countToLimit})
	if err != nil {
		return err
	}
	return serve(ctx, f.Run, inputs...)
}

func countToLimit(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
	k.State++
	k.Emit(output(string(e.Value), k.State))
	if limit := 2 + int(e.Key[0]-'a'); k.State == limit {
		k.Delete()
	}
	return nil
}
