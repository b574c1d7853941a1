package main

import (
	"context"
	"flag"
	"fmt"
	"time"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream"
)

var misroute = flag.Bool("misroute", false, "send the sliding counts to a topic that ToTopics does not list")

func init() { programs["recent"] = runRecent }

// runRecent is a job with sliding windows, expiring windows and ToTopics. Its events are as for runJob.
func runRecent(ctx context.Context) error {
	config := configWithStores()
	config.DeadLetters = true
	job := newJob(config)
	events := stream.By(stream.From(job, *input, sourceWithGrace(90*time.Second)), firstLetter)
	sliding := window.Sliding(65*time.Second, 0)

	counts := stream.Map(stream.Count("counts", events, sliding), func(w stream.Windowed[string, int64]) string {
		return fmt.Sprint("count ", w.Key, " ", w.Start.UnixMilli(), " ", w.Value)
	})
	counts.ToTopics("results", []string{outputTopic}, topicOfCount, stream.Output[string]{Codec: textCodec})

	lists := stream.Aggregate("lists", events, sliding, func(list string, e stream.Event[string]) (string, error) { return list + " " + e.Value, nil })
	stream.Map(lists, func(w stream.Windowed[string, string]) string {
		return fmt.Sprint("list ", w.Key, " ", w.Start.UnixMilli(), w.Value)
	}).To(outputTopic, textCodec, nil)

	stream.UpdatingCount("live", events, window.Tumbling(2*time.Minute, time.Minute).Expiring()).ToTopic("live-windows")
	return serveJob(ctx, job)
}

func topicOfCount(stream.Event[string]) string {
	if *misroute {
		return "unlisted"
	}
	return outputTopic
}
