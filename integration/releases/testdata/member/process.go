package main

import (
	"context"
	"flag"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

var (
	stuckKey      = flag.String("stuck-key", "", "the key whose calls of Process hang before their writes, if any")
	unfinishedKey = flag.String("unfinished-key", "", "the key whose calls of Process hang after their writes, if any")
)

func init() {
	programs["process"] = func(ctx context.Context) error { return process(ctx, applyCount) }
}

// process runs a member that passes each event to fn with Module.Process.
func process(ctx context.Context, fn func(*persistence.Module, *kgo.Record) error) error {
	return serve(ctx, func(ctx context.Context, module *persistence.Module) error {
		return module.Process(ctx, func(e *kgo.Record) error {
			hangIfKeyIs(*stuckKey, e)
			err := fn(module, e)
			hangIfKeyIs(*unfinishedKey, e)
			return err
		})
	}, *input)
}

func hangIfKeyIs(key string, e *kgo.Record) {
	if string(e.Key) == key {
		select {} // until the process is killed
	}
}

// applyCount counts and deletes like submitCount, but waits for each commit.
func applyCount(module *persistence.Module, e *kgo.Record) error {
	s, _, err := module.Recover(e.Context, e.Key)
	if err != nil || s.Contains(e) {
		return err
	}

	n, _ := strconv.Atoi(string(s.Value))
	n++
	var value []byte
	if limit := 2 + int(e.Key[0]-'a'); n < limit {
		value = []byte(strconv.Itoa(n))
	}

	return module.Apply(e.Context, persistence.Batch{
		Snapshots: []persistence.Snapshot{s.Update(e, value)},
		Outputs:   []*kgo.Record{output(string(e.Value), n)},
	})
}
