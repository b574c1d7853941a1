package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/state/extension"
)

// idleCheck is how often a sink without events looks for a database that has gone back.
const idleCheck = 2 * time.Second

// writer is the sink during one ownership of a partition:
//
//	claim the partition in the database, and drop the pending events that it has already
//	poll events, and write them in batches, each in one transaction with its positions:
//	  success:                           let the group's offsets follow, and grow the batches
//	  one of several events may be bad:  halve the batch
//	  a single event is bad:             commit its dead letter, or stop
//	  an outage or a conflict:           pause, and start over with the claim
//	  any other failure:                 stop
type writer struct {
	*Sink
	runCtx context.Context // the argument of Sink.Run
	p      *persistence.Partition
	db     *database
	fence  *fence

	pending   []*kgo.Record // polled, and not known to be in the database
	batchSize batchSize

	lastRejected       rejectedEvent // the last bad event; DeadLetterLimit counts it once, even if its dead letter needs several attempts
	deadLetterLimitErr error         // why lastRejected must not become a dead letter, or nil

	hasFailed              bool // an attempt has failed since the last progress
	onlyLargeBatchTimedOut bool // the only failure since the last progress is the timeout of a batch that can shrink
}

// rejectedEvent identifies a bad event without its record, which would keep the whole fetched batch in memory.
type rejectedEvent struct {
	topic    string
	offset   int64
	hasValue bool
}

// serve is the handler. It has one remedy for a rejection, an outage and an unknown outcome: claim the partition again, and
// continue from the position that the claim has read.
func (w *writer) serve(ctx context.Context, _ *persistence.Partition) error {
	if slices.ContainsFunc(w.fence.positions, func(at extension.Position) bool { return at.Topic == w.DeadLetters }) {
		return fmt.Errorf("postgres: Sink.DeadLetters is %s, which is an input; use another topic", w.DeadLetters)
	}

	ctx, cancel := w.db.cancelAfterRelease(ctx)
	defer cancel()
	return w.db.retry(func() error { return w.claimAndWrite(ctx) })
}

func (w *writer) claimAndWrite(ctx context.Context) error {
	if err := w.fence.claim(ctx); err != nil {
		return err
	}

	// The last batch may have committed although its attempt has failed.
	if err := w.dropApplied(min(len(w.pending), w.batchSize.maxSize)); err != nil {
		return err
	}

	// While events are pending, only a successful write ends an outage. But one timeout of a large batch is not an outage.
	if len(w.pending) == 0 || w.onlyLargeBatchTimedOut {
		w.db.succeeded()
	}

	for {
		var err error
		if len(w.pending) == 0 || w.db.isReleased() {
			err = w.poll(ctx) // after a release, this returns the error that ends the ownership
		} else {
			err = w.writeNext(ctx)
		}
		if err != nil {
			return err
		}
	}
}

// writeNext tries to write one batch of the pending events. It adapts the batch size to the outcome, and
// passes a single bad event to reject. A nil result does not mean that the batch was written: after a failure
// that one of the events may have caused, the next call tries a smaller batch.
func (w *writer) writeNext(ctx context.Context) error {
	w.db.setOldest(w.pending[0].Timestamp)
	batch := w.pending[:min(len(w.pending), w.batchSize.size)]

	start := time.Now()
	err := w.write(ctx, batch)
	if len(batch) == 1 && mayDependOnEvent(err) {
		// Before blaming the event, rule out a statement that was prepared before ALTER TABLE changed a type.
		w.db.prepareAgain = true
		err = w.write(ctx, batch)
	}
	took := time.Since(start)
	w.onlyLargeBatchTimedOut = !w.hasFailed && len(batch) > 1 && isTimeout(err)

	switch {
	case err == nil && w.deadLetterLimitErr != nil:
		return retakeError("the event at the DeadLetterLimit has succeeded, so the count starts again")
	case err == nil:
		w.batchSize.succeeded(time.Now(), len(batch), took)
		for _, e := range batch {
			if countsAsSuccess(e, w.lastRejected) {
				_ = sealed.Open(w.p).ReportOutcome(e.Topic, nil) // a success cannot exceed the DeadLetterLimit
			}
		}
	case len(batch) > 1 && mayDependOnEvent(err):
		// The next calls try smaller batches, until the bad event is alone.
		w.batchSize.failed(time.Now(), len(batch), took, err)
		return nil
	case classify(err) == badData:
		if err := w.reject(ctx, batch[0], err); err != nil {
			return err
		}
	default:
		w.batchSize.failed(time.Now(), len(batch), took, err) // a smaller batch is less likely to deadlock or time out
		w.hasFailed = true
		return batchError(batch, err)
	}

	w.hasFailed = false
	w.db.succeeded()
	return w.dropApplied(len(batch))
}

