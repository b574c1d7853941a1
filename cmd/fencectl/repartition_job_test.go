package main

import (
	"context"
	"encoding/json"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/partitioner"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

func TestRepartitionMovesTheStateOfAJobsStep(t *testing.T) {
	repartitionAStep(t, func(*jobFixture, *stream.Job) {})
}

func TestADrainResolvesTheMismatchOfAJobsStep(t *testing.T) {
	tier.Long(t)
	repartitionAStep(t, func(f *jobFixture, job *stream.Job) {
		rewound := kadm.OffsetsList{{Topic: "visits", LeaderEpoch: -1}}
		require.NoError(f, f.admin.CommitAllOffsets(f.Ctx, "j.sum", rewound.Offsets()))
		require.Contains(f, f.call(exitProblem, repartitionSum), "run this with --drain")
		f.call(exitOK, repartitionSum+" --drain")
		f.drain(job)
	})
}

// drain runs a member on the old partitions. It never reports ready, so it runs for a fixed virtual time.
func (f *jobFixture) drain(job *stream.Job) {
	member, err := job.NewMember(append(f.options(), refuseLocked)...)
	require.NoError(f, err)

	ctx, cancel := context.WithCancel(f.Ctx)
	time.AfterFunc(30*time.Second, cancel)
	require.NoError(f, member.Run(ctx))
}

const repartitionSum = "repartition --group j.sum --input visits --snapshots j.sum.state --prefix j.sum --settled"

// repartitionAStep checks that a job's totals continue after a repartition. It calls beforeMove once the input has grown.
func repartitionAStep(t *testing.T, beforeMove func(*jobFixture, *stream.Job)) {
	withJobFixture(t, 2, func(f *jobFixture) {
		job := stream.NewJob("j", stream.Config{})
		runningTotal("sum", stream.ByRecordKey(stream.From(job, "visits", stream.Source[string]{}))).To("out", nil, nil)
		var want []string
		run := func(partitions int, total string) {
			defer f.start(job)()
			f.producer = f.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()))
			for _, key := range []string{"a", "b", "c", "d", "e", "f"} {
				f.visit(partitioner.ByName[partitioner.Default]([]byte(key), partitions), 0, key)
				want = append(want, "sum "+key+" "+total)
			}
			f.expect("out", want...)
		}
		run(2, "1")
		_, err := f.admin.UpdatePartitions(f.Ctx, 4, "visits")
		require.NoError(f, err)
		beforeMove(f, job)
		f.call(exitOK, repartitionSum)
		run(4, "2")
	})
}

func TestRepartitionIgnoresUnusedPartitionsOfAStateTopic(t *testing.T) {
	for _, added := range []int{1, 2, 5} {
		repartitionAStep(t, func(f *jobFixture, _ *stream.Job) {
			f.Grow("j.sum.state", added)
			require.Contains(f, f.call(exitProblem, "doctor --job j"), "FAIL  step sum, partitions: visits has 4")
		})
	}
}

func TestCommandsIgnoreTheUnusedPartitionsOfAJob(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		job := f.foldJob(stream.Source[string]{}, concatenate)
		f.visit(0, 0, "a")
		f.visit(0, nextYear, "a")
		f.runBriefly(job)
		f.Grow(foldLink, 2)
		f.Grow("j.f.state", 1)
		f.Grow("j.source-visits.state", 1)

		text := f.call(exitProblem, "doctor --job j") // the time is in the future
		require.NotRegexp(f, `FAIL .*partitions:`, text)
		for topic, count := range map[string]string{foldLink: "3", "j.f.state": "2", "j.source-visits.state": "2"} {
			require.Contains(f, text, "unused partitions: "+topic+" has "+count+" partitions, of which the step uses the first 1")
		}

		f.call(exitOK, "verify"+foldStep)
		f.call(exitOK, resetTime)
		require.Contains(f, f.call(exitProblem, "repartition --prefix j.f --settled"+foldStep), "no state has to move")

		defer f.start(job)()
		f.awaitOutput("owners --job j -o json", `"step":"f"`)
		for _, command := range []string{"owners", "lag", "watermarks"} {
			text := f.call(exitOK, command+" --job j -o json")
			require.NotContains(f, text, `"partition":1`, command)
			require.NotContains(f, text, "run fencectl doctor", command)
		}
	})
}

