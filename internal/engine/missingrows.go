package engine

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/failing"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate/missingrows"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/format"
)

// This file brings back the rows of a table that an earlier owner could not decode; see package missingrows. They return in ticks,
// before the first poll, so no newer record of their keys can come first. Each tick deletes the entries of its rows in its own
// transaction, so no later owner repeats them.
//
// After a change of the rows' type, the same ticks remove the rows that can no longer be decoded. After a new stream.Revision,
// they then send all current rows again, one missingrows.Page after the other. The progress is an offset in format.Backfill.Keys. It may
// lag behind, because the later steps ignore a row that they already have.

// rowRepairer finds, restores, removes and resends those rows. It does nothing without Spec.RowReader.
type rowRepairer struct {
	d     *driver
	found rowRepairs // the takeover fills it; afterwards the running tick uses it, or the loop while no tick runs
}

// rowRepairs is what a takeover has found.
type rowRepairs struct {
	rows       []missingrows.Row // those that have yet to be restored, removed or resent, in order
	restored   int
	unreadable int
	notResent  int // see call.RowReader.Resend

	resendFrom, resendEnd int64 // the offsets that no page has covered yet

	// Only the scan uses these.
	failures  []scanFailure
	lastCause error
}

func (r *rowRepairs) hasWork() bool { return len(r.rows) > 0 || r.resendFrom < r.resendEnd }

// scanFailure is a record that was applied earlier, but that a scan could not decode. A later record may have replaced its row.
type scanFailure struct {
	offset        int64
	readableAfter int // the number of readable records up to the next failure
}

const (
	// scanPortion is the number of records after which a scan begins a new series of retries, so that a long one does not time out.
	scanPortion = 10_000
	// These limit the rows that are repaired in one transaction.
	maxRepairRows  = 2000
	maxRepairBytes = 1 << 20
	// maxResendKeys limits a page to about 20 MB. Each page reads the rest of the partition.
	maxResendKeys = 1 << 18
)

// findMissingRows runs at a takeover, and finds out which of the table rows that earlier owners could not
// decode are readable now. After a change of the rows' type, it also finds the rows that are no longer
// readable. It leaves both kinds in r.found for repairRows, and commits any corrections to the stored list
// of missing rows.
//
// It blocks while it reads the table's topic from the first record whose row may be missing.
func (r *rowRepairer) findMissingRows(ctx context.Context) error {
	d := r.d
	if d.f.spec.RowReader == nil {
		return nil
	}
	stored := d.p.Metadata().MissingRows()
	listed, err := d.storage.missingRows()
	if err != nil {
		return err
	}

	// The scan goes beyond the committed offset, because a key's state can contain later records.
	scan := missingrows.NewScan(stored, listed)
	if r.rechecksRows() {
		scan.Recheck()
	}
	var end int64
	if first, hasRows := scan.First(); hasRows {
		end, err = r.scanRows(ctx, first, math.MaxInt64, func(key string, record *kgo.Record) error {
			return scan.Add(key, record.Offset, func() (bool, error) { return r.isReadable(scan, record) })
		})
		if err != nil {
			return err
		}
	}
	if surplus := scan.Surplus(); surplus > 0 {
		d.p.Logger().Warn("only ranges of offsets are stored for the rows that could not be decoded, so the rows between them are emitted again; "+
			"a result that counts the changes from Table.Rows includes them twice", "rows", surplus)
	}

	offsets, changed := scan.Result()
	if err := r.countBrokenRows(changed); err != nil {
		return fmt.Errorf("flow: checking the stored rows of partition %d: %w", d.p.ID(), err)
	}
	r.found = rowRepairs{rows: changed, unreadable: scan.Unreadable()}
	if r.resendsRows() {
		r.found.resendFrom = d.f.spec.BackfillPlan().Resume(d.p.Metadata().Backfill()).Keys
		r.found.resendEnd = end
	}
	d.env.MissingRows = missingrows.NewSet(offsets, listed, d.p.Metadata().SetMissingRows)

	// The entries differ from the result if newer records have replaced rows, or if only the ranges were stored.
	for entries := range slices.Chunk(r.takeEntries(), maxRepairRows) {
		if err := d.p.Apply(ctx, persistence.Batch{Snapshots: entries}); err != nil {
			return fmt.Errorf("flow: storing which rows are missing: %w", err)
		}
	}

	switch {
	case r.found.hasWork():
		d.env.MissingRows.Publish(true)
	case stored.Count > 0:
		r.finish()
	}
	return nil
}

// takeEntries returns the records that bring the stored list of undecodable rows up to date: an empty
// entry for each newly missing row, and a tombstone for each row that has left the list. Each change is
// returned only once, so the records must commit in the next transaction.
func (r *rowRepairer) takeEntries() (records []persistence.Snapshot) {
	if r.d.env.MissingRows == nil {
		return nil
	}

	for _, entry := range r.d.env.MissingRows.TakeEntries() {
		s := persistence.Snapshot{Key: format.MissingRowKey(entry.Offset), SourceOffset: format.Unknown, Headers: format.MissingRowHeaders()}
		if entry.IsMissing {
			s.Value = []byte{}
		} else {
			s.Headers = s.Headers[:1] // a tombstone has no codec header
		}
		records = append(records, s)
	}
	return records
}

