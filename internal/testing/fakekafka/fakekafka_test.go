package fakekafka_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

const (
	session          = 6 * time.Second
	rebalanceTimeout = 5 * session
)

// fixture is a cluster in virtual time, with a topic "t" of two partitions.
type fixture struct {
	*faketest.Fixture
}

func inVirtualTime(t *testing.T, brokers int, test func(f fixture)) {
	t.Helper()
	faketest.Bubble(t, func(t *testing.T) {
		f := faketest.Virtual(t, brokers, kfake.SeedTopics(2, "t"),
			kfake.BrokerConfigs(map[string]string{"group.consumer.session.timeout.ms": fmt.Sprint(session.Milliseconds())}))
		test(fixture{f})
	})
}

const oneBroker, threeBrokers = 1, 3

// classicMember sends the requests of the classic protocol one by one, and no heartbeats of its own accord.
type classicMember struct {
	fixture
	client     *kgo.Client
	group, id  string
	instance   *string
	metadata   []byte
	generation int32
}

func (f fixture) classicMember(group string) *classicMember {
	return &classicMember{fixture: f, client: f.Client(kgo.RequestRetries(0), kgo.RequestTimeoutOverhead(rebalanceTimeout)), group: group}
}

func (m *classicMember) join() error {
	request := kmsg.NewPtrJoinGroupRequest()
	request.Group, request.MemberID, request.InstanceID = m.group, m.id, m.instance
	request.SessionTimeoutMillis, request.RebalanceTimeoutMillis = int32(session.Milliseconds()), int32(rebalanceTimeout.Milliseconds())
	request.ProtocolType, request.Protocols = "test", []kmsg.JoinGroupRequestProtocol{{Name: "test", Metadata: m.metadata}}
	response, err := request.RequestWith(m.Ctx, m.client)
	if err != nil {
		return err
	}

	m.id, m.generation = response.MemberID, response.Generation
	if response.ErrorCode == kerr.MemberIDRequired.Code {
		return m.join()
	}
	return kerr.ErrorForCode(response.ErrorCode)
}

func (m *classicMember) sync() error {
	request := kmsg.NewPtrSyncGroupRequest()
	request.Group, request.MemberID, request.InstanceID, request.Generation = m.group, m.id, m.instance, m.generation
	response, err := request.RequestWith(m.Ctx, m.client)
	if err != nil {
		return err
	}
	return kerr.ErrorForCode(response.ErrorCode)
}

// leave removes the member that has the given member ID or instance ID.
func (m *classicMember) leave(id string, instance *string) error {
	request := kmsg.NewPtrLeaveGroupRequest()
	request.Group, request.Members = m.group, []kmsg.LeaveGroupRequestMember{{MemberID: id, InstanceID: instance}}
	response, err := request.RequestWith(m.Ctx, m.client)
	if err != nil {
		return err
	}
	return kerr.ErrorForCode(response.Members[0].ErrorCode)
}

// stayAlive sends heartbeats for the given time.
func (m *classicMember) stayAlive(d time.Duration) {
	for began := time.Now(); time.Since(began) < d; time.Sleep(time.Second) {
		request := kmsg.NewPtrHeartbeatRequest()
		request.Group, request.MemberID, request.Generation = m.group, m.id, m.generation
		_, err := request.RequestWith(m.Ctx, m.client)
		require.NoError(m, err)
	}
}

// begin calls request in a new goroutine, and returns once that is waiting for its response.
func begin(request func() error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- request() }()
	time.Sleep(time.Second)
	return result
}

func TestAMemberThatCrashesWhileItJoinsExpires(t *testing.T) {
	for kind, instance := range map[string]*string{"dynamic": nil, "static": new("instance")} {
		t.Run(kind, func(t *testing.T) {
			for range 20 { // uncorrected, kfake expires it in half of the runs
				inVirtualTime(t, oneBroker, func(f fixture) {
					leader, crashing := f.classicMember("g"), f.classicMember("g")
					crashing.instance = instance
					require.NoError(f, leader.join())
					joined := begin(crashing.join)
					crashing.client.Close()
					require.Error(f, <-joined)
					time.Sleep(time.Second)

					require.NoError(f, leader.join())
					require.NoError(f, leader.sync())
					require.Len(f, f.GroupInfo("g").Members, 2)
					leader.stayAlive(2 * session)
					require.Len(f, f.GroupInfo("g").Members, 1)
				})
			}
		})
	}
}

