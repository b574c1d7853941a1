package releases

import "testing"

// This file hands a job over while its topics hold late records, and events that wait for rows and timers.

func testDisorder(t *testing.T, old, current string) {
	deploy(t, "disorder", "upgrade and rollback in mid-run", func(d *deployment) {
		d.interruptDisorder(d.start(old))
		d.interruptDisorder(d.start(current))
		d.finishJob(d.start(old))
	})
	deploy(t, "disorder", "one group", func(d *deployment) { testRollingDeploy(d, old, current) })
}

// interruptDisorder lets the only member catch up, and stops it with a round of events and rows in its links.
func (d *deployment) interruptDisorder(m *member) {
	d.Helper()
	d.process(3)

	source := d.jobSource()
	links := []jobLink{{"ranks", "in", source}, {"counts", "in", source}, {"priced", "left", source},
		{"priced", "right", "source-prices"}, {"heard", "in", "alarms"}}
	release := d.holdLinks(links...)
	d.produce()
	d.awaitInput()
	m.stop()
	release()
	d.requireUnreadEvents(links[0], 0)
}
