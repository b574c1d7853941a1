package views

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math"
	"slices"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/ordered"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/views/viewrows"
	"github.com/kafkafence/persistence/internal/kafka/follow"
	"github.com/kafkafence/persistence/internal/state/localcopy"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/store"
)

// Stored is a view that keeps its rows in a store, and decodes them for each read.
type Stored struct {
	*viewBase
	cfg             Config
	store           store.Store
	copies          atomic.Pointer[localcopy.Set] // nil until the store is open
	undecodableRows *undecodableRows
	runCtx          context.Context // that of Run; set before any row is decoded

	// advanced is closed and replaced whenever a read that has to wait may be able to continue.
	advanced atomic.Pointer[chan struct{}]
}

// NewStored validates cfg and returns a view that keeps its rows in s.
func NewStored(cfg Config, s store.Store) (*Stored, error) {
	var errs []error
	if s == nil {
		errs = append(errs, errors.New("the store is nil; pass one, or use NewView for a view in memory"))
	}
	if cfg.Changed != nil {
		errs = append(errs, errors.New("a StoredView does not support Changed, because a restart does not deliver the stored rows again; use NewView"))
	}

	c, err := newViewBase(cfg, errs...)
	if err != nil {
		return nil, err
	}

	v := &Stored{viewBase: c, cfg: cfg, store: s}
	v.undecodableRows = newUndecodableRows(c, func(row *localcopy.Row) error { _, err := v.decode(v.runCtx, row); return err })
	v.advanced.Store(new(make(chan struct{})))
	return v, nil
}

// Run opens the store and follows the topic until ctx is canceled or the view fails. It then closes the store.
func (v *Stored) Run(ctx context.Context, kafka []kgo.Opt) error {
	return v.run(func() error { return v.withClient(ctx, kafka, v.follow) })
}

// follow opens the store and keeps it current. If ctx ends, that is not an error.
func (v *Stored) follow(ctx context.Context, cl *kgo.Client) error {
	v.runCtx = ctx
	copies, err := localcopy.Open(ctx, localcopy.Config{Store: v.store, Client: cl, Topic: v.topic, Logger: v.log(), StallTimeout: cmp.Or(v.cfg.StallTimeout, defaultStallTimeout),
		ForView: true, Inspect: v.undecodableRows.inspect, OnProgress: v.recordProgress, OnReady: v.endLoad})
	if err != nil {
		if ctx.Err() != nil { // the cancellation is the cause
			return nil
		}
		return err
	}

	v.copies.Store(copies)
	return errors.Join(v.diagnose(ctx, cl, copies.Run(ctx)), copies.Close())
}

// recordProgress applies Config.Undecodable before it publishes a position, so that Status and Sync never
// report progress past an unhandled row.
func (v *Stored) recordProgress(partition int32, p follow.Progress) {
	progress := p
	progress.Loading = p.Loading || p.Resuming
	v.mu.Lock()
	v.recordLoading(partition, &progress)
	v.mu.Unlock()

	if v.undecodableRows.advance(v.copies.Load(), partition, p) {
		v.mu.Lock()
		v.publishProgress(partition, progress)
		v.mu.Unlock()
	}
	v.wakeReads()
}

// endLoad makes the view readable. It runs after the first load, and after the one that follows damage to the store.
func (v *Stored) endLoad() {
	if r := v.copies.Load().Reader(); r != nil {
		current := r.Partitions()
		v.mu.Lock()
		// A cleared store no longer knows the partitions that a recreated topic has lost.
		maps.DeleteFunc(v.partitions, func(id int32, _ follow.Progress) bool { return !slices.Contains(current, id) })
		v.mu.Unlock()
	}
	v.markReady()
	v.wakeReads()
}

func (v *Stored) wakeReads() { close(*v.advanced.Swap(new(make(chan struct{})))) }

// Ready blocks until the view can be read, and fails if it is stale.
func (v *Stored) Ready(ctx context.Context) error {
	if err := v.read(ctx, func(*localcopy.Reader) error { return nil }); err != nil {
		return err
	}
	return v.checkStaleness()
}

// Get returns a key's state, which the caller owns, and whether the key exists.
func (v *Stored) Get(ctx context.Context, key string) (state codecs.Pointer, ok bool, err error) {
	var row *localcopy.PartitionRow
	err = v.read(ctx, func(r *localcopy.Reader) (err error) {
		state, row, err = v.visibleRow(ctx, r, key)
		return err
	})
	v.observeKey(key)
	return state, row != nil, err
}

// visibleRow returns a key's state and the row that it is from. The row is nil if the key is absent, and on an error.
func (v *Stored) visibleRow(ctx context.Context, r *localcopy.Reader, key string) (codecs.Pointer, *localcopy.PartitionRow, error) {
	candidates, err := r.Get([]byte(key))
	latest, exists := latestRow(candidates)
	if err != nil || !exists {
		return nil, nil, err
	}

	state, err := v.decode(ctx, &latest.Row)
	if failure.SparesRecord(err) { // a transient or fatal error is not the row's fault
		return nil, nil, err
	}
	if err != nil {
		// A skipped row counts as absent, unless a registry may be hiding its schema.
		return nil, nil, cmp.Or(v.undecodableRows.confirmSkipped(ctx, r, key, latest), hiddenRowError(&latest.Row, err))
	}
	return state, latest, nil
}

