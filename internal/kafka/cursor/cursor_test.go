package cursor

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fixture is a cluster with one compacted topic of one partition.
type fixture struct {
	*faketest.Fixture
	topic wire.Topic
	cl    *kgo.Client
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	b := &fixture{Fixture: faketest.New(t, kfake.NumBrokers(3))}
	require.NoError(t, b.CreateTopic("state", 1, map[string]string{"cleanup.policy": "compact", "delete.retention.ms": "0"}))
	b.topic = wire.Topic{Name: "state", ID: b.TopicInfo("state").TopicID}
	b.cl = b.client()
	return b
}

func (b *fixture) client(opts ...kgo.Opt) *kgo.Client {
	b.Helper()
	return b.Client(append([]kgo.Opt{kgo.DefaultProduceTopic("state")}, opts...)...)
}

func (b *fixture) cursor() *Cursor { return New(b.cl, b.topic, 0, 1<<20) }

// write produces a batch.
func (b *fixture) write(cl *kgo.Client, keys ...string) {
	b.Helper()
	var rs []*kgo.Record
	for _, k := range keys {
		rs = append(rs, &kgo.Record{Key: []byte(k), Value: []byte("value of " + k)})
	}
	require.NoError(b, cl.ProduceSync(b.Ctx, rs...).FirstErr())
}

// transaction writes a batch followed by a marker.
func (b *fixture) transaction(end kgo.TransactionEndTry, keys ...string) {
	b.Helper()
	b.open(keys...)(end)
}

// open writes a batch in a transaction and leaves it open.
func (b *fixture) open(keys ...string) (end func(kgo.TransactionEndTry)) {
	b.Helper()
	cl := b.client(kgo.TransactionalID("writer-of-" + strings.Join(keys, "-")))
	require.NoError(b, cl.BeginTransaction())
	b.write(cl, keys...)
	cl.PurgeTopicsFromProducing("") // kgo may not have stored the topic yet, and would end nothing
	return func(end kgo.TransactionEndTry) {
		b.Helper()
		require.NoError(b, cl.EndTransaction(b.Ctx, end))
	}
}

func (b *fixture) bounds() *kfake.PartitionInfo { return b.PartitionInfo("state", 0) }

// read fetches from position until there is nothing more, and returns
// "offset:key" of each record, and where it ended.
func (b *fixture) read(c *Cursor, position int64) (records []string, end int64) {
	b.Helper()
	for {
		batch, err := c.Fetch(b.Ctx, position)
		require.NoError(b, err)
		require.GreaterOrEqual(b, batch.Next, position, "the position never decreases")
		require.Equal(b, batch.Empty, batch.Bytes == 0)
		last := position - 1
		for _, r := range batch.Records {
			require.Greater(b, r.Offset, last)
			require.Less(b, r.Offset, batch.Next, "the position is past all returned records")
			last = r.Offset
			records = append(records, fmt.Sprintf("%d:%s", r.Offset, r.Key))
		}
		if batch.Empty {
			require.Equal(b, position, batch.Next)
			require.Empty(b, batch.Records)
			return records, position
		}
		require.Greater(b, batch.Next, position, "a non-empty batch advances the position")
		position = batch.Next
	}
}

func TestPositionPassesMarkersAndAbortedRecords(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a", "b")                // 0, 1
	b.transaction(kgo.TryCommit, "c")      // 2, marker 3
	b.transaction(kgo.TryAbort, "x", "y")  // 4, 5, marker 6
	b.write(b.cl, "d")                     // 7
	b.transaction(kgo.TryCommit, "e", "f") // 8, 9, marker 10
	b.transaction(kgo.TryAbort, "z")       // 11, marker 12
	all := []string{"0:a", "1:b", "2:c", "7:d", "8:e", "9:f"}
	skippedAt := map[int64]int{0: 0, 1: 1, 2: 2, 3: 3, 4: 3, 5: 3, 6: 3, 7: 3, 8: 4, 9: 5, 10: 6, 11: 6, 12: 6, 13: 6}
	for position, skipped := range skippedAt {
		records, end := b.read(b.cursor(), position)
		if skipped == len(all) {
			require.Empty(t, records, "from %d", position)
		} else {
			require.Equal(t, all[skipped:], records, "from %d, also inside of a batch", position)
		}
		require.EqualValues(t, 13, end, "from %d", position)
	}
	require.EqualValues(t, 13, b.bounds().HighWatermark)
}

func TestEachFetchReportsTheLogsBounds(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a", "b")
	b.transaction(kgo.TryCommit, "c")
	require.NoError(t, fakekafka.DeleteRecords(b.Cluster, "state", 0, 1))
	b.open("x")
	batch, err := b.cursor().Fetch(b.Ctx, 1)
	require.NoError(t, err)
	require.EqualValues(t, 1, batch.LogStart)
	require.EqualValues(t, 4, batch.LastStableOffset)
	require.EqualValues(t, 5, batch.HighWatermark)
	require.EqualValues(t, 4, batch.Next)
	require.Positive(t, batch.Bytes)
	require.Equal(t, "value of b", string(batch.Records[0].Value))
	require.Equal(t, "state", batch.Records[0].Topic)
}

