package wire

import (
	"context"
	"fmt"
	"maps"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fixture is a cluster with an input topic, a state topic and a group.
type fixture struct {
	*faketest.Fixture
	input Topic
	cl    *kgo.Client
}

func newFixture(t *testing.T, opts ...kfake.Opt) *fixture {
	t.Helper()
	b := &fixture{Fixture: faketest.New(t, append([]kfake.Opt{kfake.NumBrokers(2), kfake.SeedTopics(3, "in"), kfake.SeedTopics(1, "state")}, opts...)...)}
	b.input = Topic{Name: "in", ID: b.TopicInfo("in").TopicID}
	b.cl = b.Client()
	return b
}

// join adds a member to the group and waits for its assignment. The member has a generation earlier, but commits
// are rejected until the group is stable.
func (b *fixture) join(opts ...kgo.Opt) Member {
	b.Helper()
	assigned := make(chan struct{}, 100)
	cl := b.Client(append([]kgo.Opt{kgo.ConsumerGroup("group"), kgo.ConsumeTopics("in"), kgo.DisableAutoCommit(), kgo.FetchMaxWait(50 * time.Millisecond),
		kgo.OnPartitionsAssigned(func(context.Context, *kgo.Client, map[string][]int32) { assigned <- struct{}{} })}, opts...)...)
	select {
	case <-assigned:
	case <-b.Ctx.Done():
		b.Fatal("no assignment")
	}
	id, generation := cl.GroupMetadata()
	return Member{Group: "group", ID: id, Generation: generation}
}

// txn is a producer with an open transaction.
type txn struct {
	b  *fixture
	cl *kgo.Client
	Producer
}

func (b *fixture) begin(version int16, id string) *txn {
	b.Helper()
	tx := &txn{b: b, cl: b.Client(kgo.TransactionalID(id), kgo.MaxVersions(PinVersions(nil, version)), kgo.ConcurrentTransactionsBackoff(time.Millisecond))}
	require.NoError(b, tx.cl.BeginTransaction())
	pid, epoch, err := tx.cl.ProducerID(b.Ctx)
	require.NoError(b, err)
	tx.Producer = Producer{TransactionalID: id, ID: pid, Epoch: epoch}
	return tx
}

func (tx *txn) end(commit kgo.TransactionEndTry) {
	tx.b.Helper()
	require.NoError(tx.b, tx.cl.ProduceSync(tx.b.Ctx, &kgo.Record{Topic: "state", Key: []byte("k")}).FirstErr())
	tx.cl.PurgeTopicsFromProducing("") // kgo may not have stored the topic yet, and would end nothing
	require.NoError(tx.b, tx.cl.EndTransaction(tx.b.Ctx, commit))
}

// commit commits an offset for the group in a transaction.
func (b *fixture) commit(m Member, partition int32, pos Commit) {
	b.Helper()
	version, err := TransactionVersion(b.Ctx, b.cl)
	require.NoError(b, err)
	tx := b.begin(version, "earlier")
	if version < 2 {
		require.NoError(b, AddOffsetsToTxn(b.Ctx, tx.cl, tx.Producer, m.Group))
	}
	require.NoError(b, TxnOffsetCommit(b.Ctx, tx.cl, tx.Producer, m, []Offsets{{b.input, map[int32]Commit{partition: pos}}}))
	tx.end(kgo.TryCommit)
}

func TestTransactionalOffsetTakesEffectOnCommit(t *testing.T) {
	for version := range int16(3) {
		t.Run(fmt.Sprintf("transaction.version %d", version), func(t *testing.T) {
			b := newFixture(t)
			m := b.join()
			pos := Commit{Offset: 42, Epoch: 3, Metadata: "note"}
			for i, end := range []kgo.TransactionEndTry{kgo.TryAbort, kgo.TryCommit} {
				tx := b.begin(version, "p"+strconv.Itoa(i))
				if version < 2 {
					require.NoError(t, AddOffsetsToTxn(b.Ctx, tx.cl, tx.Producer, "group"))
				}
				require.NoError(t, TxnOffsetCommit(b.Ctx, tx.cl, tx.Producer, m, []Offsets{{b.input, map[int32]Commit{1: pos}}}))
				_, err := NewCommittedOffsets(b.cl, "group", b.input).Get(b.Ctx, 1)
				require.ErrorIs(t, err, kerr.UnstableOffsetCommit, "it is pending")
				tx.end(end)
				c, err := StableOffset(b.Ctx, b.cl, "group", b.input, 1)
				require.NoError(t, err)
				if end == kgo.TryAbort {
					require.EqualValues(t, -1, c.Offset)
				} else {
					require.Equal(t, Commit{Offset: 42, Epoch: 3, Metadata: "note"}, c)
				}
			}
		})
	}
}

func TestTxnOffsetCommitIdentifiesTheMemberAndTheTopic(t *testing.T) {
	b := newFixture(t)
	var got *kmsg.TxnOffsetCommitRequest
	b.ControlKey(kmsg.TxnOffsetCommit.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		got = r.(*kmsg.TxnOffsetCommitRequest)
		return nil, nil, false
	})
	instance := "pod-3"
	p := Producer{TransactionalID: "p", ID: 77, Epoch: 5}
	m := Member{Group: "group", ID: "member-1", InstanceID: &instance, Generation: 9}
	require.Error(t, TxnOffsetCommit(b.Ctx, b.cl, p, m, []Offsets{{b.input, map[int32]Commit{2: Commit{Offset: 11, Epoch: 4, Metadata: "note"}}}}), "the producer is unknown to the broker")
	require.Equal(t, "p", got.TransactionalID)
	require.EqualValues(t, 77, got.ProducerID)
	require.EqualValues(t, 5, got.ProducerEpoch)
	require.Equal(t, "group", got.Group)
	require.Equal(t, "member-1", got.MemberID)
	require.Equal(t, "pod-3", *got.InstanceID)
	require.EqualValues(t, 9, got.Generation)
	require.Len(t, got.Topics, 1)
	require.Equal(t, b.input.ID, got.Topics[0].TopicID)
	require.Len(t, got.Topics[0].Partitions, 1)
	part := got.Topics[0].Partitions[0]
	require.EqualValues(t, 2, part.Partition)
	require.EqualValues(t, 11, part.Offset)
	require.EqualValues(t, 4, part.LeaderEpoch)
	require.Equal(t, "note", *part.Metadata)

	// Older versions identify the topic by name.
	old := b.Client(kgo.MaxVersions(PinVersions(nil, 0)))
	b.ControlKey(kmsg.TxnOffsetCommit.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		got = r.(*kmsg.TxnOffsetCommitRequest)
		return nil, nil, false
	})
	require.Error(t, TxnOffsetCommit(b.Ctx, old, p, m, []Offsets{{b.input, map[int32]Commit{2: Commit{}}}}))
	require.EqualValues(t, 4, got.Version)
	require.Equal(t, "in", got.Topics[0].Topic)
}

