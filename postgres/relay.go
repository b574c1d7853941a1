package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
)

// Relay publishes each row of the outbox exactly once for read_committed consumers, and then deletes it. Each
// record gets the header "outbox.id" with the ID of its row. Do not change the fields after calling Run.
//
// Only one member at a time publishes a schema's outbox. For more throughput, use several schemas, each with
// its own group and topics.
//
// Rows are published in the order of their seq column, so leave the column's sequence at CACHE 1. The relay
// checks the sequence on every read. If the sequence is cached or descending, the relay keeps publishing but
// logs an error every minute. Stop the relay before you reset the sequence to a lower value.
//
// A long database transaction does not delay the records of other transactions, but it prevents PostgreSQL
// from vacuuming deleted rows. The relay uses seq to skip over the deleted rows, and reads pg_locks to do so.
type Relay struct {
	Pool   *pgxpool.Pool // required; Run does not close it
	Schema Schema

	// MaxBatch limits the number of rows in one Kafka transaction. The default is 5,000, and the maximum is
	// 50,000. MaxBytes limits the total size of their keys, values and headers. The default is 4 MiB, and a
	// row larger than MaxBytes is published on its own. During a backlog, the relay holds two batches in
	// memory.
	MaxBatch, MaxBytes int
	// PollInterval is the pause after finding the outbox empty. The default is 20 ms.
	PollInterval time.Duration
	// Retention is how long Kafka keeps each receipt, the relay's record of which rows it published in a
	// batch. It determines how far back you can restore the database. The default is one hour.
	//
	// Receipts take about 240 bytes per batch plus 16 bytes per row, and are read at every takeover. While
	// there are more than a million receipts, the relay pauses after each partial batch for a millionth of
	// Retention, up to 1 s. The pause limits the number of receipts only if batches are rarely full, so keep
	// MaxBatch large if Retention is long.
	Retention time.Duration
	// Timeout limits each statement, and the wait for its connection. The default is 30 s.
	Timeout time.Duration
	// SetAside makes the relay skip a row that the brokers reject, for example because it is too large. By
	// default, a rejected row stops Run. A missing topic stops Run even with SetAside.
	//
	// A skipped row stays in the outbox with its error column set, and later rows with the same key are
	// published ahead of it. To retry the row, set its error column to null. The relay notices within a
	// minute.
	SetAside bool
}

const (
	defaultRelayBatch = 5000
	smallRelayBatch   = 1000 // replaces the default once a receipt was too large
	maxRelayBatch     = 50_000

	defaultRelayBytes   = 4 << 20
	defaultPollInterval = 20 * time.Millisecond
	defaultRetention    = time.Hour
)

// Run publishes the outbox. It blocks and shuts down like [persistence.Module.Run], and the caller must close m.
//
// The module needs a snapshot topic for the receipts (see Relay.Retention), and an input topic with one
// partition. The input topic stays empty and only serves to elect the publisher: the member that owns
// partition 0 publishes. You can therefore run any number of members. Each schema needs its own group and
// topics.
//
// Run waits while the database is unavailable or read-only. If the database has lost rows that were already
// published, Run waits until a [Sink] emits the same rows again or an operator accepts the loss.
// [persistence.Module.Health] reports both conditions.
//
// Run returns an error if the brokers reject a row, if a topic, table or permission is missing, or if a write
// fails as described at [persistence.Partition.Write]. If the database and Kafka disagree, the error matches
// [ErrMismatch].
func (r *Relay) Run(ctx context.Context, m *persistence.Module) error {
	if err := r.validate(); err != nil {
		return err
	}

	var logged warnings
	return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
		if p.ID() == 0 {
			return r.runPublisher(ctx, m, p, &logged)
		}

		// If the input has more partitions, their owners have nothing to do.
		for {
			if err := pollAndDiscard(ctx, p, time.Hour); err != nil {
				return err
			}
		}
	})
}

func (r *Relay) validate() error {
	err := validateDatabase("Relay", r.Pool, r.Schema, r.Timeout)
	if r.MaxBatch < 0 || r.MaxBatch > maxRelayBatch {
		err = errors.Join(err, fmt.Errorf("postgres: Relay.MaxBatch is %d; use 1 to %d, or 0 for %d",
			r.MaxBatch, maxRelayBatch, defaultRelayBatch))
	}
	if r.MaxBytes < 0 || r.PollInterval < 0 || r.Retention < 0 {
		err = errors.Join(err, fmt.Errorf("postgres: Relay.MaxBytes, PollInterval and Retention are %d, %v and %v; "+
			"use positive values, or 0 for the defaults", r.MaxBytes, r.PollInterval, r.Retention))
	}
	return err
}

func (r *Relay) runPublisher(ctx context.Context, m *persistence.Module, p *persistence.Partition, w *warnings) error {
	o := &publisher{
		Relay:    r,
		p:        p,
		db:       newDatabase(r.Pool, r.Schema, r.Timeout, p, w),
		group:    groupOf(m) + "/" + p.Topic() + "/" + sealed.Open(p).Positions()[0].TopicID,
		receipts: receipts{},
		cursor:   newCursor(),
	}
	ctx, cancel := o.db.cancelAfterRelease(ctx)
	defer cancel()

	err := o.recover(ctx)
	if err == nil {
		err = o.serve(ctx)
	}

	// The module recognizes only its own cancellation, and would take that of cancelAfterRelease for a failure.
	if errors.Is(err, context.Canceled) && o.db.isReleased() {
		return persistence.ErrRevoked
	}
	return err
}

func groupOf(m *persistence.Module) string {
	group, _ := sealed.Open(m).Client().OptValue(kgo.ConsumerGroup).(string)
	return group
}

// pollAndDiscard waits for up to d, and fails if the partition is being released. It polls, so that the partition counts as served.
func pollAndDiscard(ctx context.Context, p *persistence.Partition, d time.Duration) error {
	pollCtx, cancel := context.WithTimeout(ctx, d)
	defer cancel()

	// The input should be empty. Any records in it are skipped.
	ignored, err := p.Poll(pollCtx)
	for _, r := range ignored {
		err = cmp.Or(err, p.Advance(r))
	}

	if errors.Is(err, context.DeadlineExceeded) {
		return nil
	}
	return err
}
