package blackbox

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file tests the check of max.message.bytes in an atomic call, which returns before the brokers see its records.

func setMaxMessageBytes(w *kit.Env, topic, limit string) {
	_, err := kadm.NewClient(w.Admin).AlterTopicConfigs(w.Ctx, []kadm.AlterConfig{{Name: "max.message.bytes", Value: &limit}}, topic)
	require.NoError(w, err)
}

func TestACallFollowsARaisedTopicLimit(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		w.CreateTopic("receipts", 1, map[string]string{"max.message.bytes": "2000"})
		w.Produce(0, "k")
		s := newStepper(w)
		r := s.begin()
		b := s.next(r, &kgo.Record{Topic: "receipts"}, &kgo.Record{Topic: "receipts", Value: incompressible(5000)})
		mark := s.network.Mark()
		for range 3 {
			var refused *persistence.RefusedError
			require.ErrorAs(t, s.Apply(r.Context, b), &refused)
			require.Equal(t, 1, refused.Records[0].Output)
			require.ErrorContains(t, refused, "max.message.bytes is 2000")
		}
		require.Equal(t, 1, s.network.Count(mark, kmsg.DescribeConfigs))

		setMaxMessageBytes(w, "receipts", "6000")
		time.Sleep(time.Second) // in virtual time; a cached limit may reject records for this long
		require.NoError(t, s.Apply(r.Context, b))
		s.finish()
		require.NoError(t, s.stop(t))
		require.Len(t, w.Read("receipts", 0), 2)
	})
}

func TestACallLeavesTheSizeToTheBrokerIfTheLimitIsUnknown(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		w.CreateTopic("receipts", 1, nil)
		w.Produce(0, "k")
		s := newStepper(w)
		r := s.begin()
		s.state(r, "k")
		s.network.All(kmsg.DescribeConfigs, kit.LoseRequest)
		began := time.Now()
		for range 3 {
			require.NoError(t, s.Apply(r.Context, s.next(r, &kgo.Record{Topic: "receipts", Value: incompressible(5000)})))
		}
		require.LessOrEqual(t, time.Since(began), 2*time.Second)
		s.finish()
		require.NoError(t, s.stop(t))
		require.Len(t, w.Read("receipts", 0), 3)
	})
}

// A state that grows slowly first exceeds the limit by less than the library's headers.
func TestTheLargestSnapshotThatACallAcceptsCommits(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		setMaxMessageBytes(w, w.State, "2000")
		w.Produce(0, "k")
		s := newStepper(w)
		r := s.begin()
		value := incompressible(2000)
		for errors.Is(s.Apply(r.Context, s.update(r, value)), persistence.ErrRecordTooLarge) {
			value = value[1:]
		}
		s.finish()
		require.NoError(t, s.stop(t))
		require.Equal(t, map[string]string{"k": string(value)}, w.Values(0))
		require.Greater(t, len(value), 1700)
	})
}

func outputTo(topic string, value []byte) persistence.Batch {
	return persistence.Batch{Outputs: []*kgo.Record{{Topic: topic, Value: value}}}
}

func TestACallAndTheBrokerAgreeOnTheLargestSnapshot(t *testing.T) {
	for name, c := range map[string]struct {
		secondary []string
		following []persistence.Snapshot
	}{
		"alone":           {},
		"with two inputs": {secondary: []string{"zzz"}},
		"before another":  {following: []persistence.Snapshot{state("other", []byte("1"))}},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				w.Secondary = c.secondary
				for _, topic := range c.secondary {
					w.CreateTopic(topic, 1, nil)
				}
				setMaxMessageBytes(w, w.State, "2000")
				w.Produce(0, "k")
				s := newStepper(w, persistence.Kafka(kgo.ProducerBatchCompression(kgo.NoCompression())))
				r := s.begin()
				batch := func(size int) persistence.Batch {
					return persistence.Batch{Snapshots: append([]persistence.Snapshot{state("k", make([]byte, size))}, c.following...)}
				}

				size := 2000
				for errors.Is(s.Apply(r.Context, batch(size)), persistence.ErrRecordTooLarge) {
					size--
				}
				s.finish()
				s.awaitCommitted(1)
				require.Len(t, w.Values(0)["k"], size)

				// The next call writes one byte more, and cannot learn the limit.
				require.NoError(t, s.stop(t))
				w.Produce(0, "k")
				s = newStepper(w, persistence.Kafka(kgo.ProducerBatchCompression(kgo.NoCompression())))
				r = s.begin()
				s.network.All(kmsg.DescribeConfigs, kit.LoseRequest)
				s.finishWith(r, batch(size+1))
				require.ErrorIs(t, s.result(t), kerr.MessageTooLarge)
			})
		})
	}
}

