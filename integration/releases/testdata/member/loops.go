package main

import (
	"bytes"
	"context"
	"flag"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This file runs a function for each record, in each of the ways that a module has.

var (
	stuckKey      = flag.String("stuck-key", "", "the key whose calls hang before their writes, if any")
	unfinishedKey = flag.String("unfinished-key", "", "the key whose calls hang after their writes, if any")
)

// hotKeyDelay limits a hot key's rate, so that its backlog outlasts a graceful stop however fast the broker commits.
const hotKeyDelay = 50 * time.Millisecond

type recordFunc = func(*persistence.Module, *kgo.Record) error

// addPrograms adds two functions with the same results, of which only the second asks Snapshot.Contains. For the suffix "-counter",
// the programs are "sequential-counter", "sequential-counter-with-contains", and likewise with "atomic" and "handler".
func addPrograms(suffix string, plain, withContains recordFunc) {
	ways := map[string]func(context.Context, recordFunc) error{
		"sequential": processSequentially,
		"atomic":     processAtomically,
		"handler":    runHandler,
	}
	for way, run := range ways {
		programs[way+suffix] = func(ctx context.Context) error { return run(ctx, plain) }
		programs[way+suffix+"-with-contains"] = func(ctx context.Context) error { return run(ctx, withContains) }
	}
}

func processSequentially(ctx context.Context, fn recordFunc) error {
	return serve(ctx, func(ctx context.Context, module *persistence.Module) error {
		return module.ProcessSequentially(ctx, func(e *kgo.Record) error { return call(fn, module, e) })
	}, strings.Split(*input, ",")...)
}

func processAtomically(ctx context.Context, fn recordFunc) error {
	return serve(ctx, func(ctx context.Context, module *persistence.Module) error {
		return module.ProcessAtomically(ctx, func(e *kgo.Record) error { return call(fn, module, e) })
	}, strings.Split(*input, ",")...)
}

func runHandler(ctx context.Context, fn recordFunc) error {
	return serve(ctx, func(ctx context.Context, module *persistence.Module) error {
		return module.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
			for {
				events, err := p.Poll(ctx)
				if err != nil {
					return err
				}

				for _, e := range events {
					if err := call(fn, module, e); err != nil {
						return err
					}
					if err := p.Done(e); err != nil {
						return err
					}
				}
			}
		})
	}, strings.Split(*input, ",")...)
}

// call calls fn, with the delays that the event's key asks for.
func call(fn recordFunc, module *persistence.Module, e *kgo.Record) error {
	hangIfKeyIs(*stuckKey, e)
	if bytes.HasPrefix(e.Key, []byte("hot")) {
		time.Sleep(hotKeyDelay)
	}

	err := fn(module, e)
	hangIfKeyIs(*unfinishedKey, e)
	return err
}

func hangIfKeyIs(key string, e *kgo.Record) {
	if string(e.Key) == key {
		select {} // until the process is killed
	}
}
