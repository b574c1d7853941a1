package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
)

const (
	defaultTimeout = 30 * time.Second

	// The pause before a retry doubles from minRetryPause to maxRetryPause.
	minRetryPause = 5 * time.Millisecond
	maxRetryPause = time.Second

	// warningInterval is the least time between two warnings of a member about outages, or about conflicts.
	warningInterval = time.Minute
)

// warnings spaces the warnings that the ownerships of one member repeat. The zero value is ready for concurrent use.
type warnings struct{ outage, conflict warning }

type warning struct {
	mu       sync.Mutex
	loggedAt time.Time
}

// shouldLog returns true at most once in each warningInterval.
func (w *warning) shouldLog() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if time.Since(w.loggedAt) < warningInterval {
		return false
	}

	w.loggedAt = time.Now()
	return true
}

// database gives one ownership access to PostgreSQL, and reports its health. It is not safe for concurrent use.
type database struct {
	pool    *pgxpool.Pool
	schema  Schema
	timeout time.Duration
	p       *persistence.Partition

	prepareAgain     bool // the next call of withConn first discards the prepared statements of its connection
	mayReadSequences bool // the relay's role may read pg_sequence

	health persistence.ExternalHealth
	pause  time.Duration // the last pause before a retry; 0 after a success

	warnings *warnings
}

func newDatabase(pool *pgxpool.Pool, schema Schema, timeout time.Duration, p *persistence.Partition, w *warnings) *database {
	db := &database{pool: pool, schema: schema, timeout: cmp.Or(timeout, defaultTimeout), p: p, warnings: w}
	sealed.Open(p).ReportExternal(db.health)
	return db
}

// validateDatabase checks the fields that Sink and Relay share. owner is the name of their type.
func validateDatabase(owner string, pool *pgxpool.Pool, schema Schema, timeout time.Duration) error {
	switch {
	case pool == nil:
		return fmt.Errorf("postgres: %s.Pool is required; create one with pgxpool.New", owner)
	case timeout != 0 && (timeout < 10*time.Millisecond || timeout > 24*time.Hour):
		return fmt.Errorf("postgres: %s.Timeout is %v; use 10ms to 24h, or 0 for %v", owner, timeout, defaultTimeout)
	}
	return schema.validate()
}

// withConn calls f with a connection, and rolls back any transaction that f leaves open. The timeout applies first to the wait for
// the connection, and then to f.
func (db *database) withConn(ctx context.Context, f func(context.Context, *pgx.Conn) error) error {
	err := db.withConnFrom(ctx, db.pool, f)
	if !errors.Is(err, errNotPrepared) {
		return err
	}

	// discardStatements has failed, perhaps because AfterConnect works only once for each connection. A new connection has no
	// outdated statements either, and a temporary pool is the only way to be sure of getting one.
	config := db.pool.Config()
	config.MinConns = 0
	config.MinIdleConns = 0
	pool, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		return err
	}
	defer func() { go pool.Close() }() // Close can wait for a server that does not answer
	return db.withConnFrom(ctx, pool, f)
}

var errNotPrepared = errors.New("cannot prepare a connection's statements again")

func (db *database) withConnFrom(ctx context.Context, pool *pgxpool.Pool, f func(context.Context, *pgx.Conn) error) error {
	acquireCtx, cancel := context.WithTimeout(ctx, db.timeout)
	conn, err := pool.Acquire(acquireCtx)
	cancel()
	if err != nil {
		if errors.Is(err, context.DeadlineExceeded) && pool.Stat().IdleConns() > 0 {
			pool.Reset() // an idle connection has not answered its ping, and each of the others would cost another timeout
		}
		return badDataAsFatal(fmt.Errorf("getting a connection from the pool: %w", err))
	}
	defer conn.Release() // discards a connection that is closed, busy or in a transaction

	ctx, cancel = context.WithTimeout(ctx, db.timeout)
	defer cancel()
	if db.prepareAgain {
		db.prepareAgain = false
		err = db.discardStatements(ctx, conn.Conn())
	}
	if err == nil {
		err = f(ctx, conn.Conn())
	}
	if err != nil && ctx.Err() != nil {
		err = classifiedError{fmt.Errorf("%w of %v: %w", errTimeout, db.timeout, err), outage}
	}

	switch {
	case err != nil && classify(err) == outage:
		_ = conn.Conn().Close(ctx) // the connection may lead to a former primary, so the pool must not reuse it
	case conn.Conn().PgConn().TxStatus() != txIdle:
		_, _ = conn.Exec(ctx, "ROLLBACK") // if this fails, Release discards the connection
	}
	return err
}

// discardStatements deallocates a connection's prepared statements, and lets the pool's AfterConnect restore the named ones.
func (db *database) discardStatements(ctx context.Context, conn *pgx.Conn) error {
	err := conn.DeallocateAll(ctx)
	if afterConnect := db.pool.Config().AfterConnect; err == nil && afterConnect != nil {
		err = afterConnect(ctx, conn)
	}
	if err != nil {
		_ = conn.Close(ctx)
		return errNotPrepared
	}
	return nil
}

