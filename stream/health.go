package stream

import (
	"errors"
	"fmt"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/stream/internal/misread"
)

// Health is the status of a member of a job at one moment. It can be encoded as JSON, in which errors appear as strings.
type Health struct {
	// Starting says what the member is doing or waiting for before its steps run, and is empty afterwards. It holds no
	// addresses or messages of the brokers.
	Starting string `json:",omitempty"`
	// Outage is nil unless the member waits for the cluster before its steps run. After that, the steps report their own.
	Outage *persistence.OutageInfo `json:",omitempty"`
	// Stopped means that the member has shut down, after Run or Close.
	Stopped bool `json:",omitempty"`
	// Err is the error that ended or is ending Run.
	Err error `json:",omitempty"`
	// Purge is why the last attempt to delete processed records from the links has failed. It does not affect Ready or Alive.
	Purge error `json:",omitempty"`
	// Misreads has what this member seems to read wrongly from the job's sources and tables, and then what the readers of its
	// outputs may miss. It does not affect Ready or Alive.
	Misreads []Misread `json:",omitempty"`
	// Steps has the order of [Member.Steps].
	Steps []StepHealth
}

// Misread says that records are decoded without an error, but probably not as their producer meant them. A member finds that in
// samples, logs a warning with the remedy, and processes the records as usual. It reports these mistakes:
//
//   - A field has another spelling or is not exported, or an object has none of its struct's fields.
//   - None of the first 100 samples has a required field. The report names a similar member, such as "amount_cents" for Cents.
//   - A key of [By] or [Regroup], or a part of that key, is "" or 0 because a required field is null or missing.
//   - Only the JSON or only the type has an envelope, such as that of Kafka Connect, Debezium or CloudEvents.
//   - A field holds Debezium's placeholder for an unchanged value, or the type reads Debezium's deletions as empty rows.
//   - With package debezium, a field has no column, unless it has omitempty or omitzero.
//   - With package debezium, a string gets the base64 of a column of bytes.
//   - Event times would be recent in another unit, as when seconds are read as milliseconds.
//   - A key lacks a field of its struct, or the two sides of a step have their string keys in different encodings.
//   - In an output with a JSON Schema, a field is not written under the name of its property.
//
// A field is required unless it is a pointer or an interface, or its tag has omitempty or omitzero.
//
// A report appears within about five seconds of a sample that shows the mistake.
// It ends once samples fit again, which for some mistakes takes five minutes. The report of an empty key stays until the member stops.
//
// # Limits
//
// A member samples the first 16 records of each topic in each second, fewer if they are large, and about one in 8,000 of the
// others. So it can miss a rare kind of record. It compares the keys of two sides only once it has processed a record of each.
// It does not check fields with your own codec, or inside a type with UnmarshalJSON.
//
// Once a sample has had a field, records may lack it. A producer that later gives the field a wholly different name is therefore noticed
// only if the field is a grouping key. A CloudEvent's payload type that has only such fields as ID and Type is not noticed.
//
// A member checks the keys that By computes from the events of [From], and that Regroup computes from the rows of [FromTable]. It names
// each missing field that was empty in exactly the samples with an empty key.
//
// A topic may have several kinds of events. Once a sample has fitted, the member therefore reports only an unusually long run of
// samples that do not. If your kind is rare, give its struct a field that all kinds have.
type Misread struct {
	Topic string
	// Field is a Go field such as "main.Payment.AmountCents", "main.Payment.*" for a whole struct, "Source.Time" or "Record.Timestamp".
	// A field of a key starts with "key ", and "Record.Key" stands for keys that never match.
	// A field that leaves a grouping key empty starts with "group ".
	Field string
	// Problem says what is wrong and what to do. It can quote a time and the names in a document, but no other values.
	Problem string
}

func misreadsOf(inputs *misread.Monitor, outputs *misread.Outputs) (all []Misread) {
	for _, finding := range append(inputs.Findings(), outputs.Findings()...) {
		all = append(all, Misread(finding))
	}
	return all
}

// StepHealth is the status of one step.
type StepHealth struct {
	Step   string
	Health persistence.Health
	// Finished means that the step's bounded run has finished in all members.
	Finished bool `json:",omitempty"`
	// Backfill is nil unless the step applies a deploy to its stored rows in this member. It does not affect Ready or Alive.
	Backfill *BackfillHealth `json:",omitempty"`
}

// BackfillHealth is the progress of a backfill: a pass over the rows that a step has stored, after a deploy that has added a consumer of its
// table, a field or a [Revision]. It begins once those of the earlier steps have ended, and the step goes on processing meanwhile.
// To wait for all members and later steps, use [Member.CatchUp].
type BackfillHealth struct {
	Recomputes bool     `json:",omitempty"` // the results are computed again
	Topics     []string `json:",omitempty"` // the links and outputs that get each row

	// These count only this member's partitions that have not finished, so Keys and TotalKeys fall when one does.
	Partitions int
	Keys       int64 // the number of keys that are done
	TotalKeys  int64 // an estimate of the number of all keys, at least Keys
}

// Health returns the member's status. It does not block or send requests.
func (m *Member) Health() Health {
	own := m.running.Health()
	h := Health{Starting: own.Starting, Stopped: own.Stopped, Misreads: misreadsOf(m.running.Misreads(), m.missedFields)}

	// encoding/json would write most errors as {}.
	if own.Err != nil {
		h.Err = textError{own.Err}
	}
	if own.Outage != nil {
		h.Outage = own.Outage
		h.Outage.Err = textError{own.Outage.Err}
	}
	if own.Purge != nil {
		h.Purge = textError{own.Purge}
	}

	for _, s := range m.running.Steps() {
		backfill := (*BackfillHealth)(s.Flow().Backfill())
		h.Steps = append(h.Steps, StepHealth{Step: s.Name, Finished: s.Finished(), Backfill: backfill, Health: s.Module.Health()})
	}
	return h
}

// Ready returns nil if every step is ready; see [persistence.Health.Ready].
func (h Health) Ready() error {
	if h.Outage != nil {
		brokers := ""
		if len(h.Outage.Brokers) > 0 {
			brokers = fmt.Sprintf(" (unreachable brokers: %v)", h.Outage.Brokers)
		}
		return fmt.Errorf("starting: %s for %v%s: %w", h.Starting, h.Outage.Lasted.Round(time.Second), brokers, h.Outage.Err)
	}
	if h.Starting != "" {
		return errors.New("starting: " + h.Starting)
	}
	return h.check(persistence.Health.Ready)
}

// Alive returns nil unless Run has failed or a step needs a restart of the process; see [persistence.Health.Alive].
func (h Health) Alive() error { return h.check(persistence.Health.Alive) }

func (h Health) check(probe func(persistence.Health) error) error {
	if h.Err != nil {
		return h.Err
	}
	var errs []error
	for _, s := range h.Steps {
		if err := probe(s.Health); err != nil {
			errs = append(errs, fmt.Errorf("step %q: %w", s.Step, err))
		}
	}
	return errors.Join(errs...)
}

// textError makes encoding/json encode an error as its message.
type textError struct{ error }

func (e textError) Unwrap() error { return e.error }

func (e textError) MarshalText() ([]byte, error) { return []byte(e.Error()), nil }
