package cursor

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// answerEmpty answers the matching fetches with no batches and a log that ends at end.
func (b *fixture) answerEmpty(end int64, match func(offset int64) bool) {
	b.ControlKey(kmsg.Fetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		b.KeepControl()
		if r := r.(*kmsg.FetchRequest); !match(r.Topics[0].Partitions[0].FetchOffset) {
			return nil, nil, false
		}
		resp := r.ResponseKind().(*kmsg.FetchResponse)
		resp.Topics = []kmsg.FetchResponseTopic{{TopicID: b.topic.ID, Partitions: []kmsg.FetchResponseTopicPartition{
			{HighWatermark: end, LastStableOffset: end, PreferredReadReplica: -1},
		}}}
		return resp, nil, true
	})
}

func TestEmptyResponsesSkipOffsetsOnlyWithProof(t *testing.T) {
	denied := &kmsg.DescribeLogDirsResponse{ErrorCode: kerr.ClusterAuthorizationFailed.Code}
	offloaded := &kmsg.DescribeLogDirsResponse{Dirs: []kmsg.DescribeLogDirsResponseDir{{Topics: []kmsg.DescribeLogDirsResponseDirTopic{
		{Topic: "state", Partitions: []kmsg.DescribeLogDirsResponseDirTopicPartition{{Size: 0}}},
	}}}}
	for name, c := range map[string]struct {
		from, end int64 // of the empty responses; the log has offsets 0 and 1
		dirs      *kmsg.DescribeLogDirsResponse
		err       string
	}{
		"compacted tail":              {from: 2, end: 9},
		"compacted tail, size denied": {from: 2, end: 9, dirs: denied, err: "Describe ACL"},
		"unreadable log":              {from: 0, end: 2, err: "bytes were read"},
		"unreadable tail":             {from: 1, end: 2, err: "more records"},
		"unreadable tiered log":       {from: 0, end: 2, dirs: offloaded, err: "more records"},
	} {
		t.Run(name, func(t *testing.T) {
			b := newFixture(t)
			b.write(b.cl, "a")
			b.write(b.cl, "b")
			b.answerEmpty(c.end, func(offset int64) bool { return offset >= c.from })
			if c.dirs != nil {
				b.ControlKey(kmsg.DescribeLogDirs.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
					b.KeepControl()
					resp := *c.dirs
					resp.Version = r.GetVersion()
					return &resp, nil, true
				})
			}
			for _, cur := range []*Cursor{b.cursor(), b.cursor().Raw()} {
				batch, err := cur.Fetch(b.Ctx, c.from)
				status, statusErr := cur.TxnStatus(b.Ctx, anyRecordAt(c.from))
				if c.err == "" {
					require.NoError(t, err)
					require.Equal(t, c.end, batch.Next)
					require.Equal(t, Gone, status)
					continue
				}
				require.ErrorIs(t, err, ErrEmptyResponse)
				require.ErrorContains(t, err, c.err)
				require.ErrorIs(t, statusErr, ErrEmptyResponse)
			}
		})
	}
}

func TestAGapBeforeAnOpenTransactionIsSkipped(t *testing.T) {
	b := newFixture(t)
	b.write(b.cl, "a")
	b.transaction(kgo.TryAbort, "aborted")
	b.open("open")
	b.Compact()
	batch, err := b.cursor().Fetch(b.Ctx, 1)
	require.NoError(t, err)
	require.True(t, batch.Empty)
	require.EqualValues(t, 3, batch.Next)
}

func TestABatchIsNotEmptyIfRecordsFollowTheSkippedGap(t *testing.T) {
	b := newFixture(t)
	for _, key := range []string{"a", "b", "b", "c"} {
		b.write(b.cl, key)
	}
	b.Compact()
	fetches := 0
	b.answerEmpty(4, func(int64) bool { fetches++; return fetches == 1 })
	batch, err := b.cursor().Fetch(b.Ctx, 1)
	require.NoError(t, err)
	require.EqualValues(t, 2, batch.Next)
	require.False(t, batch.Empty)
}
