package stream

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream/internal/jobdriver"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
)

// TestDriver runs a job in a unit test, without Kafka. Like a [flow.TestDriver], it runs each step on a single
// partition, on the caller's goroutine. Each call returns once all steps have processed the call's effects.
// State and the events between steps are encoded and decoded with their real codecs. An error that would end
// [Job.Run] stops the driver, and every later call returns the same error.
//
// An error that wraps persistence.ErrTransient also stops the driver, after one attempt and without a dead
// letter. Job.Run instead retries the call until it succeeds.
//
// A TestDriver needs no cleanup, and is not safe for concurrent use.
//
// # Time and order
//
// Because the driver has only one partition, it may order events that have the same time differently than a
// cluster would. If the expected result depends on the order, give the events distinct times.
//
// A source's default wait expires at the end of each call, so send out-of-order events together in one call. An
// explicit [Source.Wait] expires only when later events or [TestDriver.AdvanceTo] advance event time beyond the
// end of the wait. The driver ignores [Source.IdleTimeout]. Its wall clock is set to the year 2200, so no event
// before then counts as dated in the future.
//
// # Arrival time and feedback
//
// With [Source.ArrivalTime], the driver uses a record's timestamp as its arrival time, except that arrival time
// never moves backward. If a step runs in time order, each call also advances the time by a few milliseconds,
// so that the newest events are not held back.
//
// Records that the job writes to a [Config.Feedback] topic are read back within the same call, with the latest
// time so far. The call fails if a cycle has not ended after 1,000 rounds.
type TestDriver struct {
	driver jobdriver.Driver
}

// NewTestDriver returns a driver that runs j, starting with empty state. It returns an error if the job's
// definition is invalid.
func NewTestDriver(j *Job) (*TestDriver, error) {
	d := new(TestDriver)
	if err := d.driver.Start(&j.graph); err != nil {
		return nil, err
	}
	return d, nil
}

// Send sends values to a source topic. It is short for [SendEvents] with events that have only a Value.
func Send[T any](d *TestDriver, topic string, values ...T) error {
	events := make([]Event[T], len(values))
	for i, value := range values {
		events[i].Value = value
	}
	return SendEvents(d, topic, events...)
}

// SendEvents encodes events with the codec of the topic's source, and passes the records to
// [TestDriver.SendRecords]. Each event's Time becomes the record's timestamp. If an event's Time is zero and
// the source has a [Source.Time] function, the result of that function is used instead.
func SendEvents[T any](d *TestDriver, topic string, events ...Event[T]) error {
	s, err := d.driver.Source(topic)
	if err != nil {
		return err
	}
	if s.Codec.ValueType != reflect.TypeFor[T]() {
		return fmt.Errorf("stream: sending a %v to topic %s, which is read with a *stream.Source[%v]", reflect.TypeFor[T](), topic, s.Codec.ValueType)
	}

	records := make([]*kgo.Record, len(events))
	for i, e := range events {
		value, err := s.Codec.Encode(e.Value)
		if err != nil {
			return fmt.Errorf("stream: encoding event %d for topic %s: %w", i, topic, err)
		}
		records[i] = &kgo.Record{Topic: topic, Key: e.Key, Value: value, Timestamp: e.Time, Headers: e.Headers}
		if e.Time.IsZero() && s.TimeOf != nil {
			e.Time = d.driver.Now
			records[i].Timestamp, _ = s.TimeOf(untyped.Event{Value: e.Value, Key: e.Key, Time: e.Time, Headers: e.Headers}) // the step gets the same error
		}
	}
	return d.SendRecords(records...)
}

// SendRows encodes changes with the codecs of a [FromTable], and passes them to [TestDriver.SendRecords].
func SendRows[K comparable, V any](d *TestDriver, topic string, changes ...Row[K, V]) error {
	t, err := d.driver.TableTopic(topic, false, reflect.TypeFor[K](), reflect.TypeFor[V]())
	if err != nil {
		return err
	}

	records := make([]*kgo.Record, len(changes))
	for i, change := range changes {
		r := untyped.Row{TypedKey: change.Key, Kind: rows.Deleted}
		if change.Value != nil {
			r = untyped.Row{TypedKey: change.Key, Value: *change.Value}
		}
		if records[i], err = t.Record(&r); err != nil {
			return err
		}
	}
	return d.SendRecords(records...)
}

