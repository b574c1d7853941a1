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
)

// Table says what a View is of.
type Table[S any] struct {
	// Topic is compacted: the snapshots of a flow, of this or another service, or any other. Required.
	Topic string
	// Codec is that of the flow that writes to it, or one that decodes the values. Required.
	Codec Codec[S]
	// Changed is called after each change of a row, from the first one on, in the order of each key's
	// changes, and for several keys at once. A row that is gone has the zero state, and there is false. It
	// must be quick, since the table waits for it. Its panic ends View.Run, as does runtime.Goexit, and it is called no
	// more. May be nil.
	Changed func(key string, state S, there bool)
	// Logger is slog.Default() by default.
	Logger *slog.Logger
	// Undecodable is the policy for a key whose latest row the codec rejects. Rows that were already replaced or deleted
	// do not count. If it returns nil, the key is absent from the view until it is written again. An error ends View.Run,
	// which is the default. Calls are sequential, and are repeated when a partition is reloaded.
	Undecodable func(key string, err error) error
	// MaxStaleness makes View.Ready fail while ViewStatus.Staleness is above it. It must be at least 10 seconds. The
	// default, 0, is no limit.
	MaxStaleness time.Duration
	// StallTimeout is how long View.Run retries without progress before the view is first ready. The default is 3 minutes.
	StallTimeout time.Duration
}

// View is a read-only copy of a table that somebody else writes to, all of it, in memory. It has what
// is committed, some milliseconds later. Its methods may be called by any goroutine, also in a fold: an
// event that is folded again, after a crash, may find a newer table than the first time.
type View[S any] struct {
	table  Table[S]
	ready  chan struct{}
	ended  chan struct{}           // closed when Run is over
	sound  context.Context         // until the table's functions end the view; its cause is why
	breaks context.CancelCauseFunc // ends it, and Run

	policy chan struct{} // held while Table.Undecodable is applied
	err    error         // of Run; read after ended

	mu         sync.RWMutex
	rows       *rows.Table[S]
	partitions map[int32]persistence.TableProgress
	told       map[string][]news[S] // keys with a call of Changed in progress, and their later changes
	untold     []news[S]            // changes that the current update must pass to Changed
	began      time.Time            // when Run was called
	expired    time.Time            // when tombstones were last expired
}

// minMaxStaleness is above the staleness of a healthy view.
const minMaxStaleness = 10 * time.Second

// news is a change of a row, for Changed.
type news[S any] struct {
	key   string
	state S
	there bool
}

// NewView checks a table. Run fills the view.
func NewView[S any](t Table[S]) (*View[S], error) {
	var faults []error
	if t.Topic == "" {
		faults = append(faults, errors.New("Topic: required"))
	}
	if t.MaxStaleness != 0 && t.MaxStaleness < minMaxStaleness {
		faults = append(faults, fmt.Errorf("MaxStaleness is %v; use at least %v, or 0 for no limit", t.MaxStaleness, minMaxStaleness))
	}
	if t.StallTimeout < 0 {
		faults = append(faults, fmt.Errorf("StallTimeout is %v; it must not be negative", t.StallTimeout))
	}
	if err := errors.Join(append(faults, check(t.Codec))...); err != nil {
		return nil, fmt.Errorf("flow: invalid Table: %w", err)
	}
	v := &View[S]{table: t, ready: make(chan struct{}), ended: make(chan struct{}), policy: make(chan struct{}, 1),
		partitions: make(map[int32]persistence.TableProgress), told: make(map[string][]news[S])}
	v.sound, v.breaks = context.WithCancelCause(context.Background())
	v.rows = rows.New(v.changed)
	return v, nil
}

// Run keeps the view up to date until ctx ends, and returns nil then. It can be called once. The options
// say how the cluster is reached; what they say about groups and topics does not count, so that they may be
// those of a module, but for hooks that register something with a client, as kprom does: these need an
// instance of their own. Broker errors are retried; see Status. Errors are those of persistence.Table.Follow, an
// undecodable row (such as ErrNewerSnapshot or ErrOtherCodec), and a panic of Changed. The view keeps its rows afterwards.
func (v *View[S]) Run(ctx context.Context, kafka ...kgo.Opt) error {
	v.mu.Lock()
	again := !v.began.IsZero()
	v.began = cmp.Or(v.began, time.Now())
	v.mu.Unlock()
	if again {
		return errors.New("flow: View.Run was already called; create a new View")
	}
	defer close(v.ended)
	following, stop := context.WithCancel(ctx)
	defer stop()
	table := persistence.Table{Topic: v.table.Topic, StallTimeout: v.table.StallTimeout, Logger: v.table.Logger,
		Each: v.put, Remove: v.remove, Trim: v.trim, Forget: v.forget, CaughtUp: v.sweep, Progress: v.progress,
		Ready: func() {
			if v.sound.Err() == nil {
				close(v.ready)
			}
		}}
	followed := make(chan error, 1)
	go unlessExited(func() { followed <- table.Follow(following, kafka...) }, func() { followed <- fmt.Errorf("flow: the view of %s: %w", v.table.Topic, errExited) })
	select {
	case v.err = <-followed:
	case <-v.sound.Done(): // Follow waits for other calls of Changed, and they may for a mutex that the panic has left locked
	}
	v.err = cmp.Or(context.Cause(v.sound), v.err)
	return v.err
}

