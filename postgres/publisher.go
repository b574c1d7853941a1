package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
)

// publisher is the relay during one ownership. Kafka's fence excludes other publishers.
//
// Kafka numbers the batches, and the database follows:
//
//	recover the receipts, each of which lists the rows of one published batch
//	until the ownership ends, read the database's batch number together with the waiting rows:
//	  the two sides do not fit:  stop with ErrMismatch (mismatch.go)
//	  the database is behind:    delete the rows of the later receipts, and read again (catchup.go)
//	  no rows are waiting:       pause
//	  otherwise:                 commit the rows and their receipt in one Kafka transaction,
//	                             then delete them and raise the database's number in one statement
//
// So rows are published only if they were read together with the number of Kafka's last batch, which proves that all
// published rows had been deleted. The exception is a readAhead, which leaves out the rows of that batch by their IDs.
//
// Only the goroutine of the partition's handler writes the fields. The goroutine of readDuring reads some of them meanwhile.
type publisher struct {
	*Relay                        // the settings
	p      *persistence.Partition // partition 0 of the input, whose owner publishes
	db     *database
	group  string // "group/input/topic ID"; the topic ID tells clusters apart

	// recover loads these from the snapshot topic, and publish adds each batch that Kafka has committed.
	series     series   // ties the receipts to one outbox; the zero value until the snapshot topic has one
	receipts   receipts // by batch number; a receipt has the IDs of its rows only until they are deleted
	firstBatch int64    // the oldest batch from which on no receipt is missing
	lastBatch  int64    // the newest batch that Kafka has, or 0

	// These determine the next read of the outbox.
	cursor         cursor     // where the read starts, so that it skips the deleted rows
	ahead          *readAhead // its result, if it was made during the last commit; otherwise nil
	fullBatchRows  int        // number of rows in the last batch if it reached a limit, or else 0
	loweredMaxRows int        // replaces defaultRelayBatch after Kafka has refused a receipt; 0 until then

	orderLoggedAt time.Time // when reportBrokenOrder last logged
}

// recover waits for the database, and then loads the receipts from the snapshot topic. A receipt lists the
// rows that one Kafka transaction has published. recover also loads the series, which ties the receipts to one
// outbox.
func (o *publisher) recover(ctx context.Context) error {
	lastDeleted, err := o.inspectDatabase(ctx)
	if err != nil {
		return err
	}
	o.db.succeeded()
	if !o.db.mayReadSequences {
		o.p.Logger().Warn("the relay cannot check that the outbox's sequence keeps rows in order, and will slow down while any " +
			"transaction stays open; let its role read pg_sequence, and restart the relay")
	}

	add := func(s persistence.Snapshot) (err error) {
		if string(s.Key) != seriesKey {
			return o.receipts.add(s.Key, s.Value, lastDeleted)
		}
		o.series, err = parseSeries(s.Value)
		return err
	}
	reset := func() {
		o.series = series{}
		o.receipts = receipts{}
	}
	_, err = o.p.Recover(ctx, add, reset)
	if errors.Is(err, persistence.ErrStateless) {
		return fmt.Errorf("postgres: a Relay needs a SnapshotTopic for its receipts: %w", err)
	}

	o.firstBatch, o.lastBatch = o.receipts.latestContiguousRange()
	return err
}

// inspectDatabase waits for the database, checks the version of its tables, and sets db.mayReadSequences. It returns the last
// batch whose rows are deleted.
func (o *publisher) inspectDatabase(ctx context.Context) (lastDeleted int64, err error) {
	inspect := func(ctx context.Context, conn *pgx.Conn) error {
		if err := o.Schema.checkVersion(ctx, conn); err != nil {
			return err
		}

		var b pgx.Batch
		b.Queue(o.Schema.sql(`SELECT coalesce(max(batch), 0) FROM "persistence".relay`)).
			QueryRow(func(r pgx.Row) error { return r.Scan(&lastDeleted) })
		b.Queue(`SELECT has_table_privilege('pg_catalog.pg_sequence', 'SELECT')`).
			QueryRow(func(r pgx.Row) error { return r.Scan(&o.db.mayReadSequences) })
		return sendOn(ctx, conn, &b)
	}

	err = o.db.retry(func() error { return o.db.withConn(ctx, inspect) })
	return lastDeleted, err
}

// serve publishes batch after batch. It returns the error that ends the ownership.
func (o *publisher) serve(ctx context.Context) error {
	var pause time.Duration
	for {
		if err := pollAndDiscard(ctx, o.p, pause); err != nil {
			return err
		}

		var state outboxState
		err := o.db.retry(func() (err error) {
			state, err = o.readAndCatchUp(ctx)
			return err
		})
		if err != nil {
			return err
		}
		o.db.succeeded()
		if state.order == orderBroken {
			o.reportBrokenOrder()
		}

		pause, err = o.publishWaiting(ctx, state)
		if err != nil {
			return err
		}
	}
}

