package stream

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/testdriver"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/misread"
	"github.com/kafkafence/persistence/stream/internal/rows"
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
	driver jobDriver
}

// jobDriver is a stream.TestDriver without its typed functions. Call Start before any other method.
type jobDriver struct {
	job     *jobGraph
	steps   []*step
	drivers []*testdriver.Driver
	now     time.Time // the default timestamp
	latest  time.Time // the highest timestamp so far

	unread      map[string][]*kgo.Record // by topic
	deadLetters []*flow.FoldError
	misreads    *misread.Monitor
	err         error
}

// NewTestDriver returns a driver with no state. It fails if the job's definition has mistakes.
func NewTestDriver(j *Job) (*TestDriver, error) {
	d := new(TestDriver)
	if err := d.driver.start(&j.graph); err != nil {
		return nil, err
	}
	return d, nil
}

// start checks the job, and creates a driver for each of its steps.
func (d *jobDriver) start(j *jobGraph) error {
	steps, specs, err := j.build()
	if err != nil {
		return err
	}
	*d = jobDriver{job: j, steps: steps, now: time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC), unread: make(map[string][]*kgo.Record)}
	d.misreads = misread.NewForTest()
	for i, s := range steps {
		driver, err := d.newStepDriver(s, specs[i])
		if err != nil {
			return fmt.Errorf("stream: job %q: step %q: %w", j.name, s.Name, err)
		}
		d.drivers = append(d.drivers, driver)
	}
	return nil
}

// advanceKey is the key of the records that only move a source's time.
const advanceKey = "\x00advance\x00"

func isAdvance(record *kgo.Record) bool { return string(record.Key) == advanceKey }

// forTestDriver removes what depends on a cluster. The test decides when time advances and when the input ends.
func forTestDriver(spec call.Spec) call.Spec {
	spec.Time = spec.Time.ForTestDriver()
	spec.IdleTimeout = 0
	spec.Bounded = false
	return spec
}

// newStepDriver returns the driver of one step.
func (d *jobDriver) newStepDriver(s *step, spec call.Spec) (*testdriver.Driver, error) {
	spec.DeadLettered = func(cause *failure.Failure) { d.deadLetters = append(d.deadLetters, (*flow.FoldError)(cause)) }
	spec = forTestDriver(spec)

	// A record from AdvanceTo only moves the time. It has no value, so neither the codec nor the user's functions may get it.
	if s.source != nil {
		fold := spec.Fold
		spec.Fold = func(ctx context.Context, k *call.Key, record *kgo.Record) error {
			if isAdvance(record) {
				k.Skip()
				return nil
			}
			return fold(ctx, k, record)
		}
		spec.Timestamp = func(record *kgo.Record) (time.Time, any, error) {
			hasOwnTime := isAdvance(record) || (s.source.hasArrivalTime && !s.isForOthers(record))
			if hasOwnTime {
				return record.Timestamp, nil, nil
			}
			return s.timeOf(record)
		}
	}
	s.attachMonitor(&spec, d.misreads)

	// At the end of the input, outputs get no timestamp after the wall clock, so that must be later than any event.
	config := testdriver.Config{Inputs: s.InputTopics(), Start: time.Date(2200, time.January, 1, 0, 0, 0, 0, time.UTC)}
	for _, in := range s.Inputs {
		if in.AwaitsTable {
			config.AwaitingInputs = append(config.AwaitingInputs, in.Topic)
		}
	}
	return testdriver.New(func() call.Spec { return spec }, config)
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
	s, err := d.driver.source(topic)
	if err != nil {
		return err
	}
	if s.codec.ValueType != reflect.TypeFor[T]() {
		return fmt.Errorf("stream: sending a %v to topic %s, which is read with a *stream.Source[%v]", reflect.TypeFor[T](), topic, s.codec.ValueType)
	}

	records := make([]*kgo.Record, len(events))
	for i, e := range events {
		value, err := s.codec.Encode(e.Value)
		if err != nil {
			return fmt.Errorf("stream: encoding event %d for topic %s: %w", i, topic, err)
		}
		records[i] = &kgo.Record{Topic: topic, Key: e.Key, Value: value, Timestamp: e.Time, Headers: e.Headers}
		if e.Time.IsZero() && s.timeOf != nil {
			e.Time = d.driver.now
			records[i].Timestamp, _ = s.timeOf(event{e.Value, e.Key, e.Time, e.Headers}) // the step gets the same error
		}
	}
	return d.SendRecords(records...)
}