func TestAnOpenTransactionHoldsThePosition(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")
	end := b.open("x", "y") // 1, 2
	b.write(b.cl, "b")      // 3
	c := b.cursor()
	records, at := b.read(c, 0)
	require.Equal(t, []string{"0:a"}, records)
	require.EqualValues(t, 1, at)
	batch, err := c.Fetch(b.Ctx, 1)
	require.NoError(t, err)
	require.True(t, batch.Empty)
	require.EqualValues(t, 1, batch.LastStableOffset)
	require.EqualValues(t, 4, batch.HighWatermark)
	end(kgo.TryCommit)
	records, at = b.read(c, 1)
	require.Equal(t, []string{"1:x", "2:y", "3:b"}, records)
	require.EqualValues(t, 5, at)
}

func TestPositionCrossesCompactedGaps(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "first") // 0
	for range 5 {
		b.write(b.cl, "a", "b") // 1 to 10
	}
	b.transaction(kgo.TryCommit, "a", "b", "c") // 11 to 13, marker 14
	b.transaction(kgo.TryAbort, "c")            // 15, marker 16
	b.write(b.cl, "d")                          // 17
	whole, end := b.read(b.cursor(), 0)
	require.Len(t, whole, 15)
	require.EqualValues(t, 18, end)
	b.Compact()
	for position := int64(0); position <= 18; position++ {
		records, end := b.read(b.cursor(), position)
		require.EqualValues(t, 18, end, "from %d", position)
		var want []string
		for i, r := range []string{"0:first", "11:a", "12:b", "13:c", "17:d"} {
			if position <= []int64{0, 11, 12, 13, 17}[i] {
				want = append(want, r)
			}
		}
		require.Equal(t, want, records, "from %d, also inside of the gap", position)
	}
}

func TestEmptyLogReportsItsBounds(t *testing.T) {
	b := newFixture(t)
	c := b.cursor()
	batch, err := c.Fetch(b.Ctx, 0)
	require.NoError(t, err)
	require.True(t, batch.Empty)
	require.Zero(t, batch.Next)

	b.write(b.cl, "a", "b", "c")
	require.NoError(t, fakekafka.DeleteRecords(b.Cluster, "state", 0, -1))
	batch, err = c.Fetch(b.Ctx, 3)
	require.NoError(t, err)
	require.True(t, batch.Empty)
	require.Empty(t, batch.Records)
	require.EqualValues(t, 3, batch.Next)
	require.EqualValues(t, 3, batch.LogStart)
	require.EqualValues(t, 3, batch.LastStableOffset)
	require.EqualValues(t, 3, batch.HighWatermark)
}

func TestAPositionOutsideOfTheLogIsOutOfRange(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a", "b", "c")
	require.NoError(t, fakekafka.DeleteRecords(b.Cluster, "state", 0, 2))
	c := b.cursor()
	for _, position := range []int64{0, 1, 4, 100} {
		_, err := c.Fetch(b.Ctx, position)
		require.ErrorIs(t, err, kerr.OffsetOutOfRange, "%d", position)
	}
	records, end := b.read(c, 2)
	require.Equal(t, []string{"2:c"}, records)
	require.EqualValues(t, 3, end)
}

func TestAMovedLeaderIsFoundAgain(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")
	c := b.cursor()
	records, at := b.read(c, 0)
	require.Equal(t, []string{"0:a"}, records)
	for node := range int32(3) {
		old := b.LeaderFor("state", 0)
		require.NoError(t, b.MoveTopicPartition("state", 0, node))
		_, err := c.Fetch(b.Ctx, at)
		if old != node {
			require.ErrorIs(t, err, kerr.NotLeaderForPartition)
		}
		// One error later the new leader is known.
		b.write(b.cl, fmt.Sprintf("k%d", node))
		records, at = b.read(c, at)
		require.Equal(t, []string{fmt.Sprintf("%d:k%d", node+1, node)}, records)
	}
}

// A broker that is partitioned from the cluster keeps responding as the leader, and its metadata names itself.
func TestCursorLeavesAStaleLeader(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")
	was, brokers, err := wire.Describe(b.Ctx, b.cl, "state", 0)
	require.NoError(t, err)
	old, epoch := was.Partitions[0].Leader, was.Partitions[0].LeaderEpoch
	c := b.cursor()
	records, at := b.read(c, 0)
	require.Equal(t, []string{"0:a"}, records)

	b.ControlKey(kmsg.Fetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		b.KeepControl()
		if b.CurrentNode() != old {
			return nil, nil, false
		}
		req := r.(*kmsg.FetchRequest)
		asked := req.Topics[0].Partitions[0]
		resp := req.ResponseKind().(*kmsg.FetchResponse)
		rt := kmsg.NewFetchResponseTopic()
		rt.Topic, rt.TopicID = req.Topics[0].Topic, req.Topics[0].TopicID
		rp := kmsg.NewFetchResponseTopicPartition()
		rp.HighWatermark, rp.LastStableOffset, rp.LogStartOffset = 1, 1, 0
		if asked.CurrentLeaderEpoch > epoch {
			rp.ErrorCode = kerr.UnknownLeaderEpoch.Code
		} else if asked.FetchOffset > 1 {
			rp.ErrorCode = kerr.OffsetOutOfRange.Code
		}
		rt.Partitions = append(rt.Partitions, rp)
		resp.Topics = append(resp.Topics, rt)
		return resp, nil, true
	})
	require.NoError(t, b.MoveTopicPartition("state", 0, (old+1)%3))
	fetch := func() Batch {
		t.Helper()
		batch, err := c.Fetch(b.Ctx, at)
		if err != nil {
			require.ErrorIs(t, err, kerr.UnknownLeaderEpoch, "the only error that a stale leader may cause")
		}
		return batch
	}
	writeAndRead := func(key string) {
		t.Helper()
		b.write(b.client(), key)
		batch := fetch()
		for len(batch.Records) == 0 {
			batch = fetch()
		}
		require.Equal(t, key, string(batch.Records[0].Key))
		at = batch.Next
	}
	writeAndRead("b")

	var staleResponses atomic.Int32
	b.ControlKey(kmsg.Metadata.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		b.KeepControl()
		if staleResponses.Add(1) > 3 {
			return nil, nil, false
		}
		resp := r.ResponseKind().(*kmsg.MetadataResponse)
		resp.Brokers, resp.Topics = brokers, append(resp.Topics, was)
		return resp, nil, true
	})
	for staleResponses.Load() < 3 {
		fetch()
	}
	writeAndRead("c")
}

