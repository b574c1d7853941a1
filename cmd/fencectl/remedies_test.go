package main

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/stream"
)

// These tests check that reset-time and redrive do not make a job's results worse.

func (f *jobFixture) put(topic string, minute int, key, value string) {
	f.produce(&kgo.Record{Topic: topic, Key: []byte(key), Value: fmt.Appendf(nil, "%q", value), Timestamp: f.minute(minute)})
}

func (f *jobFixture) configure(topic, name, value string) {
	_, err := f.admin.AlterTopicConfigs(f.Ctx, []kadm.AlterConfig{{Name: name, Value: &value}}, topic)
	require.NoError(f, err)
}

// runBriefly processes what the sources have.
func (f *jobFixture) runBriefly(job *stream.Job) {
	stop := f.start(job)
	time.Sleep(10 * time.Second)
	stop()
}

// checkedJob has an operation that fails for the value "bad" unless it is fixed.
func checkedJob(fixed bool, rest func(stream.Stream[string]) stream.Stream[string]) *stream.Job {
	job := stream.NewJob("j", stream.Config{DeadLetters: true})
	rest(stream.TryMap(stream.From(job, "visits", stream.Source[string]{}), func(e stream.Event[string]) (string, error) {
		if e.Value == "bad" && !fixed {
			return "", errBroken
		}
		return e.Value, nil
	})).To("out", nil, nil)
	return job
}

func directTotal(s stream.Stream[string]) stream.Stream[string] {
	return runningTotal("direct", stream.ByRecordKey(s))
}

func TestResetTimeKeepsAReplacedRowReplaced(t *testing.T) {
	for _, unprocessed := range []bool{false, true} {
		withJobFixture(t, 1, func(f *jobFixture) {
			f.CreateTopic("prices", 1, nil)
			job := stream.NewJob("j", stream.Config{})
			from := func(topic string) stream.Keyed[string, string] {
				return stream.ByRecordKey(stream.From(job, topic, stream.Source[string]{}))
			}
			stream.Map(stream.AsOf("p", from("visits"), from("prices"), nil), func(p stream.Pair[string, string]) *string { return p.Right }).To("out", nil, nil)
			f.put("prices", 0, "x", "first")
			f.put("prices", 70, "x", "replaced")
			f.put("prices", 2, "x", "current")
			f.runBriefly(job)
			key := "x"
			if unprocessed { // the link has the same rows for another key
				key = "y"
				for _, r := range f.linkEvents("j.p.right.source-prices") {
					f.produce(&kgo.Record{Topic: r.Topic, Key: []byte(key), Value: r.Value, Headers: r.Headers})
				}
			}
			f.call(exitOK, resetTime)
			f.start(job)
			for _, minute := range []int{1, 3, 80, 90} {
				f.visit(0, minute, key)
			}
			f.put("prices", 90, "z", "")
			f.expect("out", "replaced", "current", "current")
		})
	}
}

func TestResetTimeReleasesTheEventFromTheFuture(t *testing.T) {
	for _, direct := range []bool{false, true} {
		withJobFixture(t, 1, func(f *jobFixture) {
			job := stream.NewJob("j", stream.Config{})
			by := byValue
			if direct {
				by = stream.ByRecordKey[string]
			}
			stream.Fold("f", by(stream.From(job, "visits", stream.Source[string]{Grace: time.Second})), func(k *stream.Key[string, int, string], e stream.Event[string]) error {
				k.Emit(fmt.Sprint(k.Key, " ", e.Time.Sub(f.epoch)))
				return nil
			}, nil).To("out", nil, nil)
			f.visit(0, 1, "a")
			f.runBriefly(job)
			f.visit(0, nextYear, "fast")
			f.visit(0, 2, "late")
			f.runBriefly(job)
			require.Contains(f, f.call(exitProblem, "doctor --job j"), resetTime)
			f.call(exitOK, resetTime)
			f.call(exitOK, "doctor --job j")
			f.call(exitOK, redriveLate)
			f.visit(0, 5, "z")
			f.start(job)
			f.expect("out", "a 1m0s", "fast 1m0s", "late 2m0s")
		})
	}
}

func TestAReplayAfterResetTimeFindsItsPartner(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.CreateTopic("payments", 1, nil)
		job := stream.NewJob("j", stream.Config{})
		from := func(topic string) stream.Keyed[string, string] {
			return stream.ByRecordKey(stream.From(job, topic, stream.Source[string]{}))
		}
		pairs := stream.Join("p", from("visits"), from("payments"), stream.Within{After: time.Hour})
		stream.Map(pairs, func(p stream.Pair[string, string]) *string { return p.Right }).To("out", nil, nil)
		f.visit(0, 0, "x")
		f.put("payments", nextYear, "fast", "")
		f.put("payments", 1, "x", "paid")
		f.runBriefly(job)
		require.Contains(f, f.call(exitOK, resetTime), "in step p, an event from the future keeps its time")
		f.call(exitOK, redriveLate)
		f.start(job)
		f.expect("out", "paid")
	})
}

