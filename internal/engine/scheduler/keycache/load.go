package keycache

import (
	"bytes"
	"context"
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
	"github.com/kafkafence/persistence/internal/state/localcopy"
)

// LoadKey plans to read the key of an event, and the missing keys of the upcoming ones unless they were examined before.
func (c *Cache) LoadKey(t *call.Task, upcoming iter.Seq[*call.Task]) scheduler.Load {
	l := c.newLoad(t.Key)
	if t.Position.Offset >= c.readAhead.firstUnexamined {
		isCached := func(key []byte) bool { return c.Store.GetBytes(key) != nil }
		l.keys = c.readAhead.missingKeys(upcoming, c.maxKeys(l.freeBytes), isCached)
	}
	return l
}

// LoadTimers plans the next read for the due timers of keys that are not cached. If the timer window has the
// earliest timer, LoadTimers takes due timers from the window and returns a load of their keys. Otherwise it
// returns a load that refills the window from the local store. If the earliest timer's key turns out to be
// cached, LoadTimers only removes that timer from the window, and returns nil.
func (c *Cache) LoadTimers(now int64) scheduler.Load {
	window := c.Store.Timers.Window
	first, ok := window.Peek()
	if !ok {
		l := &timerLoad{c: c, limit: window.Size}
		l.after, l.catchUp = window.BeginRefill(now)
		return l
	}

	window.Pop()
	if c.Store.Get(first.Key) != nil { // its timers are indexed already
		return nil
	}

	window.Loading = first.At // so that the timer stays due while it is in neither the window nor the index
	l := c.newLoad([]byte(first.Key))
	l.dueUntil = now
	l.timers = append(l.timers, first)
	l.keys = append(l.keys, l.neededKey)
	l.addDueTimers(window)
	return l
}

// addDueTimers moves further due timers from the window to the load, as far as there is room for their keys.
func (l *keyLoad) addDueTimers(window *timer.Window) {
	limit := l.c.maxKeys(l.freeBytes)
	for len(l.keys) < limit {
		next, ok := window.Peek()
		if !ok || next.At > l.dueUntil {
			return
		}

		window.Pop()
		if l.c.Store.Get(next.Key) == nil {
			window.Loading = min(window.Loading, next.At)
			l.timers = append(l.timers, next)
			l.keys = append(l.keys, []byte(next.Key))
		}
	}
}

// newLoad makes room in the cache, and returns a load of one key.
func (c *Cache) newLoad(first []byte) *keyLoad {
	c.Trim()
	return &keyLoad{
		c:          c,
		neededKey:  first,
		freeBytes:  c.share.AheadLimit() - c.prefetched.bytes,
		timePerKey: c.readAhead.timePerKey,
	}
}

// maxKeys returns how many keys to read into the given bytes.
func (c *Cache) maxKeys(room int64) int {
	_, bytes := c.Usage()
	items := int64(max(len(c.items), 1))
	meanSize := max(bytes/items, cacheItemBytes)

	fitting := int(room / meanSize)
	return max(min(fitting, c.readAhead.maxKeys), 1)
}

// keyLoad reads the key of the next call, and those of later calls as far as time and memory allow.
type keyLoad struct {
	c          *Cache
	neededKey  []byte        // the key of the next call, which is read whatever the limits
	keys       [][]byte      // the keys to read ahead; may include neededKey
	freeBytes  int64         // the bytes that are left for keys which are read ahead
	timePerKey time.Duration // how long one goroutine needs to read a key; readMany updates it

	timers   []timer.Stored // taken from the window; nil if the keys are those of events
	dueUntil int64          // the time up to which timers are due

	// Read sets these fields.
	rows []localcopy.Row // begins with the row of neededKey
	err  error
}

func (l *keyLoad) Wait() *stall.Wait { return stall.WaitStoredKey }

// Read fills l.rows from the local store, with the row of l.neededKey at the front, or sets l.err. It runs without
// the partition's lock, so it changes nothing in the cache.
func (l *keyLoad) Read(ctx context.Context) {
	slices.SortFunc(l.keys, bytes.Compare)
	l.keys = slices.CompactFunc(l.keys, bytes.Equal)
	if len(l.keys) > 1 {
		if err := l.readMany(ctx); err != nil {
			l.err = fmt.Errorf("flow: reading key %q and the keys of later events: %w", l.neededKey, err)
			return
		}
	}

	i := slices.IndexFunc(l.rows, func(row localcopy.Row) bool { return bytes.Equal(row.Key, l.neededKey) })
	if i < 0 { // nothing was read ahead, or that read did not get to the key
		row, err := l.readNeededKey()
		if err != nil {
			l.err = fmt.Errorf("flow: reading key %q: %w", l.neededKey, err)
			return
		}
		i = len(l.rows)
		l.rows = append(l.rows, row)
	}
	l.rows[0], l.rows[i] = l.rows[i], l.rows[0]
}

// readNeededKey reads the key of the next call. If the store does not have it, the result is a blank row.
func (l *keyLoad) readNeededKey() (localcopy.Row, error) {
	row, found, err := l.c.Lease.Get(l.neededKey)
	if err != nil {
		return localcopy.Row{}, err
	}
	if !found {
		return localcopy.Row{Key: l.neededKey, Source: -1}, nil
	}

	err = l.c.Lease.RecountCollections(&row)
	return row, err
}

