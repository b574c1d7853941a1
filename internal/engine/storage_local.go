package engine

import (
	"context"
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/dispatch"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
	"github.com/kafkafence/persistence/internal/engine/scheduler/keycache"
	"github.com/kafkafence/persistence/internal/engine/stats"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/localcopy"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

const (
	// placementSample is how many stored rows a takeover reads as evidence about the partitioner.
	placementSample = 256
	// cacheShrinkInterval is how soon an idle partition frees the evicted keys that were in a call.
	cacheShrinkInterval = 2 * time.Second
	// graceSample is how many keys with timers are examined for a stored grace period.
	graceSample = 64
)

// localStorage implements storage with the partition's copy in a local store. It also implements keycache.Owner.
type localStorage struct {
	d        *driver
	lease    *localcopy.Lease
	keyCache *keycache.Cache
}

// open opens the partition's copy in the local store, and fails if the flow's codecs cannot read the copy. It
// loads the ledger, gives the calls and the cleaner access to the store, and creates an empty cache of keys.
func (l *localStorage) open(ctx context.Context) (hasCollections bool, err error) {
	d := l.d
	l.lease, err = d.p.OpenCopy(ctx)
	if err != nil {
		return false, err
	}

	if err := d.f.spec.CheckSnapshotTopic(l.lease.Topic()); err != nil {
		return false, err
	}
	summary := l.lease.Summary()
	if err := l.checkStoredCodecs(ctx, &summary); err != nil {
		return false, err
	}

	// The snapshots may have source offsets in topics that are no longer inputs. Remember how far those were committed.
	for topic, offset := range summary.CommittedSources {
		if d.store.Inputs.Index(topic) < 0 {
			d.store.Inputs.Former = d.store.Inputs.Former.With(topic, offset)
		}
	}

	if summary.HasCollections { // the ledger is stored as an entry of a collection
		row, _, err := l.lease.Entry([]byte(format.LedgerKey))
		if err != nil {
			return false, err
		}
		d.storedLedger = row.Value
	}

	d.cleaner.Store = l.lease
	d.env.Stored = l.lease
	l.keyCache = keycache.New(keycache.Config{Lease: l.lease, Store: d.store, Slots: d.slots, Owner: l})
	return summary.HasCollections, nil
}

// checkStoredCodecs fails if the flow cannot read a stored entry or state. The summary's codec tags usually rule that out.
// But they include those of replaced rows, and with ManyCodecs they are incomplete, so in doubt the rows decide.
func (l *localStorage) checkStoredCodecs(ctx context.Context, summary *localcopy.Summary) error {
	if summary.ManyCodecs || slices.ContainsFunc(summary.Codecs, l.isUnreadableEntryTag) {
		checkTag := func(_, tag string, _ []byte) error { return l.d.f.spec.CheckEntryTag(tag) }
		if err := l.eachEntry(ctx, checkTag); err != nil {
			return err
		}
	}
	if summary.ManyCodecs || slices.ContainsFunc(summary.Codecs, l.isUnreadableStateTag) {
		return l.eachState(ctx, func(string, *keystate.Encoded) error { return nil })
	}
	return nil
}

func (l *localStorage) isUnreadableEntryTag(tag string) bool {
	return l.d.f.spec.CheckEntryTag(tag) != nil
}

func (l *localStorage) isUnreadableStateTag(tag string) bool {
	_, err := codecs.VersionOf(l.d.f.spec.Codec, tag)
	hasNoState := tag == format.WaitingSuffix // the key has only waiting events
	isEntry := strings.Contains(tag, " ")     // only the tags of collections have spaces
	return err != nil && !hasNoState && !isEntry
}

// eachState also fails at the first snapshot whose version the codec cannot read.
func (l *localStorage) eachState(ctx context.Context, visit func(key string, state *keystate.Encoded) error) error {
	rows := keycache.NewRowCursor(l.lease, nil, keycache.MaxRowChunk)
	for {
		row, err := rows.Next(ctx)
		if row == nil {
			return err // nil after the last row
		}
		e, _, err := keycache.EntryFromRow(l.d.f.spec.Codec, *row)
		if err == nil && e.Encoded != nil {
			err = visit(string(row.Key), e.Encoded)
		}
		if err != nil {
			return err
		}

		// A revocation does not end ctx, and must not wait for the whole scan.
		select {
		case <-l.d.p.Revoked():
			_, err := l.d.p.Poll(ctx) // returns the reason without blocking
			return err
		default: // the partition is still owned
		}
	}
}

func (l *localStorage) eachEntry(ctx context.Context, visit func(key, tag string, data []byte) error) error {
	from := []byte(format.EntryPrefix)
	end := format.PrefixEnd(from)
	for from != nil && ctx.Err() == nil {
		rows, next, err := l.lease.Entries(from, end, keycache.MaxRowChunk)
		if err != nil {
			return err
		}

		for _, row := range rows {
			tag := format.LastHeader(row.Headers, format.FlowCodec)
			id, _, _ := format.ParseKey(format.KindEntry, row.Key) // the key is only for an error's text
			if err := visit(id.Key, string(tag), row.Value); err != nil {
				return err
			}
		}
		from = next
	}
	return context.Cause(ctx)
}

// missingRows reads the stored list of table rows that could not be decoded, and returns the input offsets of
// their records in ascending order.
func (l *localStorage) missingRows() (offsets []int64, _ error) {
	from := []byte(format.MissingRowPrefix)
	end := format.PrefixEnd(from)
	for from != nil {
		rows, next, err := l.lease.Entries(from, end, keycache.MaxRowChunk)
		if err != nil {
			return nil, err
		}

		for _, row := range rows {
			if offset, ok := format.ParseMissingRowKey(row.Key); ok {
				offsets = append(offsets, offset)
			}
		}
		from = next
	}
	return offsets, nil
}

func (l *localStorage) findReservedKey(ctx context.Context) (string, error) {
	// The prefix ends with a zero byte. Without that byte, it is the key right before all reserved ones.
	before := []byte(format.KeyPrefix[:len(format.KeyPrefix)-1])
	row, err := keycache.NewRowCursor(l.lease, before, 1).Next(ctx)
	if row == nil || !format.HasKeyPrefix(row.Key) {
		return "", err
	}
	return string(row.Key), nil
}

// grace examines the keys with the earliest timers, because a snapshot stores the grace period as the delay of its timers.
func (l *localStorage) grace() (grace dispatch.StoredGrace, _ error) {
	timers, err := l.lease.Timers(nil, graceSample)
	if err != nil {
		return grace, err
	}

	for _, t := range timers {
		row, _, err := l.lease.Get(t.Key)
		if err != nil {
			return grace, err
		}
		grace.Observe(row.Offset, row.Headers)
	}
	return grace, nil
}

// recoveredTimers takes the timestamp from the snapshot with the earliest timer.
func (l *localStorage) recoveredTimers() (recoveredTimers, error) {
	first, err := l.lease.Timers(nil, 1)
	if len(first) == 0 || err != nil {
		return recoveredTimers{earliest: timer.Never}, err
	}

	row, _, err := l.lease.Get(first[0].Key)
	return recoveredTimers{earliest: first[0].At, savedAt: row.Timestamp}, err
}

func (l *localStorage) firstTimerFrom(from int64) (int64, error) {
	first, err := l.lease.Timers(&localcopy.Timer{At: from}, 1) // no key is empty, so this precedes all timers of that time
	if len(first) == 0 || err != nil {
		return timer.Never, err
	}
	return first[0].At, nil
}

func (l *localStorage) sampleKeys() iter.Seq[string] {
	rows, _ := l.lease.Rows(nil, placementSample) // an error of the store also ends the ownership
	return func(yield func(string) bool) {
		for _, row := range rows {
			if row.Value != nil && !yield(string(row.Key)) {
				return
			}
		}
	}
}

func (l *localStorage) joinCachePool() (leave func()) {
	l.d.runner.Do(l.keyCache.Join)
	return func() { l.d.runner.Do(l.keyCache.Leave) }
}

func (l *localStorage) resumeCleanup() error          { return l.d.cleaner.Resume() }
func (l *localStorage) cache() scheduler.Cache        { return l.keyCache }
func (l *localStorage) shrinkInterval() time.Duration { return cacheShrinkInterval }
func (l *localStorage) trim()                         { l.keyCache.Trim() }
func (l *localStorage) shrink()                       { l.keyCache.Shrink() }

func (l *localStorage) pollLimit() *stall.Wait {
	if l.keyCache.HasTooManyOffsets() {
		return stall.WaitSourceOffsets
	}
	return nil
}

func (l *localStorage) addStats(s *stats.Stats, now int64) {
	summary := l.lease.Summary()
	s.Keys += int(summary.Keys())

	// The timers of cached keys are in the timer index, and are counted there.
	isCached := func(key string) bool { return l.d.store.Get(key) != nil }
	s.TimersDue += l.d.store.Timers.Window.CountDue(now, isCached)
}

// The remaining methods implement keycache.Owner.

func (l *localStorage) TryLock() bool   { return l.d.runner.TryLock() }
func (l *localStorage) Unlock()         { l.d.runner.Unlock() }
func (l *localStorage) IsTicking() bool { return l.d.scheduler.PauseForTick().IsActive() }
func (l *localStorage) Wake()           { l.d.wake() }

func (l *localStorage) Pins(key string, e *keystate.Entry) (pinned, flushing bool) {
	return l.d.scheduler.Pins(key, e)
}
