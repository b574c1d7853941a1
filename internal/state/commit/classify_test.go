package commit

import (
	"context"
	"errors"
	"fmt"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
)

// membershipErrors are the errors with which the coordinator rejects a member or its generation.
var membershipErrors = []*kerr.Error{kerr.IllegalGeneration, kerr.UnknownMemberID, kerr.FencedInstanceID, kerr.StaleMemberEpoch,
	kerr.FencedMemberEpoch, kerr.GroupIDNotFound, kerr.RebalanceInProgress}

func TestClassifyErrorsAtEachStage(t *testing.T) {
	type row struct {
		err                          error
		begin, byInput, produce, end outcome
	}
	same := func(err error, v outcome) row { return row{err, v, v, v, outcomeUnknown} }
	rows := []row{
		{nil, committed, committed, committed, committed},
		{errOtherParticipant, notCommitted, notCommitted, notCommitted, notCommitted},
		same(errors.New("anything else"), notCommitted),
		same(io.EOF, notCommitted),
		same(context.Canceled, notCommitted),
		same(context.DeadlineExceeded, notCommitted),
		same(errdefs.ErrNotJoined, notCommitted),
		same(errdefs.ErrRevoked, notCommitted),
		same(kgo.ErrRecordTimeout, notCommitted),
		same(kgo.ErrRecordRetries, notCommitted),
		same(kgo.ErrClientClosed, nonRetriable),

		// Transient errors of the coordinator or the broker.
		same(kerr.CoordinatorNotAvailable, notCommitted),
		same(kerr.CoordinatorLoadInProgress, notCommitted),
		same(kerr.NotCoordinator, notCommitted),
		same(kerr.ConcurrentTransactions, notCommitted),
		same(kerr.RequestTimedOut, notCommitted),
		same(kerr.NotLeaderForPartition, notCommitted),
		same(kerr.NotEnoughReplicas, notCommitted),
		same(kerr.NotEnoughReplicasAfterAppend, notCommitted),
		same(kerr.KafkaStorageError, notCommitted),
		same(kerr.UnknownServerError, notCommitted),
		same(kerr.OperationNotAttempted, notCommitted),
		same(kerr.ThrottlingQuotaExceeded, notCommitted),

		// The producer must be replaced.
		same(kerr.ProducerFenced, producerGone),
		same(kerr.InvalidProducerEpoch, producerGone),
		same(kerr.InvalidProducerIDMapping, producerGone),
		same(kerr.UnknownProducerID, producerGone),
		same(kerr.InvalidTxnState, producerGone),
		same(kerr.TransactionAbortable, producerGone),
		same(kerr.OutOfOrderSequenceNumber, producerGone),

		// The producer reports permanent rejections with its own error types.
		same(kerr.MessageTooLarge, notCommitted),
		same(kerr.InvalidTimestamp, notCommitted),
		same(kerr.UnknownTopicOrPartition, notCommitted),

		// Credentials may be in the middle of a rotation.
		same(kerr.SaslAuthenticationFailed, notCommitted),

		// Only an operator can fix these.
		same(kerr.GroupAuthorizationFailed, nonRetriable),
		same(kerr.TopicAuthorizationFailed, nonRetriable),
		same(kerr.TransactionalIDAuthorizationFailed, nonRetriable),
		same(kerr.ClusterAuthorizationFailed, nonRetriable),
		same(kerr.OffsetMetadataTooLarge, nonRetriable),
		same(kerr.InvalidCommitOffsetSize, nonRetriable),
		same(kerr.InvalidGroupID, nonRetriable),
		same(kerr.InvalidTransactionTimeout, nonRetriable),
		same(kerr.UnsupportedVersion, nonRetriable),
	}
	for _, err := range membershipErrors {
		// Only the offset commit checks the generation.
		rows = append(rows, row{err, notCommitted, generationRejected, notCommitted, outcomeUnknown})
	}
	for _, r := range rows {
		for _, c := range []struct {
			stage stage
			want  outcome
		}{{stageBegin, r.begin}, {stageOffsets, r.byInput}, {stageProduce, r.produce}, {stageEnd, r.end}} {
			require.Equal(t, c.want, classify(c.stage, r.err), "%v while %v", r.err, c.stage)
			if r.err != nil {
				wrapped := fmt.Errorf("%v: %w", c.stage, errors.Join(errors.New("other"), r.err))
				require.Equal(t, c.want, classify(c.stage, wrapped), "%v, wrapped, while %v", r.err, c.stage)
			}
		}
	}
}

// No error code, including future ones, counts as success. An error of EndTxn never counts as a failure either.
func TestNoErrorCodeIsSuccessAtAnyStage(t *testing.T) {
	for code := int16(-1); code < 300; code++ {
		err := kerr.ErrorForCode(code)
		if err == nil {
			require.Zero(t, code)
			continue
		}
		for s := stageBegin; s <= stageEnd; s++ {
			require.NotEqual(t, committed, classify(s, err), "code %d while %v", code, s)
			require.Equal(t, s == stageEnd, classify(s, err) == outcomeUnknown, "code %d while %v", code, s)
		}
	}
}

