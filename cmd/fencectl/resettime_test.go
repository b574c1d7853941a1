package main

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
)

const (
	nextYear  = 365 * 24 * 60 // in minutes
	resetTime = "reset-time --job j"
)

// interruptAtCommit rejects the nth transactional offset commit from now on.
func (f *jobFixture) interruptAtCommit(n int) {
	f.cluster.ControlKey(kmsg.TxnOffsetCommit.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		if n--; n != 0 {
			return nil, nil, false
		}
		response := r.ResponseKind().(*kmsg.TxnOffsetCommitResponse)
		for _, t := range r.(*kmsg.TxnOffsetCommitRequest).Topics {
			response.Topics = append(response.Topics, kmsg.TxnOffsetCommitResponseTopic{Topic: t.Topic, TopicID: t.TopicID,
				Partitions: []kmsg.TxnOffsetCommitResponseTopicPartition{{ErrorCode: kerr.GroupAuthorizationFailed.Code}}})
		}
		return response, nil, true
	})
}

// resetJob has a step that reads the source itself, and one with two links, from that step and from the source.
func (f *jobFixture) resetJob() *stream.Job {
	job := stream.NewJob("j", f.config)
	visits := stream.From(job, "visits", stream.Source[string]{Grace: time.Second})
	perMinute("count", byValue(stream.Merge(visits, runningTotal("sum", stream.ByRecordKey(visits))))).To("out", nil, nil)
	return job
}

// stopInTheFuture runs resetJob until the time of all steps is a year ahead.
func (f *jobFixture) stopInTheFuture() {
	stop := f.start(f.resetJob())
	f.visit(0, 0, "a")
	f.visit(0, nextYear, "fast")
	f.visit(0, 1, "late")
	f.expect("out", "count a 1", "count sum a 1 1")
	f.expect("j.late", "late", "late")
	require.Contains(f, f.call(exitOK, "lag --job j"), "fencectl "+resetTime)
	require.Contains(f, f.call(exitProblem, resetTime), "stop the job")
	stop()
}

func (f *jobFixture) expectRevival() {
	f.Helper()
	f.visit(0, 2, "a")
	f.start(f.resetJob())
	f.visit(0, 2, "a")
	f.visit(0, 4, "b")
	f.expect("out", "count a 1", "count sum a 1 1", "count a 2", "count sum a 2 1", "count sum a 3 1")
	f.expect("j.late", "late", "late")
}

func TestResetTimeRevivesAJobAfterAnyInterruption(t *testing.T) {
	for interrupted := range 4 {
		t.Run(fmt.Sprint(interrupted), func(t *testing.T) {
			withJobFixture(t, 1, func(f *jobFixture) {
				f.stopInTheFuture()
				f.start(f.resetJob())()
				for _, message := range []string{"came too late", "the committed stream time is in the future"} {
					require.Contains(f, strings.Join(f.log.Lines(message), ""), "fencectl "+resetTime, message)
				}
				require.Equal(f, 4, strings.Count(f.call(exitOK, resetTime+" --dry-run -o json"), `"step"`))
				if interrupted > 0 {
					f.interruptAtCommit(interrupted)
					require.Contains(f, f.call(exitIncomplete, resetTime), "run the command again")
				}
				require.Contains(f, f.call(exitOK, resetTime), "start the job")
				require.Contains(f, f.call(exitOK, resetTime), "nothing to do")
				f.expectRevival()
			})
		})
	}
}

// The key's event at minute 100 has entered its sliding window before the reset, and leaves it only at minute 105.
func TestResetTimeKeepsAnEventFromTheFutureOutOfEarlierSlidingWindows(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		job := stream.NewJob("j", stream.Config{})
		visits := stream.ByRecordKey(stream.From(job, "visits", stream.Source[string]{Grace: time.Second}))
		counts := stream.Count("count", visits, window.Sliding(5*time.Minute, 0))
		stream.Map(counts, func(w stream.Windowed[string, int64]) string {
			return fmt.Sprint(w.Key, " ", w.End.Sub(f.epoch), " ", w.Value)
		}).To("out", nil, nil)

		stop := f.start(job)
		f.visit(0, 100, "a")
		f.visit(0, 101, "fast")
		f.expect("out", "a 1h40m0s 1")
		stop()
		f.call(exitOK, resetTime)

		f.start(job)
		f.visit(0, 10, "a")
		f.visit(0, 102, "a")
		f.visit(0, 103, "b")
		f.expect("out", "a 1h40m0s 1", "a 10m0s 1", "fast 1h41m0s 1", "a 1h42m0s 2")
	})
}