// resent returns the requests that are retried on CONCURRENT_TRANSACTIONS.
func (b *fixture) resent(tx *txn, m Member) map[kmsg.Key]func(context.Context) error {
	return map[kmsg.Key]func(context.Context) error{
		kmsg.AddOffsetsToTxn: func(ctx context.Context) error { return AddOffsetsToTxn(ctx, tx.cl, tx.Producer, "group") },
		kmsg.TxnOffsetCommit: func(ctx context.Context) error {
			return TxnOffsetCommit(ctx, tx.cl, tx.Producer, m, []Offsets{{b.input, map[int32]Commit{0: Commit{Offset: 1, Epoch: -1}}}})
		},
	}
}

func faultOf(key kmsg.Key, err *kerr.Error, count int) kfake.Fault {
	return kfake.Fault{Keys: []kmsg.Key{key}, Err: err, Count: count, TopLevel: key == kmsg.AddOffsetsToTxn}
}

func TestATransactionThatIsStillEndingIsWaitedFor(t *testing.T) {
	b := newFixture(t)
	m := b.join()
	tx := b.begin(0, "p")
	calls := b.resent(tx, m)
	for _, key := range []kmsg.Key{kmsg.AddOffsetsToTxn, kmsg.TxnOffsetCommit} {
		f := b.Fault(faultOf(key, kerr.ConcurrentTransactions, 7))
		require.NoError(t, calls[key](b.Ctx), key.Name())
		require.Equal(t, 7, f.Hits(), key.Name())
	}
}

