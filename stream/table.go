package stream

import (
	"reflect"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/rows"
	"github.com/kafkafence/persistence/stream/internal/stepopts"
	"github.com/kafkafence/persistence/stream/internal/tableops"
	"github.com/kafkafence/persistence/stream/internal/untyped"
)

// Table has at most one value for each key, and is kept up to date. It must have a consumer, and may have several. For the types
// of keys, see [By], and for what a table promises, "Tables" in the package documentation.
type Table[K comparable, V any] struct {
	_     [0]*Row[K, V] // prevents conversions to a Table of other types
	table tableops.Table
}

// Row is a change of a table.
type Row[K comparable, V any] struct {
	Key   K  `stream:"key"`
	Value *V // nil if the row was deleted
}

// TableTopic says how a table is read from a topic, or written to one. All fields are optional.
type TableTopic[K comparable, V any] struct {
	// Codec is that of the values, and never sees a tombstone. The default is JSON for reading, and the table's for writing.
	Codec flow.Codec[V]

	// KeyCodec is that of the records' keys, and must always encode a key in the same way. By default, a key is the text of a
	// type with MarshalText and UnmarshalText, the bytes of a string, an integer in decimal, or else JSON without unknown fields.
	// A table whose keys were read with a codec, here or in [ByDecodedKey], is written with that codec by default.
	KeyCodec flow.Codec[K]

	// NewestWins lets a key have records in several partitions, as after the topic has gained some. Its row is then the last record of the
	// partition that has its newest timestamp, so the producers' clocks must agree. It costs each operation one more step, which
	// stores every row, and every deleted key for good. It has no effect on writing.
	//
	// An existing job can set it once all its members have stopped. The job keeps its state, and reads the topic again, so the table goes
	// through its earlier values and [Table.Rows] repeats them. It cannot be removed afterwards. A record that names no version counts
	// as the Codec's newest, so the job refuses that switch if the Codec has upgrades, unless it is JSON and V has an UnmarshalJSON.
	// That method must then read every form that the topic has, and the Codec needs a further version whose upgrade returns its
	// input. A new step or job needs such a method too, but nothing checks that.
	//
	// Compaction works within a partition. Once a key's tombstone has expired in its new partition, a new reader finds the row in the
	// old one again. So write tombstones to the old partition too, or give the topic a long delete.retention.ms. Likewise, a row that is
	// missing because of a record in one partition is still counted after it is written to another.
	NewestWins bool
}

// FromTable reads a topic as a table, always from its start. A key's last record is its row, whatever the timestamps, and a
// tombstone deletes it. So does JSON null, unless V can hold that. The topic may have any partitioner, but a key must stay in
// one partition: an operation that finds it in a second one stops the job, unless [TableTopic.NewestWins] is set.
//
// A record that has no key or cannot be decoded stops the job. With [Config.DeadLetters] it becomes a dead letter instead, and if
// its key can be decoded, it deletes that row, which would be out of date. The row counts in [persistence.PartitionHealth.MissingRows]
// until its key gets a newer record, or a member that can decode it takes the partition over.
//
// Each operation reads the topic itself, so one that is added later gets all rows. [From] may read the same topic.
//
// # Moved keys
//
// Without NewestWins, a moved key can go unnoticed. A step remembers at most 65,536 deletions, in memory, and a [Table.To] or [Table.Rows]
// directly on FromTable only warns. "fencectl repartition" does not help, because it leaves the topic's records where they are.
//
// # Missing rows
//
// A record with an unknown schema ID leaves its row as it was. Each operation that reads the topic counts a missing row, and writes a dead letter.
//
// At each takeover, a member reads the partition from its first missing row, so delete a row that will never be readable. Each row
// returns once, and a [Lookup] waits for that, unless the partition's previous owner is still in the group, as in a rolling deploy.
// A row that is written again to another partition stays counted until its key gets a tombstone in the first one. Give that an older
// timestamp than the row, or it deletes the row.
func FromTable[K comparable, V any](j *Job, topic string, config TableTopic[K, V]) Table[K, V] {
	t := tableops.FromTable(&j.graph, topic, keyTypeOf[K](), reflect.TypeFor[V](), coding.Erase(config.KeyCodec), coding.Erase(config.Codec), config.NewestWins)
	return Table[K, V]{table: t}
}

// To is short for [Table.ToWith] with a codec, which may be nil.
func (t Table[K, V]) To(topic string, codec flow.Codec[V]) {
	t.table.To(topic, nil, coding.Erase(codec))
}