func batchError(batch []*kgo.Record, err error) error {
	if len(batch) > 1 && isTimeout(err) {
		err = fmt.Errorf("%w; if the batch is too large to finish within the timeout, lower Sink.MaxBatch", err)
	}
	if mayDependOnEvent(err) {
		err = fmt.Errorf("%w; this is not treated as a bad event, because the schema, a permission or the SQL may be at fault; "+
			"fix the cause or, if the event is at fault, detect it in Apply and return an error of your own", err)
	}

	first := batch[0]
	return fmt.Errorf("applying offset %d of partition %d of %s, in a batch of %d: %w",
		first.Offset, first.Partition, first.Topic, len(batch), err)
}

// countsAsSuccess reports whether an applied record is evidence against a general failure. A tombstone says nothing about
// events with values, because a table that refuses every row still allows deletes.
func countsAsSuccess(r *kgo.Record, lastRejected rejectedEvent) bool {
	if r.Value != nil {
		return true
	}
	valuesFail := lastRejected.topic == r.Topic && lastRejected.hasValue
	return !valuesFail && !isWatermark(r)
}

// dropApplied removes the events that the database has from the first n pending ones, and lets the group's offsets pass them.
// They need not come first, because the previous owner may have merged the inputs in another order.
func (w *writer) dropApplied(n int) error {
	// Going backward moves the remaining events to the end of pending[:n], in order and next to the later ones.
	lastApplied := make([]*kgo.Record, len(w.fence.positions)) // for each input
	start := n
	for _, e := range slices.Backward(w.pending[:n]) {
		input := w.fence.indexOf(e)
		isApplied := e.Offset < w.fence.positions[input].Offset
		if isApplied {
			lastApplied[input] = cmp.Or(lastApplied[input], e)
		} else {
			start--
			w.pending[start] = e
		}
	}
	w.pending = w.pending[start:]

	for _, e := range lastApplied {
		if e == nil {
			continue
		}
		if err := w.p.Advance(e); err != nil {
			return classifiedError{err, fatal}
		}
	}
	return nil
}

// poll waits for events. If none come, it stores the positions after any transaction markers, or else checks the stored ones.
func (w *writer) poll(ctx context.Context) (err error) {
	w.db.setOldest(time.Time{})
	pollCtx, cancel := context.WithTimeout(ctx, idleCheck)
	defer cancel()

	w.pending, err = w.p.Poll(pollCtx)
	if err == nil {
		// The previous owner may have applied some of the events between load and claim.
		return w.dropApplied(len(w.pending))
	}

	isIdle := errors.Is(err, context.DeadlineExceeded)
	var dbErr error
	if to := w.positionsAfter(nil); !slices.Equal(to, w.fence.positions) {
		// Otherwise retention could delete a marker at the stored position, which would look like a lost event.
		dbErr = badDataAsFatal(w.fence.commit(ctx, to, false, func(context.Context, *Tx) error { return nil }))
	} else if isIdle {
		dbErr = w.fence.verify(ctx)
	}

	switch {
	case isIdle:
		return dbErr
	case errors.Is(err, persistence.ErrInput) && errors.Is(err, kerr.UnknownTopicID): // a module never follows a new topic ID
		return permanentError("%w: %w; once the topic exists, run the sink again to see how to continue", ErrMismatch, err)
	case errors.Is(err, persistence.ErrInput):
		return retakeError("%v", err) // the takeover compares the stored position with the log
	}
	return classifiedError{err, fatal}
}

// positionsAfter returns the positions after a batch. Those of inputs that are not in the batch pass any transaction markers.
func (w *writer) positionsAfter(batch []*kgo.Record) []extension.Position {
	to := slices.Clone(w.fence.positions)
	for i, at := range sealed.Open(w.p).Positions() {
		if at.Offset > to[i].Offset {
			to[i] = at
		}
	}

	for _, e := range batch {
		at := &to[w.fence.indexOf(e)]
		at.Offset = e.Offset + 1
		at.LeaderEpoch = e.LeaderEpoch
	}
	return to
}

