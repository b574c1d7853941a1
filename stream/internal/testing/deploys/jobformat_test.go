package deploys

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// storedFormats returns the format of each record of the job's definition.
func storedFormats(s *streamtest.Cluster) (formats []int) {
	for _, r := range s.Read("j.definition", 0) {
		var stored struct{ Format int }
		require.NoError(s, json.Unmarshal(r.Value, &stored))
		formats = append(formats, stored.Format)
	}
	return formats
}

// The tests of the switch only relabel a job as format 1. The archives in integration/releases have the links and state of that format.

func TestAJobOfFormat1SwitchesByItself(t *testing.T) {
	for _, config := range []stream.Config{{}, {Bounded: true}} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.CountOneVisit(stream.Config{})
			s.LabelAsFormat1("source-visits", "sum")

			s.Send("visits", 0, 0, "a")
			m := s.StartJob(streamtest.VisitJob(config, "sum"))
			s.Expect("sum a 1", "sum a 2")
			if config.Bounded {
				require.NoError(s, m.Wait())
			}
			require.Equal(s, []int{1, 2, 2}, storedFormats(s))
			require.Contains(s, s.Logged(), "switched the job's topics from format 1 to format 2")
		})
	}
}

func TestAFinishedBoundedRunOfFormat1SwitchesAndStaysFinished(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		bounded := stream.Config{Bounded: true}
		s.CountOneVisit(bounded)
		s.LabelAsFormat1("source-visits", "sum")

		s.Send("visits", 0, 0, "a")
		require.NoError(s, s.StartJob(streamtest.VisitJob(bounded, "sum")).Wait())
		require.Equal(s, []string{"sum a 1"}, s.Outputs())
		require.Equal(s, []int{1, 2, 2}, storedFormats(s))
	})
}

func TestALostDefinitionIsRestoredWithASwitchOnlyIfTheJobHasFormat1(t *testing.T) {
	for hasFormat1, want := range map[bool][]int{false: {2}, true: {2, 2}} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.CountOneVisit(stream.Config{})
			if hasFormat1 {
				s.LabelAsFormat1("source-visits", "sum")
			}
			s.DeleteTopics("j.definition")
			s.ExpireOffsets("j.source-visits", "j.sum")

			s.Send("visits", 0, 0, "a")
			s.StartJob(streamtest.VisitJob(stream.Config{RestoreDefinition: true}, "sum"))
			s.Expect("sum a 1", "sum a 2")
			require.Equal(s, want, storedFormats(s))
		})
	}
}

// joinGroup adds a member to the group of the step "sum" that commits nothing, and returns a function that removes it.
func joinGroup(s *streamtest.Cluster) (leave func()) {
	client := s.Client(kgo.ConsumerGroup("j.sum"), kgo.ConsumeTopics(streamtest.SumLink), kgo.DisableAutoCommit())
	s.Await("a member of the group", func() bool {
		id, _ := client.GroupMetadata()
		return id != ""
	})
	return client.Close
}

func TestTheSwitchIsRefusedWhileAMemberRuns(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := streamtest.VisitJob(stream.Config{}, "sum")
		s.CountOneVisit(stream.Config{})
		s.LabelAsFormat1("source-visits", "sum")
		leave := joinGroup(s)

		s.RequireRefusal(j, "cannot switch to format 2 while group j.sum still has members; stop all members")
		require.Equal(s, []int{1}, storedFormats(s), "the running members are not disturbed")

		m := s.StartJob(j)
		s.Await("the reason", func() bool { return strings.Contains(m.Health().Starting, "the job's topics have format 1") })
		leave()
		s.Send("visits", 0, 0, "a")
		s.Expect("sum a 1", "sum a 2")
	})
}

