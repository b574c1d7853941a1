package releases

import (
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// This file hands a job over while its topics hold totals, outer joins, rankings, Debezium's rows, and the offsets of missing rows.

// leagueState lists what some steps hold in their first partition.
var leagueState = map[jobStep][]storedHeader{
	"totals":       {{"totals", "flow.codec", "table-row/1"}},
	"scores":       {{"pairs of rows", "flow.codec", "table-sides/1"}},
	"standings":    {{"pairs of rows", "flow.codec", "table-sides/1"}},
	"leaders-rows": {{"places", "flow.codec", "table-row/1"}},
	"leaders":      {{"lists", "flow.codec", "table-top/1"}, {"ranked rows", "flow.codec", "entry ranked "}},
}

// playersReader is the step that decodes the players' rows.
const playersReader jobStep = "standings-right"

func testLeague(t *testing.T, old, current string) {
	deploy(t, "league", "upgrade and rollback in mid-run", func(d *deployment) {
		d.interruptLeague(d.start(old))
		d.interruptLeague(d.start(current))
		d.finishJob(d.start(old))
	})
	deploy(t, "league", "upgrade and rollback with missing rows", func(d *deployment) {
		d.missRow("gina", old)
		d.recoverRow("gina", current)
		d.missRow("hugo", current)
		d.recoverRow("hugo", old)
	})
	deploy(t, "league", "one group", func(d *deployment) { testRollingDeploy(d, old, current) })
}

// interruptLeague lets the only member catch up, and then stops it while each kind of step has messages to read in a link.
func (d *deployment) interruptLeague(m *member) {
	d.Helper()
	if d.rounds > 0 { // further rounds would replace the inherited rows
		d.check()
	}
	d.process(3)

	last := jobLink{"leaders", "in", "leaders-rows"}
	releaseLast := d.holdLinks(last)
	d.produce()
	d.awaitStandings()
	d.awaitRead(last.sender, jobLink{last.sender, "in", "standings"}.topic())

	first := map[string]jobLink{ // by the topic that the sender reads
		d.Input:      {"totals", "in", d.jobSource()},
		bonusesTopic: {"scores", "right", "scores-right"},
		playersTopic: {"standings", "right", playersReader},
	}
	links := slices.Collect(maps.Values(first))
	releaseFirst := d.holdLinks(links...)
	d.produce()
	for topic, link := range first {
		d.awaitRead(link.sender, topic)
	}

	m.stop()
	releaseFirst()
	releaseLast()

	for _, link := range append(links, last) {
		require.True(d, d.hasUnreadEvents(link.receiver, link.topic()), "%s has unread events", link.topic())
	}
	for step, state := range leagueState {
		d.requireJobState(step, 0, state...)
	}
}

// missRow runs a member that cannot decode a guest's row, and returns the metadata of the commit that has passed the row.
func (d *deployment) missRow(guest, binary string) (metadata string) {
	d.Helper()
	m := d.start(binary, "-refuse-guests")
	m.awaitServing(partitions)
	row := playerChange(guest, guestTeam)
	require.NoError(d, d.Admin.ProduceSync(d.Ctx, row).FirstErr())
	d.process(1)
	m.awaitMissingRows(1)
	m.stop()

	commit := d.commit(playersReader.group(), playersTopic, row.Partition)
	require.Greater(d, commit.Offset, row.Offset)
	require.Contains(d, commit.Metadata, fmt.Sprint(";missing=1,", row.Offset, "-", row.Offset))
	return commit.Metadata
}

// recoverRow checks that a version counts an inherited row as missing, until it can decode the row.
func (d *deployment) recoverRow(guest, binary string) {
	d.Helper()
	m := d.start(binary, "-refuse-guests")
	d.process(1)
	m.awaitMissingRows(1)
	m.stop()

	m = d.start(binary)
	d.guests = append(d.guests, guest)
	d.process(1)
	m.awaitMissingRows(0)
	m.stop()
}

func (m *member) awaitMissingRows(want int) {
	m.d.Helper()
	m.await(fmt.Sprint(want, " rows are missing"), func(h *health) bool {
		missing := 0
		for _, s := range h.Steps {
			for _, p := range s.Health.Partitions {
				missing += p.MissingRows
			}
		}
		return missing == want
	})
}

// awaitRead waits until a step has committed all events of one of its inputs.
func (d *deployment) awaitRead(step jobStep, topic string) {
	d.Helper()
	d.await(fmt.Sprint("step ", step, " has read ", topic), func() bool { return !d.hasUnreadEvents(step, topic) })
}

func (d *deployment) hasUnreadEvents(step jobStep, topic string) bool {
	d.Helper()
	return slices.ContainsFunc(d.unread(step.group(), topic), func(r *kgo.Record) bool { return r.Key != nil }) // a watermark has no key
}