// scanRows passes each record of a row from an offset on to add, up to the offset end or the end of the partition. It retries errors, and
// returns the offset after the last record.
func (r *rowRepairer) scanRows(ctx context.Context, from, end int64, add func(key string, record *kgo.Record) error) (next int64, err error) {
	next = from
	for scanned := scanPortion; scanned == scanPortion && err == nil; {
		err = r.d.p.Retry(ctx, "scanning the table's topic", func(ctx context.Context) error {
			scanned = 0
			var recordErr error
			readErr := r.d.p.ReadFrom(ctx, r.d.p.Topic(), next, func(record *kgo.Record) bool {
				if record.Offset >= end {
					return false
				}

				var key string
				if key, recordErr = r.d.f.spec.RowReader.KeyOf(ctx, record); recordErr == nil && key != "" {
					recordErr = add(key, record)
				}
				if recordErr != nil {
					return false
				}

				next = record.Offset + 1
				scanned++
				return scanned < scanPortion
			})
			return cmp.Or(readErr, recordErr)
		})
	}
	return next, err
}

// isReadable decodes a record for a scan, and notes the outcome for countBrokenRows.
func (r *rowRepairer) isReadable(scan *missingrows.Scan, record *kgo.Record) (bool, error) {
	isStored := !scan.MayBeMissing(record.Offset)
	cause, err := r.d.f.spec.RowReader.Decode(record, isStored)
	if err != nil {
		return false, err
	}

	found := &r.found
	switch {
	case cause != nil && isStored:
		found.failures = append(found.failures, scanFailure{offset: record.Offset})
		found.lastCause = cause
	case cause == nil && len(found.failures) > 0:
		found.failures[len(found.failures)-1].readableAfter++
	}
	return cause == nil, nil
}

// countBrokenRows fails at persistence.DeadLetterLimit, before a wrong type has removed any row. changed is the result of the scan.
// A record that a newer record has replaced does not count, because it becomes no dead letter.
func (r *rowRepairer) countBrokenRows(changed []missingrows.Row) error {
	count := func(cause error) error {
		return r.d.p.Failing().Count(failing.Events(r.d.p.Topic()), failing.Position{}, cause)
	}
	for _, failed := range r.found.failures {
		if _, isBroken := slices.BinarySearchFunc(changed, failed.offset, compareRowOffset); isBroken {
			if err := count(r.found.lastCause); err != nil {
				return err
			}
		}
		for range failed.readableAfter {
			_ = count(nil) // a success exceeds no limit
		}
	}
	return nil
}

func compareRowOffset(row missingrows.Row, offset int64) int { return cmp.Compare(row.Offset, offset) }

// plan makes a tick due if rows have yet to be restored, removed or resent. No tick may be running.
func (r *rowRepairer) plan(state *loopState) {
	if r.found.hasWork() && r.d.ticksHaveStopped() { // a bounded run has ended the table, so its rows stay as they are
		r.finish()
	}

	state.repairsRows = r.found.hasWork()
	state.tickDue = state.tickDue || state.repairsRows
}

// tick repairs the next listed rows, or else lists the next page. After the last row, it calls finish.
func (r *rowRepairer) tick(ctx context.Context) (err error) {
	defer r.d.waits.Begin(stall.WaitMissingRows)()

	if len(r.found.rows) > 0 {
		err = r.repairRows(ctx)
	} else {
		err = r.listPage(ctx, maxResendKeys)
	}
	if err == nil && !r.found.hasWork() {
		r.finish()
	}
	return err
}

// listPage lists the next rows to resend. It blocks while it reads the rest of the partition.
func (r *rowRepairer) listPage(ctx context.Context, maxKeys int) error {
	page := missingrows.NewPage(maxKeys, r.found.resendEnd)
	_, err := r.scanRows(ctx, r.found.resendFrom, r.found.resendEnd, func(key string, record *kgo.Record) error {
		page.Add(key, record.Offset)
		return nil
	})
	if err == nil {
		r.found.rows = page.Rows()
		r.found.resendFrom = page.End
	}
	return err
}

// repairRows reads the records of the next listed rows from the table's topic again, and commits their effects in one transaction.
func (r *rowRepairer) repairRows(ctx context.Context) error {
	d := r.d
	var records map[int64]*kgo.Record
	var count int
	err := d.p.Retry(ctx, "reading rows of the table again", func(ctx context.Context) (err error) {
		records, count, err = r.readRowsToRepair(ctx)
		return err
	})
	if err != nil {
		return err
	}

	tickErr, fatalErr := d.tickOnce(ctx, false, func(t *tickCall) error {
		for _, row := range r.found.rows[:count] {
			if err := r.repairRow(t, row, records[row.Offset]); err != nil {
				return fmt.Errorf("offset %d: %w", row.Offset, err)
			}
		}
		return nil
	})
	if fatalErr != nil {
		return fatalErr
	}
	if tickErr != nil {
		return fmt.Errorf("flow: applying a row of partition %d of %s again: %w; correct the program, or write the row again",
			d.p.ID(), d.p.Topic(), tickErr)
	}

	if last := r.found.rows[count-1]; last.IsApplied {
		progress := d.p.Metadata().Backfill()
		progress.Keys = last.Offset + 1
		progress.TotalKeys = r.found.resendEnd
		d.p.Metadata().SetBackfill(progress)
	}
	r.found.rows = r.found.rows[count:]
	return nil
}

