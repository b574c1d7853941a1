package rowcache

import (
	"bytes"
	"iter"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/kafkafence/persistence/store"
)

// Backend is the store behind a Cache. Its reads are those of store.DB. The Cache calls Write and StartFlush one at a time.
type Backend interface {
	store.MultiGetter
	Get(key []byte) (value []byte, found bool, err error)
	// Scan reads the store as it was at one moment before the first call of each.
	Scan(from, to []byte, each func(key, value []byte) bool) error
	// Write is atomic, and does not retain the batch.
	Write(Batch) error
	// StartFlush begins to make all earlier writes durable. await blocks until that is done or has failed. Any goroutine may
	// call it, any number of times.
	StartFlush() (await func() error)
}

// Batch is one write of a Backend. It is no slice of operations, because that would need more memory than small rows do.
type Batch struct {
	Ops   iter.Seq[store.Op]
	Len   int // the number of operations
	Bytes int // the length of their keys and values
}

// MaxLimit is the most memory that a Cache uses. More would make writes wait too long for a drain.
const MaxLimit = 128 << 20

// Config configures a Cache. Its functions are called one at a time, and must not block.
type Config struct {
	// Limit returns the bytes of memory for rows and batches. A change takes effect with the next write.
	Limit func() int64
	// MaxUnflushed is the number of written bytes after which a flush starts, even if they have only replaced each other. A
	// crash loses at most twice as many, or two writes if they are larger.
	MaxUnflushed int64
	// OnResize is told the bytes of memory that the rows use, without the batches.
	OnResize func(bytes int64)
}

// Cache has the methods of store.DB that read and write, with the same contracts. It is safe for concurrent use. A call that needs
// no Backend does not notice that the Backend has failed.
type Cache struct {
	backend Backend
	cfg     Config

	// writing serializes writes and drains, and guards the following fields. It is the first lock to take.
	writing    sync.Mutex
	backlog    int64        // the memory of the batches that the backend may not have flushed
	unflushed  int64        // the bytes written since the last flush began
	awaitFlush func() error // waits for that flush

	// batches counts the calls of Backend.Write that have begun. It changes under writing. Scan reads it to detect a batch
	// that was written between its view of the young generation and its read of the backend.
	batches atomic.Int64

	sorting sync.Mutex // held while a view opens; guards the sorted runs of a generation; taken before mu

	// mu guards the generations. They change only with writing held too, so its holder reads them without mu.
	mu    sync.RWMutex
	young *generation   // the writes that the backend does not have yet
	old   []*generation // drained generations, which only answer reads; newest first
}

// New returns an empty cache. Nothing else may write to the backend.
func New(backend Backend, cfg Config) *Cache {
	c := &Cache{backend: backend, cfg: cfg, awaitFlush: func() error { return nil }}
	c.young = newGeneration(chunkSizeFor(c.limit()))
	return c
}

func (c *Cache) limit() int64 { return min(c.cfg.Limit(), MaxLimit) }

// Write applies operations atomically and in order. It may wait for the backend.
func (c *Cache) Write(ops []store.Op) error {
	batch := Batch{Ops: slices.Values(ops), Len: len(ops)}
	for _, op := range ops {
		batch.Bytes += len(op.Key) + len(op.Value)
	}

	c.writing.Lock()
	defer c.writing.Unlock()

	limit := c.limit()
	needed := demandOf(batch, max(c.young.chunkSize, chunkSizeFor(limit)))
	if err := c.flushIfDue(batch, needed, limit); err != nil {
		return err
	}

	c.unflushed += int64(batch.Bytes)
	if !needed.fits(limit) || slices.ContainsFunc(ops, isUncacheable) {
		return c.writeThrough(batch)
	}
	if err := c.makeRoom(needed.rows); err != nil {
		return err
	}

	c.mu.Lock()
	for _, op := range ops {
		c.young.apply(op)
	}
	c.mu.Unlock()
	c.cfg.OnResize(c.size())
	return nil
}

// Flush blocks until all earlier writes would survive a crash. Later writes wait only for its drain.
func (c *Cache) Flush() error {
	c.writing.Lock()
	err := c.startFlush()
	await := c.awaitFlush
	c.writing.Unlock()

	if err != nil {
		return err
	}
	return await()
}

// The caller of the methods from here to size holds c.writing.

// flushIfDue passes the cached writes (the young generation) to the backend and starts a flush, if adding write
// would exceed the memory limit or MaxUnflushed. needed is the memory for write. A load is a series of writes
// that hardly ever replace a row, as in a recovery.
func (c *Cache) flushIfDue(write Batch, needed demand, limit int64) error {
	together := c.young.demand().plus(needed)
	isFull := !together.fits(limit)
	isFarAhead := c.unflushed+int64(write.Bytes) > c.cfg.MaxUnflushed

	// A load gets only half of the memory and keeps no rows, because the garbage collector doubles what they cost the process.
	isFullOfLoad := c.young.isLoad() && !together.fits(limit/2)
	if !isFull && !isFarAhead && !isFullOfLoad {
		return nil
	}

	err := c.startFlush()
	if isFullOfLoad {
		c.keepOld(0)
	}
	return err
}