// A takeover starts many cursors at once, and each Metadata response covers the whole topic.
func TestCursorsOfOneClientShareTheLeaderLookup(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")
	cl := b.client(kgo.MetadataMinAge(time.Minute))
	var asked atomic.Int32
	b.ControlKey(kmsg.Metadata.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
		b.KeepControl()
		asked.Add(1)
		return nil, nil, false
	})
	for range 3 {
		records, _ := b.read(New(cl, b.topic, 0, 1<<20), 0)
		require.Equal(t, []string{"0:a"}, records)
	}
	require.EqualValues(t, 1, asked.Load())

	require.NoError(t, b.MoveTopicPartition("state", 0, (b.LeaderFor("state", 0)+1)%3))
	c := New(cl, b.topic, 0, 1<<20)
	_, err := c.Fetch(b.Ctx, 0)
	require.ErrorIs(t, err, kerr.NotLeaderForPartition)
	records, _ := b.read(c, 0)
	require.Equal(t, []string{"0:a"}, records, "the retry bypasses the stale metadata")
}

func TestEachPartitionIsReadFromItsOwnLeader(t *testing.T) {
	b := newFixture(t)
	require.NoError(t, b.CreateTopic("many", 3, nil))
	topic := wire.Topic{Name: "many", ID: b.TopicInfo("many").TopicID}
	cl := b.client(kgo.RecordPartitioner(kgo.ManualPartitioner()))
	for p := range int32(3) {
		require.NoError(t, b.MoveTopicPartition("many", p, 2-p))
		require.NoError(t, cl.ProduceSync(b.Ctx, &kgo.Record{Topic: "many", Partition: p, Key: fmt.Append(nil, "of-", p)}).FirstErr())
	}
	for p := range int32(3) {
		records, end := b.read(New(b.cl, topic, p, 1<<20), 0)
		require.Equal(t, []string{fmt.Sprint("0:of-", p)}, records)
		require.EqualValues(t, 1, end)
	}
}

func TestLeaderlessPartitionIsLookedUpAgain(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")
	c := b.cursor()
	leaderless := func(r kmsg.Request) (kmsg.Response, error, bool) {
		req := r.(*kmsg.MetadataRequest)
		resp := req.ResponseKind().(*kmsg.MetadataResponse)
		rt := kmsg.NewMetadataResponseTopic()
		rt.Topic, rt.TopicID = new("state"), b.topic.ID
		rp := kmsg.NewMetadataResponseTopicPartition()
		rp.Leader, rp.ErrorCode = -1, kerr.LeaderNotAvailable.Code
		rt.Partitions = append(rt.Partitions, rp)
		resp.Topics = append(resp.Topics, rt)
		return resp, nil, true
	}
	b.ControlKey(kmsg.Metadata.Int16(), leaderless)
	_, err := c.Fetch(b.Ctx, 0)
	require.ErrorIs(t, err, kerr.LeaderNotAvailable)
	records, _ := b.read(c, 0)
	require.Equal(t, []string{"0:a"}, records)
}

func TestMissingTopicOrPartitionIsAnError(t *testing.T) {
	b := newFixture(t)
	_, err := New(b.cl, wire.Topic{Name: "missing"}, 0, 1<<20).Fetch(b.Ctx, 0)
	require.ErrorIs(t, err, kerr.UnknownTopicOrPartition)
	_, err = New(b.cl, b.topic, 9, 1<<20).Fetch(b.Ctx, 0)
	require.ErrorIs(t, err, kerr.UnknownTopicOrPartition)
	ended, cancel := context.WithCancel(b.Ctx)
	cancel()
	_, err = b.cursor().Fetch(ended, 0)
	require.ErrorIs(t, err, context.Canceled)
}

// answer makes edit build the response to the next fetch.
func (b *fixture) answer(edit func(req *kmsg.FetchRequest, resp *kmsg.FetchResponse)) {
	b.ControlKey(kmsg.Fetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		req := r.(*kmsg.FetchRequest)
		resp := req.ResponseKind().(*kmsg.FetchResponse)
		edit(req, resp)
		return resp, nil, true
	})
}

func TestAThrottledFetchIsNotAnEmptyLog(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")
	c := b.cursor()
	b.answer(func(_ *kmsg.FetchRequest, resp *kmsg.FetchResponse) { resp.ThrottleMillis = 1 })
	_, err := c.Fetch(b.Ctx, 0)
	require.ErrorIs(t, err, ErrThrottled)
	asked := b.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Metadata}, Err: kerr.LeaderNotAvailable})
	records, _ := b.read(c, 0)
	require.Equal(t, []string{"0:a"}, records, "nothing was skipped")
	require.Zero(t, asked.Hits(), "the leader is the same")
}

