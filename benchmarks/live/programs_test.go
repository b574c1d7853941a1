package live

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func at(millis int64) time.Time { return time.UnixMilli(millis).UTC() }

func TestAResultIsDueWithItsEventOrAfterItsWindowAndTheWait(t *testing.T) {
	events := []event{
		{number: 0, key: "a", sent: at(0)},
		{number: 1, key: "b", sent: at(500)},
		{number: 2, key: "a", sent: at(999)},
		{number: 3, key: "a", sent: at(1000)},
		{number: 4, key: "b", sent: at(1500), closing: true},
	}

	require.Equal(t, dueTimes{"a free " + order(events[3]): at(1000)}, discounts(events))
	require.Equal(t, dueTimes{"a 1": at(0), "a 2": at(999), "a 3": at(1000), "b 1": at(500), "b 2": at(1500)}, balances(events))
	require.Equal(t, dueTimes{
		`a {"Key":"a","Start":"1970-01-01T00:00:00Z","End":"1970-01-01T00:00:01Z","Value":2}`: at(6000),
		`b {"Key":"b","Start":"1970-01-01T00:00:00Z","End":"1970-01-01T00:00:01Z","Value":1}`: at(6000),
		`a {"Key":"a","Start":"1970-01-01T00:00:01Z","End":"1970-01-01T00:00:02Z","Value":1}`: at(7000),
	}, windowCounts(events))
}

func TestAnIntervalHasTheLatenciesOfTheResultsThatAreDueInIt(t *testing.T) {
	due := dueTimes{"before": at(9), "first": at(10), "last": at(19), "after": at(20)}
	r := reader{arrived: map[string]time.Time{"before": at(15), "first": at(40), "last": at(21)}}

	millis, err := r.await(t.Context(), due.between(at(10), at(20)))
	require.NoError(t, err)
	require.Equal(t, []float64{2, 30}, millis)
}
