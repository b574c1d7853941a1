// Package cdc has what Debezium's change events mean in any format: their operations, and the placeholder for a missing value.
package cdc

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/kafkafence/persistence/internal/values/exactjson"
)

// These are the names in a change event.
const (
	Operation   = "op"
	Before      = "before"
	After       = "after"
	Source      = "source"
	DeletedMark = "__deleted" // ExtractNewRecordState adds it to a row
)

// ErrDeleted is a codec's result for a deletion. It matches exactjson.ErrNull, which a table takes for a tombstone.
var ErrDeleted error = deletedError{}

type deletedError struct{}

func (deletedError) Is(target error) bool { return target == exactjson.ErrNull }
func (deletedError) Error() string {
	return "debezium: the record deletes its row, so it has no value; read the topic with stream.FromTable"
}

// ErrTruncate is a codec's result for the event of a TRUNCATE.
var ErrTruncate = errors.New("debezium: the record is a TRUNCATE, which does not list the deleted rows, " +
	"so all of those rows stay in the job's tables; write a tombstone for each of their keys, and use DELETE in future")

// CheckOperation returns nil if an envelope has a row that replaces its key's. hasRow says that its member After is a row.
func CheckOperation(operation string, hasRow bool) error {
	switch operation {
	case "d":
		return ErrDeleted
	case "t":
		return ErrTruncate
	case "c", "r", "u":
		if !hasRow {
			return fmt.Errorf("debezium: the operation %q has no row in %q; only the connectors of relational databases are supported", operation, After)
		}
		return nil
	}
	return fmt.Errorf(`debezium: the operation %.20q changes no row; a table's topic may have "c", "r", "u" and "d"`, operation)
}

// Placeholder is what Debezium sends for a large value of PostgreSQL (TOAST) that an UPDATE has not changed. In an array of
// numbers, it has an element for each of these bytes.
const Placeholder = "__debezium_unavailable_value"

// PlaceholderBase64 is the placeholder in a column of bytes, as JSON has it by default.
const PlaceholderBase64 = "X19kZWJleml1bV91bmF2YWlsYWJsZV92YWx1ZQ=="

// PlaceholderTexts has all forms of the placeholder as text. It must not be modified.
var PlaceholderTexts = []string{
	Placeholder,
	PlaceholderBase64,
	"5f5f646562657a69756d5f756e617661696c61626c655f76616c7565", // bytes in hex
	"b68a35a7-17ad-35b3-af2a-ae46edb4545a",                     // in an array of UUIDs
	`{"` + Placeholder + `":"` + Placeholder + `"}`,            // an hstore
}

// IsPlaceholder reports whether the text or bytes of a column, or of an element in it, are a form of the placeholder.
func IsPlaceholder(text []byte) bool {
	return slices.ContainsFunc(PlaceholderTexts, func(form string) bool { return form == string(text) })
}

// PlaceholderError is the refusal of a column that holds the placeholder.
func PlaceholderError(column string) error {
	return fmt.Errorf("debezium: column %.100q holds the placeholder %s instead of a large value that an UPDATE has not changed; "+
		"give the table REPLICA IDENTITY FULL and update the row again, or do not read that column", column, Placeholder)
}

// WithoutSchema returns the payload of a key that has a schema of Kafka Connect, and any other key unchanged. It is for messages,
// in which the schema would hide the key.
func WithoutSchema(key []byte) []byte {
	if !bytes.HasPrefix(key, []byte(`{"schema":{`)) {
		return key
	}

	var members map[string]json.RawMessage
	err := json.Unmarshal(key, &members)
	if err != nil || len(members) != 2 || members["payload"] == nil {
		return key
	}
	return members["payload"]
}
