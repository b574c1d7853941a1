package persistence

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/wait"
)

// pendingOffsetWait limits how long onAssigned waits for the takeovers to resolve pending offset
// commits. kgo fetches the committed offsets when the callback returns, and backs off for a second
// if one is pending.
const settleWait = time.Second

// onAssigned pauses the new partitions and starts a takeover for each one that is now assigned in
// all inputs.
func (m *Module) onAssigned(ctx context.Context, cl *kgo.Client, assigned map[string][]int32) {
	ids := m.here.Add(m.topics.Inputs(), assigned)
	// kgo calls this once for each generation, even if nothing is new.
	fresh := m.assigned.Assign(m.group.Current().Generation, ids, func(id int32) *Partition {
		m.handlers.Add(1)
		return m.newPartition(id)
	})
	if len(assigned) > 0 {
		cl.PauseFetchPartitions(assigned)
	}
	m.shared.Expect(len(fresh))
	for _, p := range fresh {
		m.here.ApplyFetchedOffsets(p.inputs) // some of its inputs may have been assigned earlier
		go m.own(p)
	}
	waiting, lacking := m.incomplete()
	if len(waiting) > 0 {
		m.cfg.logger.Warn("partitions are waiting because their inputs are assigned to different members; this resolves once all members consume the same inputs", "partitions", waiting)
	}
	if len(lacking) > 0 {
		m.cfg.logger.Error("partitions are not served because they do not exist in all inputs; give all inputs the same partition count", "partitions", lacking)
	}
	timer := time.NewTimer(settleWait)
	defer timer.Stop()
	for _, p := range fresh {
		select {
		case <-p.nothingPending:
		case <-timer.C:
			timer.Reset(0)
		}
	}
	if len(fresh) > 0 {
		m.release()
	}
	m.group.RunCallback(ctx, m.cfg.user.OnAssigned, cl, assigned)
}

// incompletePartitions returns the partitions that are assigned to this member in only some inputs.
// Those in waiting exist in all inputs, so a rebalance can complete them. Those in lacking do not.
func (m *Module) incomplete() (waiting, lacking []int32) {
	known, _ := m.topics.Partitions()
	for _, id := range m.here.Incomplete(len(m.topics.Inputs())) {
		if int(id) < known {
			waiting = append(waiting, id)
		} else {
			lacking = append(lacking, id)
		}
	}
	return waiting, lacking
}

// splitPartitions describes the partitions whose primary input is assigned here without all of the other inputs. No
// member serves them. A secondary input alone is not reported: the member with the primary input serves the partition
// or reports it.
func (m *Module) splitPartitions() (split []PartitionHealth) {
	waiting, _ := m.incomplete()
	primary := m.topics.Primary().Name
	for _, id := range waiting {
		var missing []string
		for _, in := range m.topics.Inputs() {
			if !m.here.Has(in.Name, id) {
				missing = append(missing, in.Name)
			}
		}
		if leaving, _ := m.assigned.Find(id); leaving == nil && len(missing) > 0 && missing[0] != primary {
			split = append(split, PartitionHealth{Topic: primary, Partition: id, Stage: StageTakeover,
				Err: fmt.Errorf("persistence: partition %d of %s is not served: the group has not assigned partition %d of %q to the same member; if this outlasts the rebalance, stop the members that consume a different set of inputs", id, primary, id, missing)})
		}
	}
	return split
}

// onOffsetsFetched records the offsets at which kgo would start consuming, so that the poller knows
// whether it has to seek.
func (m *Module) onOffsetsFetched(_ context.Context, fetched map[string]map[int32]kgo.Offset) (map[string]map[int32]kgo.Offset, error) {
	m.here.RecordFetchedOffsets(m.topics.Inputs(), fetched)
	for _, p := range m.assigned.Handles() {
		m.here.ApplyFetchedOffsets(p.inputs)
	}
	return fetched, nil
}

// onRevoked releases the revoked partitions gracefully, within RevokeTimeout.
func (m *Module) onRevoked(ctx context.Context, cl *kgo.Client, revoked map[string][]int32) {
	bound, cancel := context.WithTimeoutCause(context.Background(), m.cfg.revokeTimeout, fmt.Errorf("RevokeTimeout of %v expired", m.cfg.revokeTimeout))
	defer cancel()
	m.giveUp(bound, m.takeAway(cl, revoked), ErrRevoked)
	m.group.RunCallback(ctx, m.cfg.user.OnRevoked, cl, revoked)
}

// onLost ends the ownerships of the lost partitions without flushing.
func (m *Module) onLost(ctx context.Context, cl *kgo.Client, lost map[string][]int32) {
	parts := m.takeAway(cl, lost)
	for _, p := range parts {
		p.kill(ErrLost)
	}
	for _, p := range parts {
		<-p.over
		m.forget(p, ErrLost, 0)
	}
	m.group.RunCallback(ctx, m.cfg.user.OnLost, cl, lost)
}

