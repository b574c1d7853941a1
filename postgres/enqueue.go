package postgres

import (
	"context"
	"errors"
	"fmt"
	"regexp"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Enqueue is [Schema.Enqueue] for the default schema.
func Enqueue(ctx context.Context, tx pgx.Tx, records ...*kgo.Record) error {
	return Schema("").Enqueue(ctx, tx, records...)
}

// Enqueue adds records to the outbox as part of tx, in one round trip. If tx commits, a [Relay] publishes
// each record exactly once. If Enqueue returns an error, roll tx back. Inside a [Sink], use [Tx.Emit]
// instead.
//
// Enqueue stores each record's Topic, which is required, and its Key, Value, Headers, Timestamp and
// Partition. It does not retain the records. The relay's partitioner decides whether Partition is used. The
// record's Context is not stored.
//
// # Ordering
//
// The records of one transaction are published in order. Records from two transactions are published in order
// if the first transaction committed before the second called Enqueue. To keep a key's records in order, lock
// or update the key's row before calling Enqueue.
func (s Schema) Enqueue(ctx context.Context, tx pgx.Tx, records ...*kgo.Record) error {
	if err := errors.Join(s.validate(), checkRecords("Enqueue", records)); err != nil {
		return err
	}
	if len(records) == 0 {
		return nil
	}

	var b pgx.Batch
	insert := s.sql(insertRow)
	for _, r := range records {
		b.Queue(insert, columnValues(r)...)
	}
	if err := tx.SendBatch(ctx, &b).Close(); err != nil {
		return fmt.Errorf("postgres: Enqueue: %w", withPoolerAdvice(err))
	}
	return nil
}

var topicName = regexp.MustCompile(`^[a-zA-Z0-9._-]+$`)

func checkTopic(name string) error {
	isReserved := name == "." || name == ".."
	if len(name) > 249 || isReserved || !topicName.MatchString(name) {
		return fmt.Errorf("invalid topic name %.64q; use 1 to 249 ASCII letters, digits, '.', '_' or '-'", name)
	}
	return nil
}

func checkRecord(r *kgo.Record) error {
	if r == nil {
		return errors.New("the record is nil")
	}
	return checkTopic(r.Topic)
}

func checkRecords(caller string, records []*kgo.Record) error {
	for i, r := range records {
		if err := checkRecord(r); err != nil {
			return fmt.Errorf("postgres: %s: record %d: %w", caller, i, err)
		}
	}
	return nil
}

const insertRow = `INSERT INTO "persistence".outbox (topic, partition, key, value, headers, timestamp) VALUES ($1, $2, $3, $4, $5, $6)`

// columnValues returns the values of topic, partition, key, value, headers and timestamp. They alias the record's bytes.
func columnValues(r *kgo.Record) []any {
	var headers [][]byte
	for _, h := range r.Headers {
		headers = append(headers, []byte(h.Key), h.Value)
	}
	timestamp := pgtype.Timestamptz{Time: r.Timestamp, Valid: !r.Timestamp.IsZero()}
	return []any{r.Topic, r.Partition, r.Key, r.Value, headers, timestamp}
}
