package call

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/failing"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
)

// A part is a piece of a call that can become a dead letter by itself, such as one pair of a join. It is the function of a
// Key.Try, or the records of a Delivery. A part fails in one of two ways:
//
//   - While it runs, by an error or a panic. It is then retried, and a dead letter replaces its outputs.
//   - At the commit, if the brokers reject one of its outputs. The scheduler then rolls the key back and repeats the call, with the
//     numbers of the rejected parts. Parts are numbered in the order in which they run, so that order must be the same again.

// partPolicy is what the parts of a call need to apply its policy. It is zero unless that has a dead-letter topic.
type partPolicy struct {
	policy   *failure.Policy
	ctx      context.Context
	rejected map[int]*failure.Cause // the parts that fail without running, because the brokers rejected their outputs
	revoked  bool                   // a revocation has interrupted the retries of a part
	inPart   bool                   // Key.Try is running
	deferred []Delivery             // the running part has passed these to Key.Deliver; they follow that part
	outcomes []partOutcome          // of this attempt, for Call.countOutcome
}

// partOutcome says whether a part, or a Delivery.Operation, has failed.
type partOutcome struct {
	subject failing.Subject
	err     error
}

// PartResult is the outcome of a part.
type PartResult struct {
	From, To int            // its records, or its dead letter, among the outputs of the call
	Cause    *failure.Cause // set if it was dead-lettered
	Rejected bool           // the cause is a rejection by the brokers, which running the part again would not reveal
}

// Try runs part, and applies the call's policy to it alone. If the part finally fails, a dead letter of the record that event
// returns replaces its outputs, and Try returns nil. Its other changes remain. Try blocks during the pauses between retries.
//
// The dead letter has no original offset. "fencectl redrive" replays it only if the record's Timestamp is set to the event time.
//
// An error means that the whole call has failed, and the caller must return it immediately. Without a dead-letter topic, and in
// a tick, Try only returns the result of part. Calls must not be nested, and a fold that runs again for the same event must make
// the same calls.
func (k *Key) Try(part func() error, event func() *kgo.Record) error {
	if k.expired() || k.call.partPolicy.policy == nil {
		return part()
	}

	deadLetter := func(policy failure.Policy, cause *failure.Cause) *kgo.Record {
		return policy.PartDeadLetter(event(), k.partition, k.key, cause)
	}

	p := &k.call.partPolicy
	p.inPart = true
	p.deferred = nil
	err := k.try(part, deadLetter)
	p.inPart = false
	if err != nil {
		return err
	}
	p.addOutcome(k.call.Parts[len(k.call.Parts)-1])

	// Deliveries are parts too, so those of this part had to wait for its end.
	if len(p.deferred) == 0 {
		return nil
	}
	k.Deliver(p.deferred...)
	return k.scope.err // Deliver leaves its failure there
}

// addOutcome notes the result of Key.Try for Call.countOutcome.
func (p *partPolicy) addOutcome(part PartResult) {
	if part.Rejected {
		return // rejections are counted at the commit
	}

	o := partOutcome{subject: failing.Subject{Kind: "results"}}
	if part.Cause != nil {
		o.err = part.Cause.Err
	}
	p.outcomes = append(p.outcomes, o)
}

// try runs a part, emits the result of deadLetter if it fails, and appends it to Call.Parts. An error is a failure of the
// whole call.
func (k *Key) try(part func() error, deadLetter func(failure.Policy, *failure.Cause) *kgo.Record) error {
	c := k.call
	p := &c.partPolicy
	if p.policy == nil {
		return part() // without a dead-letter topic, a part can only fail together with its call
	}

	number := len(c.Parts)
	result := PartResult{From: len(k.outputs)}
	if rejection := p.rejected[number]; rejection != nil {
		// The call is being repeated. Running the part would not reveal the rejection, and would only lead to another.
		result.Cause = rejection
		result.Rejected = true
	} else {
		cause, callErr := k.attemptPart(part)
		if callErr != nil {
			return callErr
		}
		result.Cause = cause
	}

	if result.Cause != nil {
		// The dead letter names the timer that has run the part. An event that has waited has a timer too, but not one of the user's.
		if c.Task == nil {
			result.Cause.Timer = timer.UserName(c.Timer)
		}
		k.outputs = append(k.outputs, deadLetter(*p.policy, result.Cause))
	}

	// A successful part is listed too, because the scheduler finds the part of a rejected output by these ranges.
	result.To = len(k.outputs)
	c.Parts = appendPart(c.Parts, result)
	return nil
}

// usualParts is shared by all calls whose only part has emitted one record. It has no spare capacity, and is never modified.
var usualParts = []PartResult{{From: 0, To: 1}}

// appendPart is append, without an allocation for usualParts.
func appendPart(parts []PartResult, part PartResult) []PartResult {
	if len(parts) == 0 && part == usualParts[0] {
		return usualParts
	}
	return append(parts, part)
}

