package stream

import (
	"errors"
	"fmt"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/stream/internal/records/misread"
)

// Health is the status of one member of a job at a point in time. It can be encoded as JSON, with errors
// encoded as strings.
type Health struct {
	// Starting describes what the member is doing or waiting for during startup. It is empty once the steps are
	// running, and never contains broker addresses or messages from the brokers.
	Starting string `json:",omitempty"`
	// Outage is set while the member is waiting for the cluster during startup, and is nil otherwise. Once the
	// steps are running, each step reports its own outages.
	Outage *persistence.OutageInfo `json:",omitempty"`
	// Stopped means that the member has shut down, after Run or Close.
	Stopped bool `json:",omitempty"`
	// Err is the error that ended or is ending Run.
	Err error `json:",omitempty"`
	// Purge is the error of the most recent attempt to delete processed records from the links, if that attempt
	// failed. It does not affect Ready or Alive.
	//
	// The job deletes a record up to an hour after the step has committed it. The hour restarts if the member
	// restarts or the partition moves, and deletion can take longer if the sending step has more than 200
	// partitions.
	Purge error `json:",omitempty"`
	// Misreads lists the data that this member appears to read incorrectly from the job's sources and tables.
	// It does not affect Ready or Alive.
	Misreads []Misread `json:",omitempty"`
	// Steps holds the status of each step, with upstream steps before downstream steps.
	Steps []StepHealth
}

// Misread reports records that decode without an error, but probably not to the values that their producer
// intended. A member detects misreads by sampling records. It logs a warning that suggests a remedy, and keeps
// processing the records as usual.
//
// A member reports the following mistakes. A field counts as required unless it is a pointer or an interface,
// or its tag has omitempty or omitzero.
//
//   - A field is not exported, or a JSON object has none of its struct's fields.
//   - A required field is absent from all of the first 100 samples. The report suggests a similar name from the
//     JSON, such as "amount_cents" for Cents.
//   - A key of [By] or [Regroup], or a part of that key, is "" or 0 because a required field is null or
//     missing.
//   - The JSON has an envelope and the Go type does not, or the reverse. Debezium and
//     CloudEvents use envelopes, for example.
//   - A field holds Debezium's placeholder for an unchanged value, or the type reads Debezium's deletions as
//     empty rows.
//   - With package debezium, a field without omitempty or omitzero has no matching column.
//   - With package debezium, a string field receives a binary column in base64.
//   - Event times appear to use the wrong unit, because they would be recent in another unit. For example,
//     seconds are read as milliseconds.
//   - A record's key lacks a field of the key struct, or the two sides of a step encode their string keys
//     differently.
//
// A report appears within about five seconds of a sample that shows the mistake. It is cleared once the samples
// look correct again, which takes five minutes for some mistakes. The report of an empty key remains until the
// member stops.
//
// # Limits
//
// Each second, a member samples the first 16 records of each topic (fewer if they are large), and about one in
// 8,000 of the remaining records. It can therefore miss a rare kind of record. It compares the keys of a step's
// two sides only after it has processed a record from each side. It does not check fields that are decoded by
// your own codec or by an UnmarshalJSON method.
//
// Once a field has appeared in a sample, later records are allowed to omit the field. If a producer then gives
// the field a completely different name, the member notices only if the field is a grouping key. The member
// also overlooks a CloudEvents envelope if your payload type has only fields that the envelope has too, such as
// ID and Type.
//
// The check for empty keys covers the keys that By computes from the events of [From], and the keys that
// Regroup computes from the rows of [FromTable]. The report names each missing field that was empty in all
// samples with an empty key, and in no other samples.
//
// A topic may contain several kinds of events. Once one sample has matched your type, the member therefore
// reports only an unusually long run of samples that do not match. If the kind that you read is rare, give its
// struct a field that all kinds have.
type Misread struct {
	Topic string
	// Field identifies what is misread. It is a Go field such as "main.Payment.AmountCents", a whole struct
	// such as "main.Payment.*", "Source.Time", "Record.Timestamp", or "Record.Key" for keys that never match. A
	// field of a key has the prefix "key ". A field that leaves a grouping key empty has the prefix "group ".
	Field string
	// Problem describes what is wrong and how to fix it. It may quote a time or a document's field names, but
	// no other data from the records.
	Problem string
}

func misreadsOf(inputs *misread.Monitor) (all []Misread) {
	for _, finding := range inputs.Findings() {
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
	// Backfill is the progress of the step's backfill in this member, or nil if there is no backfill. It does
	// not affect Ready or Alive.
	Backfill *BackfillHealth `json:",omitempty"`
}

// BackfillHealth is the progress of a backfill. A backfill is a pass over a step's stored rows, which runs
// after a deploy adds a consumer of the step's table, a field or a [Revision]. It begins once the backfills of
// the upstream steps have finished, and the step keeps processing its input in the meantime.
//
// To wait until all members and downstream steps have finished, use [Member.CatchUp].
type BackfillHealth struct {
	Recomputes bool     `json:",omitempty"` // whether the backfill recomputes the step's results
	Topics     []string `json:",omitempty"` // the links and outputs that get each row

	// Partitions is the number of this member's partitions that have not finished the backfill. Keys and
	// TotalKeys cover only these partitions, so both decrease when a partition finishes.
	Partitions int
	Keys       int64 // the number of keys that are done; the reader of a FromTable counts offsets instead
	TotalKeys  int64 // the estimated total number of keys; never less than Keys
}

// Health returns the member's status. It does not block or send requests.
func (m *Member) Health() Health {
	own := m.running.Health()
	h := Health{Starting: own.Starting, Stopped: own.Stopped, Misreads: misreadsOf(m.running.Misreads())}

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

// Alive returns an error if Run has failed or a step needs the process to be restarted, and nil otherwise; see
// [persistence.Health.Alive].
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
