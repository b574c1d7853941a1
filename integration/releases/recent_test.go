package releases

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// This file hands a job over while its topics hold what release 398cf374 was the first to store: sliding windows, expiring windows,
// and the definition and the dead letters of a call of ToTopics.

// recentState lists what each step holds in mid-run.
var recentState = map[jobStep][]storedHeader{
	"counts": {{"sliding counts", "flow.codec", "window:sliding(1m5s,0s):final:count"}, {"their changes", "flow.codec", "entry changes "}},
	"lists":  {{"sliding aggregates", "flow.codec", "window:sliding(1m5s,0s):final:collected"}, {"their events", "flow.codec", "entry events "}},
	"live":   {{"updating windows", "flow.codec", "window:tumbling(2m0s,0s):updates:count"}, {"their counts", "flow.codec", "entry windows "}},
}

func testRecent(t *testing.T, old, current string) {
	for _, jobFormat := range []string{"1", "2"} {
		deploy(t, "recent", "upgrade and rollback in mid-run in format "+jobFormat, func(d *deployment) {
			d.flags = append(d.flags, "-format", jobFormat)
			d.interruptRecent(d.start(old))
			d.interruptRecent(d.start(current))
			d.finishJob(d.start(old))
		})
	}
	deploy(t, "recent", "one group", func(d *deployment) {
		d.flags = append(d.flags, "-format", "2")
		testRollingDeploy(d, old, current)
	})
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
	revisions := d.Read("job.definition", 0)
	require.NotEmpty(d, revisions)

	newest := string(revisions[len(revisions)-1].Value)
	require.Contains(d, newest, `"Format":5`)
	require.Contains(d, newest, `"ComputedOutputs":{"results":["out"]}`)
}

// testRefusalOfComputedOutputs needs a release before 398cf374, which would drop the dead letters that are replayed for ToTopics.
func testRefusalOfComputedOutputs(d *deployment, old, current string) {
	m := d.start(current)
	d.process(1)
	m.stop()

	d.program = "job" // the release cannot compile "recent", and both jobs have the same name
	d.requireRefusal("has a definition in format 5, but this release reads up to format 4", old)
}

// handOverMisroutedResults lets one version write dead letters for a call of ToTopics. The other version replays and processes them.
func handOverMisroutedResults(d *deployment, from, to version) {
	m := d.start(from.member, "-misroute")
	for range 3 {
		d.produce()
	}
	isList := func(output string) bool { return strings.HasPrefix(output, "list ") }
	counts := slices.DeleteFunc(slices.Clone(d.outputs), isList)
	require.NotEmpty(d, counts)

	d.awaitInput()
	d.await("the counts are dead letters", func() bool { return len(d.readAll("job.dead-letters")) >= len(counts) })
	m.stop()
	for _, letter := range d.readAll("job.dead-letters") {
		require.Equal(d, "ToTopics:results", headerOf(letter, "stream.consumers"))
	}

	m = d.start(to.member)
	m.awaitServing(partitions)
	d.redrive(to, len(counts))
	d.finishJob(m)
}