// attemptPart runs a part with the policy's retries. It returns a cause if the part becomes a dead letter, and an
// error if the whole call must fail.
func (k *Key) attemptPart(part func() error) (cause *failure.Cause, callErr error) {
	c := k.call
	p := &c.partPolicy
	if k.scope.err != nil {
		return nil, k.scope.err // the attempt has failed before this part, which must not take the blame
	}

	pause := func(d time.Duration) bool {
		p.revoked = !c.host.Pause(d)
		return !p.revoked
	}

	first := len(k.outputs)
	runOnce := func() error {
		err := usercode.Guard(part)
		if k.scope.err != nil { // an abort counts even if the part has recovered from it
			err = k.scope.err
		}
		if err == nil {
			return nil
		}

		// Neither a retry nor the dead letter may follow what the failed run has emitted.
		k.outputs = k.outputs[:first]
		p.deferred = nil

		// An abort ends the call's attempt, and the other two failures need not be the fault of this part.
		failsCall := k.scope.err != nil || !p.policy.DeadLetters(err) || p.ctx.Err() != nil
		if failsCall {
			callErr = err
			return nil // ends the retries of the part; the call is retried as a whole
		}
		return err
	}
	attempts, partErr := p.policy.Attempt(c.env.Waits, pause, c.env.IsEnding, nil, runOnce)

	if p.revoked {
		callErr = partErr // the part has an attempt left, so the next owner repeats the call
	}
	if callErr != nil {
		k.scope.err = callErr // the attempt fails even if user code ignores the error
		return nil, callErr
	}
	if partErr != nil {
		return &failure.Cause{Err: partErr, Attempts: attempts}, nil
	}
	return nil, nil
}

// Delivery is what becomes of an event or result for some of its consumers. Unlike the arguments of Key.Emit, deliveries
// fail independently of each other, and of their call.
type Delivery struct {
	Records []*kgo.Record // become one dead letter if the brokers reject any
	Err     error         // if not nil, the cause of a dead letter
	Late    bool          // Spec.LateTopic gets a record

	// Missed is called with Consumers, and only for a dead letter or late record.
	Missed    func(consumers []string) Missed
	Consumers []string

	// Operation, if set, counts the delivery toward persistence.DeadLetterLimit. Its address identifies an operation, and its
	// text names that operation's consumers. Without Err, the delivery only says that the operation has succeeded.
	Operation *string
}

// Missed is the content of a dead letter or late record.
type Missed struct {
	Address   []kgo.RecordHeader // says who has missed it
	Result    *kgo.Record        // nil stands for the call's event
	EncodeErr error              // why Result is only text
}

// Deliver emits each delivery as a part of the call. If one fails and the policy has no dead letter for it, the attempt fails
// when user code returns.
func (k *Key) Deliver(deliveries ...Delivery) {
	if k.expired() {
		return
	}
	p := &k.call.partPolicy
	if p.inPart { // parts cannot be nested
		p.deferred = append(p.deferred, deliveries...)
		return
	}

	for _, d := range deliveries {
		if d.Operation != nil {
			subject := failing.Subject{Kind: "events for", Name: *d.Operation, ID: d.Operation}
			p.outcomes = append(p.outcomes, partOutcome{subject, d.Err})
		}

		switch {
		case d.Operation != nil && d.Err == nil:
			// The delivery only reports a success, and has nothing to emit.
		case d.Late:
			k.deliverLate(d)
		default:
			if err := k.deliverRecords(d); err != nil {
				k.scope.err = err
				return
			}
		}
	}
}

// DefersDeliveries reports whether Deliver would still use the slices and functions of its arguments after it has returned.
func (k *Key) DefersDeliveries() bool { return !k.expired() && k.call.partPolicy.inPart }

// deliverRecords emits a delivery's records as a part, or its dead letter. An error is a failure of the whole call.
func (k *Key) deliverRecords(d Delivery) error {
	emit := func() error {
		k.addOutputs(d.Records)
		return d.Err
	}
	deadLetter := func(p failure.Policy, cause *failure.Cause) *kgo.Record {
		event, address := k.missedRecord(d)
		p = p.WithAddress(func(*kgo.Record) []kgo.RecordHeader { return address })
		return failure.WithoutEmptyTimer(p.DeadLetterRecord(event, []byte(k.key), cause), cause)
	}
	return k.try(emit, deadLetter)
}

// deliverLate emits a delivery's record for Spec.LateTopic.
func (k *Key) deliverLate(d Delivery) {
	k.scope.late = k.scope.task != nil // a timer has no event that could be counted as late
	event, address := k.missedRecord(d)
	k.outputs = append(k.outputs, failure.MissedRecord(k.scope.env.Spec.LateTopic, event, address))
}

// missedRecord returns the record that a delivery's dead letter or late record is about, and the headers that say
// which consumers have missed it. The record is the undelivered result if there is one, and otherwise the
// call's event. A transient error in encoding the result fails the attempt.
func (k *Key) missedRecord(d Delivery) (*kgo.Record, []kgo.RecordHeader) {
	m := d.Missed(d.Consumers)
	if failure.IsTransient(m.EncodeErr) { // a retry can keep the result
		k.scope.err = m.EncodeErr
	}
	if m.Result == nil {
		return k.scope.task.Record(), m.Address
	}

	m.Result.Partition = k.partition
	m.Result.Offset = -1 // a result was never in a topic
	return m.Result, m.Address
}
