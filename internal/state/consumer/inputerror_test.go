package consumer

import (
	"crypto/tls"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/errdefs"
)

func TestClassifyFetchError(t *testing.T) {
	const lasting = inputGracePeriod
	for _, c := range []struct {
		err         error
		once, later error // nil if the error is treated as transient
		remedy      string
	}{
		{&kgo.ErrDataLoss{}, errdefs.ErrInput, errdefs.ErrInput, ""},
		{kerr.OffsetOutOfRange, errdefs.ErrInput, errdefs.ErrInput, ""},
		{&kgo.ErrDecompressTooLarge{}, errdefs.ErrInputUnreadable, errdefs.ErrInputUnreadable, "MaxDecompressBatchBytes"},
		{errors.New("unknown magic 7; use SetOffsets to move past it"), nil, errdefs.ErrInputUnreadable, "corrupt"},
		{kerr.UnknownTopicID, nil, errdefs.ErrInput, "deleted"},
		{kerr.TopicAuthorizationFailed, nil, errdefs.ErrInputUnreadable, "allow Read"},
		{kerr.SaslAuthenticationFailed, nil, nil, ""},
		{kerr.UnsupportedCompressionType, nil, errdefs.ErrInputUnreadable, "MaxVersions"},
		{errors.New("response exceeds BrokerMaxReadBytes"), nil, errdefs.ErrInputUnreadable, "raise kgo.BrokerMaxReadBytes"},
		{errors.New("unable to decompress batch: unexpected EOF; use SetOffsets to move past it"), nil, errdefs.ErrInputUnreadable, "WithDecompressor"},
		{errors.New("encoded crc 1 does not match calculated crc 2; use SetOffsets to move past it"), nil, errdefs.ErrInputUnreadable, "corrupt"},
		{&tls.CertificateVerificationError{Err: errors.New("expired")}, nil, nil, ""},
		{errors.New("tunnel: the gateway cannot reach the host"), nil, nil, ""},
		{kerr.UnknownServerError, nil, nil, ""},
		{kerr.KafkaStorageError, nil, nil, ""},
		{kerr.CorruptMessage, nil, nil, ""},
		{kerr.NotLeaderForPartition, nil, nil, ""},
		{kerr.UnknownTopicOrPartition, nil, nil, ""},
	} {
		for lasted, want := range map[time.Duration]error{0: c.once, lasting - 1: c.once, lasting: c.later, time.Hour: c.later} {
			got := classifyFetchError(c.err, lasted)
			if want == nil {
				require.NoError(t, got, "%v after %v", c.err, lasted)
				continue
			}
			require.ErrorIs(t, got, want)
			require.ErrorIs(t, got, c.err, "the cause stays in the chain")
			require.ErrorContains(t, got, c.remedy)
		}
	}
}

// Only OFFSET_OUT_OF_RANGE is fatal on its first occurrence.
func TestSingleBrokerErrorIsNotFatal(t *testing.T) {
	for code := range int16(200) {
		if err := kerr.ErrorForCode(code); err != nil && !errors.Is(err, kerr.OffsetOutOfRange) {
			require.NoError(t, classifyFetchError(err, 0))
		}
	}
}

func TestErrorStreak(t *testing.T) {
	var tr errorStreak
	at := func(d time.Duration) time.Time { return time.Unix(0, 0).Add(d) }
	require.NoError(t, tr.persistentError(at(0)))
	for d := time.Duration(0); d < inputGracePeriod; d += streakGap {
		require.Equal(t, d, tr.add(kerr.UnknownServerError, at(d)))
		require.NoError(t, tr.persistentError(at(d)), "within the grace period")
	}
	require.Equal(t, inputGracePeriod, tr.add(kerr.KafkaStorageError, at(inputGracePeriod)))
	require.Equal(t, kerr.KafkaStorageError, tr.persistentError(at(inputGracePeriod+streakGap)))
	require.NoError(t, tr.persistentError(at(inputGracePeriod+streakGap+1)), "the streak has ended")
	require.Zero(t, tr.add(kerr.UnknownServerError, at(inputGracePeriod+streakGap+1)), "a new streak")
}

// A corrupt batch is retried for inputGracePeriod. If kgo skipped it, its events would be lost, because the committed offset would pass them.
func TestCorruptBatchIsNeverSkipped(t *testing.T) {
	whole := batchOfOne(t, 5)
	read := func(batch []byte) (kgo.FetchPartition, int64) {
		return kgo.ProcessFetchPartition(kgo.ProcessFetchPartitionOpts{Offset: 5, KeepControlRecords: true, IsolationLevel: kgo.ReadCommitted(), Topic: "in"},
			&kmsg.FetchResponseTopicPartition{RecordBatches: batch}, kgo.DefaultDecompressor(), nil)
	}
	fp, next := read(whole)
	require.NoError(t, fp.Err)
	require.Len(t, fp.Records, 1)
	require.EqualValues(t, 6, next)

	refused := 0
	for i := range whole {
		for bit := range 8 {
			damaged := append([]byte(nil), whole...)
			damaged[i] ^= 1 << bit
			fp, next := read(damaged)
			if fp.Err != nil {
				refused++
				require.EqualValues(t, 5, next, "byte %d: %v", i, fp.Err)
				final := classifyFetchError(fp.Err, inputGracePeriod)
				require.ErrorIs(t, final, errdefs.ErrInputUnreadable, "byte %d", i)
				require.NotContains(t, final.Error(), "SetOffsets")
			}
		}
	}
	require.Positive(t, refused)
}

// batchOfOne returns an encoded record batch with one record.
func batchOfOne(t *testing.T, offset int64) []byte {
	t.Helper()
	r := kmsg.NewRecord()
	r.Key, r.Value = []byte("k"), []byte("v")
	r.Length = int32(len(r.AppendTo(nil)) - 1)
	b := kmsg.NewRecordBatch()
	b.FirstOffset, b.Magic, b.NumRecords, b.Records = offset, 2, 1, r.AppendTo(nil)
	b.ProducerID, b.ProducerEpoch, b.FirstSequence = -1, -1, -1
	raw := b.AppendTo(nil)
	binary.BigEndian.PutUint32(raw[8:], uint32(len(raw)-12))
	binary.BigEndian.PutUint32(raw[17:], crc32.Checksum(raw[21:], crc32.MakeTable(crc32.Castagnoli)))
	return raw
}
