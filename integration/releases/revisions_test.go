package releases

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
)

// This file hands a job over while its topics hold a definition with revisions and backfills, the progress of a backfill, and rows
// with stamps.

// revenueLink carries the rows of the Regroup to their groups.
var revenueLink = jobLink{"revenue", "in", "revenue-rows"}

func testRevisions(t *testing.T, old, current string) {
	deploy(t, "billing", "upgrade during a backfill", func(d *deployment) {
		d.prepareBackfill(old, addedField)
		d.handOverBackfill(old, current, addedField)
	})
	deploy(t, "billing", "rollback during a backfill", func(d *deployment) {
		d.prepareBackfill(old, addedRevision)
		d.handOverBackfill(current, old, addedRevision)
	})
}

// handOverBackfill lets one version begin a backfill and the other finish it. Both then update the backfilled rows in one group.
func (d *deployment) handOverBackfill(from, to string, change billingChange) {
	d.interruptBackfill(from, change)
	second := d.startProgram(to, change.program)
	d.checkChangedBilling(change)

	first := d.startProgram(from, change.program)
	first.awaitServing(1)
	second.awaitServing(1)
	d.produce()
	d.checkChangedBilling(change)

	second.stop()
	d.produce()
	d.checkChangedBilling(change)
	first.stop()
}

// interruptBackfill stops the only member once the join has sent its rows again, and before the Regroup has read them.
func (d *deployment) interruptBackfill(binary string, change billingChange) {
	d.Helper()
	release := d.holdLinks(revenueLink)
	m := d.startProgram(binary, change.program)
	d.awaitFirstBackfill(jobLink{revenueLink.sender, "in", "sales"})
	m.stop()
	release()

	require.Equal(d, 3, d.definition().Format)
	require.True(d, d.hasUnreadEvents(revenueLink.receiver, revenueLink.topic()), "the stamped rows are unread")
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
