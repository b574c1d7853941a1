package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence"
)

// This file handles a batch of the relay that Kafka has refused. Where it publishes only a part of the batch, the other rows
// stay in the outbox for the next read.

// handleFailedCommit takes the error of a commit of rows. It returns nil if the relay can go on.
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
