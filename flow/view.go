package flow

import (
	"context"
	"iter"
	"log/slog"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/engine/views"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/store"
)

// ViewConfig configures a [View] or a [StoredView].
type ViewConfig[S any] struct {
	// Topic is the compacted topic to read, such as the snapshot topic of this or another service.
	// Required.
	Topic string
	// Codec decodes the record values. For a flow's snapshot topic, use that flow's codec. Required.
	Codec Codec[S]
	// Changed, if not nil, is called once for each row at the end of the initial load, before the view is ready,
	// and then after each change of a row. It may read the view. For a deleted row, state is the zero value
	// and ok is false. Calls are ordered per key and may be concurrent for different keys.
	//
	// A change of a key's collections is reported as a change of its row.
	//
	// Changed must return quickly, because it blocks updates of the view. If it panics or calls
	// runtime.Goexit, [View.Run] fails and Changed is not called again. A [StoredView] does not
	// support Changed.
	Changed func(key string, state S, ok bool)
	// Logger receives the view's log messages. The default is slog.Default().
	Logger *slog.Logger
	// Undecodable is called when the codec cannot decode a key's latest row. Return nil to leave the key out
	// of the view until it is written again. If Undecodable returns an error or is not set, [View.Run] fails.
	// Rows that have already been replaced or deleted are ignored.
	//
	// Calls are sequential, and are repeated when a partition is reloaded. The function must return quickly,
	// because it blocks updates of all partitions.
	//
	// Special cases:
	//
	//   - A row with an unknown schema ID may still be valid, so its key is not removed. A [View] keeps the
	//     key's previous row until the registry has the schema. It fails if it finds 20 rows with unknown IDs
	//     and has no other rows. A [StoredView] fails reads of the key with [persistence.ErrTransient],
	//     except if the number is too large to be a schema ID.
	//   - An undecodable entry of a collection fails only the call that reads it.
	//   - A record of a kind that the library does not know always stops Run.
	Undecodable func(key string, err error) error
	// MaxStaleness makes View.Ready fail while ViewStatus.Staleness exceeds this duration. If set, it must be
	// at least 10 seconds. The default, 0, means no limit.
	MaxStaleness time.Duration
	// StallTimeout limits how long View.Run keeps retrying without progress during the initial load. The
	// default is 3 minutes.
	StallTimeout time.Duration
}

func internalViewConfig[S any](t ViewConfig[S]) views.Config {
	config := views.Config{Topic: t.Topic, Codec: codecs.Erase[S](codecs.ForReading(t.Codec, t.Topic)), Logger: t.Logger,
		Undecodable: t.Undecodable, MaxStaleness: t.MaxStaleness, StallTimeout: t.StallTimeout, StateCodec: codecs.Erase[S](codecs.ForStorage(t.Codec))}
	if changed := t.Changed; changed != nil {
		config.Changed = func(key string, state codecs.Pointer, ok bool) { changed(key, codecs.Value[S](state), ok) }
	}
	return config
}

// ViewStatus describes how up to date a [View] or a [StoredView] is.
type ViewStatus struct {
	// CaughtUp is true if the view is running, and the last fetch of every partition succeeded and reached
	// its end.
	CaughtUp bool
	// Lag is the number of unread offsets below the last high watermarks seen. It does not grow while brokers are
	// unreachable; Staleness does.
	Lag int64
	// AsOf is the time up to which the view is complete: it contains everything committed earlier. It is
	// zero until the view is ready.
	AsOf time.Time
	// Staleness is the time since AsOf or, while AsOf is zero, since Run started. It is an upper bound: even
	// a healthy view reports up to about 7 seconds, because it checks for added partitions only every 5
	// seconds.
	Staleness time.Duration
	// Undecodable is the number of keys that ViewConfig.Undecodable has skipped and that are not corrected yet.
	Undecodable int
	// Err is the error that ended Run, or else the last error of a partition that is being retried.
	Err error
}

// View is a read-only, in-memory copy of all partitions of a compacted topic, like a GlobalKTable in
// Kafka Streams or a View in goka. It contains only committed records, normally within milliseconds
// of their commit. For a topic that does not fit in memory, use a [StoredView].
//
// If the topic is a flow's snapshot topic, the entries of its collections do not appear as rows. Read them
// with [Map.Lookup] and [Map.Page]. Like [View.Get], these calls wait for the initial load.
//
// A View is safe for concurrent use and may be read from a fold. Lookups are not repeatable: an event that is
// folded again after a crash may see newer rows than it did the first time.
//
// The rows and entries of a transaction become visible one by one, not atomically. A key's entries may be
// newer than its state, and may be incomplete while "fencectl repartition" is moving them.
//
// # Reloads
//
// A view drops the rows that retention or DeleteRecords removes. It reloads a partition if the log was
// truncated or recreated. It also reloads if it falls behind by half of delete.retention.ms, because
// compaction may then have removed a tombstone that the view has not read. A view cannot detect that
// delete.retention.ms was lowered and raised again while it was disconnected.
//
// During a reload the old rows stay visible, so the view needs memory for both copies. ViewConfig.Changed is then
// called for all rows of the partition.
//
// Grant DescribeConfigs on the topic, so that the view can read delete.retention.ms. Otherwise the view
// reads each compacted partition twice, and repeats both reads if compaction has run in the meantime. The
// repeated reads take up to 40 bytes of memory per key, and a partition with more than two million keys
// starts over until no compaction overlaps its load. The view also reloads whenever compaction removes a
// record that it has not read yet.
//
// # Added partitions
//
// A view automatically loads partitions that are added to the topic. If a key then has records in several
// partitions, the record with the later timestamp wins. If the timestamps are equal, the higher partition
// wins.
//
// A tombstone written by this library deletes only the row in its own partition, because
// "fencectl repartition" may have moved the key. A tombstone from any other producer also hides the key's
// rows in other partitions, but only until the tombstone expires. To delete a key permanently, write a
// tombstone to every partition that has the key. A tombstone that hides no row is forgotten after a minute or
// two, so it does not hide an older row that is written to another partition afterwards.
type View[S any] struct {
	_    [0]*S // prevents conversions to a view of another type
	view *views.Memory
}

