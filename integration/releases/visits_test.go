package releases

import "testing"

// This file hands a job over while its windows, sessions, joins and timers wait for delayed events.

func testVisits(t *testing.T, old, current string) {
	t.Run("visits/rolling deploy and rollback on a real Kafka", func(t *testing.T) {
		t.Parallel()
		d := newDeploymentOn(t, startKafka(t), "visits")
		rollForwardAndBack(d, old, current, d.processAtOwnTimes)
	})

	deploy(t, "visits", "upgrade and rollback in mid-run", func(d *deployment) {
		m := d.start(old)
		d.process(2)
		d.interruptVisits(m)

		m = d.start(current)
		d.processAtOwnTimes()
		d.interruptVisits(m)

		m = d.start(old)
		d.process(1)
		m.stop()

		m = d.start(current)
		d.processAtOwnTimes()
		m.stop()
		d.check()
	})
}

// processAtOwnTimes checks one whole round, while only the current code runs.
func (d *deployment) processAtOwnTimes() {
	d.Helper()
	d.process(2)
	d.requireOwnTimes(d.rounds - 1)
}

// interruptVisits stops the only member with a round of visits in its links.
func (d *deployment) interruptVisits(m *member) {
	d.Helper()
	source := d.jobSource()
	links := []jobLink{{"sessions", "in", source}, {"outer", "left", source}, {"inner", "left", source}, {"asof", "left", source}}

	release := d.holdLinks(links...)
	d.produce()
	d.awaitInput()
	m.stop()
	release()

	for _, link := range links {
		d.requireUnreadEvents(link, 0)
	}
}
