package stream

import (
	"reflect"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/stepopts"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/tableops"
)

// Table holds at most one value for each key, called the key's row, and is updated as its inputs change. Every
// table must have at least one consumer, and may have several. See [By] for the allowed key types, and "Tables"
// in the package documentation for the guarantees.
type Table[K comparable, V any] struct {
	_     [0]*Row[K, V] // prevents conversions to a Table of other types
	table tableops.Table
}

// Row is a change to a table: either a key's new value or the key's deletion.
type Row[K comparable, V any] struct {
	Key   K  `stream:"key"`
	Value *V // nil if the row was deleted
}

// TableTopic configures how a table is read from or written to a topic. All fields are optional.
type TableTopic[K comparable, V any] struct {
	// Codec encodes and decodes the values, and is never called for a tombstone. The default is JSON when
	// reading, and the table's own codec when writing.
	Codec flow.Codec[V]

	// KeyCodec encodes and decodes the record keys. It must always encode the same key to the same bytes.
	//
	// By default, a type with MarshalText and UnmarshalText uses its text form, a string uses its bytes, and an
	// integer is written in decimal. Any other type uses JSON, and unknown fields are rejected. If a table's
	// keys were read with a codec, either here or in [ByDecodedKey], they are written with the same codec by
	// default.
	//
	// Once a [FromTable] has read a row, the job refuses another KeyCodec, because the row would keep its old key.
	KeyCodec flow.Codec[K]

	// NewestWins allows a key to have records in several partitions, which happens, for example, after you add
	// partitions to the topic. The job picks the partition in which the key has its newest timestamp, and uses
	// the key's last record in that partition as the row. The producers' clocks must therefore agree.
	// NewestWins adds a step to each operation that reads the table. The extra step stores every row, and
	// remembers every deleted key forever. NewestWins has no effect on writing.
	//
	// To turn NewestWins on in an existing job, stop all members first. The job keeps its state and rereads the
	// topic, so the table goes through its earlier values again, and [Table.Rows] repeats them. You cannot turn
	// NewestWins off afterward.
	//
	// If Codec has upgrades, the job refuses to turn NewestWins on, because an old record that carries no
	// version would be decoded as the newest version. The exception is a JSON codec where V has an
	// UnmarshalJSON method. The method must read every form of record in the topic, and Codec needs one more
	// version, whose upgrade returns its input unchanged. A new step or job that reads the topic needs the same
	// method. The job checks for the method only if you add a step to a job that already reads the topic as a
	// table.
	//
	// Kafka compacts each partition separately. If a moved key is deleted and the tombstone expires from the
	// new partition, a new reader finds the key's old row in the old partition. To prevent this, write
	// tombstones to the old partition too, or give the topic a long delete.retention.ms. Similarly, if a row is
	// missing because of a bad record in one partition, it is still counted as missing after you write the row
	// to another partition.
	NewestWins bool
}

// FromTable reads a topic as a table, always from the beginning of the topic. Each key's last record is its
// row, regardless of timestamps. A tombstone deletes the row. A value of JSON null also deletes the row, unless
// V can hold null.
//
// Each operation on the table reads the topic independently, so an operation that you add later gets all rows.
// You may also read the same topic as a stream with [From].
//
// # Moved keys
//
// The producers may use any partitioner, but all records of a key must be in the same partition, unless you set
// [TableTopic.NewestWins]. Without NewestWins, a stateful operation or a Lookup that finds a key in a second
// partition stops the job.
//
// A [Table.To] or [Table.Rows] that is called on the result of FromTable, directly or through MapTable, stores no
// keys. It stops the job when partitions are added to the topic, or when a member finds a moved key in its sample
// of 256 keys.
//
// A moved key can therefore go unnoticed. That can also happen to a deleted key, because a step remembers at most
// 65,536 deletions, and only in memory. "fencectl repartition" does not repair moved keys, because it does not
// move the topic's records.
//
// # Missing rows
//
// By default, a record that has no key or cannot be decoded stops the job. With [Config.DeadLetters], the
// record becomes a dead letter instead. If its key can be decoded, the key's row is deleted, because the row
// would be out of date. As an exception, a record with an unknown schema ID leaves the row unchanged.
//
// Each operation that reads the topic writes its own dead letter, and counts the row in
// [persistence.PartitionHealth.MissingRows]. The row is counted until its key gets a newer record, or until a
// member that can decode the record takes over the partition.
//
// At every takeover, the new owner rereads the partition from the first missing row, so you should delete rows
// that will never be readable. Each row that can now be decoded is restored once. A [Lookup] waits until the
// rows are restored, unless the partition's previous owner is still in the group, as in a rolling deploy.
//
// If you write a missing row again but to a different partition, the row is counted as missing until its key
// gets a tombstone in the original partition. Give the tombstone an older timestamp than the new row, or the
// tombstone will delete the new row.
//
// # Adding a field
//
// If you add a field to V, a backfill may first reread the topic. A row that can no longer be decoded is then a
// missing row. A [Lookup] has no backfill, so it discovers an undecodable row only when an event needs the row.
func FromTable[K comparable, V any](j *Job, topic string, config TableTopic[K, V]) Table[K, V] {
	t := tableops.FromTable(&j.graph, topic, keyTypeOf[K](), reflect.TypeFor[V](), coding.Erase(config.KeyCodec), coding.Erase(config.Codec), config.NewestWins)
	return Table[K, V]{table: t}
}

