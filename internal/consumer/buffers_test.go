package consumer

import (
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/offsets"
)

var mebibyte = make([]byte, 1<<20-offsets.RecordOverhead)

// activeInputs returns n active partitions of one topic.
func activeInputs(t *testing.T, member *memberBuffers, n int) (all []*InputPartition) {
	topic := testTopics(t, "in")[0]
	for id := range n {
		in := NewInputPartition(topic, int32(id), discard, make(chan struct{}, 1))
		in.activate(member)
		all = append(all, in)
	}
	return all
}

// fetchMebibytes delivers n records of 1 MiB each, unless the input is paused.
func fetchMebibytes(in *InputPartition, n int) {
	if in.mu.pausedAt > 0 {
		return
	}
	var records []*kgo.Record
	for i := range n {
		records = append(records, &kgo.Record{Offset: in.mu.nextOffset + int64(i), Value: mebibyte})
	}
	in.deliver(fetched(records, nil), 1<<20)
}

func TestTheBuffersOfAMemberAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const partitions = 200
		var member memberBuffers
		inputs := activeInputs(t, &member, partitions)
		rng := rand.New(rand.NewPCG(1, 2))
		for step := range 20_000 {
			in := inputs[rng.IntN(min(1+step/50, partitions))] // the first partitions get more than their share
			if rng.IntN(4) == 0 {
				_, _ = in.take()
			} else {
				fetchMebibytes(in, 1)
			}
			require.False(t, in.mu.pausedAt > 0 && in.mu.records == 0, "an empty buffer is never paused")
			require.LessOrEqual(t, member.usage().bytes, 2*maxMemberBytes+partitions<<20)
		}
		sum := 0
		for _, in := range inputs {
			sum += in.mu.bytes
		}
		require.Equal(t, sum, member.usage().bytes)
		require.Greater(t, sum, maxMemberBytes/2)
		for _, in := range inputs {
			in.Drop()
		}
		require.Zero(t, member.usage())
	})
}

func TestThePollerWaitsOnlyWhileNoHandlerNeedsRecords(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var member memberBuffers
		inputs := activeInputs(t, &member, 2)
		waited := func() time.Duration {
			began := time.Now()
			member.awaitDemand(t.Context())
			return time.Since(began)
		}
		fetchMebibytes(inputs[0], maxBufferedBytes>>20)
		require.Zero(t, waited(), "the second input is empty")

		fetchMebibytes(inputs[1], 1)
		require.Equal(t, maxPollDelay, waited())

		time.AfterFunc(time.Millisecond, func() { _, _ = inputs[1].take() })
		require.Equal(t, time.Millisecond, waited())
	})
}

func TestFetchSize(t *testing.T) {
	const response = 50 << 20
	require.Equal(t, 1<<20, fetchSize(1, 0, response), "nothing was fetched yet")
	require.Equal(t, 8<<20, fetchSize(1, 1, response))
	require.Equal(t, 4<<20, fetchSize(1, 4, response), "small records")
	require.Equal(t, 1<<20, fetchSize(1, 100, response), "highly compressed records")
	require.Equal(t, 1<<20, fetchSize(200, 1, response))
	require.Equal(t, 2<<20, fetchSize(1, 1, 4<<20))
	require.Equal(t, 1000, fetchSize(1, 1, 1000))
}
