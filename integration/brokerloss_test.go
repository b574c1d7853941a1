package integration

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// Two services, one for each group protocol, run the README's loop with default options. For each role, a broker that has
// only that role is killed, restarted and given the role back. The test logs the longest pause between two commits, and
// fails if work does not resume within kit.Timeout.
func TestTheWriteLoopSurvivesTheLossOfEachRole(t *testing.T) {
	tier.Nightly(t)
	c := kafkatest.Start(t, kafkatest.Nodes(3), kafkatest.NodeControl(),
		// The leader of an internal topic's only partition is the coordinator of both services.
		kafkatest.BrokerConfig("offsets.topic.num.partitions", "1"),
		kafkatest.BrokerConfig("transaction.state.log.num.partitions", "1"),
		kafkatest.BrokerConfig("auto.leader.rebalance.enable", "false"),
		// These are Kafka's defaults, which kafkatest would shorten.
		kafkatest.BrokerConfig("broker.heartbeat.interval.ms", "2000"),
		kafkatest.BrokerConfig("broker.session.timeout.ms", "9000"),
		kafkatest.BrokerConfig("controller.quorum.election.timeout.ms", "1000"),
		kafkatest.BrokerConfig("group.consumer.heartbeat.interval.ms", "5000"),
		kafkatest.BrokerConfig("group.consumer.session.timeout.ms", "45000"))
	classic := startWriteLoop(t, c)
	serverSide := startWriteLoop(t, c, kgo.ServerSideBalancer())
	awaitWork := func(after string) {
		now := time.Now()
		t.Logf("%s: the longest pause was %.1f s under the classic protocol and %.1f s under KIP-848",
			after, classic.awaitWork(now).Seconds(), serverSide.awaitWork(now).Seconds())
	}
	awaitWork("start")

	groups, err := kadm.NewClient(serverSide.Admin).DescribeConsumerGroups(t.Context(), serverSide.Group)
	require.NoError(t, err)
	require.Len(t, groups[serverSide.Group].Members, 1, "the member uses KIP-848")

	roles := []struct {
		name   string
		topics []string
	}{
		{"group coordinator", []string{"__consumer_offsets"}},
		{"transaction coordinator", []string{"__transaction_state"}},
		{"input's leader", []string{classic.Input, serverSide.Input}},
		{"snapshots' leader", []string{classic.State, serverSide.State}},
		{"output's leader", []string{classic.output, serverSide.output}},
	}
	for i, role := range roles {
		node := c.Node(i % 3)
		leaders := make(map[string]int32)
		for j, other := range roles {
			leader := node.ID()
			if j != i {
				leader = (leader + 1 + j%2) % 3 // the other two brokers in turn
			}
			for _, topic := range other.topics {
				leaders[topic] = int32(leader)
			}
		}
		name := fmt.Sprintf("broker %d, the %s", node.ID(), role.name)

		electLeaders(classic.Env, leaders)
		awaitWork(name + ", is elected")

		require.NoError(t, node.Kill(t.Context()))
		awaitWork(name + ", is killed")

		bounded, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		err := node.Start(bounded)
		cancel()
		require.NoError(t, err)
		electLeaders(classic.Env, leaders)
		awaitWork(name + ", is back")
	}

	classic.requireExactCounts()
	serverSide.requireExactCounts()
}

// electLeaders gives the only partition of each topic a leader, and waits until its three replicas are in sync.
func electLeaders(w *kit.Env, leaders map[string]int32) {
	adm := kadm.NewClient(w.Admin)
	w.Eventually(fmt.Sprint("the replicas are in sync, with the leaders ", leaders), func() bool {
		time.Sleep(200 * time.Millisecond)
		var assignments kadm.AlterPartitionAssignmentsReq
		var pending kadm.TopicsSet
		for topic, leader := range leaders {
			described, _, err := wire.Describe(w.Ctx, w.Admin, topic, 1)
			if err != nil || len(described.Partitions[0].ISR) < 3 {
				return false
			}
			if described.Partitions[0].Leader != leader {
				assignments.Assign(topic, 0, []int32{leader, (leader + 1) % 3, (leader + 2) % 3})
				pending.Add(topic, 0)
			}
		}
		if len(pending) == 0 {
			return true
		}

		_, assignErr := adm.AlterPartitionAssignments(w.Ctx, assignments)
		_, electErr := adm.ElectLeaders(w.Ctx, kadm.ElectPreferredReplica, pending)
		if err := errors.Join(assignErr, electErr); err != nil {
			w.Logf("electing leaders: %v", err)
		}
		return false
	})
}

// writeLoop is a service with one partition that counts the events of each key, under a steady load.
type writeLoop struct {
	*kit.Env
	output     string
	module     *persistence.Module
	stopLoad   func()
	heartbeats answeredHeartbeats

	mu           sync.Mutex
	err          error     // why the loop ended
	newestEvent  time.Time // the timestamp of the last committed event
	lastCommit   time.Time
	longestPause time.Duration // between two commits, since awaitWork last returned
}

// Only the events with emittingKey have outputs. They need Apply, and the others use Write like the README.
const emittingKey = "0"