// Install adds the rows of Read to the cache: always the row for the next call, and the others while there is
// room. The timers of the keys that it leaves out return to the timer window. Install then adjusts the size of
// the next read-ahead, and trims the cache.
func (l *keyLoad) Install() error {
	if l.err != nil {
		return l.err
	}
	used, err := l.installRows()
	if err != nil {
		return err
	}

	c := l.c
	window := c.Store.Timers.Window
	window.Loading = timer.Never
	for _, t := range l.timers {
		if c.Store.Get(t.Key) == nil {
			window.Add(t)
		}
	}

	if len(l.keys) > 1 { // otherwise nothing was read ahead, so there is nothing to learn
		c.readAhead.adapt(len(l.keys), used)
		if used < len(l.keys) && l.freeBytes > 0 { // keys are missing although there was room
			c.readAhead.ranOutOfTime(c.Slots.Size())
		}
		c.readAhead.timePerKey = l.timePerKey
	}

	c.Trim()
	return nil
}

// installRows adds rows until the room is used up, and returns how many it got to. It fails if the first is unreadable.
func (l *keyLoad) installRows() (used int, _ error) {
	c := l.c
	for i := range l.rows {
		isFirst := i == 0
		if !isFirst && l.freeBytes <= 0 {
			return i, nil
		}

		it, err := c.install(l.rows[i])
		if err != nil {
			if isFirst {
				return 0, call.ClassifyRecoveryError(err)
			}
			continue // it is reported when the key's call is next, after the earlier ones
		}
		c.misses++
		l.freeBytes -= it.size

		// An item in c.prefetched is not evicted before its call, so there must be one. The window may have listed a timer
		// that has since moved.
		hasCall := l.timers == nil || keystate.FirstDue(it.entry.Timers()) <= l.dueUntil
		fits := isFirst || l.freeBytes >= 0
		if hasCall && fits {
			it.moveTo(&c.prefetched)
		}
	}
	return len(l.rows), nil
}

// timerLoad moves the timer window forward.
type timerLoad struct {
	c       *Cache
	after   timer.Stored // the read begins after this timer
	catchUp bool         // the store may still lack a due timer of an evicted key, so it must first catch up with the commits
	limit   int          // the most timers to read

	// Read sets these fields.
	timers []localcopy.Timer
	err    error
}

func (l *timerLoad) Wait() *stall.Wait { return stall.WaitStoredTimer }

func (l *timerLoad) Read(ctx context.Context) {
	if l.catchUp {
		l.err = l.c.Lease.CatchUp(ctx)
		if l.err != nil {
			return
		}
	}

	after := &localcopy.Timer{At: l.after.At, Key: []byte(l.after.Key)}
	l.timers, l.err = l.c.Lease.Timers(after, l.limit)
}

func (l *timerLoad) Install() error {
	if l.err != nil {
		return fmt.Errorf("flow: reading timers: %w", l.err)
	}

	atEnd := len(l.timers) < l.limit
	l.c.Store.Timers.Window.EndRefill(l.timers, atEnd)
	return nil
}

// Borrow adds the current row of a key that is not cached, for a tick. Lease.Recount must have corrected it.
func (c *Cache) Borrow(row localcopy.Row) (*keystate.Entry, error) {
	it, err := c.install(row)
	if err != nil {
		return nil, call.ClassifyRecoveryError(err)
	}
	return &it.entry, nil
}

// GiveBack reverses Cache.Borrow for a key that has not changed.
func (c *Cache) GiveBack(e *keystate.Entry) { c.remove(c.item(e)) }

// install adds the current row of a key that is not cached. Lease.Recount must have corrected it.
func (c *Cache) install(row localcopy.Row) (*cacheItem, error) {
	key := string(row.Key)
	loaded, timers, err := EntryFromRow(c.Store.Codec.Untyped, row)
	if err != nil {
		return nil, err
	}
	secondary, err := keystate.ParseSourceOffsets(snapshotOfRow(row))
	if err != nil {
		return nil, err
	}
	collections, err := keystate.ParseCollections(snapshotOfRow(row))
	if err != nil {
		return nil, err
	}

	it := &cacheItem{entry: *loaded, key: key, lastEvent: -1, unused: true}
	e := &it.entry
	skipped, ok := c.skipped.take(key)
	if ok { // the key was evicted with source offsets that are ahead of its row
		e.SourceOffset = skipped.SourceOffset
		secondary = skipped.Secondary
		it.lastEvent = skipped.lastEvent
		it.hasUnsavedOffsets = true
	}

	c.Store.Put(key, e)
	c.Store.SetSecondary(e, secondary)
	if row.Value == nil && !c.Store.MayBeReplayed(e, c.skipped.lastCommittedOffsets) {
		c.Store.SetSecondary(e, nil) // so that a new state does not inherit the offsets of former inputs
	}
	if c.Lease.HasWritten(&row) {
		c.Store.Timers.UpdateByReload(key, &e.Scheduled, timers, timer.Overflows(collections))
	} else {
		c.Store.Timers.Update(key, &e.Scheduled, timers)
	}

	c.items[e] = it
	it.usedAt = c.poolClock
	c.recent.push(it)
	c.Store.SetCollections(e, collections)
	c.resize(it, len(row.Value))
	return it, nil
}
