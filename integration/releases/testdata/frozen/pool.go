package main

import (
	"context"
	"flag"
	"fmt"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This file counts the events of all keys and inputs in one state for each partition. It is written against release 97073c33.

var replays = flag.Bool("replay", false, "choose Accept for OffsetBehind")

func init() {
	programs["sequential-pool"] = pool((*persistence.Module).ProcessSequentially)
	programs["atomic-pool"] = pool((*persistence.Module).ProcessAtomically)
	moduleOptions = append(moduleOptions, poolOptions)
}

func poolOptions() (opts []persistence.Option) {
	if flag.Arg(0) == "atomic-pool" {
		opts = append(opts, persistence.MaxConcurrentCalls(1)) // concurrent calls may not share a state
	}
	if *replays {
		opts = append(opts, persistence.OnMismatch(persistence.OffsetBehind, persistence.Accept))
	}
	return opts
}

func pool(loop func(*persistence.Module, context.Context, func(*kgo.Record) error) error) func(context.Context) error {
	return func(ctx context.Context) error {
		return serve(ctx, func(ctx context.Context, module *persistence.Module) error {
			return loop(module, ctx, func(e *kgo.Record) error { return addAmount(module, e, fmt.Sprint("pool-", e.Partition), 1) })
		}, strings.Split(*input, ",")...)
	}
}
