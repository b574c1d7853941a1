package postgres

import (
	"context"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
)

// cursor lets the relay's reads skip deleted rows, which stay in the index while any older transaction is open.
//
// Every unpublished row is at or above floor, or belongs to one of the inserters and is at or above its floor. A read goes back
// to an inserter's floor in the first snapshot in which that has ended, so it returns the same rows as a read of the whole outbox.
// Only a manual change, such as the retry of a row that was set aside, breaks this rule. An occasional sweep finds those rows.
type cursor struct {
	floor     int64
	drawn     int64               // the seq of the last row that was read; the sequence has handed out all lower ones
	inserters map[string]inserter // by virtual transaction ID
	nextSweep time.Time
	isBlind   bool // the role may not read pg_locks, so the floor cannot rise

	relayRow pgtype.Text // the last known ctid of the relay's row, whose old versions pile up in the same way
}

// inserter is a transaction with a write lock on the outbox. It takes that before it draws a seq, but may get its ID only later.
type inserter struct {
	xid        int64 // 0 if it has none yet
	isPrepared bool  // preparing can change the virtual transaction ID
	floor      int64
}

// cursorStep is how far the floor may fall behind. Moving it takes a query of pg_locks.
const cursorStep = 500

func newCursor() cursor { return cursor{floor: math.MinInt64, drawn: math.MinInt64} }

// scan says where a read starts: at the lowest of from and the floors of the transactions that have ended.
type scan struct {
	from         int64
	xids, floors []int64
}

func (c *cursor) scan() scan {
	s := scan{from: c.floor}
	for _, in := range c.inserters {
		if in.xid == 0 {
			s.from = min(s.from, in.floor)
		} else {
			s.xids, s.floors = append(s.xids, in.xid), append(s.floors, in.floor)
		}
	}
	return s
}

// isContradicted reports whether a read has found a row at or below its start. Each floor is the seq of a row that was read
// before, so the sequence may have gone back, and there may be lower rows.
func (s scan) isContradicted(rows []*row, ended []int64) bool {
	for i, xid := range s.xids {
		if slices.Contains(ended, xid) {
			s.from = min(s.from, s.floors[i])
		}
	}
	return s.from > math.MinInt64 && len(rows) > 0 && rows[0].seq <= s.from
}

// advance raises the floor, given the current inserters. The returned scan must be the next one.
func (c *cursor) advance(current map[string]inserter) scan {
	from := c.floor
	for id, in := range c.inserters {
		if _, remains := current[id]; !remains {
			from = min(from, in.floor)
		}
	}
	for id, in := range current {
		in.floor = c.floor
		if known, ok := c.inserters[id]; ok {
			in.floor = min(in.floor, known.floor)
		} else if in.isPrepared {
			in.floor = from
		}
		current[id] = in
	}
	c.floor, c.inserters = c.drawn, current
	s := c.scan()
	s.from = min(s.from, from)
	return s
}

// observe takes the result of a read: its rows, and the transactions of its scan that had ended.
func (c *cursor) observe(rows []*row, ended []int64) {
	maps.DeleteFunc(c.inserters, func(_ string, in inserter) bool { return slices.Contains(ended, in.xid) })
	if len(rows) > 0 {
		c.floor, c.drawn = min(c.floor, rows[0].seq), rows[len(rows)-1].seq
	}
}

// read reads the outbox and moves the cursor. After an error, the cursor must be replaced.
func (c *cursor) read(ctx context.Context, db *database, want selection) (outboxState, error) {
	s := c.scan()
	if !c.isBlind && c.drawn > max(c.floor, 0)+cursorStep {
		switch current, err := db.readInserters(ctx); {
		case sqlState(err) == "42501": // insufficient privilege
			c.isBlind = true
			db.p.Logger().Warn("the relay will slow down while any transaction stays open; let its role read pg_locks, and restart it", "error", err)
		case err != nil:
			return outboxState{}, err
		default:
			s = c.advance(current)
		}
	}
	start, planned := time.Now(), s
	isSweep := !start.Before(c.nextSweep)
	if isSweep {
		s.from = math.MinInt64
	}
	state, err := db.readOutbox(ctx, s, c.relayRow, want)
	if isSweep { // sweeps get 1% of the time
		c.nextSweep = time.Now().Add(min(max(100*time.Since(start), time.Second), time.Minute))
	}

	// Unless rows are numbered in order, a new one can be below any floor, so the cursor has to stay at the start.
	mayMove := state.order == orderKept
	mustReturn := !mayMove && c.drawn > math.MinInt64
	if err == nil && (mustReturn || planned.isContradicted(state.rows, state.ended)) {
		*c = newCursor()
		return c.read(ctx, db, want)
	}
	if mayMove {
		c.observe(state.rows, state.ended)
	}
	c.relayRow = state.relayRow
	return state, err
}

// readInserters returns the current inserters, without floors. pg_locks has only the low 32 bits of transaction IDs, and also
// those of subtransactions, which are higher than their parent's.
func (db *database) readInserters(ctx context.Context) (map[string]inserter, error) {
	current := map[string]inserter{}
	var b pgx.Batch
	requirePrimary(&b)
	outbox := db.schema.sql(`"persistence".outbox`)
	b.Queue(`SELECT virtualtransaction, bool_or(pid IS NULL),
			coalesce(min(recent + (transactionid::text::bigint - recent)::bit(32)::integer) FILTER (WHERE locktype = 'transactionid' AND mode = 'ExclusiveLock'), 0)
		FROM pg_catalog.pg_locks, txid_snapshot_xmax(txid_current_snapshot()) recent WHERE granted GROUP BY virtualtransaction
		HAVING bool_or(mode = 'RowExclusiveLock' AND relation = (SELECT $1::text::regclass)
			AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database()))`,
		outbox).Query(func(rows pgx.Rows) error {
		var id string
		var in inserter
		_, err := pgx.ForEachRow(rows, []any{&id, &in.isPrepared, &in.xid}, func() error {
			current[id] = in
			return nil
		})
		return err
	})
	err := db.send(ctx, &b)
	return current, err
}
