package main

import (
	"context"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/reconcile"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
)

var verifyCommand = command{
	name:    "verify",
	summary: "check that committed offsets, snapshots and input are consistent",
	description: `Compares the group's committed offsets with the snapshots and the input log, as the
library does during a takeover. This reads all snapshots. Each mismatch is printed with
its OnMismatch name and the available choices, and makes the exit status 1. The service
can keep running: a mismatch is reported only if a second inspection confirms it. The
command waits for open transactions on the snapshot topic, within --timeout.

If the service has collections, a second read compares each snapshot with its entries,
whose subkeys are loaded into memory. Missing or stray entries are reported as
CollectionsDamaged. Entries that wait for their cleanup are normal. LedgerDamaged means
that a job's step cannot tell which events of its links it has processed.

An offset that was committed by another program is accepted if the snapshots record the
same offset or no offset at all, as is the case after a correct migration.

  COMMIT       the committer: this library (ours), another program (foreign), or none
  VOUCHED END  the minimum end offset of the snapshot log, as recorded in the commit
  COMMITTABLE  the input offset up to which the snapshots account for all records
  SOURCE       the highest input offset folded into any snapshot

In JSON, -1 means absent or unknown.`,
	required: []string{"group", "input", "snapshots"},
	run:      runVerify,
}

// verifyRow is the output of verify for one partition. Absent or unknown offsets are -1.
type verifyRow struct {
	Partition         int32         `json:"partition"`
	Commit            string        `json:"commit"` // ours, foreign or none
	Metadata          string        `json:"metadata"`
	Committed         int64         `json:"committed"`
	InputStart        int64         `json:"input_start"`
	InputEnd          int64         `json:"input_end"`
	SnapshotsStart    int64         `json:"snapshots_start"`
	SnapshotsEnd      int64         `json:"snapshots_end"`
	VouchedEnd        int64         `json:"vouched_end"`
	CommittableOffset int64         `json:"committable_offset"`
	SourceOffset      int64         `json:"source_offset"`
	Records           int64         `json:"records"`
	Tombstones        int64         `json:"tombstones"`
	Entries           int           `json:"entries"`          // visible entries of all collections
	PendingCleanups   int           `json:"pending_cleanups"` // dropped collections that still have records
	Mismatches        []mismatchRow `json:"mismatches"`
}

type mismatchRow struct {
	Name    string `json:"name"`
	Message string `json:"message"`
}

func runVerify(ctx context.Context, s *session) error {
	_, partitions, err := s.selectPartitions(ctx, s.input)
	if err != nil {
		return err
	}
	s.out.header("PARTITION", "COMMIT", "COMMITTED", "INPUT START", "INPUT END", "SNAPSHOTS START", "SNAPSHOTS END", "VOUCHED END", "COMMITTABLE", "SOURCE", "RECORDS", "MISMATCHES")
	var rows []verifyRow
	var inspectErr error
	hasMismatch := false
	for _, id := range partitions {
		inspection, err := s.inspect(ctx, id)
		if err != nil {
			inspectErr = err // still report the partitions inspected so far
			break
		}
		for _, e := range inspection.Findings {
			if isMigrated(e) {
				s.note("partition %d of %s: another program committed offset %d, as expected after a migration; the service logs OffsetBehind once and resumes there", id, e.Topic, e.Committed)
			}
		}
		inspection.Findings = slices.DeleteFunc(inspection.Findings, isMigrated)
		row := newVerifyRow(inspection)
		if inspectErr = verifyCollections(ctx, s, inspection, &row); inspectErr != nil {
			break
		}
		rows = append(rows, row)
		hasMismatch = hasMismatch || len(row.Mismatches) > 0
		s.out.row(row, id, row.Commit, formatNumber(row.Committed), row.InputStart, row.InputEnd, row.SnapshotsStart, row.SnapshotsEnd,
			formatNumber(row.VouchedEnd), formatNumber(row.CommittableOffset), formatNumber(row.SourceOffset), row.Records, len(row.Mismatches))
	}
	for _, row := range rows {
		for _, m := range row.Mismatches {
			s.out.text("\n%s", m.Message)
		}
	}
	if !hasMismatch {
		return inspectErr
	}
	if inspectErr != nil {
		s.note("%v", inspectErr)
	}
	return errProblemFound
}

// isMigrated reports whether the only finding is that the commit is foreign: no snapshot contradicts its offset.
func isMigrated(e reconcile.Finding) bool {
	return e.Mismatch == reconcile.OffsetBehind && (e.Committable < 0 || e.Committable == e.Committed)
}

func newVerifyRow(i inspect.Result) verifyRow {
	row := verifyRow{Partition: i.Partition, Commit: "none", Metadata: i.Metadata, Committed: i.Committed, InputStart: i.InputStart, InputEnd: i.InputEnd,
		SnapshotsStart: i.Start, SnapshotsEnd: i.End, VouchedEnd: i.VouchedEnd, CommittableOffset: i.Committable, SourceOffset: i.Source,
		Records: i.Scan.Records, Tombstones: i.Scan.Tombstones, Mismatches: []mismatchRow{}}
	if i.Committed >= 0 {
		row.Commit = "foreign"
		if _, ours := format.ParseMetadata(i.Metadata); ours {
			row.Commit = "ours"
		}
	}
	for _, e := range i.Findings {
		row.Mismatches = append(row.Mismatches, mismatchRow{e.Mismatch.String(), e.Explain()})
	}
	return row
}
