package stall

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestSampleDescribesEachWait(t *testing.T) {
	const allowance, unfinished = 5 * time.Minute, "the handler to finish offset 7 of in"
	for name, c := range map[string]struct {
		change    func(*Facts)
		waits     []Wait
		consuming bool
	}{
		"no pending input": {change: func(f *Facts) { f.Inputs.Pending, f.Writes = false, 1 }},
		"background work of a flow": {change: func(f *Facts) { f.Work, f.WorkSince, f.Flow.Waits = "a fold", at(90), []Wait{{Reason: Backpressure}} },
			waits: []Wait{{Reason: Handler, For: "a fold, which began 10s ago", Allowed: allowance, Since: at(90)}, {Reason: Backpressure}}},
		"a handler that keeps polling": {change: func(f *Facts) { f.UnfinishedTopic, f.Polling = "in", true },
			waits: []Wait{{Reason: Handler, For: unfinished, Allowed: allowance}}, consuming: true},
		"a handler that waits for the library": {change: func(f *Facts) { f.UnfinishedTopic, f.Polling, f.HandlerBlocked = "in", true, true },
			waits: []Wait{{Reason: Handler, For: unfinished}}},
		"paused polling": {change: func(f *Facts) { f.UnfinishedTopic, f.Polling, f.PollingPaused = "in", true, true },
			waits: []Wait{{Reason: Handler, For: unfinished, Allowed: allowance}, {Reason: Backpressure, For: "records to finish, because polling is paused at MaxOutstandingRecords"}}},
		"writes after a recent commit": {change: func(f *Facts) { f.Writes, f.LastCommit = 2, at(90) },
			waits: []Wait{{Reason: Commit, For: "2 writes to commit"}}},
		"overdue writes": {change: func(f *Facts) { f.Writes, f.WritingSince = 2, at(89) },
			waits: []Wait{{Reason: Commit, For: "2 writes to commit", Overdue: true}}},
		"an uncommitted offset": {change: func(f *Facts) { f.UncommittedSince = at(99) },
			waits: []Wait{{Reason: Commit, For: "the offset to be committed", Allowed: time.Second, Since: at(99)}}},
	} {
		f := Facts{Inputs: Sample{Pending: true}, Timeout: time.Minute, HandlerAllowance: allowance, CommitInterval: time.Second, UnfinishedOffset: 7}
		c.change(&f)
		s := f.Sample(at(100))
		require.Equal(t, c.waits, s.Waits, name)
		require.Equal(t, c.consuming, s.Consuming, name)
	}
}
