package main

import (
	"context"
	"flag"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
)

// This file is written against release c08ec69f.

var snooze = flag.Bool("snooze", false, "set each reminder again instead of sending it")

const reminderDelay = 500 * time.Millisecond

func init() { programs["reminders"] = runReminders }

// runReminders counts a key's events, and writes each count when a wall-clock timer fires. The event "count" sets no timer,
// and "cancel" cancels the timer of the key's first event.
func runReminders(ctx context.Context) error {
	const workers = 4 // other keys need a worker beside -stuck-key and the reserve for the other partition
	f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: setOrCancelReminder, Timer: remind, Workers: workers})
	if err != nil {
		return err
	}
	return serve(ctx, f.Run, *input)
}

func setOrCancelReminder(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
	hangIfKeyIs(*stuckKey, e)
	switch string(e.Value) {
	case "cancel":
		k.CancelTimer("1")
	case "count":
		k.State++
	default:
		k.State++
		k.SetTimer(strconv.Itoa(k.State), k.Now().Add(reminderDelay))
	}
	return nil
}

func remind(_ context.Context, k *flow.Key[int], count string) error {
	if *snooze {
		k.SetTimer(count, k.Now().Add(reminderDelay))
		return nil
	}
	k.Emit(output(string(k.Key()), count))
	return nil
}