func TestReplayedRecordsComeBeforeTheBacklog(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		count := func(s stream.Stream[string]) stream.Stream[string] { return perMinute("count", byValue(s)) }
		f.put("visits", 0, "x", "bad")
		f.runBriefly(checkedJob(false, count))
		require.Contains(f, strings.Join(f.log.Lines("dead letter"), ""), `key \"x\"`)
		f.call(exitOK, redriveLetters)
		f.visit(0, 9, "z")
		f.runBriefly(checkedJob(true, count))
		f.expect("out", "count bad 1")
		require.Empty(f, f.log.Lines("starting the steps before"))
	})
}

func TestAStuckReplayDelaysTheStartOnlyForAMinute(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		stuck := func(s stream.Stream[string]) stream.Stream[string] {
			return stream.TryMap(s, func(e stream.Event[string]) (string, error) {
				if e.Value == "bad" {
					return "", persistence.ErrTransient
				}
				return e.Value, nil
			})
		}
		f.visit(0, 0, "bad")
		f.runBriefly(checkedJob(false, stuck))
		f.call(exitOK, redriveLetters)
		f.visit(0, 1, "a")
		f.start(checkedJob(true, stuck))
		f.expect("out", "a")
		require.Len(f, f.log.Lines("starting the steps before"), 1)
	})
}

func TestRedriveRepeatsNothingAfterItsOffsetsHaveExpired(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		both := func(s stream.Stream[string]) stream.Stream[string] { return stream.Merge(s, directTotal(s)) }
		f.visit(0, 0, "bad")
		f.runBriefly(checkedJob(false, both))
		require.NotContains(f, f.call(exitOK, redriveLetters), "has no offsets")
		f.runBriefly(checkedJob(true, both))
		time.Sleep(time.Minute) // ends the command's session
		deleted, err := f.admin.DeleteGroups(f.Ctx, "j.dead-letters-redrive", "j.redrive.reader")
		require.NoError(f, err)
		require.NoError(f, deleted.Error())
		require.Contains(f, f.call(exitOK, redriveLetters), "0 replayed, 2 skipped")
		f.runBriefly(checkedJob(true, both))
		f.expect("out", "bad", "direct bad 1")
		require.Empty(f, f.log.Lines("replayed record"))
	})
}

func TestRedriveKeepsTheNewerValueOfACompactedSource(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.configure("visits", "cleanup.policy", "compact")
		f.put("visits", 0, "changed", "bad")
		f.put("visits", 0, "same", "bad")
		f.put("visits", 1, "changed", "new")
		f.runBriefly(checkedJob(false, directTotal))
		require.Regexp(f, `key "changed" has changed`, f.call(exitProblem, redriveLetters+" --dry-run"))
		require.Regexp(f, `(?s)key "same" would replace the original.*\n0 replayed`, f.call(exitProblem, redriveLetters))
		require.Len(f, f.Read("visits", 0), 3)
		require.Contains(f, f.call(exitOK, redriveLetters+" --overwrite --group other"), "2 replayed")
		f.start(checkedJob(true, directTotal))
		f.expect("out", "direct changed 1", "direct changed 2", "direct same 1")
	})
}

func TestRedriveWritesACompactedOutputOnlyOnRequest(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.configure("out", "cleanup.policy", "compact")
		both := func(s stream.Stream[string]) stream.Stream[string] {
			return stream.Merge(s, runningTotal("linked", byValue(s)))
		}
		f.put("visits", 0, "x", "bad")
		f.runBriefly(checkedJob(false, both))
		require.Contains(f, f.call(exitProblem, redriveLetters), "output out is compacted")
		f.start(checkedJob(true, both))
		f.expect("out", "linked bad 1")
		f.call(exitOK, redriveLetters+" --overwrite --group other")
		f.expect("out", "linked bad 1", "bad")
	})
}

func TestRedriveGivesEventsANewTimeOnlyOnRequest(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.configure("visits", "message.timestamp.type", "LogAppendTime")
		f.visit(0, 0, "bad")
		f.runBriefly(checkedJob(false, directTotal))
		require.Contains(f, f.call(exitProblem, redriveLetters), "pass --now")
		f.call(exitOK, redriveLetters+" --now")
		f.start(checkedJob(true, directTotal))
		f.expect("out", "direct bad 1")
	})
}
