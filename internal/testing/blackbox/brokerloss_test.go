package blackbox

import (
	"context"
	"fmt"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

const (
	// lostBroker is the ID of the broker that the tests in this file lose.
	lostBroker = 2
	// brokerSession is Kafka's default broker.session.timeout.ms. A lost broker keeps its roles for that long.
	brokerSession = 9 * time.Second
)

// A member's work resumes after the loss of a broker that has one role, and after its return to that role.
func TestAMemberFollowsEachRoleOfALostBroker(t *testing.T) {
	tier.Long(t)
	losses := []struct {
		name        string
		state       kit.BrokerState
		staysListed bool
	}{
		{name: "killed", state: kit.Killed},
		{name: "refusing but listed", state: kit.Killed, staysListed: true},
		{name: "frozen", state: kit.Frozen},
		{name: "unplugged", state: kit.Unplugged},
	}
	if testing.Short() {
		losses = losses[:1]
	}

	for _, loss := range losses {
		for _, role := range []string{"group", "transactions", "input", "snapshots", "output"} {
			for protocol, serverSide := range map[string]bool{"classic": false, "KIP-848": true} {
				t.Run(fmt.Sprintf("%s/%s/%s", loss.name, role, protocol), func(t *testing.T) {
					underBothProtocolsNightly(t, func(t *testing.T, protocol transactionProtocol) {
						t.Cleanup(func() { time.Sleep(time.Second) }) // lets the last dials end
						f := newBrokerLossFixture(t, protocol)
						address := f.Brokers[lostBroker]
						f.giveOnly(role)
						f.startCounting(serverSide)
						f.feed(5 * time.Second)

						f.network.SetBroker(address, loss.state)
						f.feed(brokerSession)
						f.giveOnly("")
						if !loss.staysListed {
							f.network.Unlist(address)
						}
						f.feed(time.Minute) // longer than the member's session
						require.NoError(t, f.module.Health().Ready())

						f.network.SetBroker(address, kit.Serving)
						f.network.Unlist()
						f.giveOnly(role)
						f.feed(10 * time.Second)

						f.requireExactCount()
						longest := time.Duration(f.longestWait.Load())
						t.Logf("the longest wait of an event was %v", longest)
						require.Less(t, longest, 30*time.Second)
						if serverSide { // kgo ends a classic session if it asks the lost broker for the coordinator
							require.Zero(t, f.lostSessions.Load(), "the member stays in its group")
						}
					})
				})
			}
		}
	}
}

// The client has cached the lost broker as the leader, whereas the diagnosis finds the new one.
func TestADiagnosisDoesNotBlameTheNewLeaderForTheOldOne(t *testing.T) {
	underBothProtocolsNightly(t, func(t *testing.T, protocol transactionProtocol) {
		t.Cleanup(func() { time.Sleep(time.Second) }) // lets the last dials end
		f := newBrokerLossFixture(t, protocol)
		f.giveOnly("snapshots")
		cl := f.Client(f.network.Opt())
		diagnose := func() persistence.Diagnosis {
			all, err := diagnose.Topic(f.Ctx, cl, f.State)
			require.NoError(t, err)
			return all[0]
		}
		_, _, err := wire.Describe(f.Ctx, cl, f.State, 0)
		require.NoError(t, err)

		f.network.SetBroker(f.Brokers[lostBroker], kit.Killed)
		require.Contains(t, diagnose().Finding, "broker 2, is not responding")

		f.giveOnly("")
		d := diagnose()
		require.Equal(t, persistence.Readable, d.Condition, d.Finding)

		f.network.Next(kmsg.ListOffsets, kit.LoseReply)
		d = diagnose()
		require.Equal(t, persistence.Readable, d.Condition, "one broken connection is no outage: %s", d.Finding)
	})
}

// kgo replaces a coordinator that refuses connections, but keeps a silent one. If the unwatched client starts to succeed
// there too, review whether wire.BrokerWatch is still needed.
func TestOnlyAWatchedClientReplacesASilentCoordinator(t *testing.T) {
	for name, state := range map[string]kit.BrokerState{"killed": kit.Killed, "frozen": kit.Frozen} {
		t.Run(name, func(t *testing.T) {
			underBothProtocolsNightly(t, func(t *testing.T, protocol transactionProtocol) {
				t.Cleanup(func() { time.Sleep(time.Second) }) // lets the last dials end
				f := newBrokerLossFixture(t, protocol)
				f.giveOnly("group")
				describeGroup := func(cl *kgo.Client) error {
					r := kmsg.NewPtrDescribeGroupsRequest()
					r.Groups = []string{f.Group}
					_, err := r.RequestWith(f.Ctx, cl)
					return err
				}
				unwatched := f.Client(f.network.Opt())
				watched := f.Client(f.network.Opt(), new(wire.BrokerWatch).Option())
				require.NoError(t, describeGroup(unwatched))
				require.NoError(t, describeGroup(watched))

				f.network.SetBroker(f.Brokers[lostBroker], state)
				f.network.Unlist(f.Brokers[lostBroker])
				f.giveOnly("")
				f.Eventually("the watched client finds the coordinator", func() bool { return describeGroup(watched) == nil })
				for range 2 {
					err := describeGroup(unwatched)
					require.Equal(t, state == kit.Frozen, err != nil, "%v", err)
				}

				time.Sleep(10 * time.Second)
				mark := f.network.Mark()
				time.Sleep(time.Minute)
				require.Zero(t, f.network.Count(mark, kmsg.Metadata), "the checks have ended")
			})
		})
	}
}

// brokerLossFixture is a service that counts the events of one key. Only the service sees the faults of network.
type brokerLossFixture struct {
	*kit.Env
	cluster      *kfake.Cluster
	network      *kit.Network
	module       *persistence.Module
	events       int          // number of events produced
	longestWait  atomic.Int64 // nanoseconds from an event's timestamp to its commit
	lostSessions atomic.Int32
}

func newBrokerLossFixture(t *testing.T, protocol transactionProtocol) *brokerLossFixture {
	w, cluster := protocol.env(t)
	return &brokerLossFixture{Env: w, cluster: cluster, network: w.NewNetwork()}
}

// giveOnly gives lostBroker one role, or none for "". Each other role goes to a broker that is the same in every call.
func (f *brokerLossFixture) giveOnly(role string) {
	brokers := map[string]int32{"group": 0, "transactions": 1, "input": 0, "snapshots": 1, "output": 0}
	brokers[role] = lostBroker

	transactionalID := format.TransactionalID(f.Prefix, 0)
	for f.cluster.CoordinatorFor(f.Group) != brokers["group"] || f.cluster.CoordinatorFor(transactionalID) != brokers["transactions"] {
		f.cluster.RehashCoordinators()
	}

	for name, topic := range map[string]string{"input": f.Input, "snapshots": f.State, "output": "out"} {
		if f.cluster.LeaderFor(topic, 0) != brokers[name] {
			require.NoError(f, f.cluster.MoveTopicPartition(topic, 0, brokers[name]))
		}
	}
}

// startCounting runs the service until the test ends. Its clients' periodic metadata refresh is too rare to help it.
func (f *brokerLossFixture) startCounting(serverSide bool) {
	onLost := kgo.OnPartitionsLost(func(context.Context, *kgo.Client, map[string][]int32) { f.lostSessions.Add(1) })
	kafka := append(quietOptions(serverSide, f.network.Opt(), onLost), kgo.MetadataMaxAge(time.Hour), kgo.FetchMaxWait(500*time.Millisecond))
	var err error
	f.module, err = persistence.New(f.Options(kafka, persistence.CommitInterval(time.Second))...)
	require.NoError(f, err)

	stopped := make(chan error, 1)
	go func() { stopped <- f.module.Run(f.Ctx, eachRecord(f.count)) }()
	f.Cleanup(func() {
		assert.NoError(f, <-stopped)
		assert.NoError(f, f.module.Close(context.Background()))
	})
}

func (f *brokerLossFixture) count(_ context.Context, _ *persistence.Partition, event *kgo.Record) error {
	state, _, err := f.module.Recover(event.Context, event.Key)
	if err != nil {
		return err
	}

	batch := persistence.Batch{Through: event}
	if !state.Contains(event) {
		n, _ := strconv.Atoi(string(state.Value))
		count := []byte(strconv.Itoa(n + 1))
		batch.Snapshots = []persistence.Snapshot{state.Update(event, count)}
		batch.Outputs = []*kgo.Record{{Topic: "out", Value: count}}
	}
	err = f.module.Apply(event.Context, batch)
	f.longestWait.Store(max(f.longestWait.Load(), int64(time.Since(event.Timestamp))))
	return err
}

// feed produces an event every second for a duration.
func (f *brokerLossFixture) feed(d time.Duration) {
	for range d / time.Second {
		f.Produce(0, "k")
		f.events++
		time.Sleep(time.Second)
	}
}

func (f *brokerLossFixture) requireExactCount() {
	f.Eventually("all events are committed", func() bool {
		time.Sleep(time.Second)
		return f.Committed(0).Offset == int64(f.events)
	})
	require.Equal(f, map[string]string{"k": strconv.Itoa(f.events)}, f.Values(0))
	require.Len(f, f.Read("out", 0), f.events)
}
