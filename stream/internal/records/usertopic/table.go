package usertopic

import (
	"errors"
	"fmt"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/cdc"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/exactjson"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
)

// Table is a topic that holds a table. It converts between the topic's records and the changes of rows.
type Table struct {
	Name     string
	IsOutput bool
	Keys     *untyped.KeyType
	KeyCodec *coding.Codec
	Values   *coding.RowCodec

	HasDefaultKeyCodec bool
	NewestWins         bool
}

// Read returns the change in a record. If the record cannot be decoded, Read returns the error together with
// a deletion of the row, which the caller applies if the job has dead letters. The deletion has no key if the
// key itself is at fault, or if the row must stay.
func (t *Table) Read(record *kgo.Record) (untyped.Row, error) {
	r, err := t.ReadKey(record)
	if err != nil || record.Value == nil {
		return r, err
	}

	codec := t.Values.Codec
	version := codec.Newest

	if tag := t.VersionTag(record); tag != "" {
		codec = codec.Unframed() // a framed record has no tag, so a flow has stored this one
		if version, err = codecs.VersionOf(codec.Info, tag); err != nil {
			return r, fmt.Errorf("stream: %w; add that version to TableTopic.Codec", err)
		}
	}

	var encoded string
	err = usercode.Guard(func() (err error) {
		if encoded, err = t.Values.FromTopicBytes(codec, record.Value, version); err != nil {
			return err
		}
		r.Value, err = codec.Decode(record.Value, version)
		return err
	})
	switch {
	case errors.Is(err, exactjson.ErrNull): // null deletes the row, like a tombstone, if the type cannot hold it
		return r, nil
	case failure.SparesRecord(err):
		return r, err
	case errors.Is(err, errdefs.ErrUnknownSchema): // the registry may be hiding the schema of a valid row
		return untyped.Row{}, fmt.Errorf("stream: decoding a %v: %w", codec.ValueType, err)
	case err != nil && codec.IsDebezium: // its errors have their own remedies, and another codec is none
		return r, fmt.Errorf("stream: decoding a %v: %w%s", codec.ValueType, err, codec.ExplainDecodeError(record.Value))
	case err != nil:
		return r, fmt.Errorf("stream: decoding a %v: %w%s; to accept such rows, change the type or set TableTopic.Codec",
			codec.ValueType, err, codec.ExplainDecodeError(record.Value))
	case encoded != "": // the topic's bytes can be passed on, which saves encoding the value again
		r.Encoded = encoded
		r.EncodedBy = t.Values
	}
	r.Kind = rows.Present
	return r, nil
}

// VersionTag returns the header in which Table.To and a flow's snapshots can name the version of the table's codec, or "".
func (t *Table) VersionTag(record *kgo.Record) string {
	if tag := codecs.TagIn(record.Headers); tag != "" && strings.HasPrefix(tag, t.Values.Codec.ID()+"/") {
		return tag
	}
	return ""
}

// ReadKey decodes only the key of a record. It returns a deletion of that key, to which Read adds the value.
func (t *Table) ReadKey(record *kgo.Record) (untyped.Row, error) {
	r := untyped.Row{Kind: rows.Deleted, SourcePartition: rows.SourcePartitionOf(record.Partition)}
	if t.NewestWins {
		r.RecordTimestamp = uint64(max(record.Timestamp.UnixMilli(), 0))
	}
	if record.Key == nil {
		return r, t.keylessError(record)
	}

	err := usercode.Guard(func() (err error) {
		r.TypedKey, err = t.KeyCodec.Decode(record.Key, t.KeyCodec.Newest)
		return err
	})

	// Only the last error advises a change: a transient or fatal error, or an unknown schema ID, does not
	// show that the type is wrong.
	if failure.SparesRecord(err) {
		return r, err
	}
	if errors.Is(err, errdefs.ErrUnknownSchema) {
		return r, fmt.Errorf("stream: decoding the key %.100q: %w", record.Key, err)
	}
	if err != nil {
		return r, fmt.Errorf("stream: decoding the key %.100q as a %v: %w%s; change the type or set TableTopic.KeyCodec",
			cdc.WithoutSchema(record.Key), t.Keys.GoType, err, t.KeyCodec.ExplainDecodeError(record.Key))
	}

	err = r.EncodeKey(t.Keys)
	// Consumers decode the key again from its stored form, so that equal keys are also written alike. For
	// example, a time from the codec still has its zone.
	r.TypedKey = nil
	return r, err
}

