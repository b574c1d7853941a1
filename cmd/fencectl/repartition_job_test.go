package main

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/partitioner"
	"github.com/kafkafence/persistence/stream"
)

func TestRepartitionMovesTheStateOfAJobsStep(t *testing.T) {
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
		f.call(exitOK, "repartition --group j.sum --input visits --snapshots j.sum.state --prefix j.sum --settled")
		run(4, "2")
	})
}
