package releases

import (
	"fmt"
	"slices"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/engine/link/pack"
)

// This file writes and continues the archives of jobs without tables.

// requireJobFormat2 checks that a job is in format 2, whichever format it was found in.
func (d *deployment) requireJobFormat2() {
	d.Helper()
	require.Equal(d, 2, d.definition().jobFormat())
}

// writeJobInFormat leaves waiting events, timers, open windows and unread links, and a local store for each step.
func writeJobInFormat(jobFormat int) func(*storedDeployment, writer) {
	return func(d *storedDeployment, old writer) {
		d.interruptJob(d.start(old.member, "-format", fmt.Sprint(jobFormat), "-disk", d.disk()))

		require.Equal(d, jobFormat, d.definition().Format)
		require.Equal(d, jobFormat == 2, slices.ContainsFunc(d.unread(jobStep("ranks").group(), d.firstLink().topic()), pack.Is))
		if jobFormat == 1 { // in format 2, events can wait in their link instead
			d.requireJobState("ranks", 0, storedHeader{"waiting events", "flow.codec", "entry flow:waiting "})
			d.requireJobState("lists", 0, storedHeader{"windows in a collection", "flow.codec", "entry windows "})
		}
	}
}

// continueWithWait replaces the source's Grace.
func continueWithWait(d *storedDeployment, current version) {
	d.flags = append(d.flags, "-wait")
	continueRounds(d, current)
}

// boundedStage is how far a bounded run has got.
type boundedStage int

const (
	sourceIsReading boundedStage = iota
	sourceHasEnded               // but its links are unread
	runHasFinished
)

// boundedRounds is the input of a bounded run.
const boundedRounds = 5

// writeBoundedRun stops a bounded run of job format 1. Open transactions in the source let it read only one part at a time.
func writeBoundedRun(stage boundedStage) func(*storedDeployment, writer) {
	return func(d *storedDeployment, old writer) {
		for range boundedRounds - 2 {
			d.produce()
		}
		firstResults := slices.Clone(d.outputs)
		releaseSecondPart := d.hold(d.Input)
		d.produce()
		secondEnd := d.End(d.Input, 0)
		releaseLastPart := d.hold(d.Input)
		d.produce()

		m := d.start(old.member, "-format", "1", "-bounded")
		d.await("the first part has its results", func() bool { return len(subtract(firstResults, d.written())) == 0 })
		releaseLink := d.holdLinks(d.firstLink())
		releaseSecondPart()
		d.await("the second part is in the link", func() bool { return d.Committed(0).Offset >= secondEnd })

		switch stage {
		case sourceIsReading:
			m.interrupt()
			releaseLastPart()
			releaseLink()
			require.Empty(d, d.commitField("stage"))
		case sourceHasEnded:
			releaseLastPart()
			d.await("the source has ended", func() bool { return d.commitField("stage") == "2" })
			m.interrupt()
			releaseLink()
		case runHasFinished:
			releaseLastPart()
			releaseLink()
			m.awaitExit()
		}

		require.Equal(d, 1, d.definition().Format)
		require.NotEmpty(d, d.commitField("bounded"))
		require.Equal(d, stage != runHasFinished, d.hasUnreadEvents("ranks", d.firstLink().topic()))
	}
}

var toTheEnd = continuations{"from Kafka": continueBoundedRun}

// continueBoundedRun checks that the run closes all windows, and ignores the records behind its stored end.
func continueBoundedRun(d *storedDeployment, current version) {
	d.produce()
	d.start(current.member, "-bounded").awaitExit()

	var want []string
	for _, key := range keys {
		want = append(want, jobResults(key, boundedRounds, func(time.Time) bool { return true })...)
	}
	require.ElementsMatch(d, want, d.written())
}

// writeGraceInTimers leaves timers and windows that are stored later by the source's grace period.
func writeGraceInTimers(d *storedDeployment, old writer) {
	m := d.start(old.member)
	d.process(3)
	m.stop()

	key := keys[0]
	newest := jobEvents(key, d.rounds)[0]
	timer := fmt.Sprint(newest.value, "-timer=", newest.at.Add(jobTimerDelay+jobGrace).UnixMilli())
	d.requireJobState("timers", partitionOf(key), storedHeader{"a delayed timer", "flow.timers", timer})
	d.requireJobState("counts", partitionOf(key), storedHeader{"windows with a grace period", "flow.codec", "tumbling(1m0s,1m30s)"})
	d.produce()
}

// writeUnusedPartitions adds partitions to a step's topics. Release 0.10 has not stored how many the step uses.
func writeUnusedPartitions(d *storedDeployment, old writer) {
	d.interruptJob(d.start(old.member))
	d.growCounts()
	require.Equal(d, old.release >= 11, d.definition().Partitions != nil)
}

func continueWithUnusedPartitions(d *storedDeployment, current version) {
	continueRounds(d, current)
	d.requirePartitionCounts()
	d.requireAddedPartitionsAreEmpty()
}

func writeDisorder(d *storedDeployment, old writer) {
	d.interruptDisorder(d.start(old.member))
	require.NotEmpty(d, d.readAll("job.late"))
}

// writeShop leaves positions, timer records and dead letters. Only release 0.5 shifts the events in its links.
func writeShop(d *storedDeployment, old writer) {
	d.interruptShop(d.start(old.member))
	if old.release == 5 {
		d.requireUnreadShiftedOrders()
	}
}

func writeInterruptedRedrive(d *storedDeployment, old writer) {
	d.interruptRedrive(version{old.member, old.fencectl()})
}

func continueRedrive(d *storedDeployment, current version) { d.finishRedrive(current) }

func writeVisits(d *storedDeployment, old writer) {
	m := d.start(old.member)
	d.process(2)
	d.interruptVisits(m)
}

func continueVisits(d *storedDeployment, current version) {
	m := d.start(current.member)
	d.processAtOwnTimes()
	m.stop()
	d.check()
}

func writeSlidingWindows(d *storedDeployment, old writer) { d.interruptRecent(d.start(old.member)) }

func writeMisroutedResults(d *storedDeployment, old writer) { d.misrouteCounts(old.member) }

func continueMisroutedResults(d *storedDeployment, current version) {
	letters := len(d.dueCounts())

	// After ten quiet minutes, expiring windows are dropped ahead of the watermark. These rounds drop them at any age of the archive.
	d.produce()
	d.produce()
	d.redriveCounts(current, letters)
}

func writeArrivalInLink(d *storedDeployment, old writer) { d.leaveUncertainArrival(old.member) }

func writeArrivalInState(d *storedDeployment, old writer) { d.leaveArrivalInState(old.member) }

func continueArrivals(d *storedDeployment, current version) { d.finishArrivals(current.member) }
