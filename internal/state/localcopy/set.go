package localcopy

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/cachepool"
	"github.com/kafkafence/persistence/internal/base/memwatch"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/follow"
	"github.com/kafkafence/persistence/store"
)

type Config struct {
	Store        store.Store
	Client       *kgo.Client // must not fetch for anything else
	Topic        string
	Logger       *slog.Logger
	StallTimeout time.Duration // how long a Lease, or with ForView the first load, waits without progress
	KeepUnused   time.Duration // how long a copy that is not followed stays in the store
	FetchBytes   int           // see follow.Config.MaxBytes

	// History returns a value that changes whenever a partition's state is rebuilt. It is nil for a topic
	// whose readers do not use source offsets.
	History func(ctx context.Context, partition int32) (string, error)

	// IsInput reports whether this member consumes a topic. The copies have every tombstone of the log with a source
	// offset in another one. It may be nil, and must not block or change its answers.
	IsInput func(topic string) bool

	// ForView follows every partition, as a view does. Run then fails like follow.Run before OnReady. Use
	// Set.Reader instead of leases.
	ForView bool
	// Inspect is required with ForView. It is called for each row but entries before the row is stored, and may set
	// Row.Unreadable. The row is valid during the call. Calls for one partition are sequential.
	Inspect func(partition int32, row *Row)
	// OnProgress and OnReady are optional, and called like the methods of follow.Sink. The rows that a
	// progress covers are already in the store. OnReady is called again after damage was repaired.
	OnProgress func(partition int32, p follow.Progress)
	OnReady    func()
}

// Set stores the copies of one topic in one store. Call Open, Run and Close, in this order. The other
// methods are safe for concurrent use after Open.
type Set struct {
	forgetMemory func() // called by Close; removes the store's memory from memwatch's count

	cfg              Config
	db               store.DB               // holds the copies of all partitions
	budget           int64                  // bytes of memory for the cache and the overlays
	cache            *cachepool.Pool        // three quarters of budget; the rest is for the overlays
	selectionChanged chan struct{}          // signaled when the partitions to follow or their validations change
	failed           atomic.Pointer[error]  // the first error of the store; set by fail, and reset by Run after a repair
	stop             chan struct{}          // signaled when failed is set, to stop the follower
	leases           atomic.Int64           // the number of leases, which share the overlays' reserve; changes under mu
	hits             atomic.Int64           // the cache hits that the owners have reported to Lease.CountLookups
	misses           atomic.Int64           // the cache misses that the owners have reported to Lease.CountLookups
	reader           atomic.Pointer[Reader] // a view's access to the copies; nil while they are incomplete; changes under mu

	// mu guards copies, and most fields of each copy. It is never held during a call of the store.
	mu     sync.Mutex
	copies map[int32]*localCopy // by partition; an entry is reset but never removed
}

// startupGrace is the least time for which a stored copy is kept after Open, so that the group can assign
// its partition first.
const startupGrace = 10 * time.Minute

// Open opens the store and reads its checkpoints. A store that is damaged or has another layout is cleared.
func Open(ctx context.Context, cfg Config) (*Set, error) {
	db, err := cfg.Store.Open(ctx)
	if err != nil {
		return nil, fmt.Errorf("opening the local store: %w", err)
	}

	budget := db.Stats().CacheBudget
	s := &Set{
		cfg:              cfg,
		db:               db,
		budget:           budget,
		cache:            cachepool.New(budget / 4 * 3),
		selectionChanged: make(chan struct{}, 1),
		stop:             make(chan struct{}, 1),
		copies:           make(map[int32]*localCopy),
	}

	err = s.load()
	if errors.Is(err, store.ErrDamaged) || errors.Is(err, errOtherLayout) {
		err = s.clear(err)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("opening the local store: %w", err), db.Close())
	}
	var offHeap int64
	if reporter, ok := db.(interface{ OffHeapBytes() int64 }); ok {
		offHeap = reporter.OffHeapBytes()
	}
	s.forgetMemory = memwatch.CountStore(offHeap)
	return s, nil
}

var errOtherLayout = errors.New("the local store was written in another layout")

