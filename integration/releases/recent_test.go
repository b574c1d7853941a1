package releases

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// This file hands a job over while its topics hold sliding windows, expiring windows, and the definition and the dead letters of a
// call of ToTopics.

// recentState lists what each step holds in mid-run.
var recentState = map[jobStep][]storedHeader{
	"counts": {{"sliding counts", "flow.codec", "window:sliding(1m5s,0s):final:count"}, {"their changes", "flow.codec", "entry changes "}},
	"lists":  {{"sliding aggregates", "flow.codec", "window:sliding(1m5s,0s):final:collected"}, {"their events", "flow.codec", "entry events "}},
	"live":   {{"updating windows", "flow.codec", "window:tumbling(2m0s,0s):updates:count"}, {"their counts", "flow.codec", "entry windows "}},
}

func testRecent(t *testing.T, old, current string) {
	deploy(t, "recent", "upgrade and rollback in mid-run", func(d *deployment) {
		d.interruptRecent(d.start(old))
		d.interruptRecent(d.start(current))
		d.finishJob(d.start(old))
	})
	deploy(t, "recent", "one group", func(d *deployment) { testRollingDeploy(d, old, current) })
}

// interruptRecent lets the only member catch up, and stops it with open windows and a round of events in its links.
func (d *deployment) interruptRecent(m *member) {
	d.Helper()
	d.process(4) // enough rounds to close windows of each kind

	var links []jobLink
	for step := range recentState {
		links = append(links, jobLink{step, "in", d.jobSource()})
	}
	release := d.holdLinks(links...)
	d.produce()
	d.awaitInput()
	m.stop()
	release()

	d.requireComputedOutputs()
	for id := range d.Partitions {
		for _, link := range links {
			d.requireUnreadEvents(link, id)
			d.requireJobState(link.receiver, id, recentState[link.receiver]...)
		}
	}
}

func (d *deployment) requireComputedOutputs() {
	d.Helper()
	newest := string(d.definitionText())
	require.Contains(d, newest, `"Format":5`)
	require.Contains(d, newest, `"ComputedOutputs":{"results":["out"]}`)
}

// handOverMisroutedResults lets one version write dead letters for a call of ToTopics. The other version replays and processes them.
func handOverMisroutedResults(d *deployment, from, to version) {
	d.misrouteCounts(from.member)
	d.redriveCounts(to, len(d.dueCounts()))
}

// dueCounts returns the sliding counts of the rounds so far.
func (d *deployment) dueCounts() []string {
	isList := func(output string) bool { return strings.HasPrefix(output, "list ") }
	return slices.DeleteFunc(slices.Clone(d.outputs), isList)
}

func (d *deployment) misrouteCounts(binary string) {
	d.Helper()
	m := d.start(binary, "-misroute")
	for range 3 {
		d.produce()
	}
	counts := d.dueCounts()
	require.NotEmpty(d, counts)

	d.awaitInput()
	d.await("the counts are dead letters", func() bool { return len(d.readAll("job.dead-letters")) >= len(counts) })
	m.stop()
	for _, letter := range d.readAll("job.dead-letters") {
		require.Equal(d, "ToTopics:results", headerOf(letter, "stream.consumers"))
	}
}

func (d *deployment) redriveCounts(v version, letters int) {
	d.Helper()
	m := d.start(v.member)
	m.awaitServing(partitions)
	d.redrive(v, letters)
	d.finishJob(m)
}