// repairRow restores a missing row from its record, removes the row if the record can no longer be decoded
// (row.IsBroken), or resends it (row.IsApplied). A record that the poll will redeliver is left to the fold.
//
// record is nil if compaction has removed it. The row then has a newer record, so it only leaves the list of
// missing rows.
func (r *rowRepairer) repairRow(t *tickCall, row missingrows.Row, record *kgo.Record) error {
	d := r.d
	if record == nil {
		if !row.IsBroken && !row.IsApplied {
			d.env.MissingRows.MarkRestored(row.Key)
		}
		return nil
	}

	spec := &d.f.spec
	return d.storage.visitKey(t, string(spec.Key(record)), func(k *call.Key) error {
		// A record is listed when it is folded, which can be before its effect commits.
		willBePolled := record.Offset >= d.p.Resume() && !k.Contains(record)
		if willBePolled {
			k.Skip()
			return nil
		}

		if row.IsBroken {
			return usercode.Guard(func() error { return spec.RowReader.Remove(k, record) })
		}
		if row.IsApplied {
			return usercode.Guard(func() error {
				mayNeedUpgrade, err := spec.RowReader.Resend(k, record)
				if mayNeedUpgrade {
					r.found.notResent++
				}
				return err
			})
		}

		d.env.MissingRows.MarkRestored(row.Key)
		r.found.restored++
		return usercode.Guard(func() error { return spec.RowReader.Apply(k, record) })
	})
}

// readRowsToRepair reads the records of the first count rows in r.found, as many as fit into one transaction,
// and returns the records by offset. A row whose record compaction has removed is counted, but is not in the
// map. It fails only if it has reached no row, because a long read that starts over might never end.
func (r *rowRepairer) readRowsToRepair(ctx context.Context) (records map[int64]*kgo.Record, count int, err error) {
	rows := r.found.rows
	records = make(map[int64]*kgo.Record)
	bytes := 0
	isFull := false
	err = r.d.p.ReadFrom(ctx, r.d.p.Topic(), rows[0].Offset, func(record *kgo.Record) bool {
		var needsRepair bool
		count, needsRepair = slices.BinarySearchFunc(rows, record.Offset, compareRowOffset)
		if needsRepair {
			records[record.Offset] = record
			bytes += limits.SizeOf(record)
			count++
		}

		isFull = len(records) >= maxRepairRows || bytes >= maxRepairBytes
		return count < len(rows) && !isFull
	})

	switch {
	case err != nil && count == 0:
		return nil, 0, err
	case err != nil || isFull: // the next read begins at the next row
		return records, count, nil
	}
	return records, len(rows), nil
}

// finish logs how many undecodable rows were restored and how many remain missing, and publishes the
// missing rows in the commit metadata, which lets waiting lookups continue. The restored rows must have
// committed.
func (r *rowRepairer) finish() {
	if restored := r.found.restored; restored > 0 {
		r.d.p.Logger().Info("rows that could not be decoded have returned", "rows", restored)
	}
	if unreadable := r.found.unreadable; unreadable > 0 {
		r.d.p.Logger().Warn("rows of a table are missing, because their records cannot be decoded; the dead letters say why; "+
			"deploy a program that can decode them, or write the rows again", "rows", unreadable)
	}
	if notResent := r.found.notResent; notResent > 0 {
		r.d.p.Logger().Warn("a new Revision has not sent some rows again, because their records name no codec version, and an upgrade would change them; "+
			"if group, foreignKey or a MapTable has changed, write the table's rows again", "rows", notResent)
	}

	r.found = rowRepairs{}
	r.d.env.MissingRows.Publish(false)
}

// handOver makes lookups wait for the next owner, whose program may be able to decode the missing rows.
func (r *rowRepairer) handOver(state *loopState) {
	// A bounded run has no next owner, and rows that are being restored have made lookups wait already.
	rows := r.d.env.MissingRows
	if rows != nil && !rows.IsEmpty() && r.d.bounded.run == nil && !state.repairsRows {
		rows.Publish(true)
	}
}

// rechecksRows reports whether a deploy has asked the reader of a table's topic to decode all of its rows again.
func (r *rowRepairer) rechecksRows() bool {
	spec := &r.d.f.spec
	return spec.RowReader != nil && spec.BackfillPlan != nil && spec.BackfillPlan().Recomputed > r.d.p.Metadata().Backfill().Done
}

// resendsRows reports whether one of those deploys has a new stream.Revision, for which the reader sends its rows again.
func (r *rowRepairer) resendsRows() bool {
	spec := &r.d.f.spec
	return r.rechecksRows() && spec.RowReader.Resend != nil && spec.BackfillPlan().Revised > r.d.p.Metadata().Backfill().Done
}
