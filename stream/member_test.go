package stream_test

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
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
)

func TestRunNamesAllMissingTopicsAndCreatesNothing(t *testing.T) {
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		_, err := s.admin.DeleteTopics(s.Ctx, "clicks", "out")
		require.NoError(s, err)
		m := s.start(siteJob(stream.Config{}, "both"))
		err = m.wait()
		require.ErrorContains(s, err, "source topic clicks does not exist")
		require.ErrorContains(s, err, "output topic out does not exist")
		require.Empty(s, s.partitions())
		require.EqualError(s, m.Health().Alive(), err.Error())
		text, _ := json.Marshal(m.Health())
		require.Contains(s, string(text), `"Err":"stream: job`)
	})
}

func TestAMemberLogsOneLineForAllStepsWhenItIsReadyAndWhenItHasStopped(t *testing.T) {
	atSite(t, 1, func(s *site) {
		m := s.start(siteJob(stream.Config{}, "sum", "minutes"))
		s.await("the line", func() bool { return strings.Contains(s.logged(), "the member is ready") })
		require.NoError(s, m.Health().Ready())

		require.NoError(s, m.Close())
		require.Contains(s, s.logged(), `level=INFO msg="the member is ready" job=j`+"\n")
		require.Contains(s, s.logged(), `level=INFO msg="the member has stopped cleanly" job=j`+"\n")
		require.Equal(s, 2, strings.Count(s.logged(), `msg="the member `))
	})
}

func TestRunFailsWithoutBrokers(t *testing.T) {
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		refuse := kgo.Dialer(func(context.Context, string, string) (net.Conn, error) { return nil, errors.New("no route") })
		require.ErrorContains(s, s.start(siteJob(stream.Config{}, "sum"), persistence.Kafka(refuse)).wait(), "connecting to the brokers")
	})
}

func TestTheStartRetriesTransientErrors(t *testing.T) {
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		var healed atomic.Bool
		s.brokers.ControlKey(kmsg.CreateTopics.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			s.brokers.KeepControl()
			response := r.ResponseKind().(*kmsg.CreateTopicsResponse)
			response.Topics = []kmsg.CreateTopicsResponseTopic{{Topic: r.(*kmsg.CreateTopicsRequest).Topics[0].Topic, ErrorCode: kerr.RequestTimedOut.Code}}
			return response, nil, !healed.Load()
		})
		m := s.start(siteJob(stream.Config{}, "sum"))
		s.await("a retry", func() bool { return m.Health().Starting == "retrying a failed request" })
		require.ErrorContains(s, m.Health().Ready(), "starting")
		require.NoError(s, m.Health().Alive())
		healed.Store(true)
		m.ready()
	})
}

// Each start gets further than the one before, and continues what that one has left.
func TestAMemberCanStopAtAnyMoment(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	for _, bounded := range []bool{false, true} {
		atSite(t, 1, func(s *site) {
			s.send("visits", 0, 0, "a", "a")
			j := siteJob(stream.Config{Bounded: bounded}, "sum")
			network := s.NewNetwork()
			network.SetRoundTrip(2 * time.Millisecond)
			for i, delay := range []time.Duration{0, 1, 8, 15, 25, 40, 50, 60, 80, 120} {
				m := s.start(j, persistence.Kafka(network.Opt()))
				synctest.Wait()
				time.Sleep(delay * time.Millisecond)
				cause := context.Canceled
				if i%2 == 0 {
					m.cancel()
				} else {
					require.NoError(s, m.Close())
					cause = persistence.ErrClosed
				}
				if bounded {
					require.ErrorIs(s, m.wait(), cause)
				} else {
					require.NoError(s, m.wait())
				}
				require.NoError(s, m.Close())
				require.NoError(s, m.Health().Alive())
				require.ErrorContains(s, m.Run(s.Ctx), "can be called once")
			}
			s.start(j)
			s.expect("sum a 1", "sum a 2")
		})
	}
}

func TestRunReportsOnlyTheStepThatFailed(t *testing.T) {
	tier.Race(t)
	for _, bounded := range []bool{false, true} {
		atSite(t, 1, func(s *site) {
			s.send("visits", 0, 0, "bad")
			err := s.start(siteJob(stream.Config{Bounded: bounded}, "sum", "minutes")).wait()
			require.ErrorContains(s, err, `stream: job "j": step "sum": `)
			require.ErrorContains(s, err, "a bad key")
			require.Equal(s, 1, strings.Count(err.Error(), "step "), err)
			require.Contains(s, s.logged(), `msg="fatal error; shutting down" job=j step=sum`)
			require.Regexp(s, `level=ERROR msg="the member has stopped with an error" job=j error=.*a bad key`, s.logged())
			require.Equal(s, 1, strings.Count(s.logged(), "the member has stopped"))
		})
	}
}

func TestABoundedRunEndsInAllMembersAndStaysEnded(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	atSite(t, 2, func(s *site) {
		s.send("visits", 0, 0, "a", "b")
		s.send("clicks", 1, 0, "a")
		j := siteJob(stream.Config{Bounded: true}, "both")
		first, second := s.start(j), s.start(j)
		require.NoError(s, first.wait())
		require.ElementsMatch(s, []string{"both a 2", "both b 1"}, s.outputs())
		require.NoError(s, second.wait())
		require.NoError(s, s.start(j).wait())
		require.Len(s, s.outputs(), 2)
		s.grow("visits", 3)
		require.ErrorContains(s, s.start(j).wait(), "partitions were added to topic visits after the bounded run began")
	})
}

