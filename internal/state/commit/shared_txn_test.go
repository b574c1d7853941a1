package commit

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// newParticipants returns partitions that take part in shared transactions.
func newParticipants(t *testing.T, partitions int) *sharedCoordinator {
	o := newSharedFixtures(t, &chaos{rng: rand.New(rand.NewPCG(1, 1))}, partitions, func(int32) func(*GroupCommit) { return func(*GroupCommit) {} })
	for i := range 3 { // the first write starts a producer session, and later ones use it
		for _, r := range o.of {
			require.NoError(t, r.write("first "+string(rune('a'+i))))
		}
		time.Sleep(time.Second)
	}
	require.NotZero(t, o.committedParts.Load())
	return o
}

// writeAll writes the same key to all partitions at once.
func (o *sharedCoordinator) writeAll(key string) (answers []error) {
	var waiting []*pendingWrite
	for _, r := range o.of {
		waiting = append(waiting, r.start(context.Background(), -1, key))
	}
	for _, w := range waiting {
		answers = append(answers, <-w.err)
	}
	return answers
}

func TestPartitionsThatWriteAtTheSameTimeShareATransaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newParticipants(t, 5)
		alone := o.of[0].count("end")
		shared := o.shared.Load()
		for _, err := range o.writeAll("k") {
			require.NoError(t, err)
		}
		require.Equal(t, alone, o.of[0].count("end"))
		require.LessOrEqual(t, o.shared.Load()-shared, int64(2))
	})
}

// A stateless service writes no snapshots. It too waits for TransactionLinger only once, in the shared
// transaction.
func TestASharedTransactionWithoutSnapshotsLingersOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const linger = 50 * time.Millisecond
		o := newSharedFixtures(t, &chaos{rng: rand.New(rand.NewPCG(1, 1))}, 1, func(int32) func(*GroupCommit) { return func(g *GroupCommit) { g.Linger = linger } })
		r := o.of[0]
		r.commit.Shared.Linger = linger
		var took time.Duration
		for range 4 { // the first write starts a producer session, and later ones use it
			time.Sleep(time.Second)
			took = r.output(t)
		}
		require.NotZero(t, o.shared.Load())
		require.GreaterOrEqual(t, took, linger)
		require.Less(t, took, 2*linger)
	})
}

// A partition whose last transaction was its own does not wait for the others.
func TestExcludedPartitionSkipsTheSharedLinger(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newParticipants(t, 2)
		r := o.of[0]
		r.commit.Shared.Linger = time.Second
		r.commit.Shared.mu.excludedUntil[0] = time.Now().Add(time.Hour)
		require.GreaterOrEqual(t, r.output(t), time.Second, "the one before was shared")
		require.Less(t, r.output(t), time.Second)
	})
}

// output commits one output record without a snapshot, and returns how long that took.
func (r *fixture) output(t *testing.T) time.Duration {
	start := time.Now()
	require.NoError(t, r.Apply(context.Background(), testBatch{Outputs: []*kgo.Record{{Topic: "out", Value: []byte("v")}}}))
	return time.Since(start)
}

// A partition that is revoked between Produce and EndTxn withdraws from the transaction. The others retry.
func TestRevokedParticipantDoesNotFailTheOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newParticipants(t, 3)
		o.onProduced = func() { o.onProduced = nil; o.of[1].kill(errdefs.ErrRevoked) }
		answers := o.writeAll("k")
		require.NoError(t, answers[0])
		require.ErrorIs(t, answers[1], errdefs.ErrRevoked)
		require.NoError(t, answers[2])
		for id, times := range []int{1, 0, 1} {
			require.Equal(t, times, len(slices.DeleteFunc(o.of[id].committed(), func(k string) bool { return k != "k" })), "partition %d", id)
		}
	})
}

// An offset commit is accepted, its response is lost, and the retry is rejected. The next shared transaction
// must not commit those offsets.
func TestOffsetsOfALostResponseAreNotCommittedLater(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newParticipants(t, 2)
		session := o.of[0].commit.Shared.currentSession()
		session.producer = &lostResponse{SharedProducer: session.producer}
		before := len(o.of[0].commits())
		lost := o.of[0].start(context.Background(), 5, "lost")
		time.Sleep(100 * time.Millisecond)
		o.of[0].kill(errdefs.ErrLost)
		requireNotCommitted(t, <-lost.err)
		o.of[0].setMember("member", 2)
		require.NoError(t, o.of[1].write("k"))
		require.NoError(t, o.of[1].write("l"))
		require.Len(t, o.of[0].commits(), before)
	})
}

// lostResponse is a producer whose first offset commit takes effect but returns ILLEGAL_GENERATION.
type lostResponse struct {
	SharedProducer
	asked bool
}

func (p *lostResponse) CommitOffsets(ctx context.Context, m wire.Member, of []wire.Offsets) error {
	err := p.SharedProducer.CommitOffsets(ctx, m, of)
	if err == nil && !p.asked {
		p.asked, err = true, kerr.IllegalGeneration
	}
	return err
}

// lateAbort is a producer below transaction.version 2 whose abort leaves an unanswered request.
type lateAbort struct {
	lostResponse
	begun int
	lost  bool
}