func TestTheWaitForAnEndingTransactionEndsWithItsContext(t *testing.T) {
	b := newFixture(t)
	m := b.join()
	tx := b.begin(0, "p")
	calls := b.resent(tx, m)
	for _, key := range []kmsg.Key{kmsg.AddOffsetsToTxn, kmsg.TxnOffsetCommit} {
		call := calls[key]
		f := b.Fault(faultOf(key, kerr.ConcurrentTransactions, -1))
		ctx, cancel := context.WithCancel(b.Ctx)
		done := make(chan error, 1)
		go func() { done <- call(ctx) }()
		require.NoError(t, f.Wait(b.Ctx, 3))
		cancel()
		err := <-done
		require.ErrorIs(t, err, context.Canceled, key.Name())
		f.Remove()
		require.NoError(t, call(b.Ctx), "%s works again", key.Name())
	}
}

func TestALongWaitForAnEndingTransactionIsReportedWithoutAGuessedCause(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		f := faketest.Virtual(t, 1)
		f.Fault(faultOf(kmsg.InitProducerID, kerr.ConcurrentTransactions, -1))

		_, err := InitProducerID(f.Ctx, f.Client(), "p", time.Minute)
		require.ErrorIs(t, err, kerr.ConcurrentTransactions)
		require.Regexp(t, `^the coordinator is still ending the previous transaction \(if that lasts, check`, err.Error())
	})
}

func TestBrokerErrorsAreReturnedWithoutRetry(t *testing.T) {
	b := newFixture(t)
	m := b.join()
	tx := b.begin(0, "p")
	for key, call := range b.resent(tx, m) {
		for _, code := range []*kerr.Error{kerr.IllegalGeneration, kerr.UnknownMemberID, kerr.FencedInstanceID, kerr.StaleMemberEpoch, kerr.GroupIDNotFound,
			kerr.ProducerFenced, kerr.InvalidProducerEpoch, kerr.InvalidTxnState, kerr.TransactionAbortable, kerr.GroupAuthorizationFailed,
			kerr.TransactionalIDAuthorizationFailed, kerr.OffsetMetadataTooLarge, kerr.UnknownServerError} {
			f := b.Fault(faultOf(key, code, 1))
			require.ErrorIs(t, call(b.Ctx), code, key.Name())
			require.Equal(t, 1, f.Hits(), "%s is not resent after %v", key.Name(), code)
		}
	}
}

func TestTheCoordinatorChecksTheMembership(t *testing.T) {
	b := newFixture(t)
	m := b.join()
	commit := func(m Member) error {
		tx := b.begin(2, "p")
		defer tx.cl.Close()
		return TxnOffsetCommit(b.Ctx, tx.cl, tx.Producer, m, []Offsets{{b.input, map[int32]Commit{0: Commit{Offset: 5, Epoch: -1}}}})
	}
	stale, stranger := m, m
	stale.Generation--
	stranger.ID = "stranger"
	require.Error(t, commit(stale))
	require.Error(t, commit(stranger))
	require.NoError(t, commit(m))
}

func TestResponseThatOmitsThePartitionIsAnError(t *testing.T) {
	b := newFixture(t)
	empty := func(r kmsg.Request) (kmsg.Response, error, bool) { return r.ResponseKind(), nil, true }

	b.ControlKey(kmsg.TxnOffsetCommit.Int16(), empty)
	require.ErrorContains(t, TxnOffsetCommit(b.Ctx, b.cl, Producer{TransactionalID: "p"}, Member{Group: "group"}, []Offsets{{b.input, map[int32]Commit{0: Commit{}}}}), "0 partitions")

	b.ControlKey(kmsg.OffsetFetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		resp := r.ResponseKind().(*kmsg.OffsetFetchResponse)
		g := kmsg.NewOffsetFetchResponseGroup()
		g.Group = "group"
		resp.Groups = append(resp.Groups, g)
		return resp, nil, true
	})
	_, err := StableOffset(b.Ctx, b.cl, "group", b.input, 1)
	require.ErrorContains(t, err, "omits partition 1 of in")
}

