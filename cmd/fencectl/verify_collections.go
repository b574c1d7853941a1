package main

import (
	"context"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
)

// collectionsDamaged names the mismatch between a snapshot and its entries. Takeovers do not check for it, so it
// has no OnMismatch choice.
const collectionsDamaged = "CollectionsDamaged"

// ledgerDamaged names cluster.ErrDamagedLedger. It has no OnMismatch choice either.
const ledgerDamaged = "LedgerDamaged"

const maxCollectionProblems = 20

// verifyCollections compares a partition's snapshots with their entries, checks its ledger, and adds the result to row.
func verifyCollections(ctx context.Context, s *session, inspection inspect.Result, row *verifyRow) error {
	meta, ours := format.ParseMetadata(inspection.Metadata)
	if err := meta.CheckFormat(); err != nil {
		return fmt.Errorf("partition %d of %s: %w", row.Partition, s.input, err)
	}
	if ours && meta.Format < format.CollectionsFormat {
		return nil
	}
	if _, locked := format.ParseRepartitionLock(inspection.Metadata); locked {
		return nil // an unfinished repartition has entries in two partitions, and is reported as such
	}
	if meta.IsCopyLock() {
		return nil // an unfinished copy lacks records, and is reported as such
	}
	report, ledger, err := checkCollections(ctx, s, row.Partition)
	if first := report.Problems; err == nil && len(first) > 0 {
		// Compaction can remove an entry whose newer version is beyond the end of the read.
		suspects := make(map[format.CollectionID]bool)
		for _, p := range first {
			suspects[p.CollectionID] = true
		}
		report, ledger, err = checkCollections(ctx, s, row.Partition)
		report.Problems = slices.DeleteFunc(report.Problems, func(p format.Problem) bool { return !suspects[p.CollectionID] })
	}
	if err != nil {
		return err
	}

	if _, err := cluster.ParseLedger(ledger); err != nil {
		row.Mismatches = append(row.Mismatches, mismatchRow{ledgerDamaged, fmt.Sprintf("%s: %v. %s", ledgerDamaged, err, cluster.DamageRemedy)})
	}
	row.Entries, row.PendingCleanups = report.Entries, report.Cleanups
	if report.Cleanups > 0 {
		s.note("partition %d of %s: the entries of %d dropped collections are not all deleted yet; the partition's owner continues with that", row.Partition, s.snapshots, report.Cleanups)
	}
	if n := len(report.Problems); n > maxCollectionProblems {
		s.note("partition %d of %s: %d of %d damaged collections are shown", row.Partition, s.snapshots, maxCollectionProblems, n)
		report.Problems = report.Problems[:maxCollectionProblems]
	}
	for _, p := range report.Problems {
		row.Mismatches = append(row.Mismatches, mismatchRow{collectionsDamaged, fmt.Sprintf(
			"partition %d of %s: %s: collection %s of key %s: %s. Records were lost, or another program changed them; restore the snapshots from a backup, or rebuild the partition",
			row.Partition, s.snapshots, collectionsDamaged, p.Name, s.keyFormat.format([]byte(p.Key)), p.Detail)})
	}
	return nil
}

// checkCollections also returns the partition's newest ledger, or nil.
func checkCollections(ctx context.Context, s *session, partition int32) (_ format.Report, ledger *kgo.Record, _ error) {
	t, err := s.client.Topic(ctx, s.snapshots)
	if err != nil {
		return format.Report{}, nil, err
	}

	contents := format.NewInventory()
	err = s.client.ReadSnapshots(ctx, t, partition, func(id format.Identity, r *kgo.Record) error {
		if format.IsLedger(r.Key) {
			ledger = r
		}
		return contents.Add(id, r, false)
	})
	return contents.Check(), ledger, err
}