// NewView validates t and returns an empty view. Call [View.Run] to load it.
func NewView[S any](t ViewConfig[S]) (*View[S], error) {
	v, err := views.NewMemory(internalViewConfig(t))
	if err != nil {
		return nil, err
	}
	return &View[S]{view: v}, nil
}

// Run loads the view and keeps it up to date. It blocks until ctx is canceled and then returns nil.
// It can be called only once. The view keeps its rows after Run returns.
//
// The options configure the connection to the cluster. Group and topic options are ignored, so a
// module's options can be reused. Hooks that register per-client state, such as kprom, need a
// separate instance.
//
// Run needs the Read and DescribeConfigs ACLs on the topic. Until the view is ready, Run fails if the topic is missing, not
// compacted or not authorized, or after ViewConfig.StallTimeout without progress. Later, all broker errors are retried; see
// [View.Status].
//
// At any time, Run fails on an undecodable row (for example [ErrNewerSnapshot] or [ErrOtherCodec]), on
// [persistence.ErrSnapshotFormat] or kgo.ErrMaxDecompress, and on a panic in ViewConfig.Changed. It also fails after a minute in
// which the brokers' addresses lead only to another cluster.
//
// A view always fetches from partition leaders, regardless of kgo.Rack. It requests up to 8 MiB from each
// leader, or kgo.FetchMaxBytes if that is less. It does not call kgo's per-record fetch hooks.
func (v *View[S]) Run(ctx context.Context, kafka ...kgo.Opt) error { return v.view.Run(ctx, kafka) }

// Ready blocks until the view contains everything that was committed when Run started. It fails if
// ctx is canceled or Run returns first.
//
// Ready is suitable for a readiness probe. After Run has failed it returns Run's error, even if the
// view was ready before, because the rows are no longer updated. It also fails while the view's
// staleness exceeds ViewConfig.MaxStaleness.
func (v *View[S]) Ready(ctx context.Context) error { return v.view.Ready(ctx) }

// Status reports how current the view is. It sends no request.
func (v *View[S]) Status() ViewStatus { return ViewStatus(v.view.Status()) }

// Sync blocks until the view contains everything that was committed before the call, including records in
// newly added partitions and records behind open transactions. In a healthy view, this takes up to about 7
// seconds. Sync fails if ctx is done or Run returns. Do not call it from a ViewConfig callback.
func (v *View[S]) Sync(ctx context.Context) error { return v.view.Sync(ctx) }

// Get returns a key's state and whether the key exists. The state is shared and must not be modified.
//
// Get blocks until [View.Run] has finished the initial load, so the view's codec must not call it. After that it only reads
// memory. If Run returns before the load has finished, Get panics with [ErrViewUnavailable], which fails a fold without
// a dead letter. Elsewhere, call [View.Ready] first.
func (v *View[S]) Get(key string) (state S, ok bool) {
	p, ok := v.view.Get(key)
	return codecs.Value[S](p), ok
}

// Len returns the number of keys in the view. It does not wait for the initial load.
func (v *View[S]) Len() int { return v.view.Len() }

// All iterates, in no particular order, over the keys that exist when the iteration starts. It
// yields each key's current state and skips keys that were deleted in the meantime. It copies the
// key list and holds no lock while yielding, so the loop body may be slow. Like [View.Get], it waits for
// the initial load.
func (v *View[S]) All() iter.Seq2[string, S] {
	return func(yield func(string, S) bool) { v.view.Range(withTypedState(yield)) }
}

// Page returns the first n rows whose keys begin with prefix and sort bytewise after the key after. Pass "" as
// after for the first page, and then the last key of the previous page. Only the last page has fewer than n rows.
// A row with an empty key is on no page. The states are shared and must not be modified.
//
// Like [View.Get], Page waits for the initial load. The first call builds an index of the keys, which
// the view keeps up to date from then on, and which takes about 64 bytes per key. The cost of later calls depends
// on the page's size.
func (v *View[S]) Page(prefix, after string, n int) []Entry[string, S] {
	return typedRows[S](v.view.Page(prefix, after, n))
}