// To writes the table's changes to a topic. It is short for [Table.ToWith] with a value codec. Pass nil to use
// the table's codec.
func (t Table[K, V]) To(topic string, codec flow.Codec[V]) {
	t.table.To(topic, nil, coding.Erase(codec))
}

// ToTopic writes the table's changes to a topic. It is short for [Table.ToWith] with the default codecs.
func (t Table[K, V]) ToTopic(topic string) {
	t.table.To(topic, nil, nil)
}

// ToWith writes the table's changes to a topic, which must already exist and should be compacted. Deletions are
// written as tombstones, and each record's timestamp is the time of writing. You can read the topic with
// [FromTable] or a [flow.View]. If you set a kgo.RecordPartitioner, it must partition the topic's records by
// key.
//
// For a table that a step computes, each transaction writes at most two updates per row. If you need every
// update, use [Table.Rows].
func (t Table[K, V]) ToWith(topic string, config TableTopic[K, V]) {
	t.table.To(topic, coding.Erase(config.KeyCodec), coding.Erase(config.Codec))
}

// WithCodec returns the same table with a different codec, which downstream operations use to receive and store
// the table's values. By default, a table uses the codec of its topic, the codec of the events passed to
// [Latest], or the [StateCodec] of its step.
//
// Rows that are read from a topic are by default stored with all of their original bytes, so if you add a field
// to V later, its value can be read from the stored rows. A stored Avro row also includes its writer's schema.
// Call WithCodec to store only the fields of V. With Avro, [Table.To] always writes only the fields of V.
func (t Table[K, V]) WithCodec(codec flow.Codec[V]) Table[K, V] {
	return Table[K, V]{table: t.table.WithCodec(coding.Erase(codec))}
}

// Rows returns the table's changes as a stream. The changes of each key are in order. They have no event time,
// so [Event.Time] is meaningless, and output records get the time of writing.
//
// You can pass the stream to the stateless operations, to [Latest], [Lookup] and [Total], and to a [Fold]
// without timers or expiry. The fold processes the changes as they arrive.
//
// If one of these operations fails on a change, the job stops, even with [Config.DeadLetters]. The exception is
// a failure directly downstream of a Latest, a Total or an updating window. With DeadLetters, the event that
// caused the change then becomes a dead letter, and none of the table's consumers sees the change.
//
// # When a deploy recomputes the table
//
// Suppose that you add the customer's address to the result of a [JoinTables], and a backfill recomputes every
// row. The [Revision] decides whether the consumers of Rows receive these rows again. Decide before you deploy,
// because a later deploy finds the rows already up to date:
//
//   - To send each changed row, change the Revision of the step or of an upstream step in the same deploy. Do
//     this if a consumer keeps a copy of the table and needs the address, or if existing fields get other
//     values. If several steps read a changed [MapTable], change the Revision of each.
//   - To send nothing, keep the Revision. Do this if a consumer ships an order for each event. The consumers see
//     the address when the row next changes.
//
// In both cases, a row can cause an event if it appears, disappears, gets another foreign key, group or score,
// or has an input record during the deploy or the backfill. A consumer that must never act twice therefore needs
// its own check.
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

// Latest adds a step that keeps the newest event of each key, and returns these events as a table. deleted
// reports whether an event deletes its key, and may be nil. See [Fold] for the rules for name.
//
// An event updates its key's row immediately, unless the key has already had a newer event. If two events have
// the same time, the event that arrives last wins. An older event is ignored. If its time is 0, as when [Source.Time]
// reads a missing number, the step also reports the event as late.
//
// # Exceptions to time order
//
// Changes from [Table.Rows], and the results that a Fold emits for one key, replace each other in the order in
// which they were emitted, regardless of their times.
//
// An event that is dated more than a minute in the future is also replaced by any event that happens after the
// job read the future-dated event. This keeps a wrong clock from freezing a row.
//
// # Delayed events
//
// The step remembers a deletion until event time has advanced by a day plus the source's wait, in the same way
// that [UpdatingCount] keeps a window. An event that is delayed for longer can bring a deleted row back. The
// step logs the first event that may have done so. An event that "fencectl redrive" replays is late, unless the
// step knows that it is the key's newest event.
func Latest[K comparable, V any](name string, in Keyed[K, V], deleted func(V) bool) Table[K, V] {
	var isDeleted func(any) bool
	if deleted != nil {
		isDeleted = func(value any) bool { return deleted(coding.As[V](value)) }
	}
	return Table[K, V]{table: tableops.Latest(name, in.keyed, keyTypeOf[K](), reflect.TypeFor[V](), isDeleted)}
}

