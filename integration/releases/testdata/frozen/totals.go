package main

import (
	"context"
	"flag"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/stream"
)

// This file is written against release f996f69b.

var address = flag.String("address", "", "persistence.Address, if any")

func init() { programs["totals"] = runTotals }

// runTotals adds up each key's numbers twice: behind a link, and in a step that reads the source. It serves no queries.
func runTotals(ctx context.Context) error {
	var config stream.Config
	if *address != "" {
		config.StepOptions = func(string) []persistence.Option { return []persistence.Option{persistence.Address(*address)} }
	}

	job := stream.NewJob("job", config)
	numbers := stream.From(job, *input, stream.Source[int64]{})
	add := func(sum int64, e stream.Event[int64]) (int64, error) { return sum + e.Value, nil }
	stream.Total("linked", stream.ByDecodedKey[string](numbers, nil), add).ToTopic("linked")
	stream.Total("direct", stream.ByRecordKey(numbers), add).ToTopic("direct")
	return serveJob(ctx, job)
}