// unassign removes partitions from the assignment and returns the ownerships that must end. If the
// same partition of another input stays assigned, it is paused until the next ownership.
func (m *Module) takeAway(cl *kgo.Client, gone map[string][]int32) []*Partition {
	inputs := m.topics.Inputs()
	broken := m.here.Remove(inputs, gone)
	if len(inputs) > 1 && len(broken) > 0 {
		stay := make(map[string][]int32, len(inputs))
		for _, in := range inputs {
			stay[in.Name] = broken
		}
		cl.PauseFetchPartitions(stay)
	}
	return m.assigned.Revoke(broken)
}

// removeHandle unregisters the handle of an ended ownership, and logs and traces the release once.
func (m *Module) forget(p *Partition, why error, took time.Duration) {
	if !m.assigned.Forget(p) {
		return
	}
	p.log.Info("partition released", "reason", why, "took", took)
	m.cfg.trace.GivenUp(GiveUpInfo{Topic: p.Topic(), Partition: p.id, Reason: why, Took: took})
}

// runOwnerships takes a partition over and runs its handler. It repeats this with a new handle if
// the partition stays assigned after fencing, an outage or a refused takeover. Each assigned
// partition has one goroutine that runs it.
func (m *Module) own(p *Partition) {
	defer m.handlers.Done()
	for p != nil {
		err := p.takeOver()
		p.markNothingPending()
		if err != nil || !p.startLoop() {
			p.endProducer()
			close(p.handlerDone)
			p = m.takeoverFailed(p, err)
			continue
		}
		wait.UnlessExited(func() { err = m.runHandler(p) }, func() { m.handlerReturned(p, wait.ErrExited) })
		if _, refused := errors.AsType[*partitionRefusal](err); !refused {
			m.handlerReturned(p, err)
		} else if p.giveUpReason() == nil && m.refuse(p, err) {
			m.cfg.trace.GivenUp(GiveUpInfo{Topic: p.Topic(), Partition: p.id, Reason: err})
			return
		}
		p = m.retake(p)
	}
}

// runHandler deletes the snapshots if a rebuild was chosen, and then calls the handler.
func (m *Module) runHandler(p *Partition) error {
	m.mu.Lock()
	handler := m.mu.handler
	m.mu.Unlock()
	m.running.Store(p, nil)
	defer close(p.handlerDone)
	defer m.running.Delete(p)
	if err := p.wipe(); err != nil {
		return err
	}
	return handler(p.handlerCtx, p)
}

// handlerReturned ends Run unless the handler returned because its partition is being released.
func (m *Module) handlerReturned(p *Partition, err error) {
	reason := p.giveUpReason()
	over := errors.Is(err, ErrRevoked) || errors.Is(err, ErrLost) || errors.Is(err, ErrFenced) || errors.Is(err, ErrClosed) ||
		p.handlerCtx.Err() != nil && errors.Is(err, p.handlerCtx.Err())
	switch {
	case reason == nil && err == nil:
		m.fail(fmt.Errorf("persistence: the handler of %v returned nil although the partition is still owned; a handler must run until Poll returns an error", p))
	case reason == nil || err != nil && !over:
		m.fail(fmt.Errorf("persistence: the handler of %v failed: %w", p, err))
	}
}

// release ends ownerships gracefully. It signals the handlers, waits for them to return, drains the
// write queues, waits for the final commits, and closes the handles. ctx limits the flush of all
// partitions together. It returns the work that was not flushed in time.
func (m *Module) giveUp(ctx context.Context, parts []*Partition, why error) (cut []Unflushed) {
	if len(parts) == 0 {
		return nil
	}
	began := time.Now()
	for _, p := range parts {
		p.beginRevoke(why)
	}
	for _, p := range parts {
		select {
		case <-p.handlerDone:
		case <-ctx.Done():
		}
	}
	for _, p := range parts {
		p.queue.Drain(why)
	}
	for _, p := range parts {
		p.awaitLoop(ctx)
	}
	for _, p := range parts {
		if u, ok := p.unflushed(); ok && ctx.Err() != nil {
			p.log.Error("flush timed out; the next owner will reprocess the uncommitted events", "reason", context.Cause(ctx),
				"writes", u.Writes, "handler_running", u.HandlerRunning, "offset_not_committed", u.Committable)
			cut = append(cut, u)
		}
		p.stopHandler(why)
		p.kill(why)
	}
	for _, p := range parts {
		<-p.over
		m.forget(p, why, time.Since(began))
	}
	return cut
}

// awaitGroupCommit waits until the queue is drained and the final offset is committed, or until ctx
// is canceled.
func (p *Partition) awaitLoop(ctx context.Context) {
	if !p.served() {
		return
	}
	select {
	case <-p.loopDone:
	case <-ctx.Done():
	}
}

// unflushed returns the partition's uncommitted work, and whether there is any.
func (p *Partition) unflushed() (u Unflushed, left bool) {
	u = Unflushed{Topic: p.Topic(), Partition: p.id, Writes: p.unanswered(), Committable: offsets.NoPosition}
	select {
	case <-p.handlerDone:
	default:
		u.HandlerRunning = true
	}
	for _, in := range p.inputs.All {
		if in.Offsets.Dirty() && u.Committable == offsets.NoPosition {
			u.Topic, u.Committable = in.Topic.Name, in.Offsets.Committable().Offset
		}
	}
	return u, u.HandlerRunning || u.Writes > 0 || u.Committable != offsets.NoPosition
}