func TestOptionsForSourcesAndOutputsDoNotApplyToLinks(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	last := kgo.BasicConsistentPartitioner(func(string) func(*kgo.Record, int) int { return func(_ *kgo.Record, n int) int { return n - 1 } })
	for name, partitioner := range map[string]kgo.Partitioner{"manual": kgo.ManualPartitioner(), "round robin": kgo.RoundRobinPartitioner(), "last": last} {
		atSite(t, 2, func(s *site) {
			keys := strings.Split("abcdefghijklmnopqrstuvwxyz", "")
			s.send("visits", 0, -1, "skipped")
			s.send("visits", 0, 0, keys...)
			s.send("visits", 1, 0, slices.Concat(keys[1:], keys[:1])...)
			start := kgo.NewOffset().AfterMilli(s.epoch.UnixMilli())
			m := s.start(siteJob(stream.Config{}, "sum"), persistence.InputPartitioner(persistence.CRC32),
				persistence.Kafka(kgo.RecordPartitioner(partitioner), kgo.ConsumeStartOffset(start)))
			var want []string
			for _, key := range keys {
				want = append(want, "sum "+key+" 1", "sum "+key+" 2")
			}
			s.expect(want...)
			require.NoError(s, m.Health().Steps[1].Health.Partitioner)
			require.Equal(s, kgo.NewOffset().AtStart(), m.Steps()[1].Module.Client().OptValue(kgo.ConsumeStartOffset))
			require.Equal(s, name == "last", len(s.Read("out", 0)) == 0, name)
			require.Equal(s, name == "manual", len(s.Read("out", 1)) == 0, name)
		})
	}
}

func TestEachStepNeedsItsOwnStore(t *testing.T) {
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		_, err := siteJob(stream.Config{}, "sum").NewMember(s.options(persistence.LocalStore(store.Memory(1 << 20)))...)
		require.ErrorContains(s, err, "Config.StepOptions")

		j := siteJob(stream.Config{StepOptions: func(string) []persistence.Option {
			return []persistence.Option{persistence.LocalStore(store.Memory(1 << 20))}
		}}, "sum")
		first := s.start(j, persistence.Standbys(1))
		s.send("visits", 0, 0, "a")
		s.expect("sum a 1")
		second := s.start(j, persistence.Standbys(1)).ready()
		require.NotNil(s, second.Health().Steps[1].Health.Store)
		first.stop()
		s.send("visits", 0, 0, "a")
		s.expect("sum a 1", "sum a 2")
	})
}

func TestAnInterruptedStartKeepsThePartitionCountOfAStep(t *testing.T) {
	tier.Race(t)
	atSite(t, 2, func(s *site) {
		network := s.NewNetwork()
		held := network.NextThat(kmsg.CreateTopics, kit.Hold, func(r kmsg.Request) bool {
			return r.(*kmsg.CreateTopicsRequest).Topics[0].Topic == "j.both.in.source-visits"
		})
		first := s.start(siteJob(stream.Config{}, "both"), persistence.Kafka(network.Opt()))
		held.Await()
		network.Cut()
		first.stop()
		require.NotContains(s, s.partitions(), "j.both.in.source-visits")
		s.grow("visits", 3)
		s.start(siteJob(stream.Config{}, "both")).ready()
		require.Equal(s, map[string]int{"j.definition": 1, "j.late": 2, "j.both.in.source-clicks": 2, "j.both.in.source-visits": 2, "j.both.state": 2,
			"j.source-clicks.state": 2, "j.source-visits.state": 3}, s.partitions())
	})
}

func TestMembersThatStartAtOnceAgreeOnThePartitionCount(t *testing.T) {
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		first, second := s.start(siteJob(stream.Config{Partitions: 1}, "both")), s.start(siteJob(stream.Config{Partitions: 2}, "both"))
		first.ready()
		second.ready()
		counts := s.partitions()
		require.Equal(s, counts["j.both.in.source-clicks"], counts["j.both.in.source-visits"])
	})
}

func TestASourceCanGrowUnlessAStepKeepsItsKeys(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		j := siteJob(stream.Config{}, "minutes")
		s.send("visits", 0, 0, "a")
		s.send("visits", 0, 1, "a")
		m := s.start(j)
		s.expect("minutes a 1")
		m.stop()
		s.grow("visits", 2)
		s.send("visits", 0, 5, "a")
		s.send("visits", 1, -1, "closed")
		s.send("visits", 1, 1, "a")
		s.send("visits", 1, 5, "a")
		m = s.start(j)
		s.expect("minutes a 1", "minutes a 2")
		require.Len(s, s.Read("j.late", 0), 1, "an event for a window that had closed")
		m.stop()

		j = siteJob(stream.Config{}, "minutes", "direct")
		s.start(j).ready().stop()
		s.grow("visits", 3)
		err := s.start(j).wait()
		require.ErrorContains(s, err, `step "direct"`)
		require.ErrorContains(s, err, "fencectl repartition")
	})
}

func TestASourceCanGrowDuringARollingRestart(t *testing.T) {
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		j := siteJob(stream.Config{}, "sum")
		old := s.start(j).ready()
		s.grow("visits", 2)
		s.send("visits", 0, 0, "a")
		s.send("visits", 1, 0, "a")
		m := s.start(j).ready()
		old.stop()
		s.expect("sum a 1", "sum a 2")
		m.ready()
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
		atSite(t, 1, func(s *site) {
			s.CreateTopic("j.both.in.source-clicks", 1, map[string]string{"retention.ms": "-1"})
			s.CreateTopic(topic.name, topic.partitions, topic.configs)
			err := s.start(siteJob(stream.Config{}, "both")).wait()
			require.ErrorContains(s, err, want)
			require.ErrorContains(s, err, topic.name)
		})
	}
}
