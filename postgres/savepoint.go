package postgres

import (
	"cmp"
	"context"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// This file makes Emit follow savepoints. Outputs are buffered to save round trips, and are written before any statement
// that may set a savepoint or return to one. So the buffer has only outputs that are newer than every savepoint.

// mayUseSavepoint errs towards true, which costs a round trip.
func mayUseSavepoint(sql string) bool {
	sql = strings.ToLower(sql)
	return strings.Contains(sql, "savepoint") || strings.Contains(sql, "rollback")
}

// before prepares for one of Apply's statements.
func (t *Tx) before(ctx context.Context, sql string) *pgx.Conn {
	conn := t.open()
	t.batch = nil
	if t.outbox.Len() == 0 || conn.PgConn().IsBusy() || !mayUseSavepoint(sql) {
		return conn
	}
	switch status := conn.PgConn().TxStatus(); {
	case t.unplaced && strings.Contains(strings.ToLower(sql), "rollback to"), t.unplaced && status == 'E':
		t.err = cmp.Or(t.err, misuse("has called Emit while a batch with savepoints was running, so a rollback cannot tell which outputs to undo; use Exec for savepoints", nil))
	case status == 'T':
		t.err = cmp.Or(t.err, t.flush(ctx))
	default: // the transaction has failed, and any rollback undoes them
		t.outbox = pgx.Batch{}
	}
	return conn
}

// checkTag notices misuse that only the result of a statement shows.
func (t *Tx) checkTag(tag pgconn.CommandTag) {
	switch command := tag.String(); {
	case command == "COMMIT":
		t.err = cmp.Or(t.err, misuse(endedTransaction, nil))
	case (command == "SAVEPOINT" || command == "ROLLBACK") && t.outbox.Len() > 0:
		t.err = cmp.Or(t.err, misuse("has run "+command+" by the name of a prepared statement, which Emit cannot follow; pass its SQL", nil))
	}
}

// buffer returns the batch that takes the next output.
func (t *Tx) buffer() *pgx.Batch {
	conn := t.conn.PgConn()
	if conn.TxStatus() == 'E' || t.seen.hasFailed() {
		return &t.afterFailure
	}
	if t.batch != nil && conn.IsBusy() {
		for _, q := range t.batch.QueuedQueries {
			t.unplaced = t.unplaced || mayUseSavepoint(q.SQL)
		}
		t.batch = nil
	}
	return &t.outbox
}

// flush writes the buffered outputs.
func (t *Tx) flush(ctx context.Context) error {
	conn := t.open()
	b := t.outbox
	if t.outbox, t.unplaced = (pgx.Batch{}), false; b.Len() == 0 {
		return nil
	}
	return notBadData(conn.SendBatch(ctx, &b).Close())
}