func TestTheSwitchWaitsForAMemberThatJoinsDuringIt(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := streamtest.VisitJob(stream.Config{}, "sum")
		s.CountOneVisit(stream.Config{})
		s.LabelAsFormat1("source-visits", "sum")

		network := s.NewNetwork()
		held := network.Next(kmsg.Produce, kit.Hold)
		m := s.StartJob(j, persistence.Kafka(network.Opt()))
		held.Await()
		leave := joinGroup(s)
		held.Release()

		s.Await("the reason", func() bool { return strings.Contains(m.Health().Starting, "still has members") })
		m.Stop()
		require.Equal(s, []int{1, 2}, storedFormats(s))
		leave()

		s.Send("visits", 0, 0, "a")
		s.StartJob(j) // any member completes the switch
		s.Expect("sum a 1", "sum a 2")
		require.Equal(s, []int{1, 2, 2}, storedFormats(s))
	})
}

func TestATakeoverOfABoundedRunChecksTheDefinition(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "a")
		network := s.NewNetwork()
		held := network.Next(kmsg.JoinGroup, kit.Hold)
		j := stream.NewJob("j", stream.Config{Bounded: true})
		stream.From(j, "visits", stream.Source[string]{}).To("out", nil, nil)
		m := s.StartJob(j, persistence.Kafka(network.Opt()))
		held.Await()

		stored := string(s.Read("j.definition", 0)[0].Value)
		changed := strings.Replace(stored, `"Format":2,"Revision":1`, `"Format":1,"Revision":2`, 1)
		s.ProduceAll(&kgo.Record{Topic: "j.definition", Key: []byte("changed"), Value: []byte(changed)})
		held.Release()

		require.ErrorContains(s, m.Wait(), "another version of the job has changed its format")
		require.Empty(s, s.Outputs())
	})
}

func TestALedgerDoesNotSkipTheEventsOfARecreatedLink(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CountOneVisit(stream.Config{})
		time.Sleep(time.Second) // the new records need a later timestamp
		s.DeleteTopics(streamtest.SumLink)
		s.CreateTopic(streamtest.SumLink, 1, map[string]string{"retention.ms": "-1"})
		require.NoError(s, s.Kadm.CommitAllOffsets(s.Ctx, "j.sum", kadm.Offsets{streamtest.SumLink: {0: {Topic: streamtest.SumLink, LeaderEpoch: -1}}}))

		s.Send("visits", 0, 0, "a")
		m := s.StartJob(streamtest.VisitJob(stream.Config{RestoreDefinition: true}, "sum"), persistence.OnMismatch(persistence.InputRecreated, persistence.Accept),
			persistence.OnMismatch(persistence.SourceAboveInput, persistence.Accept))
		require.ErrorContains(s, m.Wait(), "the link was truncated or recreated")
	})
}

func TestReplacingAStepGetsPastADamagedPack(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CountOneVisit(stream.Config{})
		s.ProduceAll(&kgo.Record{Topic: streamtest.SumLink, Key: []byte("a"), Value: []byte("not what was sent"),
			Headers: []kgo.RecordHeader{{Key: format.FlowPack, Value: []byte("1")}}})
		require.ErrorContains(s, s.StartJob(streamtest.VisitJob(stream.Config{DeadLetters: true}, "sum")).Wait(), `see "Replacing a step"`)

		s.StartJob(streamtest.VisitJob(stream.Config{Removed: []string{"sum"}}, "minutes"))
		s.Send("visits", 0, 1, "a")
		s.Send("visits", 0, 2, "a")
		s.Expect("sum a 1", "minutes a 1")
	})
}

func TestReplacingAStepGetsPastADamagedLedger(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CountOneVisit(stream.Config{})
		s.RewriteLedger(func(r *kgo.Record) { r.Value = []byte{} })
		require.ErrorContains(s, s.StartJob(streamtest.VisitJob(stream.Config{}, "sum")).Wait(), "the ledger of partition 0 cannot be read")

		s.StartJob(streamtest.VisitJob(stream.Config{Removed: []string{"sum"}}, "minutes"))
		s.Send("visits", 0, 1, "a")
		s.Send("visits", 0, 2, "a")
		s.Expect("sum a 1", "minutes a 1")
	})
}
