package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// publisher is the relay during one ownership.
//
// Kafka numbers the batches, and the database follows. Rows are published only if they were read together with the number of
// Kafka's last batch, which proves that all published rows had been deleted, or by a readAhead. Kafka's fence excludes other publishers.
type publisher struct {
	*Relay
	p     *persistence.Partition
	db    *database
	group string // identifies the group and its cluster

	series      series // the zero value until the snapshot topic has one
	receipts    receipts
	first, last int64 // see receipts.span
	cursor      cursor
	ahead       *readAhead // the result of the next read; may be nil
	fitting     int        // the rows of the last batch if it was full, or else 0
	lowered     int        // replaces defaultRelayBatch unless it is 0

	orderLoggedAt time.Time // see reportBrokenOrder
}

// recover reads the series and its receipts.
func (o *publisher) recover(ctx context.Context) error {
	var deleted int64
	err := o.db.retry(func() error {
		return o.db.use(ctx, func(ctx context.Context, conn *pgx.Conn) error {
			if err := o.Schema.check(ctx, conn); err != nil {
				return err
			}
			var b pgx.Batch
			b.Queue(o.Schema.sql(`SELECT coalesce(max(batch), 0) FROM "persistence".relay`)).QueryRow(func(r pgx.Row) error { return r.Scan(&deleted) })
			b.Queue(`SELECT has_table_privilege('pg_catalog.pg_sequence', 'SELECT')`).
				QueryRow(func(r pgx.Row) error { return r.Scan(&o.db.mayReadSequences) })
			return sendOn(ctx, conn, &b)
		})
	})
	if err != nil {
		return err
	}
	o.db.succeeded()
	if !o.db.mayReadSequences {
		o.p.Logger().Warn("the relay cannot check that the outbox's sequence keeps rows in order, and will slow down while any " +
			"transaction stays open; let its role read pg_sequence, and restart it")
	}

	_, err = o.p.Recover(ctx, func(s persistence.Snapshot) (err error) {
		if string(s.Key) != seriesKey {
			return o.receipts.add(s.Key, s.Value, deleted)
		}
		o.series, err = parseSeries(s.Value)
		return err
	}, func() { o.series, o.receipts = series{}, receipts{} })
	if errors.Is(err, persistence.ErrStateless) {
		return fmt.Errorf("postgres: a Relay needs a SnapshotTopic for its receipts: %w", err)
	}
	o.first, o.last = o.receipts.span()
	return err
}

func (o *publisher) serve(ctx context.Context) error {
	for pause := time.Duration(0); ; {
		if err := idle(ctx, o.p, pause); err != nil {
			return err
		}
		var state outboxState
		err := o.db.retry(func() (err error) {
			if state, err = o.read(ctx); err != nil {
				return err
			}
			if len(state.rows) == 0 {
				o.db.setOldest(time.Time{})
			} else {
				o.db.setOldest(time.Now().Add(-state.waited))
			}
			if err := o.check(ctx, state); err != nil {
				return classifiedError{err, fatal}
			}
			return o.catchUp(ctx, state.batch)
		})
		if err != nil {
			return err
		}
		o.db.succeeded()
		if state.order == orderBroken {
			o.reportBrokenOrder()
		}

		switch pause = 0; {
		case state.batch < o.last: // the rows were read before the published ones were deleted
		case len(state.rows) == 0:
			pause = cmp.Or(o.PollInterval, 20*time.Millisecond)
		default:
			if o.fitting = 0; state.isFull {
				o.fitting = len(state.rows)
			}
			if err := o.publish(ctx, state.rows, state.isFull); err != nil {
				return err
			}
			if !state.isFull {
				pause = o.receipts.pauseAfter(o.last, o.retention())
			}
		}
	}
}

