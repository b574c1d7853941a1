package main

import (
	"context"
	"flag"
	"os"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// The programs of this file count each event twice, with two writes: under its own key, and under a prefixed key.
// It is written against release 398cf374.

var (
	halfDoneKey  = flag.String("half-done-key", "", "the key whose calls hang between their two writes, if any")
	halfDoneFile = flag.String("half-done-file", "", "the file that such a call creates before it hangs")
)

func init() {
	programs["process-twice"] = func(ctx context.Context) error { return process(ctx, countTwiceWith(addOnce)) }
	programs["atomic-twice"] = func(ctx context.Context) error { return processAtomically(ctx, countTwiceWith(addAmount)) }
	programs["poll-twice"] = func(ctx context.Context) error { return pollByKey(ctx, countTwiceWith(addOnce)) }
	programs["poll-by-key"] = func(ctx context.Context) error { return pollByKey(ctx, applyCount) }
}

type recordFunc = func(*persistence.Module, *kgo.Record) error

func countTwiceWith(add func(*persistence.Module, *kgo.Record, string, int) error) recordFunc {
	return func(module *persistence.Module, e *kgo.Record) error {
		if err := add(module, e, string(e.Key), 1); err != nil {
			return err
		}

		if string(e.Key) == *halfDoneKey {
			if err := os.WriteFile(*halfDoneFile, nil, 0o600); err != nil {
				return err
			}
			select {} // until the process is killed
		}
		return add(module, e, "again/"+string(e.Key), 1)
	}
}

// pollByKey runs a poll loop that hands each key's records to a goroutine of their own. A failure ends the process.
func pollByKey(ctx context.Context, fn recordFunc) error {
	queues := map[string]chan *kgo.Record{}
	return poll(ctx, func(module *persistence.Module, e *kgo.Record) error {
		key := string(e.Key)
		if queues[key] == nil {
			queues[key] = make(chan *kgo.Record, 100)
			go work(module, queues[key], fn)
		}
		queues[key] <- e
		return nil
	})
}

func work(module *persistence.Module, queue <-chan *kgo.Record, fn recordFunc) {
	for e := range queue {
		hangIfKeyIs(*stuckKey, e)
		if err := fn(module, e); err != nil {
			panic(err)
		}
		if err := module.Done(e); err != nil {
			panic(err)
		}
	}
}
