package tableops

import (
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/records/usertopic"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
)

// This file lets the engine count the rows of a table's topic that could not be decoded, and bring them back. It also lets
// the engine send the rows again.

// rowReader returns call.Spec.RowReader for a step that reads the topic. apply passes a change on.
func (t *tableTopic) rowReader(s *graph.Step, apply func(*call.Key, untyped.Row) error) *call.RowReader {
	reader := &call.RowReader{
		KeyOf: func(_ context.Context, record *kgo.Record) (string, error) { return t.RowKeyOf(record) },
		Decode: func(record *kgo.Record, isStored bool) (cause, err error) {
			deletion, err := t.Read(record)
			if usertopic.IsNotRecordsFault(err) {
				return nil, err
			}
			if err == nil || !isStored { // the first result says why the record cannot be decoded
				return err, nil
			}

			// A deletion without a key would remove nothing; see usertopic.Table.Read.
			if deletion.Key == nil || t.Values.MayUpgrade(record.Value, nil) {
				return nil, nil
			}
			return err, nil
		},
		Apply: func(k *call.Key, record *kgo.Record) error {
			r, err := t.Read(record)
			if err != nil {
				return err
			}
			return apply(k, r)
		},
		Remove: func(k *call.Key, record *kgo.Record) error { return t.remove(s, k, record, apply) },
	}

	if !t.NewestWins {
		reader.Resend = func(k *call.Key, record *kgo.Record) (bool, error) { return t.resend(k, record, apply) }
	}
	return reader
}

// resend is call.RowReader.Resend. A record without a version is read as the newest version, so an older record could replace a right
// row with a wrong one. For example, an upgrade renames a field, and the record still has the old name.
func (t *tableTopic) resend(k *call.Key, record *kgo.Record, apply func(*call.Key, untyped.Row) error) (mayNeedUpgrade bool, _ error) {
	r, err := t.Read(record)
	switch {
	case usertopic.IsNotRecordsFault(err):
		return false, err
	case err != nil:
		mayNeedUpgrade = r.Key != nil && t.Values.MayUpgrade(record.Value, nil)
	case r.Kind == rows.Present:
		mayNeedUpgrade = t.VersionTag(record) == "" && t.Values.MayUpgrade(record.Value, r.Value)
		if !mayNeedUpgrade {
			return false, apply(k, r)
		}
	}

	k.Skip()
	return mayNeedUpgrade, nil
}

// remove deletes the row of a record that can no longer be decoded, and writes the record as a dead letter.
func (t *tableTopic) remove(s *graph.Step, k *call.Key, record *kgo.Record, apply func(*call.Key, untyped.Row) error) error {
	deletion, cause := t.Read(record)
	switch {
	case cause == nil: // the failure has passed since the scan
		k.Skip()
		return nil
	case usertopic.IsNotRecordsFault(cause):
		return cause
	case !s.Job.Config.DeadLetters:
		return fmt.Errorf("%w; to set the record aside and delete its row, set Config.DeadLetters", cause)
	}

	if deletion.Key != nil {
		if err := apply(k, deletion); err != nil {
			return err
		}
	}

	policy := program.FailurePolicy(s.Job, func(*kgo.Record) []kgo.RecordHeader { return publish.RowAddressHeaders(s) })
	k.Emit(policy.DeadLetterRecord(record, k.Key(), &failure.Cause{Err: cause, Attempts: 1}))
	return t.TrackMissingRow(k, record, true)
}
