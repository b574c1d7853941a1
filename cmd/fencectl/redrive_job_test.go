package main

import (
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/stream"
)

const (
	redriveLetters = "redrive --topic j.dead-letters"
	redriveLate    = "redrive --topic j.late"
)

var errBroken = errors.New("broken")

func (f *jobFixture) awaitRecords(topic string, n int) {
	f.Helper()
	f.await(fmt.Sprint(n, " records in ", topic), func() bool { return len(f.Read(topic, 0)) == n })
}

func TestRedriveReachesOnlyTheConsumersThatHaveFailed(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		var fixed atomic.Bool
		check := func(e stream.Event[string]) (string, error) {
			if !fixed.Load() && strings.Contains(e.Value, "bad") {
				return "", errBroken
			}
			return e.Value, nil
		}
		job := stream.NewJob("j", stream.Config{DeadLetters: true})
		visits := stream.From(job, "visits", stream.Source[string]{})
		stream.Merge(
			runningTotal("healthy", byValue(visits)),
			runningTotal("linked", byValue(stream.TryMap(visits, check))),
			runningTotal("direct", stream.ByRecordKey(stream.TryMap(visits, check))),
			stream.TryMap(perMinute("result", stream.ByRecordKey(visits)), check),
			stream.TryMap(visits, func(e stream.Event[string]) (string, error) {
				_, err := check(e)
				return fmt.Sprint("plain ", e.Time.Sub(f.epoch), " ", len(e.Headers)), err
			}),
			stream.Fold("fold", byValue(visits), func(k *stream.Key[string, int, string], e stream.Event[string]) error {
				_, err := check(e)
				k.Emit("fold " + e.Value)
				return err
			}, nil, stream.AnyOrder()),
		).To("out", nil, nil)
		f.start(job)
		f.visit(0, 0, "bad")
		f.visit(0, 5, "a")
		f.awaitRecords("j.dead-letters", 5)
		require.Contains(f, f.call(exitProblem, redriveLetters+" --to out"), "omit --to")
		require.Contains(f, f.call(exitOK, redriveLetters+" --dry-run"), "5 would be replayed")
		require.Nil(f, f.cluster.TopicInfo("j.redrive"))
		require.Contains(f, f.call(exitProblem, redriveLetters), "0 replayed, 0 skipped, 0 malformed, 5 failed")
		f.awaitRecords("j.dead-letters", 10)

		fixed.Store(true)
		require.Contains(f, f.call(exitOK, redriveLetters), "5 replayed")
		require.Contains(f, f.call(exitOK, redriveLetters), "nothing to replay")
		f.expect("out", "healthy a 1", "linked a 1", "direct a 1", "plain 5m0s 0", "fold a",
			"healthy bad 1", "linked bad 1", "direct bad 1", "plain 0s 0", "fold bad", "result bad 1")
		require.Empty(f, f.Read("j.late", 0))
	})
}

func totalsJob(config stream.Config) *stream.Job {
	job := stream.NewJob("j", config)
	visits := stream.From(job, "visits", stream.Source[string]{Grace: time.Second})
	stream.Merge(visits, runningTotal("linked", byValue(visits)), runningTotal("direct", stream.ByRecordKey(visits))).To("out", nil, nil)
	return job
}

func TestRedriveCountsALateEventOnceInEachStep(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		stop := f.start(totalsJob(stream.Config{}))
		f.visit(0, 5, "a")
		f.visit(0, 0, "a")
		f.awaitRecords("j.late", 2)
		stop()
		listAgain := func() {
			r := f.Read("j.late", 0)[0]
			f.produce(&kgo.Record{Topic: r.Topic, Key: r.Key, Value: r.Value, Headers: r.Headers})
		}
		listAgain()

		f.start(totalsJob(stream.Config{}))
		require.Contains(f, f.call(exitOK, redriveLate), "2 replayed, 1 skipped")
		listAgain()
		require.Contains(f, f.call(exitOK, redriveLate), "0 replayed, 1 skipped")
		f.expect("out", "a", "a", "linked a 1", "linked a 2", "direct a 1", "direct a 2")
	})
}