func TestACallFollowsARaisedSnapshotLimitWithoutCompression(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		setMaxMessageBytes(w, w.State, "2000")
		w.Produce(0, "k")
		s := newStepper(w, persistence.Kafka(kgo.ProducerBatchCompression(kgo.NoCompression())))
		r := s.begin()
		b := persistence.Batch{Snapshots: []persistence.Snapshot{state("k", make([]byte, 5000))}}
		require.ErrorIs(t, s.Apply(r.Context, b), persistence.ErrRecordTooLarge)

		setMaxMessageBytes(w, w.State, "6000")
		time.Sleep(time.Second)
		require.NoError(t, s.Apply(r.Context, b))
		s.finish()
		s.awaitCommitted(1)
	})
}

func TestACallRejectsNothingByALimitThatItCannotConfirm(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		w.CreateTopic("receipts", 1, map[string]string{"max.message.bytes": "2000"})
		w.Produce(0, "k")
		s := newStepper(w)
		r := s.begin()
		b := outputTo("receipts", incompressible(5000))
		require.ErrorIs(t, s.Apply(r.Context, b), persistence.ErrRecordTooLarge)

		setMaxMessageBytes(w, "receipts", "6000")
		s.network.All(kmsg.DescribeConfigs, kit.LoseRequest)
		time.Sleep(time.Second)
		require.NoError(t, s.Apply(r.Context, b))
		s.finish()
		s.awaitCommitted(1)
	})
}

func TestACallWaitsOnceForBrokersThatDoNotAnswer(t *testing.T) {
	tier.Long(t)
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		outputs := []string{"a", "b", "c"}
		for _, topic := range append(outputs, "unused") {
			w.CreateTopic(topic, 1, map[string]string{"max.message.bytes": "2000"})
		}
		w.Produce(0, "k")
		s := newStepper(w)
		r := s.begin()

		outage := s.network.All(kmsg.DescribeConfigs, kit.LoseRequest)
		var waited time.Duration
		for i := range 6 {
			began := time.Now()
			require.NoError(t, s.Apply(r.Context, outputTo(outputs[i%len(outputs)], incompressible(1000))))
			waited += time.Since(began)
			time.Sleep(25 * time.Second)
		}
		require.LessOrEqual(t, waited, 2*time.Second)

		outage.Release()
		time.Sleep(65 * time.Second)
		for _, topic := range append(outputs, "unused") {
			require.ErrorIs(t, s.Apply(r.Context, outputTo(topic, incompressible(5000))), persistence.ErrRecordTooLarge, topic)
		}
	})
}