func TestStableOffsetWaitsForAPendingTransaction(t *testing.T) {
	for _, end := range []kgo.TransactionEndTry{kgo.TryCommit, kgo.TryAbort} {
		t.Run(fmt.Sprintf("committed: %v", end), func(t *testing.T) {
			b := newFixture(t)
			m := b.join()
			b.commit(m, 0, Commit{Offset: 3, Epoch: -1, Metadata: "before"})
			tx := b.begin(2, "p")
			require.NoError(t, TxnOffsetCommit(b.Ctx, tx.cl, tx.Producer, m, []Offsets{{b.input, map[int32]Commit{0: Commit{Offset: 8, Epoch: 1, Metadata: "after"}}}}))

			asked := b.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.OffsetFetch}, Group: "group", Observe: true, Count: -1})
			type result struct {
				c   Commit
				err error
			}
			done := make(chan result, 1)
			go func() {
				c, err := StableOffset(b.Ctx, b.cl, "group", b.input, 0)
				done <- result{c, err}
			}()
			require.NoError(t, asked.Wait(b.Ctx, 4))
			require.Empty(t, done, "it waits")
			tx.end(end)
			got := <-done
			require.NoError(t, got.err)
			if end == kgo.TryCommit {
				require.Equal(t, Commit{Offset: 8, Epoch: 1, Metadata: "after"}, got.c)
			} else {
				require.Equal(t, Commit{Offset: 3, Epoch: -1, Metadata: "before"}, got.c)
			}
			other, err := NewCommittedOffsets(b.cl, "group", b.input).Get(b.Ctx, 2)
			require.NoError(t, err)
			require.EqualValues(t, -1, other.Offset)
		})
	}
}

// The fields of OffsetFetch change in version 8, and topic IDs replace the names in version 10.
func TestOneBrokerReturnsTheLatestOffsetsInEachVersion(t *testing.T) {
	b := newFixture(t)
	m := b.join()
	want := Commit{Offset: 3, Epoch: 1, Metadata: "before"}
	b.commit(m, 0, want)
	topics := []Topic{{Name: "state", ID: b.TopicInfo("state").TopicID}, b.input}
	tx := b.begin(2, "p")
	require.NoError(t, TxnOffsetCommit(b.Ctx, tx.cl, tx.Producer, m, []Offsets{{b.input, map[int32]Commit{0: {Offset: 8}}}}))
	coordinator := int(b.CoordinatorFor("group"))

	for version := int16(7); version <= 10; version++ {
		versions := kversion.Stable()
		versions.SetMaxKeyVersion(kmsg.OffsetFetch.Int16(), version)
		cl := b.Client(kgo.MaxVersions(versions))

		got, err := LatestOffsetsAt(b.Ctx, cl.Broker(coordinator), "group", topics, 0)
		require.NoError(t, err, "version %d", version)
		require.Equal(t, []Commit{{Offset: -1, Epoch: -1}, want}, got, "version %d", version)

		_, err = LatestOffsetsAt(b.Ctx, cl.Broker(1-coordinator), "group", topics, 0)
		require.ErrorIs(t, err, kerr.NotCoordinator, "version %d", version)
	}
}

func TestTheWaitForAStableOffsetEndsWithItsContext(t *testing.T) {
	b := newFixture(t)
	tx := b.begin(2, "p")
	require.NoError(t, TxnOffsetCommit(b.Ctx, tx.cl, tx.Producer, b.join(), []Offsets{{b.input, map[int32]Commit{0: Commit{Offset: 8, Epoch: -1}}}}))
	asked := b.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.OffsetFetch}, Group: "group", Observe: true, Count: -1})
	ctx, cancel := context.WithCancel(b.Ctx)
	done := make(chan error, 1)
	go func() {
		_, err := StableOffset(ctx, b.cl, "group", b.input, 0)
		done <- err
	}()
	require.NoError(t, asked.Wait(b.Ctx, 3))
	cancel()
	require.ErrorIs(t, <-done, context.Canceled)
}

