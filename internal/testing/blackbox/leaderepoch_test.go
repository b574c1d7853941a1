package blackbox

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// These tests change the leader during a recovery. The new leader's log may have been truncated and have
// grown again, which its offsets do not show. So the recovery asks it where the previous leader epoch
// ended.

// leaderChange runs a recovery of 25 records during which the leader moves. It records and answers the
// OffsetForLeaderEpoch requests.
type leaderChange struct {
	*testing.T
	w     *kit.Env
	c     *kfake.Cluster
	moves int // number of leader changes, one after each of the first records
	// epochEnd returns the response to the nth request, counted from 0.
	epochEnd func(l *leaderChange, n int) (end int64, err *kerr.Error)

	target  int64
	epoch   int32 // at the start
	offsets []int64
	got     persistence.RecoveryInfo
	err     error
	took    time.Duration // from the first move to the end

	mu       sync.Mutex
	requests []epochRequest
}

type epochRequest struct{ node, epoch int32 }

const leaderChangeStallTimeout = 3 * time.Minute

func (l *leaderChange) run() {
	inVirtualTime(l.T, 1, func(w *kit.Env, c *kfake.Cluster) {
		l.w, l.c = w, c
		w.Seed()
		noise := rand.NewChaCha8([32]byte{})
		for i := range 24 { // two fit in a fetch
			value := make([]byte, 40<<10)
			noise.Read(value)
			w.Put(fmt.Sprint(i), string(value))
		}
		l.target, l.epoch = w.End(w.State, 0), c.PartitionInfo(w.State, 0).Epoch
		intercept(c, l.respond)
		var moved time.Time
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			l.got, l.err = p.Recover(ctx, func(s persistence.Snapshot) error {
				l.offsets = append(l.offsets, s.LogOffset)
				if n := len(l.offsets); n <= l.moves {
					moved = time.Now()
					return l.move()
				}
				return nil
			}, func() { l.offsets = nil })
			if errors.Is(l.err, persistence.ErrLost) {
				return kit.ErrDone // or the member would take the partition over again
			}
			return cmp.Or(l.err, kit.ErrDone)
		}, nil, persistence.RecoveryStallTimeout(leaderChangeStallTimeout), persistence.RecoveryConcurrency(1), persistence.RecoveryMaxBytes(256<<10))
		<-m.Done()
		l.took = time.Since(moved)
		if !errors.Is(l.err, persistence.ErrLost) {
			require.ErrorIs(w, m.Wait(), cmp.Or(l.err, kit.ErrDone))
		}
	})
}

func (l *leaderChange) move() error {
	return l.c.MoveTopicPartition(l.w.State, 0, (l.c.LeaderFor(l.w.State, 0)+1)%3)
}

func (l *leaderChange) respond(r *kmsg.OffsetForLeaderEpochRequest) (kmsg.Response, bool) {
	if r.Topics[0].Topic != l.w.State {
		return nil, false
	}
	l.mu.Lock()
	n := len(l.requests)
	l.requests = append(l.requests, epochRequest{l.c.CurrentNode(), r.Topics[0].Partitions[0].LeaderEpoch})
	l.mu.Unlock()
	resp := r.ResponseKind().(*kmsg.OffsetForLeaderEpochResponse)
	rt := kmsg.NewOffsetForLeaderEpochResponseTopic()
	rt.Topic = l.w.State
	rp := kmsg.NewOffsetForLeaderEpochResponseTopicPartition()
	end, err := l.epochEnd(l, n)
	if err != nil {
		rp.ErrorCode = err.Code
	}
	rp.LeaderEpoch, rp.EndOffset = r.Topics[0].Partitions[0].LeaderEpoch, end
	rt.Partitions = append(rt.Partitions, rp)
	resp.Topics = append(resp.Topics, rt)
	return resp, true
}

