// Package avro provides a codec for Avro data whose schemas are in a schema registry. For the struct tags and
// supported Go types, see package github.com/twmb/avro.
package avro

import (
	"reflect"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/internal/serde"
)

// Codec returns an Avro codec for keys or values of type T. The schema describes T, and must define all the
// types that it uses.
//
// The codec reads any value that Avro's schema resolution can convert to schema. The schema of a value may
// therefore omit fields, but the schema of a key may not. When writing, the codec uses the version of its
// subject that has the same names, types and logical types as schema, whether or not that version uses
// references.
//
// A struct must have exactly the fields of its Avro record. A nullable field must be a pointer or have the
// tag option omitzero. If the struct does not match, a job, flow or view refuses to start, and Encode and
// Decode fail. With omitzero, both a zero value and null are written as the field's default.
//
// # Unions
//
// For a union of several types, declare a struct with one pointer field for each branch other than null. Tag
// each field with the branch's name or, for an unnamed branch, its type. Decoding sets exactly one field, or
// no field for null. Values that you encode must follow the same rule:
//
//	type Entry struct {
//		Deposit    *Deposit    `avro:"Deposit"`
//		Withdrawal *Withdrawal `avro:"Withdrawal"`
//		Note       *string     `avro:"string"`
//	}
//
// A union struct also works for a topic with several kinds of events. Pass the union as the schema, with each
// kind defined inside it. The codec can read the records whether they use one subject for the union or a
// separate subject for each kind. A codec for a single kind can write to a union subject, but treats the
// other kinds as bad records when it reads.
//
// # Unions without a union struct
//
// Any Go type that can hold a union's values can read them. A type that fits several branches cannot be
// written, because it does not say which branch a value has. An example is a time.Time for a union of a date
// and a timestamp. A job or flow that would write or store the type refuses to start, and Encode fails with
// [registry.ErrSetup]. The error shows the union struct to declare. The exceptions are:
//
//   - A number is written as its own type among plain numbers, such as an int64 in ["int", "long"].
//   - In keys, links and state, a string, []byte or number is written as its own type whenever the union has it.
//   - Links and state accept a struct whose records have the same fields.
//
// A key of a named branch cannot be read into a type that would make it equal to a key of another branch.
//
// # Decoding into any
//
// An Avro record that is decoded into an any becomes a map. If the map would be re-encoded as a different
// union branch, each record in the value's unions also gets its full name under the key "-type".
//
// An any cannot be written if the values of two branches look alike, as with an enum and a string, a date and a
// timestamp, or a map and a record. A key cannot have an any for a union of several types.
//
// # When a writer changes
//
//   - If a field becomes nullable, or a union or enum grows, a record is bad only if it contains a value that
//     your schema lacks.
//   - Decimals are converted to the precision and scale in your schema, and are never rounded. Read them as
//     *big.Rat.
//   - Timestamps, including Debezium's, are converted to the unit in your schema, rounding down. A plain long
//     receives the number as it was written.
//   - If a writer's field name differs from yours only in case, "_" or "-", the program stops with
//     [registry.ErrSetup]. Add the writer's name to your field's aliases. Any other field that the writer
//     lacks takes its default.
//   - The writer's defaults are ignored, as are flaws in fields that you do not read.
//
// # Limits
//
// A value may be nested about 1,000 levels deep. Each record, array, map and union counts as one level, and a
// union struct as up to three. A value may contain up to 65,536 empty records and nulls outside unions, plus
// four for each byte of its encoding. A type's full name may be up to 1,024 bytes long.
func Codec[T any](r *registry.Registry, schema string, options ...registry.Option) flow.Codec[T] {
	o := serde.Apply(options)
	f := newFormat(schema, reflect.TypeFor[T](), o.Unchecked)
	f.setDebezium(o.Debezium)
	return serde.NewEvolving[T]((*serde.Registry)(r), f, o, f.newStorage)
}

// Unchecked disables the check that the Go type matches its schema. A Go field that is missing from the
// schema then stays zero and is never written, and null is decoded as the zero value.
func Unchecked() registry.Option { return func(o *serde.Options) { o.Unchecked = true } }
