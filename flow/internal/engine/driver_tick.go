package engine

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/replica"
	"github.com/kafkafence/persistence/internal/usercode"
)

// tick runs Spec.Tick with the workers paused, so that it sees no partly folded key, commits its
// changes atomically, and resumes the workers. Earlier changes that the brokers might reject are
// committed first, so that a later rejection can be attributed to the tick.
func (d *driver) tick(ctx context.Context, last position) error {
	defer d.waits.begin(waitTick)()
	defer d.workers.resume()
	for _, w := range d.workers {
		w.holdQueries(true)
		defer w.holdQueries(false)
	}
	poison := d.f.spec.TimerPoison
	for _, w := range d.workers {
		w.flushUndoable()
	}
	for more := true; more || poison.needsRollback() && d.workers.hasChanges(); {
		want := selection{-1, math.MaxInt}
		if poison.needsRollback() {
			want = selectAll
		}
		t := d.collect(want, last)
		if err := d.commitNow(ctx, t); err != nil {
			return err
		}
		more = t.more
	}
	var fatalErr error // a commit failure, to which TimerPoison does not apply
	pause := func(backoff time.Duration) bool { return sleepUnlessRevoked(ctx, d.p.Revoked(), backoff) }
	attempts, err := poison.attempt(&d.waits, pause, d.onTransientTick, func() (err error) {
		err, fatalErr = d.tickOnce(ctx, last)
		return err
	})
	cause := &deadLetterCause{err: err, attempts: attempts}
	switch {
	case err == nil || fatalErr != nil:
		return fatalErr
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case attempts <= poison.retries:
		return nil // revoked during the retries; the next owner runs its own tick
	case !poison.deadLetters(err):
		return d.f.spec.AsError(d.tickFailure(cause))
	}
	t := d.collect(selectAll, last)
	t.outputs, t.atomic, t.tickFailure = []*kgo.Record{poison.deadLetterRecord(d.workers[0].placeholderEvent(), nil, cause)}, true, d.tickFailure(cause)
	return d.commitNow(ctx, t)
}

func (d *driver) tickFailure(cause *deadLetterCause) *Failure {
	return &Failure{Topic: d.p.Topic(), Partition: d.p.ID(), Offset: -1, Attempts: cause.attempts, Err: cause.err}
}

// tickOnce makes one attempt to run and commit Spec.Tick. If the tick fails and TimerPoison
// continues after failures, its changes are rolled back.
func (d *driver) tickOnce(ctx context.Context, last position) (tickErr, fatalErr error) {
	undoable := d.f.spec.TimerPoison.needsRollback()
	for _, w := range d.workers {
		w.buffer.undoableTick = undoable
	}
	tick := &tickCall{d: d, ctx: ctx, now: d.beginTick()}
	d.supervisor.tickStart.Store(time.Now())
	tickErr = usercode.Guard(func() error {
		defer d.supervisor.tickStart.Store(time.Time{})
		return d.f.spec.Tick(ctx, tick)
	})
	if tick.storeErr != nil {
		return nil, tick.storeErr
	}
	if tickErr == nil {
		tickErr = d.stampTickOutputs(tick.outputs, tick.now)
	}
	var t *transaction
	if tickErr == nil && tick.changed {
		t = d.collect(selectAll, last)
		t.outputs, t.atomic = tick.outputs, true
		fatalErr = d.commitNow(ctx, t)
		var refused *persistence.RefusedError
		if errors.As(fatalErr, &refused) {
			tickErr, fatalErr = refused, nil
		}
	}
	if tickErr != nil && undoable {
		if t != nil {
			d.postponed = append(d.postponed, t.deadLetters...)
			for _, write := range t.writes {
				if _, fatalErr = write.worker.onRejected(write.change, nil); fatalErr != nil {
					return nil, fatalErr
				}
			}
		}
		for _, w := range d.workers {
			w.revertAll()
			w.resolveQueries(nil, 0)
		}
	}
	for _, w := range d.workers {
		w.buffer.undoableTick = false
	}
	return tickErr, fatalErr
}

