package stream_test

import (
	"context"
	"io"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// runOnce lets the step "sum" count one visit of the key "a", and stops the job.
func (s *site) runOnce(config stream.Config) {
	s.send("visits", 0, 0, "a")
	m := s.start(siteJob(config, "sum"))
	s.expect("sum a 1")
	if config.Bounded {
		require.NoError(s, m.wait())
	}
	m.stop()
}

func (s *site) deleteTopics(topics ...string) {
	deleted, err := s.admin.DeleteTopics(s.Ctx, topics...)
	require.NoError(s, err)
	require.NoError(s, deleted.Error())
}

func (s *site) expireOffsets(groups ...string) {
	deleted, err := s.admin.DeleteGroups(s.Ctx, groups...)
	require.NoError(s, err)
	require.NoError(s, deleted.Error())
}

func (s *site) ends(topic string) kadm.Offsets {
	ends, err := s.admin.ListEndOffsets(s.Ctx, topic)
	require.NoError(s, err)
	return ends.Offsets()
}

func (s *site) deleteRecords(before kadm.Offsets) {
	deleted, err := s.admin.DeleteRecords(s.Ctx, before)
	require.NoError(s, err)
	require.NoError(s, deleted.Error())
}

// refuses expects a start to fail without creating a topic.
func (s *site) refuses(j *stream.Job, message string) {
	s.Helper()
	before := s.partitions()
	require.ErrorContains(s, s.start(j).wait(), message)
	require.Equal(s, before, s.partitions())
}

func TestALostTopicIsNotCreatedAgain(t *testing.T) {
	tier.Long(t)
	for _, lost := range []string{siteLink, "j.sum.state"} {
		atSite(t, 1, func(s *site) {
			s.runOnce(stream.Config{})
			s.deleteTopics(lost, "j.late")
			s.expireOffsets("j.sum")
			s.refuses(siteJob(stream.Config{}, "sum"), "topic "+lost+" was deleted")
			s.refuses(siteJob(stream.Config{RestoreDefinition: true}, "sum"), "topic "+lost+" was deleted")
			s.CreateTopic(lost, 1, nil)
			s.refuses(siteJob(stream.Config{}, "sum"), "topic "+lost+" was replaced")

			s.start(siteJob(stream.Config{Removed: []string{"sum"}}, "minutes"))
			s.send("visits", 0, 1, "a")
			s.send("visits", 0, 2, "a")
			s.expect("sum a 1", "minutes a 1")
		})
	}
}

func TestAStateTopicCanBeRestoredFromABackup(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.runOnce(stream.Config{})
		backup := s.Read("j.sum.state", 0)
		s.deleteTopics("j.sum.state", "j.source-visits.state") // a source's is created again
		s.CreateTopic("j.sum.state", 1, map[string]string{"cleanup.policy": "compact"})
		require.NoError(s, s.Client().ProduceSync(s.Ctx, backup...).FirstErr())
		s.expireOffsets("j.sum")
		s.refuses(siteJob(stream.Config{}, "sum"), "was replaced")
		s.start(siteJob(stream.Config{RestoreDefinition: true}, "sum")).ready().stop()
		s.send("visits", 0, 0, "a")
		s.start(siteJob(stream.Config{}, "sum"))
		s.expect("sum a 1", "sum a 2")
	})
}

func TestAJobWithoutTopicsStartsOverOnlyWithoutItsGroups(t *testing.T) {
	tier.Long(t)
	for _, bounded := range []bool{false, true} {
		atSite(t, 1, func(s *site) {
			config := stream.Config{Bounded: bounded}
			s.runOnce(config)
			s.deleteTopics(slices.Collect(maps.Keys(s.partitions()))...)
			s.refuses(siteJob(config, "sum"), `"j.source-visits"`)
			s.refuses(siteJob(stream.Config{Bounded: bounded, RestoreDefinition: true}, "sum"), "topic "+siteLink+" was deleted")
			s.expireOffsets("j.source-visits")
			s.start(siteJob(config, "sum"))
			s.expect("sum a 1", "sum a 1")
		})
	}
}

func TestADeployThatCannotPrepareItsTopicsCanBeRolledBack(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.runOnce(stream.Config{})
		require.ErrorIs(s, s.start(siteJob(stream.Config{Replication: 7}, "sum", "direct")).wait(), kerr.InvalidReplicationFactor)
		s.CreateTopic("j.direct.state", 1, nil)
		require.ErrorContains(s, s.start(siteJob(stream.Config{}, "sum", "direct")).wait(), "cleanup.policy=delete")
		s.CreateTopic("j.minutes.in.source-visits", 1, nil)
		require.ErrorContains(s, s.start(siteJob(stream.Config{}, "sum", "minutes")).wait(), "retention.ms")
		s.send("visits", 0, 0, "a")
		s.start(siteJob(stream.Config{}, "sum"))
		s.expect("sum a 1", "sum a 2")
	})
}

