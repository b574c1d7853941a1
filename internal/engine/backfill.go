package engine

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/engine/stats"
	"github.com/kafkafence/persistence/internal/format"
)

// This file applies a deploy to the rows that a job's step has stored. It visits the keys in order, one page in each tick. A tick
// begins when all earlier changes have committed, so a row never follows a newer one. Calls run between the pages, and their
// changes go to all consumers.

// A page ends at the first of these limits, because events wait for it.
const (
	maxPageKeys  = 2000
	maxPageBytes = 1 << 20 // of its outputs
	maxPageTime  = 200 * time.Millisecond
)

// backfill is what a partition has yet to do. It does not change after the takeover; the progress is in the commit metadata.
type backfill struct {
	d *driver

	call.RunningBackfill          // as it is from the first page on
	topics               []string // the consumers that get each row
}

// resume decides at a takeover whether the partition has a backfill to run. If it has, the loop visits the keys later.
// Deploys are numbered, and the commit metadata has the last one whose backfill is done.
func (b *backfill) resume() {
	d := b.d
	spec := &d.f.spec
	if spec.BackfillPlan == nil {
		return
	}

	plan := spec.BackfillPlan()
	d.env.Recomputed = plan.Recomputed
	progress := plan.Resume(d.p.Metadata().Backfill())
	lastDoneDeploy := progress.Done
	b.Recomputes = spec.Recompute != nil && plan.Recomputed > lastDoneDeploy
	b.topics = plan.TopicsAfter(lastDoneDeploy)
	b.IsRevision = plan.LastRevision > lastDoneDeploy

	repairsRows := d.repairer.rechecksRows() && d.repairer.found.hasWork()
	hasWork := b.Recomputes || b.topics != nil || repairsRows
	if !hasWork {
		d.p.Metadata().SetBackfill(completedBackfill(progress))
		return
	}

	// Until the first page, the calls may have to allow for rows that earlier steps have yet to correct.
	hasVisitedKeys := progress.Keys != 0
	running := b.RunningBackfill
	running.AwaitsEarlier = plan.Postpones && running.Recomputes && !hasVisitedKeys
	d.env.SetBackfill(running)

	if !hasVisitedKeys { // the total serves only to report progress
		var counts stats.Stats
		d.runner.Do(func() { d.storage.addStats(&counts, 0) })
		progress.TotalKeys = int64(counts.Keys)
	}
	d.p.Metadata().SetBackfill(progress)
	d.p.Logger().Info("backfilling the stored rows", "recomputes", b.Recomputes, "topics", b.topics,
		"keys_done", progress.Keys, "keys", progress.TotalKeys)
}

func completedBackfill(b format.Backfill) format.Backfill {
	return format.Backfill{Recomputed: b.Recomputed, Resent: b.Resent, Revised: b.Revised, Done: max(b.Done, b.Target())}
}

func (b *backfill) isRunning() bool { return b.d.p.Metadata().Backfill().IsRunning() }

// firstPageDue returns a channel that delivers when the backfill may begin, or nil if there is none.
func (b *backfill) firstPageDue(ctx context.Context) <-chan time.Time {
	if !b.isRunning() {
		return nil
	}

	due := make(chan time.Time, 1)
	b.d.goroutines.Go(func() {
		// The new functions must not get rows that an earlier step has yet to correct, such as the old sums of a Regroup.
		if b.d.f.spec.AwaitEarlierBackfills(ctx) == nil {
			due <- time.Now()
		}
	})
	return due
}

// nextPageDue returns a channel that delivers when the next page of keys may be visited, or nil if no backfill
// is running. began is the start of the previous tick. A tick pauses all events, so waiting events first get as
// much time as that tick took, up to maxPageTime.
func (b *backfill) nextPageDue(began time.Time) <-chan time.Time {
	if !b.isRunning() {
		return nil
	}

	var isIdle bool
	b.d.runner.Do(func() { isIdle = b.d.scheduler.Status().IsIdle() })
	if isIdle {
		if hasEvents, _ := b.d.dispatcher.CanOfferBuffered(); !hasEvents {
			return time.After(0)
		}
	}
	return time.After(min(time.Since(began), maxPageTime))
}