// ToTopic is short for [Table.ToWith] with the default codecs.
func (t Table[K, V]) ToTopic(topic string) {
	t.table.To(topic, nil, nil)
}

// ToWith writes the table's changes to a topic, which must exist and should be compacted. A deletion is a tombstone, and records
// have the time of writing. [FromTable] and a [flow.View] can read the topic. A kgo.RecordPartitioner must place its records by key.
//
// A transaction writes at most two updates of a row that a step computes. To see each update, use [Table.Rows].
func (t Table[K, V]) ToWith(topic string, config TableTopic[K, V]) {
	t.table.To(topic, coding.Erase(config.KeyCodec), coding.Erase(config.Codec))
}

// WithCodec returns the same table with another codec, in which later operations get and store its values. Otherwise a table
// has the codec of its topic, of the events of [Latest], or of its step's [StateCodec].
//
// By default, the rows of a topic are stored with all their bytes, so a field that you add to V later is found in them. An Avro row then
// also carries its writer's schema. Call WithCodec to store only the fields of V. With Avro, [Table.To] writes only those in any case.
func (t Table[K, V]) WithCodec(codec flow.Codec[V]) Table[K, V] {
	return Table[K, V]{table: t.table.WithCodec(coding.Erase(codec))}
}

// Rows returns the table's changes, in order for each key. They have no event time, so [Event.Time] means nothing, and outputs
// get the time of writing. They may pass through the stateless operations, [Latest], [Lookup], [Total], and a [Fold] without timers
// or expiry, which takes them as they arrive. A failure there stops the job, even with [Config.DeadLetters]. Only directly behind
// Latest, [Total] or an updating window does it make a dead letter of the event, which then changes the table for no consumer.
func (t Table[K, V]) Rows() Stream[Row[K, V]] {
	return Stream[Row[K, V]]{untyped: t.table.Changes(reflect.TypeFor[Row[K, V]](), func(r *untyped.Row) any { return typedRow[K, V](r) })}
}

func typedRow[K comparable, V any](r *untyped.Row) Row[K, V] {
	typed := Row[K, V]{Key: coding.As[K](r.TypedKey)}
	if r.Kind == rows.Present {
		typed.Value = new(coding.As[V](r.Value))
	}
	return typed
}

// Latest adds a step that returns the table of each key's newest event. deleted reports whether an event removes its key, and may be
// nil. For name, see [Fold].
//
// An event changes its row at once, unless the key has had a newer one. At the same time, the last to arrive wins. Changes from
// [Table.Rows], and the results of one key of a Fold, replace each other in their order, whatever their times. An event that is over
// a minute in the future also yields to one that happens after it was read, so a wrong clock does not freeze a row.
//
// The step remembers a deletion until event time has advanced by a day and the source's wait, as [UpdatingCount] keeps a window.
// An event that is delayed by more can bring a deleted row back, and the step logs the first that may have. An event that
// "fencectl redrive" replays is late, unless it is known to be the newest.
func Latest[K comparable, V any](name string, in Keyed[K, V], deleted func(V) bool) Table[K, V] {
	var isDeleted func(any) bool
	if deleted != nil {
		isDeleted = func(value any) bool { return deleted(coding.As[V](value)) }
	}
	return Table[K, V]{table: tableops.Latest(name, in.keyed, keyTypeOf[K](), reflect.TypeFor[V](), isDeleted)}
}

// Lookup adds a step that pairs each event with a copy of the current row of its key. Right is nil if there is none. Results have
// the event's time and headers, and later steps order them as they would the events. For name, see [Fold].
//
// An event waits until the table has all that was committed to its topics before the event was written, except what an earlier step
// holds back for event time. So the table is loaded first, and an open transaction in such a topic delays the events. An event
// may also see a newer row, so a replay can give other results; use [AsOf] if it must not. A later change of the row changes no
// result; use [JoinTables] for that.
//
// The step stores each row until it is deleted, also that of a window which takes no more events.
//
// If compaction removes a row before the job has read it, events wait for its replacement after a long load. They can still miss the row in a
// bounded run, or while the job barely keeps up, so set the topic's min.compaction.lag.ms above the time of a load.
//
// The steps that lead to the table commit within 50 ms, whatever [Config.Persist] and the options about intervals say.
func Lookup[K comparable, E, V any](name string, events Keyed[K, E], table Table[K, V]) Stream[Pair[E, V]] {
	return Stream[Pair[E, V]]{untyped: tableops.Lookup(name, events.keyed, table.table, joinTypesOf[K, E, V]())}
}