// send runs a batch in one round trip and one transaction, so a frozen process holds no locks.
func (db *database) send(ctx context.Context, b *pgx.Batch) error {
	return db.withConn(ctx, func(ctx context.Context, conn *pgx.Conn) error { return sendOn(ctx, conn, b) })
}

// readCommitted keeps the library's own transactions from failing, or aborting others, under a stricter default. It applies
// only to the current transaction. Unlike SET TRANSACTION, it causes no warning without BEGIN.
const readCommitted = `SET transaction_isolation = 'read committed'`

// sendOn is like send, on a connection that is outside a transaction.
func sendOn(ctx context.Context, conn *pgx.Conn, b *pgx.Batch) error {
	queries := append([]*pgx.QueuedQuery{{SQL: readCommitted}}, b.QueuedQueries...)
	return conn.SendBatch(ctx, &pgx.Batch{QueuedQueries: queries}).Close()
}

// cancelAfterRelease returns a context that ends half a second after the release of the partition has begun, so that a lock or a database
// that hangs does not delay a rebalance. The next owner repeats what is cut short.
func (db *database) cancelAfterRelease(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		select {
		case <-db.p.Revoked():
			time.AfterFunc(500*time.Millisecond, cancel)
		case <-ctx.Done(): // the work has ended first, so there is nothing to cancel
		}
	}()
	return ctx, cancel
}

// retry calls try until it succeeds, fails permanently, or the release of the partition begins.
func (db *database) retry(try func() error) error {
	for {
		err := try()
		if err == nil {
			return nil
		}
		if err = db.backOff(err); err != nil {
			return err
		}
	}
}

// errHeld marks an error as a hold instead of an outage: the database responds, but lacks rows that the relay has published.
var errHeld = errors.New("publishing is on hold")

// backOff reports a failed attempt and pauses before the next. It returns an error if there must be none.
func (db *database) backOff(err error) error {
	class := classify(err)
	switch {
	case db.isReleased():
		return persistence.ErrRevoked
	case class == fatal || class == badData:
		return fmt.Errorf("postgres: %w", withPoolerAdvice(err))
	}

	// errRejected has the class conflict too, but only deadlocks and serialization failures are counted.
	if class == conflict && sqlState(err) != "" {
		db.countConflict(err)
	}

	// A few conflicts are normal. They count as an outage once so many have come in a row that the pause is at its limit.
	db.pause = min(max(2*db.pause, minRetryPause), maxRetryPause)
	if class == outage || db.pause == maxRetryPause {
		db.reportOutage(err)
	}

	select {
	case <-db.p.Revoked():
		return persistence.ErrRevoked
	case <-time.After(db.pause):
		return nil
	}
}

// reportOutage shows an outage or hold in the partition's health, and logs it at intervals.
func (db *database) reportOutage(err error) {
	db.health.Err = fmt.Errorf("postgres: %w", err)
	db.health.Held = errors.Is(err, errHeld)
	sealed.Open(db.p).ReportExternal(db.health)

	if !db.warnings.outage.shouldLog() {
		return
	}
	switch _, isAtLimit := errors.AsType[limitError](err); {
	case isAtLimit:
		db.p.Logger().Warn("the DeadLetterLimit is reached; retrying the event", "error", err)
	case errors.Is(err, persistence.ErrTransient):
		db.p.Logger().Warn("Sink.Apply has returned a transient error; retrying", "error", err)
	default:
		db.p.Logger().Warn("waiting for the database; retrying", "error", err)
	}
}

func withPoolerAdvice(err error) error {
	if isPoolerError(err) {
		return fmt.Errorf("%w; behind PgBouncer, enable max_prepared_statements, "+
			"or add default_query_exec_mode=exec to the connection string", err)
	}
	return err
}

// succeeded ends an outage or hold.
func (db *database) succeeded() {
	db.pause = 0
	if db.health.Err == nil {
		return
	}

	if errors.Is(db.health.Err, persistence.ErrTransient) {
		db.p.Logger().Info("the transient error of Sink.Apply has ended")
	} else {
		db.p.Logger().Info("the database is usable again")
	}

	db.health.Err = nil
	db.health.Held = false
	sealed.Open(db.p).ReportExternal(db.health)
}

// setOldest reports the time of the oldest waiting record, which is zero if there is none.
func (db *database) setOldest(t time.Time) {
	if !t.Equal(db.health.Oldest) {
		db.health.Oldest = t
		sealed.Open(db.p).ReportExternal(db.health)
	}
}

// countRejected reports one more dead letter, or row that was set aside.
func (db *database) countRejected() {
	db.health.Rejected++
	sealed.Open(db.p).ReportExternal(db.health)
}

func (db *database) countConflict(err error) {
	db.health.Conflicts++
	sealed.Open(db.p).ReportExternal(db.health)

	if db.warnings.conflict.shouldLog() {
		db.p.Logger().Warn("retrying after a conflict with another transaction; "+
			"to avoid deadlocks, write shared rows in the order of their keys",
			"conflicts", db.health.Conflicts, "error", err)
	}
}

func (db *database) isReleased() bool {
	select {
	case <-db.p.Revoked():
		return true
	default:
		return false
	}
}
