package links

import (
	"context"
	"encoding/json"
	"errors"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

func TestRunNamesAllMissingTopicsAndCreatesNothing(t *testing.T) {
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		_, err := s.Kadm.DeleteTopics(s.Ctx, "clicks", "out")
		require.NoError(s, err)
		m := s.StartJob(streamtest.VisitJob(stream.Config{}, "both"))
		err = m.Wait()
		require.ErrorContains(s, err, "source topic clicks does not exist")
		require.ErrorContains(s, err, "output topic out does not exist")
		require.Empty(s, s.PartitionCounts())
		require.EqualError(s, m.Health().Alive(), err.Error())
		text, _ := json.Marshal(m.Health())
		require.Contains(s, string(text), `"Err":"stream: job`)
	})
}

func TestAMemberLogsOneLineForAllStepsWhenItIsReadyAndWhenItHasStopped(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		m := s.StartJob(streamtest.VisitJob(stream.Config{}, "sum", "minutes"))
		s.Await("the line", func() bool { return strings.Contains(s.Logged(), "the member is ready") })
		require.NoError(s, m.Health().Ready())

		require.NoError(s, m.Close())
		require.Contains(s, s.Logged(), `level=INFO msg="the member is ready" job=j`+"\n")
		require.Contains(s, s.Logged(), `level=INFO msg="the member has stopped cleanly" job=j`+"\n")
		require.Equal(s, 2, strings.Count(s.Logged(), `msg="the member `))
	})
}

func TestRunFailsWithoutBrokers(t *testing.T) {
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		refuse := kgo.Dialer(func(context.Context, string, string) (net.Conn, error) { return nil, errors.New("no route") })
		require.ErrorContains(s, s.StartJob(streamtest.VisitJob(stream.Config{}, "sum"), persistence.Kafka(refuse)).Wait(), "connecting to the brokers")
	})
}

func TestTheStartRetriesTransientErrors(t *testing.T) {
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		var healed atomic.Bool
		s.Fake.ControlKey(kmsg.CreateTopics.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			s.Fake.KeepControl()
			response := r.ResponseKind().(*kmsg.CreateTopicsResponse)
			response.Topics = []kmsg.CreateTopicsResponseTopic{{Topic: r.(*kmsg.CreateTopicsRequest).Topics[0].Topic, ErrorCode: kerr.RequestTimedOut.Code}}
			return response, nil, !healed.Load()
		})
		m := s.StartJob(streamtest.VisitJob(stream.Config{}, "sum"))
		s.Await("a retry", func() bool { return m.Health().Starting == "retrying a failed request" })
		require.ErrorContains(s, m.Health().Ready(), "starting")
		require.NoError(s, m.Health().Alive())
		healed.Store(true)
		m.AwaitReady()
	})
}

// Each start gets further than the one before, and continues what that one has left.
func TestAMemberCanStopAtAnyMoment(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	for _, bounded := range []bool{false, true} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.Send("visits", 0, 0, "a", "a")
			j := streamtest.VisitJob(stream.Config{Bounded: bounded}, "sum")
			network := s.NewNetwork()
			network.SetRoundTrip(2 * time.Millisecond)
			for i, delay := range []time.Duration{0, 1, 8, 15, 25, 40, 50, 60, 80, 120} {
				m := s.StartJob(j, persistence.Kafka(network.Opt()))
				synctest.Wait()
				time.Sleep(delay * time.Millisecond)
				cause := context.Canceled
				if i%2 == 0 {
					m.Cancel()
				} else {
					require.NoError(s, m.Close())
					cause = persistence.ErrClosed
				}
				if bounded {
					require.ErrorIs(s, m.Wait(), cause)
				} else {
					require.NoError(s, m.Wait())
				}
				require.NoError(s, m.Close())
				require.NoError(s, m.Health().Alive())
				require.ErrorContains(s, m.Run(s.Ctx), "can be called once")
			}
			s.StartJob(j)
			s.Expect("sum a 1", "sum a 2")
		})
	}
}

