// Package repartition moves snapshots to their keys' new partitions after an expansion, that is, after partitions
// were added to a service's input topic. Several expansions are handled one at a time, oldest first.
//
// # Invariant
//
// Every input record is folded into its key's state exactly once. There are three cases:
//
//   - The record is in the key's new partition. It is folded after the move. The snapshot arrives without its source
//     offset, which refers to the old partition and would make new records look like duplicates. An added partition
//     starts at its first record, and an existing one at the committed offset. If the service has already processed
//     the key there, the key has two states and the move is blocked.
//   - The record is in the key's old partition. It must already be folded: below the committed offset, or at or below
//     the snapshot's source offset. The tombstone left behind keeps that source offset, so that a redelivered record
//     is skipped. An unprocessed record blocks the move until the service has drained it. If the commit has a
//     progress list, only the records that it lists as finished count as folded, and the list stays in the commit.
//     If a drain is unsafe, Mover.CopyBacklog prepares a new input instead.
//   - The record is unprocessed and in any other partition. The producers use another partitioner, which blocks the move.
//
// These cases assume that each state has the key of its records, which Plan.checkStateKeys checks for every state. Package
// commitfields says what becomes of each field of the commit metadata.
//
// # Steps
//
// A move takes several transactions, and a member that started between them would find state missing. Partitions are
// therefore locked during the move. A repartition lock is an offset commit, at the unchanged offset, with metadata that makes
// takeovers fail. The order of the steps matters:
//
//  1. Fence the previous owners, as a takeover does (NewMover).
//  2. Find the snapshots to move and check the invariant (Mover.Plan).
//  3. Lock every partition, provided that its commit has not changed since step 2.
//  4. Expand the snapshot topic. Until now, its smaller partition count kept members from starting.
//  5. Write each snapshot to its new partition and a tombstone to the old one, in the same transaction.
//  6. Verify that every key is in its new partition only.
//  7. Release the partitions with ordinary commits, or renew the locks if another expansion is pending.
//
// After a crash, the locks remain and each key is either moved or not, so the next run can resume.
//
// # Named states
//
// Each value of a named state moves like a snapshot, to the partition of the record key that owns the value. After a crash, some of a
// key's values can be moved and others not, until the next run completes or undoes the move.
//
// # Collections
//
// Entries and cleanup records follow the key that they belong to. A key's entries may not fit one transaction, so
// step 5 first copies them, then moves the snapshots and cleanup records, and then deletes the original entries.
// The partition that has a snapshot therefore always has all its entries, as a flow.View needs. After a crash, an
// entry can be in both partitions. The copies are equal, because the locks have kept the service from running.
package repartition

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/partitioner"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
)

type Config struct {
	Group     string // the service's consumer group
	Input     string // the input topic
	Snapshots string // the snapshot topic
	Prefix    string // the service's TransactionalIDPrefix

	// Partitioner names the producers' partitioner, a key of partitioner.ByName. Empty means partitioner.Default.
	Partitioner string
	// From is an earlier partition count of the input that neither the snapshot topic nor a lock shows, or 0.
	From int
	// Recorded is the partition count in the definition of the job that the service is a step of, or 0.
	Recorded int32
	// SkipProducerChecks skips the checks that all producers have discovered the new partitions.
	SkipProducerChecks bool

	TransactionTimeout      time.Duration
	SnapshotsPerTransaction int

	FormatKey func(key []byte) string
	// Inspect compares a partition's committed offset with its snapshots and its input log.
	Inspect func(ctx context.Context, partition int32) (inspect.Result, error)
}

func (c Config) partitionerName() string { return cmp.Or(c.Partitioner, partitioner.Default) }

// confirmsKeys reports whether the operator confirms the keys of the states that cannot be traced to their records.
func (c Config) confirmsKeys() bool { return c.Partitioner != "" }

// FallbackAdvice tells the operator how to repartition the input topic when state cannot be moved.
func FallbackAdvice(input string) string {
	return "State cannot be moved with a custom partitioner or custom state keys (flow.Spec.Key, or a prefix or suffix on the record key). " + ReprocessAdvice(input)
}

// ReprocessAdvice tells the operator how to compute the state again.
func ReprocessAdvice(input string) string {
	return fmt.Sprintf("As a fallback, if %s still has all records, copy them in order to a new topic with enough partitions, keyed by state key, "+
		"and start the service on it with a new group and snapshot topic; all outputs are then produced again", input)
}
