package engine

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/codecs"
	"github.com/kafkafence/persistence/flow/internal/entries"
	"github.com/kafkafence/persistence/flow/internal/link"
	"github.com/kafkafence/persistence/flow/internal/timer"
)

// undoLog allows a change to be rolled back if the brokers reject it. It is kept only if a Poison policy
// continues after failures, and starts at the first step that could be rejected.
type undoLog struct {
	base  *checkpoint // the key before the first logged step; nil if nothing is logged
	steps []step      // the steps applied since base, in order
}

// tasks returns the events of the logged steps, except those that the key's collections held.
func (u *undoLog) tasks() (tasks []task) {
	for _, s := range u.steps {
		if s.task != nil && s.timer != timer.Waiting {
			tasks = append(tasks, *s.task)
		}
	}
	return tasks
}

// findFailedStep returns the index of the step that emitted a rejected output or made the snapshot
// too large, or -1 if that cannot be determined.
func (u *undoLog) findFailedStep(record rejectedRecord) int {
	n := len(u.steps)
	if n == 1 {
		return 0
	}
	if record.output == rejectedEntry {
		return -1
	}
	overhead := record.Size - u.steps[n-1].size // record bytes that step.size does not count
	for i, s := range u.steps {
		if record.output >= 0 && s.outputs > record.output || record.output < 0 && record.Limit > 0 && s.size+overhead > record.Limit {
			return i
		}
	}
	return -1
}

// safeSnapshotSize is a snapshot size that every topic is assumed to accept, so it needs no undo
// log.
const safeSnapshotSize = 4 << 10

// checkpoint is a key's state, source offsets, timers and collections before a step.
type checkpoint struct {
	source       int64
	secondary    sourceOffsets
	newerVersion int            // see stateStore.newerVersion
	state        codecs.Pointer // a copy of the state, if it was decoded and a shallow copy is safe
	encoded      *encodedState  // the encoded state, if it was not copied
	timers       []timer.Timer
	collections  *entries.Set
	sequence     *link.Sequence
}

func (s *checkpoint) exists() bool { return s.state != nil || s.encoded != nil }

// step is an item of an undo log: one event, timer or tick applied to a key.
type step struct {
	task      *task // the event; nil for a timer or tick
	timer     string
	due       int64            // the timer's due time
	sourceSum int64            // stateStore.sourceSum before the timer fired
	outputs   int              // number of outputs in the change after this step
	size      int              // estimated snapshot size after this step
	cause     *deadLetterCause // set if the step was dead-lettered
	parts     []partResult
	emitted   []*kgo.Record // the outputs of a step with parts
}

// step returns the undo log item for a call, with its own copy of the task.
func (c *call) step() step {
	s := step{timer: c.timer, due: c.clock, sourceSum: c.sourceSum, cause: c.cause, parts: c.parts}
	if c.parts != nil {
		s.emitted = slices.Clone(c.k.outputs)
	}
	if c.task != nil {
		event := *c.task
		s.task = &event
	}
	return s
}

// waitingStepID identifies the fold of an event that has waited.
func waitingStepID(key string, t *task) stepID {
	return stepID{offset: t.source.offset, input: t.source.input, key: key, timer: timer.Waiting}
}

func (s *step) id(key string) stepID {
	if s.task != nil && s.timer == timer.Waiting {
		return waitingStepID(key, s.task)
	}
	if s.task != nil {
		return stepID{offset: s.task.position.offset}
	}
	return stepID{key: key, timer: s.timer}
}

// standaloneCause returns the dead-letter cause for an event whose key is too large for any
// snapshot. Unless the event has already failed, the cause is provisional, because its replay may
// write nothing.
func (s *step) standaloneCause(err error) *deadLetterCause {
	if s.cause != nil {
		return &deadLetterCause{err: s.cause.err, attempts: s.cause.attempts, standalone: true}
	}
	return &deadLetterCause{err: err, attempts: 1, standalone: true, provisional: true}
}
