package pollloop

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/replica"
)

// minBacklog is the number of fetched records from which a partition puts throughput before latency.
const minBacklog = 1000

func (t *Tracker) initSubmitter() {
	t.submitter = commit.Submitter{
		Queue:      t.own.Queue,
		Account:    t.cfg.Account,
		MaxRecords: t.cfg.MaxRecords,
		MaxBytes:   t.cfg.MaxBytes,
		Size:       t.own.Size,
		Failed:     t.cfg.SubmitFailed,
		Progress:   t.own.MarkProgress,
		Backlogged: t.isBacklogged,
	}
	for _, in := range t.own.Inputs.All {
		t.submitter.Offsets = append(t.submitter.Offsets, &in.Offsets)
	}
	t.Outstanding.Exempt = t.exemptRecords
}

// isBacklogged reports whether many fetched records are waiting, and the program can go on to poll them.
func (t *Tracker) isBacklogged() bool {
	return t.Outstanding.Unpolled() >= minBacklog && !t.Outstanding.Full() && t.own.ReleaseReason() == nil
}

// exemptRecords returns how many submitted records do not count toward MaxOutstanding. The member's ownerships have
// equal shares of MaxExempt.
func (t *Tracker) exemptRecords() int {
	ownerships := max(int(t.loop.ownerships.Load()), 1)
	return min(t.submitter.Records(), t.cfg.MaxExempt/ownerships)
}

var errAlreadyDone = errors.New("the record is already done, so its offset could commit without this batch; " +
	"pass all effects of a record to one call of Submit, and do not complete it with Done, Advance or Batch.Through before")

// CheckSubmit returns the context of a polled record, or why Submit must refuse it. A record that is already done
// may have only an empty batch.
func (t *Tracker) CheckSubmit(record *kgo.Record, isEmpty bool) (*consumer.Polled, error) {
	c, err := t.checkFinish(record)
	if err == nil && !isEmpty && c.IsDone() {
		return nil, errAlreadyDone
	}
	return c, err
}

// SubmitEmpty finishes a record without effects, and the records of each input before its position in through.
func (t *Tracker) SubmitEmpty(c *consumer.Polled, through []offsets.Position) {
	t.finish(c)
	for input, to := range through {
		if to.Offset != offsets.NoPosition {
			t.submitter.Finish(input, offsets.Through(to))
		}
	}
}

// Submit waits for room, and queues the valid batch of a record. It sets the fields Input and Record of s.
func (t *Tracker) Submit(c *consumer.Polled, s commit.Submission, snapshots []commit.Sized,
	outputs []*kgo.Record, events []context.Context) error {
	if err := t.awaitRoomOrStop(len(snapshots)); err != nil {
		return err
	}

	s.Input, s.Record = c.Range()
	isHeld := len(snapshots) == 0 && CallOf(c).hold(s, outputs, events)
	if !isHeld {
		if err := t.submitter.Submit(s, snapshots, outputs, events); err != nil {
			return err
		}
	}
	t.Outstanding.MarkDone(c)
	return nil
}

// awaitRoomOrStop blocks until there is room for a batch, or the poll loop seems to be stopping.
func (t *Tracker) awaitRoomOrStop(snapshots int) error {
	loop := t.loop
	lease := t.own.Lease.Load()
	if snapshots == 0 {
		lease = nil // the batch adds nothing to the local store
	}

	// Blocking a poll loop would stop all partitions, so Loop.Serve holds back this one's next records instead.
	submitterHasRoom := t.submitter.HasRoom() || (loop.IsStarted() && t.submitter.MayOverdraw())
	if submitterHasRoom && (lease == nil || lease.HasRoom()) {
		return nil
	}
	if loop.overfull.Load() && loop.mayBeStopping() {
		return nil // an earlier call has already given up waiting
	}

	// Submit has no context, so watch that of Poll: a loop that is blocked here could not stop. If it goes on after all,
	// overfull makes its next Poll wait for room.
	ctx, cancel := context.WithCancel(t.own.HandlerCtx)
	defer cancel()
	go wait.Every(ctx, max(t.cfg.RevokeTimeout/10, time.Millisecond), func() {
		if loop.mayBeStopping() {
			loop.overfull.Store(true)
			cancel()
		}
	})

	err := t.awaitRoom(ctx, lease)
	if ctx.Err() != nil {
		// The wait was cut short. Accept the batch without room, if the ownership can still write.
		return t.own.CheckWritable()
	}
	return err
}

// awaitRoom blocks until the submitter and lease, which may be nil, have room, or ctx ends.
func (t *Tracker) awaitRoom(ctx context.Context, lease *replica.Lease) error {
	if lease != nil {
		t.own.ActiveCalls.Add(1)
		err := lease.AwaitRoom(ctx)
		t.own.ActiveCalls.Add(-1)
		if err != nil {
			return err
		}
	}

	t.submitter.AwaitRoom(ctx)
	return nil
}

// FailSubmitted ends the ownership and the module, because a submitted batch has failed.
func (t *Tracker) FailSubmitted(failure error) {
	t.submitFailure.Store(&failure)
	// The reason does not wrap the failure, or later calls would take its refused records or unknown outcome for their own.
	t.own.Terminate(fmt.Errorf("%w after a failure of %v", errdefs.ErrClosed, failure.Error()))
	t.own.Fail(failure)
}

// Flush implements Module.Flush. notOwned makes the reason for the release match ErrNotOwned.
func (t *Tracker) Flush(ctx context.Context, notOwned func(reason error) error) error {
	call := CallOf(ctx)
	if call.hasHeldBatch() { // it is about to commit ahead of the offset, so only the progress list keeps it from being repeated
		if err := call.requireListing(ctx); err != nil {
			return fmt.Errorf("persistence: Flush: %w", err)
		}
	}
	if err := call.submitHeld(); err != nil {
		return fmt.Errorf("persistence: Flush: %w", notOwned(err))
	}

	call.BeginWait()
	err := t.submitter.Flush(ctx, t.own.HandlerCtx)
	call.EndWait()
	if err == nil && t.turnedAway.Load() {
		err = fmt.Errorf("persistence: Flush: the ownership ended before all its records were processed: %w",
			notOwned(t.own.ReleaseReason()))
	}

	failure := t.submitFailure.Load()
	if failure != nil && err != nil {
		return *failure // the other batches have failed because of this one
	}
	return err
}

// HasSubmitted reports whether a submitted batch has not committed.
func (t *Tracker) HasSubmitted() bool { return t.submitter.Pending() }

// PendingWrites returns the number of writes that are queued or in flight.
func (t *Tracker) PendingWrites() int {
	if !t.own.WasTakenOver() {
		return t.own.Queue.Len()
	}
	return t.own.Queue.Len() + t.own.Commit.InFlight() + t.submitter.Merged()
}
