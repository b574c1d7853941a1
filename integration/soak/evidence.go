package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/integration/internal/soaktest"
)

// A seed repeats the faults but not their timing, so a failed run cannot be repeated. Each run therefore writes
// these files to a temporary folder, which a failed run keeps:
//
//	run.log        the faults
//	member-N.log   a member's log, from level INFO on
//	records.log    the services' records and offset commits, with aborted records and transaction markers

const (
	logFileEnv   = "PERSISTENCE_SOAK_LOG"
	offsetsTopic = "__consumer_offsets"
)

// memberLogger logs to the file in logFileEnv. Warnings also go to the standard error, whose end the parent reports.
var memberLogger = sync.OnceValue(func() *slog.Logger {
	warnings := slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn})
	file, err := os.Create(os.Getenv(logFileEnv)) // it stays open until the process ends
	if err != nil {
		fmt.Fprintln(os.Stderr, "the member's log is not kept:", err)
		return slog.New(warnings)
	}
	return slog.New(slog.NewMultiHandler(warnings, slog.NewTextHandler(file, nil)))
})

// alsoLogTo returns a function that calls logf, and writes the same line to w with the time of day.
func alsoLogTo(w io.Writer, logf func(string, ...any)) func(string, ...any) {
	return func(format string, args ...any) {
		logf(format, args...)
		fmt.Fprintf(w, "%s %s\n", timeOfDay(time.Now()), fmt.Sprintf(format, args...))
	}
}

func timeOfDay(t time.Time) string { return t.Format("15:04:05.000") }

// record writes records.log in dir until stop is called. It reads during the run, because the job purges its links.
func (w *env) record(ctx context.Context, dir string) (stop func() error, err error) {
	client, err := kgo.NewClient(append(soaktest.ClientOptions(w.brokers),
		kgo.ConsumeTopics(w.recordedTopics()...), kgo.KeepControlRecords(), kgo.FetchMinBytes(1<<20), kgo.FetchMaxWait(time.Second))...)
	if err != nil {
		return nil, err
	}
	file, err := os.Create(filepath.Join(dir, "records.log"))
	if err != nil {
		client.Close()
		return nil, err
	}

	out := bufio.NewWriter(file) // Flush reports the first error of a write
	ctx, cancel := context.WithCancel(ctx)
	var reading sync.WaitGroup
	reading.Go(func() {
		for ctx.Err() == nil {
			for r := range client.PollFetches(ctx).RecordsAll() {
				fmt.Fprintln(out, describeRecord(r))
			}
		}
	})

	return func() error {
		cancel()
		reading.Wait()
		client.Close()
		return errors.Join(out.Flush(), file.Close())
	}, nil
}

func (w *env) recordedTopics() []string {
	topics := append(slices.Clone(w.checked), offsetsTopic, w.state)
	if w.hasLoop {
		topics = append(topics, w.withLoopNames().state)
	}
	if w.job != nil {
		for _, topic := range w.job.Topics() {
			topics = append(topics, topic.Name)
		}
	}
	return topics
}

// describeRecord returns the line of a record in records.log.
func describeRecord(r *kgo.Record) string {
	return fmt.Sprintf("%s %s/%d@%d leader_epoch=%d producer=%d/%d %s",
		timeOfDay(r.Timestamp), r.Topic, r.Partition, r.Offset, r.LeaderEpoch, r.ProducerID, r.ProducerEpoch, describeContent(r))
}

func describeContent(r *kgo.Record) string {
	var marker kmsg.ControlRecordKey
	if r.Attrs.IsControl() && marker.ReadFrom(r.Key) == nil {
		return marker.Type.String()
	}

	var key kmsg.OffsetCommitKey
	var commit kmsg.OffsetCommitValue
	isCommit := r.Topic == offsetsTopic && key.ReadFrom(r.Key) == nil && key.Version < 2 // higher versions describe groups
	if isCommit && commit.ReadFrom(r.Value) == nil {
		return fmt.Sprintf("group=%s input=%s/%d offset=%d metadata=%q", key.Group, key.Topic, key.Partition, commit.Offset, commit.Metadata)
	}

	var text strings.Builder
	fmt.Fprintf(&text, "key=%q value=%.500q", r.Key, r.Value)
	for _, h := range r.Headers {
		fmt.Fprintf(&text, " %s=%q", h.Key, h.Value)
	}
	return text.String()
}