// twoMembers returns the members of a group that waits for their SyncGroup requests.
func (f fixture) twoMembers() (leader, follower *classicMember) {
	leader, follower = f.classicMember("g"), f.classicMember("g")
	require.NoError(f, leader.join())
	joined := begin(follower.join)
	require.NoError(f, leader.join())
	require.NoError(f, <-joined)
	return leader, follower
}

func TestAMemberThatWaitsForSyncGroupStaysInTheGroup(t *testing.T) {
	inVirtualTime(t, threeBrokers, func(f fixture) {
		leader, follower := f.twoMembers()
		synced := begin(follower.sync)
		leader.stayAlive(2 * session)

		require.NoError(f, leader.sync())
		require.NoError(f, <-synced)
	})
}

func TestAMemberThatWaitsForJoinGroupStaysInTheGroup(t *testing.T) {
	inVirtualTime(t, threeBrokers, func(f fixture) {
		leader, follower := f.twoMembers()
		require.NoError(f, leader.sync())
		joined := begin(leader.join)
		follower.stayAlive(2 * session)

		require.NoError(f, follower.join())
		require.NoError(f, <-joined)
		require.Equal(f, leader.generation, follower.generation)
	})
}

func TestAMemberThatHasRepeatedItsRequestStillExpires(t *testing.T) {
	inVirtualTime(t, oneBroker, func(f fixture) {
		leader, follower := f.twoMembers()
		begin(follower.sync)
		follower.client.Close()
		follower.client = f.Client()
		synced := begin(follower.sync)
		require.NoError(f, leader.sync())
		require.NoError(f, <-synced)

		leader.stayAlive(2 * session)
		require.Len(f, f.GroupInfo("g").Members, 1)
	})
}

func TestARepeatedJoinGroupDoesNotProlongTheRebalance(t *testing.T) {
	inVirtualTime(t, oneBroker, func(f fixture) {
		leader, follower := f.twoMembers()
		require.NoError(f, leader.sync())
		began := time.Now()
		first := begin(leader.join)
		follower.stayAlive(2 * session)
		leader.client.Close()
		require.Error(f, <-first)

		leader.client = f.Client(kgo.RequestTimeoutOverhead(rebalanceTimeout))
		repeated := begin(leader.join)
		follower.stayAlive(rebalanceTimeout + time.Second - time.Since(began)) // it never joins
		require.Len(f, f.GroupInfo("g").Members, 1)
		require.NoError(f, <-repeated)
	})
}

// Kafka completes a rebalance once all members have joined; see remove and hasAllMembersJoined in its ClassicGroup.
func TestRemovingAMemberThatWaitsForSyncGroupDoesNotProlongTheNextRebalance(t *testing.T) {
	instance := new("instance")
	removals := map[string]struct {
		instance *string
		remove   func(other *classicMember, id string) error
	}{
		"a dynamic member leaves":          {nil, func(m *classicMember, id string) error { return m.leave(id, nil) }},
		"a static member leaves":           {instance, func(m *classicMember, id string) error { return m.leave(id, instance) }},
		"it is removed by its member ID":   {instance, func(m *classicMember, id string) error { return m.leave(id, nil) }},
		"it is removed by its instance ID": {instance, func(m *classicMember, _ string) error { return m.leave("", instance) }},
		"its next process replaces it":     {instance, func(m *classicMember, _ string) error { return m.join() }},
	}
	for name, removal := range removals {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, threeBrokers, func(f fixture) {
				leader, follower, other := f.classicMember("g"), f.classicMember("g"), f.classicMember("g")
				follower.instance, other.instance = removal.instance, removal.instance
				other.metadata = []byte("changed") // a replacement then needs a rebalance, even in a stable group
				require.NoError(f, leader.join())
				joined := begin(follower.join)
				require.NoError(f, leader.join())
				require.NoError(f, <-joined)

				begin(follower.sync)
				removed := begin(func() error { return removal.remove(other, follower.id) })
				_ = leader.sync() // it fails if the removal has come first
				time.Sleep(time.Second)

				began := time.Now()
				require.NoError(f, leader.join())
				require.Zero(f, time.Since(began))
				require.NoError(f, <-removed)
			})
		})
	}
}