func TestStateTopicsGetTheSettingsOfAModuleThatTheBrokersAllow(t *testing.T) {
	atSite(t, 1, func(s *site) {
		configs := func(topic string) map[string]string {
			described, err := s.admin.DescribeTopicConfigs(s.Ctx, topic)
			require.NoError(s, err)
			all := make(map[string]string)
			for _, c := range described[0].Configs {
				all[c.Key] = c.MaybeValue()
			}
			return all
		}
		s.brokers.ControlKey(kmsg.CreateTopics.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			s.brokers.KeepControl()
			topic, response := r.(*kmsg.CreateTopicsRequest).Topics[0], r.ResponseKind().(*kmsg.CreateTopicsResponse)
			response.Topics = []kmsg.CreateTopicsResponseTopic{{Topic: topic.Topic, ErrorCode: kerr.PolicyViolation.Code}}
			return response, nil, topic.Topic == "j.direct.state" &&
				slices.ContainsFunc(topic.Configs, func(c kmsg.CreateTopicsRequestTopicConfig) bool { return c.Name == "segment.ms" })
		})
		s.start(siteJob(stream.Config{}, "sum", "direct")).ready()
		require.Contains(s, s.logged(), "topic=j.direct.state rejected=segment.ms")
		require.Equal(s, "604800000", configs("j.direct.state")["delete.retention.ms"])

		module, err := persistence.New(s.options(persistence.SnapshotTopic("plain"), persistence.TransactionalIDPrefix("plain"), persistence.CreateSnapshotTopic(-1, nil),
			persistence.Kafka(kgo.ConsumerGroup("plain"), kgo.ConsumeTopics("clicks")))...)
		require.NoError(s, err)
		defer module.Close(s.Ctx)
		require.ErrorIs(s, module.Run(s.Ctx, func(context.Context, *persistence.Partition) error { return io.EOF }), io.EOF)
		require.Equal(s, configs("plain"), configs("j.sum.state"))
	})
}

func TestAStepWithALinkIsNotRebuilt(t *testing.T) {
	for _, bounded := range []bool{false, true} {
		atSite(t, 1, func(s *site) {
			s.runOnce(stream.Config{})
			j, state := siteJob(stream.Config{Bounded: bounded}, "sum"), s.End("j.sum.state", 0)
			s.deleteRecords(kadm.Offsets{siteLink: {0: {Topic: siteLink, At: 1}}})
			s.send("visits", 0, 0, "a")
			s.expireOffsets("j.sum")
			require.ErrorContains(s, s.start(j, persistence.OnMismatch(persistence.OffsetMissing, persistence.Fail)).wait(), "Rebuild is not available")
			_, err := j.NewMember(persistence.Kafka(kgo.SeedBrokers(s.Brokers...)), persistence.OnMismatch(persistence.OffsetMissing, persistence.Rebuild))
			require.ErrorContains(s, err, "Rebuild is not available")
			require.Equal(s, state, s.End("j.sum.state", 0))
			s.start(j)
			s.expect("sum a 1", "sum a 2")
		})
	}
}

func TestRecoveryFromExpiredOffsets(t *testing.T) {
	tier.Long(t)
	for _, retained := range []bool{false, true} {
		atSite(t, 1, func(s *site) {
			s.runOnce(stream.Config{})
			j := siteJob(stream.Config{}, "sum")
			s.send("visits", 0, 1, "a")
			s.expireOffsets("j.source-visits", "j.sum")
			if !retained {
				s.deleteRecords(s.ends("visits"))
				err := s.start(j).wait()
				require.ErrorIs(s, err, persistence.OffsetBelowInput)
				require.NotContains(s, err.Error(), "OnMismatch(OffsetBelowInput, Rebuild)")
				s.send("visits", 0, 1, "a")
				s.start(j, persistence.OnMismatch(persistence.OffsetBelowInput, persistence.Accept)).ready().stop()
			}
			s.start(j)
			s.expect("sum a 1", "sum a 2")
		})
	}
}

func TestRunLogsItsFailure(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.deleteTopics("out")
		require.Error(s, s.start(siteJob(stream.Config{}, "sum")).wait())
		require.Equal(s, 1, strings.Count(s.logged(), `level=ERROR msg="the job has failed; shutting down" job=j error="output topic out does not exist`))
	})
}