// Ready blocks until the view has everything that was committed when Run began. The error says that
// Run is over before that, or is ctx's. Once Run has failed it is Run's, also of a view that was ready: what it
// has grows old, and a probe can tell by this. It also fails while the view is staler than Table.MaxStaleness.
func (v *View[S]) Ready(ctx context.Context) error {
	select {
	case <-v.ready:
	case <-v.ended:
	case <-ctx.Done():
	}
	over := isClosed(v.ended)
	switch {
	case over && v.err != nil:
		return v.err
	case isClosed(v.ready):
		return v.checkStaleness()
	case over:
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

// Get returns a key's state, which must not be changed, and whether there is one. It does not block.
func (v *View[S]) Get(key string) (state S, there bool) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	return v.rows.Get(key)
}

// Len is how many keys there are.
func (v *View[S]) Len() int {
	v.mu.RLock()
	defer v.mu.RUnlock()
	return v.rows.Len()
}

// All goes through all keys that there are when it begins, in no order, with the state that each has when
// its turn comes. It needs memory for the keys, and the loop may take its time.
func (v *View[S]) All() iter.Seq2[string, S] {
	return func(yield func(string, S) bool) {
		v.mu.RLock()
		keys := v.rows.Keys()
		v.mu.RUnlock()
		for _, key := range keys {
			if state, there := v.Get(key); there && !yield(key, state) {
				return
			}
		}
	}
}

// put decodes and applies a record.
func (v *View[S]) put(partition int32, s persistence.Snapshot) error {
	if v.sound.Err() != nil {
		return context.Cause(v.sound)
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

func (v *View[S]) forget(partition int32) { v.update(func() { v.rows.BeginReload(partition) }) }
func (v *View[S]) sweep(partition int32)  { v.update(func() { v.rows.EndReload(partition) }) }

// update changes the rows under the lock, and then calls Changed. A view that has failed is not changed.
func (v *View[S]) update(change func()) {
	v.mu.Lock()
	if v.sound.Err() == nil {
		change()
	}
	changes := v.untold
	v.untold = nil
	v.mu.Unlock()
	for _, n := range changes {
		v.tell(n)
	}
}

// applyPolicy passes the final undecodable rows to Table.Undecodable, and reports whether the view goes on.
func (v *View[S]) applyPolicy() bool {
	v.policy <- struct{}{}
	defer func() { <-v.policy }()
	var final map[string]rows.Record[S]
	v.mu.RLock()
	if _, loading := v.oldest(); !loading && v.sound.Err() == nil { // a loading partition may have the correction
		final = v.rows.FinalErrors()
	}
	v.mu.RUnlock()
	for key, r := range final {
		cause := fmt.Errorf("the row at offset %d of partition %d cannot be decoded: %w", r.Offset, r.Partition, r.Err)
		if v.table.Undecodable == nil {
			v.end("Decode", key, fmt.Errorf("%w; correct or delete the row, or set Table.Undecodable", cause))
			break
		}
		if err := v.guard("Undecodable", key, func() error { return v.table.Undecodable(key, cause) }); err != nil {
			v.end("Undecodable", key, err)
			break
		}
		v.update(func() { v.rows.Skip(key, r) })
	}
	return v.sound.Err() == nil
}

func codecTagOf(headers []kgo.RecordHeader) string {
	for _, h := range headers {
		if h.Key == codecHeader {
			return string(h.Value)
		}
	}
	return ""
}

// changed queues a change for Changed; the caller holds the lock. If another partition's goroutine is already reporting
// the key, that goroutine reports this change too, which keeps the key's changes in order.
func (v *View[S]) changed(key string, state S, there bool) {
	if v.table.Changed == nil {
		return
	}
	n := news[S]{key, state, there}
	if waiting, busy := v.told[key]; busy {
		v.told[key] = append(waiting, n)
	} else {
		v.told[key], v.untold = nil, append(v.untold, n)
	}
}

// tell calls Changed without the lock, since that may call Get. After a panic it does not: Changed may have left a
// mutex of its own locked.
func (v *View[S]) tell(n news[S]) {
	for more := true; more && v.sound.Err() == nil; n, more = v.next(n.key) {
		if err := v.guard("Changed", n.key, func() error { v.table.Changed(n.key, n.state, n.there); return nil }); err != nil {
			v.end("Changed", n.key, err)
		}
	}
}

// guard is guard for a function of the table's. If that ends its goroutine, which was to go on with the table, the view
// ends.
func (v *View[S]) guard(what, key string, call func() error) (err error) {
	unlessExited(func() { err = guard(call) }, func() { v.end(what, key, errExited) })
	return err
}

// end ends Run for what a function of the table's has done.
func (v *View[S]) end(what, key string, why error) {
	err := fmt.Errorf("flow: %s: key %q: %w", what, key, why)
	cmp.Or(v.table.Logger, slog.Default()).Error("view failed, stopping it", "topic", v.table.Topic, "error", err)
	v.breaks(err)
}

// next is what has come of a key while Changed was told of it.
func (v *View[S]) next(key string) (n news[S], more bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	waiting := v.told[key]
	if len(waiting) == 0 {
		delete(v.told, key)
		return n, false
	}
	v.told[key] = waiting[1:]
	return waiting[0], true
}
