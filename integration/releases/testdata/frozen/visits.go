package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream"
)

// This file is written against release 44f733c.

func init() { programs["visits"] = runVisits }

// runVisits is a job with each kind of step that depends on time. Its sources, visits and offers, have the default options.
// Values are as for runJob. Each output is "STEP TIME RESULT", and each result starts with its key.
func runVisits(ctx context.Context) error {
	job := newJob(stream.Config{})
	write := func(step string, results stream.Stream[string]) {
		describe := func(e stream.Event[string]) (string, error) {
			return fmt.Sprint(step, " ", e.Time.Unix(), " ", e.Value), nil
		}
		stream.TryMap(results, describe).To(outputTopic, textCodec, nil)
	}

	source := stream.From(job, *input, stream.Source[string]{})
	visits := stream.By(source, firstLetter)
	offers := stream.By(stream.From(job, "offers", stream.Source[string]{}), firstLetter)

	// These two steps read the source themselves, so they keep the events that wait.
	write("minutes", listWindows("minutes", stream.ByRecordKey(source), time.Minute))
	write("timers", stream.Fold("timers", stream.ByRecordKey(source), setReminder, emitReminder))

	sessions := stream.Count("sessions", visits, window.Sessions(30*time.Second, 0))
	write("sessions", stream.Map(sessions, func(w stream.Windowed[string, int64]) string { return fmt.Sprint(w.Key, " ", w.Value) }))

	within := stream.Within{Before: 10 * time.Second, After: 10 * time.Second}
	write("outer", stream.Map(stream.OuterJoin("outer", visits, offers, within), describePair))
	write("asof", stream.Map(stream.AsOf("asof", visits, offers, nil), describePair))

	// The pairs go through a link, whose time the release holds back further than the current code.
	pairs := stream.Map(stream.Join("inner", visits, offers, within), describePair)
	write("inner", listWindows("rounds", stream.By(pairs, firstLetter), 10*time.Minute))
	return serveJob(ctx, job)
}

// listWindows adds a step that lists the values of each tumbling window.
func listWindows(name string, in stream.Keyed[string, string], size time.Duration) stream.Stream[string] {
	lists := stream.Aggregate(name, in, window.Tumbling(size, 0), func(list []string, e stream.Event[string]) ([]string, error) {
		return append(list, e.Value), nil
	})
	return stream.Map(lists, func(w stream.Windowed[string, []string]) string { return strings.Join(w.Value, " ") })
}

func describePair(p stream.Pair[string, string]) string {
	switch {
	case p.Left == nil:
		return *p.Right
	case p.Right == nil:
		return *p.Left
	}
	return *p.Left + "+" + *p.Right
}

func setReminder(k *stream.Key[string, int, string], e stream.Event[string]) error {
	k.Emit(e.Value)
	k.SetTimer(e.Value+"-timer", e.Time.Add(time.Minute))
	return nil
}

func emitReminder(k *stream.Key[string, int, string], name string) error {
	k.Emit(name)
	return nil
}