// runPage is the tick that visits the next page of stored keys, and commits their outputs together with
// the backfill's progress. If no key is left, it marks the backfill as complete. It first commits all earlier
// changes, so that a resent row never follows a newer version of that row.
func (b *backfill) runPage(ctx context.Context) error {
	d := b.d
	defer d.waits.Begin(stall.WaitBackfill)()
	if err := d.commitBeforeTick(ctx, false); err != nil {
		return err
	}

	d.env.SetBackfill(b.RunningBackfill)
	metadata := d.p.Metadata()
	progress := metadata.Backfill()
	keys, err := b.keysAfter(ctx, progress.After)
	if err != nil {
		return fmt.Errorf("flow: listing the keys of partition %d for a backfill: %w", d.p.ID(), err)
	}
	if len(keys) == 0 {
		d.storage.endPaging()
		d.env.SetBackfill(call.RunningBackfill{})
		metadata.SetBackfill(completedBackfill(progress))
		d.p.Logger().Info("the backfill is complete", "keys", progress.Keys)
		return nil
	}

	next := progress
	tickErr, fatalErr := d.tickOnce(ctx, false, func(t *tickCall) error {
		visited, err := b.visitPage(t, keys)
		if err != nil {
			return err
		}

		next.Keys += int64(visited)
		next.TotalKeys = max(next.TotalKeys, next.Keys)
		next.After = keys[visited-1].Key
		metadata.StageBackfill(next)
		return nil
	})

	// Either error ends the ownership, so the staged progress does not reach another transaction with outputs.
	if fatalErr != nil {
		return fatalErr
	}
	if tickErr != nil {
		return fmt.Errorf("flow: backfilling the stored rows of partition %d: %w; the backfill continues once this error is fixed",
			d.p.ID(), tickErr)
	}
	metadata.SetBackfill(next) // a page without outputs has not committed it
	return nil
}

// keysAfter returns the keys for a page. All changes must have committed.
func (b *backfill) keysAfter(ctx context.Context, after string) ([]keystate.PageKey, error) {
	if err := b.d.storage.catchUp(ctx); err != nil {
		return nil, err
	}

	page := keystate.PageBuilder{After: after, Size: maxPageKeys}
	err := fillPage(ctx, &page, []*driver{b.d})
	return page.SortedKeys(), err
}

// visitPage visits keys until the page is full, and returns their number, which is at least 1.
func (b *backfill) visitPage(t *tickCall, keys []keystate.PageKey) (visited int, _ error) {
	began := time.Now()
	bytes := 0
	visit := func(k *call.Key) error {
		return usercode.Guard(func() error {
			size, err := b.recomputeAndResend(t, k)
			bytes += size
			return err
		})
	}

	for _, key := range keys {
		if err := b.d.storage.visitKey(t, key.Key, visit); err != nil {
			return visited, fmt.Errorf("key %.100q: %w", key.Key, err)
		}
		visited++

		isPageFull := bytes >= maxPageBytes || t.changedBytes >= maxTickBytes/4 || time.Since(began) >= maxPageTime
		if isPageFull {
			break
		}
	}
	return visited, nil
}

// recomputeAndResend recomputes a key's row if the deploy requires that, and resends the row to the topics that need
// it. It returns the size of the outputs of both steps.
func (b *backfill) recomputeAndResend(t *tickCall, k *call.Key) (bytes int, err error) {
	spec := &b.d.f.spec
	if !k.Exists() { // it was deleted, which all consumers have been told
		k.Skip()
		return 0, nil
	}

	if b.Recomputes {
		err = spec.Recompute(k)
	} else {
		k.Skip()
	}
	if err != nil {
		return 0, err
	}

	outputs := k.Emitted()
	if b.topics != nil {
		resent, err := spec.Resend(k, b.topics)
		if err != nil {
			return 0, err
		}

		// As outputs of the key, these records would make the key write a snapshot. A tick's outputs are written last, so a
		// resent row, which may be a rewrite, never overtakes a change from Recompute.
		t.Emit(resent...)
		outputs = slices.Concat(outputs, resent)
	}

	for _, record := range outputs {
		bytes += limits.SizeOf(record)
	}
	return bytes, nil
}