func startWriteLoop(t *testing.T, c *kafkatest.Cluster, protocol ...kgo.Opt) *writeLoop {
	w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers()}, 1)
	w.Ctx = t.Context()
	l := &writeLoop{Env: w, output: w.Input + "-out", lastCommit: time.Now()}
	w.CreateTopic(l.output, 1, nil)

	kafka := slices.Concat(protocol, []kgo.Opt{kgo.SeedBrokers(w.Brokers...), kgo.ConsumerGroup(w.Group), kgo.ConsumeTopics(w.Input),
		kgo.WithHooks(&l.heartbeats)})
	var err error
	l.module, err = persistence.New(persistence.Kafka(kafka...), persistence.SnapshotTopic(w.State), persistence.TransactionalIDPrefix(w.Prefix))
	require.NoError(t, err)

	var consuming, loading sync.WaitGroup
	consuming.Go(func() {
		err := l.module.Run(l.Ctx, l.consume)
		l.mu.Lock()
		defer l.mu.Unlock()
		l.err = cmp.Or(err, errors.New("the member has stopped"))
	})
	load, cancel := context.WithCancel(w.Ctx)
	loading.Go(func() { l.load(load) })
	l.stopLoad = func() {
		cancel()
		loading.Wait()
	}

	t.Cleanup(func() {
		l.stopLoad()
		consuming.Wait()
		assert.NoError(t, l.module.Close(context.Background()))
	})
	return l
}

// load produces a few events per second until ctx ends.
func (l *writeLoop) load(ctx context.Context) {
	for i := 0; ctx.Err() == nil; i++ {
		event := &kgo.Record{Topic: l.Input, Key: []byte(strconv.Itoa(i % 2))}
		// The counts are compared with the input's log, so it does not matter whether a failed event is in it.
		_ = l.Admin.ProduceSync(l.Ctx, event)
		time.Sleep(250 * time.Millisecond)
	}
}

func (l *writeLoop) consume(ctx context.Context, p *persistence.Partition) error {
	for {
		events, err := p.Poll(ctx)
		if err != nil {
			return err
		}

		for _, event := range events {
			if err := l.countAndWait(event); err != nil {
				return err
			}
			if err := p.Done(event); err != nil {
				return err
			}
			l.recordCommit(event)
		}
	}
}

func (l *writeLoop) countAndWait(event *kgo.Record) error {
	state, _, err := l.module.Recover(event.Context, event.Key)
	if err != nil || state.Contains(event) {
		return err
	}

	n, _ := strconv.Atoi(string(state.Value))
	next := state.Update(event, []byte(strconv.Itoa(n+1)))
	if string(event.Key) != emittingKey {
		return l.module.Write(event.Context, next)
	}
	output := &kgo.Record{Topic: l.output, Value: next.Value}
	return l.module.Apply(event.Context, persistence.Batch{Snapshots: []persistence.Snapshot{next}, Outputs: []*kgo.Record{output}})
}

func (l *writeLoop) recordCommit(event *kgo.Record) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.longestPause = max(l.longestPause, time.Since(l.lastCommit))
	l.lastCommit = time.Now()
	l.newestEvent = event.Timestamp
}

// awaitWork waits until the member has committed events that were produced after since, and has had a heartbeat
// answered. It returns the longest pause between two commits since its previous call.
func (l *writeLoop) awaitWork(since time.Time) time.Duration {
	l.Eventually("group "+l.Group+" commits new events", func() bool {
		l.mu.Lock()
		defer l.mu.Unlock()
		require.NoError(l, l.err)
		return l.newestEvent.After(since.Add(time.Second)) // long enough for an event of each key
	})

	// A member whose heartbeats go to the lost coordinator still commits, but only until its session expires.
	l.Eventually("the member of group "+l.Group+" reaches its coordinator", func() bool { return l.heartbeats.last.Load().After(since) })

	l.mu.Lock()
	defer l.mu.Unlock()
	longest := l.longestPause
	l.longestPause = 0
	return longest
}

// requireExactCounts ends the load, waits until the input is processed, and compares snapshots and outputs with it.
func (l *writeLoop) requireExactCounts() {
	l.stopLoad()
	end := l.End(l.Input, 0)
	l.Eventually("the input is processed", func() bool {
		time.Sleep(100 * time.Millisecond)
		return l.Committed(0).Offset == end
	})

	events, snapshots := map[string]int{}, map[string]int{}
	for _, r := range l.Read(l.Input, 0) {
		events[string(r.Key)]++
	}
	for key, value := range l.Values(0) {
		snapshots[key], _ = strconv.Atoi(value)
	}
	require.Equal(l, events, snapshots)

	outputs := l.Read(l.output, 0)
	require.Len(l, outputs, events[emittingKey])
	for i, r := range outputs {
		require.Equal(l, strconv.Itoa(i+1), string(r.Value))
	}
	l.Logf("the counts of %d events are exact", end)
}

// answeredHeartbeats is a kgo hook that records when a broker last answered a heartbeat.
type answeredHeartbeats struct{ last wait.AtomicTime }

func (h *answeredHeartbeats) OnBrokerE2E(_ kgo.BrokerMetadata, key int16, e2e kgo.BrokerE2E) {
	isHeartbeat := key == kmsg.Heartbeat.Int16() || key == kmsg.ConsumerGroupHeartbeat.Int16()
	if isHeartbeat && e2e.Err() == nil {
		h.last.Store(time.Now())
	}
}