func typedRows[S any](rows []views.Row) (page []Entry[string, S]) {
	for _, row := range rows {
		page = append(page, Entry[string, S]{row.Key, codecs.Value[S](row.State)})
	}
	return page
}

func withTypedState[S any](each func(string, S) bool) func(string, codecs.Pointer) bool {
	return func(key string, state codecs.Pointer) bool { return each(key, codecs.Value[S](state)) }
}

func (v *View[S]) readEntries(ctx context.Context, key string, q entries.Query) ([]entries.Row, error) {
	return v.view.Entries(ctx, key, q)
}

// StoredView is like a [View], but keeps its rows in a store, usually on disk. Its memory use does not depend
// on the number of keys. After a restart, it fetches only the records that the store is missing, provided
// that the brokers support topic IDs (Kafka 2.8).
//
// Reads can block and fail. They block while the local copy is incomplete, which is
// during the initial load and while a discarded copy is being reloaded. A reload or an error never makes a
// key appear absent. The same applies to entries read with [Map.Lookup] and [Map.Page].
//
// Rows that retention has removed disappear from the view immediately, but stay on disk until the log start
// offset has advanced by an eighth of the log's length.
//
// A StoredView is safe for concurrent use. Its methods may be called from a fold, but not from a ViewConfig
// callback.
type StoredView[S any] struct {
	_    [0]*S // prevents conversions to a view of another type
	view *views.Stored
}

// NewStoredView validates t and returns a view that keeps its rows in s, such as the result of
// pebblestore.New. Each view needs its own store. Call [StoredView.Run] to open it.
//
// t.Changed must be nil, because a restart does not deliver the stored rows again.
//
// If you change the codec and it rejects a stored row, t.Undecodable is called when the row is first read.
// The view remembers in memory each key that t.Undecodable skips.
func NewStoredView[S any](t ViewConfig[S], s store.Store) (*StoredView[S], error) {
	v, err := views.NewStored(internalViewConfig(t), s)
	if err != nil {
		return nil, err
	}
	return &StoredView[S]{view: v}, nil
}

// Run opens the store and keeps the view up to date. It blocks until ctx is canceled, closes the store and
// then returns nil. It can be called only once. Reads fail after it has returned.
//
// It takes the same options and fails for the same reasons as [View.Run], and also on errors of the store. A
// damaged store is cleared and loaded again instead.
func (v *StoredView[S]) Run(ctx context.Context, kafka ...kgo.Opt) error {
	return v.view.Run(ctx, kafka)
}

// Ready is like [View.Ready]. It also blocks while a discarded copy is loaded again, as reads do.
func (v *StoredView[S]) Ready(ctx context.Context) error { return v.view.Ready(ctx) }

// Status reports how current the view is. It sends no request, and does not read the store.
func (v *StoredView[S]) Status() ViewStatus { return ViewStatus(v.view.Status()) }

// Sync is like [View.Sync].
func (v *StoredView[S]) Sync(ctx context.Context) error { return v.view.Sync(ctx) }

// Get returns a key's state, which the caller owns, and whether the key exists. It looks the key up in the
// copy of each partition, and decodes the row on every call.
//
// Get blocks while the local copy is incomplete. It also blocks if the key's row is undecodable and a
// corrected row may still follow in the log. It fails if ctx is done while it is waiting, if the store fails,
// or if Run has returned. A fold should return the error. The flow then applies any [Retry] policy and, if
// the error persists, stops without writing a dead letter.
func (v *StoredView[S]) Get(ctx context.Context, key string) (state S, ok bool, err error) {
	p, ok, err := v.view.Get(ctx, key)
	return codecs.Value[S](p), ok, err
}

// Range calls the function each for every key, in bytewise order, until the function returns false. Range
// blocks and fails like [StoredView.Get], and also fails when ctx is done. If it returns nil, it has not
// skipped any key that was in the view for the whole call.
//
// Range does not see a consistent snapshot, because it reads about a thousand rows at a time. It holds no
// lock while calling the function, which may therefore be slow and may read the view.
func (v *StoredView[S]) Range(ctx context.Context, each func(key string, state S) bool) error {
	return v.view.Range(ctx, withTypedState(each))
}

// Page is like [View.Page], but needs no index, and the caller owns the states. It reads the store from the page's
// first key on, including recently deleted keys. It blocks and fails like [StoredView.Get] for each of the page's keys, and
// also fails when ctx is done.
func (v *StoredView[S]) Page(ctx context.Context, prefix, after string, n int) ([]Entry[string, S], error) {
	rows, err := v.view.Page(ctx, prefix, after, n)
	return typedRows[S](rows), err
}

func (v *StoredView[S]) readEntries(ctx context.Context, key string, q entries.Query) ([]entries.Row, error) {
	return v.view.Entries(ctx, key, q)
}

// ErrViewUnavailable matches the errors returned by reads of a [StoredView], or of a [View] that has
// not loaded. If a fold, timer, tick or transform returns this error, [Retry] applies as usual. If the error
// persists, Run stops instead of writing a dead letter.
var ErrViewUnavailable = usercode.ErrViewUnavailable