// read reads the outbox. If the snapshot topic has no series, or the database no publisher, it first introduces them to each other.
func (o *publisher) read(ctx context.Context) (outboxState, error) {
	ahead := o.ahead
	if o.ahead = nil; ahead.isFresh() {
		o.cursor = ahead.cursor
		return ahead.state, nil
	}
	for {
		state, err := o.cursor.read(ctx, o.db, o.selection(nil))
		if err != nil || state.batch != o.last { // the sequence may have gone back
			o.cursor = newCursor()
		}
		switch {
		case err != nil:
		case o.series == series{}:
			o.series = series{outbox: cmp.Or(state.id, randomID()), id: randomID(), isFirst: state.id.Valid && state.publisher == ""}
			if err = o.writeSeries(ctx); err != nil {
				err = classifiedError{err, fatal}
			}
		case state.publisher == "" && state.id == o.series.outbox && o.series.isFirst:
			var b pgx.Batch
			b.Queue(o.Schema.sql(`UPDATE "persistence".relay SET publisher = $1 WHERE publisher = '' AND id = $2`), o.name(), state.id)
			err = o.db.send(ctx, &b)
		default:
			return state, nil
		}
		if err != nil {
			return state, err
		}
	}
}

// selection returns the limits of the next batch. The database measures as many rows as it may return, so a backlog of large
// rows gets a lower limit.
func (o *publisher) selection(except []pgtype.UUID) selection {
	s := selection{maxRows: cmp.Or(o.MaxBatch, o.lowered, defaultRelayBatch), maxBytes: cmp.Or(o.MaxBytes, 4<<20), except: except}
	if o.fitting > 0 {
		s.maxRows = min(s.maxRows, max(2*o.fitting, 1000))
	}
	return s
}

func (o *publisher) retention() time.Duration { return cmp.Or(o.Retention, time.Hour) }

// name is what the database calls this publisher.
func (o *publisher) name() string { return o.group + "/" + o.series.id.String() }

func (o *publisher) writeSeries(ctx context.Context) error {
	return o.apply(ctx, persistence.Batch{Snapshots: []persistence.Snapshot{persistence.NewSnapshot(nil, []byte(seriesKey), o.series.encode())}})
}

// check returns an error if this ownership cannot bring the database up to Kafka's last batch.
func (o *publisher) check(ctx context.Context, state outboxState) error {
	const risk = "To continue, and publish again any published rows that the outbox still has (at most one batch, unless the database was restored)"
	relay := o.Schema.sql(`"persistence".relay`)
	adopt := func(batch int64) string { // running it again has no effect
		return fmt.Sprintf("UPDATE %s SET id = '%v', publisher = %s, batch = %d, accept_lost = 0 WHERE publisher = %s AND batch = %d",
			relay, o.series.outbox, literal(o.name()), batch, literal(state.publisher), state.batch)
	}
	var problem string
	switch {
	case state.batch < 0:
		return fmt.Errorf("%w: the table %s is empty. %s: INSERT INTO %s (id, publisher, batch) VALUES ('%v', %s, %d)",
			ErrMismatch, relay, risk, relay, o.series.outbox, literal(o.name()), o.last)
	case state.id != o.series.outbox:
		problem = fmt.Sprintf("the snapshot topic has the receipts of another outbox, %v, and this one is %v. Give each schema and database its own group and topics. %s: %s",
			o.series.outbox, state.id, risk, adopt(o.last))
	case state.batch > o.last && state.publisher == o.name():
		o.series = series{outbox: state.id, id: idAfterLoss(randomID(), state.publisher, o.last)} // batch numbers will be used again
		fallthrough
	case state.batch > o.last && o.series.id == idAfterLoss(o.series.id, state.publisher, o.last):
		problem = fmt.Sprintf("the database is at batch %d, but Kafka's receipts end at %d. Kafka has lost records, or this is a mirror that lacks them. They cannot be published again. %s: %s",
			state.batch, o.last, risk, adopt(o.last))
	case !strings.HasSuffix(state.publisher, o.series.id.String()):
		problem = fmt.Sprintf("the outbox was published with other receipts, by %q, and this relay is %q (group/input/topic ID/receipts). They were deleted, or are in another topic. "+
			"If another relay is running, use its group and topics. %s: %s", state.publisher, o.name(), risk, adopt(o.first-1))
	case state.publisher != o.name():
		problem = fmt.Sprintf("the outbox is published by %q, and this relay is %q (group/input/topic ID/receipts). All relays of an outbox must be in one group. If the other is gone for good: %s",
			state.publisher, o.name(), adopt(state.batch))
	case state.batch+1 < o.first:
		problem = fmt.Sprintf("the database is at batch %d, but Kafka's receipts start at %d. It was restored from before Relay.Retention. To continue, and publish rows of the batches in between twice: %s",
			state.batch, o.first, adopt(o.first-1))
	default:
		return nil
	}
	// A stale owner may find the database ahead too. A fenced write tells it apart.
	return cmp.Or(o.writeSeries(ctx), fmt.Errorf("%w: %s", ErrMismatch, problem))
}