// A cluster that was upgraded may still use an old inter.broker.protocol.version.
func TestATopicThatHasNoIDIsReadByItsName(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")
	topic, brokers, err := wire.Describe(b.Ctx, b.cl, "state", 0)
	require.NoError(t, err)
	topic.TopicID = [16]byte{}
	b.ControlKey(kmsg.Metadata.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		b.KeepControl()
		resp := r.ResponseKind().(*kmsg.MetadataResponse)
		resp.Brokers, resp.Topics = brokers, append(resp.Topics, topic)
		return resp, nil, true
	})
	records, _ := b.read(New(b.client(), wire.Topic{Name: "state"}, 0, 1<<20), 0)
	require.Equal(t, []string{"0:a"}, records)
}

// redirect makes every leader redirect fetches to another replica, with the log's real bounds and no records.
// Request versions before KIP-392 are served normally.
func (b *fixture) redirect() (sent *atomic.Int32) {
	sent = new(atomic.Int32)
	b.ControlKey(kmsg.Fetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		b.KeepControl()
		req := r.(*kmsg.FetchRequest)
		if req.Version < 11 {
			return nil, nil, false
		}
		sent.Add(1)
		resp := req.ResponseKind().(*kmsg.FetchResponse)
		rt := kmsg.NewFetchResponseTopic()
		rt.Topic, rt.TopicID = req.Topics[0].Topic, req.Topics[0].TopicID
		rp := kmsg.NewFetchResponseTopicPartition()
		at := b.bounds()
		rp.HighWatermark, rp.LastStableOffset, rp.LogStartOffset = at.HighWatermark, at.LastStableOffset, at.LogStartOffset
		rp.PreferredReadReplica = (b.LeaderFor("state", 0) + 1) % 3
		rt.Partitions = append(rt.Partitions, rp)
		resp.Topics = append(resp.Topics, rt)
		return resp, nil, true
	})
	return sent
}

func TestLeaderIsReadDespiteAPreferredReadReplica(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")
	b.transaction(kgo.TryAbort, "x")  // 1, marker 2
	b.transaction(kgo.TryCommit, "b") // 3, marker 4
	sent := b.redirect()
	for name, c := range map[string]*Cursor{"one fetch": b.cursor(), "several fetches": New(b.cl, b.topic, 0, 1)} {
		t.Run(name, func(t *testing.T) {
			defer c.ReadAhead(b.Ctx)()
			records, end := b.read(c, 0)
			require.Equal(t, []string{"0:a", "3:b"}, records)
			require.EqualValues(t, 5, end)
		})
	}
	raw, err := b.cursor().Raw().Fetch(b.Ctx, 0)
	require.NoError(t, err)
	require.Len(t, raw.Records, 5)
	status, err := b.cursor().TxnStatus(b.Ctx, anyRecordAt(1))
	require.NoError(t, err)
	require.Equal(t, Aborted, status)
	require.Positive(t, sent.Load())
}

func TestOtherPartitionsInAResponseAreIgnored(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")
	for partitions, want := range map[[2]int32]string{{1, 0}: "", {1, 2}: "omits partition 0 of state"} {
		b.answer(func(req *kmsg.FetchRequest, resp *kmsg.FetchResponse) {
			rt := kmsg.NewFetchResponseTopic()
			rt.Topic, rt.TopicID = req.Topics[0].Topic, req.Topics[0].TopicID
			for _, id := range partitions {
				rp := kmsg.NewFetchResponseTopicPartition()
				rp.Partition, rp.HighWatermark = id, 100+int64(id)
				rt.Partitions = append(rt.Partitions, rp)
			}
			resp.Topics = append(resp.Topics, rt)
		})
		batch, err := b.cursor().Fetch(b.Ctx, 0)
		if want != "" {
			require.ErrorContains(t, err, want)
			continue
		}
		require.NoError(t, err)
		require.EqualValues(t, 100, batch.HighWatermark)
	}
}

// A response that reaches its size limit must still list the aborted transactions.
func TestAbortedRecordsAreFilteredAtAnyFetchSize(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")
	b.transaction(kgo.TryAbort, "x")
	for range 20 {
		b.write(b.cl, strings.Repeat("k", 100))
	}
	for size := int32(100); size < 4000; size += 100 {
		records, _ := b.read(New(b.cl, b.topic, 0, size), 0)
		require.Len(t, records, 21, "%d bytes", size)
	}
}

func TestResponseFitsBrokerMaxReadBytes(t *testing.T) {
	b := newFixture(t)
	cl := b.client(kgo.BrokerMaxReadBytes(20_000), kgo.FetchMaxBytes(20_000), kgo.ProducerBatchCompression(kgo.NoCompression()))
	for range 50 {
		b.write(cl, strings.Repeat("k", 1000))
	}
	records, _ := b.read(New(cl, b.topic, 0, 1<<20), 0)
	require.Len(t, records, 50)
}

// caesar is a custom codec that poses as gzip. It returns cached slices, which the cursor must not modify.
type caesar struct{ seen map[string][]byte }