func TestAnOffsetThatCannotBeFetchedIsAnError(t *testing.T) {
	b := newFixture(t)
	answer := func(group, partition *kerr.Error) {
		b.ControlKey(kmsg.OffsetFetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			resp := r.ResponseKind().(*kmsg.OffsetFetchResponse)
			g := kmsg.NewOffsetFetchResponseGroup()
			g.Group = "group"
			rt := kmsg.NewOffsetFetchResponseGroupTopic()
			rt.Topic, rt.TopicID = b.input.Name, b.input.ID
			rp := kmsg.NewOffsetFetchResponseGroupTopicPartition()
			rp.Offset = 5
			if group != nil {
				g.ErrorCode = group.Code
			}
			if partition != nil {
				rp.ErrorCode = partition.Code
			}
			rt.Partitions = append(rt.Partitions, rp)
			g.Topics = append(g.Topics, rt)
			resp.Groups = append(resp.Groups, g)
			return resp, nil, true
		})
	}
	answer(kerr.GroupAuthorizationFailed, nil)
	_, err := StableOffset(b.Ctx, b.cl, "group", b.input, 0)
	require.ErrorIs(t, err, kerr.GroupAuthorizationFailed)
	answer(nil, kerr.UnknownTopicOrPartition)
	_, err = StableOffset(b.Ctx, b.cl, "group", b.input, 0)
	require.ErrorIs(t, err, kerr.UnknownTopicOrPartition)
	answer(nil, nil)
	c, err := StableOffset(b.Ctx, b.cl, "group", b.input, 0)
	require.NoError(t, err)
	require.EqualValues(t, 5, c.Offset)
	ended, cancel := context.WithCancel(b.Ctx)
	cancel()
	_, err = StableOffset(ended, b.cl, "group", b.input, 0)
	require.ErrorIs(t, err, context.Canceled)
}

// kgo caches the coordinator, and would keep asking a broker that has left the cluster.
func TestCoordinatorIsLookedUpAgainAfterItsBrokerLeaves(t *testing.T) {
	b := newFixture(t)
	b.join()
	cl := b.Client()
	_, err := StableOffset(b.Ctx, cl, "group", b.input, 1)
	require.NoError(t, err)

	find := kmsg.NewPtrFindCoordinatorRequest()
	find.CoordinatorKeys = []string{"group"}
	found, err := find.RequestWith(b.Ctx, cl)
	require.NoError(t, err)
	require.NoError(t, b.RemoveNode(found.Coordinators[0].NodeID))
	require.Eventually(t, func() bool {
		_, err = StableOffset(b.Ctx, cl, "group", b.input, 1)
		return err == nil
	}, 10*time.Second, 10*time.Millisecond)
}

func TestAnOffsetCanBeFetchedFromOldBrokers(t *testing.T) {
	b := newFixture(t, kfake.MaxVersions(kversion.V2_8_0()))
	m := b.join()
	b.commit(m, 1, Commit{Offset: 6, Epoch: 1, Metadata: "old"})
	c, err := StableOffset(b.Ctx, b.cl, "group", b.input, 1)
	require.NoError(t, err)
	require.Equal(t, Commit{Offset: 6, Epoch: 1, Metadata: "old"}, c)
	version, err := TransactionVersion(b.Ctx, b.cl)
	require.NoError(t, err)
	require.Zero(t, version)
}

func TestListOffset(t *testing.T) {
	b := newFixture(t)
	at := func(ms int64) *kgo.Record {
		return &kgo.Record{Topic: "state", Value: []byte("v"), Timestamp: time.UnixMilli(ms)}
	}
	require.NoError(t, b.cl.ProduceSync(b.Ctx, at(1000)).FirstErr())
	require.NoError(t, b.cl.ProduceSync(b.Ctx, at(2000)).FirstErr())
	require.NoError(t, b.cl.ProduceSync(b.Ctx, at(3000)).FirstErr())
	require.NoError(t, fakekafka.DeleteRecords(b.Cluster, "state", 0, 1))
	tx := b.begin(2, "p")
	require.NoError(t, tx.cl.ProduceSync(b.Ctx, at(4000)).FirstErr())

	for _, c := range []struct {
		name      string
		at        int64
		committed bool
		want      int64
	}{
		{"the log's start", LogStart, false, 1},
		{"the log's start, committed", LogStart, true, 1},
		{"the high watermark", LogEnd, false, 4},
		{"the last stable offset, below an open transaction", LogEnd, true, 3},
		{"a timestamp that is there", 2000, false, 1},
		{"the first one after a timestamp", 2001, true, 2},
		{"a timestamp later than all", 9000, true, -1},
	} {
		t.Run(c.name, func(t *testing.T) {
			got, err := ListOffset(b.Ctx, b.cl, "state", 0, c.at, c.committed)
			require.NoError(t, err)
			require.Equal(t, c.want, got)
		})
	}
	require.NoError(t, tx.cl.EndTransaction(b.Ctx, kgo.TryCommit))
	got, err := ListOffset(b.Ctx, b.cl, "state", 0, LogEnd, true)
	require.NoError(t, err)
	require.EqualValues(t, 5, got, "after the marker")

	_, err = ListOffset(b.Ctx, b.cl, "state", 7, LogEnd, false)
	require.ErrorIs(t, err, kerr.UnknownTopicOrPartition)
	b.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.ListOffsets}, Topic: "state", Err: kerr.TopicAuthorizationFailed})
	_, err = ListOffset(b.Ctx, b.cl, "state", 0, LogEnd, false)
	require.ErrorIs(t, err, kerr.TopicAuthorizationFailed)
	ended, cancel := context.WithCancel(b.Ctx)
	cancel()
	_, err = ListOffset(ended, b.cl, "state", 0, LogEnd, false)
	require.ErrorIs(t, err, context.Canceled)
}

