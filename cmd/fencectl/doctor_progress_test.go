package main

import (
	"encoding/json"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/stream"
)

func TestDoctorTakesAMissingIdleTimeoutAsUnknown(t *testing.T) {
	withJobFixture(t, 2, func(f *jobFixture) {
		f.visit(0, 9, "a")
		f.start(chainJob(stream.Source[string]{IdleTimeout: time.Hour}))
		f.awaitOutput("lag --job j", "warning")

		// Store a definition without the idle timeouts.
		records := f.Read("j.definition", 0)
		last := records[len(records)-1]
		var stored map[string]any
		require.NoError(f, json.Unmarshal(last.Value, &stored))
		stored["Revision"] = stored["Revision"].(float64) + 1
		for _, step := range stored["Description"].(map[string]any)["Steps"].([]any) {
			delete(step.(map[string]any), "IdleTimeout")
			delete(step.(map[string]any), "WaitsForTime")
		}
		value, err := json.Marshal(stored)
		require.NoError(f, err)
		f.produce(&kgo.Record{Topic: last.Topic, Key: last.Key, Value: value})

		for _, command := range []string{"doctor --job j", "lag --job j"} {
			text := f.call(exitOK, command)
			require.Contains(f, text, "whether it has a Source.IdleTimeout")
			require.NotContains(f, text, "set Source.IdleTimeout")
		}
	})
}

func TestDoctorCountsTheIdleTimeoutFromTheLastRecord(t *testing.T) {
	withJobFixture(t, 2, func(f *jobFixture) {
		stop := f.start(chainJob(stream.Source[string]{IdleTimeout: time.Minute}))
		for minute := range 5 {
			f.visit(0, minute+9, "a")
			f.visit(1, minute, "a")
			time.Sleep(30 * time.Second) // each gap is below the IdleTimeout, but their sum is above it
		}
		require.Contains(f, f.call(exitOK, "doctor --job j"), "wait for the Source.IdleTimeout")

		stop()
		time.Sleep(2 * time.Minute) // the IdleTimeout passes with no member to act on it
		require.Contains(f, f.call(exitOK, "doctor --job j"), "has not advanced it")
	})
}

func TestDoctorPassesOnceAFoldHasAnyOrder(t *testing.T) {
	withJobFixture(t, 2, func(f *jobFixture) {
		ordered := stream.NewJob("j", stream.Config{})
		ignore := func(*stream.Key[string, int, string], stream.Event[string]) error { return nil }
		stream.Fold("s", byValue(stream.From(ordered, "visits", stream.Source[string]{})), ignore, nil).To("out", nil, nil)
		f.visit(0, 9, "a")
		stop := f.start(ordered)
		f.awaitOutput("lag --job j", "warning")
		f.call(exitProblem, "doctor --job j")
		stop()

		unordered := stream.NewJob("j", stream.Config{})
		runningTotal("s", byValue(stream.From(unordered, "visits", stream.Source[string]{}))).To("out", nil, nil)
		f.start(unordered)
		require.NotContains(f, f.call(exitOK, "doctor --job j"), "IdleTimeout")
	})
}