// catchUp deletes the rows of the batches after the given one.
func (o *publisher) catchUp(ctx context.Context, deleted int64) error {
	for batch := deleted + 1; batch <= o.last; batch++ {
		if batch > deleted+1 { // after a restore there may be many
			if err := idle(ctx, o.p, 0); err != nil {
				return classifiedError{err, fatal}
			}
		}
		r := o.receipts[batch]
		if r.ids == nil { // the recovery reads them again
			return retake("the database has gone back from batch %d to %d", o.last, deleted)
		}
		missing, accepted, err := o.db.deletePublished(ctx, o.name(), batch, r.ids)
		// The last batch cannot change during a hold, so an acceptance covers exactly one.
		if err == nil && len(missing) > 0 && accepted == o.last {
			o.p.Logger().Warn("accepting the loss of published outbox rows", "batch", batch, "rows", len(missing))
			if err = o.db.markLost(ctx, missing); err == nil {
				missing, _, err = o.db.deletePublished(ctx, o.name(), batch, r.ids)
			}
		}
		if err != nil {
			return err
		}
		if len(missing) > 0 {
			return o.holdError(batch, missing)
		}
		o.receipts[batch] = receipt{published: r.published}
	}
	return nil
}

func (o *publisher) holdError(batch int64, missing []pgtype.UUID) error {
	later, origins := 0, map[byte]int{}
	for _, id := range missing {
		origins[id.Bytes[6]]++
	}
	var deadLetters string
	for n := batch; n <= o.last; n++ {
		later += len(o.receipts[n].ids)
		if slices.ContainsFunc(o.receipts[n].ids, func(id pgtype.UUID) bool { return id.Bytes[6] == deadLetterMark }) {
			deadLetters = " These batches have dead letters: if a sink can apply such an event now, and it was also redriven, it counts twice."
		}
	}
	return fmt.Errorf("%w, because the database lacks %d rows of batch %d that were published, such as %s %v, and possibly %d rows of later batches. Sinks emitted %d of the former. "+
		"Those return when the sinks have caught up, unless the events now have other outputs.%s To accept the loss of all rows that have not returned: UPDATE %s SET accept_lost = %d",
		errHeld, len(missing), batch, idHeader, missing[0], later-len(o.receipts[batch].ids), origins[outputMark]+origins[deadLetterMark], deadLetters, o.Schema.sql(`"persistence".relay`), o.last)
}

