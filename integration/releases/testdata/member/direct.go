package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream"
)

func init() { programs["direct"] = runDirect }

// runDirect is a job whose steps read the source themselves, in any order. Its events are as for runJob.
func runDirect(ctx context.Context) error {
	job := newJob(stream.Config{})
	events := stream.ByRecordKey(stream.From(job, *input, sourceWithGrace(90*time.Second)))

	stream.Map(stream.Count("counts", events, window.Tumbling(time.Minute, 0)), func(w stream.Windowed[string, int64]) string {
		return fmt.Sprint("count ", w.Key, " ", w.Start.Unix(), " ", w.Value)
	}).To(outputTopic, textCodec, nil)
	stream.Fold("timers", events, setTimerIfNew, emitTimer, stream.AnyOrder()).To(outputTopic, textCodec, nil)
	return serveJob(ctx, job)
}

func setTimerIfNew(k *stream.Key[string, int, string], e stream.Event[string]) error {
	if strings.HasSuffix(e.Value, "-new") {
		k.SetTimer(e.Value+"-timer", e.Time.Add(45*time.Second))
	}
	return nil
}

func emitTimer(k *stream.Key[string, int, string], name string) error {
	k.Emit(name)
	return nil
}
