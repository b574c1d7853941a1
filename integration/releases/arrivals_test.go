package releases

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file hands over the uncertain arrival times that release fa15c115 was the first to store, in a link and in a snapshot.

// minOutage exceeds the two seconds within which an arrival time counts as known.
const minOutage = 2100 * time.Millisecond

// handOverArrivalTimes gives a key two events during an outage, and the first has a wrong timestamp. The deadlines of both must count
// from the first event's latest arrival, which passes from one version to the other in a link, and back in the key's snapshot.
func handOverArrivalTimes(d *deployment, from, to string) {
	link := jobLink{"times", "in", d.jobSource()}
	m := d.start(from)
	d.produceArrival("before", time.Now())
	d.awaitOutput("before")
	m.stop()

	stopped := time.Now()
	d.await("the pause counts as an outage", func() bool { return time.Since(stopped) > minOutage })
	d.produceArrival("a1", roundTime(1))
	d.produceArrival("a2", time.Now())

	releaseLink := d.holdLinks(link)
	m = d.start(from)
	d.awaitRead(link.sender, d.Input)
	m.stop()
	releaseLink()

	unread := d.unread(link.receiver.group(), link.topic())
	i := slices.IndexFunc(unread, func(r *kgo.Record) bool { return string(r.Key) == "a" })
	require.GreaterOrEqual(d, i, 0, "a1 is unread")
	arrival := string(format.LastHeader(unread[i].Headers, "stream.arrival"))
	require.Regexp(d, `^\d+,\d+$`, arrival)
	_, latest, _ := strings.Cut(arrival, ",")

	m = d.start(to, "-stuck-event", "a2")
	require.Equal(d, latest, d.awaitOutput("a1"), "the time from the link")
	require.Equal(d, latest, d.stateHeader(link.receiver.stateTopic(), "a", "flow.arrival"))
	m.kill()

	m = d.start(from)
	require.Equal(d, latest, d.awaitOutput("a2"), "the time from the snapshot")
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
