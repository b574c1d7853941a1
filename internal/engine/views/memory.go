package views

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/views/viewrows"
	"github.com/kafkafence/persistence/internal/kafka/follow"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Memory is a view that keeps its decoded rows in memory.
type Memory struct {
	*viewBase
	cfg        Config
	policyLock chan struct{} // held while Config.Undecodable is applied
	index      keyIndex      // for Page
	loaded     chan struct{} // closed under mu once the rows are complete, which is before the calls of Changed that Ready waits for

	// These fields are guarded by mu.
	rows           *viewrows.Table[codecs.Pointer]
	collections    viewrows.Collections
	notifying      map[string][]rowChange // keys with a call of Changed in progress, and their later changes
	pendingChanges []rowChange            // changes that the current update must pass to Changed
	lastExpiry     time.Time              // when tombstones were last expired
	lastRetry      map[int32]time.Time    // by partition; see retryUnknownSchemas
}

// NewMemory validates cfg and returns an empty view.
func NewMemory(cfg Config) (*Memory, error) {
	c, err := newViewBase(cfg)
	if err != nil {
		return nil, err
	}
	v := &Memory{viewBase: c, cfg: cfg, policyLock: make(chan struct{}, 1), notifying: make(map[string][]rowChange)}
	v.loaded = make(chan struct{})
	v.lastRetry = make(map[int32]time.Time)
	v.rows = viewrows.New(func(key string, state codecs.Pointer, exists bool) {
		v.index.record(key, exists)
		v.queueChange(key, state, exists)
	})
	v.countUndecodable = v.rows.Undecodable
	return v, nil
}

// Run follows the topic until ctx is canceled or the view fails.
func (v *Memory) Run(ctx context.Context, kafka []kgo.Opt) error {
	return v.run(func() error { return v.follow(ctx, kafka) })
}

// follow reads the topic in another goroutine, so that it can return as soon as the view fails.
func (v *Memory) follow(ctx context.Context, kafka []kgo.Opt) error {
	read := func(ctx context.Context, cl *kgo.Client) error {
		err := follow.Run(ctx, follow.Config{Client: cl, Topic: v.topic, Sink: memorySink{v, ctx}, Logger: v.log(), StallTimeout: cmp.Or(v.cfg.StallTimeout, defaultStallTimeout)})
		if ctx.Err() != nil { // Run was canceled, or the view has failed and viewBase.run returns that error
			return nil
		}
		return v.diagnose(ctx, cl, err)
	}

	followErr := make(chan error, 1) // buffered, because nobody receives once the view has failed
	go wait.OnGoexit(func() { followErr <- v.withClient(ctx, kafka, read) }, func() { followErr <- fmt.Errorf("flow: the view of %s: %w", v.topic, wait.ErrExited) })

	select {
	case err := <-followErr:
		return err
	case <-v.failureCtx.Done(): // do not wait for the follower: other calls of Changed may be blocked on a mutex that a panic left locked
		return nil
	}
}

// awaitRows blocks until the first load has ended, Run has returned or ctx ends. It reports whether the rows are complete.
func (v *Memory) awaitRows(ctx context.Context) bool {
	if wait.IsClosed(v.loaded) { // unlike the select, this takes no lock
		return true
	}

	select {
	case <-v.loaded:
	case <-v.done:
	case <-ctx.Done():
	}
	return wait.IsClosed(v.loaded)
}

// mustAwaitRows is awaitRows for a read without an error result. A panic keeps a fold from committing the result of an incomplete view.
func (v *Memory) mustAwaitRows() {
	if !v.awaitRows(context.Background()) {
		panic(fmt.Errorf("flow: the view of %s has stopped before its first load: %w", v.topic, usercode.ErrViewUnavailable))
	}
}

// endFirstLoad lets reads proceed, and only then reports the rows to Config.Changed, which may read the view. The caller holds mu.
func (v *Memory) endFirstLoad() {
	if wait.IsClosed(v.loaded) {
		return
	}

	close(v.loaded)
	if v.cfg.Changed == nil {
		return
	}
	for _, key := range v.rows.Keys() {
		state, exists := v.rows.Get(key)
		v.queueChange(key, state, exists)
	}
}

// Get returns a key's state, which is shared, and whether the key exists.
func (v *Memory) Get(key string) (state codecs.Pointer, ok bool) {
	v.mustAwaitRows()
	v.observeKey(key)

	v.mu.RLock()
	defer v.mu.RUnlock()
	return v.rows.Get(key)
}

func (v *Memory) Len() int {
	v.mu.RLock()
	defer v.mu.RUnlock()
	return v.rows.Len()
}

// Range calls each for the keys that exist when it starts, until each returns false. It holds no lock during the calls.
func (v *Memory) Range(each func(key string, state codecs.Pointer) bool) {
	v.mustAwaitRows()
	v.mu.RLock()
	keys := v.rows.Keys()
	v.mu.RUnlock()

	for _, key := range keys {
		if state, ok := v.Get(key); ok && !each(key, state) {
			return
		}
	}
}

// update changes the rows under the lock, and then calls Changed. A view that has failed is not changed.
func (v *Memory) update(change func()) {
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
// Config.Undecodable. It returns false if the view has failed.
func (v *Memory) applyUndecodablePolicy() bool {
	// Partitions report their progress concurrently, but the calls of maySkip must be sequential. The lock also covers the choice
	// of the rows, or two partitions could pass the same row to Config.Undecodable.
	v.policyLock <- struct{}{}
	defer func() { <-v.policyLock }()

	var final map[string]viewrows.Record[codecs.Pointer]
	v.mu.RLock()
	if _, loading := v.oldestAsOf(); !loading && v.failureCtx.Err() == nil { // a loading partition may have the correction
		final = v.rows.FinalErrors()
	}
	key, err := checkUnknownSchemas(v.rows, final)
	v.mu.RUnlock()

	// Many unknown schemas and no readable row may mean a missing permission. Skipping them would leave the view empty.
	if err != nil {
		v.fail("Decode", key, err)
		return false
	}

	// Config.Undecodable is user code, so it runs without mu. Skip ignores a row that has been replaced meanwhile.
	for key, r := range final {
		v.update(v.endFirstLoad) // no partition is loading, and the function may read the view
		if !v.maySkip(key, r.Partition, r.Offset, r.Err) {
			break // maySkip has failed the view
		}
		v.update(func() { v.rows.Skip(key, r) })
	}
	return v.failureCtx.Err() == nil
}

// tombstoneGrace is how long a tombstone is retained, so that it still hides an older row of its key
// that arrives late in another partition.
const tombstoneGrace = time.Minute

// recordProgress stores a partition's read position. It first applies Config.Undecodable to rows that
// are now known to have no correction, so that Status and Sync never report progress past an
// unhandled row. It also expires old tombstones.
func (v *Memory) recordProgress(partition int32, p follow.Progress) {
	v.mu.Lock()
	v.recordLoading(partition, &p)
	if !p.Loading {
		v.rows.Reached(partition, p.Next, p.End)
	}
	undecided, _ := v.rows.Undecodable()
	v.mu.Unlock()

	if undecided > 0 && !v.applyUndecodablePolicy() {
		return
	}

	v.mu.Lock()
	defer v.mu.Unlock()
	v.publishProgress(partition, p)
	if time.Since(v.lastExpiry) >= tombstoneGrace {
		v.lastExpiry = time.Now()
		asOf, _ := v.oldestAsOf()
		v.rows.ExpireTombstones(asOf.Add(-tombstoneGrace))
	}
}
