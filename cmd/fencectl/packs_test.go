package main

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/stream"
)

const (
	foldLink = "j.f.in.source-visits"
	foldStep = " --group j.f --input " + foldLink + " --snapshots j.f.state"
)

type textKey = stream.Key[string, string, string]

// foldJob has the step "f" behind a link. An event's key is the first letter of its value.
func (f *jobFixture) foldJob(source stream.Source[string], fold func(*textKey, stream.Event[string]) error) *stream.Job {
	job := stream.NewJob("j", f.config)
	visits := stream.By(stream.From(job, "visits", source), func(v string) string { return v[:1] })
	stream.Fold("f", visits, fold, nil).To("out", nil, nil)
	return job
}

func concatenate(k *textKey, e stream.Event[string]) error {
	k.State += e.Value
	k.Emit(k.State)
	return nil
}

func visitsAt(at time.Time, values ...string) (records []*kgo.Record) {
	for _, v := range values {
		records = append(records, &kgo.Record{Topic: "visits", Value: fmt.Appendf(nil, "%q", v), Timestamp: at})
	}
	return records
}

func (f *jobFixture) linkEvents(link string) (all []*kgo.Record) {
	for _, r := range slices.DeleteFunc(f.Read(link, 0), format.IsWatermarkRecord) {
		events, err := pack.Unpack(r)
		require.NoError(f, err)
		all = append(all, events...)
	}
	return all
}

func (f *jobFixture) requirePacks() {
	f.Helper()
	require.True(f, slices.ContainsFunc(f.Read(foldLink, 0), pack.Is))
}

func (f *jobFixture) foldHealth() persistence.PartitionHealth {
	return f.member.Health().Steps[1].Health.Partitions[0]
}

// foldLag returns the lag of the link according to the member and to fencectl.
func (f *jobFixture) foldLag() (byMember, byTool int64) {
	lags, err := sealed.Open(f.member).Steps()[1].Module.Lag(f.Ctx)
	require.NoError(f, err)

	var row lagRow
	require.NoError(f, json.Unmarshal([]byte(strings.Split(f.call(exitOK, "lag --job j -o json"), "\n")[1]), &row))
	require.Equal(f, foldLink, row.Topic)
	return lags[0].Behind(), row.Lag
}

func (f *jobFixture) setStepOptions(opts ...persistence.Option) {
	f.config.StepOptions = func(string) []persistence.Option { return opts }
}

// manyEvents is more than a quiet step stores at once.
const manyEvents = 1200

func TestQueuedEventsAreNeitherAStallNorLag(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.setStepOptions(persistence.ProgressTimeout(3*time.Second), persistence.HandlerTimeout(time.Second, persistence.Report))
		unblock := make(chan struct{})
		defer close(unblock)
		f.start(f.foldJob(stream.Source[string]{Wait: 10 * time.Minute}, func(k *textKey, e stream.Event[string]) error {
			if e.Value == "stuck" {
				<-unblock
			}
			k.Emit(e.Value)
			return nil
		}))

		f.produce(visitsAt(f.minute(10), slices.Repeat([]string{"queued"}, manyEvents)...)...)
		time.Sleep(8 * time.Second) // without any input
		second := 0
		pass := func(value string) { // one event is folded, and another joins the queue
			second++
			elapsed := time.Duration(second) * time.Second
			f.produce(slices.Concat(visitsAt(f.minute(0).Add(elapsed-time.Second/2), value), visitsAt(f.minute(10).Add(elapsed), "queued"))...)
			time.Sleep(time.Second) // the passes together outlast ProgressTimeout
		}
		for range 10 {
			pass("a")
		}

		require.Empty(f, f.log.Lines("is stalled"))
		require.Equal(f, manyEvents+10, f.foldHealth().Queued)
		require.Equal(f, manyEvents+10, sealed.Open(f.member).Steps()[1].Stats().Queued)
		byMember, byTool := f.foldLag()
		require.Zero(f, byMember)
		require.InDelta(f, manyEvents+10, byTool, 20)
		require.Regexp(f, `\nf +0 +`+f.minute(0).Add(10*time.Second).UTC().Format("2006-01-02T15:04:05"), f.call(exitOK, "watermarks --job j"))

		pass("stuck")
		for range 4 {
			pass("a")
		}
		require.NotNil(f, f.foldHealth().Stall, "neither the queue nor other keys may delay the report")
	})
}

func TestASlowPackIsNoStallAndItsLagIsInEvents(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.setStepOptions(persistence.ProgressTimeout(3*time.Second), persistence.HandlerTimeout(2*time.Second, persistence.Report))
		for i := range 30 {
			f.produce(visitsAt(f.minute(i), "a")...)
		}
		f.start(f.foldJob(stream.Source[string]{Grace: time.Second}, func(k *textKey, e stream.Event[string]) error {
			time.Sleep(time.Second) // each call is within HandlerTimeout, but the pack outlasts ProgressTimeout
			return concatenate(k, e)
		}))

		f.await("half of the events", func() bool { return len(f.Read("out", 0)) >= 15 })
		byMember, byTool := f.foldLag()
		require.InDelta(f, 15, byMember, 6)
		require.InDelta(f, 15, byTool, 6)
		f.awaitRecords("out", 29)
		require.Empty(f, f.log.Lines("is stalled"))
		f.requirePacks()
	})
}