func (caesar) Compress(dst *bytes.Buffer, src []byte, _ ...kgo.CompressFlag) ([]byte, kgo.CompressionCodecType) {
	for _, c := range src[:len(src)-1] { // a batch that does not shrink is sent as it is
		dst.WriteByte(c + 3)
	}
	return dst.Bytes(), kgo.CodecGzip
}

func (c caesar) Decompress(src []byte, codec kgo.CompressionCodecType) ([]byte, error) {
	if codec != kgo.CodecGzip {
		return src, nil
	}
	out := c.seen[string(src)]
	if out == nil {
		for _, b := range src {
			out = append(out, b-3)
		}
		out = append(out, 0) // a record's last byte: no headers
		c.seen[string(src)] = out
	}
	return out, nil
}

func TestCustomDecompressorIsUsed(t *testing.T) {
	b := newFixture(t)
	own := caesar{make(map[string][]byte)}
	cl := b.client(kgo.WithCompressor(own), kgo.WithDecompressor(own))
	b.write(cl, "a")
	b.write(cl, "b")
	_, err := b.cursor().Fetch(b.Ctx, 0)
	require.Error(t, err, "the default decompressor cannot read the batch")
	status, err := New(cl, b.topic, 0, 1<<20).TxnStatus(b.Ctx, anyRecordAt(1))
	require.NoError(t, err)
	require.Equal(t, Committed, status)
	for name, c := range map[string]*Cursor{"fresh": New(cl, b.topic, 0, 1), "reused": New(cl, b.topic, 0, 1).Reuse(), "raw": New(cl, b.topic, 0, 1).Raw()} {
		for range 3 {
			for position, want := range []string{"value of a", "value of b"} {
				batch, err := c.Fetch(b.Ctx, int64(position))
				require.NoError(t, err, name)
				require.Equal(t, want, string(batch.Records[0].Value), name)
				batch.Release()
			}
		}
		if c.buffers != nil {
			require.Empty(t, c.buffers.free.bytes)
		}
	}
}

func TestTheBrokersErrorsAreReturned(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")
	c := b.cursor()
	for _, code := range []*kerr.Error{kerr.FetchSessionTopicIDError, kerr.UnknownTopicID, kerr.UnknownServerError} {
		b.answer(func(_ *kmsg.FetchRequest, resp *kmsg.FetchResponse) { resp.ErrorCode = code.Code })
		_, err := c.Fetch(b.Ctx, 0)
		require.ErrorIs(t, err, code)
	}
	for _, code := range []*kerr.Error{kerr.NotLeaderForPartition, kerr.FencedLeaderEpoch, kerr.TopicAuthorizationFailed, kerr.KafkaStorageError, kerr.OffsetOutOfRange} {
		f := b.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Fetch}, Topic: "state", Err: code})
		_, err := c.Fetch(b.Ctx, 0)
		require.ErrorIs(t, err, code)
		require.Equal(t, 1, f.Hits())
	}
	records, _ := b.read(c, 0)
	require.Equal(t, []string{"0:a"}, records)
}

func TestFetchRequestIsReadCommittedAndDoesNotWait(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")
	var got kmsg.FetchRequest
	var node int32
	b.ControlKey(kmsg.Fetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		got, node = *r.(*kmsg.FetchRequest), b.CurrentNode()
		return nil, nil, false
	})
	_, err := New(b.cl, b.topic, 0, 12345).Fetch(b.Ctx, 1)
	require.NoError(t, err)
	require.EqualValues(t, 1, got.IsolationLevel)
	require.Zero(t, got.MaxWaitMillis)
	require.Greater(t, got.MaxBytes, int32(12345), "the partition's limit is the one that counts")
	require.Equal(t, b.topic.ID, got.Topics[0].TopicID)
	require.EqualValues(t, 12345, got.Topics[0].Partitions[0].PartitionMaxBytes)
	require.EqualValues(t, 1, got.Topics[0].Partitions[0].FetchOffset)
	require.EqualValues(t, -1, got.SessionEpoch, "no session is kept in the broker")
	require.Equal(t, b.LeaderFor("state", 0), node)
}

func TestEveryCodecIsRead(t *testing.T) {
	for name, codec := range map[string]kgo.CompressionCodec{
		"none": kgo.NoCompression(), "gzip": kgo.GzipCompression(), "snappy": kgo.SnappyCompression(),
		"lz4": kgo.Lz4Compression(), "zstd": kgo.ZstdCompression(),
	} {
		t.Run(name, func(t *testing.T) {
			b := newFixture(t)
			cl := b.client(kgo.ProducerBatchCompression(codec))
			value := bytes.Repeat([]byte("snapshot "), 3000)
			require.NoError(t, cl.ProduceSync(b.Ctx, &kgo.Record{Key: []byte("a"), Value: value}, &kgo.Record{Key: []byte("b"), Value: value}).FirstErr())
			batch, err := b.cursor().Fetch(b.Ctx, 0)
			require.NoError(t, err)
			require.Len(t, batch.Records, 2)
			require.EqualValues(t, 2, batch.Next)
			for _, r := range batch.Records {
				require.Equal(t, value, r.Value)
			}
			if name == "none" {
				require.Greater(t, batch.Bytes, 2*len(value))
			} else {
				require.Less(t, batch.Bytes, len(value), "bytes are counted before decompression")
			}
		})
	}
}

