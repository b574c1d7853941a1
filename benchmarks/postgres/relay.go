package postgres

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
	"github.com/kafkafence/persistence/postgres"
)

const (
	relayRows    = 100_000
	relayBatch   = 1000                  // the default of Relay.MaxBatch
	pollInterval = 20 * time.Millisecond // the default of Relay.PollInterval
)

// outbox is a contestant of the relay's cases.
type outbox struct {
	table   string
	isEmpty string // a query that reads only the end of an index
	enqueue func(context.Context, pgx.Tx, ...*kgo.Record) error
	publish func(run, context.Context) error
}

var (
	ourOutbox   = outbox{"persistence.outbox", `SELECT max(seq) IS NULL FROM persistence.outbox WHERE error IS NULL`, postgres.Enqueue, run.publishWithRelay}
	plainOutbox = outbox{"plain_outbox", `SELECT max(id) IS NULL FROM plain_outbox`, enqueuePlain, run.publishThenDelete}
)

func (c contest) compareRelays(ctx context.Context) error {
	rows := c.sequence(relayRows)
	return c.compare("publish-then-delete loop", "rows/s", func(isOurs bool) (rate float64, err error) {
		o := plainOutbox
		if isOurs {
			o = ourOutbox
		}
		err = c.withOutbox(ctx, o, rows, func(ctx context.Context, r run) error {
			// The first row shows that the contestant has started.
			if _, err := r.drain(ctx, o, rows, 0, 1); err != nil {
				return err
			}
			took, err := r.drain(ctx, o, rows, 1, rows.records)
			rate = float64(rows.records-1) / took.Seconds()
			return err
		})
		return rate, err
	})
}

// withOutbox calls do while a contestant publishes, and then checks that the run's topic has exactly the given rows.
func (c contest) withOutbox(ctx context.Context, o outbox, rows sequence, do func(context.Context, run) error) error {
	return c.withRun(ctx, func(ctx context.Context, r run) error {
		if err := r.Create(ctx, r.Name, partitions, nil); err != nil {
			return err
		}
		if err := r.while(ctx, func(ctx context.Context) error { return o.publish(r, ctx) }, func() error { return do(ctx, r) }); err != nil {
			return err
		}
		var published []*kgo.Record
		if err := kafka.Committed(ctx, r.brokers, r.Name, func(record *kgo.Record) { published = append(published, record) }); err != nil {
			return err
		}
		return rows.checkPublished(published)
	})
}

// drain enqueues a range of rows in one transaction, and returns the time from its commit until the outbox is empty.
func (r run) drain(ctx context.Context, o outbox, rows sequence, from, to int) (time.Duration, error) {
	err := pgx.BeginFunc(ctx, r.pool, func(tx pgx.Tx) error {
		var records []*kgo.Record
		for i := from; i < to; i++ {
			records = append(records, rows.row(r.Name, i))
		}
		if err := o.enqueue(ctx, tx, records...); err != nil {
			return err
		}
		_, err := tx.Exec(ctx, "ANALYZE "+o.table) // plans for an empty table would slow the peer down
		return err
	})
	if err != nil {
		return 0, fmt.Errorf("filling the outbox: %w", err)
	}
	began := time.Now()
	err = r.await(ctx, "an empty outbox", o.isEmpty)
	return time.Since(began), err
}

func (r run) publishWithRelay(ctx context.Context) error {
	input, receipts := r.Name+"-relay", r.Name+"-receipts"
	if err := errors.Join(r.Create(ctx, input, 1, nil), r.Create(ctx, receipts, 1, kafka.Compacted())); err != nil {
		return err
	}
	relay := postgres.Relay{Pool: r.pool, MaxBatch: relayBatch}
	return r.serve(ctx, input, relay.Run, persistence.SnapshotTopic(receipts))
}

func enqueuePlain(ctx context.Context, tx pgx.Tx, records ...*kgo.Record) error {
	_, err := tx.CopyFrom(ctx, pgx.Identifier{"plain_outbox"}, []string{"topic", "key", "value"}, pgx.CopyFromSlice(len(records), func(i int) ([]any, error) {
		return []any{records[i].Topic, records[i].Key, records[i].Value}, nil
	}))
	return err
}

// publishThenDelete publishes each row at least once.
func (r run) publishThenDelete(ctx context.Context) error {
	cl, err := kgo.NewClient(kgo.SeedBrokers(r.brokers...))
	if err != nil {
		return err
	}
	defer cl.Close()
	for err == nil {
		err = r.publishPlainBatch(ctx, cl)
	}
	return unlessStopped(ctx, err)
}

// publishPlainBatch adds each row's ID as a header, which consumers need to recognize duplicates.
func (r run) publishPlainBatch(ctx context.Context, cl *kgo.Client) error {
	var ids []int64
	rows, _ := r.pool.Query(ctx, `SELECT id, topic, key, value FROM plain_outbox ORDER BY id LIMIT `+strconv.Itoa(relayBatch)) // CollectRows returns the error
	records, err := pgx.CollectRows(rows, func(row pgx.CollectableRow) (*kgo.Record, error) {
		var id int64
		var record kgo.Record
		err := row.Scan(&id, &record.Topic, &record.Key, &record.Value)
		ids, record.Headers = append(ids, id), []kgo.RecordHeader{{Key: "outbox.id", Value: strconv.AppendInt(nil, id, 10)}}
		return &record, err
	})
	if err != nil {
		return err
	}
	if len(records) == 0 {
		return sleep(ctx, pollInterval)
	}
	produced := kgo.AbortingFirstErrPromise(cl)
	for _, record := range records {
		cl.Produce(ctx, record, produced.Promise())
	}
	if err := errors.Join(cl.Flush(ctx), produced.Err()); err != nil { // Flush ends the linger
		return err
	}
	_, err = r.pool.Exec(ctx, `DELETE FROM plain_outbox WHERE id = ANY ($1)`, ids)
	return err
}
