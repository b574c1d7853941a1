package main

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
)

// fill writes 100 keys to a topic of two partitions.
func (b *fixture) fill(topic string, by kgo.PartitionerHasher) {
	var records []*kgo.Record
	for i := range 100 {
		key := fmt.Append(nil, "key-", i)
		records = append(records, &kgo.Record{Topic: topic, Key: key, Value: key, Partition: int32(by(key, 2))})
	}
	require.NoError(b, b.client().ProduceSync(b.ctx, records...).FirstErr())
}

func TestDoctorNamesThePartitioner(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	b.fill("orders", persistence.CRC32)
	text, _ := b.call(exitOK, serviceArgs("doctor", "--prefix", "p")...)
	require.Regexp(t, `warn  partitioner: .*keys of orders .* CRC32 \(librdkafka\)`, text)
	text, _ = b.call(exitOK, serviceArgs("doctor", "--prefix", "p", "--partitioner", "crc32")...)
	require.Contains(t, text, "ok    partitioner: 100 sampled keys")
	b.call(exitUsage, serviceArgs("doctor", "--prefix", "p", "--partitioner", "original")...)

	require.NoError(t, b.cluster.CreateTopic("profiles", 2, nil))
	b.fill("profiles", persistence.FNV1a)
	var offsets kadm.Offsets
	offsets.Add(kadm.Offset{Topic: "orders", LeaderEpoch: -1, Metadata: format.Metadata{Secondary: []string{"profiles"}}.String()})
	require.NoError(t, kadm.NewClient(b.client()).CommitAllOffsets(b.ctx, "g", offsets))
	text, _ = b.call(exitProblem, serviceArgs("doctor", "--prefix", "p")...)
	require.Regexp(t, `FAIL  partitioner: .*orders fit CRC32 .*profiles fit FNV-1a`, text)
}

func TestGetAssumesNoPartitioner(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	b.fill("state", func(key []byte, n int) int { return 1 - persistence.Murmur2(key, n) })
	text, _ := b.call(exitOK, "get", "key-7", "--snapshots", "state")
	require.Equal(t, "key-7", text)
}
