package integration

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/integration/pgtest"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

var outageLength = flag.Duration("outage", 3*time.Minute, "the length of each outage in TestServicesOutliveAPartialOutage")

const (
	lostBroker       = 2 // the other two keep the controller quorum
	remainingReplica = 0 // of a partition that has too few

	// Each service has two partitions.
	healthyPartition  = 0
	affectedPartition = 1

	offsetsPartitions = 11 // one for the sink, even if the ten groups of the other services each have their own

	stopLimit = 30 * time.Second // the default grace period of Kubernetes
	// stopAfter is the time into the outage at which some services stop. Their writes are then still being retried.
	stopAfter = 4 * eventPeriod

	catchUpLimit = 3 * time.Minute
	samplePeriod = 250 * time.Millisecond
)

// partialOutage is what the loss of lostBroker does to the partitions that a test has prepared.
type partialOutage struct {
	name       string
	replicas   []int32 // of those partitions; min.insync.replicas is 2
	leaderless bool
}

// Six services with default options count events while a broker is down that one partition of each depends on. None may
// exit, their other partitions must go on, and their results must be exact. The test logs how soon work resumes.
// Three more services are stopped during the outage, which must take less than stopLimit.
func TestServicesOutliveAPartialOutage(t *testing.T) {
	tier.Nightly(t)
	database, err := pgtest.Start(t.Context(), pgtest.Options{})
	pgtest.Check(t, err)
	t.Cleanup(func() { assert.NoError(t, database.Close()) })

	c := kafkatest.Start(t, kafkatest.Nodes(3), kafkatest.NodeControl(),
		kafkatest.BrokerConfig("offsets.topic.num.partitions", fmt.Sprint(offsetsPartitions)),
		// These are Kafka's defaults, which kafkatest would shorten.
		kafkatest.BrokerConfig("broker.heartbeat.interval.ms", "2000"),
		kafkatest.BrokerConfig("broker.session.timeout.ms", "9000"),
		kafkatest.BrokerConfig("controller.quorum.election.timeout.ms", "1000"))

	for _, outage := range []partialOutage{
		{name: "TooFewReplicas", replicas: []int32{remainingReplica, lostBroker}},
		{name: "NoLeader", replicas: []int32{lostBroker}, leaderless: true},
	} {
		t.Run(outage.name, func(t *testing.T) { outage.run(t, c, database) })
	}
}

func (o partialOutage) run(t *testing.T, c *kafkatest.Cluster, database *pgtest.Server) {
	admin := newOutageEnv(t, c) // its input is only for probing
	services := []*outageService{startHandler(t, c), startSequentialLoop(t, c), startAtomicLoop(t, c), startFlow(t, c), startJob(t, c)}
	stopping := []*outageService{startAtomicLoop(t, c), startFlow(t, c), startJob(t, c)}
	services = append(services, startSink(t, c, database, o.leaderless, slices.Concat(services, stopping)))
	all := slices.Concat(services, stopping)
	for _, s := range all {
		s.awaitResults(s.sent())
		t.Logf("%s is running", s.name)
	}

	affected := []topicPartition{{admin.Input, affectedPartition}}
	for _, s := range all {
		affected = append(affected, s.affected...)
	}
	assignReplicas(admin, affected, o.replicas)

	recovered := o.inflict(admin, c.Node(lostBroker), affected, services, stopping)
	logResumption(admin, services, recovered)
	for _, s := range services {
		if s.isRunning() {
			s.requireExactResults()
		}
	}

	// The next outage must not find an offsets partition that is still short of replicas.
	assignReplicas(admin, affected, []int32{0, 1, lostBroker})
}

// inflict takes the broker down, watches the services for the length of the outage, and restarts it. Meanwhile it stops
// those in stopping. It returns when the affected partitions have all their replicas again, with that time.
func (o partialOutage) inflict(admin *kit.Env, node *kafkatest.Node, affected []topicPartition, services, stopping []*outageService) time.Time {
	takeDown := node.Kill
	if o.leaderless {
		takeDown = node.Stop // after a crash, Kafka is slow to elect the only replica again
	}
	require.NoError(admin, takeDown(admin.Ctx))
	awaitPartitions(admin, "the loss of the broker takes effect", affected, func(p kadm.PartitionDetail) bool {
		if o.leaderless {
			return p.Leader < 0
		}
		return p.Leader >= 0 && len(p.ISR) == 1
	})
	began := time.Now()
	atStart := sentBy(services)
	if !o.leaderless {
		assertTooFewReplicas(admin)
	}

	var stops sync.WaitGroup
	for _, s := range stopping {
		stops.Go(func() {
			time.Sleep(time.Until(began.Add(stopAfter)))
			s.assertStopsInTime()
		})
	}

	time.Sleep(time.Until(began.Add(*outageLength / 2)))
	atHalfTime := resultsOf(services)
	time.Sleep(time.Until(began.Add(*outageLength)))
	stops.Wait()

	for i, s := range services {
		if !s.isRunning() {
			continue
		}
		results := s.results()
		admin.Logf("%s: at the end of the outage, its partitions have results for %v of %v events", s.name, results, s.sent())
		if !s.losesOffsets {
			assert.LessOrEqual(admin, results[affectedPartition], atStart[i][affectedPartition], "%s has not met the fault", s.name)
			assert.Greater(admin, results[healthyPartition], atHalfTime[i][healthyPartition], "%s has stopped its healthy partition", s.name)
		}
	}

	bounded, cancel := context.WithTimeout(admin.Ctx, 5*time.Minute)
	defer cancel()
	require.NoError(admin, node.Start(bounded))
	awaitPartitions(admin, "the replicas are in sync again", affected, func(p kadm.PartitionDetail) bool {
		return p.Leader >= 0 && len(p.ISR) == len(p.Replicas)
	})
	return time.Now()
}

