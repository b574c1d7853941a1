package persistence

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestAHandlerIsStuckOnlyWhileRecordsWaitForIt(t *testing.T) {
	now := time.Unix(1000, 0)
	ago := func(s int) time.Time { return now.Add(-time.Duration(s) * time.Second) }
	for name, c := range map[string]struct {
		progressSample
		want time.Duration
	}{
		"records wait, and it polled before they came": {progressSample{records: 3, waitingSince: ago(7), lastProgress: ago(50)}, 7 * time.Second},
		"records wait, and it polled since":            {progressSample{records: 3, waitingSince: ago(7), lastProgress: ago(2)}, 2 * time.Second},
		"nothing waits":                                {progressSample{records: 0, waitingSince: ago(7), lastProgress: ago(50)}, 0},
		"it is writing":                                {progressSample{records: 3, waitingSince: ago(7), lastProgress: ago(50), blocked: true}, 0},
	} {
		require.Equal(t, c.want, c.stalledFor(now), name)
	}
}
