package releases

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// This file hands partitions over between a loop with Module.OnTick and a program without ticks, which the previous release runs.
// The events are years old, so a member that finds no time in the commit starts at their time, and repeats today's daily tick.

const ticksTopic = "ticks"

func testTicks(t *testing.T, old, current string) {
	deploy(t, "sequential", "one group with ticks", func(d *deployment) { testTicksInAMixedGroup(d, old, current) })
	deploy(t, "reminders", "a loop with ticks in between", func(d *deployment) { testTicksBetweenFlows(d, old, current) })
}

func testTicksInAMixedGroup(d *deployment, old, current string) {
	d.CreateTopic(ticksTopic, 1, nil)
	d.variants = map[string]string{current: "sequential-with-ticks"}
	d.produce()
	d.serveWithTicks(current)

	clock := d.commitField("timers")
	require.NotEmpty(d, clock)
	d.serveAlone(old, "")
	require.Equal(d, clock, d.commitField("timers"))
	require.Empty(d, d.commitField("ticks"))

	testRollingDeploy(d, old, current)
	d.produce()
	d.serveWithTicks(current)
	d.check()
	d.requireNoRepeatedTick()
}

// testTicksBetweenFlows lets the loop rewrite keys that have timers of the old flow.
func testTicksBetweenFlows(d *deployment, old, current string) {
	d.CreateTopic(ticksTopic, 1, nil)
	d.variants = map[string]string{current: "counter-with-ticks"}
	countInTheLoop := func() {
		expected := d.outputs
		d.produce()
		d.outputs = expected // the loop sets no timers
		d.serveWithTicks(current)
	}

	countInTheLoop()
	m := d.start(old, "-snooze")
	d.produce()
	d.awaitInput()
	m.stop()

	countInTheLoop()
	require.Empty(d, d.written())
	d.serveAlone(old, "")

	countInTheLoop()
	d.check()
	d.requireNoRepeatedTick()
}

type committedTick struct {
	partition int32
	every     string
	time      int64 // in milliseconds since 1970
}

func (d *deployment) committedTicks() (ticks []committedTick) {
	d.Helper()
	for _, r := range d.Read(ticksTopic, 0) {
		var tick committedTick
		_, err := fmt.Sscan(string(r.Value), &tick.partition, &tick.every, &tick.time)
		require.NoError(d, err)
		ticks = append(ticks, tick)
	}
	return ticks
}

// serveWithTicks runs a member until it has processed the input, and the ticks of each partition have reached the wall clock.
func (d *deployment) serveWithTicks(binary string) {
	d.Helper()
	started := time.Now().UnixMilli()
	m := d.start(binary)
	d.awaitInput()
	for id := range d.Partitions {
		d.await("a new tick has committed", func() bool {
			return slices.ContainsFunc(d.committedTicks(), func(tick committedTick) bool { return tick.partition == id && tick.time > started })
		})
	}
	m.stop()
}

// requireNoRepeatedTick checks that the times of each tick rise, and that the daily tick has run too.
func (d *deployment) requireNoRepeatedTick() {
	d.Helper()
	last := make(map[string]int64)
	for _, tick := range d.committedTicks() {
		name := fmt.Sprintf("the tick of partition %d every %s", tick.partition, tick.every)
		require.Greater(d, tick.time, last[name], name)
		last[name] = tick.time
	}
	require.Len(d, last, 2*partitions)
}