// Brokers use the last software name that a connection has sent in their metrics and logs.
func TestApiVersionsSendsTheUsersSoftwareName(t *testing.T) {
	b := newFixture(t)
	received := make(chan string, 100)
	b.ControlKey(kmsg.ApiVersions.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		req := r.(*kmsg.ApiVersionsRequest)
		received <- req.ClientSoftwareName + " " + req.ClientSoftwareVersion
		return nil, nil, false
	})
	_, err := TransactionVersion(b.Ctx, b.Client(kgo.SoftwareNameAndVersion("orders", "7")))
	require.NoError(t, err)
	require.GreaterOrEqual(t, len(received), 2, "the connection's handshake, and the lookup")
	for len(received) > 0 {
		require.Equal(t, "orders 7", <-received)
	}
}

// silenceFirstBrokerAsked makes the broker that gets the next request with the key answer no such request.
func silenceFirstBrokerAsked(f *faketest.Fixture, key kmsg.Key) {
	silent := int32(-1)
	f.ControlKey(key.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
		f.KeepControl()
		if silent < 0 {
			silent = f.CurrentNode()
		}
		return nil, nil, f.CurrentNode() == silent
	})
}

func TestALookupOfTheTransactionVersionGetsPastASilentBroker(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		f := faketest.Virtual(t, 3)
		cl := f.Client()
		_, err := brokersRequest().RequestWith(t.Context(), cl)
		require.NoError(t, err)
		silenceFirstBrokerAsked(f, kmsg.ApiVersions)

		began := time.Now()
		version, err := NewTransactionVersion(cl)(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, 2, version)
		require.LessOrEqual(t, time.Since(began), LookupTimeout)
	})
}

func TestTransactionVersionIsTheFinalizedFeature(t *testing.T) {
	b := newFixture(t, kfake.NumBrokers(1))
	for range 4 { // opens all connections, since each begins with an ApiVersions request
		got, err := TransactionVersion(b.Ctx, b.cl)
		require.NoError(t, err)
		require.EqualValues(t, 2, got)
	}

	answer := func(edit func(*kmsg.ApiVersionsResponse)) {
		b.ControlKey(kmsg.ApiVersions.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			resp := r.ResponseKind().(*kmsg.ApiVersionsResponse)
			edit(resp)
			return resp, nil, true
		})
	}
	finalized := func(name string, level int16) func(*kmsg.ApiVersionsResponse) {
		return func(resp *kmsg.ApiVersionsResponse) {
			f := kmsg.NewApiVersionsResponseFinalizedFeature()
			f.Name, f.MinVersionLevel, f.MaxVersionLevel = name, 0, level
			resp.FinalizedFeatures = append(resp.FinalizedFeatures, f)
		}
	}
	for _, c := range []struct {
		name string
		edit func(*kmsg.ApiVersionsResponse)
		want int16
	}{
		{"one", finalized("transaction.version", 1), 1},
		{"none", func(*kmsg.ApiVersionsResponse) {}, 0},
		{"only another feature", finalized("group.version", 1), 0},
		{"supported, but not finalized", func(resp *kmsg.ApiVersionsResponse) {
			f := kmsg.NewApiVersionsResponseSupportedFeature()
			f.Name, f.MaxVersion = "transaction.version", 2
			resp.SupportedFeatures = append(resp.SupportedFeatures, f)
		}, 0},
	} {
		answer(c.edit)
		got, err := TransactionVersion(b.Ctx, b.cl)
		require.NoError(t, err, c.name)
		require.Equal(t, c.want, got, c.name)
	}
	answer(func(resp *kmsg.ApiVersionsResponse) { resp.ErrorCode = kerr.ClusterAuthorizationFailed.Code })
	_, err := TransactionVersion(b.Ctx, b.cl)
	require.ErrorIs(t, err, kerr.ClusterAuthorizationFailed, "a failed lookup is not version 0")
	ended, cancel := context.WithCancel(b.Ctx)
	cancel()
	_, err = TransactionVersion(ended, b.cl)
	require.ErrorIs(t, err, context.Canceled)
}