// tickCall is one call of Spec.Tick. It implements Tick.
type tickCall struct {
	d        *driver
	now      int64 // see driver.beginTick
	outputs  []*kgo.Record
	changed  bool
	storeErr error // stored data could not be read, which ends the ownership

	// These fields are used only with a local store.
	ctx          context.Context
	changedKeys  int
	changedBytes int64
}

func (t *tickCall) Partition() int32 { return t.d.p.ID() }

func (t *tickCall) Each(visit func(k *Key) error) error {
	each := t.eachInMemory
	if t.d.lease != nil {
		each = t.eachStored
	}
	err := each(visit)
	if endsTheFlow(err) {
		t.storeErr = err
	}
	return err
}

func (t *tickCall) eachInMemory(visit func(k *Key) error) error {
	for _, w := range t.d.workers {
		for key, e := range w.store.all() {
			if !e.exists() {
				continue
			}
			changed, err := w.visit(key, e, t.now, visit)
			if err != nil {
				return err
			}
			t.changed = t.changed || changed
		}
	}
	return nil
}

func (t *tickCall) Emit(records ...*kgo.Record) {
	t.outputs = append(t.outputs, records...)
	t.changed = t.changed || len(records) > 0
}

// ErrTickTooLarge is flow.ErrTickTooLarge.
var ErrTickTooLarge = errors.New("the tick has changed too many keys")

const (
	maxTickBytes = 64 << 20
	changeBytes  = 256 // estimated memory of a change
)

// eachStored implements Each with a local store. Nothing commits during a tick, so once the store has caught
// up, it has the current state of every key without a pending change.
func (t *tickCall) eachStored(visit func(k *Key) error) error {
	if err := t.d.lease.CatchUp(t.ctx); err != nil {
		return t.fail(err)
	}
	var changed []string
	for _, w := range t.d.workers {
		changed = w.appendUncommittedKeys(changed, "")
	}
	visited := make(map[string]bool, len(changed))
	for _, key := range changed {
		visited[key] = true
		if err := t.visitStored(replica.Row{Key: []byte(key)}, visit); err != nil { // the key is cached
			return err
		}
	}
	for rows := newRowCursor(t.d.lease, nil, initialQueryBatch); ; {
		row, err := rows.next(t.ctx)
		if row == nil {
			return t.fail(err)
		}
		if !visited[string(row.Key)] {
			if err := t.visitStored(*row, visit); err != nil {
				return err
			}
		}
	}
}

// fail ends the ownership after the tick, whatever Spec.Tick does with the result. It returns nil for nil.
func (t *tickCall) fail(err error) error {
	if err == nil {
		return nil
	}
	t.storeErr = fmt.Errorf("flow: reading the keys for a tick: %w", err)
	return t.storeErr
}

// visitStored visits a key in the cache, or else in its row. A row stays in memory only if it is changed.
func (t *tickCall) visitStored(row replica.Row, visit func(k *Key) error) (err error) {
	w := t.d.workers.forKey(row.Key)
	var it *cacheItem
	w.mu.Lock()
	e := w.store.getBytes(row.Key)
	cached := e != nil
	if cached {
		it = w.store.cache.item(e)
	} else {
		it, err = w.install(string(row.Key), row)
	}
	wasChanged := cached && w.buffer.get(e) != nil
	w.mu.Unlock()
	if err != nil || !it.entry.exists() {
		return t.fail(classifyRecoveryError(err))
	}
	sizeBefore := it.size
	changed, err := w.visit(it.key, &it.entry, t.now, visit)
	t.changed = t.changed || changed
	w.mu.Lock()
	defer w.mu.Unlock()
	if !cached && w.buffer.get(&it.entry) == nil {
		w.uninstall(it) // the timer window is as it was before
	}
	if changed && !wasChanged {
		t.changedKeys++
		t.changedBytes += it.size + changeBytes
	} else if changed {
		t.changedBytes += it.size - sizeBefore
	}
	if err == nil && changed && t.changedBytes > maxTickBytes {
		return fmt.Errorf("flow: %w: %d keys take more than %d MiB until they commit; call Key.Skip for unchanged keys, change fewer keys in each tick, or use timers",
			ErrTickTooLarge, t.changedKeys, maxTickBytes>>20)
	}
	return err
}