// Range calls each for the keys in bytewise order, until it returns false. It holds no lock during the calls. A row with an
// unknown schema ID fails it only after all other rows.
func (v *Stored) Range(ctx context.Context, each func(key string, state codecs.Pointer) bool) error {
	var hidden error
	for row, err := range v.rowsAfter(ctx, "", nil, math.MaxInt) {
		switch {
		case hasUnknownSchema(err):
			hidden = cmp.Or(hidden, err)
		case err != nil:
			return err
		case !each(row.Key, row.State):
			return nil
		}
	}
	return hidden
}

// Page returns the first n rows whose keys have the prefix and sort after the given key. The caller owns their states.
func (v *Stored) Page(ctx context.Context, prefix, after string, n int) (page []Row, _ error) {
	if n <= 0 {
		return nil, nil
	}

	for row, err := range v.rowsAfter(ctx, prefix, []byte(max(after, ordered.Before(prefix))), n) {
		if err != nil {
			return nil, err
		}
		page = append(page, row)
		if len(page) == n {
			break
		}
	}
	return page, nil
}

// rowsAfter yields the rows whose keys have the prefix and follow after, in key order. A nil after starts at the first key.
// It reads about n rows at a time, and holds no lock while yielding. The caller may continue after the error of a single row.
func (v *Stored) rowsAfter(ctx context.Context, prefix string, after []byte, n int) iter.Seq2[Row, error] {
	return func(yield func(Row, error) bool) {
		for ctx.Err() == nil {
			var page [][]localcopy.PartitionRow
			err := v.read(ctx, func(r *localcopy.Reader) (err error) {
				page, err = r.Rows(after, n)
				return err
			})
			if err != nil {
				yield(Row{}, err)
			}
			if err != nil || len(page) == 0 {
				return
			}

			for _, candidates := range page {
				after = candidates[0].Key
				key := string(after)
				if ordered.IsPast(key, prefix) {
					return
				}
				latest, exists := latestRow(candidates)
				if !exists || key < prefix {
					continue
				}

				state, err := v.decode(ctx, &latest.Row)
				if err != nil {
					state, exists, err = v.Get(ctx, key) // it waits until the row is skipped or corrected
				}
				isSkipped := !exists && err == nil
				if !isSkipped && !yield(Row{key, state}, err) {
					return
				}
			}
		}
		yield(Row{}, unavailableError{fmt.Errorf("flow: reading the view of %s: %w", v.topic, context.Cause(ctx))})
	}
}

// unavailableError adds ErrViewUnavailable to an error without changing its text.
type unavailableError struct{ error }

func (e unavailableError) Unwrap() []error { return []error{e.error, usercode.ErrViewUnavailable} }

// read calls attempt once the local copy has finished loading. If the copy was discarded meanwhile, or attempt
// returns errUndecided, read waits for the view to advance and tries again. It gives up when ctx ends or the
// view stops. All its errors match usercode.ErrViewUnavailable, so that they do not turn an event into a dead
// letter.
func (v *Stored) read(ctx context.Context, attempt func(*localcopy.Reader) error) (err error) {
	defer func() {
		if err != nil {
			err = unavailableError{err}
		}
	}()

	for {
		advanced := *v.advanced.Load() // before the attempt, so that no later advance is missed
		if wait.IsClosed(v.done) {
			return cmp.Or(v.err, fmt.Errorf("flow: reading the view of %s: Run has returned", v.topic))
		}

		waitsFor := "is still loading"
		if wait.IsClosed(v.ready) && v.failureCtx.Err() == nil {
			err := localcopy.ErrDiscarded
			if r := v.copies.Load().Reader(); r != nil {
				err = attempt(r)
			}
			switch {
			case err == nil:
				return nil
			case errors.Is(err, localcopy.ErrDiscarded):
				waitsFor = "is being loaded again"
			case errors.Is(err, errUndecided):
				waitsFor = "has an undecodable row that may still be corrected"
			default:
				return fmt.Errorf("flow: reading the view of %s: %w", v.topic, err)
			}
		}

		select {
		case <-advanced: // the read may succeed now
		case <-v.done: // the next round finds that the view has stopped
		case <-ctx.Done():
			return fmt.Errorf("flow: the view of %s %s: %w", v.topic, waitsFor, context.Cause(ctx))
		}
	}
}

func (v *Stored) decode(ctx context.Context, row *localcopy.Row) (codecs.Pointer, error) {
	return decodeRow(ctx, v.viewBase, &v.cfg, string(row.Key), row.Value, row.Headers)
}

// latestRow returns the row that determines a key's state, and false if there is none or it is a tombstone.
func latestRow(candidates []localcopy.PartitionRow) (*localcopy.PartitionRow, bool) {
	records := make([]viewrows.Record[*localcopy.PartitionRow], 0, 2)
	for i := range candidates {
		if c := &candidates[i]; c.Value != nil || !c.ByLibrary { // this library's tombstones apply to their partition only
			records = append(records, viewrows.Record[*localcopy.PartitionRow]{State: c, Partition: c.Partition, Timestamp: c.Timestamp.UnixMilli(), Tombstone: c.Value == nil})
		}
	}
	winner := viewrows.Winner(records)
	return winner.State, !winner.Tombstone
}