func TestStageNames(t *testing.T) {
	require.Equal(t, "starting the transaction", stageBegin.String())
	require.Equal(t, "committing the offset", stageOffsets.String())
	require.Equal(t, "producing", stageProduce.String())
	require.Equal(t, "ending the transaction", stageEnd.String())
}

func TestAwaitOwnership(t *testing.T) {
	const bound = time.Second
	for _, c := range []struct {
		name       string
		after      time.Duration // when generation and open change
		generation int32
		open       error
		cancel     bool
		want       waitResult
		took       time.Duration
	}{
		{name: "a newer generation", after: 300 * time.Millisecond, generation: 8, want: generationChanged, took: 300 * time.Millisecond},
		{name: "the newer generation is there already", generation: 8, want: generationChanged},
		{name: "nothing happens", generation: 7, want: waitTimedOut, took: bound},
		{name: "no generation at all", after: 300 * time.Millisecond, generation: -1, want: waitTimedOut, took: bound},
		{name: "not a member yet", after: 300 * time.Millisecond, generation: 0, want: waitTimedOut, took: bound},
		{name: "the handle closes", after: 300 * time.Millisecond, generation: 7, open: errdefs.ErrLost, want: ownershipEnded, took: 300 * time.Millisecond},
		{name: "a newer generation, but the handle closed before it", after: 300 * time.Millisecond, generation: 8, open: errdefs.ErrRevoked, want: ownershipEnded, took: 300 * time.Millisecond},
		{name: "the context ends", after: 300 * time.Millisecond, generation: 7, cancel: true, want: ownershipEnded, took: 300 * time.Millisecond},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				start := time.Now()
				changed := func() bool { return time.Since(start) >= c.after }
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				if c.cancel {
					time.AfterFunc(c.after, cancel)
				}
				got := awaitNextGeneration(ctx, bound, 7, func() int32 {
					if changed() {
						return c.generation
					}
					return 7
				}, func() error {
					if changed() {
						return c.open
					}
					return nil
				})
				require.Equal(t, c.want, got)
				require.InDelta(t, c.took, time.Since(start), float64(3*time.Millisecond))
			})
		})
	}
}

// The handle may close between the two reads. Only a check of the handle after the generation was read proves
// that the generation belongs to this ownership.
func TestAwaitOwnershipReadsTheGenerationBeforeTheHandle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var shut error
		got := awaitNextGeneration(t.Context(), time.Second, 7, func() int32 {
			shut = errdefs.ErrRevoked // a revocation, followed by a new generation
			return 8
		}, func() error { return shut })
		require.Equal(t, ownershipEnded, got)
	})
}

func TestOwnershipWaitIsThreeHeartbeats(t *testing.T) {
	require.Equal(t, 9*time.Second, OwnershipWait(3*time.Second, false))
	require.Equal(t, 900*time.Millisecond, OwnershipWait(300*time.Millisecond, false))
	require.Equal(t, 15*time.Second, OwnershipWait(3*time.Second, true), "where the broker sets the interval, at least its default")
	require.Equal(t, 30*time.Second, OwnershipWait(10*time.Second, true))
}

func TestConflictDetectorCountsConsecutiveFencesInOneGeneration(t *testing.T) {
	now := time.Unix(0, 0)
	type fence struct {
		generation int32
		after      time.Duration
	}
	row := func(n int, f fence) (fs []fence) {
		for range n {
			fs = append(fs, f)
		}
		return fs
	}
	for _, c := range []struct {
		name   string
		fences []fence
		want   bool // the result for the last fence
	}{
		{"one below the limit", row(maxProducerFences-1, fence{1, time.Second}), false},
		{"at the limit", row(maxProducerFences, fence{1, time.Second}), true},
		{"each just within the window", row(maxProducerFences, fence{1, producerFenceWindow}), true},
		{"each just outside of it", row(10*maxProducerFences, fence{1, producerFenceWindow + 1}), false},
		{"another generation resets the count", append(row(maxProducerFences-1, fence{1, 0}), row(maxProducerFences-1, fence{2, 0})...), false},
		{"a pause resets the count", append(row(maxProducerFences-1, fence{1, 0}), append([]fence{{1, time.Hour}}, row(maxProducerFences-2, fence{1, 0})...)...), false},
	} {
		t.Run(c.name, func(t *testing.T) {
			var r conflictDetector
			var got bool
			for i, f := range c.fences {
				now = now.Add(f.after)
				if got = r.recordFence(f.generation, now); i < len(c.fences)-1 {
					require.False(t, got, "fence %d", i)
				}
			}
			require.Equal(t, c.want, got)
		})
	}
}
