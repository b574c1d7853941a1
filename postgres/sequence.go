package postgres

import "github.com/jackc/pgx/v5"

// sequenceOrder says whether the sequence of the outbox's column seq numbers rows in the order of their insertion.
type sequenceOrder int

const (
	orderUnknown sequenceOrder = iota // the role may not read pg_sequence
	orderKept
	orderBroken // each session caches its own range of numbers, or the sequence descends
)

// querySequenceOrder adds a statement that sets order. Each read of the outbox has it, because the sequence can be altered at any time.
func (db *database) querySequenceOrder(b *pgx.Batch, order *sequenceOrder) {
	if !db.mayReadSequences {
		return
	}

	// The row type has the table's name, which then needs no second layer of quoting.
	query := db.schema.sql(`SELECT EXISTS (SELECT FROM pg_catalog.pg_sequence WHERE (seqcache > 1 OR seqincrement < 0)
		AND seqrelid = (SELECT pg_get_serial_sequence(pg_typeof(NULL::"persistence".outbox)::text, 'seq')::regclass))`)
	b.Queue(query).QueryRow(func(r pgx.Row) error {
		var isBroken bool
		if err := r.Scan(&isBroken); err != nil {
			return err
		}

		*order = orderKept
		if isBroken {
			*order = orderBroken
		}
		return nil
	})
}
