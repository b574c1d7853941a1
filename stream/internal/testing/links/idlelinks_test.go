package links

import (
	"fmt"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

const minutesLink = "j.minutes.in.source-visits"

func TestAnIdleLinkGrowsNoFasterThanItsPartitions(t *testing.T) {
	tier.Long(t)
	written := make(map[int32]int64)
	for _, partitions := range []int32{4, 16} {
		streamtest.Run(t, partitions, func(s *streamtest.Cluster) {
			for p := range partitions {
				s.Send("visits", p, 0, "a")
			}
			s.StartJob(streamtest.VisitJob(stream.Config{}, "minutes")).AwaitReady()
			time.Sleep(10 * time.Second)
			before := s.OffsetsIn(minutesLink)
			time.Sleep(3 * time.Minute)
			after := s.OffsetsIn(minutesLink)
			written[partitions] = after - before
			require.NotContains(s, s.Logged(), "sends no event time")
		})
	}
	require.LessOrEqual(t, written[16], 2*4*written[4])
}

// Only partition 0 holds the window open. The receiver then loses the times of the others, which stay idle.
func TestAReceiverThatRestartsLearnsTheTimesOfIdlePartitions(t *testing.T) {
	tier.Long(t)
	for _, deleted := range []bool{false, true} {
		streamtest.Run(t, 24, func(s *streamtest.Cluster) {
			s.Send("visits", 0, 0, "a")
			for p := int32(1); p < s.Partitions; p++ {
				s.Send("visits", p, 5, "a")
			}
			// With this balancer, each rebalance ends all ownerships.
			m := s.StartJob(streamtest.VisitJob(stream.Config{}, "minutes"), persistence.Kafka(kgo.Balancers(kgo.RangeBalancer()))).AwaitReady()
			time.Sleep(50 * time.Second)
			if deleted {
				s.DeleteRecordsBefore(s.Ends(minutesLink))
			}
			receiver := m.Steps()[1].Module
			old, err := receiver.Partition(0)
			require.NoError(s, err)
			sealed.Open(receiver).Client().ForceRebalance()
			<-old.Revoked()
			began, before := time.Now(), s.OffsetsIn(minutesLink)
			s.Send("visits", 0, 5, "a")
			s.Expect("minutes a 1")
			s.Await("a repetition by each partition, in case reading back fails", func() bool { return s.OffsetsIn(minutesLink)-before >= 24*24 })
			require.Less(s, time.Since(began), 30*time.Second)
		})
	}
}

// traffic is a hook that counts open connections and requests.
type traffic struct {
	mu       sync.Mutex
	open     int
	requests [kmsg.MaxKey + 1]int
}

func (c *traffic) OnBrokerConnect(_ kgo.BrokerMetadata, _ time.Duration, _ net.Conn, err error) {
	if err == nil {
		c.add(&c.open, 1)
	}
}

func (c *traffic) OnBrokerDisconnect(kgo.BrokerMetadata, net.Conn) { c.add(&c.open, -1) }

func (c *traffic) OnBrokerE2E(_ kgo.BrokerMetadata, key int16, _ kgo.BrokerE2E) {
	c.add(&c.requests[key], 1)
}

func (c *traffic) add(counter *int, n int) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	*counter += n
	return *counter
}

func (c *traffic) connections() int { return c.add(&c.open, 0) }

func (c *traffic) sent(key kmsg.Key) int { return c.add(&c.requests[key], 0) }

// longJob passes each visit through a chain of steps.
func longJob(steps int) *stream.Job {
	j := stream.NewJob("j", stream.Config{})
	events := stream.From(j, "visits", stream.Source[string]{})
	for i := range steps - 1 {
		events = stream.Fold(fmt.Sprint("step", i), stream.By(events, func(key string) string { return key }),
			func(k *stream.Key[string, int, string], e stream.Event[string]) error {
				k.State++
				k.Emit(e.Value)
				return nil
			}, nil, stream.AnyOrder())
	}
	events.To("out", nil, nil)
	return j
}

func TestTwentyStepsHoldFewConnections(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 4, func(s *streamtest.Cluster) {
		var want []string
		for minute := range 2 { // the second member has state to recover
			var seen traffic
			m := s.StartJob(longJob(20), persistence.Kafka(kgo.WithHooks(&seen))).AwaitReady()
			for p := range s.Partitions {
				keys := []string{"a", "b", "c", "d", "e", "f", "g", "h"}
				s.Send("visits", p, minute, keys...)
				want = slices.Concat(want, keys)
			}
			s.Expect(want...)
			time.Sleep(15 * time.Second) // steps that were busy at the same time have opened more clients
			require.Less(s, seen.connections(), 450)
			time.Sleep(20 * time.Second) // all steps have just repeated their watermarks
			require.Less(s, seen.connections(), 550)
			m.Stop()
		}
	}, kfake.NumBrokers(3))
}

func TestAStepsOwnKafkaOptionsApplyToItsTrafficAlone(t *testing.T) {
	for _, step := range []string{"source-visits", "sum"} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			var all, own traffic
			config := stream.Config{StepOptions: func(name string) []persistence.Option {
				if name != step {
					return nil
				}
				return []persistence.Option{persistence.Kafka(kgo.WithHooks(&own))}
			}}
			s.StartJob(streamtest.VisitJob(config, "sum", "minutes"), persistence.Kafka(kgo.WithHooks(&all))).AwaitReady()
			require.Positive(s, own.sent(kmsg.InitProducerID))
			require.Equal(s, 3*own.sent(kmsg.InitProducerID), all.sent(kmsg.InitProducerID))
		})
	}
}
