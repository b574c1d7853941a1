package commit

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/producer"
)

// refusedIn returns the records that an error lists, without their reasons.
func refusedIn(t *testing.T, err error) []RefusedRecord {
	t.Helper()
	requireNotCommitted(t, err)
	var e *refusedError
	require.ErrorAs(t, err, &e)
	records := append([]RefusedRecord(nil), e.Records...)
	for i := range records {
		require.ErrorIs(t, err, records[i].Err)
		records[i].Err = nil
	}
	return records
}

// Several writes share a transaction, and one is large enough to be built in several blocks. Each write's error
// lists only its own records, by their indexes in its batch.
func TestErrorListsTheWritesOwnRefusedRecords(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		open := r.gate(t)
		r.onProduce = func(_ context.Context, _ int, records []*kgo.Record) (errs []error) {
			for _, record := range slices.Backward(records) { // leaders answer in any order
				if strings.HasPrefix(string(record.Key), "late") {
					errs = append(errs, kerr.OutOfOrderSequenceNumber, &producer.RecordError{Record: record, Err: kerr.InvalidTimestamp})
				}
				if strings.HasPrefix(string(record.Key), "large") {
					errs = append(errs, &producer.RecordError{Record: record, Size: 7, Err: kerr.MessageTooLarge})
				}
			}
			return errs
		}
		apply := func(b testBatch) <-chan error {
			done := make(chan error, 1)
			go func() { done <- r.Apply(t.Context(), b) }()
			synctest.Wait()
			return done
		}
		large := testBatch{Snapshots: make([]Snapshot, blockRecords+10)}
		for i := range large.Snapshots {
			large.Snapshots[i].Key = fmt.Append(nil, i)
		}
		large.Snapshots[3].Key, large.Snapshots[blockRecords+1].Key = []byte("late 3"), []byte("large")
		large.Outputs = []*kgo.Record{{Topic: "out", Key: []byte("good")}, {Topic: "out", Key: []byte("late")}}
		first, second := apply(testBatch{Snapshots: []Snapshot{{Key: []byte("a")}}}), apply(large)
		third, fourth := apply(testBatch{Outputs: []*kgo.Record{{Topic: "out", Key: []byte("late too")}}}), apply(testBatch{Snapshots: []Snapshot{{Key: []byte("b")}}})
		open()
		require.NoError(t, <-first)
		err := <-second
		require.Equal(t, []RefusedRecord{
			{Snapshot: 3, Output: -1, Topic: "state", Key: []byte("late 3")},
			{Snapshot: blockRecords + 1, Output: -1, Topic: "state", Key: []byte("large"), Size: 7},
			{Snapshot: -1, Output: 1, Topic: "out", Key: []byte("late")},
		}, refusedIn(t, err))
		require.ErrorIs(t, err, errdefs.ErrRecordTooLarge)
		require.ErrorIs(t, err, kerr.MessageTooLarge)
		require.ErrorIs(t, err, kerr.InvalidTimestamp)
		require.Equal(t, []RefusedRecord{{Snapshot: -1, Output: 0, Topic: "out", Key: []byte("late too")}}, refusedIn(t, <-third))
		require.NoError(t, <-fourth)
		require.Equal(t, []string{"gate", "a", "b"}, r.committed())
		require.Equal(t, 3, r.count("produce"), "one for the gate, one that is refused, and one without the refused writes")
	})
}

// The next owner may fence this producer in the same request. The remaining writes must not bump the epoch and
// fence that owner.
func TestFenceIsDetectedTogetherWithARefusedRecord(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		open := r.gate(t)
		bad, good := r.start(t.Context(), -1, "bad"), r.start(t.Context(), -1, "good")
		r.onProduce = func(_ context.Context, _ int, records []*kgo.Record) []error {
			r.foreignCommit()
			return []error{&producer.RecordError{Record: records[0], Err: kerr.InvalidRecord}, kerr.ProducerFenced}
		}
		open()
		require.ErrorIs(t, <-bad.err, kerr.InvalidRecord)
		require.ErrorIs(t, <-good.err, errdefs.ErrFenced)
		require.Zero(t, r.count("renew"))
	})
}

// Records are sent one per batch only if the leader rejects a batch without naming the record.
func TestRejectedBatchIsRetriedRecordByRecord(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		var singly []bool
		r.onProduce = func(_ context.Context, _ int, records []*kgo.Record) (errs []error) {
			singly = append(singly, r.singly.Load())
			for _, rec := range records {
				switch {
				case string(rec.Key) == "once" && !r.singly.Load():
					errs = append(errs, producer.ErrBatchRejected)
				case string(rec.Key) != "bad":
				case r.singly.Load():
					errs = append(errs, &producer.RecordError{Record: rec, Err: kerr.InvalidRecord})
				default:
					errs = append(errs, fmt.Errorf("of some: %w", producer.ErrBatchRejected))
				}
			}
			return errs
		}
		err := r.write("a", "bad", "c")
		require.Equal(t, []RefusedRecord{{Snapshot: 1, Output: -1, Topic: "state", Key: []byte("bad")}}, refusedIn(t, err))
		require.NoError(t, r.write("a", "c"))
		require.NoError(t, r.write("once"), "the leader accepts the record in the retry")
		require.NoError(t, r.write("d"))
		require.Equal(t, []bool{false, true, false, false, true, false}, singly)
	})
}

// A missing or unauthorized topic is not reported as a refused record.
func TestTopicErrorIsNotARefusedRecord(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		open := r.gate(t)
		r.onProduce = func(_ context.Context, _ int, records []*kgo.Record) []error {
			for _, rec := range records {
				if rec.Topic == "closed" {
					return []error{&producer.TopicError{Topic: "closed", Err: kerr.TopicAuthorizationFailed}}
				}
			}
			return nil
		}
		var answers []chan error
		for _, topic := range []string{"out", "closed", "out", "closed"} {
			done := make(chan error, 1)
			answers = append(answers, done)
			go func() {
				done <- r.Apply(t.Context(), testBatch{Snapshots: []Snapshot{{Key: []byte("k")}}, Outputs: []*kgo.Record{{Topic: topic}}})
			}()
			synctest.Wait()
		}
		open()
		for i, done := range answers {
			err := <-done
			if i%2 == 0 {
				require.NoError(t, err)
				continue
			}
			requireNotCommitted(t, err)
			require.ErrorIs(t, err, kerr.TopicAuthorizationFailed)
			require.ErrorContains(t, err, "not authorized to write to topic closed")
			require.False(t, errors.As(err, new(*refusedError)))
		}
		require.Equal(t, 3, r.count("produce"), "both are found at once")
	})
}

func TestBrokerSizeErrorsMatchErrRecordTooLarge(t *testing.T) {
	for _, err := range []error{kerr.MessageTooLarge, kerr.RecordListTooLarge} {
		named := asTooLarge(fmt.Errorf("producing: %w", err))
		require.ErrorIs(t, named, errdefs.ErrRecordTooLarge)
		require.ErrorIs(t, named, err)
		require.Equal(t, named, asTooLarge(named), "once")
	}
	require.Equal(t, kerr.InvalidRecord, asTooLarge(kerr.InvalidRecord))
	require.NoError(t, asTooLarge(nil))
}
