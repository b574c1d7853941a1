package postgres

import (
	"errors"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/kafkafence/persistence"
)

// failure is a class of errors with one remedy.
type failure int

const (
	outage   failure = iota // retry after a pause; a transaction may have committed
	conflict                // retry with a smaller batch
	badData                 // the transaction has failed because of an event
	fatal                   // stop
)

// classifiedError overrides the class of the error that it wraps.
type classifiedError struct {
	error
	class failure
}

func (e classifiedError) Unwrap() error { return e.error }

// permanent formats an error that no retry can resolve.
func permanent(format string, args ...any) error {
	return classifiedError{fmt.Errorf(format, args...), fatal}
}

// retake formats an error that ends the ownership, but not Run.
func retake(format string, args ...any) error {
	return classifiedError{persistence.RetakePartition(fmt.Errorf(format, args...)), fatal}
}

// classify returns the class of an error from the database or its connection. A server error that is not known to be transient
// or caused by data is fatal, so that it never turns valid events into dead letters.
func classify(err error) failure {
	if e, ok := errors.AsType[classifiedError](err); ok {
		return e.class
	}
	e, ok := errors.AsType[*pgconn.PgError](err)
	if !ok {
		return outage
	}
	switch {
	case e.Code == "40001", e.Code == deadlockDetected: // the first is a serialization failure
		return conflict
	case e.Code == "25006", e.Code == "25P03", e.Code == "25P04": // a standby, and two timeouts of transactions
		return outage
	case e.Code == "0A000" && e.Routine == "RevalidateCachedQuery": // ALTER TABLE has outdated a prepared statement
		return outage
	case e.Code == "0A000" && e.Routine == "GetSerializableTransactionSnapshot": // a standby with a serializable default
		return outage
	case e.Code == "23514" && e.Routine == "ExecFindPartition": // the table that is missing is a partition
		return fatal
	case e.Code == "57014" && e.Routine == "CopyGetData": // the client could not provide a row
		return badData
	case e.Routine == "exec_stmt_raise" && e.Code >= "I" && e.Code < "XX": // the application's own code
		return badData
	case e.Code == "2200H": // an exhausted sequence would fail every event
		return fatal
	case e.Code == "08P01" && e.Routine != "": // a malformed statement; PgBouncer uses this code for outages, and names no routine
		return fatal
	}
	switch e.Code[:min(len(e.Code), 2)] {
	case "08", "40", "53", "57", "58":
		return outage
	case "55": // also an object that is not in the required state, which needs an operator
		if e.Code == lockNotAvailable || e.SeverityUnlocalized == "FATAL" {
			return outage
		}
	case "21", "22", "23", "44", "54", "P0":
		return badData
	}
	return fatal
}

// mayDependOnEvent reports whether a batch has failed permanently in a way that one of its events may have caused.
func mayDependOnEvent(err error) bool {
	_, isOwn := errors.AsType[classifiedError](err)
	return classify(err) == badData || classify(err) == fatal && !isOwn && !isPoolerError(err)
}

var errTimeout = errors.New("not finished within the Timeout")

// isTimeout reports whether Timeout, statement_timeout or transaction_timeout has ended a transaction.
func isTimeout(err error) bool {
	return errors.Is(err, errTimeout) || classify(err) == outage && (sqlState(err) == "57014" || sqlState(err) == "25P04")
}

// isPoolerError reports whether a prepared statement exists already or is missing, as happens if a pooler switches sessions.
func isPoolerError(err error) bool { return sqlState(err) == "42P05" || sqlState(err) == "26000" }

const (
	lockNotAvailable = "55P03"
	deadlockDetected = "40P01"
	divisionByZero   = "22012"
)

// sqlState returns the SQLSTATE in err, or "".
func sqlState(err error) string {
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		return e.Code
	}
	return ""
}

// connState is the state in which Sink.Apply has left its connection.
type connState struct {
	closed, busy bool
	txStatus     byte // 'T' in a transaction, 'E' in a failed one, 'I' outside
}

// judgeApply returns the outcome of a call of Sink.Apply that has returned err: nil if its transaction can commit, and
// otherwise an error for classify.
func judgeApply(err error, conn connState) error {
	switch {
	case errors.Is(err, persistence.ErrTransient) && conn.txStatus != 'I' && !conn.busy:
		return classifiedError{err, outage}
	case sqlState(err) != "" && (conn.closed || conn.txStatus != 'I' || conn.busy):
		return err
	case conn.closed && err != nil && strings.Contains(err.Error(), "error preprocessing batch (build)"):
		return classifiedError{err, badData} // pgx closes the connection if it cannot encode an argument of a batch
	case conn.closed:
		return classifiedError{errors.Join(errors.New("the connection was closed"), err), outage}
	case conn.busy:
		return misuse("has left a query open; close all Rows and BatchResults", err)
	case conn.txStatus == 'I':
		return misuse(endedTransaction, err)
	case conn.txStatus == 'E':
		return misuse("has not returned the error of a failed statement; return it, and wrap it only with %w", err)
	case err != nil:
		return classifiedError{err, badData}
	}
	return nil
}

const endedTransaction = "has ended the transaction, so its events may be partly applied; never run COMMIT or ROLLBACK"

func misuse(problem string, err error) error {
	return classifiedError{errors.Join(errors.New("Sink.Apply "+problem), err), fatal}
}
