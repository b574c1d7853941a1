package postgres

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/state/extension"
)

// fence holds one ownership's rows of the positions table, one for each input. A claim has three steps:
//
//  1. load reads each row's token.
//  2. The takeover commits to Kafka, which fails if a later owner has taken the partition over.
//  3. claim replaces the tokens if they are unchanged.
//
// A later owner's claim either precedes step 1, and step 2 fails, or follows it, and makes step 3 fail or overwrites its result.
// So tokens follow Kafka's order of ownership. They are random, because a counter would repeat after a restore.
//
// Each transaction first moves the positions, on the condition that they and the tokens are as expected. The position makes
// events count once even if a restore has revived an old token.
type fence struct {
	db          *database
	sink, group string

	token        string               // identifies this ownership
	loadedTokens []string             // the tokens that load has read; nil once claim has replaced them
	positions    []extension.Position // the stored positions, the primary input first
	proposed     []extension.Position // the positions of the last transaction, which may have committed
}

// thisRow selects the row of one input. fence.queue provides its parameters.
const thisRow = ` WHERE sink = $1 AND topic = $2 AND partition = $3`

// queue adds a statement whose first three parameters identify an input's row.
func (f *fence) queue(b *pgx.Batch, topic, statement string, args ...any) *pgx.QueuedQuery {
	return b.Queue(f.db.schema.sql(statement), append([]any{f.sink, topic, f.db.p.ID()}, args...)...)
}

// indexOf returns the index of an event's input in f.positions.
func (f *fence) indexOf(event *kgo.Record) int {
	return slices.IndexFunc(f.positions, func(at extension.Position) bool { return at.Topic == event.Topic })
}

// insertPosition creates an input's row at the offset $4, unless it exists. If another row shows that the topic once had too
// few partitions to include this one, it was added after the sink began, and starts at offset 0.
const insertPosition = `INSERT INTO "persistence".positions
		(sink, topic, partition, topic_id, consumer_group, topic_partitions, next_offset)
	SELECT $1::text, $2::text, $3::integer, $5::text, $6::text, $7::integer,
		CASE WHEN EXISTS (SELECT FROM "persistence".positions WHERE sink = $1 AND topic = $2 AND topic_partitions <= $3)
			THEN 0 ELSE $4::bigint END
	WHERE NOT EXISTS (SELECT FROM "persistence".positions` + thisRow + `) ON CONFLICT DO NOTHING`

const selectPosition = `SELECT token, next_offset, leader_epoch, topic_id, consumer_group FROM "persistence".positions` + thisRow

// load reads the tokens and positions. It creates the row of an input that the group has not consumed. That happens before
// the group's first commit, so any other missing row was lost. partitions is the inputs' partition count.
func (f *fence) load(ctx context.Context, group []extension.Position, partitions int32) error {
	f.token = rand.Text()
	f.positions = slices.Clone(group)
	f.loadedTokens = make([]string, len(group))

	var b pgx.Batch
	for i, g := range group {
		isUnconsumed := g.Initial || g.Offset == 0
		if isUnconsumed {
			f.queue(&b, g.Topic, insertPosition, g.Offset, g.TopicID, f.group, partitions)
		}

		f.queue(&b, g.Topic, selectPosition).QueryRow(func(r pgx.Row) error {
			var storedGroup string
			err := r.Scan(&f.loadedTokens[i], &f.positions[i].Offset, &f.positions[i].LeaderEpoch, &f.positions[i].TopicID, &storedGroup)
			switch {
			case errors.Is(err, pgx.ErrNoRows):
				return f.noPositionError(g, partitions)
			case err == nil && storedGroup != f.group:
				return f.otherGroupError(storedGroup)
			}
			return err
		})
	}

	return f.db.withConn(ctx, func(ctx context.Context, conn *pgx.Conn) error {
		if err := f.db.schema.checkVersion(ctx, conn); err != nil {
			return err
		}
		return sendOn(ctx, conn, &b)
	})
}

func (f *fence) noPositionError(g extension.Position, partitions int32) error {
	table := f.db.schema.sql(`"persistence".positions`)
	return permanentError("%w: the group is at offset %d of partition %d of %s, but sink %q has no position there. "+
		"The sink was renamed, this is a different database, the database predates the sink or this partition, "+
		"or another program has used the group. "+
		"For each partition, insert the first offset that has not been applied. If your tables contain all earlier events, run: "+
		"INSERT INTO %s (sink, topic, partition, consumer_group, topic_partitions, next_offset) VALUES (%s, %s, %d, %s, %d, %d)",
		ErrMismatch, g.Offset, f.db.p.ID(), g.Topic, f.sink,
		table, quoteLiteral(f.sink), quoteLiteral(g.Topic), f.db.p.ID(), quoteLiteral(f.group), partitions, g.Offset)
}