func TestRunReportsOnlyTheStepThatFailed(t *testing.T) {
	tier.Race(t)
	for _, bounded := range []bool{false, true} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.Send("visits", 0, 0, "bad")
			err := s.StartJob(streamtest.VisitJob(stream.Config{Bounded: bounded}, "sum", "minutes")).Wait()
			require.ErrorContains(s, err, `stream: job "j": step "sum": `)
			require.ErrorContains(s, err, "a bad key")
			require.Equal(s, 1, strings.Count(err.Error(), "step "), err)
			require.Contains(s, s.Logged(), `msg="fatal error; shutting down" job=j step=sum`)
			require.Regexp(s, `level=ERROR msg="the member has stopped with an error" job=j error=.*a bad key`, s.Logged())
			require.Equal(s, 1, strings.Count(s.Logged(), "the member has stopped"))
		})
	}
}

func TestABoundedRunEndsInAllMembersAndStaysEnded(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "a", "b")
		s.Send("clicks", 1, 0, "a")
		j := streamtest.VisitJob(stream.Config{Bounded: true}, "both")
		first, second := s.StartJob(j), s.StartJob(j)
		require.NoError(s, first.Wait())
		require.ElementsMatch(s, []string{"both a 2", "both b 1"}, s.Outputs())
		require.NoError(s, second.Wait())
		require.NoError(s, s.StartJob(j).Wait())
		require.Len(s, s.Outputs(), 2)
		s.GrowTo("visits", 3)
		require.ErrorContains(s, s.StartJob(j).Wait(), "partitions were added to topic visits after the bounded run began")
	})
}

func TestOptionsForSourcesAndOutputsDoNotApplyToLinks(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	last := kgo.BasicConsistentPartitioner(func(string) func(*kgo.Record, int) int { return func(_ *kgo.Record, n int) int { return n - 1 } })
	for name, partitioner := range map[string]kgo.Partitioner{"manual": kgo.ManualPartitioner(), "round robin": kgo.RoundRobinPartitioner(), "last": last} {
		streamtest.Run(t, 2, func(s *streamtest.Cluster) {
			keys := strings.Split("abcdefghijklmnopqrstuvwxyz", "")
			s.Send("visits", 0, -1, "skipped")
			s.Send("visits", 0, 0, keys...)
			s.Send("visits", 1, 0, slices.Concat(keys[1:], keys[:1])...)
			start := kgo.NewOffset().AfterMilli(s.Epoch.UnixMilli())
			m := s.StartJob(streamtest.VisitJob(stream.Config{}, "sum"), persistence.InputPartitioner(persistence.CRC32),
				persistence.Kafka(kgo.RecordPartitioner(partitioner), kgo.ConsumeStartOffset(start)))
			var want []string
			for _, key := range keys {
				want = append(want, "sum "+key+" 1", "sum "+key+" 2")
			}
			s.Expect(want...)
			require.NoError(s, m.Health().Steps[1].Health.Partitioner)
			require.Equal(s, kgo.NewOffset().AtStart(), sealed.Open(m.Steps()[1].Module).Client().OptValue(kgo.ConsumeStartOffset))
			require.Equal(s, name == "last", len(s.Read("out", 0)) == 0, name)
			require.Equal(s, name == "manual", len(s.Read("out", 1)) == 0, name)
		})
	}
}

func TestEachStepNeedsItsOwnStore(t *testing.T) {
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		_, err := streamtest.VisitJob(stream.Config{}, "sum").NewMember(s.MemberOptions(persistence.LocalStore(store.Memory(1 << 20)))...)
		require.ErrorContains(s, err, "Config.StepOptions")

		j := streamtest.VisitJob(stream.Config{StepOptions: func(string) []persistence.Option {
			return []persistence.Option{persistence.LocalStore(store.Memory(1 << 20))}
		}}, "sum")
		first := s.StartJob(j, persistence.Standbys(1))
		s.Send("visits", 0, 0, "a")
		s.Expect("sum a 1")
		second := s.StartJob(j, persistence.Standbys(1)).AwaitReady()
		require.NotNil(s, second.Health().Steps[1].Health.Store)
		first.Stop()
		s.Send("visits", 0, 0, "a")
		s.Expect("sum a 1", "sum a 2")
	})
}