func TestRedriveRestoresAJobsOversizedLetterAndReportsAFailedTimer(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		var fixed atomic.Bool
		job := stream.NewJob("j", stream.Config{DeadLetters: true})
		visits := stream.From(job, "visits", stream.Source[string]{})
		runningTotal("healthy", stream.ByRecordKey(visits)).To("out", nil, nil)
		stream.Fold("fold", stream.ByRecordKey(visits), func(k *stream.Key[string, int, string], e stream.Event[string]) error {
			if k.Key == "big" && !fixed.Load() {
				return errBroken
			}
			k.SetTimer("t", e.Time.Add(time.Minute))
			k.Emit(fmt.Sprint(len(e.Value)))
			return nil
		}, func(*stream.Key[string, int, string], string) error { return errBroken }, stream.AnyOrder()).To("out", nil, nil)
		f.start(job)
		f.configure("j.dead-letters", "max.message.bytes", "2000") // the start would raise it
		f.visit(0, 0, "a")
		noise := make([]byte, 4000)
		rand.Read(noise)
		f.produce(&kgo.Record{Topic: "visits", Key: []byte("big"), Value: fmt.Appendf(nil, `"%x"`, noise), Timestamp: f.minute(5)})
		f.awaitRecords("j.dead-letters", 2)
		for _, letter := range f.Read("j.dead-letters", 0) {
			require.Empty(f, letter.Value)
		}
		fixed.Store(true)
		require.Regexp(f, "failed timer\n1 replayed, .* 1 failed", f.call(exitProblem, redriveLetters))
		f.expect("out", "healthy a 1", "healthy big 1", "1", "8000")
	})
}

func TestRedriveAndResetTimeRefuseABoundedJob(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.visit(0, 5, "a")
		f.visit(0, 0, "a")
		require.NoError(f, totalsJob(stream.Config{Bounded: true}).Run(f.Ctx, f.options()...))
		require.Contains(f, f.call(exitProblem, redriveLate), "Config.Bounded")
		require.Contains(f, f.call(exitProblem, resetTime), "Config.Bounded")
	})
}

func TestTheFirstRedriveIsPromptAndKeepsInvalidText(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		var fixed atomic.Bool
		job := stream.NewJob("j", stream.Config{DeadLetters: true})
		stream.Map(runningTotal("total", byValue(stream.From(job, "visits", stream.Source[string]{}))), func(result string) string {
			if fixed.Load() {
				return strings.ReplaceAll(result, "\xfc", "ü")
			}
			return result
		}).To("out", nil, nil)
		f.start(job)
		f.produce(&kgo.Record{Topic: "visits", Value: []byte("\"M\xfcller\"")})
		f.awaitRecords("j.dead-letters", 1)
		fixed.Store(true)
		began := time.Now()
		f.call(exitOK, redriveLetters)
		f.expect("out", "total Müller 1")
		require.Less(f, time.Since(began), 10*time.Second)
	})
}

// One of the sources is the step's secondary input, whose commits have no grace period.
func TestRedriveReachesEachSourceOfACoPartitionedStep(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.CreateTopic("clicks", 1, nil)
		job := stream.NewJob("j", stream.Config{})
		source := stream.Source[string]{Grace: time.Second}
		both := stream.Merge(stream.From(job, "visits", source), stream.From(job, "clicks", source))
		runningTotal("direct", stream.CoPartitioned(stream.ByRecordKey(both), nil)).To("out", nil, nil)
		f.start(job)

		for _, minute := range []int{5, 0} {
			f.visit(0, minute, "a")
			f.produce(&kgo.Record{Topic: "clicks", Key: []byte("a"), Value: []byte(`"a"`), Timestamp: f.minute(minute)})
		}
		f.awaitRecords("j.late", 2)

		require.Contains(f, f.call(exitOK, redriveLate), "2 replayed")
		f.expect("out", "direct a 1", "direct a 2", "direct a 3", "direct a 4")
	})
}
