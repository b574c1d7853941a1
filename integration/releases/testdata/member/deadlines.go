package main

import (
	"context"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
)

func init() { programs["deadlines"] = runDeadlines }

// runDeadlines counts a key's events, and writes each count 90 seconds later in event time. The event "now" only writes the clock's time.
func runDeadlines(ctx context.Context) error {
	f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Fold: setDeadline, Timer: emitDeadline})
	if err != nil {
		return err
	}
	return serve(ctx, f.Run, *input)
}

func setDeadline(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
	if string(e.Value) == "now" {
		k.Emit(output("now", k.Now().Unix()))
		return nil
	}

	k.State++
	k.SetTimer(strconv.Itoa(k.State), k.Now().Add(90*time.Second))
	return nil
}

func emitDeadline(_ context.Context, k *flow.Key[int], count string) error {
	k.Emit(output(string(k.Key()), count, k.Now().Unix()))
	return nil
}
