package blackbox

import (
	"cmp"
	"context"
	"runtime"
	"sync/atomic"
	"testing"
	"time"
	"weak"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// A recovery's fetch size stays within its share of RecoveryMaxBytes.
func TestARecoveryFetchesAtMostItsShareOfRecoveryMaxBytes(t *testing.T) {
	w, c := realTimeEnv(t, 1)
	w.PutLarge(4)
	var most atomic.Int32
	c.ControlKey(kmsg.Fetch.Int16(), func(kreq kmsg.Request) (kmsg.Response, error, bool) {
		c.KeepControl()
		req := kreq.(*kmsg.FetchRequest)
		for _, rt := range req.Topics {
			if rt.TopicID == c.TopicInfo(w.State).TopicID || rt.Topic == w.State {
				most.Store(max(most.Load(), rt.Partitions[0].PartitionMaxBytes))
			}
		}
		return nil, nil, false
	})
	m := w.Start(false, persistence.RecoveryMaxBytes(3<<20), persistence.RecoveryConcurrency(2))
	require.Len(w, m.Own().State, 4, "batches larger than the share are still read")
	require.EqualValues(w, 1<<20, most.Load(), "the fetch size of the only recovery")
	require.NoError(w, m.Stop())
}

func TestARetainedSnapshotDoesNotRetainItsFetchResponse(t *testing.T) {
	w, _ := realTimeEnv(t, 1)
	plain := w.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ProducerLinger(10*time.Millisecond))
	require.NoError(w, plain.ProduceSync(w.Ctx,
		&kgo.Record{Topic: w.State, Key: []byte("small"), Value: []byte("1")},
		&kgo.Record{Topic: w.State, Key: []byte("large"), Value: make([]byte, 500_000)}).FirstErr())
	require.Len(w, w.Read(w.State, 0), 2)

	var small []byte
	var large weak.Pointer[byte]
	m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
		_, err := p.Recover(ctx, func(s persistence.Snapshot) error {
			if string(s.Key) == "small" {
				small = s.Value
			} else {
				large = weak.Make(&s.Value[0])
			}
			return nil
		}, func() {})
		return cmp.Or(err, kit.ErrDone)
	}, nil)
	require.ErrorIs(w, m.Wait(), kit.ErrDone)
	runtime.GC()
	require.Nil(w, large.Value())
	require.Equal(w, "1", string(small))
}
