// Package debezium reads the Avro topics of Debezium's connectors for relational databases as tables of a job:
//
//	orders := stream.FromTable(job, "shop.public.orders", debezium.Avro[int64, Order](reg, `"long"`, orderSchema))
//
// For JSON, use package stream/debezium. docs/jobs/change-data-capture.md has the connector's settings.
package debezium

import (
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/avro"
	"github.com/kafkafence/persistence/registry/internal/serde"
	"github.com/kafkafence/persistence/stream"
)

// Avro returns the key and row codecs that [stream.FromTable] needs to read a Debezium topic in Avro format.
// The codecs are safe for concurrent use, and behave like [avro.Codec] except as described here.
//
// rowSchema is an Avro record with the columns that V needs. keySchema is a record with all columns of the
// primary key. For a single-column primary key, keySchema can be the column's type instead. The record names
// do not have to match Debezium's.
//
// The codecs accept both Debezium's envelope and the plain row produced by ExtractNewRecordState. A row is
// deleted by the operation "d", the __deleted marker or a tombstone. A record is rejected if it is a
// TRUNCATE, or if a column in rowSchema contains Debezium's default placeholder for an unchanged value. See
// FromTable for what happens to rejected records.
//
// Beyond the conversions of [avro.Codec], a column can be declared as follows:
//
//   - A timestamptz as a timestamp, and a numeric without a scale as a decimal.
//   - A date or timestamp as "string". The string is in the format 2006-01-02 or RFC 3339, or is "infinity"
//     or "-infinity". A time.Time cannot hold the two infinite values, and rejects them.
//   - MySQL's BOOLEAN, in both of its forms, as "boolean" or "int".
//
// To read a time or interval into a time.Duration, use the logical type time-micros. If a column cannot be
// read, the error tells you what to declare instead.
//
// An output that inherits these codecs is written with keySchema and rowSchema, without an envelope.
func Avro[K comparable, V any](r *registry.Registry, keySchema, rowSchema string) stream.TableTopic[K, V] {
	return stream.TableTopic[K, V]{
		KeyCodec: avro.Codec[K](r, keySchema, reading(serde.DebeziumKey)),
		Codec:    avro.Codec[V](r, rowSchema, reading(serde.DebeziumRow)),
	}
}

func reading(part serde.DebeziumPart) registry.Option {
	return func(o *serde.Options) { o.Debezium = part }
}
