package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// Relay publishes each row of the outbox exactly once for read_committed consumers, and then deletes it. Each record gets the
// header "outbox.id" with the ID of its row. Do not change the fields after calling Run.
type Relay struct {
	Pool   *pgxpool.Pool // required; Run does not close it
	Schema Schema

	// MaxBatch and MaxBytes limit the rows of one Kafka transaction, and the size of their keys, values and headers. The defaults
	// are 1,000 and 4 MiB, and MaxBatch is at most 50,000. A row that exceeds MaxBytes is published alone.
	MaxBatch, MaxBytes int
	// PollInterval is the pause after finding the outbox empty. The default is 20 ms.
	PollInterval time.Duration
	// Retention is how long Kafka keeps the receipt of a batch, and so how far a restore may take the database back. The default
	// is one hour. Receipts take 16 bytes per row, and each takeover reads them.
	Retention time.Duration
	// Timeout limits each statement, and the wait for its connection. The default is 30 s.
	Timeout time.Duration
	// SetAside makes the relay continue after a row that the brokers refuse, such as one that is too large. The row stays in the
	// outbox with its error column set, and later rows of its key overtake it. By default such a row ends Run.
	SetAside bool
}

// Run publishes the outbox. It blocks and shuts down like [persistence.Module.Run], and the caller must close m.
//
// m needs a snapshot topic for the receipts, and an input topic with one partition. That topic stays empty: whichever member
// of the group owns its partition 0 publishes. So run any number of members. Another group is refused.
//
// Run waits for a database that is unavailable. It also waits if the database has lost rows that were published, until a
// [Sink] emits them again or an operator accepts the loss. [persistence.Module.Health] reports both. Run returns an error
// for a refused row, for a missing topic, table or permission, for a write that fails as in [persistence.Partition.Write],
// and with [ErrMismatch].
func (r *Relay) Run(ctx context.Context, m *persistence.Module) error {
	err := validateDatabase("Relay", r.Pool, r.Schema, r.Timeout)
	if r.MaxBatch < 0 || r.MaxBatch > 50_000 {
		err = errors.Join(err, fmt.Errorf("postgres: Relay.MaxBatch is %d; use 1 to 50000, or 0 for 1000", r.MaxBatch))
	}
	if r.MaxBytes < 0 || r.PollInterval < 0 || r.Retention < 0 {
		err = errors.Join(err, fmt.Errorf("postgres: Relay.MaxBytes, PollInterval and Retention are %d, %v and %v; use positive values, or 0 for the defaults",
			r.MaxBytes, r.PollInterval, r.Retention))
	}
	if err != nil {
		return err
	}
	return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
		var err error
		if p.ID() == 0 {
			o := &publisher{Relay: r, p: p, db: newDatabase(r.Pool, r.Schema, r.Timeout, p), receipts: receipts{}}
			o.name = groupOf(m) + "/" + p.Topic() + "/" + p.Positions()[0].TopicID
			if err = o.recover(ctx); err == nil {
				err = o.serve(ctx)
			}
		}
		for err == nil {
			err = idle(ctx, p, time.Hour)
		}
		return err
	})
}

func groupOf(m *persistence.Module) string {
	group, _ := m.Client().OptValue(kgo.ConsumerGroup).(string)
	return group
}

// idle waits for up to d, and fails if the partition is being released. It polls, so that the partition counts as served.
func idle(ctx context.Context, p *persistence.Partition, d time.Duration) error {
	pollCtx, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	ignored, err := p.Poll(pollCtx)
	for _, r := range ignored {
		err = cmp.Or(err, p.Advance(r))
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return nil
	}
	return err
}

// publisher is the relay during one ownership.
//
// Kafka numbers the batches, and the database follows. Rows are published only if they were read together with the number of
// Kafka's last batch, which proves that all published rows had been deleted. Kafka's fence excludes other publishers.
type publisher struct {
	*Relay
	p    *persistence.Partition
	db   *database
	name string // identifies the group and its cluster

	receipts    receipts
	first, last int64 // see receipts.span
}

