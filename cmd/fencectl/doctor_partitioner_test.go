package main

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/stream"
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

func TestDoctorFindsTheRecordKeysWithTwoStates(t *testing.T) {
	withJobFixture(t, 3, func(f *jobFixture) {
		const doctor = "doctor --group g --input visits --snapshots counts --prefix p"
		f.CreateTopic("counts", 3, map[string]string{"cleanup.policy": "compact"})
		store := func(partition int32, key string, value []byte, headers ...kgo.RecordHeader) {
			f.produce(&kgo.Record{Topic: "counts", Partition: partition, Key: []byte(key), Value: value, Headers: headers})
		}
		for partition := range int32(2) {
			f.visit(partition, 0, "moved")
			f.visit(partition, 0, "waiting")
			store(partition, "moved", []byte("1"))
			store(partition, "total", []byte("1"))
			store(partition, "waiting", []byte{}, kgo.RecordHeader{Key: format.FlowCodec, Value: []byte(format.WaitingSuffix)})
		}
		store(0, "moved", nil)
		store(0, "ann", []byte("1"))
		require.Contains(f, f.call(exitOK, doctor), "ok    split keys: none of 2 sampled keys")

		f.visit(2, 0, "ann")
		store(2, "ann", []byte("1"))
		require.Contains(f, f.call(exitOK, doctor), "warn  split keys: 1 of 3 sampled keys have a state in several partitions of counts, such as ann in [0 2]")
	})
}

func TestDoctorFindsTheSplitKeysOfAStepThatReadsItsSource(t *testing.T) {
	withJobFixture(t, 2, func(f *jobFixture) {
		job := stream.NewJob("j", f.config)
		visits := stream.From(job, "visits", stream.Source[string]{})
		perMinute("direct", stream.ByRecordKey(visits)).To("out", nil, nil)
		perMinute("linked", byValue(visits)).To("out", nil, nil)
		f.start(job, persistence.OnMismatch(persistence.SplitKey, persistence.Accept))

		for partition := range int32(2) {
			f.visit(partition, 0, "ann")
			f.visit(partition, 0, "ann")
		}
		text := f.awaitOutput("doctor --job j", "such as ann in [0 1]")
		require.Contains(f, text, "j.direct.state")
		require.Equal(f, 1, strings.Count(text, "split keys"), text)
	})
}

func TestGetAssumesNoPartitioner(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	b.fill("state", func(key []byte, n int) int { return 1 - persistence.Murmur2(key, n) })
	text, _ := b.call(exitOK, "get", "key-7", "--snapshots", "state")
	require.Equal(t, "key-7", text)
}