func TestASmallFetchReadsTheLogInPieces(t *testing.T) {
	b := newFixture(t)
	var want []string
	for i := range 20 {
		k := strings.Repeat("k", 300) + fmt.Sprint(i)
		want = append(want, fmt.Sprintf("%d:%s", i, k))
		b.write(b.cl, k)
	}
	small := New(b.cl, b.topic, 0, 1000)
	first, err := small.Fetch(b.Ctx, 0)
	require.NoError(t, err)
	require.Less(t, len(first.Records), 20)
	records, end := b.read(small, 0)
	require.Equal(t, want, records)
	require.EqualValues(t, 20, end)

	tiny := New(b.cl, b.topic, 0, 1)
	records, _ = b.read(tiny, 0)
	require.Equal(t, want, records, "a batch larger than the fetch is still returned whole")
}

func anyRecordAt(offset int64) *kgo.Record {
	return &kgo.Record{Topic: "state", Offset: offset, ProducerID: AnyProducer}
}

func TestTxnStatus(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "plain")                      // 0
	b.transaction(kgo.TryCommit, "a", "b")      // 1, 2, marker 3
	b.transaction(kgo.TryAbort, "c", "d")       // 4, 5, marker 6
	b.write(b.cl, "a")                          // 7
	end := b.open("e")                          // 8
	b.write(b.cl, "behind an open transaction") // 9
	statuses := func() (all []TxnStatus) {
		for offset := range int64(10) {
			status, err := New(b.cl, wire.Topic{Name: b.topic.Name}, 0, 1<<20).TxnStatus(b.Ctx, anyRecordAt(offset)) // without a topic ID
			require.NoError(t, err)
			all = append(all, status)
		}
		return all
	}
	require.Equal(t, []TxnStatus{Committed, Committed, Committed, Gone, Aborted, Aborted, Gone, Committed, Open, Open}, statuses(), "a marker's offset is Gone")
	end(kgo.TryAbort)
	require.Equal(t, []TxnStatus{Committed, Committed, Committed, Gone, Aborted, Aborted, Gone, Committed, Aborted, Committed}, statuses())
	b.Compact()
	require.Equal(t, Gone, statuses()[1], "a newer record of its key has replaced it")
	_, err := b.cursor().TxnStatus(b.Ctx, anyRecordAt(1000))
	require.ErrorIs(t, err, kerr.OffsetOutOfRange)
}

// ReadAhead changes only when requests are sent.
func TestReadingAheadReadsTheSame(t *testing.T) {
	b := newFixture(t)
	for i := range 30 {
		b.transaction(kgo.TransactionEndTry(i%3 != 0), fmt.Sprint("x", i), fmt.Sprint("y", i))
	}
	want, end := b.read(New(b.cl, b.topic, 0, 200), 0)
	c := New(b.cl, b.topic, 0, 200)
	defer c.ReadAhead(b.Ctx)()
	got, gotEnd := b.read(c, 0)
	require.Equal(t, want, got)
	require.Equal(t, end, gotEnd)
	// Fetch at a position other than the prefetched one.
	first, err := c.Fetch(b.Ctx, 0)
	require.NoError(t, err)
	again, err := c.Fetch(b.Ctx, 0)
	require.NoError(t, err)
	require.Equal(t, first.Next, again.Next)
	// A failed prefetch is retried.
	_, err = c.Fetch(b.Ctx, 0)
	require.NoError(t, err)
	require.NoError(t, b.MoveTopicPartition("state", 0, (b.LeaderFor("state", 0)+1)%3))
	got, gotEnd = nil, 0
	for position := first.Next; ; {
		batch, err := c.Fetch(b.Ctx, position)
		if err != nil {
			require.True(t, kerr.IsRetriable(err), "%v", err)
			continue
		}
		if batch.Empty {
			gotEnd = position
			break
		}
		for _, r := range batch.Records {
			got = append(got, fmt.Sprintf("%d:%s", r.Offset, r.Key))
		}
		position = batch.Next
	}
	require.Equal(t, end, gotEnd)
	require.Equal(t, want[len(want)-len(got):], got)
}

// stop also waits for abandoned prefetches.
func TestNoRequestIsInFlightAfterReadAheadStops(t *testing.T) {
	b := newFixture(t)
	for range 5 {
		b.write(b.cl, strings.Repeat("k", 300))
	}
	c := New(b.cl, b.topic, 0, 1)
	stop := c.ReadAhead(b.Ctx)
	answer := make(chan struct{})
	b.ControlKey(kmsg.Fetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		b.KeepControl()
		if r.(*kmsg.FetchRequest).Topics[0].Partitions[0].FetchOffset > 0 {
			b.SleepControl(func() { <-answer })
		}
		return nil, nil, false
	})
	defer close(answer)
	first, err := c.Fetch(b.Ctx, 0)
	require.NoError(t, err)
	dropped := c.prefetched
	ended, cancel := context.WithCancel(b.Ctx)
	cancel()
	_, err = c.Fetch(ended, first.Next)
	require.ErrorIs(t, err, context.Canceled)
	stop()
	select {
	case <-dropped.done:
	default:
		t.Fatal("a request is still in flight")
	}
}

// lastOffset is only an estimate, but it must ignore incomplete batches.
func FuzzLastOffset(f *testing.F) {
	f.Add([]byte{})
	f.Add(make([]byte, 61))
	f.Fuzz(func(t *testing.T, in []byte) {
		require.GreaterOrEqual(t, lastOffset(in[:min(len(in), 60)]), int64(-1), "less than a header")
		_ = lastOffset(in)
	})
}