// readAndCatchUp reads the outbox, and then deletes any published rows that it still has. The result is from before that deletion.
func (o *publisher) readAndCatchUp(ctx context.Context) (outboxState, error) {
	state, err := o.read(ctx)
	if err != nil {
		return state, err
	}

	var oldest time.Time
	if len(state.rows) > 0 {
		oldest = time.Now().Add(-state.waited)
	}
	o.db.setOldest(oldest)

	if err := o.checkAgreement(ctx, state); err != nil {
		return state, classifiedError{err, fatal}
	}
	return state, o.catchUp(ctx, state.deletedBatch)
}

// publishWaiting publishes the rows of a read if that is safe, and returns the pause before the next read.
func (o *publisher) publishWaiting(ctx context.Context, state outboxState) (time.Duration, error) {
	if state.deletedBatch < o.lastBatch {
		// The read preceded the deletion of published rows, so it may include them.
		return 0, nil
	}
	if len(state.rows) == 0 {
		return cmp.Or(o.PollInterval, defaultPollInterval), nil
	}

	o.fullBatchRows = 0
	if state.isFull {
		o.fullBatchRows = len(state.rows)
	}
	if err := o.publish(ctx, state.rows, state.isFull); err != nil {
		return 0, err
	}

	if state.isFull {
		return 0, nil
	}
	return o.receipts.pauseAfter(o.lastBatch, o.retention()), nil
}

// read reads the outbox. On first use it ties Kafka and the database together: the snapshot topic stores the outbox's ID in a new
// series of receipts, and then the database stores the publisher's name, which includes the ID of that series.
func (o *publisher) read(ctx context.Context) (outboxState, error) {
	ahead := o.ahead
	o.ahead = nil
	if ahead.isFresh() {
		o.cursor = ahead.cursor
		return ahead.state, nil
	}

	for {
		state, err := o.cursor.read(ctx, o.db, o.selection(nil))
		if err != nil || state.deletedBatch != o.lastBatch {
			// A restore or failover may have set the sequence back, so that new rows are below the cursor.
			o.cursor = newCursor()
		}
		if err != nil {
			return state, err
		}

		isUnclaimed := state.publisher == "" && state.id == o.series.outbox
		switch {
		case o.series == series{}:
			err = o.beginSeries(ctx, state)
		case isUnclaimed && o.series.isFirst:
			err = o.db.setPublisher(ctx, o.name(), state.id)
		default:
			return state, nil
		}
		if err != nil {
			return state, err
		}
	}
}

func (o *publisher) beginSeries(ctx context.Context, state outboxState) error {
	o.series = series{
		outbox:  cmp.Or(state.id, randomID()), // the outbox has no ID if the relay's row is missing
		id:      randomID(),
		isFirst: state.id.Valid && state.publisher == "",
	}
	if err := o.writeSeries(ctx); err != nil {
		return classifiedError{err, fatal}
	}
	return nil
}

// selection returns the limits of the next batch, which leaves out the rows with the given IDs.
func (o *publisher) selection(except []pgtype.UUID) selection {
	s := selection{
		maxRows:  cmp.Or(o.MaxBatch, o.loweredMaxRows, defaultRelayBatch),
		maxBytes: cmp.Or(o.MaxBytes, defaultRelayBytes),
		except:   except,
	}

	// The database computes the size of maxRows rows, even if few of them fit into maxBytes. So a backlog of large rows gets
	// a lower limit.
	if o.fullBatchRows > 0 {
		s.maxRows = min(s.maxRows, max(2*o.fullBatchRows, 1000))
	}
	return s
}

func (o *publisher) retention() time.Duration { return cmp.Or(o.Retention, defaultRetention) }

// name is what the database calls this publisher.
func (o *publisher) name() string { return o.group + "/" + o.series.id.String() }

func (o *publisher) writeSeries(ctx context.Context) error {
	snapshot := persistence.NewSnapshot(nil, []byte(seriesKey), o.series.encode())
	return o.apply(ctx, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot}})
}

