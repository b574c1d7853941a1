package production

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"maps"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// printedPlan returns the output of fencectl plan.
func (s *secured) printedPlan(job *stream.Job) (plan definition.Plan) {
	description, err := job.Describe()
	require.NoError(s, err)
	text, err := json.Marshal(description)
	require.NoError(s, err)

	printed, err := exec.Command(s.fencectl, "plan", "--job-file", s.file("job.json", string(text))).Output()
	require.NoError(s, err)
	require.NoError(s, json.Unmarshal(printed, &plan))
	return plan
}

// apply creates a plan's topics and its required ACLs. sources has the partition count of each source.
func (s *secured) apply(plan definition.Plan, user string, sources map[string]int32) {
	for _, topic := range plan.Topics {
		for _, source := range topic.PartitionsLike {
			topic.Partitions = max(topic.Partitions, sources[source])
		}
		maps.Copy(topic.Recommended, topic.Required)
		configs := make(map[string]*string)
		for name, value := range topic.Recommended {
			configs[name] = &value
		}
		_, err := s.admin.CreateTopic(s.Context(), topic.Partitions, topic.Replication, configs, topic.Name)
		require.NoError(s, err)
	}

	patterns := map[bool]kadm.ACLPattern{false: kadm.ACLPatternLiteral, true: kadm.ACLPatternPrefixed}
	request := kmsg.NewPtrCreateACLsRequest()
	for _, acl := range plan.ACLs {
		resource, err := kmsg.ParseACLResourceType(acl.Resource)
		require.NoError(s, err)
		operation, err := kmsg.ParseACLOperation(acl.Operation)
		require.NoError(s, err)
		if !acl.Optional {
			request.Creations = append(request.Creations, kmsg.CreateACLsRequestCreation{
				ResourceType: resource, ResourceName: acl.Name, ResourcePatternType: patterns[acl.Prefixed],
				Principal: "User:" + user, Host: "*", Operation: operation, PermissionType: kmsg.ACLPermissionTypeAllow,
			})
		}
	}
	response, err := request.RequestWith(s.Context(), s.client)
	require.NoError(s, err)
	for _, result := range response.Results {
		require.Zero(s, result.ErrorCode)
	}
}

func (s *secured) login(user, password string) persistence.Option {
	certificate, err := os.ReadFile(s.ca)
	require.NoError(s, err)
	roots := x509.NewCertPool()
	require.True(s, roots.AppendCertsFromPEM(certificate))

	return persistence.Kafka(kgo.SeedBrokers(s.Secure()...), kgo.DialTLSConfig(&tls.Config{RootCAs: roots}),
		kgo.SASL(scram.Auth{User: user, Pass: password}.AsSha512Mechanism()))
}

func TestAJobRunsAndPurgesWithThePrintedTopicsAndTheRequiredACLs(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	const link = "shop.count.in.source-orders"
	job := stream.NewJob("shop", stream.Config{Partitions: 1, DeadLetters: true})
	orders := stream.By(stream.From(job, "orders", stream.Source[string]{}), func(string) string { return "all" })
	stream.Fold("count", orders, func(k *stream.Key[string, int, int], e stream.Event[string]) error {
		k.State++
		if e.Value == "last" {
			k.Emit(k.State)
		}
		return nil
	}, nil, stream.AnyOrder()).To("counts", nil, nil)

	s := startWithoutService(t)
	s.setPassword("shop", "secret")
	created, err := s.admin.CreateTopics(t.Context(), 2, -1, nil, "orders", "counts")
	require.NoError(t, err)
	require.NoError(t, created.Error())
	s.apply(s.printedPlan(job), "shop", map[string]int32{"orders": 2})

	var bulk []*kgo.Record // more bytes than a purge keeps
	for range 2000 {
		bulk = append(bulk, &kgo.Record{Topic: "orders", Key: []byte("ann"), Value: []byte(`"` + strings.Repeat("a", 8000) + `"`)})
	}
	require.NoError(t, s.client.ProduceSync(t.Context(), bulk...).FirstErr())

	var log faketest.Log
	member, err := job.NewMember(s.login("shop", "secret"), persistence.Logger(log.Logger()))
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), 4*time.Minute)
	done := make(chan error)
	go func() {
		err := member.Run(ctx)
		cancel()
		done <- err
	}()
	defer func() {
		cancel()
		err := <-done
		t.Log(log.String())
		require.NoError(t, err)
	}()

	for isPurged := false; !isPurged; time.Sleep(200 * time.Millisecond) {
		starts, err := s.admin.ListStartOffsets(ctx, link)
		require.NoError(t, err, "waiting for a purge")
		isPurged = starts[link][0].Offset > 0
	}

	s.order("orders", `"last"`)
	reader, err := kgo.NewClient(kgo.SeedBrokers(s.Brokers()...), kgo.ConsumeTopics("counts"), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	require.NoError(t, err)
	defer reader.Close()
	counts := reader.PollFetches(ctx).Records()
	require.Len(t, counts, 1)
	require.Equal(t, "2001", string(counts[0].Value))
	require.NoError(t, member.Health().Purge)
	require.NoError(t, member.Health().Ready())
	require.Contains(t, log.String(), "allow DescribeConfigs", "the brokers enforce the ACLs")
}
