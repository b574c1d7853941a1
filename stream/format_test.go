package stream_test

import (
	"encoding/json"
	"fmt"
	"slices"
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
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// atSiteWithEachFormat runs a subtest for each value of Config.Format that selects one.
func atSiteWithEachFormat(t *testing.T, partitions int32, test func(s *site, jobFormat int)) {
	for jobFormat := 1; jobFormat <= 2; jobFormat++ {
		t.Run(fmt.Sprint("format ", jobFormat), func(t *testing.T) {
			atSite(t, partitions, func(s *site) { test(s, jobFormat) })
		})
	}
}

// storedFormats returns the format of each record of the job's definition.
func (s *site) storedFormats() (formats []int) {
	for _, r := range s.Read("j.definition", 0) {
		var stored struct{ Format int }
		require.NoError(s, json.Unmarshal(r.Value, &stored))
		formats = append(formats, stored.Format)
	}
	return formats
}

func (s *site) hasLedger(step string) bool {
	return slices.ContainsFunc(s.Read("j."+step+".state", 0), func(r *kgo.Record) bool { return format.IsLedger(r.Key) })
}

// rewind sets a group's offsets to the starts of the topics, as an operator's tool does.
func (s *site) rewind(group string, topics ...string) {
	starts, err := s.admin.ListStartOffsets(s.Ctx, topics...)
	require.NoError(s, err)
	require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, group, starts.Offsets()))
}

// awaitRefusal stops the member once it has refused a partition for the given reason.
func (m *siteMember) awaitRefusal(reason string) {
	m.site.Helper()
	m.site.await("a refusal", func() bool {
		for _, step := range m.Health().Steps {
			for _, p := range step.Health.Partitions {
				if p.Err != nil && strings.Contains(p.Err.Error(), reason) {
					return true
				}
			}
		}
		return false
	})
	m.stop()
}

func TestANewJobGetsFormat2AndCannotReturn(t *testing.T) {
	for _, restore := range []bool{false, true} {
		atSite(t, 1, func(s *site) {
			s.runOnce(stream.Config{RestoreDefinition: restore})
			s.refuses(siteJob(stream.Config{Format: 1}, "sum"), "Config.Format is 1, but the job has format 2")
			require.Equal(s, []int{2}, s.storedFormats())
		})
	}

	_, err := siteJob(stream.Config{Format: 3}, "sum").Describe()
	require.ErrorContains(t, err, "Format 3: must be 1 or 2")
}

func TestAJobKeepsItsFormatEvenWithoutDefinitionAndOffsets(t *testing.T) {
	tier.Long(t)
	atSiteWithEachFormat(t, 1, func(s *site, jobFormat int) {
		s.runOnce(stream.Config{Format: jobFormat})
		s.start(siteJob(stream.Config{}, "sum")).ready().stop()

		s.deleteTopics("j.definition")
		s.expireOffsets("j.source-visits", "j.sum")
		if jobFormat == 2 {
			s.refuses(siteJob(stream.Config{RestoreDefinition: true, Format: 1}, "sum"), "the job has format 2")
		}

		s.send("visits", 0, 0, "a")
		s.start(siteJob(stream.Config{RestoreDefinition: true}, "sum"))
		s.expect("sum a 1", "sum a 2")
		require.Equal(s, []int{jobFormat}, s.storedFormats())
		require.Equal(s, jobFormat == 2, s.hasLedger("sum"))
	})
}

// An older release that restores a definition always writes format 1.
func TestAPartitionOfFormat2IsRefusedUnderADefinitionOfFormat1(t *testing.T) {
	atSite(t, 1, func(s *site) {
		j := siteJob(stream.Config{}, "direct")
		s.send("visits", 0, 0, "a")
		s.start(j).ready().stop()
		stored := string(s.Read("j.definition", 0)[0].Value)
		wrong := strings.Replace(stored, `"Format":2,"Revision":1`, `"Format":1,"Revision":2`, 1)
		s.produceAll(&kgo.Record{Topic: "j.definition", Key: []byte("wrong"), Value: []byte(wrong)})

		s.start(j).awaitRefusal("the partition has job format 2")
		s.expireOffsets("j.direct")
		s.start(j).awaitRefusal("the partition has job format 2")

		s.send("visits", 0, 1, "a")
		s.start(siteJob(stream.Config{Format: 2}, "direct"))
		s.expect("direct a 1")
	})
}

