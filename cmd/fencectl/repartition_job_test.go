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