func TestAStaticMemberThatHasLeftUnderKIP848ExpiresUnlessItReturns(t *testing.T) {
	inVirtualTime(t, threeBrokers, func(f fixture) {
		start := func() *kgo.Client {
			cl := f.Client(kgo.ConsumerGroup("g"), kgo.ConsumeTopics("t"), kgo.InstanceID("instance"), kgo.ServerSideBalancer())
			time.Sleep(time.Second)
			return cl
		}

		start().Close()
		successor := start()
		id, _ := successor.GroupMetadata()
		time.Sleep(2 * session)
		require.Equal(f, id, f.GroupInfo("g").Members[0].MemberID)

		successor.Close()
		time.Sleep(session - time.Second)
		require.Len(f, f.GroupInfo("g").Members, 1)
		time.Sleep(2 * time.Second)
		require.Empty(f, f.GroupInfo("g").Members)
	})
}

func TestAFullFetchResponseHidesAbortedRecords(t *testing.T) {
	inVirtualTime(t, oneBroker, func(f fixture) {
		const transactions, maxBytes = 10, 2500
		padding := []byte(strings.Repeat("x", 1000))
		producer := f.Client(kgo.TransactionalID("p"), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()))
		for range transactions {
			for _, key := range []string{"aborted", "committed"} {
				require.NoError(f, producer.BeginTransaction())
				for partition := range int32(2) {
					record := &kgo.Record{Topic: "t", Partition: partition, Key: []byte(key), Value: padding}
					require.NoError(f, producer.ProduceSync(f.Ctx, record).FirstErr())
				}
				require.NoError(f, producer.EndTransaction(f.Ctx, key == "committed"))
			}
		}

		consumer := f.Client(kgo.ConsumeTopics("t"), kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.FetchMaxBytes(maxBytes))
		for count := 0; count < 2*transactions; {
			fetches := consumer.PollFetches(f.Ctx)
			require.NoError(f, fetches.Err())
			require.LessOrEqual(f, fetches.NumRecords(), maxBytes/len(padding), "the limit still applies")
			for record := range fetches.RecordsAll() {
				require.Equal(f, "committed", string(record.Key))
				count++
			}
		}
	})
}

func TestARemovedBrokerClosesItsConnections(t *testing.T) {
	inVirtualTime(t, threeBrokers, func(f fixture) {
		conn, err := f.Dial(context.Background(), "tcp", f.ListenAddrs()[1])
		require.NoError(f, err)
		defer conn.Close()
		require.NoError(f, conn.SetReadDeadline(time.Now().Add(time.Second)))

		require.NoError(f, f.RemoveNode(1))
		_, err = conn.Read(make([]byte, 1))
		require.EqualError(f, err, "EOF")
	})
}

// beginCommit leaves a transaction open that commits an offset of group "g" for one partition of "t".
func (f fixture) beginCommit(id string, partition int32, offset int64) (end func(commit bool)) {
	versions := kversion.Stable()
	versions.SetMaxKeyVersion(kmsg.TxnOffsetCommit.Int16(), 5) // later ones need the topic's ID
	client := f.Client(kgo.MaxVersions(versions))
	producer := f.initProducer(id)

	request := kmsg.NewPtrTxnOffsetCommitRequest()
	request.TransactionalID, request.ProducerID, request.ProducerEpoch = id, producer.ProducerID, producer.ProducerEpoch
	request.Group = "g"
	request.Topics = []kmsg.TxnOffsetCommitRequestTopic{{Topic: "t", Partitions: []kmsg.TxnOffsetCommitRequestTopicPartition{{Partition: partition, Offset: offset}}}}
	response, err := request.RequestWith(f.Ctx, client)
	require.NoError(f, err)
	require.Zero(f, response.Topics[0].Partitions[0].ErrorCode)

	return func(commit bool) {
		request := kmsg.NewPtrEndTxnRequest()
		request.TransactionalID, request.ProducerID, request.ProducerEpoch = id, producer.ProducerID, producer.ProducerEpoch
		request.Commit = commit
		response, err := request.RequestWith(f.Ctx, client)
		require.NoError(f, err)
		require.Zero(f, response.ErrorCode)
	}
}