func TestADamagedBatchIsAnErrorAndNoProgress(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a", "b")
	c := b.cursor()
	raw := kmsg.NewPtrFetchRequest()
	raw.MinBytes, raw.MaxBytes, raw.SessionEpoch = 1, 1<<20, -1
	rt := kmsg.NewFetchRequestTopic()
	rt.Topic, rt.TopicID = b.topic.Name, b.topic.ID
	rp := kmsg.NewFetchRequestTopicPartition()
	rp.PartitionMaxBytes = 1 << 20
	rt.Partitions = append(rt.Partitions, rp)
	raw.Topics = append(raw.Topics, rt)
	resp, err := b.cl.Broker(int(b.LeaderFor("state", 0))).Request(b.Ctx, raw)
	require.NoError(t, err)
	whole := resp.(*kmsg.FetchResponse).Topics[0].Partitions[0].RecordBatches
	require.NotEmpty(t, whole)

	answer := func(damage func([]byte) []byte) {
		b.answer(func(req *kmsg.FetchRequest, resp *kmsg.FetchResponse) {
			rt := kmsg.NewFetchResponseTopic()
			rt.Topic, rt.TopicID = req.Topics[0].Topic, req.Topics[0].TopicID
			rp := kmsg.NewFetchResponseTopicPartition()
			rp.HighWatermark, rp.LastStableOffset, rp.LogStartOffset = 2, 2, 0
			rp.RecordBatches = damage(bytes.Clone(whole))
			rt.Partitions = append(rt.Partitions, rp)
			resp.Topics = append(resp.Topics, rt)
		})
	}
	noChecksum := func(raw []byte) []byte { raw[17] ^= 1; return raw }
	for name, damage := range map[string]func([]byte) []byte{
		"a flipped bit in the records": func(raw []byte) []byte { raw[len(raw)-1] ^= 1; return raw },
		"an unknown magic":             func(raw []byte) []byte { raw[16] = 9; return raw },
		"another checksum":             noChecksum,
	} {
		t.Run(name, func(t *testing.T) {
			answer(damage)
			_, err := c.Fetch(b.Ctx, 0)
			require.ErrorContains(t, err, "after offset 0")
			require.False(t, errors.Is(err, ErrThrottled))
			records, _ := b.read(c, 0)
			require.Equal(t, []string{"0:a", "1:b"}, records)
		})
	}
	answer(noChecksum)
	batch, err := New(b.client(kgo.DisableFetchCRCValidation()), b.topic, 0, 1<<20).Fetch(b.Ctx, 0)
	require.NoError(t, err, "CRC validation is disabled")
	require.Len(t, batch.Records, 2)
}

func TestRawCursorReturnsUncommittedRecordsAndMarkers(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")                // 0
	b.transaction(kgo.TryCommit, "c") // 1, marker 2
	b.transaction(kgo.TryAbort, "x")  // 3, marker 4
	b.open("o")                       // 5
	batch, err := New(b.cl, b.topic, 0, 1<<20).Raw().Fetch(b.Ctx, 0)
	require.NoError(t, err)
	var got []string
	for _, r := range batch.Records {
		if r.Attrs.IsControl() {
			got = append(got, fmt.Sprintf("%d:marker", r.Offset))
		} else {
			got = append(got, fmt.Sprintf("%d:%s", r.Offset, r.Key))
		}
	}
	require.Equal(t, []string{"0:a", "1:c", "2:marker", "3:x", "4:marker", "5:o"}, got)
	require.EqualValues(t, 6, batch.Next)
}

// flakyDecompressor fails to decompress a large batch once.
type flakyDecompressor struct {
	kgo.Decompressor
	failed atomic.Bool
}

func (d *flakyDecompressor) Decompress(src []byte, codec kgo.CompressionCodecType) ([]byte, error) {
	if len(src) > 50<<10 && d.failed.CompareAndSwap(false, true) {
		return nil, errors.New("not now")
	}
	return d.Decompressor.Decompress(src, codec)
}

// If a batch other than the first fails to decompress, kgo treats it as truncated. Later batches are in the same
// response.
func TestBatchThatFailsToDecompressIsNotSkipped(t *testing.T) {
	b := newFixture(t)
	cl := b.client(kgo.ProducerBatchCompression(kgo.GzipCompression()))
	large := make([]byte, 200<<10) // half of it shrinks, so that it is sent compressed
	_, _ = rand.NewChaCha8([32]byte{1}).Read(large[:100<<10])
	for _, r := range []*kgo.Record{{Key: []byte("a"), Value: []byte{1}}, {Key: []byte("b"), Value: large}, {Key: []byte("c"), Value: []byte{1}}} {
		require.NoError(t, cl.ProduceSync(b.Ctx, r).FirstErr())
	}
	c := New(b.client(kgo.WithDecompressor(&flakyDecompressor{Decompressor: kgo.DefaultDecompressor()})), b.topic, 0, 1<<20)
	_, err := c.Fetch(b.Ctx, 0)
	require.ErrorContains(t, err, "offset 1: unable to decompress batch: not now")
	require.NotContains(t, err.Error(), "SetOffsets")

	retried, err := c.Fetch(b.Ctx, 0)
	require.NoError(t, err)
	require.Equal(t, "a", string(retried.Records[0].Key))
	require.Equal(t, "b", string(retried.Records[1].Key))
}

