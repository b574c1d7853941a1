package releases

import (
	"flag"
	"path"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file lists the archives in testdata/archives. Each has what a release had stored when it was stopped in a backlog.

var _ = flag.Bool("write-archives", false, "build the releases, and replace the archives that -run selects")

// archive describes one kind of archive. There is a file for each of its releases.
type archive struct {
	name     string
	releases []release
	// program is what the release has run, and names the model.
	program string
	// successors are the programs of testdata/member that each continue. By default there is one, with the same name.
	successors []string
	// write runs the release. It must check that the stored data has the property for which the archive is named.
	write func(*storedDeployment, writer)
	// continuations each start from their own copy of the archive.
	continuations continuations
}

// continuations run the current code until they can compare all results with the model. The keys name the subtests.
type continuations map[string]func(*storedDeployment, version)

// writer is a release with its binaries.
type writer struct {
	release  release
	member   string
	fencectl func() string // few archives need it
}

func since(first release) (releases []release) {
	for r := first; commits[r] != ""; r++ {
		releases = append(releases, r)
	}
	return releases
}

func only(releases ...release) []release { return releases }

var (
	fromKafka       = continuations{"from Kafka": continueRounds}
	fromKafkaOrDisk = continuations{"from Kafka": continueRounds, "from the disk": continueOnDisk}
	withAnyOffsets  = continuations{"from Kafka": continueRounds, "without offsets": continueWithoutOffsets}
	withGraceOrWait = continuations{"with Grace": continueRounds, "with Wait": continueWithWait}
	toExactSums     = continuations{"from Kafka": continueSums}
	throughARefusal = continuations{"after a refusal": continueHalfDoneRecord, "with Contains": continueWithContains}
)

var archives = []archive{
	// Flows
	{name: "flow-overtaken", releases: since(1), program: "tally", write: writeOvertakenRecords, continuations: fromKafka},
	{name: "flow-two-inputs", releases: since(2), program: "two-inputs", write: writeTwoInputs,
		continuations: continuations{"from Kafka": continueRounds, "without offsets": continueTwoInputsWithoutOffsets}},
	{name: "flow-collections", releases: since(3), program: "collections", write: writeCollections, continuations: fromKafkaOrDisk},
	{name: "flow-rekeyed-windows", releases: since(3), program: "windows", write: writeRekeyedWindows, continuations: fromKafkaOrDisk},
	{name: "flow-stream-clock", releases: only(2, 3, 6, 12), program: "deadlines", write: writeStreamClock,
		continuations: continuations{"with WatermarkClock": continueRounds}},
	{name: "flow-timer-clock", releases: since(11), program: "reminders", write: writeTimerClock,
		continuations: continuations{"from Kafka": continueTimerClock}},
	{name: "view", releases: only(3, 6, 12), program: "collections", write: writeView, continuations: continuations{"from the disk": continueView}},

	// States that were moved to another input
	{name: "input-accepted", releases: only(11, 12), program: "tally", write: writeAcceptedInput, continuations: fromKafka},
	{name: "input-accepted-twice", releases: only(1, 2, 11), program: "tally", write: writeInputAcceptedTwice, continuations: fromKafka},
	{name: "input-rebuilt", releases: only(2, 11), program: "tally", write: writeRebuiltInput, continuations: fromKafka},
	{name: "input-copied", releases: since(11), program: "tally", write: writeCopiedState, continuations: fromKafka},

	// Loops
	{name: "poll", releases: only(3, 12), program: "poll", successors: ports("-unlimited"), write: writeBacklog, continuations: fromKafka},
	{name: "poll-dropped-tombstones", releases: only(4, 8, 12), program: "submit", successors: ports(""), write: writeStoreWithoutTombstones,
		continuations: fromKafkaOrDisk},
	{name: "poll-overtaken", releases: only(12), program: "poll-by-key", successors: ports(""), write: writeOvertakenRecords,
		continuations: fromKafka},
	{name: "poll-half-done", releases: only(12), program: "poll-twice", successors: eachWay("-twice"), write: writeHalfDoneRecord,
		continuations: throughARefusal},
	{name: "process-overtaken", releases: since(8), program: "process", successors: ports(""), write: writeOvertakenRecords,
		continuations: fromKafka},
	{name: "process-tombstone", releases: only(8), program: "process", successors: ports(""), write: writeUncountedTombstone,
		continuations: continuations{"after it has expired": refuseExpiredTombstone}},
	{name: "process-progress-list", releases: since(9), program: "invoices", successors: ports("-invoices"), write: writeProgressList,
		continuations: toExactSums},
	{name: "process-writers", releases: since(9), program: "counter", successors: ports("-counter"), write: writeWriters,
		continuations: continuations{"from Kafka": continueWriters}},
	{name: "process-half-done", releases: only(12), program: "process-twice", successors: eachWay("-twice"), write: writeHalfDoneRecord,
		continuations: throughARefusal},
	{name: "atomic-overtaken", releases: since(10), program: "atomic", write: writeOvertakenRecords, continuations: fromKafka},
	{name: "atomic-progress-list", releases: since(10), program: "atomic-invoices", write: writeProgressList, continuations: toExactSums},
	{name: "atomic-half-done", releases: only(12), program: "atomic-twice", write: writeHalfDoneRecord, continuations: toExactSums},
	{name: "loop-dead-letters", releases: since(10), program: "letters", successors: ports(""), write: writeBacklog,
		continuations: continuations{"with a redrive": continueLetters}},
	{name: "sequential-unfinished-call", releases: since(11), program: "sequential-invoices", write: writeUnfinishedCall,
		continuations: continuations{"from Kafka": continueSums, "after an offset reset": continueSumsAfterReset}},
	{name: "sequential-interrupted-tick", releases: since(12), program: "sweep", write: writeInterruptedTick,
		continuations: continuations{"from Kafka": continueTick}},
	{name: "sequential-partition-count", releases: since(12), program: "sequential", write: writePartitionCount,
		continuations: continuations{"from Kafka": continueRounds, "with added partitions": refuseAddedPartitions}},

	// PostgreSQL
	{name: "postgres-outbox", releases: since(4), program: "sink", write: writeOutbox, continuations: continuations{"from a dump": continueOutbox}},

	// Jobs. The sources of "job", "direct", "disorder" and "recent" have a Grace.
	{name: "job-format-1", releases: since(4), program: "job", write: writeJobInFormat(1), continuations: fromKafkaOrDisk},
	{name: "job-format-2", releases: since(6), program: "job", write: writeJobInFormat(2),
		continuations: continuations{"with Wait": continueWithWait, "from the disk": continueOnDisk}},
	{name: "job-bounded-reading", releases: only(4, 5, 8, 12), program: "job", write: writeBoundedRun(sourceIsReading), continuations: toTheEnd},
	{name: "job-bounded-source-ended", releases: only(4, 12), program: "job", write: writeBoundedRun(sourceHasEnded), continuations: toTheEnd},
	{name: "job-bounded-finished", releases: only(4, 12), program: "job", write: writeBoundedRun(runHasFinished), continuations: toTheEnd},
	{name: "job-grace-in-timers", releases: only(4, 5, 6, 12), program: "direct", write: writeGraceInTimers, continuations: withGraceOrWait},
	{name: "job-unused-partitions", releases: since(10), program: "job", write: writeUnusedPartitions,
		continuations: continuations{"from Kafka": continueWithUnusedPartitions}},
	{name: "job-late-events", releases: only(4, 5, 6, 12), program: "disorder", write: writeDisorder, continuations: fromKafka},
	{name: "job-positions", releases: only(5, 6, 7, 9, 12), program: "shop", write: writeShop, continuations: withAnyOffsets},
	{name: "job-redrive", releases: only(5, 12), program: "shop", write: writeInterruptedRedrive,
		continuations: continuations{"with a redrive": continueRedrive}},
	{name: "job-joins-and-sessions", releases: only(5, 6, 12), program: "visits", write: writeVisits,
		continuations: continuations{"from Kafka": continueVisits}},
	{name: "job-sliding-windows", releases: since(10), program: "recent", write: writeSlidingWindows, continuations: fromKafka},
	{name: "job-misrouted-results", releases: only(10, 12), program: "recent", write: writeMisroutedResults,
		continuations: continuations{"with a redrive": continueMisroutedResults}},
	{name: "job-arrival-in-link", releases: only(9, 12), program: "arrivals", write: writeArrivalInLink,
		continuations: continuations{"from Kafka": continueArrivals}},
	{name: "job-arrival-in-state", releases: only(9, 12), program: "arrivals", write: writeArrivalInState,
		continuations: continuations{"from Kafka": continueArrivals}},

	// Tables
	{name: "tables-open-ledger", releases: since(6), program: "billing", write: writeOpenLedger,
		continuations: continuations{"from Kafka": continueBilling}},
	{name: "tables-before-backfill", releases: only(6, 7), program: "billing", write: writeRowsForBackfill, continuations: throughABackfill},
	{name: "tables-in-backfill", releases: since(8), program: "billing", write: writeBackfill, continuations: throughABackfill},
	{name: "tables-rankings", releases: since(7), program: "league", write: writeLeague, continuations: fromKafka},
	{name: "tables-missing-row", releases: only(7, 8, 12), program: "league", write: writeMissingRow,
		continuations: continuations{"from Kafka": continueMissingRow}},
	{name: "tables-receipts", releases: only(9, 12), program: "league", write: writeReceipts,
		continuations: continuations{"from a backup": continueReceipts}},
	{name: "tables-debezium-key", releases: only(7, 12), program: "league", write: writeDistantTimeKey,
		continuations: continuations{"from Kafka": continueDistantTimeKey}},
}

func (a archive) file(r release) string {
	return filepath.Join("testdata", "archives", r.String(), a.name+".tar.gz")
}

func TestArchivesContinue(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	current := currentVersion(t)

	var files []string
	for _, a := range archives {
		for _, r := range a.releases {
			files = append(files, a.file(r))
			a.testContinuations(t, r, current)
		}
	}

	stored, err := filepath.Glob("testdata/archives/*/*")
	require.NoError(t, err)
	require.Subset(t, files, stored, "each archive has a continuation")
}

// testContinuations runs each continuation with each successor, on the archive of one release.
func (a archive) testContinuations(t *testing.T, r release, current version) {
	successors := a.successors
	if successors == nil {
		successors = []string{a.program}
	}

	for _, successor := range successors {
		for name, continueWith := range a.continuations {
			t.Run(path.Join(a.name, r.String(), successor, name), func(t *testing.T) {
				t.Parallel()
				d := openArchive(t, a.file(r), a.program)
				d.variants = map[string]string{current.member: successor}
				continueWith(d, current)
				if isJob(a.program) {
					d.requireJobFormat2()
				}
			})
		}
	}
}

func TestWriteArchives(t *testing.T) {
	tier.OptIn(t, "write-archives")
	for _, a := range archives {
		for _, r := range a.releases {
			t.Run(a.name+"/"+r.String(), func(t *testing.T) {
				member := r.member(t) // before any deployment runs, which a build would slow down
				t.Parallel()
				d := newStoredDeployment(t, a.program)
				a.write(d, writer{r, member, func() string { return r.fencectl(t) }})
				d.save(a.file(r))
			})
		}
	}
}

// continueRounds finishes the backlog, and then enough rounds to give all stored events, timers and windows their results.
func continueRounds(d *storedDeployment, current version) { d.finishJob(d.start(current.member)) }

// continueOnDisk also checks that no state is loaded from Kafka.
func continueOnDisk(d *storedDeployment, current version) {
	if isJob(d.program) {
		d.countJobRestores()
	} else {
		d.countRestores(d.State)
	}

	d.flags = append(d.flags, "-disk", d.disk())
	require.False(d, d.restoresDuring(func() { continueRounds(d, current) }), "the copies are kept")
}

// continueWithoutOffsets leaves only the offsets that were stored with the snapshots.
func continueWithoutOffsets(d *storedDeployment, current version) {
	if isJob(d.program) {
		d.expireJobOffsets()
	} else {
		d.DeleteGroup()
	}
	continueRounds(d, current)
}

// writeBacklog stops the release gracefully, and leaves a round unread.
func writeBacklog(d *storedDeployment, old writer) {
	d.serveAlone(old.member, "")
	d.produce()
	require.NotEmpty(d, d.unread(d.Group, d.Input))
}