func (p *lateAbort) CommitOffsets(ctx context.Context, m wire.Member, of []wire.Offsets) error {
	p.begun++
	return p.lostResponse.CommitOffsets(ctx, m, of)
}

func (p *lateAbort) Abort(ctx context.Context) error {
	p.lost = true
	return p.lostResponse.Abort(ctx)
}

func (p *lateAbort) HasUnansweredRequest() bool {
	was := p.lost
	p.lost = false
	return was
}

func (p *lateAbort) BumpsEpochPerTxn() bool { return false }

// A producer begins no further transaction while a delayed abort could still arrive and end it.
func TestNothingFollowsAnAbortThatMayStillArrive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newParticipants(t, 2)
		session := o.of[0].commit.Shared.currentSession()
		p := &lateAbort{SharedProducer: session.producer}
		session.producer = p
		first := o.of[0].start(context.Background(), -1, "k")
		time.Sleep(100 * time.Millisecond)
		o.of[0].setMember("member", 2)
		require.NoError(t, <-first.err)
		require.NoError(t, o.of[1].write("k"))
		require.Equal(t, 1, p.begun)
	})
}

// A participant that is queued behind another transaction stops waiting as soon as its ownership ends.
func TestQueuedParticipantWithdrawsImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newParticipants(t, 2)
		hold := make(chan struct{})
		o.onProduced = func() { o.onProduced = nil; <-hold }
		first := o.of[0].start(context.Background(), -1, "k")
		time.Sleep(100 * time.Millisecond)
		o.of[1].commit.chooser.lastCommitSession = nil // its last transaction was its own, and so it is in the queue already
		second := o.of[1].start(context.Background(), -1, "k")
		time.Sleep(100 * time.Millisecond)
		start := time.Now()
		o.of[1].kill(errdefs.ErrLost)
		<-o.of[1].over
		require.Zero(t, time.Since(start))
		require.ErrorIs(t, <-second.err, errdefs.ErrLost)
		close(hold)
		require.NoError(t, <-first.err)
	})
}

// A participant whose records went to a truncated or recreated log withdraws from the transaction.
func TestWithdrawnParticipantIsNotCommitted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newParticipants(t, 3)
		o.of[1].commit.snapshotLog.end.Store(1000) // as if its log had been truncated
		o.of[1].fakeBroker.mu.truncated = true
		answers := o.writeAll("k")
		require.NoError(t, answers[0])
		require.ErrorIs(t, answers[1], errTruncated)
		require.NoError(t, answers[2])
		for id, times := range []int{1, 0, 1} {
			require.Equal(t, times, len(slices.DeleteFunc(o.of[id].committed(), func(k string) bool { return k != "k" })), "partition %d", id)
		}
	})
}

// In a new generation, a partition must verify the last committer before it commits again.
func TestParticipantOfAnotherGenerationIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newParticipants(t, 2)
		asked := 0
		o.of[0].onMember = func(int) {
			if asked++; asked == 2 { // the group commit has read it, the transaction has not
				o.of[0].setMember("member", 2)
			}
		}
		lookups := o.of[0].count("latest")
		require.NoError(t, o.of[0].write("k"))
		require.Greater(t, o.of[0].count("latest"), lookups)
	})
}

func TestSharingPolicy(t *testing.T) {
	for _, c := range []struct {
		sharing Sharing
		active  float64
		bytes   int
		applies bool
	}{
		{ShareWhenBusy, 1, 100, false},
		{ShareWhenBusy, minActivePartitions, 100, true},
		{ShareWhenBusy, 200, maxParticipantBytes + 1, false},
		{ShareAlways, 1, maxParticipantBytes + 1, true},
		{ShareNever, 200, 100, false},
	} {
		require.Equal(t, c.applies, c.sharing.applies(c.active, c.bytes), "%+v", c)
	}
}

// A partition whose leader is slow is excluded from shared transactions for a while.
func TestSlowLeaderDelaysOnlyItsOwnPartitions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newParticipants(t, 3)
		o.late = func(r *kgo.Record) bool { return r.Partition == 2 }
		o.writeAll("k")
		o.late = nil
		alone, others := o.of[2].count("end"), o.of[0].count("end")
		o.writeAll("l")
		require.Greater(t, o.of[2].count("end"), alone)
		require.Equal(t, others, o.of[0].count("end"))
		time.Sleep(slowExclusion)
		alone = o.of[2].count("end")
		o.writeAll("m")
		require.Equal(t, alone, o.of[2].count("end"))
	})
}

func TestSharedTransactionsBeginBeforeManyPartitionsAreTakenOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := NewSharedCommitter(ShareWhenBusy, Pace{}, slog.New(slog.DiscardHandler))
		s.Init = func(context.Context) (SharedProducer, error) {
			return &sharedEpoch{sharedCoordinator: new(sharedCoordinator)}, nil
		}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go s.Run(ctx)
		s.Expect(minActivePartitions - 1)
		synctest.Wait()
		require.Nil(t, s.currentSession())
		s.Expect(minActivePartitions)
		synctest.Wait()
		require.NotNil(t, s.currentSession())
	})
}