// publish commits rows and their receipt in one transaction, and then tries to delete them. During a backlog it also reads ahead.
func (o *publisher) publish(ctx context.Context, rows []*row, hasBacklog bool) error {
	next := newReceipt(rows, time.Now())
	firstKept := o.receipts.firstNeeded(o.firstBatch, next.published.Add(-o.retention()))
	batch := o.nextBatch(rows, next, firstKept)

	var ahead *readAhead
	var err error
	if hasBacklog {
		ahead = o.readDuring(ctx, next.ids, func() { err = o.apply(ctx, batch) })
	} else {
		err = o.apply(ctx, batch)
	}
	if err != nil {
		return o.handleFailedCommit(ctx, rows, err)
	}

	for o.firstBatch < firstKept {
		delete(o.receipts, o.firstBatch)
		o.firstBatch++
	}
	o.lastBatch++
	o.receipts[o.lastBatch] = next

	o.deleteLastBatch(ctx, rows, ahead)
	return nil
}

// nextBatch returns the content of the next Kafka transaction: the rows, their receipt, and tombstones for the receipts
// before firstKept.
func (o *publisher) nextBatch(rows []*row, next receipt, firstKept int64) persistence.Batch {
	outputs := make([]*kgo.Record, len(rows))
	for i, r := range rows {
		outputs[i] = &r.record
	}

	snapshots := []persistence.Snapshot{persistence.NewSnapshot(nil, receiptKey(o.lastBatch+1), next.encode())}
	for expired := o.firstBatch; expired < firstKept; expired++ {
		snapshots = append(snapshots, persistence.NewSnapshot(nil, receiptKey(expired), nil))
	}
	return persistence.Batch{Outputs: outputs, Snapshots: snapshots}
}

// deleteLastBatch tries once to delete the rows that Kafka has just committed. If that succeeds, ahead becomes the result of
// the next read. It may be nil.
func (o *publisher) deleteLastBatch(ctx context.Context, rows []*row, ahead *readAhead) {
	ids := o.receipts[o.lastBatch].ids
	from, to := rows[0].seq, rows[len(rows)-1].seq
	relayCTID, err := o.db.deleteInRange(ctx, o.name(), o.lastBatch, ids, from, to, o.cursor.relayCTID)
	o.cursor.relayCTID = relayCTID
	if err != nil {
		// If the rows remain, the next read finds the database behind, and catchUp deletes them.
		return
	}
	o.receipts.markDeleted(o.lastBatch)

	if ahead != nil {
		// That read preceded the deletion, which has changed the relay's row.
		ahead.state.deletedBatch = o.lastBatch
		ahead.cursor.relayCTID = relayCTID
	}
	o.ahead = ahead
}

// apply commits a batch. If the outcome is unknown, it asks for a takeover, whose recovery shows whether it has committed.
// It also does so while the member is not in the group, because returning that error would end Run.
func (o *publisher) apply(ctx context.Context, b persistence.Batch) error {
	err := o.p.Apply(ctx, b)
	if errors.Is(err, persistence.ErrUnknownOutcome) || errors.Is(err, persistence.ErrNotJoined) {
		return errdefs.RetakePartition(err)
	}
	return err
}

// readAhead is a read of the outbox that has left out the batch that Kafka was committing. Once that batch is deleted, it equals
// a read after the deletion, except that it lacks the transactions that have committed since. Those cannot precede its rows.
type readAhead struct {
	state  outboxState
	cursor cursor // a copy of the publisher's cursor, which this read has moved
	began  time.Time
}

// maxAheadAge limits the age of rows that were read ahead, because an operator may change rows while Kafka is unavailable.
const maxAheadAge = time.Second

// isFresh reports whether the rows may still be published. a may be nil.
func (a *readAhead) isFresh() bool { return a != nil && time.Since(a.began) < maxAheadAge }

// readDuring calls commit, and meanwhile reads the rows other than those that it publishes. commit must use neither the database
// nor the cursor. The result is nil if the read has found no rows or any problem, which the next ordinary read then handles.
func (o *publisher) readDuring(ctx context.Context, publishing []pgtype.UUID, commit func()) *readAhead {
	// The result may be discarded, so the read moves a copy of the cursor.
	a := &readAhead{cursor: o.cursor, began: time.Now()}
	a.cursor.inserters = maps.Clone(a.cursor.inserters)

	done := make(chan error, 1)
	go func() {
		var err error
		a.state, err = a.cursor.read(ctx, o.db, o.selection(publishing))
		done <- err
	}()
	commit()
	err := <-done

	isAsExpected := err == nil && a.state.deletedBatch == o.lastBatch && a.state.publisher == o.name()
	if !isAsExpected {
		// A restore or failover may have set the sequence back, so the cursor starts over. It keeps relayCTID for the deletion
		// that follows the commit.
		relayCTID := o.cursor.relayCTID
		o.cursor = newCursor()
		o.cursor.relayCTID = relayCTID
		return nil
	}

	o.cursor.locksDenied = a.cursor.locksDenied // or a discarded read would ask and warn again
	if len(a.state.rows) == 0 {
		return nil
	}
	return a
}

