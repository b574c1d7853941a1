package stream

import (
	"context"
	"errors"
	"fmt"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/served"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/member"
	"github.com/kafkafence/persistence/stream/internal/rows"
)

// ServedTable is a table whose rows can be queried; see [Table.Serve].
type ServedTable[K comparable, V any] struct {
	_     [0]*Row[K, V] // prevents conversions to a ServedTable of other types
	table table
}

// Serve lets the step that stores the table answer queries. It counts as a consumer, but stores nothing and adds no step or topic, so
// a rolling restart can add it.
//
// The table must come from [Total], [Latest], [Regroup], [JoinTables], [OuterJoinTables] or [Top]. The function of a [MapTable] in between
// runs for each query. No step has all rows of a [FromTable] or of updating windows, so read the topic of those with a [flow.View].
func (t Table[K, V]) Serve() ServedTable[K, V] {
	t.table.serve()
	return ServedTable[K, V]{table: t.table}
}

// On returns the table as one member has it. It does not block, and may be called before the member runs. It panics if the member
// is not from the table's [Job], or was created before the table.
func (s ServedTable[K, V]) On(m *Member) TableReader[K, V] {
	if m == nil { // refused below, like a member of another job
		m = new(Member)
	}
	r := s.table.on(m.job, m.running)
	return TableReader[K, V]{Typed: served.Seal[V](r.table), reader: r}
}

// TableReader reads the committed rows of a table in one member. Its methods are safe for concurrent use.
//
// To let any member answer for any key over HTTP, make it the Table of a handler of package flow/answers. A key in a URL or a page then has
// the default form of [TableTopic.KeyCodec], such as 42 or {"Shop":"a","Day":3}. The empty string is in pages, but has no URL. For a [Top], a
// handler waits for a group's uncommitted changes even with LastCommitted.
type TableReader[K comparable, V any] struct {
	served.Typed[V]
	reader tableReader
}

// Get returns a copy of a key's row as the answer's State. It blocks like [flow.Flow.Get], at most until ctx ends. Do not call it
// from the job's functions.
//
// The error matches [flow.ErrElsewhere] if this member does not serve the key's partition; see [TableReader.Locate]. A step that reads its
// source itself, as behind [ByRecordKey], may have a key in any partition. So there it can also mean that no member has the key.
func (r TableReader[K, V]) Get(ctx context.Context, key K) (flow.Answer[V], error) {
	row, err := r.reader.get(ctx, key)
	//lint:ignore SA1019 the field is how Exists gets its result
	return flow.Answer[V]{Key: row.Key, State: coding.As[V](row.State), There: row.Exists, Partition: row.Partition, Offset: row.Offset}, err
}

// Locate returns the member that owns a key's partition. It blocks and fails like [persistence.Module.Locate].
//
// Behind [ByRecordKey], it also calls [persistence.Placement.Verify]. So the error matches [persistence.ErrPartitioner] if the source's producers
// do not place the keys as [persistence.InputPartitioner] declares. Ask each member then, as the handlers do.
func (r TableReader[K, V]) Locate(ctx context.Context, key K) (persistence.Location, error) {
	return r.reader.locate(ctx, key)
}

// tableReader is a TableReader without its types.
type tableReader struct {
	table *served.Table
	keys  *keyType
	step  *step
}

func (r tableReader) get(ctx context.Context, key any) (served.Row, error) {
	stored, err := r.keys.encode(key)
	if err != nil {
		return served.Row{}, fmt.Errorf("stream: %w", err)
	}

	row, err := r.table.Get(ctx, string(stored))
	if !errors.Is(err, flow.ErrElsewhere) {
		return row, err
	}

	// If the key's partition is unknown, a member that has all of them can still rule it out.
	found, searched, findErr := r.table.Find(ctx, string(stored))
	hasSearchedAll := len(searched) > 0 && len(searched) == r.table.Module.Placement().Partitions()
	if findErr == nil && !found.Exists && hasSearchedAll {
		return served.Row{Key: string(stored), Partition: -1, Offset: -1}, nil
	}
	return row, err
}

