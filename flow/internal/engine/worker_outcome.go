package engine

import (
	"cmp"
	"context"

	"github.com/kafkafence/persistence/internal/failing"
)

// countOutcome counts a finished call and its parts, and makes the call fatal if that exceeds persistence.DeadLetterLimit.
// What the brokers reject is counted at the commit, because its call succeeds first.
func (w *worker) countOutcome(ctx context.Context, c *call, policy *ErrorPolicy) {
	if policy.topic == "" || c.fatalErr != nil {
		return
	}
	if c.err != nil {
		interrupted := c.cause == nil && (ctx.Err() != nil || c.attempts <= policy.retries)
		if _, rejected := c.err.(unwritableError); rejected || interrupted || !policy.deadLetters(c.err) {
			return
		}
	}
	subject, at := failing.Subject{Kind: "timers"}, w.originOf(c.key, c.task)
	if c.task != nil {
		subject = failing.Events(c.task.event.Topic)
	}
	err := w.failing.Count(subject, at, c.err)
	for _, o := range c.partPolicy.outcomes {
		err = cmp.Or(err, w.failing.Count(o.subject, at, o.err))
	}
	if err != nil {
		w.undoAttempt(c)
		c.err = err
		c.fatalErr = w.callError(c)
	}
}

// originOf returns the origin of a key's event, or of its timer if t is nil.
func (w *worker) originOf(key string, t *task) failing.Origin {
	at := failing.Origin{Unordered: w.spec.Step == nil || !w.spec.Step.HasOneKey, Key: key, Offset: -1}
	if t != nil {
		at.Offset = t.source.offset
	}
	return at
}
