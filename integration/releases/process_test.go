package releases

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// This file hands over a program that uses Module.Process.

func testProcess(t *testing.T, old, current string) {
	testHandovers(t, old, current, "process")
	deploy(t, "process", "one group", func(d *deployment) { testRollingDeploy(d, old, current) })
	testOvertakenRecords(t, old, current, "process")
}

func testOvertakenRecords(t *testing.T, old, current, program string) {
	deploy(t, program, "upgrade and rollback with overtaken records", func(d *deployment) {
		d.crashWithOvertakenRecords(old)
		d.serveAlone(current, "")
		d.crashWithOvertakenRecords(current)
		d.serveAlone(old, "")
	})
}

// crashWithOvertakenRecords kills the only member while one key hangs. The other keys have committed states and tombstones for
// records beyond the committed offset.
func (d *deployment) crashWithOvertakenRecords(binary string) {
	d.Helper()
	stuckKey := keys[0]
	partition := partitionOf(stuckKey)
	stuckOffset := d.End(d.Input, partition)
	m := d.start(binary, "-stuck-key", stuckKey)

	var stuck []string
	for range len(keys) + 1 { // enough rounds to delete each key
		d.produce()
		stuck = append(stuck, countToLimitOutput(stuckKey, d.rounds)...)
	}
	due := len(d.outputs) - len(stuck)
	d.await("all but the stuck key have their outputs", func() bool { return len(d.written()) >= due })

	// These checks precede the kill, which can leave transactions open that block readers.
	require.ElementsMatch(d, d.outputs, append(d.written(), stuck...))
	require.LessOrEqual(d, d.Committed(partition).Offset, stuckOffset)
	m.kill()
}