// recover registers the publisher in the database if there is none, and reads the receipts.
func (o *publisher) recover(ctx context.Context) error {
	var deleted int64
	err := o.db.retry(func() error {
		return o.db.use(ctx, func(ctx context.Context, conn *pgx.Conn) error {
			if err := o.Schema.check(ctx, conn); err != nil {
				return err
			}
			return conn.QueryRow(ctx, o.Schema.sql(`WITH registered AS (UPDATE "persistence".relay SET publisher = $1 WHERE publisher = '')
				SELECT coalesce(max(batch), 0) FROM "persistence".relay`), o.name).Scan(&deleted)
		})
	})
	if err != nil {
		return err
	}
	o.db.succeeded()
	_, err = o.p.Recover(ctx, func(s persistence.Snapshot) error { return o.receipts.add(s.Key, s.Value, deleted) }, func() { clear(o.receipts) })
	if errors.Is(err, persistence.ErrStateless) {
		return fmt.Errorf("postgres: a Relay needs a SnapshotTopic for its receipts: %w", err)
	}
	o.first, o.last = o.receipts.span()
	return err
}

func (o *publisher) serve(ctx context.Context) error {
	for pause := time.Duration(0); ; {
		if err := idle(ctx, o.p, pause); err != nil {
			return err
		}
		var state outboxState
		err := o.db.retry(func() (err error) {
			if state, err = o.db.readOutbox(ctx, cmp.Or(o.MaxBatch, 1000), cmp.Or(o.MaxBytes, 4<<20)); err != nil {
				return err
			}
			if len(state.rows) == 0 {
				o.db.setOldest(time.Time{})
			} else {
				o.db.setOldest(time.Now().Add(-state.waited))
			}
			if err := o.check(ctx, state); err != nil {
				return classifiedError{err, fatal}
			}
			return o.catchUp(ctx, state.batch)
		})
		if err != nil {
			return err
		}
		o.db.succeeded()
		switch pause = 0; {
		case state.batch < o.last: // the rows were read before the published ones were deleted
		case len(state.rows) == 0:
			pause = cmp.Or(o.PollInterval, 20*time.Millisecond)
		default:
			if err := o.publish(ctx, state.rows); err != nil {
				return err
			}
		}
	}
}

// check returns an error if this ownership cannot bring the database up to Kafka's last batch.
func (o *publisher) check(ctx context.Context, state outboxState) error {
	relay := o.Schema.sql(`"persistence".relay`)
	setBatch := func(to int64) string { // numbers may be used again, so an earlier acceptance must not cover them
		return fmt.Sprintf("UPDATE %s SET batch = %d, accept_lost = 0 WHERE batch = %d", relay, to, state.batch)
	}
	switch {
	case state.batch < 0:
		return fmt.Errorf("%w: the table %s is empty. To continue, and possibly publish the last batch twice: INSERT INTO %s (batch) VALUES (%d)", ErrMismatch, relay, relay, o.last)
	case state.publisher == "":
		return retake("the database no longer names a publisher")
	case state.publisher != o.name:
		return fmt.Errorf("%w: the outbox is published by %q (group/input/topic ID), and this relay is %q. All relays of an outbox must be in one group. If the other is gone for good: UPDATE %s SET publisher = ''",
			ErrMismatch, state.publisher, o.name, relay)
	case state.batch > o.last:
		// A stale owner sees this too. A fenced write tells it apart, and batch 0 has no receipt to delete.
		return cmp.Or(o.apply(ctx, persistence.Batch{Snapshots: []persistence.Snapshot{persistence.NewSnapshot(nil, receiptKey(0), nil)}}),
			fmt.Errorf("%w: the database is at batch %d, but Kafka's receipts end at %d. They were deleted, or this is another snapshot topic or database. "+
				"Records that Kafka has lost cannot be published again. To continue, and possibly publish the last batch twice: %s", ErrMismatch, state.batch, o.last, setBatch(o.last)))
	case state.batch+1 < o.first:
		return fmt.Errorf("%w: the database is at batch %d, but Kafka's receipts start at %d. It was restored from before Relay.Retention, or is another database. "+
			"To continue, and publish rows of the batches in between twice: %s", ErrMismatch, state.batch, o.first, setBatch(o.first-1))
	}
	return nil
}

