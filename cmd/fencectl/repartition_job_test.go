package main

import (
	"context"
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

		member, err := job.NewMember(append(f.options(), persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Refuse))...)
		require.NoError(f, err)

		// A draining member never reports ready, so it runs for a fixed virtual time.
		ctx, cancel := context.WithCancel(f.Ctx)
		time.AfterFunc(30*time.Second, cancel)
		require.NoError(f, member.Run(ctx))
	})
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
