package main

import (
	"context"
	"flag"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/pebblestore"
	"github.com/kafkafence/persistence/stream"
)

func init() { programs["job"] = runJob }

var (
	restore = flag.Bool("restore", false, "Config.RestoreDefinition")
	bounded = flag.Bool("bounded", false, "Config.Bounded")
	waits   = flag.Bool("wait", false, "replace each Source.Grace with a Source.Wait")
)

func newJob(config stream.Config) *stream.Job {
	config.RestoreDefinition = *restore
	config.Bounded = *bounded
	return stream.NewJob("job", config)
}

func sourceWithGrace(period time.Duration) stream.Source[string] {
	if *waits {
		return stream.Source[string]{Wait: period}
	}
	return stream.Source[string]{Grace: period}
}

// configWithStores gives each step a local store, if the member has a disk.
func configWithStores() (config stream.Config) {
	if *disk != "" {
		config.StepOptions = func(step string) []persistence.Option {
			return []persistence.Option{persistence.LocalStore(pebblestore.New(filepath.Join(*disk, step), diskBudget))}
		}
	}
	return config
}

// runJob numbers each key's events and timers in time order. It counts and lists the results by minute, and joins them
// with the events of the same time. An event is a string whose first letter is its key.
//
// All links carry strings, and the fold has the same state type as runCollections, because each type takes seconds to compile.
func runJob(ctx context.Context) error {
	job := newJob(configWithStores())
	minutes := window.Tumbling(time.Minute, 0)

	events := stream.By(stream.From(job, *input, sourceWithGrace(90*time.Second)), firstLetter)
	ranks := stream.Fold("ranks", events, rankEvent, rank)
	ranked := stream.By(ranks, firstLetter)
	counts := stream.Count("counts", ranked, minutes)
	lists := stream.Aggregate("lists", ranked, minutes, func(list string, e stream.Event[string]) (string, error) { return list + " " + e.Value, nil })
	pairs := stream.Join("pairs", events, ranked, stream.Within{})

	stream.Merge(
		stream.Map(ranks, func(ranked string) string { return "rank " + ranked }),
		stream.Map(counts, func(w stream.Windowed[string, int64]) string {
			return fmt.Sprint("count ", w.Key, " ", w.Start.Unix(), " ", w.Value)
		}),
		stream.Map(lists, func(w stream.Windowed[string, string]) string {
			return fmt.Sprint("list ", w.Key, " ", w.Start.Unix(), w.Value)
		}),
		stream.Map(pairs, func(p stream.Pair[string, string]) string { return "pair " + *p.Left + " " + *p.Right }),
	).To(outputTopic, textCodec, nil)
	return serveJob(ctx, job)
}

var textCodec = flow.NewCodec("text", 1, func(s string) ([]byte, error) { return []byte(s), nil }, func(data []byte) (string, error) { return string(data), nil })

func firstLetter(value string) string { return value[:1] }

func serveJob(ctx context.Context, job *stream.Job) error {
	member, err := job.NewMember(commonOptions()...)
	if err != nil {
		return err
	}
	go printHealth(func() any { return member.Health() })
	return member.Run(ctx)
}

func rankEvent(k *stream.Key[string, int, string], e stream.Event[string]) error {
	if strings.HasSuffix(e.Value, "-new") {
		k.SetTimer(e.Value+"-timer", e.Time.Add(45*time.Second))
	}
	return rank(k, e.Value)
}

func rank(k *stream.Key[string, int, string], name string) error {
	k.State++
	k.Emit(fmt.Sprint(name, "#", k.State))
	return nil
}
