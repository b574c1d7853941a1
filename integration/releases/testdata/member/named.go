package main

import (
	"context"
	"errors"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This file counts a key's events in a named state, and writes each count to the output topic.

func init() {
	programs["named"] = func(ctx context.Context) error { return serve(ctx, countInNamedState, *input) }
}

func countInNamedState(ctx context.Context, module *persistence.Module) error {
	counts := module.State[int]("count")
	return module.ProcessSequentially(ctx, func(e *kgo.Record) error {
		n, _, err := counts.Get(e)
		if err != nil {
			return err
		}
		return errors.Join(counts.Put(e, n+1), module.Emit(e.Context, output(string(e.Value), n+1)))
	})
}
