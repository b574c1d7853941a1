package call

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/kafkafence/persistence/internal/base/failing"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
)

// runWithPolicy runs user code with the retries of a policy. An error ends the flow. Otherwise the call has been interrupted,
// or has succeeded if c.err is nil, or else is to be dead-lettered for c.Cause.
func (c *Call) runWithPolicy(ctx context.Context, policy *failure.Policy, code func(k *Key) error) error {
	if err := c.saveState(); err != nil {
		return err
	}

	failureIsCertain := c.Cause != nil && !c.Cause.Provisional
	if failureIsCertain { // the event is invalid, or the call has failed before a rollback
		c.Attempts = c.Cause.Attempts
		c.err = c.Cause.Err
	} else if err := c.runAttempts(ctx, policy, code); err != nil {
		return err
	}

	isNewFailure := c.Cause == nil
	switch {
	case c.err == nil:
		// A success only has to be counted.
	case isNewFailure && ctx.Err() != nil: // the end of the context may have caused the failure
		return context.Cause(ctx)
	case isNewFailure && c.Attempts <= policy.Retries: // only a revocation leaves an attempt unused
		c.Outcome = Interrupted
		return nil
	case !policy.DeadLetters(c.err):
		return c.AsError(c.Attempts, c.err)
	case c.Task != nil && c.Task.Untimed: // a table must not miss a change
		return c.AsError(c.Attempts, c.err)
	case isNewFailure:
		c.Cause = &failure.Cause{Err: c.err, Attempts: c.Attempts}
	}

	if policy.Topic == "" {
		return nil // there are no dead letters to limit
	}
	return c.countOutcome()
}

// runAttempts runs code with the policy's retries, and leaves the number of attempts in c.Attempts and the last
// error in c.err. It returns an error only if the event or timer is not at fault, such as for a state that
// cannot be decoded. That error must end the flow instead of causing a dead letter.
func (c *Call) runAttempts(ctx context.Context, policy *failure.Policy, code func(k *Key) error) (fatalErr error) {
	// A provisional cause comes from a rejection by the brokers. The call gets another chance, because it may have another result now.
	provisional := c.Cause
	c.Cause = nil
	if policy.Topic != "" {
		c.partPolicy = partPolicy{policy: policy, ctx: ctx}
		if provisional != nil {
			c.partPolicy.rejected = provisional.Parts
		}
	}

	// If a revocation has ended the retries of a part, it ends those of the call too.
	pause := func(d time.Duration) bool { return !c.partPolicy.revoked && c.host.Pause(d) }
	var onTransient func(int, error)
	if c.env.OnTransient != nil {
		onTransient = func(calls int, err error) { c.env.OnTransient(calls, c.AsError(calls, err)) }
	}

	c.Attempts, c.err = policy.Attempt(c.env.Waits, pause, c.env.IsEnding, onTransient, func() (err error) {
		err, fatalErr = c.tryOnce(code)
		return err
	})
	if c.partPolicy.revoked {
		c.Attempts = min(1, policy.Retries) // the retries are not exhausted
	}

	// The brokers have rejected an earlier run of this call. It fails only if they would reject this result too.
	if provisional != nil && c.err == nil && provisional.Recurs(c.k.outputs, c.k.writesSnapshot()) {
		c.undoAttempt()
		c.Cause = new(*provisional)
		c.Cause.Provisional = false
		c.Attempts = c.Cause.Attempts
		c.err = c.Cause.Err
	}

	if c.Attempts <= policy.Retries {
		return nil // if decoding failed, a revocation has cut the retries short, and the next owner continues
	}
	return fatalErr
}

// tryOnce makes one attempt, and undoes it if it fails. fatalErr is set too if the event or timer is not at fault.
func (c *Call) tryOnce(code func(k *Key) error) (err, fatalErr error) {
	if err := c.decode(c.env.RollbackEnabled); err != nil {
		return err, err // retried, but never a dead letter
	}

	c.newKey()
	err = usercode.Guard(func() error { return code(c.k) })
	if c.scope.err != nil { // an abort counts even if user code has recovered from it
		err = c.scope.err
		if failure.IsFatal(err) {
			fatalErr = err
		}
	}
	if err == nil {
		err = c.encodeResult(c.env.RollbackEnabled)
	}
	if err != nil {
		c.undoAttempt()
	}
	return err, fatalErr
}

// saveState adds the state to c.Before, if the call may have to be undone.
func (c *Call) saveState() error {
	if !c.env.RollbackEnabled {
		return nil
	}
	return c.env.Codec.CopyState(c.Key, c.Entry, c.KnownEncoding, &c.Before)
}

// decode decodes the state if it is still encoded. Set preserveBytes if c.Before shares the bytes.
func (c *Call) decode(preserveBytes bool) error {
	if c.Entry.Encoded == nil {
		return nil
	}
	c.Version = c.Entry.Encoded.Version
	return c.env.Codec.Decode(c.Key, c.Entry, preserveBytes)
}

// encodeResult encodes the state that an attempt has produced, if the attempt is undoable or the call needs the bytes. An encoding
// error fails only an undoable attempt. Otherwise it counts when the state is written, and a later call may still repair it.
func (c *Call) encodeResult(undoable bool) (err error) {
	needsBytes := c.NeedsSize || c.LeavesEncoded
	needsCheck := undoable && !c.env.Spec.AlwaysEncodes
	if !needsCheck && !needsBytes {
		return nil
	}

	if !c.k.deleted && c.k.writesSnapshot() {
		c.Encoded, err = c.env.Codec.Encode(c.k.State, c.Version)
	}
	if !undoable {
		return nil
	}
	return err
}

