package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/dispatch"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
)

// commit writes one transaction. No other one may be in flight.
type commit struct {
	*scheduler.Transaction
	d                   *driver
	offsets             dispatch.Offsets
	announcedPartitions int // at most the partition count in the announcements; 0 if the transaction can have none

	isAtomic    bool             // a tick's transaction, which fails as a whole if a record is rejected
	tickFailure *failure.Failure // set if it carries the dead letter of a tick
}

func (c *commit) chooseOffsets() {
	c.offsets = c.d.dispatcher.Commits.OffsetsAt(c.Through, c.Covered)
	if c.HoldsOffsets { // a record's outputs are incomplete, and a barrier would take its committed offset as proof that they are written
		c.offsets.LastRecords = nil
	}
}

// run commits the transaction. Unless that is atomic, it has the scheduler roll back the keys whose records are rejected, and tries
// again with the rest. If the transaction is empty, run only moves the offsets, and does not wait for the brokers.
func (c *commit) run(ctx context.Context) error {
	if err := c.encode(ctx); err != nil {
		return err
	}
	if c.Shortened { // keys with an invalid entry were rolled back
		c.reviseAfterRollback()
	}

	d := c.d
	for {
		err := c.send(ctx)
		if err == nil {
			return c.finish()
		}

		refused, ok := errors.AsType[*persistence.RefusedError](err)
		if !ok || c.isAtomic {
			return fmt.Errorf("flow: committing: %w", err)
		}
		d.runner.Do(func() { err = d.scheduler.Rejected(c.Transaction, refused) })
		if err != nil {
			return err
		}
		c.reviseAfterRollback()
	}
}

// reviseAfterRollback follows a rollback, which may have moved the end of the transaction back.
func (c *commit) reviseAfterRollback() {
	c.chooseOffsets()
	c.reviseAnnouncements()
}

// encode runs the user's codecs for the transaction's records, while the partition's calls continue.
func (c *commit) encode(ctx context.Context) error {
	encodings := c.Encodings()
	if len(encodings) == 0 {
		return nil
	}
	if err := c.d.runner.Encode(ctx, encodings); err != nil {
		return err
	}

	var err error
	c.d.runner.Do(func() { err = c.d.scheduler.Encoded(c.Transaction) })
	return err
}

// send makes one attempt to commit the transaction's records and offsets, together with the ledger if the
// ledger has changed. The size and duration of a successful attempt adjust the size limit of later
// transactions. If the transaction has no records, send only advances the offsets.
func (c *commit) send(ctx context.Context) error {
	if err := c.confirmPartitionCount(ctx); err != nil {
		return err
	}

	switch {
	case !c.Empty():
		b := c.Batch(c.offsets.LastOffsets)
		if ledger, changed := c.d.dispatcher.Commits.Ledger(); changed {
			b.Snapshots = append(b.Snapshots, ledger)
			c.d.pacer.ledgerBudget.spend(len(ledger.Value), time.Now())
		}
		b.FurtherThrough = c.offsets.LastRecords
		c.d.warnOfRetention(ctx, b.Outputs)

		began := time.Now()
		if err := c.applyCombined(ctx, b); err != nil {
			return err
		}
		c.d.txnSize.committed(b, c.Keys(), c.Memory, time.Since(began))
	case c.Advances:
		return partitionapi.AdvanceInputs(c.d.p, c.offsets.LastRecords)
	}
	return nil
}

// finish does the bookkeeping after a successful commit. The scheduler frees the committed changes and answers
// waiting queries, the dispatcher forgets the committed events, and the dropped collections are queued for
// deletion. finish then reports the dead letters and releases the transaction's memory for reuse.
//
// It returns an error if the rejected writes exceed persistence.DeadLetterLimit. The dead letters are reported
// even then, because they have committed.
func (c *commit) finish() error {
	d := c.d
	d.runner.Do(func() { d.scheduler.Committed(c.Transaction, c.offsets.LastOffsets) })
	defer c.Release()

	d.dispatcher.Commits.MarkCommitted(c.Through)
	d.cleaner.Add(c.Garbage())
	err := c.CountWrites()

	failures := c.Failures()
	if c.tickFailure != nil {
		failures = slices.Insert(failures, 0, c.tickFailure)
	}
	if len(failures) > 0 {
		defer d.waits.Begin(stall.WaitDeadLettered)()
	}
	for _, f := range failures {
		d.f.stats.ReportDeadLetter(d.p.Logger(), d.f.spec.DeadLettered, f)
	}
	return err
}