func TestPinVersions(t *testing.T) {
	versions := func(v *kversion.Versions) map[int16]int16 {
		all := make(map[int16]int16)
		v.EachMaxKeyVersion(func(k, v int16) { all[k] = v })
		return all
	}
	without := new(kversion.Versions)
	without.SetMaxKeyVersion(kmsg.Produce.Int16(), 8)
	almost := kversion.Stable()
	almost.SetMaxKeyVersion(kmsg.EndTxn.Int16(), 4)
	older := map[int16]int16{kmsg.Produce.Int16(): 11, kmsg.TxnOffsetCommit.Int16(): 4, kmsg.EndTxn.Int16(): 4}
	for _, c := range []struct {
		name    string
		user    *kversion.Versions
		version int16
		usable  int16
		capped  map[int16]int16
	}{
		{"no user versions, version 0", nil, 0, 0, older},
		{"no user versions, version 1", nil, 1, 1, older},
		{"no user versions, version 2", nil, 2, 2, nil},
		{"lower user versions, version 0", kversion.V3_0_0(), 0, 0, nil},
		{"lower user versions, version 2", kversion.V3_0_0(), 2, 1, nil},
		{"newer user versions, version 1", kversion.Stable(), 1, 1, older},
		{"one lower user version, version 2", almost, 2, 1, older},
		{"user versions without transaction requests", without, 2, 1, nil},
	} {
		t.Run(c.name, func(t *testing.T) {
			user := kversion.Stable()
			if c.user != nil {
				user = c.user
			}
			want := versions(user)
			require.Equal(t, c.usable, UsableTxnVersion(c.user, c.version))
			pinned := versions(PinVersions(c.user, c.version))
			require.Equal(t, want, versions(user), "the user's versions are not modified")
			if v, ok := want[kmsg.AddPartitionsToTxn.Int16()]; ok {
				want[kmsg.AddPartitionsToTxn.Int16()] = min(v, 3)
			}
			maps.Copy(want, c.capped)
			require.Equal(t, want, pinned, "other requests are left alone")
		})
	}
}

// If one partition cannot be added, the others report OPERATION_NOT_ATTEMPTED.
func TestAddPartitionsToTxnReturnsTheCausingError(t *testing.T) {
	b := newFixture(t)
	p, err := InitProducerID(b.Ctx, b.cl, "p", time.Minute)
	require.NoError(t, err)
	require.NoError(t, AddPartitionsToTxn(b.Ctx, b.cl, p, map[string][]int32{"in": {0, 1}, "state": {0}}))
	for _, codes := range [][]*kerr.Error{{kerr.OperationNotAttempted, kerr.TopicAuthorizationFailed}, {kerr.TopicAuthorizationFailed, kerr.OperationNotAttempted}} {
		b.ControlKey(kmsg.AddPartitionsToTxn.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			resp := r.ResponseKind().(*kmsg.AddPartitionsToTxnResponse)
			rt := kmsg.NewAddPartitionsToTxnResponseTopic()
			rt.Topic = "in"
			for i, code := range codes {
				rp := kmsg.NewAddPartitionsToTxnResponseTopicPartition()
				rp.Partition, rp.ErrorCode = int32(i), code.Code
				rt.Partitions = append(rt.Partitions, rp)
			}
			resp.Topics = append(resp.Topics, rt)
			return resp, nil, true
		})
		require.ErrorIs(t, AddPartitionsToTxn(b.Ctx, b.cl, p, map[string][]int32{"in": {0, 1}}), kerr.TopicAuthorizationFailed)
	}
}