// Lookup adds a step that pairs each event with a copy of the table's current row for the event's key. If the
// key has no row, Right is nil. Results have the event's time and headers, and downstream steps order the
// results as they would order the events. See [Fold] for the rules for name.
//
// Each event waits until the table reflects everything that was committed to the table's input topics before
// the event was written, except for the backlog of an upstream [Join] or step that runs in time order. The table
// is therefore loaded before the first event is processed, and an open transaction in one of the table's input
// topics delays the events. The steps upstream of the table commit within 50 ms, regardless of [Config.Persist]
// and the interval options.
//
// An event may also see a row that was written after the event, so a replay can give different results. If you
// need reproducible results, use [AsOf]. A result is not updated when its row changes later. If you need
// updates, use [JoinTables].
//
// The step stores each row until the row is deleted, including the rows of windows that no longer accept
// events.
//
// # When an event misses a row
//
// An event can find an older row, or no row, in these cases:
//
//   - The row comes from a [Join] or a step that waits for event time, and that step has not emitted it yet.
//   - The row comes from a [JoinTables], and its foreign key changes faster than the join can follow. For
//     example, a backlog moves one order from customer to customer. The join keeps up to 64 versions of the
//     order, or 128 KiB, while it fetches their customers. Beyond that it skips versions until it has caught up.
//   - The row could not be decoded, and has not been restored yet; see [FromTable].
//   - Compaction removes the row before the job has read it, as described below.
//
// # Compaction during a load
//
// Compaction can remove a row before the job has read it. After a long load, events therefore wait for the
// record that replaced the row. Events can still miss the row in a bounded run, or while the job is barely
// keeping up. To prevent this, set the topic's min.compaction.lag.ms higher than the time it takes to load the
// table.
func Lookup[K comparable, E, V any](name string, events Keyed[K, E], table Table[K, V]) Stream[Pair[E, V]] {
	return Stream[Pair[E, V]]{untyped: tableops.Lookup(name, events.keyed, table.table, joinTypesOf[K, E, V]())}
}

// Regroup groups the rows of t and returns a table with the sum of each group, like SQL's GROUP BY.
// [StateCodec] sets the codec of the sums. See [Fold] for the rules for name.
//
// group returns a row's group, or false to leave the row out. add returns the updated sum. It is called with
// the sign +1 when a row enters the group, and with -1 when a row leaves. When a row changes, the old value
// leaves and the new value enters in a single update. A sum starts from the zero value, and a group is deleted
// when its last row leaves. add may modify the sum in place, but must not modify the row.
//
// A call with -1 must undo the call with +1. A maximum cannot be undone, so use [Top] for a maximum. The step
// checks this rule by also calling add on pairs of a group's rows of up to 4 KiB, and stops the job if adding
// and removing a row changes the sum. The check ignores rounding, the order of a slice, entries with a count of
// zero, and unexported fields.
//
// Regroup stores each group, and each row that can still change. Once an updating window no longer accepts
// events, Regroup frees the window's row, but the row's value remains part of the sum.
//
// If a deploy adds a field to the sums, the job recomputes them. If you change add or group, raise the
// step's [Revision].
func Regroup[K, G comparable, V, A any](name string, t Table[K, V], group func(K, V) (G, bool), add func(sum A, row V, sign int) A,
	options ...StepOption) Table[G, A] {
	op := t.table.Begin("Regroup", name, group != nil && add != nil, readOptions(options))
	op.SetTypes(keyTypeOf[G](), eraseRef(group), reflect.TypeFor[A](), codecOf[A](op.Options))
	return Table[G, A]{table: op.Regroup(func(sum, row any, sign int) any { return add(coding.As[A](sum), coding.As[V](row), sign) })}
}

// JoinTables joins each row of left with the row of right that it refers to. The resulting table has the keys
// of left, and is updated when either table changes. [StateCodec] sets the codec of the results. See [Fold] for
// the rules for name.
//
// foreignKey returns the key of the right row, or false if the left row does not refer to a right row. To join
// by primary key, return the left row's own key.
//
// join builds the result. It receives nil if the right row does not exist, or if foreignKey returned false. If
// join returns false, the row is left out of the result, as in an inner join.
//
// JoinTables stores each right row. It also stores each left row, together with the matching right row and the
// result, in a single record. Rows are stored until they are deleted, including the rows of windows that no
// longer accept events.
//
// If a deploy adds a field to the results, the job recomputes them. If you change join or foreignKey, raise the
// step's [Revision].
//
// # Rapidly changing foreign keys
//
// Whenever a row's foreign key changes, the change waits for the matching right row. If more than 64 changes or
// 128 KiB of changes are waiting for the same left row, the result skips some of the changes. A [Lookup] can
// then see an earlier result until the join has caught up. [Table.Rows] can skip changes even below these limits.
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
