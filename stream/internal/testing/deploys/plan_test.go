package deploys

import (
	"maps"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

func planOf(t *testing.T, j *stream.Job) definition.Plan {
	d, err := j.Describe()
	require.NoError(t, err)
	return sealed.Open(d).Plan()
}

func requiredACLs(plan definition.Plan) (acls []definition.ACL) {
	for _, acl := range plan.ACLs {
		if !acl.Optional {
			acls = append(acls, definition.ACL{Resource: acl.Resource, Name: acl.Name, Prefixed: acl.Prefixed, Operations: []string{acl.Operation}})
		}
	}
	return acls
}

// topicSetup is everything that the creator of a topic chooses.
type topicSetup struct {
	Partitions, Replicas int
	Settings             map[string]string
}

// createPlanned creates a topic under another name, as the manual's Terraform example does, and returns that name.
func createPlanned(s *streamtest.Cluster, topic definition.PlannedTopic, sources map[string]int32) string {
	for _, source := range topic.PartitionsLike {
		topic.Partitions = max(topic.Partitions, sources[source])
	}
	if topic.Replication < 0 {
		topic.Replication = 3
	}

	settings := maps.Clone(topic.Recommended)
	maps.Copy(settings, topic.Required)
	configs := make(map[string]*string)
	for name, value := range settings {
		configs[name] = &value
	}

	name := "planned-" + topic.Name
	_, err := s.Kadm.CreateTopic(s.Ctx, topic.Partitions, topic.Replication, configs, name)
	require.NoError(s, err)
	return name
}

func TestAJobCreatesThePlannedTopics(t *testing.T) {
	setupOf := func(s *streamtest.Cluster, topic string) topicSetup {
		settings, _, err := admin.Settings(s.Ctx, s.Admin, []string{topic})
		require.NoError(s, err)
		info := s.Fake.TopicInfo(topic)
		return topicSetup{len(s.Fake.PartitionInfos(topic)), info.NumReplicas, settings[topic]}
	}

	for name, c := range map[string]struct {
		brokers int
		config  stream.Config
	}{
		"one broker":     {1, stream.Config{Replication: 1}},
		"three brokers":  {3, stream.Config{}},
		"other settings": {3, stream.Config{Partitions: 3, DeadLetters: true, LinkRetention: time.Hour}},
		"two replicas":   {3, stream.Config{Replication: 2}},
		"five replicas":  {5, stream.Config{Replication: 5}},
	} {
		t.Run(name, func(t *testing.T) {
			j := streamtest.VisitJob(c.config, "both", "direct")
			plan := planOf(t, j)
			streamtest.RunWithBrokers(t, c.brokers, 1, nil, func(s *streamtest.Cluster) {
				revealDefaults(s)
				s.GrowTo("clicks", 2)
				s.StartJob(j).AwaitReady()

				created := make(map[string]topicSetup)
				for topic := range s.PartitionCounts() {
					created[topic] = setupOf(s, topic)
				}

				planned := make(map[string]topicSetup)
				for _, topic := range plan.Topics {
					if !topic.Optional {
						planned[topic.Name] = setupOf(s, createPlanned(s, topic, map[string]int32{"visits": 1, "clicks": 2}))
					}
				}
				require.Equal(s, created, planned)
			})
		})
	}
}

// revealDefaults makes a dry run of CreateTopics return the default min.insync.replicas, as Kafka does and kfake does not.
func revealDefaults(s *streamtest.Cluster) {
	s.Fake.ControlKey(kmsg.CreateTopics.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		s.Fake.KeepControl()
		request := r.(*kmsg.CreateTopicsRequest)
		topic := request.Topics[0]

		response := request.ResponseKind().(*kmsg.CreateTopicsResponse)
		response.Topics = []kmsg.CreateTopicsResponseTopic{{
			Topic:             topic.Topic,
			ReplicationFactor: topic.ReplicationFactor,
			Configs:           []kmsg.CreateTopicsResponseTopicConfig{{Name: "min.insync.replicas", Value: new("1")}},
		}}
		return response, nil, request.ValidateOnly && topic.ReplicationFactor > 0
	})
}

func TestAdviceForATopicNameThatCollides(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CreateTopic("j_late", 1, nil)
		err := s.StartJob(streamtest.VisitJob(stream.Config{}, "sum")).Wait()
		require.ErrorIs(s, err, kerr.InvalidTopicException)
		require.Regexp(s, "the name of topic j.late collides .*; delete the other topic", err.Error())
		require.NotContains(s, err.Error(), "create them yourself")

		s.DeleteTopics("j_late")
		s.StartJob(streamtest.VisitJob(stream.Config{}, "sum")).AwaitReady()
	})
}

func TestAdviceForMoreReplicasThanBrokers(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		err := s.StartJob(streamtest.VisitJob(stream.Config{Replication: 4}, "sum")).Wait()
		require.ErrorContains(s, err, "set Config.Replication")
		require.NotContains(s, err.Error(), "create them yourself")

		s.StartJob(streamtest.VisitJob(stream.Config{Replication: 3}, "sum")).AwaitReady()
	})
}

func TestARefusedStartNamesAllMissingTopics(t *testing.T) {
	j := streamtest.VisitJob(stream.Config{}, "sum")
	streamtest.RunWithACLs(t, 2, requiredACLs(planOf(t, j)), func(s *streamtest.Cluster, user persistence.Option) {
		s.CreateTopic("j.sum.state", 3, map[string]string{"cleanup.policy": "compact"})
		err := s.StartJob(j, user).Wait()
		require.ErrorIs(s, err, kerr.TopicAuthorizationFailed)
		require.ErrorContains(s, err, `
j.definition: partitions=1 cleanup.policy=compact
j.late: partitions=2 cleanup.policy=delete
j.source-visits.state: partitions=2 cleanup.policy=compact
j.sum.in.source-visits: partitions=3 cleanup.policy=delete retention.bytes=-1 retention.ms=-1`)
		require.NotContains(s, err.Error(), "j.sum.state")
	})
}

func TestAJobWithLinkRetentionRunsWithOnlyReadAndWrite(t *testing.T) {
	j := streamtest.VisitJob(stream.Config{LinkRetention: time.Hour}, "sum")
	plan := planOf(t, j)
	streamtest.RunWithACLs(t, 1, requiredACLs(plan), func(s *streamtest.Cluster, user persistence.Option) {
		for _, topic := range plan.Topics {
			s.CreateTopic(topic.Name, 1, topic.Required)
		}
		s.SendBulk()
		s.Send("visits", 0, 0, "a")
		m := s.StartJob(j, user)
		s.Expect("sum a 1")

		time.Sleep(time.Minute) // several purges
		require.Zero(s, s.LinkStart())
		require.NoError(s, m.Health().Purge)
		require.NotContains(s, s.Logged(), "deleting processed records failed")
	})
}