// write calls Apply for a batch, in one transaction with the positions after it.
func (w *writer) write(ctx context.Context, batch []*kgo.Record) error {
	return w.fence.commit(ctx, w.positionsAfter(batch), true, func(ctx context.Context, tx *Tx) error {
		events := slices.DeleteFunc(slices.Clone(batch), isWatermark) // a copy, which Apply may reorder
		tx.events = batch
		if len(events) == 0 {
			return nil
		}

		err := w.callApply(ctx, tx, events)
		conn := tx.conn.PgConn()
		state := connState{
			closed:      conn.IsClosed(),
			busy:        conn.IsBusy(),
			txStatus:    conn.TxStatus(),
			batchFailed: tx.batchErrors.hasFailed(),
		}
		return cmp.Or(tx.err, applyOutcome(err, state), tx.badOutput)
	})
}

// isWatermark reports whether a record of a flow's link or rekeyed topic only announces a time.
func isWatermark(r *kgo.Record) bool {
	if r.Key != nil || r.Value != nil {
		return false
	}
	return slices.ContainsFunc(r.Headers, func(h kgo.RecordHeader) bool { return h.Key == "flow.watermark" })
}

// callApply calls Apply, reports if that is overdue, and turns a panic into an error.
func (w *writer) callApply(ctx context.Context, tx *Tx, events []*kgo.Record) (err error) {
	defer recoverInto(&err)
	stopWatching := w.watchApply(ctx)
	defer stopWatching()

	return w.Apply(ctx, tx, events)
}

// overdueError is the report of a call of Apply that ignores its context.
type overdueError struct{ error }

// HandlerBlocked keeps HandlerTimeout running; see ReportExternal in the root package.
func (overdueError) HandlerBlocked() {}

// watchApply reports a call that outlasts the deadline of ctx by a second. The caller must not use w.db until stop returns.
func (w *writer) watchApply(ctx context.Context) (stop func()) {
	deadline, _ := ctx.Deadline()
	reported := make(chan struct{})
	timer := time.AfterFunc(time.Until(deadline)+time.Second, func() {
		defer close(reported)
		w.db.health.Err = overdueError{fmt.Errorf("postgres: Sink.Apply has not returned within the Timeout of %v; "+
			"pass its context to every call that can block", w.db.timeout)}
		sealed.Open(w.p).ReportExternal(w.db.health)
		w.p.Logger().Warn("waiting for Sink.Apply", "error", w.db.health.Err)
	})

	return func() {
		if !timer.Stop() {
			<-reported
		}
	}
}

// limitError marks the failure of an event at the DeadLetterLimit, for which the database is not to blame.
type limitError struct{ error }

func (e limitError) Unwrap() error { return e.error }

// reject stops at a bad event, or commits its dead letter.
func (w *writer) reject(ctx context.Context, event *kgo.Record, cause error) error {
	if w.DeadLetters == "" {
		return permanentError("cannot apply offset %d of partition %d of %s (key %.64q); "+
			"correct Sink.Apply or the tables, or set Sink.DeadLetters: %w",
			event.Offset, event.Partition, event.Topic, event.Key, cause)
	}

	// The stop or the release may have caused the failure, so the next owner tries the event again.
	if w.runCtx.Err() != nil || w.db.isReleased() {
		<-w.p.Revoked()
		return persistence.ErrRevoked
	}

	rejected := rejectedEvent{topic: event.Topic, offset: event.Offset, hasValue: event.Value != nil}
	if rejected != w.lastRejected {
		w.lastRejected = rejected
		w.deadLetterLimitErr = sealed.Open(w.p).ReportOutcome(event.Topic, cause)
	}
	if w.deadLetterLimitErr != nil {
		// The event is retried as in an outage. If Run ended instead, each restart would divert more events.
		err := fmt.Errorf("cannot apply offset %d of partition %d of %s: %w", event.Offset, event.Partition, event.Topic, w.deadLetterLimitErr)
		return classifiedError{limitError{err}, outage}
	}

	err := w.fence.commit(ctx, w.positionsAfter([]*kgo.Record{event}), false, func(_ context.Context, tx *Tx) error {
		tx.enqueue(event, deadLetterIndex, deadLetter(w.DeadLetters, event, cause))
		return nil
	})
	if err == nil {
		w.db.countRejected()
		w.p.Logger().Warn("added a dead letter to the outbox", "input", event.Topic, "offset", event.Offset, "error", cause)
	}
	return err
}