// Regroup returns the table of each group's sum. group returns false for a row that is in none. add gets the sign +1 for a row that
// enters the group, and -1 for one that leaves; a changed row does both in one update. A sum starts with the zero value, and a
// group without rows is deleted. [StateCodec] sets the codec of the sums. For name, see [Fold].
//
// add may modify the sum in place, but not the row, and the sign -1 must undo the sign +1. So for a maximum, use [Top].
// The step also tries add on pairs of a group's rows of up to 4 KiB, and stops the job if one leaves a trace. Rounding, the
// order in a slice, entries with a count of zero and unexported fields are no trace.
//
// The operation stores each group, and each row that can still change. When an updating window takes no more events, its row is
// forgotten and stays in the sum.
//
// A deploy that adds a field to the sums computes them again. If you change what add returns, raise the step's [Revision].
func Regroup[K, G comparable, V, A any](name string, t Table[K, V], group func(K, V) (G, bool), add func(sum A, row V, sign int) A,
	options ...StepOption) Table[G, A] {
	op := t.table.Begin("Regroup", name, group != nil && add != nil, readOptions(options))
	op.SetTypes(keyTypeOf[G](), eraseRef(group), reflect.TypeFor[A](), codecOf[A](op.Options))
	return Table[G, A]{table: op.Regroup(func(sum, row any, sign int) any { return add(coding.As[A](sum), coding.As[V](row), sign) })}
}

// JoinTables returns the table of each left row joined with the right row that foreignKey names. It has the keys of left, and
// follows the changes of both. join gets nil if there is no such row, or if foreignKey returns false. It returns false to leave
// the row out, as an inner join does. To join by primary key, return that from foreignKey. [StateCodec] sets the codec of the
// results. For name, see [Fold].
//
// The operation stores each right row, and each left row in one record with its right row and its result. They stay until they are
// deleted, also those of windows which take no more events.
//
// A deploy that adds a field to the results computes them again. If you change what join returns, raise the step's [Revision].
//
// Each change of a row's foreign key waits for the matching right row. If over 64 changes of one row wait at once, or 128 KiB of
// them, its result skips some. A [Lookup] can then see an earlier result until the join has caught up.
func JoinTables[K, F comparable, L, R, U any](name string, left Table[K, L], right Table[F, R], foreignKey func(K, L) (F, bool),
	join func(L, *R) (U, bool), options ...StepOption) Table[K, U] {
	op := left.table.Begin("JoinTables", name, foreignKey != nil && join != nil, readOptions(options))
	op.SetTypes(left.table.Keys, eraseRef(foreignKey), reflect.TypeFor[U](), codecOf[U](op.Options))
	return Table[K, U]{table: op.Join(right.table, func(l any, r untyped.PairSide) (any, bool) {
		if !r.Present {
			return join(coding.As[L](l), nil)
		}
		return join(coding.As[L](l), new(coding.As[R](r.Value)))
	})}
}

func eraseRef[K, G comparable, V any](f func(K, V) (G, bool)) tableops.RefFunc {
	return func(key, value any) ([]byte, error) {
		if ref, ok := f(coding.As[K](key), coding.As[V](value)); ok {
			return keys.Encode(ref)
		}
		return nil, nil
	}
}

//go:noinline
func keyTypeOf[K comparable]() *untyped.KeyType {
	return &untyped.KeyType{
		GoType: reflect.TypeFor[K](),
		Encode: func(key any) ([]byte, error) { return keys.Encode(coding.As[K](key)) },
		Decode: func(data []byte) (any, error) { return keys.Decode[K](data) },
	}
}

// codecOf returns the codec of StateCodec, or nil if there is none for the type.
func codecOf[V any](o stepopts.Options) *coding.Codec {
	codec, _ := o.Codec.(flow.Codec[V])
	return coding.Erase(codec)
}

// newTable returns the table of what a step passes to publish.Row. A nil codec stands for JSON.
func newTable[K comparable, V any](s *graph.Step, operation string, codec *coding.Codec) Table[K, V] {
	return Table[K, V]{table: tableops.ResultTable(s, operation, keyTypeOf[K](), reflect.TypeFor[V](), codec)}
}