const transactionTimeout = 10 * time.Second

func (f fixture) initProducer(id string) *kmsg.InitProducerIDResponse {
	request := kmsg.NewPtrInitProducerIDRequest()
	request.TransactionalID = &id
	request.TransactionTimeoutMillis = int32(transactionTimeout.Milliseconds())
	response, err := request.RequestWith(f.Ctx, f.Client())
	require.NoError(f, err)
	require.Zero(f, response.ErrorCode)
	return response
}

// stableOffsets returns the offset or the error for each partition of "t", from an OffsetFetch of the given version.
func (f fixture) stableOffsets(version int16) (results []any) {
	versions := kversion.Stable()
	versions.SetMaxKeyVersion(kmsg.OffsetFetch.Int16(), version)

	group := kmsg.NewOffsetFetchRequestGroup()
	group.Group = "g"
	group.Topics = []kmsg.OffsetFetchRequestGroupTopic{{Topic: "t", TopicID: f.TopicInfo("t").TopicID, Partitions: []int32{0, 1}}}
	request := kmsg.NewPtrOffsetFetchRequest()
	request.Groups = append(request.Groups, group)
	request.RequireStable = true
	response, err := request.RequestWith(f.Ctx, f.Client(kgo.MaxVersions(versions)))
	require.NoError(f, err)
	require.Equal(f, version, response.Version)

	for _, p := range response.Groups[0].Topics[0].Partitions {
		if p.ErrorCode != 0 {
			results = append(results, kerr.ErrorForCode(p.ErrorCode))
		} else {
			results = append(results, int(p.Offset))
		}
	}
	return results
}

// Kafka decides for each partition; see fetchOffsets in its OffsetMetadataManager.
func TestOnlyAPartitionWithAPendingOffsetIsUnstable(t *testing.T) {
	endings := map[string]struct {
		end    func(f fixture, endTxn func(commit bool))
		offset int
	}{
		"commit":  {func(_ fixture, endTxn func(bool)) { endTxn(true) }, 2},
		"abort":   {func(_ fixture, endTxn func(bool)) { endTxn(false) }, 1},
		"fence":   {func(f fixture, _ func(bool)) { f.initProducer("first") }, 1},
		"timeout": {func(fixture, func(bool)) { time.Sleep(transactionTimeout + time.Second) }, 1},
	}
	for name, ending := range endings {
		for _, version := range []int16{7, 9, 10} { // with one group, with several, and with topic IDs
			t.Run(fmt.Sprint(name, "/v", version), func(t *testing.T) {
				inVirtualTime(t, threeBrokers, func(f fixture) {
					f.beginCommit("first", 0, 1)(true)
					endTxn := f.beginCommit("first", 0, 2)
					require.Equal(f, []any{kerr.UnstableOffsetCommit, -1}, f.stableOffsets(version))

					ending.end(f, endTxn)
					f.beginCommit("second", 1, 5)
					require.Equal(f, []any{ending.offset, kerr.UnstableOffsetCommit}, f.stableOffsets(version))
				})
			})
		}
	}
}

func TestAnInjectedUnstableOffsetRemains(t *testing.T) {
	inVirtualTime(t, oneBroker, func(f fixture) {
		f.beginCommit("first", 0, 1)(true)
		f.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.OffsetFetch}, Topic: "t", Err: kerr.UnstableOffsetCommit, Count: 1})
		require.Contains(f, f.stableOffsets(9), kerr.UnstableOffsetCommit)
	})
}
