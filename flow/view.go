package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/rows"
	"github.com/kafkafence/persistence/internal/wait"
)

// Table configures a [View].
type Table[S any] struct {
	// Topic is the compacted topic to read, such as the snapshot topic of this or another service.
	// Required.
	Topic string
	// Codec decodes the record values. For a flow's snapshot topic, use that flow's codec. Required.
	Codec Codec[S]
	// Changed, if not nil, is called after each change of a row, including during the initial load. For
	// a deleted row, state is the zero value and ok is false. Calls are ordered per key and may be
	// concurrent for different keys.
	//
	// Changed must return quickly, because it blocks updates of the view. If it panics or calls
	// runtime.Goexit, [View.Run] fails and Changed is not called again.
	Changed func(key string, state S, ok bool)
	// Logger receives the view's log messages. The default is slog.Default().
	Logger *slog.Logger
	// Undecodable is called for a key whose latest row the codec cannot decode. Rows that were already
	// replaced or deleted are ignored. If it returns nil, the key is absent from the view until it is
	// written again. If it returns an error, or is not set, [View.Run] fails. Calls are sequential, and
	// are repeated when a partition is reloaded.
	Undecodable func(key string, err error) error
	// MaxStaleness makes View.Ready fail while ViewStatus.Staleness is above it. It must be at least 10 seconds. The
	// default, 0, is no limit.
	MaxStaleness time.Duration
	// StallTimeout is how long View.Run retries without progress before the view is first ready. The default is 3 minutes.
	StallTimeout time.Duration
}

// View is a read-only, in-memory copy of all partitions of a compacted topic, like a GlobalKTable in
// Kafka Streams or a View in goka. It contains only committed records, normally within milliseconds
// of their commit.
//
// Its methods are safe for concurrent use and may be called from a fold. Lookups are not repeatable:
// an event that is folded again after a crash may see newer rows than the first time.
type View[S any] struct {
	table      Table[S]
	ready      chan struct{}
	done       chan struct{}           // closed when Run returns
	failureCtx context.Context         // canceled, with the cause, when a Table callback or an undecodable row fails the view
	setFailure context.CancelCauseFunc // cancels failureCtx, which makes Run return

	policyLock chan struct{} // held while Table.Undecodable is applied
	err        error         // Run's result; read only after done is closed

	mu             sync.RWMutex
	rows           *rows.Table[S]
	partitions     map[int32]persistence.TableProgress
	notifying      map[string][]rowChange[S] // keys with a call of Changed in progress, and their later changes
	pendingChanges []rowChange[S]            // changes that the current update must pass to Changed
	startedAt      time.Time                 // when Run was called
	lastExpiry     time.Time                 // when tombstones were last expired
}

// minMaxStaleness is above the staleness of a healthy view.
const minMaxStaleness = 10 * time.Second

// rowChange holds the arguments for one call of Table.Changed.
type rowChange[S any] struct {
	key    string
	state  S
	exists bool
}