// forgetPartitionCounts removes the steps' partition counts from the job's definition.
func (f *jobFixture) forgetPartitionCounts() {
	const topic = "j.definition"
	records := f.Read(topic, 0)
	f.DeleteRecords(topic, 0, f.End(topic, 0))
	for _, r := range records {
		var stored map[string]any
		require.NoError(f, json.Unmarshal(r.Value, &stored))
		delete(stored, "Partitions")

		value, _ := json.Marshal(stored)
		f.produce(&kgo.Record{Topic: topic, Key: r.Key, Value: value})
	}
}

func TestRepartitionRevivesAStepOfRelease10ThatHasNoState(t *testing.T) {
	tier.Long(t)
	withJobFixture(t, 2, func(f *jobFixture) {
		job := stream.NewJob("j", stream.Config{})
		runningTotal("sum", stream.ByRecordKey(stream.From(job, "visits", stream.Source[string]{}))).To("out", nil, nil)
		f.start(job)()
		f.forgetPartitionCounts()
		f.Grow("visits", 2)
		f.Grow("j.sum.state", 2)

		require.ErrorContains(f, job.Run(f.Ctx, f.options()...), "--prefix j.sum --from 2,")
		require.Contains(f, f.call(exitProblem, "doctor --job j"), "visits has 4, but the step's state is still in 2")
		require.Contains(f, f.call(exitOK, repartitionSum+" --from 2"), "start the service")
		require.Contains(f, f.call(exitOK, repartitionSum+" --from 2"), "nothing to do")
		f.start(job)
	})
}

const sumLink = "j.sum.in.source-visits"

// stopLinkedSum runs and stops a job whose step "sum" reads a link.
func (f *jobFixture) stopLinkedSum() *stream.Job {
	job := stream.NewJob("j", stream.Config{})
	runningTotal("sum", byValue(stream.From(job, "visits", stream.Source[string]{}))).To("out", nil, nil)
	f.start(job)()
	return job
}

func TestDoctorFindsTheUnusedPartitionsOfAJobOfRelease10(t *testing.T) {
	tier.Long(t)
	for _, topics := range [][]string{{sumLink}, {"j.sum.state"}, {sumLink, "j.sum.state"}} {
		withJobFixture(t, 2, func(f *jobFixture) {
			job := f.stopLinkedSum()
			f.forgetPartitionCounts()
			for _, topic := range topics {
				f.Grow(topic, 2)
			}

			text := f.call(exitOK, "doctor --job j")
			for _, topic := range topics {
				require.Contains(f, text, topic+" has 4 partitions, of which the step uses the first 2")
			}
			f.start(job)
		})
	}
}

func TestDoctorFailsIfKeysInUnusedPartitionsStopTheJob(t *testing.T) {
	tier.Long(t)
	key, value := []byte("a"), []byte("1")
	for name, c := range map[string]struct {
		records   []*kgo.Record
		isRefused bool
	}{
		"an event":        {[]*kgo.Record{{Topic: sumLink, Key: key, Value: value}}, true},
		"a state":         {[]*kgo.Record{{Topic: "j.sum.state", Key: key, Value: value}}, true},
		"a deleted state": {[]*kgo.Record{{Topic: "j.sum.state", Key: key, Value: value}, {Topic: "j.sum.state", Key: key}}, false},
		"an announcement": {[]*kgo.Record{{Topic: sumLink}}, false},
	} {
		t.Run(name, func(t *testing.T) {
			withJobFixture(t, 2, func(f *jobFixture) {
				job := f.stopLinkedSum()
				f.Grow(sumLink, 2)
				f.Grow("j.sum.state", 2)
				f.producer = f.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()))
				for _, r := range c.records {
					r.Partition = 3
					f.produce(r)
				}

				if !c.isRefused {
					f.call(exitOK, "doctor --job j")
					f.start(job)
					return
				}
				text := f.call(exitProblem, "doctor --job j")
				require.Contains(f, text, "partition 3 of "+c.records[0].Topic+" has keys")
				require.ErrorIs(f, job.Run(f.Ctx, f.options()...), persistence.ErrPartitionMismatch)
			})
		})
	}
}

