package main

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream"
)

func TestOnlyALastingTransactionBlocksATable(t *testing.T) {
	job := definition.Description{Steps: []definition.Step{{Inputs: []definition.Input{{Topic: "orders"}, {Topic: "customers", IsTable: true}}}}}
	require.Equal(t, []definition.Input{{Topic: "orders"}}, withoutTables(job.Steps[0]).Inputs)

	at := func(stable int64) func() []lagRow {
		log := logOffsets{LastStableOffset: stable, HighWatermark: 9}
		return func() []lagRow {
			return []lagRow{{Topic: "orders", Input: log}, {Topic: "customers", Input: log}, {Topic: "customers", Partition: 1, Input: log}}
		}
	}
	require.Equal(t, at(5)()[1:2], blockedTables(job, at(5)(), at(5)))
	require.Empty(t, blockedTables(job, at(5)(), at(7)))
	require.Empty(t, blockedTables(job, at(9)(), at(9)))
}

// tableJob looks the visits up in the table "names", and writes the final counts of those names to "out". It also writes the
// updating counts of the visits to "updates".
func (f *jobFixture) tableJob() *stream.Job {
	job := stream.NewJob("j", f.config)
	visits := byValue(stream.From(job, "visits", stream.Source[string]{}))
	found := stream.Lookup("lookup", visits, stream.FromTable(job, "names", stream.TableTopic[string, string]{}))
	names := stream.Map(found, func(p stream.Pair[string, string]) string {
		if p.Right == nil {
			return "nobody"
		}
		return *p.Right
	})

	perMinute("count", byValue(names)).To("out", nil, nil)
	stream.UpdatingCount("updating", visits, window.Tumbling(time.Minute, time.Minute)).To("updates", nil)
	return job
}

func TestDoctorAndResetTimeOnAJobWithTables(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		name := func(value string) *kgo.Record {
			return &kgo.Record{Topic: "names", Key: []byte("a"), Value: fmt.Appendf(nil, "%q", value), Timestamp: f.minute(nextYear)}
		}
		for _, topic := range []string{"names", "updates"} {
			f.CreateTopic(topic, 1, map[string]string{"cleanup.policy": "compact"})
		}
		f.produce(name("Ann"))
		stop := f.start(f.tableJob())
		f.visit(0, 0, "a")
		f.visit(0, 5, "a")
		f.expect("out", "count Ann 1")
		require.NotRegexp(f, "reset-time|of names", f.call(exitOK, "doctor --job j"))
		require.Contains(f, f.call(exitOK, resetTime+" --dry-run"), "nothing to do")

		open := f.Foreign("open")
		require.NoError(f, open.BeginTransaction())
		require.NoError(f, open.ProduceSync(f.Ctx, name("aborted")).FirstErr())
		require.Contains(f, f.call(exitOK, "doctor --job j"), "of names holds back the table's later rows")
		require.NoError(f, open.EndTransaction(f.Ctx, kgo.TryAbort))

		f.visit(0, nextYear, "fast")
		f.expect("out", "count Ann 1", "count Ann 1")
		f.produce(name("Amy")) // the lookup takes it at the wrong time
		require.Contains(f, f.call(exitProblem, "doctor --job j"), resetTime)
		stop()
		notes := f.call(exitOK, resetTime)
		require.Contains(f, notes, "start the job")
		require.Contains(f, f.call(exitOK, resetTime), "nothing to do")

		f.start(f.tableJob())
		f.visit(0, 0, "b") // its updating window stays dropped
		f.visit(0, 6, "a")
		f.visit(0, 8, "a")
		f.expect("out", "count Ann 1", "count Ann 1", "count nobody 1", "count Amy 1")
		f.expect("updates", "1", "1", "1", "1", "1")
		require.Len(f, f.Read("j.late", 0), 1)
		f.call(exitOK, "doctor --job j")
		require.NotRegexp(f, "step updating.*comes only then", notes)
	})
}

func TestAQuietPartitionIsNoProblemForLookupsAndUpdatingWindows(t *testing.T) {
	withJobFixture(t, 2, func(f *jobFixture) {
		f.CreateTopic("names", 2, nil)
		job := stream.NewJob("j", stream.Config{})
		visits := byValue(stream.From(job, "visits", stream.Source[string]{}))
		found := stream.Lookup("lookup", visits, stream.FromTable(job, "names", stream.TableTopic[string, string]{}))
		stream.UpdatingCount("updating", stream.ByRecordKey(found), window.Tumbling(time.Minute, 0)).To("out", nil)

		f.start(job)
		f.visit(0, 0, "a")
		f.expect("out", "1")
		time.Sleep(2 * time.Minute) // longer than any warning waits
		for _, command := range []string{"doctor --job j", "lag --job j"} {
			require.NotContains(f, f.call(exitOK, command), "IdleTimeout")
		}
		require.Empty(f, f.log.Lines("IdleTimeout"))
	})
}

func TestDoctorCountsMissingRowsAndRedriveRefusesThem(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		job := stream.NewJob("j", stream.Config{DeadLetters: true})
		stream.FromTable(job, "visits", stream.TableTopic[string, string]{}).To("out", nil)
		f.produce(&kgo.Record{Topic: "visits", Key: []byte("k"), Value: []byte("{")})
		f.start(job)
		f.Eventually("the dead letter", func() bool { return len(f.Read("j.dead-letters", 0)) == 1 })

		for _, flags := range []string{" --dry-run", "", " --overwrite"} {
			output := f.call(exitProblem, redriveLetters+flags)
			require.Contains(f, output, `write the current row of key "k" to topic visits`)
			require.Regexp(f, "0 (would be )?replayed, 0 skipped, 0 malformed, 1 failed", output)
		}
		require.Len(f, f.Read("j.dead-letters", 0), 1)
		require.Contains(f, f.call(exitOK, "doctor --job j"), "rows of visits that could not be decoded: 1")
	})
}