func (l *leaderChange) requireComplete() {
	l.Helper()
	require.NoError(l, l.err)
	require.Zero(l, l.got.Restarts)
	require.Len(l, l.offsets, 25)
	require.True(l, slices.IsSorted(l.offsets))
	require.Len(l, slices.Compact(l.offsets), 25, "every record once")
}

func (l *leaderChange) requireStalled() persistence.Diagnosis {
	l.Helper()
	var stalled *persistence.RecoveryStalledError
	require.ErrorAs(l, l.err, &stalled)
	require.Equal(l, l.target, stalled.Target)
	require.Less(l, stalled.Position, l.target)
	require.Less(l, len(l.offsets), 25, "no record from the new leader is delivered")
	return stalled.Diagnosis
}

func TestRecoveryDetectsATruncatedLogThatHasGrownAgain(t *testing.T) {
	l := &leaderChange{T: t, moves: 1, epochEnd: func(l *leaderChange, _ int) (int64, *kerr.Error) { return l.target - 1, nil }}
	l.run()
	d := l.requireStalled()
	require.Equal(t, persistence.LogTruncated, d.Condition, "%v", d)
	require.Equal(t, l.target-1, d.LostFrom)
	require.Equal(t, l.target, d.HighWatermark, "the log has its old length")
	require.Equal(t, l.epoch, d.TargetEpoch)
	require.Equal(t, l.epoch+1, d.LeaderEpoch)
	require.Less(t, l.took, 5*time.Second, "at once")
	require.Equal(t, epochRequest{l.requests[0].node, l.epoch}, l.requests[0])
	require.Equal(t, d.Leader, l.requests[0].node, "the new leader was asked")
}

func TestRecoveryContinuesOnANewLeaderWithTheWholeLog(t *testing.T) {
	for name, end := range map[string]func(l *leaderChange) int64{
		"its epoch ended at the target":    func(l *leaderChange) int64 { return l.target },
		"its epoch ended above the target": func(l *leaderChange) int64 { return l.target + 100 },
		"the epoch's end is undefined":     func(*leaderChange) int64 { return -1 },
	} {
		t.Run(name, func(t *testing.T) {
			l := &leaderChange{T: t, moves: 1, epochEnd: func(l *leaderChange, _ int) (int64, *kerr.Error) { return end(l), nil }}
			l.run()
			l.requireComplete()
			require.Len(t, l.requests, 1)
			require.Equal(t, l.epoch, l.requests[0].epoch)
		})
	}
}

// Once a leader has confirmed an epoch, the next leader is asked only about the following one.
func TestEachNewLeaderIsAskedAboutThePreviousEpoch(t *testing.T) {
	l := &leaderChange{T: t, moves: 1, epochEnd: func(l *leaderChange, n int) (int64, *kerr.Error) {
		if n == 0 {
			// The leader changes again during the request.
			l.c.SleepControl(func() { require.NoError(l, l.move()) })
		}
		return l.target, nil
	}}
	l.run()
	l.requireComplete()
	var epochs []int32
	for _, q := range l.requests {
		epochs = append(epochs, q.epoch)
	}
	require.Equal(t, []int32{l.epoch, l.epoch + 1}, epochs)
	require.NotEqual(t, l.requests[0].node, l.requests[1].node)
}

// The second new leader lacks records that the first one had.
func TestRecoveryDetectsATruncationByTheSecondNewLeader(t *testing.T) {
	l := &leaderChange{T: t, moves: 1, epochEnd: func(l *leaderChange, n int) (int64, *kerr.Error) {
		if n == 0 {
			l.c.SleepControl(func() { require.NoError(l, l.move()) })
			return l.target, nil
		}
		return 5, nil
	}}
	l.run()
	d := l.requireStalled()
	require.Equal(t, persistence.LogTruncated, d.Condition, "%v", d)
	require.EqualValues(t, 5, d.LostFrom)
	require.Equal(t, l.epoch+2, d.LeaderEpoch)
}