func TestAnInterruptedStartKeepsThePartitionCountOfAStep(t *testing.T) {
	tier.Race(t)
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		network := s.NewNetwork()
		held := network.NextThat(kmsg.CreateTopics, kit.Hold, func(r kmsg.Request) bool {
			return r.(*kmsg.CreateTopicsRequest).Topics[0].Topic == "j.both.in.source-visits"
		})
		first := s.StartJob(streamtest.VisitJob(stream.Config{}, "both"), persistence.Kafka(network.Opt()))
		held.Await()
		network.Cut()
		first.Stop()
		require.NotContains(s, s.PartitionCounts(), "j.both.in.source-visits")
		s.GrowTo("visits", 3)
		s.StartJob(streamtest.VisitJob(stream.Config{}, "both")).AwaitReady()
		require.Equal(s, map[string]int{"j.definition": 1, "j.late": 2, "j.both.in.source-clicks": 2, "j.both.in.source-visits": 2, "j.both.state": 2,
			"j.source-clicks.state": 2, "j.source-visits.state": 3}, s.PartitionCounts())
	})
}

func TestMembersThatStartAtOnceAgreeOnThePartitionCount(t *testing.T) {
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		first, second := s.StartJob(streamtest.VisitJob(stream.Config{Partitions: 1}, "both")), s.StartJob(streamtest.VisitJob(stream.Config{Partitions: 2}, "both"))
		first.AwaitReady()
		second.AwaitReady()
		counts := s.PartitionCounts()
		require.Equal(s, counts["j.both.in.source-clicks"], counts["j.both.in.source-visits"])
	})
}

func TestASourceCanGrowUnlessAStepKeepsItsKeys(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := streamtest.VisitJob(stream.Config{}, "minutes")
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 1, "a")
		m := s.StartJob(j)
		s.Expect("minutes a 1")
		m.Stop()
		s.GrowTo("visits", 2)
		s.Send("visits", 0, 5, "a")
		s.Send("visits", 1, -1, "closed")
		s.Send("visits", 1, 1, "a")
		s.Send("visits", 1, 5, "a")
		m = s.StartJob(j)
		s.Expect("minutes a 1", "minutes a 2")
		require.Len(s, s.Read("j.late", 0), 1, "an event for a window that had closed")
		m.Stop()

		j = streamtest.VisitJob(stream.Config{}, "minutes", "direct")
		s.StartJob(j, acceptSplits).AwaitReady().Stop() // both partitions have the key a
		s.GrowTo("visits", 3)
		err := s.StartJob(j).Wait()
		require.ErrorContains(s, err, `step "direct"`)
		require.ErrorContains(s, err, "fencectl repartition")
	})
}

func TestASourceCanGrowDuringARollingRestart(t *testing.T) {
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := streamtest.VisitJob(stream.Config{}, "sum")
		old := s.StartJob(j).AwaitReady()
		s.GrowTo("visits", 2)
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 1, 0, "a")
		m := s.StartJob(j).AwaitReady()
		old.Stop()
		s.Expect("sum a 1", "sum a 2")
		m.AwaitReady()
	})
}

func TestExistingTopicsAreChecked(t *testing.T) {
	tier.Race(t)
	const link = "j.both.in.source-visits"
	for want, topic := range map[string]struct {
		name       string
		partitions int32
		configs    map[string]string
	}{
		"has retention.ms=":          {link, 1, nil},
		"has retention.bytes=1000":   {link, 1, map[string]string{"retention.ms": "-1", "retention.bytes": "1000"}},
		"has cleanup.policy=compact": {link, 1, map[string]string{"retention.ms": "-1", "cleanup.policy": "compact"}},
		"have 1 and 2 partitions":    {link, 2, map[string]string{"retention.ms": "-1"}},
		"has cleanup.policy=delete":  {"j.definition", 1, nil},
	} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.CreateTopic("j.both.in.source-clicks", 1, map[string]string{"retention.ms": "-1"})
			s.CreateTopic(topic.name, topic.partitions, topic.configs)
			err := s.StartJob(streamtest.VisitJob(stream.Config{}, "both")).Wait()
			require.ErrorContains(s, err, want)
			require.ErrorContains(s, err, topic.name)
		})
	}
}
