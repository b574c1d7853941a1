package releases

import (
	"fmt"
	"os/exec"
	"strings"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// This file writes and continues the archives of flows and views.

// writeOvertakenRecords leaves states and tombstones ahead of the committed offset.
func writeOvertakenRecords(d *storedDeployment, old writer) {
	m := d.start(old.member)
	d.process(1)
	m.stop()
	d.crashWithOvertakenRecords(old.member)
}

// writeTwoInputs leaves overtaken records in both inputs, and commits that name a shared transaction.
func writeTwoInputs(d *storedDeployment, old writer) {
	d.flags = append(d.flags, "-share")
	m := d.start(old.member)
	d.process(2)
	m.stop()
	d.crashWithOvertakenRecords(old.member)

	partition := partitionOf(keys[0])
	require.Contains(d, d.Committed(partition).Metadata, ";further="+tipsTopic)
	require.Contains(d, d.Committed(partition).Metadata, ";shared=")
	require.Less(d, d.committedOffset(d.Group, tipsTopic, partition), d.End(tipsTopic, partition))
}

func continueTwoInputsWithoutOffsets(d *storedDeployment, current version) {
	d.countRestores(tipsTopic)
	require.False(d, d.restoresDuring(func() { continueWithoutOffsets(d, current) }), "the secondary input resumes from its stored offset")
}

func writeCollections(d *storedDeployment, old writer) {
	d.serveAlone(old.member, d.disk())
	d.produce()

	require.Equal(d, "1", d.layoutVersion(d.disk()))
	d.requireState(d.State, 0, storedHeader{"entries", "flow.codec", "entry rounds "})
}

// writeRekeyedWindows leaves open windows, and a round of events in the rekeyed topic.
func writeRekeyedWindows(d *storedDeployment, old writer) {
	m := d.start(old.member, "-disk", d.disk())
	d.process(3)
	release := d.hold(rekeyedTopic)
	d.produce()
	d.awaitInput()
	m.awaitCopies()
	m.stop()
	release()

	d.requireUnreadHeader(d.Group, rekeyedTopic, "flow.rekeyed")
	d.requireState(d.State, 0, storedHeader{"open windows", "flow.timers", "close="})
}

// writeStreamClock leaves two timers of each key. The event "now" comes first in the backlog, and is far behind its partition.
func writeStreamClock(d *storedDeployment, old writer) {
	m := d.start(old.member)
	d.process(3)
	m.stop()
	d.requireState(d.State, 0, storedHeader{"timers", "flow.timers", "2="})

	if old.release >= 3 { // the first to commit its stream time
		streamTime := eventTime(d.rounds)
		require.Equal(d, fmt.Sprint(streamTime.UnixMilli()), d.commitField("time"))
		event := &kgo.Record{Topic: d.Input, Key: []byte(keyIn(0, "clock")), Value: []byte("now"), Timestamp: roundTime(0)}
		require.NoError(d, d.Admin.ProduceSync(d.Ctx, event).FirstErr())
		d.outputs = append(d.outputs, fmt.Sprint("now ", streamTime.Unix()))
	}
	d.produce()
}

func writeTimerClock(d *storedDeployment, old writer) {
	d.missReminders(old.member)
	clock, backlog := d.crashInCatchUp(old.member, canceledKey)
	require.NotEmpty(d, clock)
	require.NotEmpty(d, backlog)
}

func continueTimerClock(d *storedDeployment, current version) { d.finishCatchUp(current.member) }

// writeView leaves a view's store two rounds behind its topic.
func writeView(d *storedDeployment, old writer) {
	d.serveAlone(old.member, "")
	d.requireView(old.member, d.disk())
	d.serveAlone(old.member, "")
	require.Contains(d, d.layoutVersion(d.disk()), "view")
}

func continueView(d *storedDeployment, current version) {
	d.countRestores(d.State)
	require.False(d, d.restoresDuring(func() { d.requireView(current.member, d.disk()) }), "the rows are kept")
}

// writeAcceptedInput moves the state to another input. Only the commits name that input, because no snapshot follows.
func writeAcceptedInput(d *storedDeployment, old writer) {
	d.serveAlone(old.member, "")
	snapshots := len(d.readAll(d.State))
	d.switchInput("copy")

	m := d.start(old.member, "-accept")
	m.awaitServing(partitions)
	d.awaitInput()
	m.stop()
	require.Len(d, d.readAll(d.State), snapshots)
	d.produce()
}

// writeInputAcceptedTwice moves the state to another input and back, so that the snapshots name both.
func writeInputAcceptedTwice(d *storedDeployment, old writer) {
	d.serveAlone(old.member, "")
	for _, input := range []string{"copy", d.Input} {
		d.switchInput(input)
		m := d.start(old.member, "-accept")
		d.process(1)
		m.stop()
	}
	d.produce()
}

// writeRebuiltInput rebuilds the state from another input, which repeats the outputs.
func writeRebuiltInput(d *storedDeployment, old writer) {
	d.serveAlone(old.member, "")
	d.switchInput("copy")
	d.outputs = append(d.outputs, d.outputs...)

	m := d.start(old.member, "-rebuild")
	d.process(1)
	m.stop()
	d.produce()
}

// writeCopiedState moves the state to another input and snapshot topic with fencectl copy-state. No member runs afterward.
func writeCopiedState(d *storedDeployment, old writer) {
	d.serveAlone(old.member, "")
	original := d.Input
	d.switchInput("copy")

	out, err := exec.CommandContext(d.Ctx, old.fencectl(), "copy-state", "--brokers", strings.Join(d.Brokers, ","),
		"--group", d.Group, "--prefix", d.Group, "--input", original, "--snapshots", d.State,
		"--to-input", d.Input, "--to-snapshots", d.State+"-2", "--resume-at", "end").CombinedOutput()
	require.NoError(d, err, "%s", out)
	d.State += "-2"
	d.produce()
}

// switchInput changes to a topic with the same events at the same offsets, and deletes the group.
func (d *deployment) switchInput(topic string) {
	d.Helper()
	if !d.Exists(topic) {
		d.CreateTopic(topic, partitions, nil)
	}
	for id := range d.Partitions {
		for _, e := range d.Read(d.Input, id)[d.End(topic, id):] {
			event := &kgo.Record{Topic: topic, Partition: id, Key: e.Key, Value: e.Value, Timestamp: e.Timestamp}
			require.NoError(d, d.Admin.ProduceSync(d.Ctx, event).FirstErr())
		}
	}

	d.Input = topic
	d.DeleteGroup()
}
