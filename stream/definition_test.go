package stream_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

func TestAJobStoresItsDescriptionOnce(t *testing.T) {
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		_, err := stream.ReadDescription(s.Ctx, s.Admin, "j")
		require.ErrorIs(s, err, stream.ErrNoDescription)
		j := siteJob(stream.Config{DeadLetters: true}, "sum", "direct")
		s.start(j).ready().stop()
		m := s.start(j).ready()
		m.Description().Steps[0].Links[0] = "changed by the caller"
		stored, err := stream.ReadDescription(s.Ctx, s.Admin, "j")
		require.NoError(s, err)
		require.Equal(s, m.Description(), stored)
		require.EqualValues(s, 1, s.End("j.definition", 0))

		require.Equal(s, []string{"j.source-visits", "j.sum", "j.direct"}, stored.Groups())
		listed := map[string]int{}
		for _, topic := range stored.Topics() {
			if topic.Role != "source" && topic.Role != "output" {
				listed[topic.Name]++
			}
		}
		require.Equal(s, s.partitions(), listed)
	})
}

func TestAddingAndRemovingAStep(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		one, two := siteJob(stream.Config{}, "sum"), siteJob(stream.Config{}, "sum", "minutes")
		s.send("visits", 0, 0, "a")
		old := s.start(one)
		s.expect("sum a 1")

		m := s.start(two)
		s.await("the reason", func() bool { return strings.Contains(m.Health().Starting, "group j.source-visits still has members") })
		require.NotContains(s, s.partitions(), "j.minutes.in.source-visits")
		old.stop()
		m.ready()
		s.await("the sender's time in the new step, without a new event", func() bool {
			p := m.Health().Steps[2].Health.Partitions
			return len(p) == 1 && p[0].EventTime != nil && p[0].EventTime.Watermark.Equal(s.epoch)
		})
		s.send("visits", 0, 0, "a")
		s.send("visits", 0, 1, "a")
		s.expect("sum a 1", "sum a 2", "sum a 3", "minutes a 1") // the new step has not seen the first event
		m.stop()

		require.ErrorContains(s, s.start(one).wait(), `step "minutes" has run before, but this version of the job lacks it`)
		m = s.start(siteJob(stream.Config{Removed: []string{"minutes"}}, "sum"))
		s.send("visits", 0, 2, "a")
		s.expect("sum a 1", "sum a 2", "sum a 3", "minutes a 1", "sum a 4")
		require.Contains(s, s.logged(), `topics="[j.minutes.in.source-visits j.minutes.state]"`)
		m.stop()
		s.start(one).ready().stop()
		require.ErrorContains(s, s.start(two).wait(), `step "minutes" was removed earlier`)
	})
}

func TestAChangeOfTheGraphGivesUpOnRunningMembers(t *testing.T) {
	tier.Race(t)
	for _, protocol := range [][]kgo.Opt{nil, {kgo.ServerSideBalancer()}} {
		atSite(t, 1, func(s *site) {
			old := s.start(siteJob(stream.Config{}, "sum"), persistence.Kafka(protocol...)).ready()
			m := s.start(siteJob(stream.Config{}, "sum", "minutes"))
			s.await("the reason", func() bool { return strings.Contains(m.Health().Starting, "still has members") })
			if protocol == nil && !testing.Short() {
				require.ErrorContains(s, m.wait(), "stop all members of the other version")
			}
			require.NoError(s, old.Health().Ready())
			require.EqualValues(s, 1, s.End("j.definition", 0))
		})
	}
}

func TestAStepWithoutALinkRollsOutAndReadsItsSourceFromTheStart(t *testing.T) {
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		s.send("visits", 0, 0, "a")
		s.send("visits", 0, 1, "a")
		old := s.start(siteJob(stream.Config{}, "sum"))
		s.expect("sum a 1", "sum a 2")
		s.start(siteJob(stream.Config{}, "sum", "direct")).ready()
		s.expect("sum a 1", "sum a 2", "direct a 1")
		require.NoError(s, old.Health().Alive())
	})
}

func TestOfTwoDefinitionsThatAreWrittenAtOnceTheFirstWins(t *testing.T) {
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		network := s.NewNetwork()
		held := network.Next(kmsg.Produce, kit.Hold)
		slow := s.start(siteJob(stream.Config{}, "sum"), persistence.Kafka(network.Opt()))
		held.Await()
		fast := s.start(siteJob(stream.Config{}, "minutes")).ready()
		held.Release()
		require.ErrorContains(s, slow.wait(), `step "minutes" has run before`)
		require.EqualValues(s, 2, s.End("j.definition", 0))
		stored, err := stream.ReadDescription(s.Ctx, s.Admin, "j")
		require.NoError(s, err)
		require.Equal(s, fast.Description(), stored)
	})
}

func TestAnOldMemberThatJoinsAfterAChangeProcessesNothing(t *testing.T) {
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		network := s.NewNetwork()
		held := network.All(kmsg.JoinGroup, kit.Hold)
		old := s.start(siteJob(stream.Config{}, "sum"), persistence.Kafka(network.Opt()))
		held.Await()
		two := siteJob(stream.Config{}, "sum", "minutes")
		m := s.start(two)
		s.await("the change", func() bool { return s.End("j.definition", 0) == 2 })
		m.stop()
		s.send("visits", 0, 0, "a")
		s.send("visits", 0, 1, "b")
		held.Release()
		require.ErrorContains(s, old.wait(), `another version of the job has changed what step "source-visits" reads or writes`)
		s.start(two)
		s.expect("sum a 1", "sum b 1", "minutes a 1")
	})
}

func TestAnOldMemberThatJoinsDuringAChangeStops(t *testing.T) {
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		one := siteJob(stream.Config{}, "sum")
		s.start(one).ready().stop()
		network := s.NewNetwork()
		held := network.Next(kmsg.Produce, kit.Hold)
		m := s.start(siteJob(stream.Config{}, "sum", "minutes"), persistence.Kafka(network.Opt()))
		held.Await()
		old := s.start(one).ready()
		held.Release()
		require.ErrorContains(s, old.wait(), "another version of the job has changed")
		m.ready()
	})
}

func TestALostDefinitionIsRestoredOnlyOnRequest(t *testing.T) {
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		s.send("visits", 0, 0, "a")
		j := siteJob(stream.Config{}, "sum")
		m := s.start(j)
		want := []string{"sum a 1"}
		s.expect(want...)
		_, err := s.admin.DeleteTopic(s.Ctx, "j.definition")
		require.NoError(s, err)
		require.ErrorContains(s, s.start(j).wait(), "start the unchanged job once with Config.RestoreDefinition")
		m.ready().stop()
		s.start(siteJob(stream.Config{RestoreDefinition: true}, "sum")).ready().stop()
		s.start(j)
		s.send("visits", 0, 0, "a")
		s.expect(slices.Concat(want, []string{"sum a 2"})...)
	})
}
