package releases

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// This file hands over uncertain arrival times, in a link and in a snapshot.

// minOutage exceeds the two seconds within which an arrival time counts as known.
const minOutage = 2100 * time.Millisecond

func testArrivalTimes(t *testing.T, old, current string) {
	deployBothWays(t, "arrivals", "an arrival time in a link", old, current, func(d *deployment, from, to string) {
		d.leaveUncertainArrival(from)
		d.finishArrivals(to)
	})
	deploy(t, "arrivals", "upgrade with an arrival time in a snapshot", func(d *deployment) {
		d.leaveArrivalInState(old)
		d.finishArrivals(current)
	})
}

func (d *deployment) arrivalsLink() jobLink { return jobLink{"times", "in", d.jobSource()} }

// leaveUncertainArrival gives a key two events during an outage, and leaves them in the link. The first has a wrong timestamp, so the
// deadlines of both must count from its latest arrival.
func (d *deployment) leaveUncertainArrival(binary string, flags ...string) {
	d.Helper()
	m := d.start(binary, flags...)
	d.produceArrival("before", time.Now())
	d.awaitOutput("before")
	m.stop()

	stopped := time.Now()
	d.await("the pause counts as an outage", func() bool { return time.Since(stopped) > minOutage })
	d.produceArrival("a1", roundTime(1))
	d.produceArrival("a2", time.Now())

	releaseLink := d.holdLinks(d.arrivalsLink())
	m = d.start(binary, flags...)
	d.awaitRead(d.jobSource(), d.Input)
	m.stop()
	releaseLink()
	d.requireUnreadHeader(d.arrivalsLink().receiver.group(), d.arrivalsLink().topic(), "stream.arrival")
}

// latestArrivalInLink returns the end of the range that the event a1 has in the link.
func (d *deployment) latestArrivalInLink() (millis string) {
	d.Helper()
	events := d.unpack(d.readAll(d.arrivalsLink().topic()))
	i := slices.IndexFunc(events, func(r *kgo.Record) bool { return string(r.Key) == "a" })
	require.GreaterOrEqual(d, i, 0, "a1 is in the link")

	arrival := headerOf(events[i], "stream.arrival")
	require.Regexp(d, `^\d+,\d+$`, arrival)
	_, millis, _ = strings.Cut(arrival, ",")
	return millis
}

// leaveArrivalInState kills a release's member that has folded only the first of the two events. It uses job format 1, which commits
// that event while the second one hangs.
func (d *deployment) leaveArrivalInState(old string) {
	d.Helper()
	d.leaveUncertainArrival(old, "-format", "1")
	latest := d.latestArrivalInLink()

	m := d.start(old, "-format", "1", "-stuck-event", "a2")
	require.Equal(d, latest, d.awaitOutput("a1"))
	require.Equal(d, latest, d.stateHeader(d.arrivalsLink().receiver.stateTopic(), "a", "flow.arrival"))
	m.kill()
	d.awaitEmptyGroups()
}

// finishArrivals checks that both events count from the first one's latest arrival.
func (d *deployment) finishArrivals(binary string) {
	d.Helper()
	latest := d.latestArrivalInLink()
	m := d.start(binary)
	require.Equal(d, latest, d.awaitOutput("a1"))
	require.Equal(d, latest, d.awaitOutput("a2"))
	m.stop()
	require.Len(d, d.written(), 3)
}

func (d *deployment) produceArrival(event string, timestamp time.Time) {
	d.Helper()
	record := &kgo.Record{Topic: d.Input, Key: []byte(event), Value: fmt.Appendf(nil, "%q", event), Timestamp: timestamp}
	require.NoError(d, d.Admin.ProduceSync(d.Ctx, record).FirstErr())
}

// awaitOutput returns the time that the program "arrivals" has written for an event.
func (d *deployment) awaitOutput(event string) (millis string) {
	d.Helper()
	d.await(event+" has its output", func() bool {
		for _, output := range d.written() {
			if after, found := strings.CutPrefix(output, event+" "); found {
				millis = after
			}
		}
		return millis != ""
	})
	return millis
}
