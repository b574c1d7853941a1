// Package debezium reads the JSON topics of Debezium's connectors for relational databases as tables of a job:
//
//	orders := stream.FromTable(job, "shop.public.orders", debezium.Table[OrderKey, Order]())
//
// For Avro, use package [github.com/kafkafence/persistence/registry/debezium].
// docs/jobs/change-data-capture.md has the connector's settings.
package debezium

import (
	"reflect"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream"
)

// Table returns the key and row codecs that [stream.FromTable] needs to read a Debezium topic in JSON format.
// The codecs are safe for concurrent use, and do not retain or modify their input.
//
// V is the row type. It uses encoding/json tags, and may omit columns. NULL leaves a field at its zero value.
// K is a struct with exactly the columns of the primary key. For a single-column primary key, K can be the
// column's type instead.
//
// The codecs accept records with or without Kafka Connect's schema and payload wrapper, and both Debezium's
// envelope and the plain row produced by ExtractNewRecordState. The operations "c", "u" and "r" (a read from
// the connector's snapshot) insert or replace a row. A row is deleted by the operation "d", the __deleted
// marker or a tombstone.
//
// An output that inherits these codecs is written without a schema or envelope. Its keys and rows are encoded
// as by the default [stream.TableTopic], except that a row may end with white space.
//
// # Column types
//
// Columns are converted according to the schema in the record:
//
//   - NUMERIC is read exactly into a *big.Rat, a json.Number, a string or a type that decodes a number. An
//     integer field rejects fractions, and a float field rounds. Trailing zeros are removed from the
//     fraction, so 7.50 becomes 7.5 and keys match regardless of their scales. With
//     decimal.handling.mode=string, a string field keeps the trailing zeros, so use json.Number in keys.
//   - DATE and TIMESTAMP are read into a time.Time in UTC, or into a string as that time's text. A numeric
//     field receives the value as written, in the column's unit. Only a string can read "infinity",
//     "-infinity" and years outside 0 to 9999. In a key, the string receives Debezium's number for most of
//     these special values.
//   - TIME and INTERVAL are read into a time.Duration. A *big.Int receives the nanoseconds, and can exceed
//     292 years. Debezium counts a month as 30.4375 days, except when its interval.handling.mode is string.
//   - A floating-point column that can be NaN or infinite needs a string field, because JSON numbers cannot
//     represent these values.
//   - MySQL's BOOLEAN arrives in two forms, so a bool field also accepts 0 and 1, and a numeric field reads
//     false and true as 0 and 1.
//   - A binary column needs a []byte field. A string field receives base64, which is reported as a
//     [stream.Misread] except in a key.
//   - A text column needs a string field. A []byte field would interpret the text as base64.
//
// If records have no schema, base64-encoded numbers and times without a unit are rejected, and the error
// names the connector setting to change. A string field then receives the column as written, because the
// codec cannot tell that the column is a number.
//
// If keys are written without a schema, as docs/jobs/change-data-capture.md recommends, the columns of a key
// have different rules. Declare a date or timestamp as an int64, and a numeric as a json.Number, and never
// change the type or precision of these columns. A bytea is a string in base64, so encode any foreign key that
// refers to the column in base64 too.
//
// # Rejected records and missing data
//
// A record is rejected if it is a TRUNCATE, or if a column that V reads contains Debezium's default
// placeholder, "__debezium_unavailable_value". Debezium sends the placeholder for a large PostgreSQL value
// (TOAST) that an UPDATE did not change. See FromTable for what happens to rejected records.
//
// For varbit and many array types, including arrays of numeric, float8, smallint, boolean and timestamp,
// Debezium sends NULL instead of the placeholder. The codec cannot detect such a NULL, so set REPLICA IDENTITY
// FULL on a table with these columns.
//
// Debezium sends a TRUNCATE only if you change skipped.operations, for example to none. The record has no key,
// so a compacted topic refuses it, and the connector fails.
//
// A field without a matching column stays zero and is reported as a [stream.Misread]. Tag the field with
// omitzero or omitempty to suppress the report.
//
// With a deferrable primary key, a new row can take over a key before the key's previous row is deleted. The
// deletion would then remove the new row from the job's table. FromTable rejects the first such deletion of a
// transaction, provided that one member reads both changes in envelopes without a restart between them, and that
// the deletion includes a column that distinguishes the two rows.
//
// # Changing the row type
//
// Links and state store the converted rows as flow.JSON, including the columns that V omits. If you add a
// field later, it is therefore filled from the stored rows. For a converted column, the new field must be a
// *big.Rat, json.Number, time.Time or time.Duration. Floats and BOOLEANs are stored as written. The job stops
// if the new field cannot read the stored form, or if the column contained the placeholder. In that case,
// rename the job's operations that store the rows.
//
// To drop or rename a field, or change its type, append an upgrade and keep it in all later versions of the
// job. The version of the stored rows starts at 1, and each upgrade raises it by one. An upgrade receives the
// JSON of a stored row, never a record from the topic, and may return the JSON unchanged if the new type can
// read it. An upgrade recomputes only the results that contain the row itself, and the tables downstream of them.
// If the job's functions now return something different for a row, see [stream.Revision].
//
// After you rename a column, the topic's old records still use the old name, so declare one field for each name
// and tag both with omitzero. If the job has been misreading a field, replace the steps instead of adding an
// upgrade; see docs/jobs/changes.md#replacing-a-step.
func Table[K comparable, V any](upgrades ...flow.Upgrade) stream.TableTopic[K, V] {
	return stream.TableTopic[K, V]{
		KeyCodec: codec[K]{newKeyCodec(reflect.TypeFor[K]())},
		Codec:    codec[V]{newRowCodec(reflect.TypeFor[V](), upgrades)},
	}
}

// topicCodec is a codec for the records of a topic, without its type.
type topicCodec interface {
	codecs.Codec[any]
	// CodecMistake implements the method that codecs.Mistake looks for.
	CodecMistake() error
	// JSONDocument returns the JSON that is decoded into the type, or nil. A job looks for misreads in that.
	JSONDocument(data []byte) []byte
	// Unframe is like that of codecs.Framed.
	Unframe(data []byte) ([]byte, error)
	// ReadsDebezium only marks the codec for a job's checks.
	ReadsDebezium()
	// storedUpgrades returns the upgrades of the values in links and state.
	storedUpgrades() []flow.Upgrade
}

// codec implements flow.Codec and codecs.Framed.
type codec[T any] struct{ topicCodec }

func (c codec[T]) Encode(value T) ([]byte, error) { return c.topicCodec.Encode(value) }

func (c codec[T]) Decode(data []byte, version int) (T, error) {
	decoded, err := c.topicCodec.Decode(data, version)
	value, _ := decoded.(T)
	return value, err
}

func (c codec[T]) ForTopic(string, bool) codecs.Codec[any] { return c.topicCodec }
func (codec[T]) CheckForwarding([]byte) error              { return nil }

func (c codec[T]) ForStorage() codecs.Info {
	upgrades := c.storedUpgrades()
	return flow.JSON[T](1+len(upgrades), upgrades...)
}

// info implements codecs.Info, and the other methods that keys and rows have in common.
type info struct{ upgrades []flow.Upgrade }

func (info) ID() string                       { return "debezium" }
func (info) Version() int                     { return 1 }
func (info) ReadsDebezium()                   {}
func (i info) storedUpgrades() []flow.Upgrade { return i.upgrades }
