package deploys

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// decoded returns the description that the JSON of a value holds.
func decoded(s *streamtest.Cluster, value any) (d stream.Description) {
	data, err := json.Marshal(value)
	require.NoError(s, err)
	require.NoError(s, json.Unmarshal(data, &d))
	return d
}

func storedDescription(s *streamtest.Cluster) stream.Description {
	stored, err := definition.Parse("j", s.Read("j.definition", 0))
	require.NoError(s, err)
	return decoded(s, stored.Description)
}

func TestAJobStoresItsDescriptionOnce(t *testing.T) {
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := streamtest.VisitJob(stream.Config{DeadLetters: true}, "sum", "direct")
		s.StartJob(j).AwaitReady().Stop()
		m := s.StartJob(j).AwaitReady()
		m.Description().Steps[0].Links[0] = "changed by the caller"
		stored := storedDescription(s)
		require.Equal(s, decoded(s, m.Description()), stored)
		require.EqualValues(s, 1, s.End("j.definition", 0))

		require.Equal(s, []string{"j.source-visits", "j.sum", "j.direct"}, stored.Groups())
		listed := map[string]int{}
		for _, topic := range stored.Topics() {
			if topic.Role != "source" && topic.Role != "output" {
				listed[topic.Name]++
			}
		}
		require.Equal(s, s.PartitionCounts(), listed)
	})
}

func TestAddingAndRemovingAStep(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		one, two := streamtest.VisitJob(stream.Config{}, "sum"), streamtest.VisitJob(stream.Config{}, "sum", "minutes")
		s.Send("visits", 0, 0, "a")
		old := s.StartJob(one)
		s.Expect("sum a 1")

		m := s.StartJob(two)
		s.Await("the reason", func() bool { return strings.Contains(m.Health().Starting, "group j.source-visits still has members") })
		require.NotContains(s, s.PartitionCounts(), "j.minutes.in.source-visits")
		old.Stop()
		m.AwaitReady()
		s.Await("the sender's time in the new step, without a new event", func() bool {
			p := m.Health().Steps[2].Health.Partitions
			return len(p) == 1 && p[0].EventTime != nil && p[0].EventTime.Watermark.Equal(s.Epoch)
		})
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 1, "a")
		s.Expect("sum a 1", "sum a 2", "sum a 3", "minutes a 1") // the new step has not seen the first event
		m.Stop()

		require.ErrorContains(s, s.StartJob(one).Wait(), `step "minutes" has run before, but this version of the job lacks it`)
		m = s.StartJob(streamtest.VisitJob(stream.Config{Removed: []string{"minutes"}}, "sum"))
		s.Send("visits", 0, 2, "a")
		s.Expect("sum a 1", "sum a 2", "sum a 3", "minutes a 1", "sum a 4")
		require.Contains(s, s.Logged(), `topics="[j.minutes.in.source-visits j.minutes.state]"`)
		m.Stop()
		s.StartJob(one).AwaitReady().Stop()
		require.ErrorContains(s, s.StartJob(two).Wait(), `step "minutes" was removed earlier`)
	})
}

func TestAChangeOfTheGraphGivesUpOnRunningMembers(t *testing.T) {
	tier.Race(t)
	for _, protocol := range [][]kgo.Opt{nil, {kgo.ServerSideBalancer()}} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			old := s.StartJob(streamtest.VisitJob(stream.Config{}, "sum"), persistence.Kafka(protocol...)).AwaitReady()
			m := s.StartJob(streamtest.VisitJob(stream.Config{}, "sum", "minutes"))
			s.Await("the reason", func() bool { return strings.Contains(m.Health().Starting, "still has members") })
			if protocol == nil && !testing.Short() {
				require.ErrorContains(s, m.Wait(), "stop all members of the other version")
			}
			require.NoError(s, old.Health().Ready())
			require.EqualValues(s, 1, s.End("j.definition", 0))
		})
	}
}

func TestAStepWithoutALinkRollsOutAndReadsItsSourceFromTheStart(t *testing.T) {
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 1, "a")
		old := s.StartJob(streamtest.VisitJob(stream.Config{}, "sum"))
		s.Expect("sum a 1", "sum a 2")
		s.StartJob(streamtest.VisitJob(stream.Config{}, "sum", "direct")).AwaitReady()
		s.Expect("sum a 1", "sum a 2", "direct a 1")
		require.NoError(s, old.Health().Alive())
	})
}

func TestOfTwoDefinitionsThatAreWrittenAtOnceTheFirstWins(t *testing.T) {
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		network := s.NewNetwork()
		held := network.Next(kmsg.Produce, kit.Hold)
		slow := s.StartJob(streamtest.VisitJob(stream.Config{}, "sum"), persistence.Kafka(network.Opt()))
		held.Await()
		fast := s.StartJob(streamtest.VisitJob(stream.Config{}, "minutes")).AwaitReady()
		held.Release()
		require.ErrorContains(s, slow.Wait(), `step "minutes" has run before`)
		require.EqualValues(s, 2, s.End("j.definition", 0))
		stored := storedDescription(s)
		require.Equal(s, decoded(s, fast.Description()), stored)
	})
}

func TestAnOldMemberThatJoinsAfterAChangeProcessesNothing(t *testing.T) {
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		network := s.NewNetwork()
		held := network.All(kmsg.JoinGroup, kit.Hold)
		old := s.StartJob(streamtest.VisitJob(stream.Config{}, "sum"), persistence.Kafka(network.Opt()))
		held.Await()
		two := streamtest.VisitJob(stream.Config{}, "sum", "minutes")
		m := s.StartJob(two)
		s.Await("the change", func() bool { return s.End("j.definition", 0) == 2 })
		m.Stop()
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 1, "b")
		held.Release()
		require.ErrorContains(s, old.Wait(), `another version of the job has changed what step "source-visits" reads or writes`)
		s.StartJob(two)
		s.Expect("sum a 1", "sum b 1", "minutes a 1")
	})
}

func TestAnOldMemberThatJoinsDuringAChangeStops(t *testing.T) {
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		one := streamtest.VisitJob(stream.Config{}, "sum")
		s.StartJob(one).AwaitReady().Stop()
		network := s.NewNetwork()
		held := network.Next(kmsg.Produce, kit.Hold)
		m := s.StartJob(streamtest.VisitJob(stream.Config{}, "sum", "minutes"), persistence.Kafka(network.Opt()))
		held.Await()
		old := s.StartJob(one).AwaitReady()
		held.Release()
		require.ErrorContains(s, old.Wait(), "another version of the job has changed")
		m.AwaitReady()
	})
}

func TestALostDefinitionIsRestoredOnlyOnRequest(t *testing.T) {
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "a")
		j := streamtest.VisitJob(stream.Config{}, "sum")
		m := s.StartJob(j)
		want := []string{"sum a 1"}
		s.Expect(want...)
		_, err := s.Kadm.DeleteTopic(s.Ctx, "j.definition")
		require.NoError(s, err)
		require.ErrorContains(s, s.StartJob(j).Wait(), "start the unchanged job once with Config.RestoreDefinition")
		m.AwaitReady().Stop()
		s.StartJob(streamtest.VisitJob(stream.Config{RestoreDefinition: true}, "sum")).AwaitReady().Stop()
		s.StartJob(j)
		s.Send("visits", 0, 0, "a")
		s.Expect(slices.Concat(want, []string{"sum a 2"})...)
	})
}
