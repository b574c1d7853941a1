package engine

import (
	"context"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/failing"
	"github.com/kafkafence/persistence/internal/usercode"
)

// A part is a piece of a call that runs in Key.Try, and becomes a dead letter by itself. Parts are numbered in the
// order in which they run.

// partPolicy is what the parts of a call need to apply its policy. It is zero unless that has a dead-letter topic.
type partPolicy struct {
	retrier  retrier
	waits    *waitSet
	policy   *ErrorPolicy
	ctx      context.Context
	rejected map[int]*deadLetterCause // the parts that fail without running, because the brokers rejected their outputs
	revoked  bool                     // a revocation has interrupted the retries of a part
	inPart   bool                     // Key.Try is running
	bundle   *kgo.Record              // see Key.deliver; it is delivered after the part that has emitted it
	outcomes []outcome                // of this attempt, for worker.countOutcome
}

// outcome says whether a part, or an operation of a job, has failed.
type outcome struct {
	subject failing.Subject
	err     error
}

// retrier is the worker, as the parts of its calls see it.
type retrier interface {
	pauseCall(ctx context.Context, c *call, d time.Duration) (proceed bool)
}

// partResult is the outcome of a part.
type partResult struct {
	from, to int              // its records, or its dead letter, among the outputs of the call
	cause    *deadLetterCause // set if it was dead-lettered
	rejected bool             // the cause is a rejection by the brokers, which running the part again would not reveal
}

func (k *Key) Try(part func() error, event func() *kgo.Record) error {
	if k.expired() || k.call.partPolicy.policy == nil {
		return part()
	}
	p := &k.call.partPolicy
	p.inPart, p.bundle = true, nil
	err := k.try(part, func(policy ErrorPolicy, cause *deadLetterCause) *kgo.Record {
		return policy.partDeadLetter(event(), k.partition, k.key, cause)
	})
	p.inPart = false
	if parts := k.call.parts; err == nil && !parts[len(parts)-1].rejected {
		o := outcome{subject: failing.Subject{Kind: "results"}}
		if cause := parts[len(parts)-1].cause; cause != nil {
			o.err = cause.err
		}
		p.outcomes = append(p.outcomes, o)
	}
	if err != nil || p.bundle == nil {
		return err
	}
	k.deliver(p.bundle)
	return k.scope.err
}

// try runs a part, and emits the result of deadLetter if it fails.
func (k *Key) try(part func() error, deadLetter func(ErrorPolicy, *deadLetterCause) *kgo.Record) error {
	c := k.call
	if c.partPolicy.policy == nil {
		return part()
	}
	first, cause := len(k.outputs), c.partPolicy.rejected[len(c.parts)]
	rejected := cause != nil
	if !rejected {
		var err error
		if cause, err = k.attemptPart(part); err != nil {
			return err
		}
	}
	if cause != nil {
		if c.task == nil {
			cause.timer = timer.UserName(c.timer)
		}
		k.outputs = append(k.outputs, deadLetter(*c.partPolicy.policy, cause))
	}
	c.parts = append(c.parts, partResult{first, len(k.outputs), cause, rejected})
	return nil
}

// attemptPart runs a part with the policy's retries. It returns a cause if the part becomes a dead letter, and an
// error if the whole call must fail.
func (k *Key) attemptPart(part func() error) (cause *deadLetterCause, callErr error) {
	c, first := k.call, len(k.outputs)
	p := &c.partPolicy
	if k.scope.err != nil {
		return nil, k.scope.err
	}
	attempts, err := p.policy.attempt(p.waits, func(d time.Duration) bool {
		c.startedAt.Store(time.Time{})
		p.revoked = !p.retrier.pauseCall(p.ctx, c, d)
		c.startedAt.Store(time.Now())
		return !p.revoked
	}, nil, func() error {
		err := usercode.Guard(part)
		if k.scope.err != nil {
			err = k.scope.err
		}
		if err == nil {
			return nil
		}
		if k.outputs = k.outputs[:first]; k.scope.err != nil || !p.policy.deadLetters(err) || p.ctx.Err() != nil {
			callErr = err
			return nil // the call is retried as a whole
		}
		return err
	})
	if p.revoked {
		callErr = err
	}
	if callErr != nil {
		k.scope.err = callErr // the attempt fails even if user code ignores the error
	}
	if callErr != nil || err == nil {
		return nil, callErr
	}
	return &deadLetterCause{err: err, attempts: attempts}, nil
}

// partDeadLetter builds the dead letter of a part. Its event has no offset, and its timestamp is an event time.
func (p ErrorPolicy) partDeadLetter(event *kgo.Record, partition int32, key string, cause *deadLetterCause) *kgo.Record {
	headers := slices.DeleteFunc(slices.Clone(event.Headers), func(h kgo.RecordHeader) bool { return h.Key == eventTimeHeader })
	r := p.deadLetterRecord(&kgo.Record{Topic: event.Topic, Partition: partition, Offset: -1, Key: event.Key, Value: event.Value, Headers: headers}, []byte(key), cause)
	if !event.Timestamp.IsZero() {
		r.Headers = append(r.Headers, kgo.RecordHeader{Key: eventTimeHeader, Value: strconv.AppendInt(nil, event.Timestamp.UnixMilli(), 10)})
	}
	return withoutEmptyTimer(r, cause)
}

// withoutEmptyTimer removes the timer's name from the dead letter of a part, unless a timer has run that part.
func withoutEmptyTimer(r *kgo.Record, cause *deadLetterCause) *kgo.Record {
	if cause.timer == "" {
		r.Headers = slices.DeleteFunc(r.Headers, func(h kgo.RecordHeader) bool { return h.Key == flowTimer })
	}
	return r
}

// partOf returns the number of the step's part that has emitted an output, or -1.
func (s *step) partOf(output *kgo.Record) int {
	return slices.IndexFunc(s.parts, func(p partResult) bool { return slices.Contains(s.emitted[p.from:p.to], output) })
}

// replayCause returns the cause that makes a replay of the step fail as the step did, or nil if it needs none.
func (s *step) replayCause() *deadLetterCause {
	cause := s.cause
	for i, p := range s.parts {
		if p.rejected {
			cause = cause.withPart(i, p.cause)
		}
	}
	return cause
}

// withPart adds a failing part to c, which may be nil, and returns the result.
func (c *deadLetterCause) withPart(number int, cause *deadLetterCause) *deadLetterCause {
	if c == nil {
		c = &deadLetterCause{provisional: true, parts: make(map[int]*deadLetterCause)}
	}
	c.parts[number] = cause
	return c
}

// failRejectedParts returns the cause that makes the step's parts with rejected outputs fail in a replay. outputs are
// those of the step's change. It returns an error if even the smallest dead letter of a part was rejected.
func (s *step) failRejectedParts(outputs []*kgo.Record, rejected []rejectedRecord) (*deadLetterCause, error) {
	all := s.replayCause()
	for _, record := range rejected {
		if record.output < 0 {
			continue
		}
		i := s.partOf(outputs[record.output])
		if i < 0 {
			continue
		}
		cause := &deadLetterCause{err: record.reason(), attempts: 1}
		if earlier := s.parts[i].cause; earlier != nil {
			if cause = earlier.smaller(record.RefusedRecord); cause == nil {
				return nil, deadLetterRejected(record.RefusedRecord).err
			}
		}
		all = all.withPart(i, cause)
	}
	return all, nil
}
