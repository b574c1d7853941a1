package untyped

import (
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/rows"
)

// Row is a change of a table within a step. It needs only one form of its key, and remembers what its consumers derive.
type Row struct {
	Kind     rows.Kind
	Origin   rows.Origin
	Written  uint64 // the record's timestamp, on the way to the step of TableTopic.NewestWins
	Key      []byte
	TypedKey any
	Value    any

	Encoded   string // the value, if EncodedBy is set
	EncodedBy *coding.Rows
}

func (r *Row) EncodeKey(t *KeyType) (err error) {
	if r.Key == nil {
		r.Key, err = t.Encode(r.TypedKey)
	}
	return err
}

func (r *Row) DecodeKey(t *KeyType) (err error) {
	if r.TypedKey == nil {
		r.TypedKey, err = t.Decode(r.Key)
	}
	return err
}

// Message returns the change with its value in the given encoding.
func (r *Row) Message(values *coding.Rows) (_ rows.Message, err error) {
	if r.Kind == rows.Present && r.EncodedBy != values {
		r.Encoded, err = values.Encode(r.Value)
		r.EncodedBy = values
	}
	return rows.Message{Kind: r.Kind, Origin: r.Origin, ID: r.Written, Value: r.Encoded}, err
}
