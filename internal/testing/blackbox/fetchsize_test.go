package blackbox

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// fetchCounter counts the fetch responses that carry records, and their bytes.
type fetchCounter struct{ responses, bytes atomic.Int64 }

func (c *fetchCounter) OnBrokerRead(_ kgo.BrokerMetadata, key int16, bytes int, _, _ time.Duration, _ error) {
	if key == int16(kmsg.Fetch) && bytes > 100<<10 {
		c.responses.Add(1)
		c.bytes.Add(int64(bytes))
	}
}

// readBacklog has a slow handler read a backlog of one partition. It returns the fetches, and the bytes
// of the largest poll.
func readBacklog(t *testing.T, mebibytes int, opts ...kgo.Opt) (fetches *fetchCounter, largestPoll int) {
	fetches = new(fetchCounter)
	synctest.Test(t, func(t *testing.T) {
		backend, _ := kit.Virtual(t)
		w := kit.NewEnv(t, backend, 1)
		value := make([]byte, 255<<10)
		producer := w.Client(kgo.ProducerBatchCompression(kgo.NoCompression()))
		for range 4 * mebibytes {
			require.NoError(t, producer.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Value: value}).FirstErr())
		}
		done := make(chan struct{})
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			for next := int64(0); ; time.Sleep(time.Millisecond) {
				records, err := p.Poll(ctx)
				if err != nil {
					return err
				}
				largestPoll = max(largestPoll, len(records)*len(value))
				for _, r := range records {
					if r.Offset != next {
						t.Errorf("polled offset %d, want %d", r.Offset, next)
					}
					if next++; next == int64(4*mebibytes) {
						close(done)
					}
				}
			}
		}, append(opts, kgo.WithHooks(fetches)))
		kit.Await(t, done)
		require.NoError(t, m.Stop())
	})
	return fetches, largestPoll
}

func TestABacklogIsFetchedOnceAndInFewRoundTrips(t *testing.T) {
	const mebibytes = 64
	fetches, largestPoll := readBacklog(t, mebibytes)
	require.LessOrEqual(t, fetches.responses.Load(), int64(4+mebibytes/8))
	require.LessOrEqual(t, fetches.bytes.Load(), int64((mebibytes+2)<<20), "a pause discards nothing")
	require.LessOrEqual(t, largestPoll, 3<<20/2, "polls do not grow with the fetches")
}

func TestAnExplicitFetchSizeIsKept(t *testing.T) {
	fetches, _ := readBacklog(t, 8, kgo.FetchMaxPartitionBytes(1<<20))
	require.GreaterOrEqual(t, fetches.responses.Load(), int64(8))

	_, largestPoll := readBacklog(t, 8, kgo.FetchMaxPartitionBytes(4<<20))
	require.Greater(t, largestPoll, 3<<20)
}
