package flow

import (
	"context"
	"iter"
	"log/slog"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/entries"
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
	// Changed, if not nil, is called after each change of a row, including during the initial load. For
	// a deleted row, state is the zero value and ok is false. Calls are ordered per key and may be
	// concurrent for different keys.
	//
	// A change of a key's collections is reported as a change of its row.
	//
	// Changed must return quickly, because it blocks updates of the view. If it panics or calls
	// runtime.Goexit, [View.Run] fails and Changed is not called again. A [StoredView] does not
	// support Changed.
	Changed func(key string, state S, ok bool)
	// Logger receives the view's log messages. The default is slog.Default().
	Logger *slog.Logger
	// Undecodable is called for a key whose latest row the codec cannot decode. Rows that were already
	// replaced or deleted are ignored. If it returns nil, the key is absent from the view until it is
	// written again. If it returns an error, or is not set, [View.Run] fails. Calls are sequential, and
	// are repeated when a partition is reloaded. It must return quickly, because it blocks updates of all partitions.
	//
	// A row with an unknown schema ID may be valid, so it does not remove its key. A [View] keeps the key's earlier row until
	// the registry has the schema, and fails if it finds 20 such rows and has no other. A [StoredView] fails the reads of that key with
	// [persistence.ErrTransient], unless the ID is too large to be one.
	//
	// An undecodable entry of a collection fails only the call that reads it. A record kind that the library does
	// not know always ends Run.
	Undecodable func(key string, err error) error
	// MaxStaleness makes View.Ready fail while ViewStatus.Staleness is above it. It must be at least 10 seconds. The
	// default, 0, is no limit.
	MaxStaleness time.Duration
	// StallTimeout is how long View.Run retries without progress before the view is first ready. The default is 3 minutes.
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
	// CaughtUp is true if the view is running, and the last fetch of every partition succeeded and reached its end.
	CaughtUp bool
	// Lag is the number of unread offsets below the last high watermarks seen. It does not grow while brokers are
	// unreachable; Staleness does.
	Lag int64
	// AsOf is the time up to which the view is complete: it contains everything committed earlier. It is
	// zero until the view is ready.
	AsOf time.Time
	// Staleness is the time since AsOf, or since Run began if that is zero. It is an upper bound, and reaches about 7
	// seconds in a healthy view, which looks for added partitions every 5 seconds.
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
// The entries of a flow's collections are not rows. Read them with [Map.Lookup] and [Map.Page], which like
// [View.Get] do not wait.
//
// Its methods are safe for concurrent use and may be called from a fold. Lookups are not repeatable:
// an event that is folded again after a crash may see newer rows than the first time.
//
// A transaction's rows and entries become visible one by one. A key's entries may be ahead of its state, and
// incomplete while "fencectl repartition" moves them.
//
// # Reloads
//
// A view drops the rows that retention or DeleteRecords removes. It reloads a partition if the log was truncated
// or recreated, or if compaction may have removed an unread tombstone. That is possible once the view is behind
// by half of delete.retention.ms. A view cannot detect that this setting was lowered and raised again while it
// was disconnected.
//
// During a reload the old rows stay visible, so the view needs memory for both copies. ViewConfig.Changed is then
// called for all rows of the partition.
//
// # Added partitions
//
// A view loads added partitions. If a key then has records in several, the later timestamp wins, and then the
// higher partition. A tombstone that this library wrote deletes only its own partition's row, because "fencectl
// repartition" may have moved the key. Another tombstone hides the other partitions' rows only until it expires,
// so write one to each partition that has the key. A tombstone that hides no row is forgotten after a minute or
// two, and does not hide an older row that is written to another partition after that.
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
// Broker errors are retried; see [View.Status]. Run fails on the errors of
// [persistence.Table.Follow], on an undecodable row (for example [ErrNewerSnapshot] or
// [ErrOtherCodec]), and on a panic in ViewConfig.Changed.
//
// A view fetches from leaders, regardless of kgo.Rack. It asks each for up to 8 MiB, or kgo.FetchMaxBytes if that
// is less, and does not call kgo's per-record fetch hooks.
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

// Sync blocks until the view has everything that was committed before the call, including records in added partitions and
// behind open transactions. That takes up to about 7 seconds in a healthy view. It fails when ctx or Run ends. Do not call
// it from the ViewConfig's functions.
func (v *View[S]) Sync(ctx context.Context) error { return v.view.Sync(ctx) }

// Get returns a key's state and whether the key exists. It reads memory only and does not wait for
// the view to be ready. The state is shared and must not be modified.
func (v *View[S]) Get(key string) (state S, ok bool) {
	p, ok := v.view.Get(key)
	return codecs.Value[S](p), ok
}

// Len returns the number of keys in the view.
func (v *View[S]) Len() int { return v.view.Len() }

// All iterates, in no particular order, over the keys that exist when the iteration starts. It
// yields each key's current state and skips keys that were deleted in the meantime. It copies the
// key list and holds no lock while yielding, so the loop body may be slow.
func (v *View[S]) All() iter.Seq2[string, S] {
	return func(yield func(string, S) bool) { v.view.Range(withTypedState(yield)) }
}

func withTypedState[S any](each func(string, S) bool) func(string, codecs.Pointer) bool {
	return func(key string, state codecs.Pointer) bool { return each(key, codecs.Value[S](state)) }
}

func (v *View[S]) readEntries(_ context.Context, key string, q entries.Query) ([]entries.Row, error) {
	return v.view.Entries(key, q)
}

// StoredView is a [View] that keeps its rows in a store, usually on disk. Its memory use does not depend on
// the number of keys, and after a restart it reads only the records that the store lacks, if the brokers have topic
// IDs (Kafka 2.8). Rows that retention has removed disappear at once, but stay on disk until the log start has risen
// by an eighth of the log's length.
//
// Its reads can block and fail. They wait while the copy is incomplete: until the view is first ready, and
// while a discarded copy is loaded again. A key is never reported as absent because of a reload or an error.
// The same holds for the entries that [Map.Lookup] and [Map.Page] read from it.
//
// Its methods are safe for concurrent use and may be called from a fold, but not from the ViewConfig's functions.
type StoredView[S any] struct {
	_    [0]*S // prevents conversions to a view of another type
	view *views.Stored
}

// NewStoredView validates t and returns a view that keeps its rows in s, such as the result of
// pebblestore.New. Each view needs its own store. Call [StoredView.Run] to open it.
//
// t.Changed must be nil, because a restart does not deliver the stored rows again.
//
// If a new codec rejects a stored row, t.Undecodable applies when that row is first read. Each key that it skips
// takes memory.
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
// Get waits while the copy is incomplete, and while the key's row is undecodable and a correction may still
// follow in the log. It fails if ctx ends during such a wait, if the store fails, or if Run has returned. A fold
// should return that error: [Retry] applies, and then the flow stops without a dead letter.
func (v *StoredView[S]) Get(ctx context.Context, key string) (state S, ok bool, err error) {
	p, ok, err := v.view.Get(ctx, key)
	return codecs.Value[S](p), ok, err
}

// Range calls each for the keys in bytewise order, until it returns false. It waits and fails like
// [StoredView.Get], and also fails when ctx ends. If it returns nil, it has left out no key that was in the view
// throughout the call.
//
// Range is not a snapshot: it reads about a thousand rows at a time. It holds no lock during the calls, so
// each may be slow and may read the view.
func (v *StoredView[S]) Range(ctx context.Context, each func(key string, state S) bool) error {
	return v.view.Range(ctx, withTypedState(each))
}

func (v *StoredView[S]) readEntries(ctx context.Context, key string, q entries.Query) ([]entries.Row, error) {
	return v.view.Entries(ctx, key, q)
}

// ErrViewUnavailable is matched by the errors of a [StoredView]'s reads. If a fold, timer, tick or transform
// returns such an error, [Retry] applies, but Run then stops instead of writing a dead letter.
var ErrViewUnavailable = usercode.ErrViewUnavailable
