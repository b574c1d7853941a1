package dispatch

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/engine/call"
)

func TestRecordsKeepTheirArrivalUnderBackpressure(t *testing.T) {
	const records, interval, wrongTimestamp, readAt = 100, 500, 70_000, 90_000

	var in arrivals
	for end := range int64(records + 1) {
		in.observe(logEnd{offset: end, asked: end * interval, answered: end * interval})
	}

	for offset := range int64(records) {
		at, outage := in.next(offset, wrongTimestamp, readAt)
		require.Equal(t, (offset+1)*interval, at)
		require.Zero(t, outage)
	}
}

func TestTimestampsOnlyPlaceEventsWithinTheirOutage(t *testing.T) {
	in := arrivals{after: 10_000, newest: 20_000} // an earlier owner has committed ahead of the offset
	in.observe(logEnd{offset: 4, asked: 59_000, answered: 60_000})

	for offset, c := range []struct{ timestamp, want int64 }{{15_000, 20_000}, {30_000, 30_000}, {61_000, 30_000}, {-1, 30_000}} {
		at, outage := in.next(int64(offset), c.timestamp, 90_000)
		require.Equal(t, c.want, at)
		require.Equal(t, call.Outage{Start: 10_000, End: 60_000}, outage)
	}
}
