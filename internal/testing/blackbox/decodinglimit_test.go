package blackbox

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// The backlog compresses far better than the first fetch assumes, so decoding stops in the middle of a response.
func TestEachRecordOfAHighlyCompressedBacklogIsProcessedOnce(t *testing.T) {
	for seed := range faketest.Seeds(20) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			faketest.Bubble(t, func(t *testing.T) { runCompressedBacklog(t, rand.New(rand.NewPCG(seed, 0))) })
		})
	}
}

func runCompressedBacklog(t *testing.T, random *rand.Rand) {
	const recordsPerPartition = 300
	partitions := 1 + random.Int32N(3)
	w := newWideCluster(t, 1, 2, partitions)

	// The finalizer of a zstd decoder would close a channel of the synctest bubble from outside.
	codec := faketest.Pick(random, kgo.GzipCompression(), kgo.Lz4Compression())
	batchBytes := faketest.Pick[int32](random, 64<<10, 256<<10, 1_000_000)
	producer := w.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(codec), kgo.ProducerBatchMaxBytes(batchBytes))
	var want []int64
	for offset := range int64(recordsPerPartition) {
		want = append(want, offset)
		for partition := range partitions {
			value := make([]byte, faketest.Pick(random, 1000, 50_000))
			producer.Produce(w.Ctx, &kgo.Record{Topic: w.Input, Partition: partition, Key: []byte("k"), Value: value}, nil)
		}
	}
	require.NoError(t, producer.Flush(w.Ctx))

	var mu sync.Mutex
	processed := make([][]int64, partitions)
	finishedPartitions := int32(0)
	note := func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
		mu.Lock()
		defer mu.Unlock()
		processed[e.Partition] = append(processed[e.Partition], e.Offset)
		if e.Offset == recordsPerPartition-1 {
			finishedPartitions++
		}
		return nil, nil
	}

	limit := faketest.Pick(random, 1<<20, 2<<20, 4<<20)
	stop := startBudgetStep(w, "step", w.Input, true, note, persistence.MemoryBudget(limit))
	defer stop()
	w.Eventually("each partition's last record is processed", func() bool {
		mu.Lock()
		defer mu.Unlock()
		return finishedPartitions == partitions
	})

	stop()
	for partition, offsets := range processed {
		require.Equal(t, want, offsets, "partition %d", partition)
	}
}
