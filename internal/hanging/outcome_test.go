package hanging

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// The model is a coordinator that skips markers at random, and a producer that may add a partition
// with open records to its last transaction, but never writes to it.
func TestOutcomeMatchesModel(t *testing.T) {
	for seed := range uint64(4000) {
		rng, version2 := rand.New(rand.NewPCG(seed, 0)), seed%2 == 0
		var log []kmsg.TxnMetadataValue
		open := make(map[string]Part) // with the true outcome
		epoch := int16(0)
		for now := int64(0); now < 6000; now += 1000 {
			entry := kmsg.TxnMetadataValue{ProducerEpoch: epoch, State: kmsg.TransactionStateOngoing}
			outcome, state := Commit, kmsg.TransactionStatePrepareCommit
			if rng.IntN(3) == 0 {
				outcome, state = Abort, kmsg.TransactionStatePrepareAbort
			}
			for _, topic := range []string{OffsetsTopic, "state", "out"} {
				_, hangs := open[topic]
				if rng.IntN(3) == 0 || hangs && outcome == Commit {
					continue
				}
				entry.Topics = append(entry.Topics, kmsg.TxnMetadataValueTopic{Topic: topic, Partitions: []int32{0}})
				if !hangs && rng.IntN(3) == 0 {
					open[topic] = Part{Partition: Partition{topic, 0}, Outcome: outcome, epoch: epoch, lastWritten: time.UnixMilli(now)}
				}
			}
			log = append(log, entry)
			if version2 || outcome == Abort {
				epoch++
			}
			entry.ProducerEpoch, entry.State, entry.LastUpdateTimestamp = epoch, state, now+10
			log = append(log, entry)
		}
		var parts []Part
		for _, p := range open {
			parts = append(parts, p)
		}
		h := newHistory(parts)
		for i := range log {
			h.add(&log[i])
		}
		for _, p := range parts {
			if got := h.outcome(p); got != Unknown || version2 {
				require.Equal(t, p.Outcome, got, "seed %d, %v", seed, p.Partition)
			}
		}
	}
}

func TestLateOffsetCommitIsAborted(t *testing.T) {
	late := Part{Partition: Partition{OffsetsTopic, 0}, lastWritten: time.UnixMilli(500)}
	h := newHistory([]Part{late})
	for _, state := range []kmsg.TransactionState{kmsg.TransactionStateOngoing, kmsg.TransactionStatePrepareCommit} {
		h.add(&kmsg.TxnMetadataValue{State: state, Topics: []kmsg.TxnMetadataValueTopic{{Topic: OffsetsTopic, Partitions: []int32{0}}}})
	}
	require.Equal(t, Abort, h.outcome(late))
}

func TestAssumedOutcomeCannotSplitTransaction(t *testing.T) {
	txn := Transaction{Parts: []Part{{Outcome: Unknown}, {Outcome: Commit}}}
	_, err := txn.markers(Unknown)
	require.ErrorIs(t, err, ErrUnknownOutcome)
	_, err = txn.markers(Abort)
	require.ErrorContains(t, err, "cannot abort")
	parts, err := txn.markers(Commit)
	require.NoError(t, err)
	require.Equal(t, []Part{{Outcome: Commit}, {Outcome: Commit}}, parts)
}

func TestKeyHashMatchesJava(t *testing.T) {
	for key, want := range map[string]int32{"hello": 99162322, "Hello World": 862545276, "polygenelubricants": 0, "😀": 1772899} {
		require.Equal(t, want, keyHash(key), key)
	}
}
