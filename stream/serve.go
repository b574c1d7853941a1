package stream

import (
	"context"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/engine/served"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/steps/tableops"
)

// ServedTable is a table whose rows can be queried; see [Table.Serve].
type ServedTable[K comparable, V any] struct {
	_     [0]*Row[K, V] // prevents conversions to a ServedTable of other types
	table tableops.Table
}

// Serve makes the table's rows available to queries, which are answered by the step that already stores the
// table. Serve counts as a consumer of the table. It stores nothing and adds no step or topic, so you can add
// it in a rolling restart.
//
// The table must come from [Total], [Latest], [Regroup], [JoinTables], [OuterJoinTables], [Top], or updating
// windows that expire (see [UpdatingCount]). It may pass through a [MapTable], whose function then runs for each
// query. You cannot serve a [FromTable] or other updating windows, because no step stores all of their rows.
// Read the table's topic with a [flow.View] instead.
func (t Table[K, V]) Serve() ServedTable[K, V] {
	t.table.Serve()
	return ServedTable[K, V]{table: t.table}
}

// On returns a reader for the part of the table that m holds. It does not block, and may be called before m
// runs. It panics if m belongs to a different [Job], or was created before the ServedTable.
func (s ServedTable[K, V]) On(m *Member) TableReader[K, V] {
	if m == nil { // refused below, like a member of another job
		m = new(Member)
	}
	r := s.table.On(m.job, m.running)
	return TableReader[K, V]{Typed: served.Seal[V](r.Table), reader: r}
}

// TableReader reads the committed rows of a table in one member. Its methods are safe for concurrent use.
//
// To let any member answer HTTP queries for any key, use the TableReader as the Table of a handler from package
// flow/answers. In URLs and pages of results, keys then have the default form that [TableTopic.KeyCodec]
// describes, such as 42 or {"Shop":"a","Day":3}. A row whose key is the empty string appears in pages, but has
// no URL of its own. Pages can select keys by prefix only if the keys are strings.
type TableReader[K comparable, V any] struct {
	served.Typed[V]
	reader tableops.TableReader
}

// Get returns an answer whose State is a copy of the key's row. It blocks like [flow.Flow.Get], at most until
// ctx is done. Do not call Get from the job's functions. In a table of windows, the End of a [WindowKey] may be
// left zero, and the answer's Key is the grouping key.
//
// If this member does not serve the key's partition, the error matches [flow.ErrElsewhere]. Use
// [TableReader.Locate] to find the right member. If the step reads its source directly, as with [ByRecordKey],
// a key may be in any partition, so ErrElsewhere can also mean that no member has the key.
func (r TableReader[K, V]) Get(ctx context.Context, key K) (flow.Answer[V], error) {
	row, err := r.reader.Get(ctx, key)
	answer := flow.Answer[V]{Key: row.Key, State: coding.As[V](row.State), Partition: row.Partition, Offset: row.Offset}
	sealed.Set(&answer, row.Exists)
	return answer, err
}

// Locate returns the member that owns the key's partition. It blocks and fails in the same cases as
// [persistence.Module.Locate].
//
// If the step's input is grouped with [ByRecordKey], Locate also verifies the partitioner, for up to 2 s. The
// error then matches [persistence.ErrPartitioner] if the source's producers do not partition the keys as
// [persistence.InputPartitioner] declares. In that case, ask every member for the key, as the HTTP handlers do.
func (r TableReader[K, V]) Locate(ctx context.Context, key K) (persistence.Location, error) {
	return r.reader.Locate(ctx, key)
}

// FetchWindows returns copies of a key's windows that start between from and to, both inclusive, earliest
// first. A zero time means no bound. The table must be the result of [UpdatingCount] or [UpdatingAggregate],
// optionally through a [MapTable].
//
// FetchWindows blocks and fails like [TableReader.Get]. If the step commits during the call, the windows can
// reflect different commits. To find the key's member, pass a [WindowKey] with the key to [TableReader.Locate].
func FetchWindows[K comparable, V any](ctx context.Context, r TableReader[WindowKey[K], V], key K, from, to time.Time) ([]Row[WindowKey[K], V], error) {
	windows, err := r.reader.FetchWindows(ctx, key, from, to)
	rows := make([]Row[WindowKey[K], V], len(windows))
	for i, w := range windows {
		rows[i] = Row[WindowKey[K], V]{WindowKey[K]{key, w.Start, w.End}, new(coding.As[V](w.Value))}
	}
	return rows, err
}