// catchUp deletes the rows of the batches after the given one.
func (o *publisher) catchUp(ctx context.Context, deleted int64) error {
	for batch := deleted + 1; batch <= o.last; batch++ {
		if batch > deleted+1 { // after a restore there may be many
			if err := idle(ctx, o.p, 0); err != nil {
				return classifiedError{err, fatal}
			}
		}
		r := o.receipts[batch]
		if r.ids == nil { // the recovery reads them again
			return retake("the database has gone back from batch %d to %d", o.last, deleted)
		}
		missing, err := o.db.deletePublished(ctx, batch, r.ids)
		if err != nil {
			return err
		}
		if len(missing) > 0 {
			return fmt.Errorf("%w, because the database lacks %d rows of batch %d that were published, such as %s %v. After a restore or failover, sinks emit theirs again. "+
				"Once they have caught up, accept the loss of any others: UPDATE %s SET accept_lost = %d",
				errHeld, len(missing), batch, idHeader, missing[0], o.Schema.sql(`"persistence".relay`), o.last)
		}
		o.receipts[batch] = receipt{published: r.published}
	}
	return nil
}

// publish commits rows and their receipt in one transaction, and then tries to delete them.
func (o *publisher) publish(ctx context.Context, rows []*row) error {
	var b persistence.Batch
	next := receipt{published: time.Now()}
	for _, r := range rows {
		b.Outputs, next.ids = append(b.Outputs, &r.record), append(next.ids, r.id)
	}
	b.Snapshots = append(b.Snapshots, persistence.NewSnapshot(nil, receiptKey(o.last+1), next.encode()))
	first := o.receipts.firstNeeded(o.first, next.published.Add(-cmp.Or(o.Retention, time.Hour)))
	for expired := o.first; expired < first; expired++ {
		b.Snapshots = append(b.Snapshots, persistence.NewSnapshot(nil, receiptKey(expired), nil))
	}
	err := o.apply(ctx, b)
	if refused, ok := errors.AsType[*persistence.RefusedError](err); ok && !slices.ContainsFunc(refused.Records, func(r persistence.RefusedRecord) bool { return r.Output < 0 }) {
		return o.handleRefused(ctx, rows, refused.Records)
	} else if err != nil {
		return err
	}
	for ; o.first < first; o.first++ {
		delete(o.receipts, o.first)
	}
	o.last++
	if o.db.deleteInRange(ctx, o.last, next.ids, rows[0].seq, rows[len(rows)-1].seq) == nil { // else the next read finds the database behind
		next.ids = nil
	}
	o.receipts[o.last] = next
	return nil
}

// apply commits a batch. If the outcome is unknown, it asks for a takeover, whose recovery finds the receipt or not.
func (o *publisher) apply(ctx context.Context, b persistence.Batch) error {
	err := o.p.Apply(ctx, b)
	if errors.Is(err, persistence.ErrUnknownOutcome) || errors.Is(err, persistence.ErrNotJoined) {
		return persistence.RetakePartition(err)
	}
	return err
}

// handleRefused sets the refused rows aside. Without SetAside it publishes the rows before them, and stops once one is the first.
func (o *publisher) handleRefused(ctx context.Context, rows []*row, refused []persistence.RefusedRecord) error {
	outbox := o.Schema.sql(`"persistence".outbox`)
	if r := refused[0]; !o.SetAside && r.Output > 0 {
		return o.publish(ctx, rows[:r.Output])
	} else if !o.SetAside {
		return fmt.Errorf("postgres: cannot publish row %v: %w. Correct the row or the topic, or set the row aside: UPDATE %s SET error = 'refused' WHERE id = '%v'",
			rows[0].id, &persistence.RefusedError{Records: refused[:1]}, outbox, rows[0].id)
	}
	err := o.db.retry(func() error {
		var b pgx.Batch
		b.Queue(useIndexes)
		for _, r := range refused {
			b.Queue(`UPDATE `+outbox+` SET error = $2 WHERE id = $1`, rows[r.Output].id, strings.ToValidUTF8(r.Err.Error(), "?"))
		}
		return o.db.send(ctx, &b)
	})
	if err != nil {
		return err
	}
	for _, r := range refused {
		o.db.countRejected()
		o.p.Logger().Error("set an outbox row aside because it cannot be published", "id", rows[r.Output].id.String(), "output", r.Topic, "error", r.Err)
	}
	return nil
}