// publish commits rows and their receipt in one transaction, and then tries to delete them. During a backlog it also reads ahead.
func (o *publisher) publish(ctx context.Context, rows []*row, hasBacklog bool) (err error) {
	b := persistence.Batch{Outputs: make([]*kgo.Record, 0, len(rows))}
	next := receipt{published: time.Now(), ids: make([]pgtype.UUID, 0, len(rows))}
	for _, r := range rows {
		b.Outputs, next.ids = append(b.Outputs, &r.record), append(next.ids, r.id)
	}
	b.Snapshots = append(b.Snapshots, persistence.NewSnapshot(nil, receiptKey(o.last+1), next.encode()))
	first := o.receipts.firstNeeded(o.first, next.published.Add(-o.retention()))
	for expired := o.first; expired < first; expired++ {
		b.Snapshots = append(b.Snapshots, persistence.NewSnapshot(nil, receiptKey(expired), nil))
	}
	var ahead *readAhead
	if hasBacklog {
		ahead = o.readDuring(ctx, next.ids, func() { err = o.apply(ctx, b) })
	} else {
		err = o.apply(ctx, b)
	}
	if refused, ok := errors.AsType[*persistence.RefusedError](err); ok && !slices.ContainsFunc(refused.Records, func(r persistence.RefusedRecord) bool { return r.Output < 0 }) {
		return o.handleRefused(ctx, rows, refused.Records)
	} else if ok && o.MaxBatch == 0 && len(rows) > smallRelayBatch { // the receipt may exceed a size limit
		o.lowered = smallRelayBatch
		return o.publish(ctx, rows[:smallRelayBatch], false)
	} else if errors.Is(err, kerr.UnknownTopicOrPartition) {
		return fmt.Errorf("postgres: %w. Create the topic, or set the error column of its rows in %s", err, o.Schema.sql(`"persistence".outbox`))
	} else if err != nil {
		return err
	}
	for ; o.first < first; o.first++ {
		delete(o.receipts, o.first)
	}
	o.last++
	o.cursor.relayRow, err = o.db.deleteInRange(ctx, o.name(), o.last, next.ids, rows[0].seq, rows[len(rows)-1].seq, o.cursor.relayRow)
	if err == nil { // else the next read finds the database behind
		if next.ids, o.ahead = nil, ahead; ahead != nil {
			ahead.state.batch, ahead.cursor.relayRow = o.last, o.cursor.relayRow
		}
	}
	o.receipts[o.last] = next
	return nil
}

// apply commits a batch. If the outcome is unknown, it asks for a takeover, whose recovery finds the receipt or not.
func (o *publisher) apply(ctx context.Context, b persistence.Batch) error {
	err := o.p.Apply(ctx, b)
	if errors.Is(err, persistence.ErrUnknownOutcome) || errors.Is(err, persistence.ErrNotJoined) {
		return persistence.RetakePartition(err)
	}
	return err
}

func isTooLarge(err error) bool {
	return errors.Is(err, persistence.ErrRecordTooLarge) || errors.Is(err, kerr.MessageTooLarge) || errors.Is(err, kerr.RecordListTooLarge)
}

// handleRefused sets the refused rows aside. Without SetAside it publishes the rows before them, and stops once one is the first.
// A dead letter that is too large is shortened instead of causing that stop.
func (o *publisher) handleRefused(ctx context.Context, rows []*row, refused []persistence.RefusedRecord) error {
	if r := refused[0]; !o.SetAside && rows[r.Output].id.Bytes[6] == deadLetterMark &&
		isTooLarge(r.Err) && shortenDeadLetter(&rows[r.Output].record) {
		o.p.Logger().Warn("a dead letter is too large, so it only refers to its event", "id", rows[r.Output].id.String(), "output", r.Topic)
		return o.publish(ctx, rows[:r.Output+1], false)
	}
	outbox := o.Schema.sql(`"persistence".outbox`)
	if r := refused[0]; !o.SetAside && r.Output > 0 {
		return o.publish(ctx, rows[:r.Output], false)
	} else if !o.SetAside {
		return fmt.Errorf("postgres: cannot publish row %v: %w. Correct the row or the topic, or set the row aside: UPDATE %s SET error = 'refused' WHERE id = '%v'",
			rows[0].id, &persistence.RefusedError{Records: refused[:1]}, outbox, rows[0].id)
	}
	err := o.db.retry(func() error {
		var b pgx.Batch
		b.Queue(useIndexes)
		for _, r := range refused {
			b.Queue(`UPDATE `+outbox+` SET error = $2 WHERE id = $1`, rows[r.Output].id, strings.ToValidUTF8(r.Err.Error(), "?"))
		}
		return o.db.send(ctx, &b)
	})
	if err != nil {
		return err
	}
	for _, r := range refused {
		o.db.countRejected()
		o.p.Logger().Error("set an outbox row aside because it cannot be published", "id", rows[r.Output].id.String(), "output", r.Topic, "error", r.Err)
	}
	return nil
}