// Concurrent lookups share one request. The result is cached until it is evicted or expires, and errors are not
// cached.
func TestLeaderCacheSharesAndCachesLookups(t *testing.T) {
	b := newFixture(t)
	asked := make(chan struct{}, 100)
	b.ControlKey(kmsg.Metadata.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		b.KeepControl()
		if ts := r.(*kmsg.MetadataRequest).Topics; len(ts) == 1 {
			asked <- struct{}{}
		}
		return nil, nil, false
	})
	topics := NewLeaderCache(b.cl, time.Minute, "")
	answers := make(chan *Leaders, 50)
	for range cap(answers) {
		go func() {
			l, err := topics.Leaders(b.Ctx, "in")
			if err != nil {
				t.Error(err)
			}
			answers <- l
		}()
	}
	first := <-answers
	for range cap(answers) - 1 {
		require.Same(t, first, <-answers)
	}
	require.Len(t, asked, 1)
	require.Equal(t, b.input, first.Topic)
	require.Equal(t, []int32{0, 1, 2}, first.All)
	require.Equal(t, first.All, first.Available)
	for i, leader := range first.ByPartition {
		require.Equal(t, b.LeaderFor("in", int32(i)), leader)
		require.Equal(t, leader, first.Brokers[leader].NodeID)
	}

	topics.Forget(first)
	second, err := topics.Leaders(b.Ctx, "in")
	require.NoError(t, err)
	topics.Forget(first)
	third, err := topics.Leaders(b.Ctx, "in")
	require.NoError(t, err)
	require.Same(t, second, third, "forgetting an old entry does not evict a newer one")
	require.Len(t, asked, 2)

	_, err = topics.Leaders(b.Ctx, "new")
	require.ErrorIs(t, err, kerr.UnknownTopicOrPartition)
	require.NoError(t, b.CreateTopic("new", 1, nil))
	_, err = topics.Leaders(b.Ctx, "new")
	require.NoError(t, err)

	old := NewLeaderCache(b.cl, 0, "")
	first, err = old.Leaders(b.Ctx, "in")
	require.NoError(t, err)
	second, err = old.Leaders(b.Ctx, "in")
	require.NoError(t, err)
	require.NotSame(t, first, second, "the entry has expired")
}

func TestAvailablePartitionsHaveALeaderAndPreferTheRack(t *testing.T) {
	a, b := "a", "b"
	brokers := []kmsg.MetadataResponseBroker{{NodeID: 1, Rack: &a}, {NodeID: 2, Rack: &b}, {NodeID: 3}}
	d := kmsg.MetadataResponseTopic{Partitions: []kmsg.MetadataResponseTopicPartition{
		{Partition: 3, Leader: 2}, {Partition: 0, Leader: 1}, {Partition: 2, Leader: -1}, {Partition: 1, Leader: 3}}}
	for rack, want := range map[string][]int32{"": {0, 1, 3}, "a": {0}, "b": {3}, "c": {0, 1, 3}} {
		l := newLeaders("t", d, brokers, rack)
		require.Equal(t, want, l.Available, rack)
		require.Equal(t, []int32{1, 3, -1, 2}, l.ByPartition)
		require.Equal(t, []int32{0, 1, 2, 3}, l.All)
	}
}

// A lagging broker may know a topic before some or all of its partitions.
func TestPartitionMissingFromMetadataHasNoLeader(t *testing.T) {
	l := newLeaders("t", kmsg.MetadataResponseTopic{Partitions: []kmsg.MetadataResponseTopicPartition{{Partition: 1, Leader: 3}, {Partition: 2, Leader: 3}}}, nil, "")
	require.Equal(t, []int32{-1, 3}, l.ByPartition)

	b := newFixture(t)
	b.ControlKey(kmsg.Metadata.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		resp := r.(*kmsg.MetadataRequest).ResponseKind().(*kmsg.MetadataResponse)
		rt := kmsg.NewMetadataResponseTopic()
		rt.Topic = new("in")
		resp.Topics = append(resp.Topics, rt)
		return resp, nil, true
	})
	topics := NewLeaderCache(b.Client(), time.Minute, "")
	_, err := topics.Leaders(b.Ctx, "in")
	require.ErrorIs(t, err, kerr.LeaderNotAvailable)
	_, err = topics.Leaders(b.Ctx, "in")
	require.NoError(t, err)
}