// SendRecords appends a copy of each record, in order, to the source that the record's Topic names. Use it to
// send tombstones, or values that cannot be decoded.
//
// A record with a zero Timestamp gets the time of the last [TestDriver.AdvanceTo], or midnight UTC on 1 January
// 2000 if AdvanceTo has not been called. If only the result of [Source.Time] is in the years 2020 to 2049, the record
// gets that result instead.
//
// If any record is nil or its Topic is not a source, none of the records are sent, and the driver remains usable.
func (d *TestDriver) SendRecords(records ...*kgo.Record) error {
	return d.driver.SendRecords(records...)
}

// AdvanceTo moves the event time of every source forward to t, as if an event with that time had arrived.
// Results still wait for [Source.Wait] or [Source.Grace], plus up to two milliseconds per step.
func (d *TestDriver) AdvanceTo(t time.Time) error {
	return d.driver.AdvanceTo(t)
}

// EndInput ends all sources as a bounded run does: all timers fire, and all windows close. Nothing can be sent afterwards.
func (d *TestDriver) EndInput() error {
	return d.driver.EndInput()
}

// Results returns the events that the job has written to a topic since the last call, oldest first. It decodes
// them with the codec of the first [Stream.To] that writes the type T to the topic, and returns an error if the
// job has no matching To. A tombstone is returned as an event with the zero value.
func Results[T any](d *TestDriver, topic string) (events []Event[T], err error) {
	d.driver.Misreads.Conclude() // logs the misreads, which may explain unexpected results
	i := slices.IndexFunc(d.driver.Job.OutputCodecs[topic], func(c *coding.Codec) bool { return c.ValueType == reflect.TypeFor[T]() })
	if i < 0 {
		return nil, fmt.Errorf("stream: the job writes no %v to topic %s; its outputs are %q", reflect.TypeFor[T](), topic, slices.Sorted(maps.Keys(d.driver.Job.OutputCodecs)))
	}
	codec := d.driver.Job.OutputCodecs[topic][i]
	for _, r := range d.driver.Take(topic) {
		value, err := jobdriver.DecodeOutput(codec, r.Value)
		if err != nil {
			return nil, fmt.Errorf("stream: decoding a %v from topic %s: %w", codec.ValueType, topic, err)
		}
		events = append(events, Event[T]{coding.As[T](value), r.Key, r.Timestamp.UTC(), r.Headers})
	}
	return events, nil
}

// ResultRows returns the changes that [Table.To] has written to a topic since the last call, oldest first.
func ResultRows[K comparable, V any](d *TestDriver, topic string) (changes []Row[K, V], err error) {
	d.driver.Misreads.Conclude() // as in Results
	t, err := d.driver.TableTopic(topic, true, reflect.TypeFor[K](), reflect.TypeFor[V]())
	if err != nil {
		return nil, err
	}

	for _, record := range d.driver.Take(topic) {
		r, err := t.Read(record)
		if err == nil {
			err = r.DecodeKey(t.Keys)
		}
		if err != nil {
			return nil, err
		}
		changes = append(changes, typedRow[K, V](&r))
	}
	return changes, nil
}

// Late returns the records that the job has written to JOB.late since the last call, oldest first.
func (d *TestDriver) Late() []*kgo.Record {
	return d.driver.Late()
}

// DeadLetters returns the error that caused each dead letter written since the last call, oldest first.
func (d *TestDriver) DeadLetters() (causes []*flow.FoldError) {
	return d.driver.DeadLetters()
}

// Misreads returns what [Health.Misreads] would report if every record sent so far had been sampled. The driver
// also logs a warning for each misread to the default slog logger when you read results, when the input ends,
// or when a step fails.
func (d *TestDriver) Misreads() []Misread {
	d.driver.Misreads.Conclude()
	return misreadsOf(d.driver.Misreads)
}
