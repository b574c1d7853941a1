package offsets

import (
	"sync"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestTheCommittableOffsetNeverGoesBack(t *testing.T) {
	var o Tracker
	o.Start(Position{10, 3})
	require.Equal(t, Position{10, 3}, o.Committable(), "an ownership commits at least what it resumed from")
	require.False(t, o.Dirty(), "no commit is needed at the start")

	o.Advance(Position{15, 4})
	o.Advance(Position{12, 5})
	o.Advance(Position{15, 6})
	require.Equal(t, Position{15, 4}, o.Committable())
	require.True(t, o.Dirty())
	at := o.Committable()
	require.Equal(t, Position{15, 4}, at)

	o.MarkCommitted(Position{12, 3})
	require.True(t, o.Dirty(), "the committed offset is below the committable one")
	o.MarkCommitted(Position{15, 4})
	require.False(t, o.Dirty())
	o.MarkCommitted(Position{11, 4})
	require.False(t, o.Dirty(), "a late response changes nothing")

	o.MarkCommitted(Position{40, 7})
	require.Equal(t, Position{40, 7}, o.Committable(), "a batch's own offset was committed")
	require.False(t, o.Dirty())
	o.Advance(Position{20, 7})
	require.Equal(t, Position{40, 7}, o.Committable())
}

func TestMarkDirtyRequestsAnotherCommit(t *testing.T) {
	var o Tracker
	o.Start(Position{10, 3})
	o.Advance(Position{15, 4})
	o.MarkCommitted(Position{15, 4})
	require.False(t, o.Dirty())
	o.MarkDirty()
	require.True(t, o.Dirty())
	require.Equal(t, Position{15, 4}, o.Committable())
	o.MarkCommitted(Position{15, 4})
	require.False(t, o.Dirty())
}

func TestAnOwnershipMayStartAtZero(t *testing.T) {
	var o Tracker
	o.Start(Position{0, -1})
	require.False(t, o.Dirty())
	o.Advance(Position{Offset: NoPosition})
	require.Equal(t, Position{0, -1}, o.Committable(), "NoPosition does not advance the offset")
	o.Advance(After(&kgo.Record{LeaderEpoch: 7}))
	require.Equal(t, Position{1, 7}, o.Committable())
}

func TestTrackerIsSafeForConcurrentUse(t *testing.T) {
	var o Tracker
	var wg sync.WaitGroup
	for w := range int64(8) {
		wg.Go(func() {
			last := int64(-1)
			for i := range int64(500) {
				if w%2 == 0 {
					o.Advance(Position{i*8 + w, 0})
				} else {
					o.MarkCommitted(Position{i*8 + w, 0})
				}
				at := o.Committable().Offset
				if at < last {
					t.Errorf("went back from %d to %d", last, at)
				}
				last = at
			}
		})
	}
	wg.Wait()
	require.EqualValues(t, 499*8+7, o.Committable().Offset)
}

func TestABatchCountsTheMemoryOfItsHeaders(t *testing.T) {
	record := &kgo.Record{Headers: make([]kgo.RecordHeader, 500)}

	batch, _ := FilterControlRecords([]*kgo.Record{record}, new(int64), nil)

	require.Equal(t, RecordOverhead+500*int(unsafe.Sizeof(record.Headers[0])), batch.Bytes)
}
