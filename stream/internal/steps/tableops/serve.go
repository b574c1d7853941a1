package tableops

import (
	"context"
	"errors"
	"fmt"
	"math"
	"reflect"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/engine/served"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/member"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
)

// This file answers the queries of a table. Its second half is for the tables of expiring windows, whose keys are of a type
// stream.WindowKey.

// Serve records a mistake unless a step's state has the whole table. Queries read that state, so they need nothing else.
func (t Table) Serve() {
	j := t.usage.Consume("Serve")
	switch {
	case t.step == nil:
		j.Failf("Serve: no step stores the rows of a FromTable; read topic %s with a flow.View", t.topic.Name)
	case !t.canServe():
		j.Failf("Serve: step %q drops the rows of old windows, which its table keeps; call Expiring on its windows, which "+
			"deletes those rows, or write the table with To, and read that topic with a flow.View", t.step.Name)
	}
}

func (t Table) canServe() bool {
	return t.step != nil && (t.step.QueriedRow != nil || t.step.Expiring != nil)
}

// On returns a reader for the partitions of the table that m owns. m is a member of the job j.
func (t Table) On(j *graph.Job, m *member.Member) TableReader {
	running := t.runningStep(j, m)

	text := textCodec(t.Keys)
	queried := &served.Table{
		Module:     running.Module,
		Flow:       running.Flow,
		RowOf:      t.queryRow,
		RowOfWaits: t.step.Kind == definition.KindTop,
		ParseKey:   func(key string) (string, error) { return t.Keys.Parse(text, key) },
		FormatKey:  func(stored string) (string, error) { return t.Keys.Format(text, stored) },
	}
	queried.StoresKeysAsText = coding.IsPlainString(t.Keys.GoType)
	if t.step.Expiring != nil {
		t.serveWindows(queried)
	}
	return TableReader{queried, t.Keys, t.step}
}

// runningStep returns a member's part of the step that stores the table. It panics if there is none.
func (t Table) runningStep(j *graph.Job, m *member.Member) *member.Step {
	if t.usage == nil || j != t.usage.Job {
		panic("stream: ServedTable.On was given nil, a member of another Job, or a zero ServedTable; " +
			"use the results of Table.Serve and NewMember of one Job")
	}

	if t.canServe() {
		for _, s := range m.Steps() {
			if s.Name == t.step.Name {
				return s
			}
		}
	}
	panic("stream: ServedTable.On was given a member that cannot serve the table; call Table.Serve before NewMember, which checks it")
}

// queryRow returns the row of a key whose state a query has found. The results of MapTable are not stored, so each
// query maps the stored row again.
func (t Table) queryRow(ctx context.Context, f *engine.Flow, a engine.Answer) (value any, present bool, err error) {
	value, present, err = t.step.QueriedRow(ctx, f, a)
	if err != nil || !present {
		return nil, false, err
	}

	mapped, err := t.mapping.applyAll(untyped.Row{Key: []byte(a.Key), Value: value})
	return mapped.Value, mapped.Kind == rows.Present, err
}

// textCodec returns the form of keys in URLs and pages. A type whose usual form would merge some keys appears
// in its stored form.
func textCodec(keys *untyped.KeyType) *coding.Codec {
	if coding.CheckDefaultKeyCodec(keys.GoType) != nil {
		return coding.StoredKey(keys.GoType)
	}
	return coding.DefaultKeyCodec(keys.GoType)
}

// TableReader is a stream.TableReader without its types.
type TableReader struct {
	Table *served.Table
	keys  *untyped.KeyType
	step  *graph.Step
}

// selectRow returns the key under which the step stores a row, and the table that has the row under that key.
func (r TableReader) selectRow(key any) (table *served.Table, stored string, _ error) {
	if r.Table.Windows != nil {
		w, err := windowOf(key)
		return r.Table.SelectWindow(w), w.Key, err
	}
	encoded, err := r.keys.Encode(key)
	return r.Table, string(encoded), err
}

// Get returns the committed row of a key.
func (r TableReader) Get(ctx context.Context, key any) (served.Row, error) {
	table, stored, err := r.selectRow(key)
	if err != nil {
		return served.Row{}, fmt.Errorf("stream: %w", err)
	}
	return getRow(ctx, table, stored)
}

func getRow(ctx context.Context, table *served.Table, key string) (served.Row, error) {
	row, err := table.Get(ctx, key)
	if !errors.Is(err, flow.ErrElsewhere) {
		return row, err
	}

	// If the key's partition is unknown, a member that has all of them can still rule it out.
	found, searched, findErr := table.Find(ctx, key)
	hasSearchedAll := len(searched) > 0 && len(searched) == sealed.Open(table.Module).Placement().Partitions()
	if findErr == nil && !found.Exists && hasSearchedAll {
		return served.Row{Key: key, Partition: -1, Offset: -1}, nil
	}
	return row, err
}