func (f *fence) otherGroupError(storedGroup string) error {
	table := f.db.schema.sql(`"persistence".positions`)
	return permanentError("%w: sink %q belongs to the consumer group %q, and this member is in %q. "+
		"Give each sink its own Name. If the group was renamed, stop its old members and run: "+
		"UPDATE %s SET consumer_group = %s WHERE sink = %s",
		ErrMismatch, f.sink, storedGroup, f.group, table, quoteLiteral(f.group), quoteLiteral(f.sink))
}

// claim sets the tokens and reads the positions. It waits for any transaction on the rows, so a repeated call also resolves an
// unknown outcome. It asks for a new takeover if the rows have another owner, or positions that this one cannot continue from.
func (f *fence) claim(ctx context.Context) error {
	stored, err := f.replaceTokens(ctx)
	if errors.Is(err, pgx.ErrNoRows) {
		return retakeError("another owner has claimed the partition in the database, or the database was restored")
	}
	if err != nil {
		return err
	}

	// Until the first claim, the previous owner may have moved the positions on. After it, only this owner's last transaction
	// can have done so.
	isFirstClaim := f.loadedTokens != nil
	for i, s := range stored {
		wentBack := s.Offset < f.positions[i].Offset
		wentTooFar := !isFirstClaim && s.Offset > f.proposed[i].Offset
		if wentBack || wentTooFar {
			return retakeError("the database's position in %s has moved from %d to %d", s.Topic, f.positions[i].Offset, s.Offset)
		}
	}

	if isFirstClaim {
		f.proposed = stored
	}
	f.positions = stored
	f.loadedTokens = nil
	return nil
}

// replaceTokens sets the token of each row, and returns the stored positions. The error is pgx.ErrNoRows if a row is missing or
// has an unexpected token. If a row stays locked for a second, it fails, but ends the session with the lock for the next attempt.
func (f *fence) replaceTokens(ctx context.Context) ([]extension.Position, error) {
	// The row may have the new token $4 already, from an earlier claim, or from an attempt whose reply was lost.
	const setToken = `UPDATE "persistence".positions SET token = $4, topic_id = coalesce(nullif($6, ''), topic_id)` + thisRow + `
		AND token IN ($4, $5) RETURNING next_offset, leader_epoch`

	stored := sealed.Open(f.db.p).Positions()
	var b pgx.Batch
	b.Queue(`SELECT set_config('lock_timeout', '1s', true)`)
	for i, at := range stored {
		f.queue(&b, at.Topic, setToken, f.token, f.previousToken(i), at.TopicID).
			QueryRow(func(r pgx.Row) error { return r.Scan(&stored[i].Offset, &stored[i].LeaderEpoch) })
	}

	err := f.db.withConn(ctx, func(ctx context.Context, conn *pgx.Conn) error {
		err := sendOn(ctx, conn, &b)
		if sqlState(err) == lockNotAvailable {
			err = fmt.Errorf("another transaction has locked the sink's position: %w", err)
			if evictErr := f.terminateLockHolder(ctx, conn); evictErr != nil {
				err = fmt.Errorf("%w; waiting for its timeout, because its session cannot be ended: %v", err, evictErr)
			}
		}
		return err
	})
	return stored, err
}

func (f *fence) previousToken(input int) string {
	if f.loadedTokens == nil {
		return f.token
	}
	return f.loadedTokens[input]
}

// terminateLockHolder ends the session whose transaction has locked a row that claim may take. It belongs to a frozen owner, or to a connection
// that this member has lost. A commit that is waiting for a synchronous standby is left alone.
func (f *fence) terminateLockHolder(ctx context.Context, conn *pgx.Conn) error {
	// A row's xmax is the ID of the transaction that is changing it.
	const endSession = `SELECT pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity WHERE wait_event IS DISTINCT FROM 'SyncRep'
		AND backend_xid = (SELECT xmax FROM "persistence".positions` + thisRow + ` AND token IN ($4, $5))`

	var b pgx.Batch
	for i, at := range f.positions {
		f.queue(&b, at.Topic, endSession, f.token, f.previousToken(i))
	}
	return sendOn(ctx, conn, &b)
}

// errRejected means that a token or position is not as expected. claim finds out why.
var errRejected = classifiedError{errors.New("the database has rejected the sink's token or position"), conflict}

func expectOneRow(tag pgconn.CommandTag) error {
	if tag.RowsAffected() != 1 {
		return errRejected
	}
	return nil
}

// verify fails if the rows have changed. It writes nothing.
func (f *fence) verify(ctx context.Context) error {
	const selectUnchanged = `SELECT FROM "persistence".positions` + thisRow + ` AND token = $4 AND next_offset = $5`

	var b pgx.Batch
	for _, at := range f.positions {
		f.queue(&b, at.Topic, selectUnchanged, f.token, at.Offset).Exec(expectOneRow)
	}
	return f.db.send(ctx, &b)
}