// startFlush passes the cached writes to the backend, and begins to make them durable. It waits for the previous
// flush first, which bounds what a crash loses when the disk is slow.
func (c *Cache) startFlush() error {
	if err := c.awaitFlush(); err != nil {
		return err
	}
	if err := c.drain(); err != nil {
		return err
	}

	c.awaitFlush = c.backend.StartFlush()
	c.unflushed = 0
	return nil
}

// drain writes the young generation, which holds all writes since the last drain, to the backend in one sorted
// batch. The generation then becomes an old one, which only answers reads. After an error it is still the young
// one.
func (c *Cache) drain() error {
	drained := c.young
	if drained.rows == 0 {
		return nil
	}

	v := c.openView()
	defer v.close()
	if err := c.store(Batch{Ops: v.ops, Len: drained.rows, Bytes: drained.rowBytes}); err != nil {
		return err
	}

	next := newGeneration(chunkSizeFor(c.limit()))
	c.mu.Lock()
	c.young = next
	c.old = slices.Insert(c.old, 0, drained)
	c.mu.Unlock()

	c.keepOld(min(len(c.old), maxOld))
	return nil
}

// writeThrough passes a write to the backend. It empties the cache first, so that no reader finds a row that the write has replaced.
func (c *Cache) writeThrough(batch Batch) error {
	if err := c.drain(); err != nil {
		return err
	}
	c.keepOld(0)
	return c.store(batch)
}

func (c *Cache) store(batch Batch) error {
	memory := batchMemory(batch.Len, batch.Bytes)
	if err := c.makeRoom(memory); err != nil {
		return err
	}

	c.backlog += memory
	c.batches.Add(1)
	return c.backend.Write(batch)
}

// makeRoom frees memory until the given bytes fit into the limit, or only the young generation is left.
//
// The backlog is the memory of the batches that the backend may not have flushed. Freeing it waits for a flush.
func (c *Cache) makeRoom(bytes int64) error {
	available := c.limit() - bytes

	// The backlog goes first, because its flush has usually ended long ago.
	if c.backlog > 0 && c.size()+c.backlog > available {
		await := c.backend.StartFlush()
		if err := await(); err != nil {
			return err
		}
		c.backlog = 0
	}

	for len(c.old) > 0 && c.size() > available {
		c.keepOld(len(c.old) - 1)
	}
	return nil
}

// keepOld drops all but the newest n old generations.
func (c *Cache) keepOld(n int) {
	c.mu.Lock()
	c.old = slices.Delete(c.old, n, len(c.old))
	c.mu.Unlock()
	c.cfg.OnResize(c.size())
}

// size returns the memory of all generations.
func (c *Cache) size() int64 {
	bytes := c.young.size()
	for _, g := range c.old {
		bytes += g.size()
	}
	return bytes
}

// findLocked returns a key's newest record, or nil. The record may change once c.mu is released.
func (c *Cache) findLocked(key []byte) record {
	hash := hashOf(key)
	r := c.young.find(key, hash)
	for i := 0; r == nil && i < len(c.old); i++ {
		r = c.old[i].find(key, hash)
	}
	return r
}

// Get returns a key's value, which the caller owns.
func (c *Cache) Get(key []byte) (value []byte, found bool, err error) {
	c.mu.RLock()
	r := c.findLocked(key)
	found = r != nil && !r.deleted()
	if found {
		value = append([]byte{}, r.value()...)
	}
	c.mu.RUnlock()

	if r == nil {
		return c.backend.Get(key)
	}
	return value, found, nil
}

// GetMany implements store.MultiGetter. It works through the keys a page at a time, and asks the backend only
// for the keys that are not cached. Cached results are passed between the backend's results, so that each is
// called in the order of keys.
func (c *Cache) GetMany(keys [][]byte, each func(value []byte, found bool) bool) error {
	for len(keys) > 0 {
		p := c.lookUp(keys)
		keys = keys[len(p.results):]

		more := p.passCached(each)
		if more && len(p.missing) > 0 {
			err := c.backend.GetMany(p.missing, func(value []byte, found bool) bool {
				p.results = p.results[1:]
				more = each(value, found) && p.passCached(each)
				return more
			})
			if err != nil {
				return err
			}
		}
		if !more {
			break
		}
	}
	return nil
}

// page is what the cache knows about consecutive keys of a GetMany.
type page struct {
	results []result // one for each key that has not been passed on
	values  []byte   // copies of their values, one after another
	missing [][]byte // the keys that the backend must read
}