// undoAttempt discards a failed attempt's results, and its in-place changes to the state and the collections.
func (c *Call) undoAttempt() {
	c.Encoded = keystate.Encoded{}
	c.Parts = nil
	if c.scope.editor != nil {
		c.journal.Undo(c.scope.journalLen)
	}
	c.partPolicy.outcomes = nil

	// The attempt's copy of the state shares memory with the entry's, so that is decoded again from the saved bytes.
	if c.env.RollbackEnabled && !c.env.Codec.ShallowCopySafe {
		c.Entry.State = nil
		c.Entry.Encoded = c.Before.Encoded
	}
}

// newKey resets the call's per-attempt fields, and sets c.k to the Key that the next attempt passes to user
// code. The Key has a shallow copy of the state. The previous attempt's Key expires, in case user code has kept
// it.
func (c *Call) newKey() {
	env := c.env
	c.expireKey()

	c.scope.task = c.Task
	c.scope.editor = nil
	c.scope.journalLen = c.journal.Len()
	c.scope.late = false
	c.scope.event = eventMemory{}
	c.scope.stages = stages{}
	c.scope.err = nil

	if c.attempt == nil {
		c.attempt = &Attempt{call: c, scope: &c.scope, stateIsBytes: env.stateIsBytes}
	}
	c.attempt.reset()
	if env.Spec.HidesKey {
		c.scope.reusedEditor = &c.attempt.ensureScratch().editor
	}

	k := env.Spec.NewKey(c.attempt)
	k.Attempt = c.attempt
	k.key = c.Key
	k.exists = c.Entry.Exists()
	k.partition = env.Partition
	k.clock = uint8(env.Spec.Time.Clock())
	if c.Entry.State != nil {
		env.Spec.Codec.Copy(k.State, c.Entry.State)
	}
	c.setEvent(k, c.Clock)
	c.k = k
}

// setEvent sets the time that Key.Now returns. If an event is being folded, it also copies the event's input,
// offset and time to the Key, and restarts the numbering of Key.EventID.
func (c *Call) setEvent(k *Key, clock int64) {
	k.now = c.now(clock)
	t := c.scope.task
	if t == nil {
		return
	}

	k.input = c.env.inputOf(t)
	k.offset = t.Source.Offset
	k.orderTime = t.OrderTime
	k.eventIDs = 0
	k.singleSource = !c.env.Inputs.MultiInput() && !t.FromLink
	if c.Timer == timer.Waiting {
		k.partition = t.Event.Partition // the key may have been moved since
	}
}

// now converts the call's clock to the time that user code gets from Key.Now, in Unix milliseconds. Without a
// watermark, a result of 0 stands for the wall clock.
func (c *Call) now(clock int64) int64 {
	spec := c.env.Spec
	switch {
	case spec.Time.HasWatermark() && c.Task != nil && !spec.Time.InOrder():
		// Here the clock is a time of the input, which timers may follow with a delay. The fold gets the clock of its timers.
		return spec.Time.TimerClock(clock)
	case spec.Time.HasWatermark():
		return clock
	case c.env.Clock.Simulated != nil:
		return c.env.Clock.Simulated.UnixMilli()
	}
	return 0 // Key.Now reads the wall clock only if it is called
}

// expireKey separates the last attempt's Key from the call, whose memory may then serve another attempt or key.
func (c *Call) expireKey() {
	if c.k != nil {
		c.k.Attempt = nil
		c.k = nil
	}
	if c.scope.editor != nil {
		c.scope.editor.Close()
	}
}

// countOutcome counts the call's success or failure toward persistence.DeadLetterLimit, along with the outcome
// of each stage (see Key.NextStage) and each part (see Key.Try). If the limit is exceeded, it undoes the
// attempt and returns an error that ends the flow. A record that the brokers reject is counted at the commit
// instead, because its call succeeds first.
func (c *Call) countOutcome() error {
	if _, rejected := c.err.(failure.UnwritableError); rejected {
		return nil
	}
	if errors.Is(c.err, ErrUnchecked) { // the call is not at fault, and will be repeated
		return nil
	}

	subject := failing.Subject{Kind: "timers"}
	if c.Task != nil {
		subject = failing.Events(c.Task.Event.Topic)
	}
	at := c.env.Spec.FailingPositionOf(c.Key, c.Task)
	at.BatchedUpTo = c.BatchedUpTo

	err := c.scope.stages.count(c.env.Failing, subject, at, c.err)
	for _, o := range c.partPolicy.outcomes {
		err = cmp.Or(err, c.env.Failing.Count(o.subject, at, o.err))
	}
	if err != nil {
		c.undoAttempt() // the attempt may have succeeded, with only its parts failing
		return c.AsError(c.Attempts, err)
	}
	return nil
}

// AsError returns the flow.FoldError for a failure of the call.
func (c *Call) AsError(attempts int, err error) error {
	cause := &failure.Cause{Err: err, Attempts: attempts, Timer: timer.UserName(c.Timer)}
	return c.env.Spec.AsError(c.env.FailureOf(c.Key, c.Task, cause))
}
