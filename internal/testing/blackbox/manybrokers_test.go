package blackbox

import (
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// These tests count round trips in virtual time, where only the network takes time. kfake's coordinator is
// never busy, so the order of requests that a real one needs is tested in internal/kafka/producer.

const wideRoundTrip = 10 * time.Millisecond

// wideCluster is a cluster whose partitions are spread evenly over its brokers.
type wideCluster struct {
	*kit.Env
	cluster *kfake.Cluster
	brokers int
}

func newWideCluster(t *testing.T, brokers, transactionVersion int, partitions int32) wideCluster {
	b, c := kit.VirtualBrokers(t, brokers)
	b.TransactionVersion = transactionVersion
	if transactionVersion < 2 {
		b.LowerTransactionVersion(t, transactionVersion)
	}
	w := wideCluster{kit.NewEnv(t, b, partitions), c, brokers}
	w.spread(w.State, partitions)
	return w
}

func (w wideCluster) spread(topic string, partitions int32) {
	for p := range partitions {
		require.NoError(w, w.cluster.MoveTopicPartition(topic, p, p%int32(w.brokers)))
	}
}

// distant returns the option that puts a client one wideRoundTrip away from the brokers.
func (w wideCluster) distant() kgo.Opt { return w.Distant(wideRoundTrip) }

func TestRoundTripsDoNotGrowWithBrokers(t *testing.T) {
	tier.Long(t)
	sizes := []int{1, 2, 6, 24}
	if testing.Short() {
		sizes = sizes[:2]
	}
	for version := range 3 {
		for _, brokers := range sizes {
			for _, sharing := range []persistence.Sharing{persistence.ShareNever, persistence.ShareAlways} {
				t.Run(fmt.Sprintf("version %d/%d brokers/%v", version, brokers, sharing), func(t *testing.T) {
					t.Parallel()
					faketest.Bubble(t, func(t *testing.T) { countTransactionRoundTrips(t, version, brokers, sharing) })
				})
			}
		}
	}
}

func countTransactionRoundTrips(t *testing.T, version, brokers int, sharing persistence.Sharing) {
	const outputPartitions, batchBytes = 24, 2048
	want := 3 // TxnOffsetCommit, Produce, EndTxn
	if version < 2 {
		want += 2 // AddOffsetsToTxn, AddPartitionsToTxn
	} else if brokers > 1 {
		want++ // AddPartitionsToTxn
	}
	if version == 2 && sharing == persistence.ShareNever {
		want-- // the request after TxnOffsetCommit does not wait for its response
	}
	w := newWideCluster(t, brokers, version, 1)
	out := w.Input + "-out"
	w.CreateTopic(out, outputPartitions, nil)
	w.spread(out, outputPartitions)
	var shared bool // of the last transaction; read after its response
	w.cluster.ControlKey(kmsg.EndTxn.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		shared = strings.Contains(r.(*kmsg.EndTxnRequest).TransactionalID, "-shared-")
		return nil, nil, false
	})
	o := w.StartKafka(false, []kgo.Opt{w.distant(), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchMaxBytes(batchBytes)},
		persistence.SharedTransactions(sharing), persistence.CommitInterval(time.Hour)).Own()

	apply := func(recordsPerPartition, bytes int) time.Duration {
		var b persistence.Batch
		for range recordsPerPartition {
			b.Snapshots = append(b.Snapshots, persistence.Snapshot{Key: []byte("k"), Value: make([]byte, bytes), SourceOffset: -1})
			for p := range int32(outputPartitions) {
				b.Outputs = append(b.Outputs, &kgo.Record{Topic: out, Partition: p, Value: make([]byte, bytes)})
			}
		}
		start := time.Now()
		require.NoError(t, o.Apply(w.Ctx, b))
		return time.Since(start)
	}
	for range 5 { // connect, start the shared producer, and check for hanging transactions
		apply(1, 10)
	}
	for range 2 {
		require.Equal(t, want, int(apply(1, 10).Round(wideRoundTrip)/wideRoundTrip), "one batch per partition")
		require.Equal(t, want, int(apply(4, batchBytes/2).Round(wideRoundTrip)/wideRoundTrip), "four batches per partition")
		require.Equal(t, sharing == persistence.ShareAlways, shared)
	}
}

// Each writer waits for its write. A plain producer would complete one write per writer and round trip.
// The limits lie between the usual results, about 0.31 and 0.23, and the 0.12 of partitions that take turns.
func TestManyWritersShareTransactionsAcrossBrokers(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs a thousand writers")
	}
	const partitions, writersPerPartition, roundTrips = 200, 5, 40
	for brokers, want := range map[int]float64{1: 0.24, 6: 0.18} {
		t.Run(fmt.Sprint(brokers, " brokers"), func(t *testing.T) {
			t.Parallel()
			faketest.Bubble(t, func(t *testing.T) {
				w := newWideCluster(t, brokers, 2, partitions)
				owners := w.StartKafka(false, []kgo.Opt{w.distant()}, persistence.Logger(slog.New(slog.DiscardHandler))).OwnAll(partitions)
				var written atomic.Int64
				var stop atomic.Bool
				var writers sync.WaitGroup
				for _, o := range owners {
					for range writersPerPartition {
						writers.Go(func() {
							for !stop.Load() {
								if err := o.Write(w.Ctx, value("v")); err != nil {
									t.Error(err)
									return
								}
								written.Add(1)
							}
						})
					}
				}
				time.Sleep(roundTrips * wideRoundTrip)
				before := written.Load()
				time.Sleep(roundTrips * wideRoundTrip)
				ratio := float64(written.Load()-before) / (partitions * writersPerPartition * roundTrips)
				stop.Store(true)
				writers.Wait()
				t.Logf("%.3f writes per writer and round trip", ratio)
				require.GreaterOrEqual(t, ratio, want)
			})
		})
	}
}
