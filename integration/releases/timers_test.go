package releases

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// This file hands over the clock of wall-clock timers. It spells out the commit's fields of docs/internals/format.md, so that they
// do not change together with the library.

// reminderPartition has all events of handOverTimerClock.
const reminderPartition = 0

func testTimerClock(t *testing.T, old, current string) {
	deployBothWays(t, "reminders", "the timer clock", old, current, handOverTimerClock)
	deploy(t, "reminders", "one group", func(d *deployment) { testRollingDeploy(d, old, current) })
}

// The backlog cancels the timer of canceledKey, and not that of remindedKey.
var canceledKey, remindedKey = keyIn(reminderPartition, "canceled"), keyIn(reminderPartition, "reminded")

// handOverTimerClock lets each version crash in a catch-up. Each must pass on the clock of the first stop and the end of the first backlog.
func handOverTimerClock(d *deployment, from, to string) {
	d.missReminders(from)
	stopped := d.commitField("timers")
	require.Regexp(d, `^\d{13},\d+,\d{13}$`, stopped)
	parts := strings.Split(stopped, ",")
	pausedWithGap := fmt.Sprintf(`^%s,\d+,%s,\d{13},\d+$`, parts[0], parts[2]) // a takeover counts the lag again

	clock, backlog := d.crashInCatchUp(to, canceledKey)
	require.Regexp(d, pausedWithGap, clock)
	require.Regexp(d, `^\d,\d{13}$`, backlog, "an offset and a time")

	clock, inherited := d.crashInCatchUp(from, canceledKey)
	require.Regexp(d, pausedWithGap, clock)
	require.Equal(d, backlog, inherited)

	d.finishCatchUp(to)
}

// missReminders lets two timers become overdue during a downtime. The backlog cancels one in time, behind an event that can hang.
func (d *deployment) missReminders(binary string) {
	d.Helper()
	m := d.start(binary, "-snooze")
	d.produceReminderEvent(canceledKey, "set", time.Now())
	d.produceReminderEvent(remindedKey, "set", time.Now())
	d.await("the timers are set", func() bool { return d.Committed(reminderPartition).Offset == 2 })
	m.stop()

	inTime := d.reminderTime(canceledKey).Add(-time.Millisecond)
	d.produceReminderEvent(canceledKey, "count", inTime)
	d.produceReminderEvent(canceledKey, "cancel", inTime)
	for _, key := range []string{canceledKey, remindedKey} {
		due := d.reminderTime(key)
		d.await("the timer of "+key+" is overdue", func() bool { return time.Now().After(due) })
	}
}

// finishCatchUp checks that only the timer fires which the backlog does not cancel.
func (d *deployment) finishCatchUp(binary string) {
	d.Helper()
	m := d.start(binary)
	d.awaitInput()
	d.await("the catch-up is over", func() bool {
		d.causeCommit()
		return d.commitField("timerbacklog") == "" && len(d.written()) > 0
	})
	m.stop()
	require.Equal(d, []string{remindedKey + " 1"}, d.written())
}

// crashInCatchUp kills a member whose fold hangs on a key of the backlog. It returns the fields "timers" and "timerbacklog" of a commit
// that the member has made.
func (d *deployment) crashInCatchUp(binary, stuckKey string) (clock, backlog string) {
	d.Helper()
	m := d.start(binary, "-stuck-key", stuckKey)
	m.await("the timers wait for the backlog", (*health).hasWaitingTimers)
	d.await("the member has committed the end of a backlog", func() bool {
		d.causeCommit()
		return d.commitField("timerbacklog") != ""
	})

	// These reads precede the kill, which can leave transactions open that block readers.
	clock, backlog = d.commitField("timers"), d.commitField("timerbacklog")
	m.kill()
	return clock, backlog
}

// causeCommit changes the state of a key without timers, and waits until the change has committed.
func (d *deployment) causeCommit() {
	d.Helper()
	key := keyIn(reminderPartition, "live")
	offset := fmt.Sprint(d.End(d.Input, reminderPartition))
	d.produceReminderEvent(key, "count", time.Now())
	d.await("a live event has committed", func() bool { return d.stateHeader(d.State, key, "persistence.source-offset") == offset })
}

func (d *deployment) produceReminderEvent(key, value string, timestamp time.Time) {
	d.Helper()
	record := &kgo.Record{Topic: d.Input, Partition: reminderPartition, Key: []byte(key), Value: []byte(value), Timestamp: timestamp}
	require.NoError(d, d.Admin.ProduceSync(d.Ctx, record).FirstErr())
}

// reminderTime returns when the timer of a key's first event is due.
func (d *deployment) reminderTime(key string) time.Time {
	d.Helper()
	millis, err := strconv.ParseInt(strings.TrimPrefix(d.stateHeader(d.State, key, "flow.timers"), "1="), 10, 64)
	require.NoError(d, err)
	return time.UnixMilli(millis)
}

// commitField returns a field of the commit of reminderPartition, or "".
func (d *deployment) commitField(name string) string {
	d.Helper()
	for field := range strings.SplitSeq(d.Committed(reminderPartition).Metadata, ";") {
		if value, found := strings.CutPrefix(field, name+"="); found {
			return value
		}
	}
	return ""
}
