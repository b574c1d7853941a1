package views

import (
	"errors"
	"fmt"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/engine/rows"
	"github.com/kafkafence/persistence/internal/state/replica"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// This file has the rules for rows with an unknown schema ID. A registry can hide a schema that exists, so such a row may be
// valid, and must not look deleted.

// manyUnknown is the number of such rows that a few stray records do not explain.
const manyUnknown = 20

func hasUnknownSchema(decodeErr error) bool { return errors.Is(decodeErr, errdefs.ErrUnknownSchema) }

// checkUnknownSchemas fails if skipping the undecodable rows would leave a view in memory without most of its table, as when it
// starts without a permission. present is the number of its rows.
func checkUnknownSchemas(undecodable map[string]rows.Record[codecs.Pointer], present int) (key string, _ error) {
	unknown := 0
	for k, r := range undecodable {
		if hasUnknownSchema(r.Err) {
			unknown++
			key = k
		}
	}

	if unknown < manyUnknown || unknown <= present {
		return "", nil
	}
	return key, fmt.Errorf("%d rows have an unknown schema ID, and only %d can be read, so the view does not skip them: %w",
		unknown, present, undecodable[key].Err)
}

// hiddenRowError returns the error of a read that finds a skipped row in a store, or nil if the key counts as absent.
// The store has no earlier row to return instead.
func hiddenRowError(row *replica.Row, decodeErr error) error {
	if !hasUnknownSchema(decodeErr) {
		return nil
	}
	if row.Unreadable && !codecs.HasPlausibleID(row.Value) { // it has never been decoded, and only looks like a frame
		return nil
	}
	return fmt.Errorf("%w: key %q cannot be read until the registry has its schema, or its row is written again: %w",
		persistence.ErrTransient, row.Key, decodeErr)
}