// keylessError returns the error for a record of a table that has no key. Only its value shows whether it is
// Debezium's TRUNCATE.
func (t *Table) keylessError(record *kgo.Record) error {
	codec := t.Values.Codec
	if codec.HasSchema() && record.Value != nil { // a codec of the user's may have side effects
		err := usercode.Guard(func() error {
			_, err := codec.Decode(record.Value, codec.Newest)
			return err
		})
		if errors.Is(err, cdc.ErrTruncate) {
			return err
		}
	}

	const problem = "stream: the record has no key, which each row of a table needs; "
	const atConnector = "give the database's table a primary key, or set the connector's message.key.columns"
	switch {
	case codec.IsDebezium:
		return errors.New(problem + atConnector)
	case codec.HasSchema(): // it may read Debezium's Avro
		return errors.New(problem + "produce it with one, or use From, By and Latest; with Debezium, " + atConnector)
	}
	return errors.New(problem + "produce it with one, or use From, By and Latest")
}

// Record returns the record that writes a change to the topic. An empty key or value is never nil in the
// record, because Kafka takes nil for a missing key or a tombstone.
func (t *Table) Record(r *untyped.Row) (*kgo.Record, error) {
	if err := r.DecodeKey(t.Keys); err != nil {
		return nil, err
	}
	key, err := t.KeyCodec.Encode(r.TypedKey)
	if err != nil {
		return nil, fmt.Errorf("stream: encoding the key %v for topic %s: %w", r.TypedKey, t.Name, err)
	}

	// The record outlives this call, so it gets copies of the bytes that a user's codec may still refer to.
	if key == nil || !t.HasDefaultKeyCodec {
		key = append([]byte{}, key...)
	}
	record := &kgo.Record{Topic: t.Name, Key: key}
	if r.Kind == rows.Deleted {
		return record, nil
	}

	codec := t.Values.Codec
	// The step may have encoded the row with this codec already.
	record.Value = r.EncodedBy.ToTopicBytes(codec, r.Encoded)
	if record.Value == nil {
		record.Value, err = codec.Encode(r.Value)
	}
	if err != nil {
		return nil, fmt.Errorf("stream: encoding a %v for topic %s: %w", codec.ValueType, t.Name, err)
	}
	if !codec.OwnsEncoded() {
		record.Value = append([]byte{}, record.Value...)
	}
	if codec.Newest > 1 { // without the header, a view assumes version 1, and FromTable the newest
		record.Headers = []kgo.RecordHeader{{Key: format.FlowCodec, Value: codecs.Tag(codec, codec.Version())}}
	}
	return record, nil
}

// RowKeyOf returns a text that identifies the row of a record, or "" if the record has no key. A key can have
// several encodings, so its bytes count only if it cannot be decoded.
func (t *Table) RowKeyOf(record *kgo.Record) (string, error) {
	r, err := t.ReadKey(record)
	switch {
	case IsNotRecordsFault(err):
		return "", err
	case record.Key == nil:
		return "", nil
	case err != nil:
		return "bytes " + string(record.Key), nil
	}
	return "key " + string(r.Key), nil
}

// TrackMissingRow tells the engine whether a record leaves its row missing.
func (t *Table) TrackMissingRow(k *call.Key, record *kgo.Record, isMissing bool) error {
	rows := k.MissingRows()
	// Usually no row is missing, and the key need not be decoded again.
	if !isMissing && rows.IsEmpty() {
		return nil
	}

	key, err := t.RowKeyOf(record)
	if key != "" {
		rows.Note(key, record.Offset, isMissing)
	}
	return err
}

// IsNotRecordsFault reports whether an error of Table.Read must fail the call, even with dead letters.
func IsNotRecordsFault(err error) bool {
	return failure.SparesRecord(err) || errors.Is(err, codecs.ErrNewerSnapshot)
}