// A link whose first packs are larger than its later ones has far fewer events than its first records suggest.
func TestLagSaysWhenItExtrapolates(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		const note = "the lag of " + foldLink + " is extrapolated"
		unblock := make(chan struct{})
		defer close(unblock)
		f.start(f.foldJob(stream.Source[string]{}, func(*textKey, stream.Event[string]) error {
			<-unblock
			return nil
		}))
		send := func(events int) {
			f.produce(visitsAt(f.minute(0), slices.Repeat([]string{strings.Repeat("a", 10_000)}, events)...)...)
			f.visit(0, 1, "b")
		}

		send(10)
		f.await("the first events", func() bool { return len(f.linkEvents(foldLink)) == 11 })
		require.NotContains(f, f.call(exitOK, "lag --job j"), note)

		send(100)
		f.await("all events", func() bool { return len(f.linkEvents(foldLink)) == 112 })
		require.Contains(f, f.call(exitOK, "lag --job j"), note)
		require.Contains(f, f.call(exitOK, "lag --job j -o json"), note)
	})
}

func TestOneBadKeyInAPackDoesNotReachTheDeadLetterLimit(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.config.DeadLetters = true
		f.setStepOptions(persistence.DeadLetterLimit(20))
		for i := range 60 {
			f.produce(visitsAt(f.epoch.Add(time.Duration(i)*time.Second), []string{"slow", "bad"}[i%2])...)
		}
		f.visit(0, 5, "z")
		unblock := make(chan struct{})
		job := stream.NewJob("j", f.config)
		stream.Fold("f", byValue(stream.From(job, "visits", stream.Source[string]{})), func(k *textKey, _ stream.Event[string]) error {
			if k.Key == "bad" {
				return errBroken
			}
			<-unblock
			return nil
		}, nil, stream.AnyOrder()).To("out", nil, nil)
		defer close(unblock)
		f.start(job)

		f.awaitRecords("j.dead-letters", 30)
		f.requirePacks()
	})
}

func TestResetTimeHonorsTheLedger(t *testing.T) {
	for name, waiting := range map[string]int{"stored": 1, "queued": manyEvents} {
		t.Run(name, func(t *testing.T) {
			withJobFixture(t, 1, func(f *jobFixture) {
				var counted atomic.Int64
				job := f.foldJob(stream.Source[string]{}, func(k *textKey, e stream.Event[string]) error {
					if k.Key == "a" {
						return concatenate(k, e)
					}
					counted.Add(1)
					return nil
				})
				future := f.minute(nextYear)
				f.produce(slices.Concat(visitsAt(f.minute(0), "a1"), visitsAt(future, "a2"),
					visitsAt(future, slices.Repeat([]string{"b"}, waiting)...), visitsAt(f.minute(1), "a3"))...)
				stop := f.start(job)
				f.expect("out", "a1")
				time.Sleep(2 * time.Second) // a short queue is stored by now
				require.Equal(f, name == "queued", f.foldHealth().Queued > 0)
				stop()
				f.requirePacks()

				require.Contains(f, f.call(exitOK, resetTime), "the time is reset")
				require.Contains(f, f.call(exitOK, resetTime), "nothing to do")
				f.call(exitOK, "verify"+foldStep)
				f.start(job)
				f.visit(0, 5, "z")
				f.expect("out", "a1", "a1a2", "a1a2a3")
				require.EqualValues(f, waiting, counted.Load())
			})
		})
	}
}

func TestRedriveTellsTheEventsOfAPackApart(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.config.DeadLetters = true
		var large []*kgo.Record
		for i := range 3 { // too large for their dead letters
			noise := make([]byte, 3000)
			rand.Read(noise)
			large = append(large, visitsAt(f.minute(i), fmt.Sprintf("a%d%x", i, noise))...)
		}

		var fixed atomic.Bool
		job := stream.NewJob("j", f.config)
		visits := stream.By(stream.From(job, "visits", stream.Source[string]{}), func(string) string { return "a" })
		stream.Fold("f", visits, func(k *textKey, e stream.Event[string]) error {
			if e.Value[:2] != "a0" && !fixed.Load() {
				return errBroken
			}
			k.Emit(e.Value[:2])
			return nil
		}, nil, stream.AnyOrder()).To("out", nil, nil)
		f.start(job)
		f.configure("j.dead-letters", "max.message.bytes", "2000") // the start would raise it
		f.produce(large...)
		f.awaitRecords("j.dead-letters", 2)
		require.Empty(f, f.Read("j.dead-letters", 0)[0].Value)
		f.requirePacks()

		fixed.Store(true)
		require.Contains(f, f.call(exitOK, redriveLetters), "2 replayed, 0 skipped, 0 malformed, 0 failed\n")
		f.expect("out", "a0", "a1", "a2")
	})
}

func TestALedgerIsNoKeyAndItsDamageIsReported(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.visit(0, 0, "a")
		f.visit(0, nextYear, "a")
		f.runBriefly(f.foldJob(stream.Source[string]{}, concatenate))
		f.call(exitOK, "verify"+foldStep)
		require.Equal(f, 1, strings.Count(f.call(exitOK, "keys --snapshots j.f.state -o json"), `"key"`))
		require.NotContains(f, f.call(exitProblem, "doctor --job j"), "ledger")

		f.produce(&kgo.Record{Topic: "j.f.state", Key: []byte(format.LedgerKey), Value: []byte("\x01damaged"), Headers: format.LedgerHeaders()})
		const damage = "the ledger cannot be read: its checksum is wrong"
		require.Contains(f, f.call(exitProblem, "verify"+foldStep), damage)
		require.Contains(f, f.call(exitProblem, "doctor --job j"), damage)
		require.Contains(f, f.call(exitIncomplete, resetTime), damage)

		_, err := f.admin.UpdatePartitions(f.Ctx, 2, foldLink)
		require.NoError(f, err)
		require.Contains(f, f.call(exitProblem, "repartition --prefix j.f --settled"+foldStep), "keeps its partition count")
	})
}
