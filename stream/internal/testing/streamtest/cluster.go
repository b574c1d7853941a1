// Package streamtest has the fixtures that the tests of package stream share: a cluster, and small jobs with their records.
// The tests are in the sibling packages, by subject. Those of the API itself are in package stream.
package streamtest

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// Cluster is an in-process cluster in virtual time, with the topics of VisitJob.
type Cluster struct {
	*kit.Env
	Fake     *kfake.Cluster
	Kadm     *kadm.Client
	dialer   []kgo.Opt
	Epoch    time.Time
	Producer *kgo.Client // created by ProduceAll

	mu  sync.Mutex
	log bytes.Buffer
}

// Run calls test with a new Cluster of three brokers, whose topics "visits", "clicks" and "out" have the given partition count.
func Run(t *testing.T, partitions int32, test func(s *Cluster), opts ...kfake.Opt) {
	runAs(t, partitions, nil, test, opts...)
}

// runAs is like Run, with options for the test's own clients.
func runAs(t *testing.T, partitions int32, kafka []kgo.Opt, test func(s *Cluster), opts ...kfake.Opt) {
	RunWithBrokers(t, 3, partitions, kafka, test, opts...)
}

func RunWithBrokers(t *testing.T, brokerCount int, partitions int32, kafka []kgo.Opt, test func(s *Cluster), opts ...kfake.Opt) {
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(time.Second) }) // lets the pending dials of closed clients finish
		backend, brokers := kit.VirtualBrokers(t, brokerCount, opts...)
		dialer := backend.Opts
		backend.Opts = slices.Concat(dialer, kafka)
		s := &Cluster{Env: kit.NewEnv(t, backend, partitions), Fake: brokers, dialer: dialer, Epoch: time.Now().Add(-time.Hour)}
		s.Ctx, s.Kadm = context.Background(), kadm.NewClient(s.Admin)
		for _, topic := range []string{"visits", "clicks", "out"} {
			s.CreateTopic(topic, partitions, nil)
		}
		t.Cleanup(func() {
			if t.Failed() {
				t.Log(s.Logged())
			}
		})
		test(s)
	})
}

// RunWithACLs passes test the option of a user who has exactly the given ACLs.
func RunWithACLs(t *testing.T, partitions int32, acls []definition.ACL, test func(s *Cluster, user persistence.Option)) {
	var granted []kfake.ACL
	for _, acl := range acls {
		for _, name := range acl.Operations {
			resource, err := kmsg.ParseACLResourceType(acl.Resource)
			require.NoError(t, err)
			operation, err := kmsg.ParseACLOperation(name)
			require.NoError(t, err)
			pattern := kmsg.ACLResourcePatternTypeLiteral
			if acl.Prefixed {
				pattern = kmsg.ACLResourcePatternTypePrefixed
			}
			granted = append(granted, kfake.ACL{Resource: resource, Name: acl.Name, Pattern: pattern, Operation: operation, Allow: true})
		}
	}
	as := func(user string) kgo.Opt { return kgo.SASL(plain.Auth{User: user, Pass: "secret"}.AsMechanism()) }
	runAs(t, partitions, []kgo.Opt{as("admin")}, func(s *Cluster) {
		test(s, persistence.Kafka(as("job")))
	}, kfake.EnableSASL(), kfake.EnableACLs(), kfake.Superuser("PLAIN", "admin", "secret"), kfake.User("PLAIN", "job", "secret", granted...))
}

// Write receives the members' log.
func (s *Cluster) Write(line []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.log.Write(line)
}

func (s *Cluster) Logged() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.log.String()
}

func (s *Cluster) Await(what string, condition func() bool) {
	s.Helper()
	for began := time.Now(); !condition(); time.Sleep(250 * time.Millisecond) {
		require.Less(s, time.Since(began), 5*time.Minute, "waiting for %s", what)
	}
}
