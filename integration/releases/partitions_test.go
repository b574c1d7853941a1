package releases

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// This file adds partitions to a job's own topics. The definition says how many partitions each step uses.

const addedPartitions = 3

// countsTopics are the link and the state topic of the step "counts".
var countsTopics = []string{jobLink{"counts", "in", "ranks"}.topic(), jobStep("counts").stateTopic()}

func (d *deployment) growCounts() {
	d.Helper()
	for _, topic := range countsTopics {
		d.Grow(topic, addedPartitions)
	}
}

func testPartitionCounts(t *testing.T, old, current string) {
	deployBothWays(t, "job", "partition counts", old, current, handOverPartitionCounts)
	deployBothWays(t, "job", "partition counts in one group", old, current, sharePartitionCounts)
}

// handOverPartitionCounts passes a job with unused partitions from one version to the other in mid-run, and back.
func handOverPartitionCounts(d *deployment, from, to string) {
	d.interruptJob(d.start(from))
	d.requirePartitionCounts()
	d.growCounts()

	d.interruptJob(d.start(to))
	d.finishJob(d.start(from))
	d.requirePartitionCounts()
	d.requireAddedPartitionsAreEmpty()
}

// sharePartitionCounts lets one version join the other in a job with unused partitions. A member that found no stored counts would
// wait for the other member to stop.
func sharePartitionCounts(d *deployment, from, to string) {
	m := d.start(from)
	d.process(1)
	m.stop()
	d.growCounts()

	testRollingDeploy(d, from, to)
	d.requirePartitionCounts()
	d.requireAddedPartitionsAreEmpty()
}

// requirePartitionCounts checks that the newest definition gives each step the partition count with which the job has started.
func (d *deployment) requirePartitionCounts() {
	d.Helper()
	want := map[jobStep]int{d.jobSource(): partitions}
	for step := range jobState {
		want[step] = partitions
	}
	require.Equal(d, want, d.definition().Partitions)
}

func (d *deployment) requireAddedPartitionsAreEmpty() {
	d.Helper()
	for _, topic := range countsTopics {
		for id := int32(partitions); id < partitions+addedPartitions; id++ {
			require.Zero(d, d.End(topic, id), "the end of partition %d of %s", id, topic)
		}
	}
}