// SendRows encodes changes with the codecs of a [FromTable], and passes them to [TestDriver.SendRecords].
func SendRows[K comparable, V any](d *TestDriver, topic string, changes ...Row[K, V]) error {
	t, err := d.driver.tableTopic(topic, false, reflect.TypeFor[K](), reflect.TypeFor[V]())
	if err != nil {
		return err
	}

	records := make([]*kgo.Record, len(changes))
	for i, change := range changes {
		r := row{typedKey: change.Key, kind: rows.Deleted}
		if change.Value != nil {
			r = row{typedKey: change.Key, value: *change.Value}
		}
		if records[i], err = t.record(&r); err != nil {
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

// SendRecords implements stream.TestDriver.SendRecords.
func (d *jobDriver) SendRecords(records ...*kgo.Record) error {
	stamped := make(map[string][]*kgo.Record)
	for i, record := range records {
		if record == nil {
			return fmt.Errorf("stream: record %d is nil", i)
		}
		if _, err := d.source(record.Topic); err != nil {
			return err
		}
		r := *record
		r.Context = nil
		if r.Timestamp.IsZero() {
			r.Timestamp = d.now
		}
		stamped[r.Topic] = append(stamped[r.Topic], &r)
	}
	return d.runCycles(stamped)
}

// AdvanceTo moves the time of every source forward to t, as an event would. Results still wait for [Source.Wait] or
// [Source.Grace], and for up to two milliseconds in each step.
func (d *TestDriver) AdvanceTo(t time.Time) error {
	return d.driver.AdvanceTo(t)
}

// AdvanceTo implements stream.TestDriver.AdvanceTo.
func (d *jobDriver) AdvanceTo(t time.Time) error {
	if t.Before(time.Unix(0, 0)) {
		return fmt.Errorf("stream: AdvanceTo(%v): the time must not be before 1970", t)
	}

	if len(d.job.config.Feedback) > 0 {
		if err := d.advanceByTimers(t); err != nil {
			return err
		}
	}
	return d.advance(t)
}

func (d *jobDriver) advance(t time.Time) error {
	var records []*kgo.Record
	for topic := range d.sources() {
		records = append(records, &kgo.Record{Topic: topic, Key: []byte(advanceKey), Timestamp: t})
	}
	d.now = t
	return d.SendRecords(records...)
}

// EndInput ends all sources as a bounded run does: all timers fire, and all windows close. Nothing can be sent afterwards.
func (d *TestDriver) EndInput() error {
	return d.driver.EndInput()
}

// EndInput implements stream.TestDriver.EndInput.
func (d *jobDriver) EndInput() error {
	returning, err := d.run(nil, true)
	if err != nil {
		return err
	}
	if len(returning) > 0 {
		d.err = fmt.Errorf("stream: job %q: records have returned to %q after the end of the input; use AdvanceTo instead of EndInput",
			d.job.name, slices.Sorted(maps.Keys(returning)))
		return d.err
	}

	d.err = errors.New("stream: the input has ended; create a new TestDriver")
	return nil
}

// Results returns the events that the job has written to a topic since the last call, oldest first. It decodes them with
// the codec of the first [Stream.To] for that topic and type, and fails if there is none. A tombstone has the zero value.
func Results[T any](d *TestDriver, topic string) (events []Event[T], err error) {
	d.driver.misreads.Conclude() // logs the misreads, which may explain unexpected results
	i := slices.IndexFunc(d.driver.job.codecs[topic], func(c *coding.Codec) bool { return c.ValueType == reflect.TypeFor[T]() })
	if i < 0 {
		return nil, fmt.Errorf("stream: the job writes no %v to topic %s; its outputs are %q", reflect.TypeFor[T](), topic, slices.Sorted(maps.Keys(d.driver.job.codecs)))
	}
	codec := d.driver.job.codecs[topic][i]
	for _, r := range d.driver.take(topic) {
		value, err := decodeOutput(codec, r.Value)
		if err != nil {
			return nil, fmt.Errorf("stream: decoding a %v from topic %s: %w", codec.ValueType, topic, err)
		}
		events = append(events, Event[T]{coding.As[T](value), r.Key, r.Timestamp.UTC(), r.Headers})
	}
	return events, nil
}

// decodeOutput returns nil for a tombstone, unless the codec has a value for that which is not a pointer.
func decodeOutput(codec *coding.Codec, data []byte) (any, error) {
	if data == nil && codec.ValueType.Kind() == reflect.Pointer {
		return nil, nil
	}
	value, err := codec.Decode(data, codec.Version())
	if data == nil && err != nil {
		return nil, nil
	}
	return value, err
}

// ResultRows returns the changes that [Table.To] has written to a topic since the last call, oldest first.
func ResultRows[K comparable, V any](d *TestDriver, topic string) (changes []Row[K, V], err error) {
	d.driver.misreads.Conclude() // as in Results
	t, err := d.driver.tableTopic(topic, true, reflect.TypeFor[K](), reflect.TypeFor[V]())
	if err != nil {
		return nil, err
	}

	for _, record := range d.driver.take(topic) {
		r, err := t.read(record)
		if err == nil {
			err = r.decodeKey(t.keys)
		}
		if err != nil {
			return nil, err
		}
		changes = append(changes, typedRow[K, V](&r))
	}
	return changes, nil
}

// tableTopic returns the table of these types that the job reads from a topic or writes to it. The error lists the job's others.
func (d *jobDriver) tableTopic(name string, isOutput bool, key, value reflect.Type) (*topicTable, error) {
	var others []string
	for _, t := range d.job.tableTopics {
		if t.isOutput != isOutput {
			continue
		}
		if t.name == name && t.keys.goType == key && t.values.Codec.ValueType == value {
			return t, nil
		}
		others = append(others, fmt.Sprintf("Table[%v, %v] in %s", t.keys.goType, t.values.Codec.ValueType, t.name))
	}
	return nil, fmt.Errorf("stream: a Table[%v, %v] in topic %s: must be one of %q", key, value, name, others)
}

// Late returns the records that the job has written to JOB.late since the last call, oldest first.
func (d *TestDriver) Late() []*kgo.Record {
	return d.driver.Late()
}

// Late implements stream.TestDriver.Late.
func (d *jobDriver) Late() []*kgo.Record {
	return slices.DeleteFunc(d.take(d.job.lateTopic()), isAdvance) // a record from AdvanceTo can be late too, but is no event
}

// DeadLetters returns the causes of the dead letters since the last call, oldest first.
func (d *TestDriver) DeadLetters() (causes []*flow.FoldError) {
	return d.driver.DeadLetters()
}

// DeadLetters implements stream.TestDriver.DeadLetters.
func (d *jobDriver) DeadLetters() (causes []*flow.FoldError) {
	causes, d.deadLetters = d.deadLetters, nil
	return causes
}

// Misreads returns what [Health.Misreads] would have after the records so far, if all of them were samples. The driver also
// warns of each one in the default logger of log/slog, when results are read, the input ends or a step fails.
func (d *TestDriver) Misreads() []Misread {
	d.driver.misreads.Conclude()
	return misreadsOf(d.driver.misreads, d.driver.job.missedFields)
}

func (d *jobDriver) take(topic string) []*kgo.Record {
	defer delete(d.unread, topic)
	return d.unread[topic]
}

// sources returns the user's topics that the job reads, by name.
func (d *jobDriver) sources() map[string]*source {
	sources := make(map[string]*source)
	for _, s := range d.steps {
		for _, in := range s.direct {
			if sources[in.source.topic] == nil || !s.ReadsOnlyRows() { // From counts if FromTable reads the topic too
				sources[in.source.topic] = in.source
			}
		}
	}
	return sources
}

func (d *jobDriver) source(topic string) (*source, error) {
	sources := d.sources()
	if sources[topic] == nil {
		return nil, fmt.Errorf("stream: the job does not read topic %q; its sources are %q", topic, slices.Sorted(maps.Keys(sources)))
	}
	return sources[topic], nil
}