// assertTooFewReplicas checks how the leader of an affected partition answers a write. kgo's producer would hide that.
func assertTooFewReplicas(admin *kit.Env) {
	const noProducer = -1
	r := kmsg.NewPtrProduceRequest()
	r.Acks, r.TimeoutMillis = -1, 10_000
	r.Topics = []kmsg.ProduceRequestTopic{{Topic: admin.Input, TopicID: admin.Topic(admin.Input).ID, Partitions: []kmsg.ProduceRequestTopicPartition{
		{Partition: affectedPartition, Records: encodeBatch(0, noProducer, noProducer, "k", "v")}}}}

	produce := func() error {
		resp, err := admin.Admin.Broker(remainingReplica).RetriableRequest(admin.Ctx, r)
		if err != nil {
			return err
		}
		return kerr.ErrorForCode(resp.(*kmsg.ProduceResponse).Topics[0].Partitions[0].ErrorCode)
	}

	// The replica may learn of the loss later than the broker that has reported it. Until then, it follows the lost broker or waits for it.
	var err error
	admin.Eventually("the remaining replica knows of the loss", func() bool {
		time.Sleep(samplePeriod)
		err = produce()
		return !errors.Is(err, kerr.NotLeaderForPartition) && !errors.Is(err, kerr.RequestTimedOut)
	})
	assert.ErrorIs(admin, err, kerr.NotEnoughReplicas)
}

// logResumption waits until the running services have processed the events from before the cluster's recovery. It logs
// when each had a new result in its affected partition, and when it had caught up.
func logResumption(admin *kit.Env, services []*outageService, recovered time.Time) {
	backlog := sentBy(services)
	before := resultsOf(services)

	resumed := make([]time.Duration, len(services))
	finished := make([]bool, len(services))
	for slices.Contains(finished, false) {
		time.Sleep(samplePeriod)
		elapsed := time.Since(recovered)
		for i, s := range services {
			if finished[i] || !s.isRunning() {
				finished[i] = true
				continue
			}

			results := s.results()
			if resumed[i] == 0 && results[affectedPartition] > before[i][affectedPartition] {
				resumed[i] = elapsed
			}
			finished[i] = resumed[i] > 0 && results.covers(backlog[i])
			if finished[i] {
				admin.Logf("%s: resumed %.1f s after the cluster's recovery, and caught up after %.1f s", s.name, resumed[i].Seconds(), elapsed.Seconds())
			} else {
				require.Less(admin, elapsed, catchUpLimit, "%s has results for %v of %v events", s.name, results, backlog[i])
			}
		}
	}
}

func sentBy(services []*outageService) (sent []perPartition) {
	for _, s := range services {
		sent = append(sent, s.sent())
	}
	return sent
}

func resultsOf(services []*outageService) (results []perPartition) {
	for _, s := range services {
		results = append(results, s.results())
	}
	return results
}

type topicPartition struct {
	topic string
	id    int32
}

// assignReplicas moves partitions to the given brokers, and waits until those are in sync.
func assignReplicas(admin *kit.Env, partitions []topicPartition, replicas []int32) {
	var assignments kadm.AlterPartitionAssignmentsReq
	for _, p := range partitions {
		assignments.Assign(p.topic, p.id, replicas)
	}
	admin.Eventually("the controller accepts the assignment", func() bool {
		time.Sleep(samplePeriod)
		responses, err := kadm.NewClient(admin.Admin).AlterPartitionAssignments(admin.Ctx, assignments)
		return errors.Join(err, responses.Error()) == nil
	})

	awaitPartitions(admin, fmt.Sprint("the replicas are ", replicas), partitions, func(p kadm.PartitionDetail) bool {
		return slices.Equal(p.Replicas, replicas) && len(p.ISR) == len(replicas)
	})
}

// awaitPartitions waits until the metadata of each partition satisfies the condition.
func awaitPartitions(admin *kit.Env, what string, partitions []topicPartition, condition func(kadm.PartitionDetail) bool) {
	for _, p := range partitions {
		admin.Eventually(fmt.Sprintf("%s for partition %d of %s", what, p.id, p.topic), func() bool {
			described, _, err := wire.Describe(admin.Ctx, admin.Admin, p.topic, time.Nanosecond)
			for _, d := range described.Partitions {
				if err == nil && d.Partition == p.id && condition(kadm.PartitionDetail{Leader: d.Leader, Replicas: d.Replicas, ISR: d.ISR}) {
					return true
				}
			}
			time.Sleep(samplePeriod)
			return false
		})
	}
}