type result struct {
	cached, found bool
	valueLen      int32
}

// pageBytes ends a page, so that little is copied for a caller that stops early.
const pageBytes = 256 << 10

// lookUp looks the first keys up in the cache, and lists those that must be read from the backend. It copies the
// cached values, so that they can be used without the lock, and stops once they fill pageBytes. The page covers
// at least one key.
func (c *Cache) lookUp(keys [][]byte) page {
	p := page{results: make([]result, 0, len(keys)), values: []byte{}, missing: make([][]byte, 0, len(keys))}

	c.mu.RLock()
	defer c.mu.RUnlock()
	for _, key := range keys {
		r := c.findLocked(key)
		if r == nil {
			p.results = append(p.results, result{})
			p.missing = append(p.missing, key)
			continue
		}

		p.results = append(p.results, result{cached: true, found: !r.deleted(), valueLen: int32(r.valueLen())})
		p.values = append(p.values, r.value()...)
		if len(p.values) >= pageBytes {
			break
		}
	}
	return p
}

// passCached passes the results up to the next missing key to each, until it returns false.
func (p *page) passCached(each func(value []byte, found bool) bool) (more bool) {
	for len(p.results) > 0 && p.results[0].cached {
		r := p.results[0]
		p.results = p.results[1:]

		var value []byte
		if r.found {
			value = p.values[:r.valueLen:r.valueLen]
			p.values = p.values[r.valueLen:]
		}
		if !each(value, r.found) {
			return false
		}
	}
	return true
}

// Scan calls each for the keys in [from, to) as they were at one moment, in ascending order, until it returns false. It
// merges the young generation with the backend's rows, and so causes no drain.
func (c *Cache) Scan(from, to []byte, each func(key, value []byte) bool) error {
	for {
		v := c.openView()
		young := v.between(from, to)
		if young.current == nil {
			v.close()
			return c.backend.Scan(from, to, each)
		}

		outdated, err := c.scanWith(v, young, from, to, each)
		if !outdated || err != nil {
			return err
		}
	}
}

// scanWith makes one attempt of Scan: it merges young, the cached rows of the view v, with the backend's rows,
// and closes v. If a batch was written to the backend after the view was opened, the two may show different
// moments. scanWith then reports outdated without calling each.
func (c *Cache) scanWith(v view, young cursor, from, to []byte, each func(key, value []byte) bool) (outdated bool, err error) {
	defer v.close()

	m := merge{young: young, each: each, more: true}

	// The backend fixes its contents at some moment before its first row, so check at that row, or after an
	// empty scan.
	started := false
	start := func() bool {
		if !started {
			started = true
			outdated = c.batches.Load() != v.batches
		}
		return !outdated
	}

	err = c.backend.Scan(from, to, func(key, value []byte) bool { return start() && m.passStored(key, value) })
	if err == nil && start() {
		m.passYoungBelow(to)
	}
	return outdated, err
}

// openView returns a sorted, unchanging view of the young generation, which holds the writes that the backend
// lacks. The caller must close the view. openView sorts only the records that no earlier view has sorted. Writes
// and reads of single keys continue meanwhile.
func (c *Cache) openView() view {
	c.sorting.Lock()
	defer c.sorting.Unlock()

	// A read lock is enough to take g.unsorted, because no other reader uses it without c.sorting.
	c.mu.RLock()
	g := c.young
	g.views.Add(1)
	v := view{generation: g, chunks: g.chunks, batches: c.batches.Load()}
	unsorted := g.unsorted
	g.unsorted = nil
	c.mu.RUnlock()

	g.runs = v.chunks.withRun(g.runs, unsorted)
	v.runs = g.runs
	return v
}

// merge passes the rows of the young generation and of the backend to each, in key order.
type merge struct {
	young cursor
	each  func(key, value []byte) bool
	more  bool // each has not returned false
}

// passStored passes the backend's next row to m.each, after the cached (young) rows with lower keys. A cached
// row with the same key is newer, and replaces the backend's row. The result is false once m.each has stopped
// the scan.
func (m *merge) passStored(key, value []byte) (more bool) {
	m.passYoungBelow(key)

	isReplaced := m.young.current != nil && bytes.Equal(m.young.current.key(), key)
	switch {
	case !m.more:
	case isReplaced:
		m.passYoung()
	default:
		m.more = m.each(key, value)
	}
	return m.more
}

func (m *merge) passYoungBelow(key []byte) {
	for m.more && m.young.current != nil && bytes.Compare(m.young.current.key(), key) < 0 {
		m.passYoung()
	}
}

func (m *merge) passYoung() {
	if r := m.young.current; !r.deleted() {
		m.more = m.each(r.key(), r.value())
	}
	m.young.advance()
}
