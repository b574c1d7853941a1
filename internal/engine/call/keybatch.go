package call

import (
	"cmp"
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/failing"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
)

// With FoldPromises.FoldsInKeyBatches, a task can have further events of its key, and is then a key batch. Its events share one
// attempt, and so one copy of the state, one encoding and one result.
//
// A key batch needs no rules for failures. If its attempt fails, the scheduler queues each event as a task of its own. The call
// also ends after an event that is late, deletes the key or has used up the time, and the scheduler then queues the rest as a key
// batch.

// BatchedEvent is a punctual event of a pack that has joined the task of an earlier event. It has what differs from that task.
type BatchedEvent struct {
	Frame         pack.Frame
	Pack          *kgo.Record
	InputTime     int64
	PositionDelta int32 // the distance of its position from that of the task
	Input         int16
	reportedLate  bool
}

// BatchedEventOverhead is about the memory of a BatchedEvent until its commit, apart from its frame.
const BatchedEventOverhead = 96

// Bytes returns what the event adds to Task.Bytes.
func (e *BatchedEvent) Bytes() int { return len(e.Frame) + BatchedEventOverhead }

func (e *BatchedEvent) source() keystate.InputOffset {
	return keystate.InputOffset{Offset: e.Pack.Offset, Epoch: e.Pack.LeaderEpoch, Input: int32(e.Input)}
}

// LastSource returns the Source of the last event of t.
func (t *Task) LastSource() keystate.InputOffset {
	if len(t.KeyBatch) == 0 {
		return t.Source
	}
	return t.KeyBatch[len(t.KeyBatch)-1].source()
}

// assignTo makes t the task of this event alone. t must be a copy of the batch's task, or the result of an earlier call.
func (e *BatchedEvent) assignTo(t, batch *Task) {
	t.Event = e.Pack
	t.Frame = e.Frame
	t.KeyBatch = nil
	t.Position.Offset = batch.Position.Offset + int64(e.PositionDelta)
	t.Source = e.source()
	t.InputTime = e.InputTime
	t.Bytes = len(e.Frame)
	t.ReportedLate = e.reportedLate
	if !t.Untimed { // otherwise all events have the time of the step
		t.OrderTime = e.Frame.Time()
	}
}

// SplitKeyBatch leaves t with its first n batched events, and returns a task for the others, of which there must be one.
func (t *Task) SplitKeyBatch(n int) (rest Task) {
	first, others := &t.KeyBatch[n], t.KeyBatch[n+1:]
	rest = *t
	first.assignTo(&rest, t)
	t.Bytes -= first.Bytes()

	rest.KeyBatch = others
	for i := range others {
		others[i].PositionDelta -= first.PositionDelta
		rest.Bytes += others[i].Bytes()
		t.Bytes -= others[i].Bytes()
	}
	t.KeyBatch = t.KeyBatch[:n:n]
	return rest
}

// AppendSingles appends a task for each event of t.
func (t *Task) AppendSingles(tasks []Task) []Task {
	first := len(tasks)
	tasks = append(tasks, *t)
	tasks[first].KeyBatch = nil

	for i := range t.KeyBatch {
		single := *t
		t.KeyBatch[i].assignTo(&single, t)
		tasks = append(tasks, single)
		tasks[first].Bytes -= t.KeyBatch[i].Bytes()
	}
	return tasks
}

// takeKeyBatch folds several events of one key (c.Task and its KeyBatch) in one attempt, without retries. If the
// attempt fails and can be undone, the outcome is Split: the scheduler repeats each event in a call of its own,
// where Spec.Poison applies. Without rollback, a failure ends the flow.
func (c *Call) takeKeyBatch(ctx context.Context) error {
	if err := c.saveState(); err != nil {
		return err
	}

	c.Attempts = 1
	c.err, _ = c.tryOnce(func(k *Key) error { return c.foldKeyBatch(ctx, k) }) // a fatal error is in c.err too
	switch {
	case c.err == nil:
		// The call has succeeded.
	case c.env.RollbackEnabled:
		c.Outcome = Split
		c.BatchedEvents = 0
		return nil
	case ctx.Err() != nil: // the end of the context may have caused the failure
		return context.Cause(ctx)
	default:
		return c.env.Spec.AsError(c.env.FailureOf(c.Key, cmp.Or(c.scope.task, c.Task), &failure.Cause{Err: c.err, Attempts: 1}))
	}

	c.countKeyBatch()
	if c.scope.late {
		c.reportLateInKeyBatch()
	}
	switch {
	case c.k.hasEffect():
		// The call is a change like any other.
	case c.BatchedEvents == 0:
		c.Outcome = Skipped
	default:
		// The events may have canceled out, so they must commit together. A read-only change does that without a snapshot.
		c.k.unchanged = true
	}
	return c.apply()
}

// foldKeyBatch folds c.Task and then the further events in its KeyBatch with the same Key, and finally runs the
// fold's deferred work once. It stops early after an event that is late, deletes the key or has parts (see
// Key.Try), or when limits.BurstTime is used up. c.BatchedEvents counts the folded events after the first; the scheduler
// queues the remaining events again.
func (c *Call) foldKeyBatch(ctx context.Context, k *Key) error {
	began := c.env.Clock.Now()
	current := &c.attempt.batchedTask
	*current = *c.Task
	c.scope.task = current
	c.attempt.stages = c.attempt.stages[:0]

	changesState := false
	for {
		if err := c.foldEvent(ctx, k); err != nil || c.scope.err != nil {
			return err
		}
		changesState = changesState || !(k.skipped || k.unchanged)
		c.attempt.stages = append(c.attempt.stages, c.scope.stages)

		// The time is limited so that a slow fold neither looks stuck, nor keeps other calls from its worker.
		isUnusual := c.scope.late || k.deleted || len(c.Parts) > 0
		if c.BatchedEvents == len(c.Task.KeyBatch) || isUnusual || c.env.Clock.After(began).Sub(began) >= limits.BurstTime {
			break
		}

		c.Task.KeyBatch[c.BatchedEvents].assignTo(current, c.Task)
		c.BatchedEvents++
		c.scope.stages = stages{}
		c.setEvent(k, current.InputTime)
		k.exists = k.exists || changesState
		k.skipped = false
		k.unchanged = false
	}

	k.skipped = false
	k.unchanged = !changesState
	if err := k.FinishDeferred(); err != nil {
		return fmt.Errorf("caused by one of the key's last %d events: %w", 1+c.BatchedEvents, err)
	}
	return nil
}

// countKeyBatch counts each event of a successful key batch as a success for persistence.DeadLetterLimit. A success
// matters only during a series of failures, so nothing is counted otherwise.
func (c *Call) countKeyBatch() {
	if c.env.Spec.Poison.Topic == "" || !c.env.Failing.HasStreaks() {
		return
	}

	input := c.Task.Source.Input
	for i, reached := range c.attempt.stages {
		if i > 0 {
			input = int32(c.Task.KeyBatch[i-1].Input)
		}
		_ = reached.count(c.env.Failing, failing.Events(c.env.Inputs.All[input].Topic), failing.Position{}, nil) // a success exceeds no limit
	}
}

// reportLateInKeyBatch counts the last event as late, and remembers that for a replay after a rollback.
func (c *Call) reportLateInKeyBatch() {
	if c.BatchedEvents == 0 {
		c.env.OnLate(c.Task)
		return
	}
	c.env.OnLate(c.scope.task)
	c.Task.KeyBatch[c.BatchedEvents-1].reportedLate = true
}