// commit moves the positions and runs body in one transaction. After an error that may hide a commit, call claim before the next.
// Only a transaction for Apply has the connection's default isolation level.
func (f *fence) commit(ctx context.Context, to []extension.Position, forApply bool, body func(context.Context, *Tx) error) error {
	f.proposed = to
	err := f.db.withConn(ctx, func(ctx context.Context, conn *pgx.Conn) error {
		id, err := f.begin(ctx, conn, to, forApply)
		if err != nil {
			return badDataAsFatal(err)
		}

		tx := &Tx{conn: conn, fence: f}
		err = body(ctx, tx)
		if err == nil {
			err = tx.flush(ctx)
		}
		tx.conn = nil // any later use of tx panics

		if err != nil {
			return rollBack(ctx, conn, id, err)
		}
		return commitIfSameTransaction(ctx, conn, id)
	})
	if err != nil {
		return err
	}

	f.positions = to
	return nil
}

// begin starts a transaction and moves the positions, in one round trip. It returns the transaction's ID.
func (f *fence) begin(ctx context.Context, conn *pgx.Conn, to []extension.Position, forApply bool) (id string, err error) {
	var b pgx.Batch
	b.Queue(`BEGIN`)
	if !forApply {
		b.Queue(readCommitted)
	}

	// The timeout lets the server end the transaction of a frozen member.
	//
	// Under serializable isolation, a scan of the small table of positions would make the transactions of all partitions conflict.
	// So enable_seqscan is saved in persistence.seqscan, and then turned off. CASE ensures that order.
	b.Queue(`SELECT set_config('idle_in_transaction_session_timeout', $1, true),
		CASE WHEN set_config('persistence.seqscan', current_setting('enable_seqscan'), true) = 'on'
			THEN set_config('enable_seqscan', 'off', true) END`,
		strconv.FormatInt(f.db.timeout.Milliseconds(), 10))

	const move = `UPDATE "persistence".positions SET next_offset = $6, leader_epoch = $7` + thisRow + ` AND token = $4 AND next_offset = $5`
	for i, at := range f.positions {
		f.queue(&b, at.Topic, move, f.token, at.Offset, to[i].Offset, to[i].LeaderEpoch).Exec(expectOneRow)
	}

	// The application's statements run with its own value of enable_seqscan.
	b.Queue(`SELECT set_config('enable_seqscan', current_setting('persistence.seqscan'), true), pg_current_xact_id()::text`).
		QueryRow(func(r pgx.Row) error { return r.Scan(nil, &id) })

	err = conn.SendBatch(ctx, &b).Close()
	return id, err
}

// rollBack ends the connection's transaction. It returns cause, unless Apply has committed the one with the given ID.
func rollBack(ctx context.Context, conn *pgx.Conn, id string, cause error) error {
	tag, err := conn.Exec(ctx, `ROLLBACK; SELECT WHERE pg_xact_status(`+quoteLiteral(id)+`) = 'committed'`)
	wasCommitted := err == nil && tag.RowsAffected() == 1
	if wasCommitted && !strings.Contains(cause.Error(), endedTransaction) { // cause may report the misuse already
		return misuse(endedTransaction, cause)
	}
	return cause
}

// commitIfSameTransaction commits the connection's transaction if it has the given ID. It has another if Apply has ended the sink's transaction
// and begun its own. That one has not moved the positions, so it must not commit.
func commitIfSameTransaction(ctx context.Context, conn *pgx.Conn, id string) error {
	// The division by zero is deliberate. The check and COMMIT share one round trip, so only an error on the server can stop the
	// COMMIT, and plain SQL has no statement that raises one. The divisor is 1 if the IDs are equal. Otherwise it is 0, the
	// statement fails, and the server skips the rest of the batch.
	const failUnlessSame = `SELECT 1 / (pg_current_xact_id()::text = $1)::integer = 1`

	var b pgx.Batch
	isSame := false
	b.Queue(failUnlessSame, id).QueryRow(func(r pgx.Row) error { return r.Scan(&isSame) })
	b.Queue(`COMMIT`) // a deferred constraint fails here
	err := conn.SendBatch(ctx, &b).Close()

	// A deferred trigger can divide by zero too, but only after the check has set isSame.
	if !isSame && sqlState(err) == divisionByZero {
		return misuse(endedTransaction, nil)
	}
	return err
}

// badDataAsFatal keeps a failure of the library's own statements from being blamed on an event.
func badDataAsFatal(err error) error {
	if classify(err) == badData {
		return classifiedError{err, fatal}
	}
	return err
}
