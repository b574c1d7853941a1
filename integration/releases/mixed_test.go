package releases

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file runs the previous release and the current code, in turns and side by side.

func TestPreviousRelease(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	old, current := previousRelease.member(t), currentMember(t)
	testSequentialCalls(t, old, current)
	testTimerClock(t, old, current)
	testTicks(t, old, current)
	testPartitionCounts(t, old, current)
	testAtomicCalls(t, old, current)
	testPorts(t, old, current)

	for _, program := range []string{"collections", "windows"} {
		testHandovers(t, old, current, program, program)
	}
	testView(t, old, current)
	testJob(t, old, current)
	testPostgres(t, old, current)
}

func TestPreviousReleaseWithFurtherJobs(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	old, current := previousRelease.member(t), currentMember(t)
	deployBothWays(t, "league", "purge receipts", old, current, handOverReceipts)
	testArrivalTimes(t, old, current)
	testRecent(t, old, current)
	testRevisions(t, old, current)
	testLeague(t, old, current)
	testBilling(t, old, current)
	testDisorder(t, old, current)
	testVisits(t, old, current)
}

func TestPreviousReleaseWithRedrives(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	old, current := version{previousRelease.member(t), previousRelease.fencectl(t)}, currentVersion(t)
	testShop(t, old, current)
	deployBothWays(t, "recent", "dead letters of a computed output", old, current, handOverMisroutedResults)
	deployBothWays(t, "letters", "dead letters of a module", old, current, handOverLetters)
	deployBothWays(t, "letters", "dead letters of a sequential loop", old, current, handOverSequentialLetters)
}

// deployBothWays runs a handover as an upgrade and as a rollback.
func deployBothWays[V string | version](t *testing.T, program, what string, old, current V, handOver func(d *deployment, from, to V)) {
	deploy(t, program, "upgrade with "+what, func(d *deployment) { handOver(d, old, current) })
	deploy(t, program, "rollback with "+what, func(d *deployment) { handOver(d, current, old) })
}

// testHandovers passes the state of a program from one version to the other: in Kafka, on disk and through standbys. The current
// code runs the program's successor.
func testHandovers(t *testing.T, old, current, program, successor string) {
	deployPort(t, program, current, successor, "upgrade and rollback in memory", func(d *deployment) {
		d.serveAlone(old, "")
		require.True(d, d.restoresDuring(func() { d.serveAlone(current, "") }))
		d.serveAlone(old, "")
	})
	deployPort(t, program, current, successor, "upgrade and rollback on one disk", func(d *deployment) {
		disk := d.TempDir()
		d.serveAlone(old, disk)
		require.False(d, d.restoresDuring(func() { d.serveAlone(current, disk) }), "the copies are kept")
		d.serveAlone(old, disk)
		d.serveAlone(current, disk)
		require.True(d, d.restoresDuring(func() { d.serveAlone(current, d.TempDir()) }), "a restore to an empty disk is noticed")
	})
	deployPort(t, program, current, successor, "one group with standbys", func(d *deployment) { testMixedGroup(d, old, current) })
}

func testView(t *testing.T, old, current string) {
	deploy(t, "collections", "a view on one disk", func(d *deployment) {
		disk := d.TempDir()
		view := func(binary string) { d.requireView(binary, disk) }
		d.serveAlone(current, "")
		require.True(d, d.restoresDuring(func() { view(old) }))
		d.serveAlone(old, "")
		require.False(d, d.restoresDuring(func() { view(current) }), "the rows are kept")
		d.serveAlone(current, "")
		view(old)
	})
}

// requireView checks that a view on a disk has the states of the last round.
func (d *deployment) requireView(binary, disk string) {
	d.Helper()
	out, err := d.command(binary, "view", "-disk", disk).Output()
	require.NoError(d, err)
	require.ElementsMatch(d, d.outputs[len(d.outputs)-len(keys):], strings.Split(strings.TrimSpace(string(out)), "\n"))
}

// serveAlone runs a member for two rounds. With a disk, it leaves complete copies there.
func (d *deployment) serveAlone(binary, disk string) {
	d.Helper()
	var flags []string
	if disk != "" {
		flags = []string{"-disk", disk}
	}
	m := d.start(binary, flags...)
	d.process(2)
	if disk != "" {
		m.awaitCopies()
	}
	m.stop()
	d.check()

	for id := range d.Partitions {
		hasCollections := slices.ContainsFunc([]string{d.Input, rekeyedTopic}, func(input string) bool { // either may be the primary one
			commit, err := wire.StableOffset(d.Ctx, d.Admin, d.Group, d.Topic(input), id)
			require.NoError(d, err)
			meta, _ := format.ParseMetadata(commit.Metadata)
			return meta.Format == format.CollectionsFormat
		})
		require.Equal(d, models[d.program].collections, hasCollections)
	}
}

// testMixedGroup is a rolling upgrade and rollback of two members, in which each release leads the group and takes
// a partition over from the other, once by a handover and once after a crash.
func testMixedGroup(d *deployment, old, current string) {
	start := func(binary, disk string) *member { return d.start(binary, "-standbys", "1", "-disk", disk) }
	share := func(members ...*member) {
		d.Helper()
		d.produce() // in flight during the rebalance
		for _, m := range members {
			m.awaitServing(1)
			m.await("the member has a warm standby", func(h *health) bool {
				return slices.ContainsFunc(h.Store.Copies, func(c copyHealth) bool { return c.Standby && c.Warm })
			})
		}
		d.process(1)
		groups, err := kadm.NewClient(d.Admin).DescribeGroups(d.Ctx, d.Group)
		require.NoError(d, err)
		require.Equal(d, "copartition-warm", groups[d.Group].Protocol)
	}
	diskA, diskB := d.TempDir(), d.TempDir()
	a := start(old, diskA)
	d.process(2)
	b := start(current, diskB)
	share(a, b)

	d.produce()
	require.False(d, d.restoresDuring(func() { a.stop(); b.awaitServing(partitions) }), "the standby is promoted")
	a = start(old, diskA)
	share(a, b)

	d.produce()
	b.kill()
	a.awaitServing(partitions)
	d.process(1)
	a.stop()
	d.check()
}

// testRollingDeploy is like testMixedGroup, for members without local stores, which use the default group protocol.
func testRollingDeploy(d *deployment, old, current string) {
	rollForwardAndBack(d, old, current, func() {})
}

// rollForwardAndBack calls upgraded between the deploy and the rollback.
func rollForwardAndBack(d *deployment, old, current string, upgraded func()) {
	share := func(a, b *member) {
		d.Helper()
		d.produce() // in flight during the rebalance
		a.awaitServing(1)
		b.awaitServing(1)
		d.process(2)
	}
	takeOver := func(m *member, leave func()) {
		d.Helper()
		d.produce()
		leave()
		m.awaitServing(partitions)
		d.process(1)
	}
	a := d.start(old)
	d.process(3)
	b := d.start(current)
	share(a, b)
	takeOver(b, a.stop)
	upgraded()

	a = d.start(old)
	share(a, b)
	takeOver(a, b.kill)
	a.stop()
	d.check()
}