// drainBehindAddedEvents moves a step whose old partition has later events than an added partition. The key stays keeps its
// partition, and has a visit in each of the minutes 0 to 2. The key leaves has two more visits in minute 0. Both have one in minute 10.
func drainBehindAddedEvents(t *testing.T, job *stream.Job, check func(f *jobFixture, stays, leaves string)) {
	stays, leaves := keyAt(t, "stays", 0, 0), keyAt(t, "leaves", 0, 2)
	withJobFixture(t, 2, func(f *jobFixture) {
		f.epoch = time.Now().Truncate(time.Minute).Add(-10 * time.Minute)
		f.visit(0, 0, leaves)
		f.runBriefly(job)
		f.visit(0, 0, leaves)
		f.expandVisitsTo(4)
		for minute := range 3 {
			f.visit(0, minute, stays)
			f.visit(2, minute, leaves)
		}

		f.call(exitProblem, repartitionSum)
		f.call(exitOK, repartitionSum+" --drain")
		f.drain(job)
		require.Empty(f, f.Read("out", 0), "event time has advanced during the drain")
		f.call(exitOK, repartitionSum)

		f.visit(0, 10, stays)
		f.visit(2, 10, leaves)
		defer f.start(job)()
		check(f, stays, leaves)
		require.Empty(f, f.Read("j.late", 0))
	})
}

func TestADrainKeepsTheWindowsOfAJobsStepOpen(t *testing.T) {
	tier.Long(t)
	for name, source := range map[string]stream.Source[string]{
		"default": {},
		"Wait":    {Wait: time.Second, IdleTimeout: 20 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			job := stream.NewJob("j", stream.Config{})
			perMinute("sum", stream.ByRecordKey(stream.From(job, "visits", source))).To("out", nil, nil)
			drainBehindAddedEvents(t, job, func(f *jobFixture, stays, leaves string) {
				staysOnce, leavesOnce := "sum "+stays+" 1", "sum "+leaves+" 1"
				f.expect("out", staysOnce, staysOnce, staysOnce, "sum "+leaves+" 3", leavesOnce, leavesOnce)
			})
		})
	}
}

func TestADrainFiresNoTimerOfAJobsStep(t *testing.T) {
	tier.Long(t)
	countUntilSilent := func(k *textKey, e stream.Event[string]) error {
		k.State += "x"
		k.SetTimer("silent", e.Time.Add(90*time.Second))
		return nil
	}
	report := func(k *textKey, _ string) error {
		k.Emit(k.Key + " " + k.State)
		k.Delete()
		return nil
	}

	job := stream.NewJob("j", stream.Config{})
	stream.Fold("sum", stream.ByRecordKey(stream.From(job, "visits", stream.Source[string]{})), countUntilSilent, report).To("out", nil, nil)
	drainBehindAddedEvents(t, job, func(f *jobFixture, stays, leaves string) {
		f.expect("out", stays+" xxx", leaves+" xxxxx")
	})
}

func TestADrainEndsNoDeadlineByArrivalTime(t *testing.T) {
	tier.Long(t)
	awaitReply := func(k *textKey, _ stream.Event[string]) error {
		if !k.Exists() {
			k.SetTimer("deadline", k.Time().Add(25*time.Second)) // it passes during the drain
		}
		k.State += "x"
		return nil
	}
	report := func(k *textKey, _ string) error {
		k.Emit(k.Key + " " + k.State)
		return nil
	}

	job := stream.NewJob("j", stream.Config{})
	stream.Fold("sum", stream.ByRecordKey(stream.From(job, "visits", stream.Source[string]{ArrivalTime: true})), awaitReply, report).To("out", nil, nil)
	drainBehindAddedEvents(t, job, func(f *jobFixture, _, leaves string) {
		f.await("the deadline, after the visits of the added partition", func() bool {
			return slices.ContainsFunc(f.Read("out", 0), func(r *kgo.Record) bool { return strings.Contains(string(r.Value), leaves+" xxxxx") })
		})
	})
}
