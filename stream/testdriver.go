package stream

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/jobdriver"
	"github.com/kafkafence/persistence/stream/internal/rows"
	"github.com/kafkafence/persistence/stream/internal/untyped"
)

// TestDriver unit tests a job without Kafka. It runs each step as a [flow.TestDriver] would, on one partition and on the caller's
// goroutine, and each call returns when all steps have processed its effects. States and the events between steps pass
// through their codecs. An error that would end [Job.Run] stops the driver, and every later call returns it.
//
// With its one partition, the driver can order events of the same time differently from a cluster. Give events distinct
// times if the expected result depends on their order.
//
// The default wait of a source ends with each call, so send events that are out of order in one call. A [Source.Wait] ends only
// when later events or [TestDriver.AdvanceTo] have passed it. The driver's clock is in the year 2200, so no earlier event
// counts as one from the future.
//
// With [Source.ArrivalTime], a record's timestamp stands for its arrival, but that time never goes back. If a step runs in time order, it also
// advances by a few milliseconds in each call, so that the newest events do not wait. The records of [Config.Feedback] return within the
// same call, at the latest time so far. A cycle that has not ended after 1,000 rounds is an error.
//
// A TestDriver needs no cleanup and is not safe for concurrent use. It ignores [Source.IdleTimeout].
type TestDriver struct {
	driver jobdriver.Driver
}

// NewTestDriver returns a driver with no state. It fails if the job's definition has mistakes.
func NewTestDriver(j *Job) (*TestDriver, error) {
	d := new(TestDriver)
	if err := d.driver.Start(&j.graph); err != nil {
		return nil, err
	}
	return d, nil
}

// Send is short for [SendEvents] with events that have only a value.
func Send[T any](d *TestDriver, topic string, values ...T) error {
	events := make([]Event[T], len(values))
	for i, value := range values {
		events[i].Value = value
	}
	return SendEvents(d, topic, events...)
}

// SendEvents encodes events with the codec of a source, and passes them to [TestDriver.SendRecords]. An event's Time is the
// timestamp of its record. If it is zero and the source has a [Source.Time], the timestamp is the result of that.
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

// SendRecords appends copies of records to the sources that their Topic names, in order. Use it for tombstones and for values
// that cannot be decoded. A zero Timestamp means the time of the last [TestDriver.AdvanceTo], or else midnight UTC on
// 1 January 2000. If a record is nil or not for a source, nothing is sent and the driver keeps running.
func (d *TestDriver) SendRecords(records ...*kgo.Record) error {
	return d.driver.SendRecords(records...)
}

// AdvanceTo moves the time of every source forward to t, as an event would. Results still wait for [Source.Wait] or
// [Source.Grace], and for up to two milliseconds in each step.
func (d *TestDriver) AdvanceTo(t time.Time) error {
	return d.driver.AdvanceTo(t)
}

// EndInput ends all sources as a bounded run does: all timers fire, and all windows close. Nothing can be sent afterwards.
func (d *TestDriver) EndInput() error {
	return d.driver.EndInput()
}

// Results returns the events that the job has written to a topic since the last call, oldest first. It decodes them with
// the codec of the first [Stream.To] for that topic and type, and fails if there is none. A tombstone has the zero value.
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

// DeadLetters returns the causes of the dead letters since the last call, oldest first.
func (d *TestDriver) DeadLetters() (causes []*flow.FoldError) {
	return d.driver.DeadLetters()
}

// Misreads returns what [Health.Misreads] would have after the records so far, if all of them were samples. The driver also
// warns of each one in the default logger of log/slog, when results are read, the input ends or a step fails.
func (d *TestDriver) Misreads() []Misread {
	d.driver.Misreads.Conclude()
	return misreadsOf(d.driver.Misreads, d.driver.Job.MissedFields)
}