// load checks the store's layout version, and adds a copy for each checkpoint.
func (s *Set) load() error {
	version, found, err := s.db.Get([]byte{versionPrefix})
	isSparse := !s.cfg.ForView && string(version) == sparseLayoutVersion
	switch {
	case err != nil:
		return err
	case !found:
		return s.writeVersion()
	case string(version) != s.layout() && !isSparse:
		return fmt.Errorf("%w: version %.16q, not %s", errOtherLayout, version, s.layout())
	}

	scanErr := s.db.Scan([]byte{checkpointPrefix}, []byte{checkpointPrefix + 1}, func(key, value []byte) bool {
		var stored checkpoint
		if len(key) != len(checkpointKey(0)) || json.Unmarshal(value, &stored) != nil {
			err = fmt.Errorf("%w: checkpoint %q cannot be decoded", store.ErrDamaged, key)
			return false
		}
		if stored.Summary.hasMisplacedValues() {
			err = fmt.Errorf("%w: without support for named states", errOtherLayout)
			return false
		}
		id := int32(binary.BigEndian.Uint32(key[1:]))
		s.addStored(id, stored)
		return true
	})
	return cmp.Or(scanErr, err)
}

// addStored adds a copy that an earlier process has left in the store. It runs during Open, and so needs no lock.
func (s *Set) addStored(id int32, stored checkpoint) {
	c := s.copyLocked(id)
	c.savedCheckpoint = stored.FromStored(time.Now())
	c.progress = follow.Progress{Checkpoint: c.savedCheckpoint, End: c.savedCheckpoint.Next}
	c.writer.summary = stored.Summary
	c.summary = stored.Summary.clone()
	c.hasCheckpoint = true

	// The copy has been unused since it was last fresh. However long ago that was, it stays for startupGrace, or
	// for KeepUnused if that is shorter.
	maxUnused := max(s.cfg.KeepUnused-startupGrace, 0)
	c.unusedSince = wait.Later(c.savedCheckpoint.Fresh, time.Now().Add(-maxUnused))
}

// writeVersion starts a new store. It deletes any data that has no version.
func (s *Set) writeVersion() error {
	return s.db.Write([]store.Op{
		{Kind: store.DeleteRange, Key: []byte{0}, Value: []byte{0xff}},
		{Key: []byte{versionPrefix}, Value: []byte(s.layout())},
	})
}

// clear deletes all copies. The follower must not be running.
func (s *Set) clear(reason error) error {
	s.cfg.Logger.Warn("discarding all local copies and restoring them from Kafka", "reason", reason)
	for _, c := range s.all() {
		c.writing.Lock()
		s.mu.Lock()
		s.resetLocked(c)
		c.existsInTopic = false
		c.reading = false
		s.mu.Unlock()

		c.writer = emptyWriter(s.db, c.id)
		c.savedCheckpoint = follow.Checkpoint{}
		c.unpublished = false
		c.writing.Unlock()
	}

	if err := s.db.Clear(); err != nil {
		return err
	}
	return s.writeVersion()
}

// copyLocked returns a partition's copy, and adds an empty one if there is none.
func (s *Set) copyLocked(id int32) *localCopy {
	c := s.copies[id]
	if c == nil {
		c = &localCopy{
			id:          id,
			writer:      emptyWriter(s.db, id),
			changed:     make(chan struct{}),
			leases:      make(map[*Lease]struct{}),
			unusedSince: time.Now(),
		}
		s.resetLocked(c)
		s.copies[id] = c
	}
	return c
}

func (s *Set) all() []*localCopy {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Values(s.copies))
}

const (
	// flushInterval bounds how much a takeover must read again after a crash.
	flushInterval = 10 * time.Second
	// Damage that is found maxRepairs times within repairWindow is not repaired again.
	maxRepairs   = 3
	repairWindow = 10 * time.Minute
)

// Run keeps the copies up to date until ctx ends, and then returns nil. It repairs damage by reloading all
// copies. Any other error of the store ends it.
func (s *Set) Run(ctx context.Context) error {
	var repairs []time.Time
	for {
		err := s.follow(ctx)
		if ctx.Err() != nil {
			return nil
		}
		if !errors.Is(err, store.ErrDamaged) {
			return err
		}

		repairs = slices.DeleteFunc(repairs, func(at time.Time) bool { return time.Since(at) > repairWindow })
		repairs = append(repairs, time.Now())
		if len(repairs) > maxRepairs {
			return fmt.Errorf("%w; this happened %d times within %v, so check or replace the disk", err, len(repairs), repairWindow)
		}

		if err := s.clear(err); err != nil {
			return fmt.Errorf("clearing the damaged local store: %w", err)
		}
		s.failed.Store(nil)
	}
}

