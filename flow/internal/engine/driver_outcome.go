package engine

import (
	"cmp"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/failing"
)

// writeCounter counts which records of a committed transaction the brokers have accepted and rejected.
type writeCounter struct {
	tracker *failing.Tracker
	err     error // set if persistence.DeadLetterLimit is exceeded
}

// writesTo returns the subject for the outputs to a topic, or for the states if that is empty.
func writesTo(topic string) failing.Subject {
	if topic == "" {
		return failing.Subject{Kind: "writes of states"}
	}
	return failing.Subject{Kind: "writes to", Name: topic}
}

func (c *writeCounter) accepted(outputs []*kgo.Record) {
	for _, r := range outputs {
		_ = c.tracker.Count(writesTo(r.Topic), failing.Origin{}, nil)
	}
}

// rejected counts a cause, which may be nil, if it is a rejection.
func (c *writeCounter) rejected(at failing.Origin, cause *deadLetterCause) {
	if cause == nil {
		return
	}
	if e, ok := cause.err.(unwritableError); ok {
		c.err = cmp.Or(c.err, c.tracker.Count(writesTo(e.topic), at, e))
	}
}

// countWrites passes a flow's committed transaction to a writeCounter.
func (t *transaction) countWrites() error {
	if spec := &t.d.f.spec; spec.Poison.topic == "" && spec.TimerPoison.topic == "" {
		return nil
	}
	c := writeCounter{tracker: t.d.workers[0].failing}
	for _, write := range t.writes {
		ch, succeeded := write.change, write.change.stepCount
		counted := 0 // outputs
		for _, s := range ch.steps {
			if s.outputs > counted {
				c.accepted(ch.outputs[counted:s.outputs])
				counted = s.outputs
			}
			at := write.worker.originOf(ch.key, s.task)
			if c.rejected(at, s.cause); s.cause != nil {
				succeeded--
			}
			for _, part := range s.parts {
				c.rejected(at, part.cause)
			}
		}
		for range succeeded {
			_ = c.tracker.Count(writesTo(""), failing.Origin{}, nil)
		}
	}
	return c.err
}