func TestAFailedLeaderEpochLookupIsRetried(t *testing.T) {
	for _, err := range []*kerr.Error{kerr.NotLeaderForPartition, kerr.UnknownLeaderEpoch, kerr.FencedLeaderEpoch, kerr.UnknownServerError, kerr.UnknownTopicOrPartition} {
		t.Run(err.Message, func(t *testing.T) {
			l := &leaderChange{T: t, moves: 1, epochEnd: func(l *leaderChange, n int) (int64, *kerr.Error) {
				if n < 5 {
					return -1, err
				}
				return l.target, nil
			}}
			l.run()
			l.requireComplete()
			require.Len(t, l.requests, 6)
		})
	}
}

// No records are delivered from a leader that has not confirmed the epoch's end.
func TestALeaderEpochLookupThatKeepsFailingIsAStall(t *testing.T) {
	tier.Long(t)
	l := &leaderChange{T: t, moves: 1, epochEnd: func(*leaderChange, int) (int64, *kerr.Error) { return -1, kerr.UnknownServerError }}
	l.run()
	d := l.requireStalled()
	require.ErrorIs(t, l.err, kerr.UnknownServerError)
	require.ErrorIs(t, l.err, persistence.ErrLost)
	require.Equal(t, persistence.ConditionUnknown, d.Condition, "%v", d)
	require.Contains(t, d.String(), "where leader epoch 0 ended: UNKNOWN_SERVER_ERROR")
	require.InDelta(t, leaderChangeStallTimeout, l.took, float64(10*time.Second))
}

func TestALeaderThatStaysIsNotAskedAboutItsEpochs(t *testing.T) {
	l := &leaderChange{T: t, epochEnd: func(*leaderChange, int) (int64, *kerr.Error) { return 0, nil }}
	l.run()
	l.requireComplete()
	require.Empty(t, l.requests)
}

// The first leader still has a row that the second has removed together with its tombstone.
func TestRecoveryRestartsAtAGapOnAnotherReplica(t *testing.T) {
	recoverWhileATombstoneIsRemoved(t, func(w *kit.Env, c *kfake.Cluster) error {
		return c.MoveTopicPartition(w.State, 0, (c.LeaderFor(w.State, 0)+1)%3)
	})
}

func TestRecoveryRestartsIfATombstoneExpiresBeforeItIsRead(t *testing.T) {
	recoverWhileATombstoneIsRemoved(t, func(*kit.Env, *kfake.Cluster) error {
		time.Sleep(time.Second) // virtual time: the recovery outlasts delete.retention.ms
		return nil
	})
}

func recoverWhileATombstoneIsRemoved(t *testing.T, then func(*kit.Env, *kfake.Cluster) error, faults ...kfake.Fault) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		for _, fault := range faults {
			c.Fault(fault)
		}

		w.State += "-cleaned"
		w.CreateTopic(w.State, 1, map[string]string{"cleanup.policy": "compact", "delete.retention.ms": "0"})
		w.Seed()
		w.Put("deleted", "1")
		value := make([]byte, 60<<10)
		rand.NewChaCha8([32]byte{}).Read(value)
		for i := range 8 {
			w.Put(fmt.Sprint(i), string(value))
		}
		tombstone := w.Records(0, "deleted", "")[0]
		tombstone.Value = nil
		require.NoError(w, w.Admin.ProduceSync(w.Ctx, tombstone).FirstErr())
		w.Put("last", "1")
		live := map[string]bool{}
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			_, err := p.Recover(ctx, func(s persistence.Snapshot) error {
				if live[string(s.Key)] = s.Value != nil; string(s.Key) != "deleted" {
					return nil
				}
				c.Compact()
				return then(w, c)
			}, func() { clear(live) })
			return cmp.Or(err, kit.ErrDone)
		}, nil, persistence.RecoveryConcurrency(1), persistence.RecoveryMaxBytes(256<<10))
		require.ErrorIs(w, m.Wait(), kit.ErrDone)
		require.False(w, live["deleted"])
		require.Len(w, live, 10)
	})
}
