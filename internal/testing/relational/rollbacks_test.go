package relational

import (
	"fmt"
	"regexp"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/stream"
)

// This file rolls deploys back, and checks what the consumers behind Table.Rows get from deploys.

// rememberEditions makes the present version the target of a rollback.
func (r *run) rememberEditions() {
	r.previous = make(map[*table]edition)
	for _, t := range r.tables {
		r.previous[t] = t.edition
	}
}

// canRollBack reports whether the last deploy has changed a revision or a field.
func (r *run) canRollBack() bool {
	for _, t := range r.tables {
		if before, existed := r.previous[t]; existed && (before.revision != t.revision || before.hasExtra != t.hasExtra) {
			return true
		}
	}
	return false
}

// rollBack restores the previous revisions and fields. The steps stay, because the job refuses a program that lacks one.
func (r *run) rollBack() {
	r.t.Log("deploy: roll back")
	previous := r.previous
	r.rememberEditions()

	for t, before := range previous {
		t.revision = before.revision
		t.hasExtra = before.hasExtra
	}
}

// extraCheck returns a function that panics if a row of the table lacks the added field, as a division by that field would.
// The table and the row may be nil.
func (t *table) extraCheck() func(*row) {
	if t != nil && t.passesOldRows {
		checkLeft, checkRight := t.left.extraCheck(), t.right.extraCheck()
		return func(r *row) {
			if r != nil {
				checkLeft(r.Left)
				checkRight(r.Right)
			}
		}
	}

	isRequired := t != nil && t.hasExtra // a later deploy changes t
	return func(r *row) {
		if isRequired && r != nil && r.Extra == 0 {
			panic(fmt.Sprintf("row %s lacks the added field", text(r)))
		}
	}
}

func (t *table) rowsTopic() string { return output(t.name + "-events") }

// extraField matches row.Extra in the text of a row, also within the quoted text of a ranking.
var extraField = regexp.MustCompile(`,\\*"Extra\\*":-?\d+`)

// eventText returns what the consumers behind Rows must know of a row. Extra may be out of date, because deploys add and drop that
// field without a new revision.
func eventText(r row) string { return extraField.ReplaceAllString(text(r), "") }

func (r *run) wantedEvents(t *table) map[string]string {
	want := make(map[string]string)
	for key, value := range r.history.query(t) {
		want[key] = eventText(value)
	}
	return want
}

// checkRowsEvents requires that Rows has delivered the last change of each row.
func (r *run) checkRowsEvents(t *table) {
	got := make(map[string]string)
	for _, record := range r.cluster.Read(t.rowsTopic()) {
		change := parse[stream.Row[string, row]](record.Value)
		if change.Value == nil {
			delete(got, change.Key)
		} else {
			got[change.Key] = eventText(*change.Value)
		}
	}
	assert.Equal(r.t, r.wantedEvents(t), got, "the events behind Rows of table %s do not lead to its rows", t.name)
}

func (r *run) countRowsEvents() map[string]int {
	counts := make(map[string]int)
	for _, t := range r.tables {
		if t.hasRowsConsumer {
			counts[t.name] = len(r.cluster.Read(t.rowsTopic()))
		}
	}
	return counts
}

// changeFieldAtRest requires that a deploy which only adds or drops a field causes no event behind Rows.
// The job must have caught up.
func (r *run) changeFieldAtRest() {
	description := r.changeField()
	if description == "" {
		return
	}

	r.t.Log("deploy at rest:", description)
	before := r.countRowsEvents()
	r.stopOrCrashAll()
	r.group.Join()
	r.catchUpAndCheck()

	require.Equal(r.t, before, r.countRowsEvents(), "the number of events behind Rows of each table")
}