// follow runs the follower and the maintenance until ctx ends or the store fails.
func (s *Set) follow(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	var background sync.WaitGroup
	defer background.Wait()
	defer cancel()

	background.Go(func() {
		// A signal may be left over from damage that has been repaired, so it takes a failure to stop.
		for s.failure() == nil && ctx.Err() == nil {
			select {
			case <-s.stop:
			case <-ctx.Done():
			}
		}
		cancel()
	})
	background.Go(func() {
		wait.Every(ctx, flushInterval, func() {
			if !s.cfg.ForView {
				s.removeUnused()
			}
			_ = s.fail(s.db.Flush()) // fail stops the follower, and Run handles the error
		})
	})

	cfg := follow.Config{
		Client:       s.cfg.Client,
		Topic:        s.cfg.Topic,
		Sink:         sink{s},
		Logger:       s.cfg.Logger,
		StallTimeout: s.cfg.StallTimeout,
		MaxBytes:     s.cfg.FetchBytes,
		Resume:       s.checkpoints,
	}
	if s.cfg.History != nil {
		cfg.History = s.history
	}
	if !s.cfg.ForView {
		cfg.Select = s.followedPartitions
		cfg.Reselect = s.selectionChanged
		cfg.Awaited = s.isAwaitedByTakeover
	}

	err := follow.Run(ctx, cfg)
	return cmp.Or(s.failure(), err)
}

func (s *Set) checkpoints() map[int32]follow.Checkpoint {
	s.mu.Lock()
	defer s.mu.Unlock()
	all := make(map[int32]follow.Checkpoint)
	for id, c := range s.copies {
		if c.hasCheckpoint {
			all[id] = c.progress.Checkpoint
		}
	}
	return all
}

// history returns a value that changes with each rebuild. It prefers that of the partition's owner, whose commit may not be visible yet.
func (s *Set) history(ctx context.Context, id int32) (string, error) {
	history := ""
	s.mu.Lock()
	for l := range s.copyLocked(id).leases {
		history = l.cfg.History
	}
	s.mu.Unlock()

	if history != "" {
		return history, nil
	}
	return s.cfg.History(ctx, id)
}

func (s *Set) followedLocked(c *localCopy) bool {
	return s.cfg.ForView || c.standby || len(c.leases) > 0
}

// followedPartitions returns the followed partitions, each with its latest validation number.
func (s *Set) followedPartitions() map[int32]int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	validations := make(map[int32]int64)
	for id, c := range s.copies {
		if s.followedLocked(c) {
			validations[id] = c.validation
		}
	}
	return validations
}

// isAwaitedByTakeover reports whether a takeover is waiting for a copy, which it does while its Lease is not open.
func (s *Set) isAwaitedByTakeover(id int32) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for l := range s.copyLocked(id).leases {
		if !l.isOpen {
			return true
		}
	}
	return false
}

// Standby replaces the set of partitions that are followed without a Lease. It does not block.
func (s *Set) Standby(partitions []int32) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.copies {
		if c.standby {
			c.standby = false
			c.unusedSince = time.Now()
		}
	}
	for _, id := range partitions {
		s.copyLocked(id).standby = true
	}
	wait.Notify(s.selectionChanged)
}

func (s *Set) isUnusedLocked(c *localCopy) bool {
	inUse := c.reading || s.followedLocked(c)
	return c.hasCheckpoint && !inUse && time.Since(c.unusedSince) >= s.cfg.KeepUnused
}

// removeUnused deletes the copies that have not been followed for KeepUnused.
func (s *Set) removeUnused() {
	for _, c := range s.all() {
		s.mu.Lock()
		candidate := s.isUnusedLocked(c)
		s.mu.Unlock()
		if !candidate {
			continue // withWriter would wait for the copy's writer, and delay the flush of all copies
		}

		_ = s.withWriter(c.id, func(c *localCopy) error { // an error stops the follower
			s.mu.Lock()
			unused := s.isUnusedLocked(c)
			if unused {
				c.hasCheckpoint = false // under the same lock, so that the follower cannot resume the copy
			}
			s.mu.Unlock()
			if !unused {
				return nil
			}

			s.cfg.Logger.Info("removing the local copy of a partition that is no longer needed", "partition", c.id, "unused_for", s.cfg.KeepUnused)
			return s.discard(c)
		})
	}
}

// fail records the first error of the store, and stops the follower. Damage also ends the open leases.
// It returns err with its context, and nil for nil.
func (s *Set) fail(err error) error {
	if err == nil {
		return nil
	}
	err = fmt.Errorf("local store of %s: %w", s.cfg.Topic, err)

	s.mu.Lock()
	first := s.failed.CompareAndSwap(nil, &err)
	s.endReaderLocked()
	var ended []*Lease
	for _, c := range s.copies {
		if first && errors.Is(err, store.ErrDamaged) {
			ended = append(ended, s.endLeasesLocked(c, "the store is damaged")...)
		}
		c.notifyLocked()
	}
	s.mu.Unlock()

	notifyEnded(ended)
	wait.Notify(s.stop)
	return err
}