// handleFailedCommit takes the error of a commit of rows, such as Kafka's refusal of a record. It returns nil if the relay can go on.
// If it publishes only a part of the batch, the other rows stay in the outbox for the next read.
func (o *publisher) handleFailedCommit(ctx context.Context, rows []*row, err error) error {
	if refused, ok := errors.AsType[*persistence.RefusedError](err); ok {
		isReceipt := func(r persistence.RefusedRecord) bool { return r.Output < 0 }
		if !slices.ContainsFunc(refused.Records, isReceipt) {
			return o.handleRefusedRows(ctx, rows, refused.Records)
		}

		// A receipt grows with its rows, so it may have exceeded a size limit. Only the default batch size is lowered.
		if o.MaxBatch == 0 && len(rows) > smallRelayBatch {
			o.loweredMaxRows = smallRelayBatch
			return o.publish(ctx, rows[:smallRelayBatch], false)
		}
	}

	if lacksTopicOfRow(err, rows) {
		return fmt.Errorf("postgres: %w. Create the topic, or set the error column of its rows in %s",
			err, o.Schema.sql(`"persistence".outbox`))
	}
	return err
}

// lacksTopicOfRow reports whether a commit has failed because the topic of a row is missing, and not that of the receipts.
func lacksTopicOfRow(err error, rows []*row) bool {
	var refused interface{ UnwritableTopic() string }
	if !errors.Is(err, kerr.UnknownTopicOrPartition) || !errors.As(err, &refused) {
		return false
	}
	return slices.ContainsFunc(rows, func(r *row) bool { return r.record.Topic == refused.UnwritableTopic() })
}

// handleRefusedRows sets the refused rows aside. Without SetAside it publishes the rows before them, and stops the relay once
// a refused row is the first of its batch. A dead letter that is too large is shortened instead of causing that stop.
func (o *publisher) handleRefusedRows(ctx context.Context, rows []*row, refused []persistence.RefusedRecord) error {
	if o.SetAside {
		return o.setRowsAside(ctx, rows, refused)
	}

	first := refused[0]
	bad := rows[first.Output]
	if isDeadLetterID(bad.id) && isTooLarge(first.Err) {
		isShorter := shortenDeadLetter(&bad.record)
		if isShorter {
			o.p.Logger().Warn("a dead letter is too large, so it only refers to its event", "id", bad.id.String(), "output", first.Topic)
			return o.publish(ctx, rows[:first.Output+1], false)
		}
	}

	if first.Output > 0 {
		return o.publish(ctx, rows[:first.Output], false)
	}
	return fmt.Errorf("postgres: cannot publish row %v: %w. Correct the row or the topic, or set the row aside: "+
		"UPDATE %s SET error = 'refused' WHERE id = '%v'",
		bad.id, &persistence.RefusedError{Records: refused[:1]}, o.Schema.sql(`"persistence".outbox`), bad.id)
}

func isTooLarge(err error) bool {
	return errors.Is(err, persistence.ErrRecordTooLarge) || errors.Is(err, kerr.MessageTooLarge) || errors.Is(err, kerr.RecordListTooLarge)
}

// setRowsAside sets the error column of the refused rows, so that later reads skip them.
func (o *publisher) setRowsAside(ctx context.Context, rows []*row, refused []persistence.RefusedRecord) error {
	setError := o.Schema.sql(`UPDATE "persistence".outbox SET error = $2 WHERE id = $1`)
	err := o.db.retry(func() error {
		var b pgx.Batch
		b.Queue(useIndexes)
		for _, r := range refused {
			b.Queue(setError, rows[r.Output].id, strings.ToValidUTF8(r.Err.Error(), "?"))
		}
		return o.db.send(ctx, &b)
	})
	if err != nil {
		return err
	}

	for _, r := range refused {
		o.db.countRejected()
		o.p.Logger().Error("set an outbox row aside because it cannot be published",
			"id", rows[r.Output].id.String(), "output", r.Topic, "error", r.Err)
	}
	return nil
}

// reportBrokenOrder logs the remedy, at most once a minute. The relay goes on, because waiting would not renumber the rows.
func (o *publisher) reportBrokenOrder() {
	if time.Since(o.orderLoggedAt) < time.Minute {
		return
	}

	o.orderLoggedAt = time.Now()
	o.p.Logger().Error("the outbox has a cached or descending sequence, so rows can be published out of order",
		"remedy", o.Schema.sql(`ALTER TABLE "persistence".outbox ALTER seq SET CACHE 1 SET INCREMENT 1`))
}
