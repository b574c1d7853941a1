// Package served answers queries about the rows of a job's table, from the step that stores them. It sees that step as a flow whose
// states contain the rows, and hides the keys that have a state but no row.
package served

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"sync"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/ordered"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
)

// Table is one member's part of a table. Keys are in the form in which the step stores them. Its methods block and fail like those
// of engine.Flow, and are safe for concurrent use.
type Table struct {
	Module *persistence.Module
	Flow   func() *engine.Flow // a member's start can replace the flow

	// RowOf returns the row of a key that has a state.
	RowOf func(context.Context, *engine.Flow, engine.Answer) (value any, present bool, err error)

	// RowOfWaits says that RowOf can wait for a commit.
	RowOfWaits bool

	// These convert between the stored form of a key, and its text in a URL or a page.
	ParseKey  func(text string) (string, error)
	FormatKey func(stored string) (string, error)

	// StoresKeysAsText says that the two forms are equal, except for the empty key, so that keys can be listed by prefix.
	StoresKeysAsText bool

	// Windows, if not nil, replaces RowOf. The stored form of a key is then a Window.Cursor, and the queries of
	// a single key need the result of SelectWindow or SelectWindows.
	Windows *Windows
}

// Row is the answer to a query; see flow.Answer.
type Row struct {
	Key       string
	State     any // the row's value
	Exists    bool
	Partition int32
	Offset    int64
}

// Typed is embedded in the public type of a table with values of the type V.
type Typed[V any] struct{ table *Table }

// Of is a type that embeds Typed.
type Of[V any] interface{ open(*V) *Table }

func (t Typed[V]) open(*V) *Table { return t.table }

// Seal hides a table from users.
func Seal[V any](t *Table) Typed[V] { return Typed[V]{t} }

// Open reverses Seal.
func Open[V any](t Of[V]) *Table { return t.open(nil) }

// rowOf converts the answer and the error of a flow's query to a table's row. A key can have a state but no
// row, in which case Row.Exists is false.
func (t *Table) rowOf(ctx context.Context, f *engine.Flow, a engine.Answer, err error) (Row, error) {
	row := Row{Key: a.Key, Partition: a.Partition, Offset: a.Offset}
	if err != nil || !a.Exists {
		return row, err
	}

	err = usercode.Guard(func() error {
		value, present, err := t.RowOf(ctx, f, a)
		if present && err == nil {
			row.State = value
			row.Exists = true
		}
		return err
	})
	if err != nil {
		return row, fmt.Errorf("stream: reading the row of key %.100q: %w", a.Key, err)
	}
	return row, nil
}

// Get returns the committed row of a key. It waits for the commit of the key's pending change.
func (t *Table) Get(ctx context.Context, key string) (Row, error) {
	f := t.Flow()
	a, err := f.Get(ctx, key)
	return t.rowOf(ctx, f, a, err)
}

// Find looks for a key's row in all of this member's partitions. If none has it, searched lists them.
func (t *Table) Find(ctx context.Context, key string) (_ Row, searched []int32, _ error) {
	f := t.Flow()
	a, searched, err := f.Find(ctx, key)
	row, err := t.rowOf(ctx, f, a, err)

	if err == nil && a.Exists && !row.Exists { // the search has ended early, but a key has its state in only one partition
		_, searched = f.After(ctx, "", 0)
	}
	return row, searched, err
}

// After lists up to n rows whose keys follow key, and returns the partitions that it reads, like
// engine.Flow.After. Callers take a short page for the end, so After reads past the keys that have a state but
// no row until it has n rows. The listing fails with scheduler.ErrElsewhere if the member's partitions change
// meanwhile. It ends after the last key with the prefix, which must be empty unless StoresKeysAsText is set.
func (t *Table) After(ctx context.Context, prefix, key string, n int) (rows iter.Seq2[Row, error], partitions []int32) {
	if t.Windows != nil {
		return t.windowsAfter(ctx, key, n)
	}

	f := t.Flow()
	_, partitions = f.After(ctx, key, 0)

	return func(yield func(Row, error) bool) {
		after := key
		remaining := n
		for size := n; remaining > 0; size = min(2*size, max(n, maxScan)) {
			states, served := f.After(ctx, after, size)
			if !slices.Equal(served, partitions) {
				yield(Row{}, fmt.Errorf("stream: listing a table's rows: %w", scheduler.ErrElsewhere))
				return
			}

			read := 0
			for row, err := range t.rowsOf(ctx, f, states) {
				if ordered.IsPast(row.Key, prefix) {
					return
				}

				read++
				after = row.Key
				if err == nil && !row.Exists {
					continue
				}

				remaining--
				if !yield(row, err) || err != nil || remaining == 0 {
					return
				}
			}

			if read < size {
				return
			}
			if err := ctx.Err(); err != nil { // committed states are read without waiting, so nothing else notices the end
				yield(Row{}, err)
				return
			}
		}
	}, partitions
}

// maxScan limits the keys that After lists at once. It lists more each time, because many may have no row.
const maxScan = 4096

// rowsOf converts each state of a listing to a row. If reading a row can wait for a commit, it reads the rows
// in concurrent batches, so that they share the wait. The caller must stop after an error.
func (t *Table) rowsOf(ctx context.Context, f *engine.Flow, states iter.Seq2[engine.Answer, error]) iter.Seq2[Row, error] {
	return func(yield func(Row, error) bool) {
		var batch []engine.Answer
		for a, err := range states {
			if err != nil || !t.RowOfWaits {
				if !yield(t.rowOf(ctx, f, a, err)) {
					return
				}
				continue
			}

			batch = append(batch, a)
			if len(batch) < maxBatch {
				continue
			}
			if !t.yieldBatch(ctx, f, batch, yield) {
				return
			}
			batch = nil
		}

		t.yieldBatch(ctx, f, batch, yield)
	}
}

// maxBatch limits the rows that are read at once.
const maxBatch = 256

// yieldBatch reads rows concurrently, so that they wait for the same commit. It reports whether yield wants more.
func (t *Table) yieldBatch(ctx context.Context, f *engine.Flow, batch []engine.Answer, yield func(Row, error) bool) bool {
	rows := make([]Row, len(batch))
	errs := make([]error, len(batch))
	var wg sync.WaitGroup
	for i, a := range batch {
		wg.Go(func() { rows[i], errs[i] = t.rowOf(ctx, f, a, nil) })
	}
	wg.Wait()

	for i, row := range rows {
		if !yield(row, errs[i]) {
			return false
		}
	}
	return true
}
