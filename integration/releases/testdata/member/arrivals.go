package main

import (
	"context"
	"fmt"

	"github.com/kafkafence/persistence/stream"
)

func init() { programs["arrivals"] = runArrivals }

// runArrivals writes each event with the time from which its deadlines would count. An event is a string whose first letter is its key.
func runArrivals(ctx context.Context) error {
	job := newJob(stream.Config{})
	events := stream.By(stream.From(job, *input, stream.Source[string]{ArrivalTime: true}), firstLetter)
	stream.Fold("times", events, emitTime, rank).To(outputTopic, textCodec, nil) // only a fold with a timer function gets the arrival ranges
	return serveJob(ctx, job)
}

func emitTime(k *stream.Key[string, int, string], e stream.Event[string]) error {
	k.State++
	k.Emit(fmt.Sprint(e.Value, " ", k.Time().UnixMilli()))
	return nil
}
