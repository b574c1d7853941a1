package link

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
)

type timesByInput map[string]int64

func (p timesByInput) InputTime(topic string) int64 { return p[topic] }
func (timesByInput) IdleTimeout() time.Duration     { return 0 }
func (timesByInput) EarliestTimer() int64           { return math.MaxInt64 }

func TestAnnouncementsWithUntimedInputsAndLinks(t *testing.T) {
	inputs := []string{"events", "rows"}
	a := NewAnnouncer([]Target{
		{Topic: "timed", Source: "events", Inputs: inputs, UntimedInputs: inputs[1:]},
		{Topic: "untimed", Source: "events", Inputs: inputs, UntimedInputs: inputs[1:], Untimed: true},
	}, 0)
	now := time.Now()
	next := func(events, rows int64) map[string]int64 {
		now = now.Add(time.Hour)
		records, _ := a.Next(timesByInput{"events": events, "rows": rows}, 1, now, 0)
		announced := make(map[string]int64)
		for _, r := range records {
			w, err := format.WatermarkOf(r)
			require.NoError(t, err)
			announced[r.Topic] = w.Time
		}
		return announced
	}

	const end = format.EndOfTime
	require.Equal(t, map[string]int64{"timed": 100, "untimed": 0}, next(100, 0))
	require.Equal(t, map[string]int64{"timed": 200}, next(200, 1))
	require.Equal(t, map[string]int64{"timed": 200}, next(end, 1))
	require.Equal(t, map[string]int64{"timed": end, "untimed": end}, next(end, end))
}