// writeRandomLog writes plain batches and transactions. It returns the committed offsets and the log end.
func (b *fixture) writeRandomLog(rng *rand.Rand) (committed []int64, end int64) {
	for i := range 12 {
		var keys []string
		var offsets []int64
		for j := range 1 + rng.IntN(3) {
			keys, offsets, end = append(keys, fmt.Sprint(i, ".", j)), append(offsets, end), end+1
		}
		switch rng.IntN(3) {
		case 0:
			b.write(b.cl, keys...)
			committed = append(committed, offsets...)
		case 1:
			b.transaction(kgo.TryCommit, keys...)
			committed, end = append(committed, offsets...), end+1
		case 2:
			b.transaction(kgo.TryAbort, keys...)
			end++
		}
	}
	return committed, end
}

// A caller that retries gets each record of the range once, in order.
func TestReadMatchesModel(t *testing.T) {
	for seed := range faketest.Seeds(2) {
		rng := rand.New(rand.NewPCG(seed, 0))
		b := newFixture(t)
		committed, end := b.writeRandomLog(rng)
		for range 30 {
			from, to, raw := rng.Int64N(end+1), rng.Int64N(end+1), rng.IntN(2) == 0
			c := New(b.cl, b.topic, 0, 1+rng.Int32N(400))
			if raw {
				c.Raw()
			}
			var want, got []int64
			for offset := from; offset < to; offset++ {
				if raw || slices.Contains(committed, offset) {
					want = append(want, offset)
				}
			}
			position, faults := from, 0
			retry := Retry{If: func(err error) bool {
				faults--
				return errors.Is(err, kerr.KafkaStorageError)
			}}
			err := c.Read(b.Ctx, from, to, retry, func(batch Batch) bool {
				require.Less(t, position, to, "seed %d: fetched after the end of the range", seed)
				require.Greater(t, batch.Next, position, "seed %d", seed)
				position = batch.Next
				for _, r := range batch.Records {
					if r.Offset < to {
						got = append(got, r.Offset)
					}
				}
				if position < to && rng.IntN(3) == 0 {
					b.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Fetch}, Topic: "state", Err: kerr.KafkaStorageError})
					faults++
				}
				return true
			})
			require.NoError(t, err, "seed %d", seed)
			require.Equal(t, want, got, "seed %d, offsets %d to %d, raw %t", seed, from, to, raw)
			require.GreaterOrEqual(t, position, to, "seed %d", seed)
			require.Zero(t, faults, "seed %d: each failed fetch yields one error", seed)
		}
	}
}

func TestReadReportsNoProgressAtAnOpenTransaction(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")
	end := b.open("b")
	var got []string
	retry := Retry{If: func(err error) bool {
		require.ErrorIs(t, err, ErrNoProgress)
		require.NotContains(t, got, "no progress")
		got = append(got, "no progress")
		end(kgo.TryCommit)
		return true
	}}
	require.NoError(t, b.cursor().Read(b.Ctx, 0, 2, retry, EachRecord(func(r *kgo.Record) bool {
		got = append(got, string(r.Key))
		return true
	})))
	require.Equal(t, []string{"a", "no progress", "b"}, got)
}

func TestReadEndsWithTheContextDuringAPause(t *testing.T) {
	b := newFixture(t)
	b.open("a")
	ctx, cancel := context.WithCancelCause(b.Ctx)
	cause := errors.New("the caller has given up")
	retry := Retry{Pause: time.Hour, If: func(error) bool {
		cancel(cause)
		return true
	}}

	err := b.cursor().Read(ctx, 0, 1, retry, func(Batch) bool { return true })
	require.ErrorIs(t, err, cause)
	require.ErrorIs(t, err, ErrNoProgress)
}

func TestReadSkipsACompactedTailButScanFails(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a", "b")
	b.answerEmpty(9, func(offset int64) bool { return offset >= 2 })
	var positions []int64
	require.NoError(t, b.cursor().Read(b.Ctx, 0, 9, Retry{}, func(batch Batch) bool {
		positions = append(positions, batch.Next)
		return true
	}))
	require.Equal(t, []int64{2, 9}, positions)

	b.ControlKey(kmsg.ListOffsets.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		resp := r.ResponseKind().(*kmsg.ListOffsetsResponse)
		resp.Topics = []kmsg.ListOffsetsResponseTopic{{Topic: "state", Partitions: []kmsg.ListOffsetsResponseTopicPartition{{Offset: 9}}}}
		return resp, nil, true
	})
	err := Scan(b.Ctx, b.cl, "state", 0, 0, func(*kgo.Record) bool { return true })
	require.ErrorContains(t, err, "no records at offset 2, below the high watermark 9")
}

func TestFindMarkerReadsPastOtherOpenTransactions(t *testing.T) {
	b := newFixture(t)
	b.open("open")                    // 0
	b.transaction(kgo.TryCommit, "a") // 1, marker 2
	b.transaction(kgo.TryAbort, "b")  // 3, marker 4
	for offset, want := range map[int64][2]bool{0: {false, false}, 1: {true, true}, 3: {true, false}} {
		found, committed, err := FindMarker(b.Ctx, b.cl, anyRecordAt(offset))
		require.NoError(t, err)
		require.Equal(t, want, [2]bool{found, committed}, "offset %d", offset)
	}
}
