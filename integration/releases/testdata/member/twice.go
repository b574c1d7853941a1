package main

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// The programs of this file count each event twice, with two writes: under its own key, and under a prefixed key.

func init() {
	programs["process-twice"] = func(ctx context.Context) error { return process(ctx, countTwice) }
	programs["atomic-twice"] = func(ctx context.Context) error { return processAtomically(ctx, countTwiceAtomically) }
	programs["poll-twice"] = func(ctx context.Context) error { return poll(ctx, countTwiceAndFinish) }
}

func countTwice(module *persistence.Module, e *kgo.Record) error {
	if err := addOnce(module, e, string(e.Key), 1); err != nil {
		return err
	}
	return addOnce(module, e, "again/"+string(e.Key), 1)
}

func countTwiceAtomically(module *persistence.Module, e *kgo.Record) error {
	if err := addAmount(module, e, string(e.Key), 1); err != nil {
		return err
	}
	return addAmount(module, e, "again/"+string(e.Key), 1)
}

func countTwiceAndFinish(module *persistence.Module, e *kgo.Record) error {
	if err := countTwice(module, e); err != nil {
		return err
	}
	return module.Done(e)
}
