package blackbox

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// virtualEnv returns an Env with one partition and the output topic "out". It must be called in a synctest
// bubble.
func virtualEnv(t *testing.T) (*kit.Env, *kfake.Cluster) { return kafka4.env(t) }

// env is like virtualEnv, for brokers that use the protocol.
func (p transactionProtocol) env(t *testing.T) (*kit.Env, *kfake.Cluster) {
	backend, cluster := p.cluster(t)
	w := kit.NewEnv(t, backend, 1)
	w.Ctx = t.Context()
	w.CreateTopic("out", 1, nil)
	return w, cluster
}

// quietOptions makes a member send few requests, so that minutes of virtual time are cheap.
func quietOptions(serverSide bool, more ...kgo.Opt) []kgo.Opt {
	if serverSide {
		more = append(more, kgo.ServerSideBalancer())
	}
	return append(more, kgo.HeartbeatInterval(3*time.Second), kgo.FetchMaxWait(5*time.Second), kgo.FetchMinBytes(2))
}

// outageConn fails like a connection to a stopped broker while down is set.
type outageConn struct {
	net.Conn
	down *atomic.Bool
}

func (c outageConn) Write(b []byte) (int, error) {
	if c.down.Load() {
		return 0, net.ErrClosed
	}
	return c.Conn.Write(b)
}

// Each outage begins at a random request of a takeover or a commit.
func TestFlowSurvivesRandomOutages(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	triggers := []kmsg.Key{kmsg.InitProducerID, kmsg.TxnOffsetCommit, kmsg.Produce, kmsg.EndTxn}
	for seed := range uint64(16) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			underBothProtocolsNightly(t, func(t *testing.T, protocol transactionProtocol) {
				rng := rand.New(rand.NewPCG(seed, 0))
				w, cluster := protocol.env(t)
				var down atomic.Bool
				dialer := kgo.Dialer(func(ctx context.Context, network, host string) (net.Conn, error) {
					if down.Load() {
						return nil, &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
					}
					conn, err := w.Dial(ctx, network, host)
					return outageConn{conn, &down}, err
				})
				counter, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Persist: flow.Every(0),
					Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
						k.State++
						k.Emit(&kgo.Record{Topic: "out", Value: []byte(strconv.Itoa(k.State))})
						return nil
					}})
				require.NoError(t, err)
				w.Produce(0, "k", "k")
				trigger, skip := triggers[seed/2%4], 0
				if trigger == kmsg.TxnOffsetCommit || trigger == kmsg.EndTxn {
					skip = rng.IntN(2) // the first one belongs to the takeover
				}
				cluster.ControlKey(trigger.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
					if skip--; skip == -1 {
						down.Store(true)
					}
					return nil, nil, false
				})
				timeout := []time.Duration{time.Minute, 15 * time.Second}[seed/8] // above and below the session timeout
				m := w.Handle(counter.Handle, quietOptions(seed%2 == 1, dialer), persistence.TransactionTimeout(timeout), persistence.CommitInterval(time.Second))
				w.Eventually("the outage begins", down.Load)
				w.Produce(0, "k")
				time.Sleep(time.Duration(20+rng.IntN(300)) * time.Second)
				down.Store(false)
				time.Sleep(90 * time.Second)

				require.NoError(t, m.Module.Health().Ready())
				require.Equal(t, map[string]string{"k": "3"}, w.Values(0))
				require.Len(t, w.Read("out", 0), 3)
			})
		})
	}
}

func TestIdleOffsetsOfEveryInputAreRefreshed(t *testing.T) {
	tier.Long(t)
	underBothProtocolsNightly(t, func(t *testing.T, protocol transactionProtocol) {
		w, cluster := protocol.env(t)
		w.Secondary = []string{"second"}
		w.CreateTopic("second", 1, nil)
		var offsets atomic.Int32
		m := w.StartKafka(false, quietOptions(true), persistence.CommitInterval(time.Hour))
		m.Own()
		cluster.ControlKey(kmsg.TxnOffsetCommit.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			offsets.Add(int32(len(r.(*kmsg.TxnOffsetCommitRequest).Topics)))
			return nil, nil, false
		})
		time.Sleep(25 * time.Minute)
		require.EqualValues(t, 4, offsets.Load(), "two refreshes of two inputs")
		require.NoError(t, m.Stop())
		require.EqualValues(t, 6, offsets.Load(), "a graceful stop restarts the retention period")
	})
}

func TestPendingOffsetIsNamedInLogAndHealth(t *testing.T) {
	underBothProtocolsNightly(t, func(t *testing.T, protocol transactionProtocol) {
		w, _ := protocol.env(t)
		w.Seed()
		id, err := wire.InitProducerID(w.Ctx, w.Admin, "offset-tool", 10*time.Minute)
		require.NoError(t, err)
		require.NoError(t, wire.TxnOffsetCommit(w.Ctx, w.Admin, id, wire.Member{Group: w.Group, Generation: -1},
			[]wire.Offsets{{Topic: w.Topic(w.Input), Partitions: map[int32]wire.Commit{0: {Epoch: -1}}}}))
		logs := w.LogRecorder()
		m := w.StartKafka(false, quietOptions(false), persistence.Logger(logs.Logger()))
		time.Sleep(10 * time.Second)
		require.True(t, logs.Has("offset-tool", "__consumer_offsets"))
		require.ErrorContains(t, m.Module.Health().Ready(), "offset-tool")

		_, err = wire.EndTxn(w.Ctx, w.Admin, id, false)
		require.NoError(t, err)
		w.Eventually("the member is ready", func() bool { return m.Module.Health().Ready() == nil })
	})
}

func TestLostCommitIsResolvedBehindForeignTransaction(t *testing.T) {
	underBothProtocolsNightly(t, func(t *testing.T, protocol transactionProtocol) {
		w, _ := protocol.env(t)
		w.LowerTransactionVersion(t, 1)
		network := w.NewNetwork()
		o := w.StartKafka(false, quietOptions(false, network.Opt())).Own()
		foreign := w.Foreign("slow", kgo.TransactionTimeout(10*time.Minute))
		foreign.Begin("foreign", "1")
		for i := range 3 { // after the first lost request, only the log shows an outcome
			network.Next(kmsg.EndTxn, kit.LoseRequest).NonRetriable()
			require.NoError(t, o.Write(w.Ctx, persistence.Snapshot{Key: fmt.Append(nil, i), Value: []byte("1"), SourceOffset: -1}))
		}
		foreign.End(kgo.TryAbort)
		require.Len(t, w.Read(w.State, 0), 3)
	})
}

func TestOversizedMetadataOfOneInputIsNotRetried(t *testing.T) {
	underBothProtocolsNightly(t, func(t *testing.T, protocol transactionProtocol) {
		w, cluster := protocol.env(t)
		w.Secondary = []string{"second"}
		w.CreateTopic("second", 1, nil)
		cluster.ControlKey(kmsg.TxnOffsetCommit.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			resp := r.ResponseKind().(*kmsg.TxnOffsetCommitResponse)
			for _, code := range []int16{0, kerr.OffsetMetadataTooLarge.Code} {
				resp.Topics = append(resp.Topics, kmsg.TxnOffsetCommitResponseTopic{Partitions: []kmsg.TxnOffsetCommitResponseTopicPartition{{ErrorCode: code}}})
			}
			return resp, nil, true
		})
		err := w.StartKafka(false, quietOptions(false)).Wait()
		require.ErrorIs(t, err, kerr.OffsetMetadataTooLarge)
		require.ErrorContains(t, err, "offset.metadata.max.bytes")
		require.ErrorContains(t, err, "let the members catch up")
	})
}