// The time is less than a window ahead, so some windows of the current events are still open.
func TestARedriveAfterAResetCountsInAllSlidingWindows(t *testing.T) {
	for name, keyed := range map[string]func(stream.Stream[string]) stream.Keyed[string, string]{"link": byValue, "direct": stream.ByRecordKey[string]} {
		t.Run(name, func(t *testing.T) {
			withJobFixture(t, 1, func(f *jobFixture) {
				job := stream.NewJob("j", f.config)
				counts := stream.Count("count", keyed(stream.From(job, "visits", stream.Source[string]{})), window.Sliding(time.Hour, 0))
				stream.Map(counts, func(w stream.Windowed[string, int64]) string {
					return fmt.Sprint(w.Key, " ", w.End.Sub(f.epoch), " ", w.Value)
				}).To("out", nil, nil)

				stop := f.start(job)
				f.visit(0, 90, "fast") // the present is minute 60
				f.visit(0, 55, "a")
				f.visit(0, 56, "a")
				f.awaitRecords("j.late", 2)
				stop()
				f.call(exitOK, resetTime)
				f.call(exitOK, redriveLate)

				f.start(job)
				f.visit(0, 57, "a")
				f.visit(0, 58, "z")
				f.expect("out", "a 55m0s 1", "a 56m0s 2", "a 57m0s 3")
			})
		})
	}
}

// The receiver's own time is right, but it would recall the announcement, and follow the other partition alone.
func TestResetTimeOfOneSourcePartitionKeepsClosedWindowsClosed(t *testing.T) {
	withJobFixture(t, 2, func(f *jobFixture) {
		job := chainJob(stream.Source[string]{Grace: time.Second})
		stop := f.start(job)
		f.visit(0, 0, "a")
		f.visit(0, nextYear, "fast")
		f.visit(1, 2, "b")
		f.expect("out", "second first a 1 1")
		stop()
		f.call(exitOK, resetTime)
		f.start(job)
		f.visit(1, 9, "c")
		f.awaitOutput("watermarks --job j", f.minute(9).UTC().Format(time.RFC3339))
		f.visit(0, 0, "a")
		f.visit(0, 2, "b")
		f.visit(0, 9, "c")
		f.expect("out", "second first a 1 1", "second first b 2 1")
	})
}

func TestResetTimeCountsTheUnprocessedEventsOfALinkOnce(t *testing.T) {
	const link = "j.count.in.source-visits"
	withJobFixture(t, 1, func(f *jobFixture) {
		f.stopInTheFuture()
		// As after a crash, the offset is before events that are in the state, and one event has not been read.
		committed, err := f.admin.FetchOffsets(f.Ctx, "j.count")
		require.NoError(f, err)
		offsets := committed.Offsets()
		for _, partitions := range offsets {
			o := partitions[0]
			o.At = 0
			partitions[0] = o
		}
		require.NoError(f, f.admin.CommitAllOffsets(f.Ctx, "j.count", offsets))
		event := f.linkEvents(link)[0]
		times := format.Rekeyed{EventTime: f.minute(2).UnixMilli(), SourceTime: f.minute(nextYear).UnixMilli()}
		f.produce(&kgo.Record{Topic: link, Key: []byte("unread"), Value: event.Value, Headers: []kgo.RecordHeader{{Key: format.FlowRekeyed, Value: times.Bytes()}}})

		f.call(exitOK, resetTime)
		require.Contains(f, f.call(exitOK, resetTime), "nothing to do")
		f.start(f.resetJob())
		f.visit(0, 2, "unread")
		f.visit(0, 4, "b")
		f.expect("out", "count a 1", "count sum a 1 1", "count unread 2", "count sum unread 1 1")
	})
}

func TestResetTimeReachesLocalStores(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		stores := map[string]store.Store{"source-visits": store.Memory(1 << 20), "sum": store.Memory(1 << 20), "count": store.Memory(1 << 20)}
		f.config.StepOptions = func(step string) []persistence.Option {
			return []persistence.Option{persistence.LocalStore(stores[step])}
		}
		f.stopInTheFuture()
		f.call(exitOK, resetTime)
		f.expectRevival()
	})
}

func TestResetTimeOutlastsCompactionAndTheOffsets(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.stopInTheFuture()
		f.call(exitOK, resetTime)
		f.cluster.Compact()
		deleted, err := f.admin.DeleteGroups(f.Ctx, "j.source-visits", "j.sum", "j.count")
		require.NoError(f, err)
		require.NoError(f, deleted.Error())
		require.Contains(f, f.call(exitIncomplete, resetTime), "start it, and stop it once it is ready")
		f.start(f.resetJob())()
		require.Contains(f, f.call(exitOK, resetTime), "nothing to do")
		f.expectRevival()
	})
}

