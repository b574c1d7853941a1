package postgres

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
)

type errorClass int

const (
	outage   errorClass = iota // retry after a pause; a transaction may have committed
	conflict                   // retry with a smaller batch
	badData                    // the transaction has failed because of an event
	fatal                      // stop
)

// classifiedError overrides the class of the error that it wraps.
type classifiedError struct {
	error
	class errorClass
}

func (e classifiedError) Unwrap() error { return e.error }

func permanentError(format string, args ...any) error {
	return classifiedError{fmt.Errorf(format, args...), fatal}
}

// retakeError formats an error that ends the ownership, but not Run.
func retakeError(format string, args ...any) error {
	return classifiedError{errdefs.RetakePartition(fmt.Errorf(format, args...)), fatal}
}

func classify(err error) errorClass {
	if e, ok := errors.AsType[classifiedError](err); ok {
		return e.class
	}
	e, ok := errors.AsType[*pgconn.PgError](err)
	if !ok {
		return outage
	}
	return classifyServerError(e)
}

// mayDependOnEvent reports whether a batch has failed permanently in a way that one of its events may have caused.
func mayDependOnEvent(err error) bool {
	switch classify(err) {
	case badData:
		return true
	case fatal:
		// Apply may run a faulty statement only for some events. The library's own errors and a pooler's do not count.
		_, isOwn := errors.AsType[classifiedError](err)
		return !isOwn && !isPoolerError(err)
	}
	return false
}

var errTimeout = errors.New("not finished within the Timeout")

// isTimeout reports whether Timeout, a deadline of Sink.Apply, statement_timeout or transaction_timeout has ended a transaction.
func isTimeout(err error) bool {
	if errors.Is(err, errTimeout) || isPastDeadline(err) {
		return true
	}
	return classify(err) == outage && (sqlState(err) == queryCanceled || sqlState(err) == transactionTimeout)
}

// isPastDeadline reports whether pgx has ended or refused a call because of its context's deadline.
func isPastDeadline(err error) bool {
	return pgconn.Timeout(err) && errors.Is(err, context.DeadlineExceeded)
}

// isPoolerError reports whether a prepared statement exists already or is missing, as happens if a pooler switches sessions.
func isPoolerError(err error) bool {
	return sqlState(err) == duplicatePreparedStatement || sqlState(err) == unknownPreparedStatement
}

// These are SQLSTATE codes.
const (
	serializationFailure       = "40001"
	lockNotAvailable           = "55P03"
	deadlockDetected           = "40P01"
	divisionByZero             = "22012"
	insufficientPrivilege      = "42501"
	unknownPreparedStatement   = "26000"
	duplicatePreparedStatement = "42P05"
	transactionTimeout         = "25P04"
	queryCanceled              = "57014"
)

// sqlState returns the SQLSTATE in err, or "".
func sqlState(err error) string {
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		return e.Code
	}
	return ""
}

// These are the values of [pgconn.PgConn.TxStatus].
const (
	txIdle   = 'I' // outside a transaction
	txOpen   = 'T' // in a transaction
	txFailed = 'E' // in a transaction in which a statement has failed
)

// connState is the state in which Sink.Apply has left its connection.
type connState struct {
	closed      bool
	busy        bool // the results of a query are still open
	txStatus    byte // txIdle, txOpen or txFailed
	batchFailed bool // a statement of the last batch has failed, which txStatus does not show while the connection is busy
}

// applyOutcome returns the outcome of a call of Sink.Apply that has returned err: nil if its transaction can commit, and
// otherwise an error for classify.
func applyOutcome(err error, conn connState) error {
	_, hasPanicked := errors.AsType[panicError](err)

	// The status of a closed or busy connection may be outdated.
	hasEndedTransaction := conn.txStatus == txIdle && !conn.closed && !conn.busy
	isTransactionIntact := conn.txStatus == txOpen && !conn.batchFailed

	switch {
	case isTransient(err) && conn.txStatus != txIdle && !conn.busy:
		return classifiedError{err, outage}
	case sqlState(err) != "" && !hasEndedTransaction:
		return err // the server's error decides the class
	case conn.closed && isUnencodableBatch(err):
		return classifiedError{err, badData}
	case conn.closed:
		return classifiedError{errors.Join(errors.New("the connection was closed"), err), outage}
	case conn.busy && hasPanicked && isTransactionIntact:
		// After a panic in an encoder or in a batch's callback, Apply has no way to close the query.
		return classifiedError{err, badData}
	case conn.busy:
		return misuse("has left a query open; close all Rows and BatchResults", err)
	case hasEndedTransaction:
		return misuse(endedTransaction, err)
	case conn.txStatus == txFailed:
		return misuse("has not returned the error of a failed statement; return it, and wrap it only with %w", err)
	case err != nil:
		return classifiedError{err, badData}
	}
	return nil
}

// isTransient reports whether an error of Sink.Apply shows an outage, even if the transaction's connection is intact.
func isTransient(err error) bool {
	_, cannotConnect := errors.AsType[*pgconn.ConnectError](err) // Apply may read through another connection
	isUnreachable := cannotConnect && sqlState(err) == ""
	return errors.Is(err, persistence.ErrTransient) || isUnreachable || isPastDeadline(err)
}

// isUnencodableBatch reports whether pgx could not encode a batch's arguments. It then closes the connection, and only the
// error's text tells that from an outage.
func isUnencodableBatch(err error) bool {
	if err == nil {
		return false
	}
	text := err.Error()
	return strings.Contains(text, "error preprocessing batch (build)") || strings.Contains(text, "write failed: too many parameter")
}

// panicError is a panic of the application's code.
type panicError struct{ error }

func (e panicError) Unwrap() error { return e.error }

// recoverInto turns a panic into a panicError. It must be deferred directly.
func recoverInto(err *error) {
	v := recover()
	if v == nil {
		return
	}

	cause, ok := v.(error)
	if !ok {
		cause = fmt.Errorf("%v", v)
	}
	*err = panicError{fmt.Errorf("panic: %w\n%s", cause, debug.Stack())}
}

const endedTransaction = "has ended the transaction, so its events may be partly applied; never run COMMIT or ROLLBACK"

// misuse returns a fatal error that says which rule Sink.Apply has broken. err may be nil.
func misuse(problem string, err error) error {
	return classifiedError{errors.Join(errors.New("Sink.Apply "+problem), err), fatal}
}
