package releases

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// testUnusedPartitions needs a release up to 398cf374, which neither records nor reads the partition counts of a job's steps.
func testUnusedPartitions(t *testing.T, old, current string) {
	growCounts := func(d *deployment) {
		d.Grow(jobLink{"counts", "in", "ranks"}.topic(), 3)
		d.Grow(jobStep("counts").stateTopic(), 3)
	}

	deploy(t, "job", "partitions added after an upgrade and a rollback", func(d *deployment) {
		d.interruptJob(d.start(old))
		d.interruptJob(d.start(current))
		require.Contains(d, string(d.Read("job.definition", 0)[1].Value), `"Partitions":{`)
		d.interruptJob(d.start(old))

		growCounts(d)
		d.finishJob(d.start(current))
	})
	deploy(t, "job", "partitions added before an upgrade", func(d *deployment) {
		d.interruptJob(d.start(old))
		growCounts(d)
		d.finishJob(d.start(current))
	})
	deploy(t, "job", "a rollback with unused partitions in a link", func(d *deployment) {
		d.interruptJob(d.start(current))
		d.Grow(jobLink{"counts", "in", "ranks"}.topic(), 1)
		d.requireRefusal("but need the same count", old)
		d.finishJob(d.start(current))
	})
}
