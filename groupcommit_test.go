package persistence

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/base/txnsize"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/topics"
)

func TestASnapshotOfAnEventHasItsOffset(t *testing.T) {
	require.Equal(t, Snapshot{Key: []byte("k"), Value: []byte("v"), SourceOffset: 7}, NewSnapshot(&kgo.Record{Offset: 7}, []byte("k"), []byte("v")))
	require.EqualValues(t, -1, NewSnapshot(nil, []byte("k"), nil).SourceOffset, "it says that it has none")
}

// requireNotWritten asserts an error that promises that nothing was written.
func requireNotWritten(t testing.TB, err error) {
	t.Helper()
	require.Error(t, err)
	require.NotErrorIs(t, err, ErrUnknownOutcome)
	var we *WriteError
	require.ErrorAs(t, err, &we)
	require.Equal(t, "in", we.Topic)
}

// refusedIn returns the records that an error lists, without their reasons.
func refusedIn(t *testing.T, err error) []RefusedRecord {
	t.Helper()
	requireNotWritten(t, err)
	var e *RefusedError
	require.ErrorAs(t, err, &e)
	records := append([]RefusedRecord(nil), e.Records...)
	for i := range records {
		require.ErrorIs(t, err, records[i].Err)
		records[i].Err = nil
	}
	return records
}

func TestAllInvalidRecordsAreListedBeforeSending(t *testing.T) {
	cfg := defaults()
	cfg.snapshotTopic = "state"
	m := offlineModule(cfg, "in")
	p := m.newPartition(0, new(outage.Tracker), txnsize.First(1))
	defer p.ownership.Terminate(ErrClosed)
	limit := 1000012 - topics.BatchOverhead
	err := p.Apply(t.Context(), Batch{
		Snapshots: []Snapshot{{Key: []byte("good")}, {Value: []byte("v")}, {Key: []byte("big"), Value: make([]byte, limit)}},
		Outputs: []*kgo.Record{{Topic: "out"}, nil, {Key: []byte("lost")}, {Topic: "out", Key: []byte("large"), Value: make([]byte, limit)},
			{Topic: "a topic"}, {Topic: ".."}, {Topic: "Out_1.b-c"}},
	})
	require.Equal(t, []RefusedRecord{
		{Snapshot: 1, Output: -1, Topic: "state"},
		{Snapshot: 2, Output: -1, Topic: "state", Key: []byte("big"), Size: limit + 3, Limit: limit},
		{Snapshot: -1, Output: 1},
		{Snapshot: -1, Output: 2, Key: []byte("lost")},
		{Snapshot: -1, Output: 3, Topic: "out", Key: []byte("large"), Size: limit + 5, Limit: limit},
		{Snapshot: -1, Output: 4, Topic: "a topic"},
		{Snapshot: -1, Output: 5, Topic: ".."},
	}, refusedIn(t, err))
	require.ErrorIs(t, err, ErrRecordTooLarge)
	require.ErrorContains(t, err, `snapshot 1, for topic state: no key`)
	require.ErrorContains(t, err, fmt.Sprintf(`snapshot 2, key "big": record too large: %d bytes for topic state, but the limit is %d`, limit+3, limit))
	require.ErrorContains(t, err, "; and 4 more")
	require.Zero(t, p.ownership.Queue.Len())
}

func TestARefusedTimestampNamesTheTopicSetting(t *testing.T) {
	err := newRefusedError([]commit.RefusedRecord{{Snapshot: -1, Output: 1, Topic: "out", Key: []byte("late"), Err: kerr.InvalidTimestamp}})
	require.ErrorIs(t, err, kerr.InvalidTimestamp)
	require.ErrorContains(t, err, `output 1, key "late", for topic out: INVALID_TIMESTAMP`)
	require.ErrorContains(t, err, "message.timestamp.after.max.ms")

	err = newRefusedError([]commit.RefusedRecord{{Output: -1, Err: errors.Join(errdefs.ErrClock, kerr.InvalidTimestamp)}})
	require.NotContains(t, err.Error(), "change the record's Timestamp")
}

func TestAWriteWithACanceledContextIsNotQueued(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	p := offlineModule(defaults(), "in").newPartition(0, new(outage.Tracker), txnsize.First(1))
	defer p.ownership.Terminate(ErrClosed)
	p.ownership.Queue.Drain(ErrRevoked) // the error that a write would get from the queue
	err := p.Write(ctx, Snapshot{Key: []byte("a")})
	requireNotWritten(t, err)
	require.ErrorIs(t, err, context.Canceled)
	require.NotErrorIs(t, err, ErrRevoked)
}
