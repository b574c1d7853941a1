package stream

import (
	"errors"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// This file lets the engine count the rows of a table's topic that could not be decoded, and bring them back.

// rowReader returns call.Spec.RowReader for a step that reads the topic. apply passes a change on.
func (t *tableTopic) rowReader(s *step, apply func(*call.Key, row) error) *call.RowReader {
	return &call.RowReader{
		KeyOf: t.rowKeyOf,
		Decode: func(record *kgo.Record, isStored bool) (cause, err error) {
			_, err = t.read(record)
			if isNotRecordsFault(err) {
				return nil, err
			}
			if err != nil && isStored && t.isUpgradable(record) {
				return nil, nil
			}
			return err, nil
		},
		Apply: func(k *call.Key, record *kgo.Record) error {
			r, err := t.read(record)
			if err != nil {
				return err
			}
			return apply(k, r)
		},
		Remove: func(k *call.Key, record *kgo.Record) error { return t.remove(s, k, record, apply) },
	}
}

// isUpgradable reports whether a record decodes as an earlier version of the codec. A stored copy has the version under which the job
// read the record, and passes the upgrades. The topic does not show that version, so a row is removed only if no version decodes.
func (t *topicTable) isUpgradable(record *kgo.Record) bool {
	codec := t.values.Codec
	for version := 1; version < codec.Newest; version++ {
		err := usercode.Guard(func() error {
			_, err := codec.Decode(record.Value, version)
			return err
		})
		if err == nil {
			return true
		}
	}
	return false
}

// remove implements call.RowReader.Remove.
func (t *tableTopic) remove(s *step, k *call.Key, record *kgo.Record, apply func(*call.Key, row) error) error {
	deletion, cause := t.read(record)
	switch {
	case cause == nil: // the failure has passed since the scan
		k.Skip()
		return nil
	case isNotRecordsFault(cause):
		return cause
	case !s.job.config.DeadLetters:
		return fmt.Errorf("%w; to set the record aside and delete its row, set Config.DeadLetters", cause)
	}

	if deletion.key != nil {
		if err := apply(k, deletion); err != nil {
			return err
		}
	}

	policy := s.job.poison(func(*kgo.Record) []kgo.RecordHeader { return s.addressOfRow() })
	k.Emit(policy.DeadLetterRecord(record, k.Key(), &failure.Cause{Err: cause, Attempts: 1}))
	return t.noteOutcome(k, record, true)
}

// addressOfRow returns the headers for the dead letter of a record in a table's topic.
func (s *step) addressOfRow() []kgo.RecordHeader {
	return append(s.address(slices.Concat(s.Links, s.Outputs), nil), noReplayHeader(format.NoReplayOfRow))
}

// isNotRecordsFault reports whether an error of tableTopic.read must fail the call, even with dead letters.
func isNotRecordsFault(err error) bool {
	return failure.SparesRecord(err) || errors.Is(err, codecs.ErrNewerSnapshot)
}

// rowKeyOf implements call.RowReader.KeyOf. A key can have several encodings, so its bytes count only if it cannot be decoded.
func (t *topicTable) rowKeyOf(record *kgo.Record) (string, error) {
	r, err := t.readKey(record)
	switch {
	case isNotRecordsFault(err):
		return "", err
	case record.Key == nil:
		return "", nil
	case err != nil:
		return "bytes " + string(record.Key), nil
	}
	return "key " + string(r.key), nil
}

// noteOutcome tells the engine whether a record leaves its row missing.
func (t *topicTable) noteOutcome(k *call.Key, record *kgo.Record, isMissing bool) error {
	rows := k.MissingRows()
	if !isMissing && rows.IsEmpty() {
		return nil
	}

	key, err := t.rowKeyOf(record)
	if key != "" {
		rows.Note(key, record.Offset, isMissing)
	}
	return err
}