func (s *Set) failure() error {
	if err := s.failed.Load(); err != nil {
		return *err
	}
	return nil
}

// Close closes the store, after Run has returned.
func (s *Set) Close() error {
	defer s.forgetMemory()
	if err := s.db.Close(); err != nil && s.failure() == nil {
		return fmt.Errorf("closing the local store: %w", err)
	}
	return nil
}

type Status struct {
	Partition     int32
	Leased        bool
	Standby       bool  // listed in the last call of Set.Standby
	Loading       bool  // the first read of the log is not complete
	Start         int64 // the log's start offset
	Position, End int64 // the next offset to read, and the last high watermark seen
	// Reached is a time before which the copy has every committed record. It is zero until a copy has caught
	// up in this process. It is about a second old for a followed partition that keeps up.
	Reached  time.Time
	Keys     int64 // see Summary.Keys
	Records  int64 // records read by this process
	Bytes    int64 // their keys and values
	Discards int   // times that this process has discarded the copy
	Err      error // the error of the last request, which is retried
}

func (c *localCopy) statusLocked() Status {
	p := &c.progress
	return Status{
		Partition: c.id,
		Leased:    len(c.leases) > 0,
		Standby:   c.standby,
		Loading:   p.Loading,
		Start:     p.LogStart,
		Position:  p.Next,
		End:       p.End,
		Reached:   p.Reached,
		Keys:      c.summary.Keys(),
		Records:   c.records,
		Bytes:     c.bytes,
		Discards:  c.discards,
		Err:       p.Err,
	}
}

// Status describes the copies that are stored or followed, sorted by partition.
func (s *Set) Status() (all []Status) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(s.copies)) {
		if c := s.copies[id]; c.hasCheckpoint || s.followedLocked(c) {
			all = append(all, c.statusLocked())
		}
	}
	return all
}

// Stats returns the statistics of the store, and the totals of Lease.CountLookups.
func (s *Set) Stats() (stats store.Stats, hits, misses int64) {
	return s.db.Stats(), s.hits.Load(), s.misses.Load()
}

// layout returns the version with which the Set starts a store. Copies that were made with Config.ForView lack headers and
// indexes that an owner needs, and the other way round.
func (s *Set) layout() string {
	if s.cfg.ForView {
		return viewLayoutVersion
	}
	return layoutVersion
}

// localCopy is the state of one partition's copy.
type localCopy struct {
	id int32

	// writing serializes all changes of the copy in the store. It is taken before Set.mu.
	writing         sync.Mutex
	writer          writer
	savedCheckpoint follow.Checkpoint // the last checkpoint written; its LogStart is behind the log's until trim has run
	sweptAt         time.Time
	unpublished     bool // the store has changed since the last progress

	// These fields are guarded by Set.mu. progress and summary cover exactly the rows in the store.
	progress      follow.Progress
	summary       Summary
	hasCheckpoint bool          // the store has a checkpoint of the copy
	untrimmed     bool          // the store may have rows below the log start
	changed       chan struct{} // closed and replaced whenever progress changes
	leases        map[*Lease]struct{}
	standby       bool
	reading       bool  // the follower may still change the copy, even if nobody needs it any more
	existsInTopic bool  // the follower reports the partition; only with Config.ForView
	validation    int64 // the number of validations requested
	unusedSince   time.Time
	bytes         int64 // keys and values read by this process
	records       int64
	discards      int
}

// notifyLocked wakes the leases that are waiting for the copy.
func (c *localCopy) notifyLocked() {
	close(c.changed)
	c.changed = make(chan struct{})
}

// Substitute is a store for tests. The LocalStore option uses it only in place of an earlier option's store.
type Substitute struct {
	store.Store
	// SnapshotTopic is the topic that the test has set for any service. A stateless one ignores it.
	SnapshotTopic string
	// ForStep returns the store for the step of a job that has the given snapshot topic, or nil for another topic. A job
	// applies each step's options after those of the test.
	ForStep func(snapshotTopic string) store.Store
}

// Replace returns the store to open in place of the one that a module's options have chosen. The zero Substitute
// replaces none.
func (s Substitute) Replace(chosen store.Store, snapshotTopic string) store.Store {
	if _, replaced := chosen.(Substitute); replaced || s.ForStep == nil {
		return chosen
	}
	forStep := s.ForStep(snapshotTopic)
	if forStep == nil {
		return chosen
	}

	if layered, ok := chosen.(Layered); ok {
		return layered.Over(forStep)
	}
	return forStep
}

// Layered is a store for tests that wraps another. Substitute.Replace keeps the wrapper, and replaces only the store below it.
type Layered struct {
	store.Store
	Over func(store.Store) store.Store
}
