package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream"
)

func init() { programs["disorder"] = runDisorder }

// runDisorder is a job whose events have no grace period. It numbers and counts them, and joins them with a table. Each
// punctual event also sets many timers, which are due with the next one. Values are as for runJob.
func runDisorder(ctx context.Context) error {
	const round, timers = 10 * time.Minute, 200
	type key = stream.Key[string, int, string]
	job := newJob(stream.Config{})
	write := func(step string, results stream.Stream[string]) {
		stream.Map(results, func(result string) string { return step + " " + result }).To(outputTopic, textCodec, nil)
	}
	source := stream.From(job, *input, stream.Source[string]{})
	events := stream.By(source, firstLetter)

	write("ranks", stream.Fold("ranks", events, rankEvent, nil))
	write("counts", stream.Map(stream.Count("counts", events, window.Tumbling(round, 0)), func(w stream.Windowed[string, int64]) string {
		return fmt.Sprint(w.Key, w.Start.Unix(), "#", w.Value)
	}))

	prices := stream.By(stream.From(job, "prices", sourceWithGrace(time.Second)), firstLetter)
	priced := stream.AsOf("priced", events, prices, func(row string) bool { return strings.HasSuffix(row, "-deletion") })
	write("priced", stream.Map(priced, func(p stream.Pair[string, string]) string {
		if p.Right == nil {
			return *p.Left + "#none"
		}
		return *p.Left + "#" + *p.Right
	}))

	punctual := source.Filter(func(event string) bool { return strings.HasSuffix(event, "-punctual") })
	alarms := stream.Fold("alarms", stream.By(punctual, firstLetter), func(k *key, e stream.Event[string]) error {
		for i := range timers {
			k.SetTimer(fmt.Sprint(i), e.Time.Add(round))
		}
		k.Emit(fmt.Sprint(e.Value, "#", k.State))
		return nil
	}, func(k *key, _ string) error {
		if k.State++; k.State%timers == 0 {
			k.Emit(fmt.Sprint(k.Key, k.State/timers, "-alarm"))
		}
		return nil
	})
	write("heard", stream.Fold("heard", stream.By(alarms, firstLetter), rankEvent, nil))
	return serveJob(ctx, job)
}