func (r tableReader) locate(ctx context.Context, key any) (persistence.Location, error) {
	stored, err := r.keys.encode(key)
	if err != nil {
		return persistence.Location{}, fmt.Errorf("stream: %w", err)
	}

	module := r.table.Module
	location, err := module.Locate(ctx, stored)
	assumesPartitioner := len(r.step.InputLinks()) == 0 && r.step.partitioner == nil
	if err != nil || !assumesPartitioner {
		return location, err
	}

	// The module does not sample the keys of this step's records, so it has not noticed another partitioner.
	if err := module.Placement().Verify(ctx); err != nil {
		unknown := persistence.Location{Topic: location.Topic, Partition: -1}
		return unknown, fmt.Errorf("stream: the partition of key %.100q is not known: %w", stored, err)
	}
	return location, nil
}

// serve is Serve without its types.
func (t table) serve() {
	j := t.usage.consume("Serve")
	switch {
	case t.step == nil:
		j.failf("Serve: no step stores the rows of a FromTable; read topic %s with a flow.View", t.topic.name)
	case t.step.queriedRow == nil:
		j.failf("Serve: step %q drops the rows of old windows, which its table keeps; write the table with To, "+
			"and read that topic with a flow.View", t.step.Name)
	}
}

// on is ServedTable.On without its types. m is a member of the job j.
func (t table) on(j *jobGraph, m *member.Member) tableReader {
	running := t.runningStep(j, m)

	// A type whose usual form would merge some keys appears in its stored form.
	text := coding.StoredKey(t.keys.goType)
	if coding.CheckNaturalKey(t.keys.goType) == nil {
		text = coding.NaturalKey(t.keys.goType)
	}

	queried := &served.Table{
		Module:     running.Module,
		Flow:       running.Flow,
		RowOf:      t.queryRow,
		RowOfWaits: t.step.Kind == definition.KindTop,
		ParseKey:   func(key string) (string, error) { return t.keys.parse(text, key) },
		FormatKey:  func(stored string) (string, error) { return t.keys.format(text, stored) },
	}
	return tableReader{queried, t.keys, t.step}
}

// runningStep returns a member's part of the step that stores the table. It panics if there is none.
func (t table) runningStep(j *jobGraph, m *member.Member) *member.Step {
	if t.usage == nil || j != t.usage.job {
		panic("stream: ServedTable.On was given nil, a member of another Job, or a zero ServedTable; " +
			"use the results of Table.Serve and NewMember of one Job")
	}

	if t.step != nil && t.step.queriedRow != nil {
		for _, s := range m.Steps() {
			if s.Name == t.step.Name {
				return s
			}
		}
	}
	panic("stream: ServedTable.On was given a member that cannot serve the table; call Table.Serve before NewMember, which checks it")
}

// queriedRowFunc returns the row of a key whose committed state a query has found.
type queriedRowFunc func(context.Context, *engine.Flow, engine.Answer) (value any, present bool, err error)

// queryRow implements served.Table.RowOf.
func (t table) queryRow(ctx context.Context, f *engine.Flow, a engine.Answer) (value any, present bool, err error) {
	value, present, err = t.step.queriedRow(ctx, f, a)
	if err != nil || !present {
		return nil, false, err
	}

	mapped, err := t.mapping.applyAll(row{key: []byte(a.Key), value: value})
	return mapped.value, mapped.kind == rows.Present, err
}

// parse returns the stored form of a key that is in the form of a codec. It accepts the stored form of a key that the codec cannot write.
func (t *keyType) parse(codec *coding.Codec, text string) (string, error) {
	key, err := codec.Decode([]byte(text), codec.Newest)
	if err != nil && t.isUnwritable(codec, text) {
		return text, nil
	}
	if err != nil {
		return "", fmt.Errorf("key %.100q is not a %v: %w", text, t.goType, err)
	}
	stored, err := t.encode(key)
	return string(stored), err
}

// isUnwritable reports whether text is the stored form of a key that a codec cannot write, as JSON cannot a string that is not UTF-8.
func (t *keyType) isUnwritable(codec *coding.Codec, text string) bool {
	key, err := t.decode([]byte(text))
	if err != nil {
		return false
	}

	_, err = codec.Encode(key)
	return err != nil
}

// format reverses parse.
func (t *keyType) format(codec *coding.Codec, stored string) (string, error) {
	key, err := t.decode([]byte(stored))
	if err != nil {
		return "", err
	}

	text, err := codec.Encode(key)
	if err != nil { // one such key must not make its page fail
		return stored, nil
	}
	return string(text), nil
}
