package avro

import (
	"github.com/kafkafence/persistence/internal/values/cdc"
	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/avro/internal/wire"
)

// This file reads Debezium's records for cdc.WatchReusedKeys.

// Change returns the row and the log position of a Debezium insertion or deletion. It returns nil for any
// other record, and for a payload without Debezium's envelope. It implements serde.ChangeReader.
func (r *changeReader) Change(payload []byte) *cdc.Change {
	if !r.isEnvelope {
		return nil
	}

	var change cdc.Change
	var operation string
	var before, after []cdc.Column
	read := func(out []byte, in *wire.Input) []byte {
		envelope := readBranch(in, r.writer)
		in.Record(len(envelope.Fields), func(i int) {
			field := envelope.Fields[i]
			switch t := readBranch(in, field.Type); {
			case field.Name == cdc.Operation && t.Kind == schema.String:
				operation = string(in.Bytes())
			case field.Name == cdc.Before && t.Kind == schema.Record:
				before = readColumns(in, t)
			case field.Name == cdc.After && t.Kind == schema.Record:
				after = readColumns(in, t)
			case field.Name == "source" && t.Kind == schema.Record:
				change.Transaction, change.LSN = readPosition(in, t)
			default:
				in.Skip(t)
			}
		})
		return out
	}

	_, err := wire.Conversion(read).Apply(payload)
	switch {
	case err != nil: // Decode reports it
		return nil
	case operation == "c":
		change.Columns = after
	case operation == "d":
		change.Columns = before
		change.IsDeletion = true
	default:
		return nil
	}
	return &change
}

func readColumns(in *wire.Input, row *schema.Type) []cdc.Column {
	columns := make([]cdc.Column, len(row.Fields))
	in.Record(len(row.Fields), func(i int) {
		field := row.Fields[i]
		value := in.Copy(nil, field.Type)
		if !isPlaceholder(field.Type, value) {
			columns[i] = cdc.Column{Name: []byte(field.Name), Value: value}
		}
	})
	return columns
}

func isPlaceholder(t *schema.Type, value []byte) (found bool) {
	read := func(out []byte, in *wire.Input) []byte {
		found = readsPlaceholder(in, t)
		return out
	}
	_, _ = wire.Conversion(read).Apply(value) // a malformed value has already failed the read of its record
	return found
}

// readPosition reads the "source" record of a Debezium change, and returns the encoded transaction ID and the
// log sequence number. Without a log sequence number, the rest of the record stands in for the transaction ID.
func readPosition(in *wire.Input, source *schema.Type) (transaction []byte, lsn uint64) {
	var whole []byte
	in.Record(len(source.Fields), func(i int) {
		field := source.Fields[i]
		t := readBranch(in, field.Type)
		if field.Name == "lsn" && t.Kind == schema.Long {
			lsn = uint64(in.Long())
			return
		}

		start := len(whole)
		whole = in.Copy(whole, t)
		if field.Name == "txId" {
			transaction = whole[start:]
		}
	})

	if lsn == 0 {
		return whole, 0
	}
	return transaction, lsn
}
