package watermark

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
)

const hourMillis = int64(3_600_000)

func TestAWatermarkIsCredibleOnlyIfNoSourceIsInTheFuture(t *testing.T) {
	const wall = 100 * hourMillis
	c := New([]Input{{Topic: "link", Time: 5, Rekeyed: true}}, time.Now())
	announce := func(partition int, at int64) int64 {
		require.NoError(t, c.Announce(0, format.Watermark{Source: "s", Partition: partition, Partitions: 3, Time: at}))
		return c.CredibleWatermark(wall)
	}

	require.Zero(t, announce(0, 20), "a partition that has not announced may be in the future")
	require.Zero(t, announce(1, format.EndOfTime))
	require.EqualValues(t, 10, announce(2, 10))
	require.Zero(t, announce(2, wall+hourMillis))
	require.EqualValues(t, 20, c.CredibleWatermark(wall+hourMillis))
}

func TestAnExpiryClosesOnlyBehindCommittedEvents(t *testing.T) {
	e := NewExpiry(format.Expiry{}, time.Millisecond)
	for _, step := range []struct{ watermark, dispatched, committed, closed int64 }{
		{101, 5, -1, 0}, {201, 9, 4, 0}, {301, 12, 5, 100}, {401, 15, 11, 100}, {401, 15, 12, 300}, {501, 15, 15, 500},
	} {
		e.Advance(step.watermark)
		e.AdvanceClosed(step.dispatched, step.committed)
		require.Equal(t, step.closed, e.Stored().Closed, "%+v", step)
	}

	longer := NewExpiry(e.Stored(), time.Hour)
	longer.Advance(501)
	require.EqualValues(t, 500, longer.Cutoff())
}

func TestAnExpiryDoesWithoutTheWatermarkAfterItsTimeout(t *testing.T) {
	const wall = 100 * hourMillis
	e := NewExpiry(format.Expiry{}, time.Hour)
	e.Observe(7*hourMillis, wall)
	e.Observe(2*wall, wall)
	require.Zero(t, e.Overdue(wall))

	committed, _ := format.ParseMetadata(format.Metadata{Grace: &format.Grace{Expiry: e.Stored()}}.String())
	e = NewExpiry(committed.Grace.Expiry, time.Hour)
	e.Observe(9*hourMillis, wall)
	require.Zero(t, e.Overdue(wall+hourMillis-1))
	require.Equal(t, 7*hourMillis, e.Overdue(wall+hourMillis))

	e.Advance(7 * hourMillis)
	e.AdvanceClosed(0, 0)
	require.Zero(t, e.Overdue(wall+5*hourMillis))
	require.Equal(t, 9*hourMillis, e.Overdue(wall+6*hourMillis))
}

func TestAnExpiryUsesABorrowedTimeAfterADayWithoutEvents(t *testing.T) {
	const wall, day = 100 * hourMillis, 24 * hourMillis
	e := NewExpiry(format.Expiry{}, time.Hour)
	e.ObserveOther(format.Expiry{Closed: 6 * hourMillis}, wall)
	e.ObserveOther(format.Expiry{Reached: 2 * wall}, wall)
	require.Zero(t, e.Overdue(wall))
	require.Equal(t, "0,0,0,25200000,360000000", e.Stored().String(), "a borrowed time is stored apart from a noted one")

	committed, _ := format.ParseMetadata(format.Metadata{Grace: &format.Grace{Expiry: e.Stored()}}.String())
	e = NewExpiry(committed.Grace.Expiry, time.Hour)
	require.Zero(t, e.Overdue(wall+day-1))
	require.Equal(t, 7*hourMillis, e.Overdue(wall+day))

	e.ObserveOther(format.Expiry{Reached: 9 * hourMillis}, wall+day)
	e.ObserveEvent(1, wall+day)
	require.Zero(t, e.Overdue(wall+day))
	require.Zero(t, e.Overdue(wall+9*day))
}
