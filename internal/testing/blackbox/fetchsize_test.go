package blackbox

import (
	"context"
	"crypto/rand"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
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
	tier.Long(t)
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

// decodedCounter counts the records that kgo has decoded.
type decodedCounter struct{ atomic.Int64 }

func (c *decodedCounter) OnFetchBatchRead(_ kgo.BrokerMetadata, _ string, _ int32, m kgo.FetchBatchMetrics) {
	c.Add(int64(m.NumRecords))
}

// Large records raise the fetch size. The same number of bytes then holds compressed records that need
// 40 times as much memory.
func TestAFetchThatWasSizedForLargeRecordsIsDecodedOnlyInPart(t *testing.T) {
	const large, small, smallBytes = 16, 16_000, 16 << 10
	if testing.Short() {
		t.Skip("compresses 250 MiB")
	}
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		backend, _ := kit.Virtual(t)
		w := kit.NewEnv(t, backend, 1)
		producer := w.Client(kgo.ProducerBatchCompression(kgo.GzipCompression().WithLevel(1)))
		produce := func(n, size, randomBytes int) {
			records := make([]*kgo.Record, n)
			for i := range records {
				records[i] = &kgo.Record{Topic: w.Input, Value: make([]byte, size)}
				_, _ = rand.Read(records[i].Value[:randomBytes])
			}
			require.NoError(t, producer.ProduceSync(w.Ctx, records...).FirstErr())
		}
		produce(large, 600<<10, 600<<10)
		produce(small, smallBytes, smallBytes/40)

		var decoded decodedCounter
		var next atomic.Int64
		resume := make(chan struct{})
		w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			for {
				records, err := p.Poll(ctx)
				if err != nil {
					return err
				}
				if len(records[0].Value) == smallBytes {
					<-resume
				}
				for _, r := range records {
					if want := next.Add(1) - 1; r.Offset != want {
						t.Errorf("polled offset %d, want %d", r.Offset, want)
					}
				}
			}
		}, []kgo.Opt{kgo.WithHooks(&decoded)})
		time.Sleep(10 * time.Second)
		memory := (decoded.Load() - large) * smallBytes
		close(resume)
		require.Less(t, memory, int64(160<<20), "the backlog takes 250 MiB")
		w.Eventually("every record is polled", func() bool { return next.Load() == large+small })
	})
}
