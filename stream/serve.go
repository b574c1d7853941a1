package stream

import (
	"context"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/served"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/tableops"
)

// ServedTable is a table whose rows can be queried; see [Table.Serve].
type ServedTable[K comparable, V any] struct {
	_     [0]*Row[K, V] // prevents conversions to a ServedTable of other types
	table tableops.Table
}

// Serve lets the step that stores the table answer queries. It counts as a consumer, but stores nothing and adds no step or topic, so
// a rolling restart can add it.
//
// The table must come from [Total], [Latest], [Regroup], [JoinTables], [OuterJoinTables] or [Top]. The function of a [MapTable] in between
// runs for each query. No step has all rows of a [FromTable] or of updating windows, so read the topic of those with a [flow.View].
func (t Table[K, V]) Serve() ServedTable[K, V] {
	t.table.Serve()
	return ServedTable[K, V]{table: t.table}
}

// On returns the table as one member has it. It does not block, and may be called before the member runs. It panics if the member
// is not from the table's [Job], or was created before the table.
func (s ServedTable[K, V]) On(m *Member) TableReader[K, V] {
	if m == nil { // refused below, like a member of another job
		m = new(Member)
	}
	r := s.table.On(m.job, m.running)
	return TableReader[K, V]{Typed: served.Seal[V](r.Table), reader: r}
}

// TableReader reads the committed rows of a table in one member. Its methods are safe for concurrent use.
//
// To let any member answer for any key over HTTP, make it the Table of a handler of package flow/answers. A key in a URL or a page then has
// the default form of [TableTopic.KeyCodec], such as 42 or {"Shop":"a","Day":3}. The empty string is in pages, but has no URL. For a [Top], a
// handler waits for a group's uncommitted changes even with LastCommitted.
type TableReader[K comparable, V any] struct {
	served.Typed[V]
	reader tableops.TableReader
}

// Get returns a copy of a key's row as the answer's State. It blocks like [flow.Flow.Get], at most until ctx ends. Do not call it
// from the job's functions.
//
// The error matches [flow.ErrElsewhere] if this member does not serve the key's partition; see [TableReader.Locate]. A step that reads its
// source itself, as behind [ByRecordKey], may have a key in any partition. So there it can also mean that no member has the key.
func (r TableReader[K, V]) Get(ctx context.Context, key K) (flow.Answer[V], error) {
	row, err := r.reader.Get(ctx, key)
	//lint:ignore SA1019 the field is how Exists gets its result
	return flow.Answer[V]{Key: row.Key, State: coding.As[V](row.State), There: row.Exists, Partition: row.Partition, Offset: row.Offset}, err
}

// Locate returns the member that owns a key's partition. It blocks and fails like [persistence.Module.Locate].
//
// Behind [ByRecordKey], it also calls [persistence.Placement.Verify]. So the error matches [persistence.ErrPartitioner] if the source's producers
// do not place the keys as [persistence.InputPartitioner] declares. Ask each member then, as the handlers do.
func (r TableReader[K, V]) Locate(ctx context.Context, key K) (persistence.Location, error) {
	return r.reader.Locate(ctx, key)
}
