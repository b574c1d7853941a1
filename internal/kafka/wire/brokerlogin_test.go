package wire

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestOnlyAnAddressWhoseLoginKeepsFailingIsPostponed(t *testing.T) {
	var backoff loginBackoff
	failing, healthy := endpoint{"a", 9092}, endpoint{"b", 9092}
	now := time.Now()

	attempts := 0
	for range 600 {
		if backoff.admit(failing, now) == nil {
			attempts++
			backoff.noteFailure(failing, now, errors.New("no principal"))
		}
		require.NoError(t, backoff.admit(healthy, now))
		backoff.noteSuccess(healthy)
		now = now.Add(100 * time.Millisecond)
	}
	require.InDelta(t, 26, attempts, 2, "ten in the first second, and finally one in five seconds")

	require.NoError(t, backoff.admit(failing, now.Add(longestLoginPause)))
	require.EqualError(t, backoff.admit(failing, now), "no principal")
	backoff.noteSuccess(failing)
	require.NoError(t, backoff.admit(failing, now))
}
