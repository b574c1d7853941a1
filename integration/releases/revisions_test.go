package releases

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
)

// This file hands a job over while its topics hold what release 37f26ca9 was the first to store: a definition with revisions and
// backfills, the progress of a backfill, and rows with stamps.

// revenueLink carries the rows of the Regroup to their groups.
var revenueLink = jobLink{"revenue", "in", "revenue-rows"}

func testRevisions(t *testing.T, old, current string) {
	revision := billingChange{program: "billing-with-revision", revenueHasTax: true}
	field := billingChange{program: "billing-with-field", revenueHasTax: true, salesHaveTheTax: true}

	deploy(t, "billing", "upgrade during a backfill", func(d *deployment) {
		d.prepareBackfill(old, field)
		d.handOverBackfill(old, current, field)
	})
	deploy(t, "billing", "rollback during a backfill", func(d *deployment) {
		d.prepareBackfill(old, revision)
		d.handOverBackfill(current, old, revision)
	})
}

// handOverBackfill lets one version begin a backfill and the other finish it. Both then update the backfilled rows in one group.
func (d *deployment) handOverBackfill(from, to string, change billingChange) {
	release := d.holdLinks(revenueLink)
	first := d.startProgram(from, change.program)
	d.awaitFirstBackfill(jobLink{revenueLink.sender, "in", "sales"})
	first.stop()
	release()

	require.Equal(d, 3, d.definitionFormat())
	require.True(d, d.hasUnreadEvents(revenueLink.receiver, revenueLink.topic()), "the stamped rows are unread")

	second := d.startProgram(to, change.program)
	d.checkChangedBilling(change)

	first = d.startProgram(from, change.program)
	first.awaitServing(1)
	second.awaitServing(1)
	d.produce()
	d.checkChangedBilling(change)

	second.stop()
	d.produce()
	d.checkChangedBilling(change)
	first.stop()
}

// awaitFirstBackfill waits until each partition of a link's receiver has completed the job's first backfill.
func (d *deployment) awaitFirstBackfill(link jobLink) {
	d.Helper()
	for id := range d.Partitions {
		d.await(fmt.Sprint("step ", link.receiver, " has backfilled partition ", id), func() bool {
			meta, _ := format.ParseMetadata(d.commit(link.receiver.group(), link.topic(), id).Metadata)
			return meta.Backfill.Done == 1
		})
	}
}