// Without a grace period, the events behind the wrong time are not late for a fold, and wait for that time.
func TestResetTimeReleasesTheEventsThatWaitBehindTheWrongTime(t *testing.T) {
	for partitions := int32(1); partitions <= 2; partitions++ {
		withJobFixture(t, partitions, func(f *jobFixture) {
			job := stream.NewJob("j", stream.Config{Partitions: 1})
			visits := stream.By(stream.From(job, "visits", stream.Source[string]{}), func(string) int { return 0 })
			stream.Fold("initials", visits, func(k *stream.Key[int, string, string], e stream.Event[string]) error {
				k.State += e.Value[:1]
				k.Emit(k.State)
				return nil
			}, nil).To("out", nil, nil)
			stop := f.start(job)
			f.visit(0, 0, "a")
			f.visit(0, nextYear, "fast")
			f.visit(0, 1, strings.Repeat("b", 20_000))
			f.visit(partitions-1, 2, "c")
			f.expect("out", "a")
			stop()
			f.call(exitOK, resetTime)
			f.cluster.Compact()
			f.start(job)
			f.visit(0, 3, "d")
			for p := range partitions {
				f.visit(p, 5, "z")
			}
			f.await("the waiting events", func() bool { return len(f.Read("out", 0)) == 5 })
			require.Contains(f, []string{`"afbcd"`, `"acfbd"`}[:partitions], string(f.Read("out", 0)[4].Value), "b cannot go back behind the step's valid time")
		})
	}
}

// Some brokers leave a gap before a transaction's records. Here, the marker of another transaction makes that gap.
func TestResetTimeAcceptsAGapInTheOffsetsOfALink(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.stopInTheFuture()
		f.writeDuringReset(0)
		f.call(exitOK, resetTime)
		f.expectRevival()
	})
}

func TestResetTimeSkipsNoRecordThatALinkGetsMeanwhile(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.stopInTheFuture()
		f.writeDuringReset(1)
		require.Contains(f, f.call(exitIncomplete, resetTime), "has changed during the reset")
	})
}

// writeDuringReset opens two overlapping transactions in a link. The command's check waits for the first. While the reset itself
// waits for the second, that transaction writes more records and aborts.
func (f *jobFixture) writeDuringReset(records int) {
	open := func(id string, duration time.Duration, records int) {
		writer := f.Client(kgo.TransactionalID(id), kgo.DefaultProduceTopic("j.count.in.source-visits"))
		assert.NoError(f, writer.BeginTransaction())
		assert.NoError(f, writer.ProduceSync(f.Ctx, new(kgo.Record)).FirstErr())

		time.AfterFunc(duration, func() {
			for range records {
				assert.NoError(f, writer.ProduceSync(f.Ctx, new(kgo.Record)).FirstErr())
			}
			assert.NoError(f, writer.EndTransaction(f.Ctx, kgo.TryAbort))
		})
	}

	open("first", 2*time.Second, 0)
	time.AfterFunc(time.Second, func() { open("second", 2*time.Second, records) })
}

func TestResetTimeHidesNoLossOfEvents(t *testing.T) {
	for _, link := range []string{"j.count.in.source-visits", "j.count.in.sum"} { // the primary input and a secondary input
		withJobFixture(t, 1, func(f *jobFixture) {
			f.stopInTheFuture()
			event := f.linkEvents(link)[0]
			times := format.Rekeyed{EventTime: f.minute(2).UnixMilli(), SourceTime: f.minute(nextYear).UnixMilli()}
			for _, key := range []string{"expired", "unread"} {
				f.produce(&kgo.Record{Topic: link, Key: []byte(key), Value: event.Value, Headers: []kgo.RecordHeader{{Key: format.FlowRekeyed, Value: times.Bytes()}}})
			}
			f.DeleteRecords(link, 0, f.End(link, 0)-1)

			require.Regexp(f, "OffsetBelowInput.*nothing was changed", f.call(exitIncomplete, resetTime+" --dry-run"))
			endOfEarlierStep := f.End("j.sum.state", 0)
			require.Regexp(f, "OffsetBelowInput.*nothing was changed", f.call(exitIncomplete, resetTime))
			require.Equal(f, endOfEarlierStep, f.End("j.sum.state", 0))
			require.ErrorIs(f, f.resetJob().Run(f.Ctx, f.options()...), persistence.OffsetBelowInput)

			stop := f.start(f.resetJob(), persistence.OnMismatch(persistence.OffsetBelowInput, persistence.Accept))
			require.Contains(f, f.call(exitOK, resetTime+" --dry-run"), "run this without --dry-run")
			stop()
			require.Contains(f, f.call(exitOK, resetTime), "the time is reset")
		})
	}
}