// Locate returns the partition and the owner of a key's row.
func (r TableReader) Locate(ctx context.Context, key any) (persistence.Location, error) {
	_, stored, err := r.selectRow(key)
	if err != nil {
		return persistence.Location{}, fmt.Errorf("stream: %w", err)
	}

	module := r.Table.Module
	location, err := module.Locate(ctx, []byte(stored))
	assumesPartitioner := len(r.step.InputLinks()) == 0 && r.step.PartitionerFunc == nil
	if err != nil || !assumesPartitioner {
		return location, err
	}

	// The module does not sample the keys of this step's records, so it has not noticed another partitioner.
	if err := sealed.Open(module).Placement().Verify(ctx); err != nil {
		unknown := persistence.Location{Topic: location.Topic, Partition: -1}
		return unknown, fmt.Errorf("stream: the partition of key %.100q is not known: %w", stored, err)
	}
	return location, nil
}

// The fields of a stream.WindowKey.
const (
	groupingKeyField = iota
	startField
	endField
)

// serveWindows adapts a table whose keys appear in the form of stream.WindowKey to the keys of its step.
func (t Table) serveWindows(queried *served.Table) {
	groupingKeys := reflectedKeyType(t.Keys.GoType.Field(groupingKeyField).Type)
	groupingText := textCodec(groupingKeys)
	queried.Windows = &served.Windows{
		Read:             t.readWindows,
		ParseGroupingKey: func(text string) (string, error) { return groupingKeys.Parse(groupingText, text) },
	}

	parseRowKey, formatRowKey := queried.ParseKey, queried.FormatKey
	queried.ParseKey = func(text string) (string, error) {
		encoded, err := parseRowKey(text)
		if err != nil {
			return "", err
		}
		key, err := t.Keys.Decode([]byte(encoded))
		if err != nil {
			return "", err
		}
		w, err := windowOf(key)
		return w.Cursor(), err
	}
	queried.FormatKey = func(cursor string) (string, error) {
		w, err := served.ParseCursor(cursor)
		if err != nil {
			return "", err
		}
		key, err := t.step.Expiring.RowKey(w.Key, w.Start, w.End)
		if err != nil {
			return "", err
		}
		encoded, err := t.Keys.Encode(key)
		if err != nil {
			return "", err
		}
		return formatRowKey(string(encoded))
	}
}

func reflectedKeyType(t reflect.Type) *untyped.KeyType {
	return &untyped.KeyType{
		GoType: t,
		Encode: func(key any) ([]byte, error) { return keys.EncodeValue(reflect.ValueOf(key)) },
		Decode: func(data []byte) (any, error) {
			key := reflect.New(t).Elem()
			err := keys.DecodeValue(string(data), key)
			return key.Interface(), err
		},
	}
}

func windowOf(key any) (served.Window, error) {
	fields := reflect.ValueOf(key)
	groupingKey, err := keys.EncodeValue(fields.Field(groupingKeyField))
	start := fields.Field(startField).Interface().(time.Time)
	end := fields.Field(endField).Interface().(time.Time)
	return served.Window{Key: string(groupingKey), Start: start, End: end}, err
}

// maxWindowsPerRead bounds the entries that one read of a key's windows copies.
const maxWindowsPerRead = 1024

// readWindows returns up to n of a key's windows in a time range. A MapTable can drop rows, so one read may not be enough.
func (t Table) readWindows(ctx context.Context, f *engine.Flow, a engine.Answer, from, to time.Time, n int) (found []served.WindowRow, _ error) {
	ctx = entries.InPartition(ctx, a.Partition)
	readEntries := func(q entries.Query) ([]entries.Row, error) { return f.ReadEntries(ctx, a.Key, q) }

	for size := min(n, maxWindowsPerRead); ; size = min(2*size, maxWindowsPerRead) {
		stored, err := t.step.Expiring.Read(a.State.(*windowing.State), readEntries, from, to, size)
		if err != nil {
			return nil, err
		}

		for _, row := range stored {
			mapped, err := t.mapWindow(a.Key, row)
			if err != nil {
				return nil, err
			}
			if mapped.Kind == rows.Present {
				found = append(found, served.WindowRow{Key: a.Key, Start: row.Start, End: row.End, Value: mapped.Value})
			}
			if len(found) == n {
				return found, nil
			}
		}

		if len(stored) < size {
			return found, nil
		}
		from = stored[size-1].Start.Add(time.Millisecond)
	}
}

// mapWindow passes a stored window through the table's MapTable operations.
func (t Table) mapWindow(groupingKey string, row windowing.TableRow) (untyped.Row, error) {
	key, err := t.step.Expiring.RowKey(groupingKey, row.Start, row.End)
	if err != nil {
		return untyped.Row{}, err
	}
	return t.mapping.applyAll(untyped.Row{TypedKey: key, Value: row.Value})
}

// FetchWindows returns the rows of a grouping key's windows in a time range.
func (r TableReader) FetchWindows(ctx context.Context, groupingKey any, from, to time.Time) ([]served.WindowRow, error) {
	if r.Table.Windows == nil {
		return nil, fmt.Errorf("stream: FetchWindows: step %q stores each row under its own key; serve the result of "+
			"UpdatingCount or UpdatingAggregate, or read single rows with Get", r.step.Name)
	}
	stored, err := keys.EncodeValue(reflect.ValueOf(groupingKey))
	if err != nil {
		return nil, fmt.Errorf("stream: %w", err)
	}

	row, err := getRow(ctx, r.Table.SelectWindows(from, to, math.MaxInt), string(stored))
	windows, _ := row.State.([]served.WindowRow)
	return windows, err
}