func TestACallRequestsADeniedLimitAgainOnlyInTheBackground(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w, cluster := virtualEnv(t)
		w.CreateTopic("denied", 1, nil)
		w.CreateTopic("granted", 1, nil)
		w.Produce(0, "k")
		s := newStepper(w)
		r := s.begin()
		var isGranted atomic.Bool
		cluster.ControlKey(kmsg.DescribeConfigs.Int16(), func(req kmsg.Request) (kmsg.Response, error, bool) {
			cluster.KeepControl()
			resp := req.ResponseKind().(*kmsg.DescribeConfigsResponse)
			for _, asked := range req.(*kmsg.DescribeConfigsRequest).Resources {
				answer := kmsg.DescribeConfigsResponseResource{ResourceType: asked.ResourceType, ResourceName: asked.ResourceName}
				if asked.ResourceName == "granted" && isGranted.Load() {
					answer.Configs = []kmsg.DescribeConfigsResponseResourceConfig{{Name: "max.message.bytes", Value: new("2000")}}
				} else {
					answer.ErrorCode = kerr.TopicAuthorizationFailed.Code
				}
				resp.Resources = append(resp.Resources, answer)
			}
			return resp, nil, true
		})
		value := incompressible(5000)
		require.NoError(t, s.Apply(r.Context, outputTo("denied", value)))
		require.NoError(t, s.Apply(r.Context, outputTo("granted", value)))

		time.Sleep(90 * time.Second)
		mark := s.network.Mark()
		require.NoError(t, s.Apply(r.Context, outputTo("denied", value)))
		require.Zero(t, s.network.Count(mark, kmsg.DescribeConfigs))

		isGranted.Store(true)
		time.Sleep(time.Minute)
		require.Equal(t, 1, s.network.Count(mark, kmsg.DescribeConfigs), "one request for all topics")
		require.ErrorIs(t, s.Apply(r.Context, outputTo("granted", value)), persistence.ErrRecordTooLarge)
	})
}

type countingCompressor struct {
	kgo.Compressor
	calls atomic.Int64
}

func (c *countingCompressor) Compress(dst *bytes.Buffer, src []byte, flags ...kgo.CompressFlag) ([]byte, kgo.CompressionCodecType) {
	c.calls.Add(1)
	return c.Compressor.Compress(dst, src, flags...)
}

func TestACallDoesNotCompressSimilarRecordsAgain(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		setMaxMessageBytes(w, w.State, "5000")
		w.CreateTopic("receipts", 1, map[string]string{"max.message.bytes": "5000"})
		w.Produce(0, slices.Repeat([]string{"a", "b"}, 21)...)
		snappy, err := kgo.DefaultCompressor(kgo.SnappyCompression())
		require.NoError(t, err)
		compressor := &countingCompressor{Compressor: snappy}
		s := newStepper(w, persistence.Kafka(kgo.WithCompressor(compressor)))

		end := s.hold(kmsg.EndTxn) // so that no transaction compresses
		compressor.calls.Store(0)
		for range 40 {
			r := s.begin()
			value := fmt.Append(bytes.Repeat(r.Key, 10_000), r.Offset)
			b := outputTo("receipts", value)
			b.Snapshots = s.update(r, value).Snapshots
			s.finishWith(r, b)
		}
		calls := compressor.calls.Load()
		end.Release()
		require.EqualValues(t, 4, calls, "two kinds of value in two topics")

		r := s.begin()
		require.ErrorIs(t, s.Apply(r.Context, outputTo("receipts", incompressible(10_000))), persistence.ErrRecordTooLarge)
		s.finish()
		s.awaitCommitted(42)
	})
}

func TestACallCountsTheFullSizeForAnUncompressedTopic(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		w.CreateTopic("receipts", 1, map[string]string{"max.message.bytes": "2000", "compression.type": "uncompressed"})
		w.Produce(0, "k")
		s := newStepper(w)
		r := s.begin()
		b := outputTo("receipts", make([]byte, 5000))
		require.ErrorContains(t, s.Apply(r.Context, b), "compression.type=uncompressed")

		_, err := kadm.NewClient(w.Admin).AlterTopicConfigs(w.Ctx, []kadm.AlterConfig{{Name: "compression.type", Value: new("producer")}}, "receipts")
		require.NoError(t, err)
		time.Sleep(time.Second)
		require.NoError(t, s.Apply(r.Context, b))
		s.finish()
		s.awaitCommitted(1)
	})
}

func TestACallDoesNotBlameTheACLsForALoweredLimit(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		w.CreateTopic("receipts", 1, nil)
		w.Produce(0, "k", "k")
		s := newStepper(w)
		s.finishWith(s.begin(), outputTo("receipts", incompressible(1000)))

		setMaxMessageBytes(w, "receipts", "2000")
		s.finishWith(s.begin(), outputTo("receipts", incompressible(5000)))
		err := s.result(t)
		require.ErrorIs(t, err, persistence.ErrRecordTooLarge)
		require.NotContains(t, err.Error(), "DescribeConfigs")
	})
}