func TestASwitchKeepsStateWaitingEventsAndSourceOffsets(t *testing.T) {
	tier.Long(t)
	job := func(jobFormat int) *stream.Job {
		j := stream.NewJob("j", stream.Config{Format: jobFormat})
		events := stream.Merge(stream.From(j, "visits", stream.Source[string]{}), stream.From(j, "clicks", stream.Source[string]{}))
		stream.Fold("text", stream.By(events, func(string) string { return "all" }), func(k *stream.Key[string, string, string], e stream.Event[string]) error {
			k.State += e.Value
			k.Emit(k.State)
			return nil
		}, nil).To("out", nil, nil)
		return j
	}
	atSite(t, 1, func(s *site) {
		s.send("visits", 0, 0, "a")
		s.send("clicks", 0, 1, "b")
		s.send("visits", 0, 4, "d")
		s.send("visits", 0, 8, "f")
		old := s.start(job(1))
		s.expect("a")

		m := s.start(job(2))
		s.await("the reason", func() bool { return strings.Contains(m.Health().Starting, "the job switches to format 2") })
		require.Equal(s, []int{1}, s.storedFormats())
		old.stop()
		m.ready()
		s.send("clicks", 0, 2, "c")
		s.send("clicks", 0, 6, "e")
		s.expect("a", "ab", "abc", "abcd")
		m.stop()
		require.True(s, s.hasLedger("text"))

		s.rewind("j.text", "j.text.in.source-visits", "j.text.in.source-clicks")
		s.send("visits", 0, 10, "-")
		s.send("clicks", 0, 10, "-")
		s.start(job(0))
		s.expect("a", "ab", "abc", "abcd", "abcde", "abcdef")
		require.Empty(s, s.Read("j.late", 0))
	})
}

func TestASwitchWaitsForAMemberThatJoinsDuringIt(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.runOnce(stream.Config{Format: 1})
		network := s.NewNetwork()
		held := network.Next(kmsg.Produce, kit.Hold)
		m := s.start(siteJob(stream.Config{Format: 2}, "sum"), persistence.Kafka(network.Opt()))
		held.Await()
		old := s.start(siteJob(stream.Config{}, "sum")).ready()
		held.Release()

		s.await("the reason", func() bool { return strings.Contains(m.Health().Starting, "still has members") })
		m.stop()
		require.Equal(s, []int{1, 2}, s.storedFormats())
		require.ErrorContains(s, old.wait(), "has changed its format from 1 to 2")

		s.send("visits", 0, 0, "a")
		s.start(siteJob(stream.Config{}, "sum")) // any member completes the switch
		s.expect("sum a 1", "sum a 2")
		require.Equal(s, []int{1, 2, 2}, s.storedFormats())
	})
}

func TestTheFirstDefinitionDecidesTheFormatOfANewJob(t *testing.T) {
	atSite(t, 1, func(s *site) {
		network := s.NewNetwork()
		held := network.Next(kmsg.Produce, kit.Hold)
		slow := s.start(siteJob(stream.Config{}, "sum"), persistence.Kafka(network.Opt()))
		held.Await()
		s.runOnce(stream.Config{Format: 1})
		held.Release()

		slow.ready()
		s.send("visits", 0, 0, "a")
		s.expect("sum a 1", "sum a 2")
		require.False(s, s.hasLedger("sum"))
	})
}

func TestABoundedRunCannotSwitch(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.runOnce(stream.Config{Bounded: true, Format: 1})
		s.refuses(siteJob(stream.Config{Bounded: true, Format: 2}, "sum"), "the bounded run began with format 1")
	})
}

func TestALedgerDoesNotSkipTheEventsOfARecreatedLink(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.runOnce(stream.Config{})
		time.Sleep(time.Second) // the new records need a later timestamp
		s.deleteTopics(siteLink)
		s.CreateTopic(siteLink, 1, map[string]string{"retention.ms": "-1"})
		require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, "j.sum", kadm.Offsets{siteLink: {0: {Topic: siteLink, LeaderEpoch: -1}}}))

		s.send("visits", 0, 0, "a")
		m := s.start(siteJob(stream.Config{RestoreDefinition: true}, "sum"), persistence.OnMismatch(persistence.InputRecreated, persistence.Accept),
			persistence.OnMismatch(persistence.SourceAboveInput, persistence.Accept))
		require.ErrorContains(s, m.wait(), "the link was truncated or recreated")
	})
}

func TestReplacingAStepGetsPastADamagedPack(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.runOnce(stream.Config{})
		s.produceAll(&kgo.Record{Topic: siteLink, Key: []byte("a"), Value: []byte("not what was sent"),
			Headers: []kgo.RecordHeader{{Key: format.FlowPack, Value: []byte("1")}}})
		require.ErrorContains(s, s.start(siteJob(stream.Config{DeadLetters: true}, "sum")).wait(), `see "Replacing a step"`)

		s.start(siteJob(stream.Config{Removed: []string{"sum"}}, "minutes"))
		s.send("visits", 0, 1, "a")
		s.send("visits", 0, 2, "a")
		s.expect("sum a 1", "minutes a 1")
	})
}

func TestReplacingAStepGetsPastADamagedLedger(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.runOnce(stream.Config{})
		s.rewriteLedger(func(r *kgo.Record) { r.Value = []byte{} })
		require.ErrorContains(s, s.start(siteJob(stream.Config{}, "sum")).wait(), "the ledger of partition 0 cannot be read")

		s.start(siteJob(stream.Config{Removed: []string{"sum"}}, "minutes"))
		s.send("visits", 0, 1, "a")
		s.send("visits", 0, 2, "a")
		s.expect("sum a 1", "minutes a 1")
	})
}