// NewView validates t and returns an empty view. Call [View.Run] to load it.
func NewView[S any](t Table[S]) (*View[S], error) {
	var errs []error
	if t.Topic == "" {
		errs = append(errs, errors.New("a Topic is required"))
	}
	if t.MaxStaleness != 0 && t.MaxStaleness < minMaxStaleness {
		errs = append(errs, fmt.Errorf("MaxStaleness is %v; use at least %v, or 0 for no limit", t.MaxStaleness, minMaxStaleness))
	}
	if t.StallTimeout < 0 {
		errs = append(errs, fmt.Errorf("StallTimeout is %v; it must not be negative", t.StallTimeout))
	}
	if err := errors.Join(append(errs, checkCodec(t.Codec))...); err != nil {
		return nil, fmt.Errorf("flow: invalid Table: %w", err)
	}
	v := &View[S]{table: t, ready: make(chan struct{}), done: make(chan struct{}), policyLock: make(chan struct{}, 1),
		partitions: make(map[int32]persistence.TableProgress), notifying: make(map[string][]rowChange[S])}
	v.failureCtx, v.setFailure = context.WithCancelCause(context.Background())
	v.rows = rows.New(v.queueChange)
	return v, nil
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
// [ErrOtherCodec]), and on a panic in Table.Changed.
func (v *View[S]) Run(ctx context.Context, kafka ...kgo.Opt) error {
	v.mu.Lock()
	alreadyRun := !v.startedAt.IsZero()
	v.startedAt = cmp.Or(v.startedAt, time.Now())
	v.mu.Unlock()
	if alreadyRun {
		return errors.New("flow: View.Run was already called; create a new View")
	}
	defer close(v.done)
	followCtx, stop := context.WithCancel(ctx)
	defer stop()
	table := persistence.Table{Topic: v.table.Topic, StallTimeout: v.table.StallTimeout, Logger: v.table.Logger,
		Each: v.put, Remove: v.remove, Trim: v.trim, Forget: v.beginReload, CaughtUp: v.endReload, Progress: v.recordProgress,
		Ready: func() {
			if v.failureCtx.Err() == nil {
				close(v.ready)
			}
		}}
	followErr := make(chan error, 1)
	go wait.OnGoexit(func() { followErr <- table.Follow(followCtx, kafka...) }, func() { followErr <- fmt.Errorf("flow: the view of %s: %w", v.table.Topic, wait.ErrExited) })
	select {
	case v.err = <-followErr:
	case <-v.failureCtx.Done(): // do not wait for Follow: other calls of Changed may be blocked on a mutex that a panic left locked
	}
	v.err = cmp.Or(context.Cause(v.failureCtx), v.err)
	return v.err
}

// Ready blocks until the view contains everything that was committed when Run started. It fails if
// ctx is canceled or Run returns first.
//
// Ready is suitable for a readiness probe. After Run has failed it returns Run's error, even if the
// view was ready before, because the rows are no longer updated. It also fails while the view's
// staleness exceeds Table.MaxStaleness.
func (v *View[S]) Ready(ctx context.Context) error {
	select {
	case <-v.ready:
	case <-v.done:
	case <-ctx.Done():
	}
	stopped := isClosed(v.done)
	switch {
	case stopped && v.err != nil:
		return v.err
	case isClosed(v.ready):
		return v.checkStaleness()
	case stopped:
		return fmt.Errorf("flow: the view of %s stopped before it finished loading", v.table.Topic)
	default:
		return fmt.Errorf("flow: the view of %s is still loading: %w", v.table.Topic, context.Cause(ctx))
	}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// Get returns a key's state and whether the key exists. It reads memory only and does not wait for
// the view to be ready. The state is shared and must not be modified.
func (v *View[S]) Get(key string) (state S, ok bool) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	return v.rows.Get(key)
}

// Len returns the number of keys in the view.
func (v *View[S]) Len() int {
	v.mu.RLock()
	defer v.mu.RUnlock()
	return v.rows.Len()
}

// All iterates, in no particular order, over the keys that exist when the iteration starts. It
// yields each key's current state and skips keys that were deleted in the meantime. It copies the
// key list and holds no lock while yielding, so the loop body may be slow.
func (v *View[S]) All() iter.Seq2[string, S] {
	return func(yield func(string, S) bool) {
		v.mu.RLock()
		keys := v.rows.Keys()
		v.mu.RUnlock()
		for _, key := range keys {
			if state, ok := v.Get(key); ok && !yield(key, state) {
				return
			}
		}
	}
}

// put decodes and applies a record.
func (v *View[S]) put(partition int32, s persistence.Snapshot) error {
	if v.failureCtx.Err() != nil {
		return context.Cause(v.failureCtx)
	}
	key := string(s.Key)
	r := rows.Record[S]{Partition: partition, Offset: s.LogOffset, Timestamp: s.Timestamp.UnixMilli(), Tombstone: s.Value == nil}
	if !r.Tombstone {
		r.Err = v.guard("Decode", key, func() error {
			version, err := versionOf(v.table.Codec, codecTagOf(s.Headers))
			if err == nil {
				r.State, err = v.table.Codec.Decode(s.Value, version)
			}
			return err
		})
	}
	v.update(func() { v.rows.Put(key, r) })
	return nil
}

func (v *View[S]) remove(partition int32, key []byte) {
	v.update(func() { v.rows.Remove(string(key), partition) })
}

func (v *View[S]) trim(partition int32, logStart int64) {
	v.update(func() { v.rows.Trim(partition, logStart) })
}

func (v *View[S]) beginReload(partition int32) { v.update(func() { v.rows.BeginReload(partition) }) }
func (v *View[S]) endReload(partition int32)   { v.update(func() { v.rows.EndReload(partition) }) }

// update changes the rows under the lock, and then calls Changed. A view that has failed is not changed.
func (v *View[S]) update(change func()) {
	v.mu.Lock()
	if v.failureCtx.Err() == nil {
		change()
	}
	changes := v.pendingChanges
	v.pendingChanges = nil
	v.mu.Unlock()
	for _, c := range changes {
		v.notify(c)
	}
}

// applyUndecodablePolicy passes the undecodable rows that no later record corrects to
// Table.Undecodable. It returns false if the view has failed.
func (v *View[S]) applyUndecodablePolicy() bool {
	v.policyLock <- struct{}{}
	defer func() { <-v.policyLock }()
	var final map[string]rows.Record[S]
	v.mu.RLock()
	if _, loading := v.oldestAsOf(); !loading && v.failureCtx.Err() == nil { // a loading partition may have the correction
		final = v.rows.FinalErrors()
	}
	v.mu.RUnlock()
	for key, r := range final {
		cause := fmt.Errorf("the row at offset %d of partition %d cannot be decoded: %w", r.Offset, r.Partition, r.Err)
		if v.table.Undecodable == nil {
			v.fail("Decode", key, fmt.Errorf("%w; correct or delete the row, or set Table.Undecodable", cause))
			break
		}
		if err := v.guard("Undecodable", key, func() error { return v.table.Undecodable(key, cause) }); err != nil {
			v.fail("Undecodable", key, err)
			break
		}
		v.update(func() { v.rows.Skip(key, r) })
	}
	return v.failureCtx.Err() == nil
}

func codecTagOf(headers []kgo.RecordHeader) string {
	for _, h := range headers {
		if h.Key == codecHeader {
			return string(h.Value)
		}
	}
	return ""
}

// queueChange queues a change for Table.Changed; the caller holds mu. If another partition's
// goroutine is already reporting the key, that goroutine reports this change too, which keeps the
// key's changes in order.
func (v *View[S]) queueChange(key string, state S, exists bool) {
	if v.table.Changed == nil {
		return
	}
	c := rowChange[S]{key, state, exists}
	if waiting, busy := v.notifying[key]; busy {
		v.notifying[key] = append(waiting, c)
	} else {
		v.notifying[key], v.pendingChanges = nil, append(v.pendingChanges, c)
	}
}

// notify calls Table.Changed for a change and for any further changes of that key that are queued
// meanwhile. The caller must not hold mu, because Changed may call Get. Calls stop once the view has
// failed, because a panic may have left one of the user's mutexes locked.
func (v *View[S]) notify(c rowChange[S]) {
	for more := true; more && v.failureCtx.Err() == nil; c, more = v.nextChange(c.key) {
		if err := v.guard("Changed", c.key, func() error { v.table.Changed(c.key, c.state, c.exists); return nil }); err != nil {
			v.fail("Changed", c.key, err)
		}
	}
}

// guard runs a user callback and converts a panic into an error. If the callback calls
// runtime.Goexit, which ends the goroutine that reads the topic, guard fails the view.
func (v *View[S]) guard(callback, key string, call func() error) (err error) {
	wait.OnGoexit(func() { err = guard(call) }, func() { v.fail(callback, key, wait.ErrExited) })
	return err
}

// fail logs the error of the named callback and makes Run return it.
func (v *View[S]) fail(callback, key string, cause error) {
	err := fmt.Errorf("flow: %s: key %q: %w", callback, key, cause)
	cmp.Or(v.table.Logger, slog.Default()).Error("view failed, stopping it", "topic", v.table.Topic, "error", err)
	v.setFailure(err)
}

// nextChange dequeues a change of key that arrived while Table.Changed was running for it. If there
// is none, it marks the key as idle.
func (v *View[S]) nextChange(key string) (c rowChange[S], more bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	waiting := v.notifying[key]
	if len(waiting) == 0 {
		delete(v.notifying, key)
		return c, false
	}
	v.notifying[key] = waiting[1:]
	return waiting[0], true
}
