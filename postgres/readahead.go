package postgres

import (
	"context"
	"maps"
	"time"

	"github.com/jackc/pgx/v5/pgtype"
)

// readAhead is a read of the outbox that has left out the batch that Kafka was committing. Once that batch is deleted, it equals
// a read after the deletion, except that it lacks the transactions that have committed since. Those cannot precede its rows.
type readAhead struct {
	state  outboxState
	cursor cursor // as after this read
	began  time.Time
}

// maxAheadAge limits the age of rows that were read ahead, because an operator may change rows while Kafka is unavailable.
const maxAheadAge = time.Second

// isFresh reports whether the rows may still be published. a may be nil.
func (a *readAhead) isFresh() bool { return a != nil && time.Since(a.began) < maxAheadAge }

// readDuring calls commit, and meanwhile reads the rows other than those that it publishes. commit must use neither the database
// nor the cursor. The result is nil if the read has found no rows or any problem, which the next ordinary read then handles.
func (o *publisher) readDuring(ctx context.Context, publishing []pgtype.UUID, commit func()) *readAhead {
	a := &readAhead{cursor: o.cursor, began: time.Now()}
	a.cursor.inserters = maps.Clone(a.cursor.inserters)
	done := make(chan error, 1)
	go func() {
		var err error
		a.state, err = a.cursor.read(ctx, o.db, o.selection(publishing))
		done <- err
	}()
	commit()
	if err := <-done; err != nil || a.state.batch != o.last || a.state.publisher != o.name() { // the sequence may have gone back
		relayRow := o.cursor.relayRow
		o.cursor = newCursor()
		o.cursor.relayRow = relayRow
		return nil
	}
	if o.cursor.isBlind = a.cursor.isBlind; len(a.state.rows) == 0 {
		return nil
	}
	return a
}
