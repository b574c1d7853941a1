package stream

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/exactjson"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/misread"
)

// Source says how to read a topic. All fields are optional.
type Source[T any] struct {
	// Codec decodes the records' values, as its newest version. It also encodes them between steps, unless
	// [Stream.WithCodec] replaces it. The default is JSON, which is read as follows:
	//
	//   - It skips a byte order mark. Among field names that differ only in case, it prefers the exact one.
	//   - A field of null counts as omitted. A record of null needs a pointer, map or slice type, or [Source.Tombstone].
	//   - An integer in an any becomes a json.Number if a float64 would change it.
	//   - A string keeps bytes that are not UTF-8 up to the first step with state. Writing them to a state, a later link or an output fails.
	//     The exception is an unpaired surrogate, as in a truncated emoji, which can pass through Filter and Merge to an output.
	Codec flow.Codec[T]

	// Tombstone returns the value for a record that has none. By default such a record is passed to Codec, and JSON
	// fails to decode it. If the value is the zero value, [Stream.To] writes a tombstone again. It then also does so for each
	// nil pointer that a later operation returns. A record of JSON null also counts as having no value, unless T can hold null.
	// The value reaches the next step even if Codec cannot carry it. That step then calls Tombstone again.
	Tombstone func(key []byte) (T, error)

	// Time returns an event's time, which must be in 1970 or later. The default is the record's timestamp, which is the
	// Time of its argument.
	//
	// If Time fails or panics on a result of Tombstone, or returns the Unix time 0 or less, that event has its record's timestamp.
	// It then does not advance its partition's time, so a step in time order holds it until other events or IdleTimeout do.
	// It also deletes a row that is written later with an earlier time, so prefer [FromTable] if timestamps are far from event times.
	Time func(Event[T]) (time.Time, error)

	// Wait is how long results wait, in event time, for events that are behind the newest one of their partition. An older
	// event still counts, unless a step has closed what it would change; see "Time" in the package documentation. An event that
	// is ahead of the member's clock waits for its time, and closes nothing. Wait can be changed in a rolling deploy.
	//
	// By default, windows, joins, timers and folds of several inputs wait for five seconds, or until that much time has
	// passed on the wall clock and the partition is read to its end. A timestamp in the future then closes windows.
	//
	// A record from the future no longer looks wrong if the job reads it later, from a backlog. With IdleTimeout, a record that is more
	// than Wait ahead of its partition therefore moves the partition's time only once the backlog is processed, or if no other record
	// advances the time for that long. That fails if such records span a whole Wait, with no correctly dated one among them.
	Wait time.Duration

	// Grace is a wait that also makes every older event late, even for a window that is still open. Prefer Wait, and do not
	// set both. One can replace the other in a rolling deploy.
	Grace time.Duration

	// MaxClockSkew is how far an event's time may be in the future. A later event is a bad record, and moves no clock.
	//
	// With Time, it is measured from the record's timestamp, so that every run accepts the same events, and the default is
	// one minute. For a record without a timestamp, and without Time, it is measured from this member's clock. Without
	// Time, the default is no limit.
	MaxClockSkew time.Duration

	// IdleTimeout lets the time of a quiet partition follow the wall clock; see [flow.Spec.IdleTimeout]. Results then
	// depend on when events arrive. By default, one quiet partition delays all later results until its next event,
	// except those that a [Fold] with [AnyOrder] emits for its events.
	IdleTimeout time.Duration

	// ArrivalTime gives each event the time at which it reached its topic, whatever its timestamp. No event is then late or from the future,
	// and timers and windows follow the wall clock within two seconds, also when nothing arrives. Use it for deadlines, and for a topic of
	// [Config.Feedback]. Set none of Time, Wait, Grace, MaxClockSkew and IdleTimeout with it.
	//
	// The job takes that time from its own clock. It looks up the end of each partition twice a second, so the time is at most two seconds
	// late, even under backpressure and behind an open transaction. Records that precede the job's first start arrive at that start.
	// An event that is replayed after a takeover can get a later time, so that it reopens no window.
	//
	// During an outage, such as a downtime or a lost network, the job cannot observe the topic. It then reads the backlog twice, first
	// to check the records' timestamps against the outage and the order of the log. Records with right timestamps keep them. Where timestamps
	// contradict each other, an event meets each deadline of a [Fold] that it may have met, and [Key.Time] returns its latest possible
	// arrival. docs/jobs/applications.md has the limits. In a backlog, Key.Time is in the past, so count the pause before a retry from time.Now.
	//
	// A step that also reads a source without this setting still waits for that one's time. A job's time never goes back, so if a wrong
	// timestamp has moved it into the future, run "fencectl reset-time" before you add this setting.
	//
	// While a later step waits for this time, each partition commits about twice a second, also without events.
	ArrivalTime bool
}

// source is a Source without its value type.
type source struct {
	topic                     string
	codec                     *coding.Codec
	keyCodecs                 []*coding.Codec // those that decode its keys, one for each type
	tombstone                 func(key []byte) (any, error)
	timeOf                    func(event) (time.Time, error)
	wait, grace               time.Duration
	maxClockSkew, idleTimeout time.Duration
	hasArrivalTime            bool
}

// checksWallClock reports whether MaxClockSkew is measured from the member's clock.
func (s *source) checksWallClock() bool { return s.timeOf == nil && s.maxClockSkew != 0 }

// From returns the events of a topic. It may have any partition count and partitioner.
func From[T any](j *Job, topic string, config Source[T]) Stream[T] {
	s := &source{topic: topic, codec: coding.Erase(config.Codec), wait: config.Wait, grace: config.Grace, maxClockSkew: config.MaxClockSkew, idleTimeout: config.IdleTimeout}
	s.hasArrivalTime = config.ArrivalTime
	if tombstone := config.Tombstone; tombstone != nil {
		s.tombstone = func(key []byte) (any, error) { return tombstone(key) }
	}
	if timeOf := config.Time; timeOf != nil {
		s.timeOf = func(e event) (time.Time, error) { return timeOf(typedEvent[T](e)) }
	}
	return Stream[T]{untyped: j.graph.from(s, reflect.TypeFor[T]())}
}

// from is From without its type. The source's step runs only if it gets a link or an output.
func (j *jobGraph) from(source *source, t reflect.Type) untyped {
	topic := source.topic
	j.checkTopic("From", topic)
	if source.grace < 0 || source.grace%time.Millisecond != 0 {
		j.failf("From %s: Grace %v: must be whole milliseconds, and not negative", topic, source.grace)
	}
	if source.wait < 0 || source.wait%time.Millisecond != 0 {
		j.failf("From %s: Wait %v: must be whole milliseconds, and not negative", topic, source.wait)
	}
	if source.wait > 0 && source.grace > 0 {
		j.failf("From %s: Wait %v and Grace %v: set only one; both wait, and Grace also makes all older events late", topic, source.wait, source.grace)
	}

	if source.hasArrivalTime {
		j.useArrivalTime(source)
	}

	if source.codec == nil {
		source.codec = coding.Default(t)
	}
	source.codec = j.bind(source.codec, topic, false)

	s := j.newStep(sourcePrefix+strings.ReplaceAll(topic, ".", "_"), definition.KindSource)
	s.readSource(direct{source: source, read: source.read})
	s.results.sourceCodec = source.codec
	j.knownCodecs = append(j.knownCodecs, source.codec)

	s.build = func(layout definition.Step, _ definition.Format) (call.Spec, error) {
		spec := call.Spec{Codec: codecs.Erase(noState)}
		spec.KeepsEvent = true  // the fold assigns to no field of its record, so it needs no copy
		spec.FoldsInRuns = true // there is no state, and step.keyOf gives all records one key, so they can share a call
		spec.KeepsValue = source.codec.HidesBytes()

		fold := func(_ context.Context, k *call.Key, record *kgo.Record, a arrival) error {
			return s.forward(k, record, a)
		}

		// It forwards each event at once, so the events in its links are as far out of order as the grace period allows.
		return s.complete(program{spec, timeNeeds{linkDelay: source.grace}, fold}, layout)
	}
	return untyped{usage: j.newUsage("From"), branches: []*branch{s.results}, codec: source.codec, direct: s.direct}
}

// arrivalIdleTimeout is the shortest that the engine allows. It checks twice a second, so the time is up to 1.5 s behind the clock.
const arrivalIdleTimeout = time.Second

// useArrivalTime completes a source with Source.ArrivalTime.
func (j *jobGraph) useArrivalTime(s *source) {
	hasOtherSettings := s.timeOf != nil || s.wait != 0 || s.grace != 0 || s.maxClockSkew != 0 || s.idleTimeout != 0
	if hasOtherSettings {
		j.failf("From %s: ArrivalTime replaces Time, Wait, Grace, MaxClockSkew and IdleTimeout; remove those", s.topic)
	}
	s.idleTimeout = arrivalIdleTimeout
}

// noState stores what flow.Bytes stores for an empty state. With a state of that type, Emit would copy each value.
var noState = flow.NewCodec(flow.Bytes().ID(), 1, func(struct{}) ([]byte, error) { return nil, nil }, func([]byte) (struct{}, error) { return struct{}{}, nil })

// forward is the fold of a source's step. It passes a record to the outputs, and to the links whose steps take it.
func (s *step) forward(k *call.Key, record *kgo.Record, a arrival) error {
	k.Unchanged()
	c := s.newFanOut(a, utc(a.own))
	defer c.recycle()
	c.original = record.Value

	// The links for which the event is late share one late record. If no other consumer remains, the value is not even decoded.
	if c.excluded != nil {
		k.Deliver(s.lateEvent(a, c.excluded))
		if len(c.excluded) == len(s.results.consumers) {
			return nil
		}
	}

	e, canonical, err := s.source.readCanonical(input{Record: record, at: c.timestamp, decoded: k.TakeDecoded()})
	c.canonical = canonical
	if err == nil {
		err = s.results.push(c, e)
		sampleEventKeys(k, record.Value, c.records)
	}
	if err == nil && c.excluded == nil {
		c.emitInRun(k, s.Links, s.job.config.DeadLetters)
	}

	// emitInRun may have taken the records. With dead letters, an error here is one of decoding, so all consumers miss the event.
	if !s.job.config.DeadLetters {
		k.Emit(c.records...)
		return err
	}
	c.record(&s.results.node, err)
	k.Deliver(c.deliveries(c.missed)...)
	return nil
}

// emitInRun moves c.records to the call's run, if that takes them. No consumer may have missed the event.
func (c *fanOut) emitInRun(k *call.Key, links []string, hasDeadLetters bool) {
	consumers := c.root.consumers
	if hasDeadLetters && len(consumers) > 1 {
		// A record's index is a part of its order, and deliveries would group the records by their consumers.
		slices.SortStableFunc(c.records, func(a, b *kgo.Record) int {
			return slices.Index(consumers, a.Topic) - slices.Index(consumers, b.Topic)
		})
	}

	emitted := k.EmitInRun(c.records)
	if !emitted {
		return
	}
	for _, r := range c.records {
		if slices.Contains(links, r.Topic) { // the run has a copy
			*r = kgo.Record{}
			c.spare = append(c.spare, r)
		}
	}
	c.records = emptied(c.records)
}

// newLinkRecord returns a blank record for c.records.
func (c *fanOut) newLinkRecord() *kgo.Record {
	last := len(c.spare) - 1
	if last < 0 {
		return new(kgo.Record)
	}

	r := c.spare[last]
	c.spare = slices.Delete(c.spare, last, last+1)
	return r
}

// timestamp returns the time of a record, and its value if that had to be decoded.
func (s *source) timestamp(record *kgo.Record) (at time.Time, decoded any, err error) {
	if s.hasArrivalTime {
		return time.Now(), nil, nil
	}
	if s.timeOf == nil {
		return record.Timestamp, nil, nil
	}
	e, canonical, err := s.readCanonical(input{Record: record, at: record.Timestamp})
	if err != nil {
		return time.Time{}, nil, err
	}

	if s.isTombstone(record) {
		return s.tombstoneTime(record, e)
	}

	at, err = s.timeOf(e)
	if err == nil && at.Unix() < 0 { // as for the zero time of a field that has stayed empty
		err = fmt.Errorf("stream: Source.Time returned %s; it must be in 1970 or later%s", at.UTC().Format(time.RFC3339),
			misread.EmptyFields(s.codec.ValueType, s.codec.Document(record.Value)))
	}
	if canonical.Exists() {
		return at, canonicalValue{e.Value, canonical}, err
	}
	return at, e.Value, err
}

// isTombstone reports whether the source takes tombstones, and a record has no value or is JSON's null.
func (s *source) isTombstone(record *kgo.Record) bool {
	if s.tombstone == nil {
		return false
	}
	isNull := string(record.Value) == "null" && s.codec.Document(record.Value) != nil
	return record.Value == nil || isNull
}

// tombstoneTime is timestamp for a tombstone, in which Source.Time may find no time. The record's timestamp is only an estimate:
// after a load of old events, it is far ahead of their times.
func (s *source) tombstoneTime(record *kgo.Record, e event) (at time.Time, decoded any, err error) {
	err = usercode.Guard(func() (err error) {
		at, err = s.timeOf(e)
		return err
	})
	hasTime := err == nil && at.UnixMilli() > 0
	if hasTime || failure.SparesRecord(err) {
		return at, e.Value, err
	}
	return record.Timestamp, call.Estimated{Decoded: e.Value}, nil
}

// tombstoneFunc returns Source.Tombstone if s is the step of a source with values of the type t, or else nil.
func (s *step) tombstoneFunc(t reflect.Type) func(key []byte) (any, error) {
	if s.Kind != definition.KindSource || s.source.codec.ValueType != t {
		return nil
	}
	return s.source.tombstone
}

// forwardsTombstone reports whether the branch's current value is a result of Source.Tombstone.
func (b *branch) forwardsTombstone(c *fanOut) bool {
	return c.original == nil && b.sourceCodec != nil && b.step.source.tombstone != nil
}

// canonicalValue is a value with its canonical JSON, on its way from timestamp to readCanonical.
type canonicalValue struct {
	value     any
	canonical exactjson.Canonical
}

// readChecked returns the event in a record that no step has read, and checks its time as a step would.
func (s *source) readChecked(record *kgo.Record) (event, error) {
	at, decoded, err := s.timestamp(record)
	if err != nil {
		return event{}, err
	}

	// Source.MaxClockSkew counts from the record's timestamp, unless it has none or the source checks the wall clock.
	reference := record.Timestamp
	if s.checksWallClock() || s.hasArrivalTime || reference.Unix() < 0 {
		reference = time.Now()
	}
	if at.Unix() < 0 || at.Sub(reference) > cmp.Or(s.maxClockSkew, time.Minute) {
		return event{}, fmt.Errorf("%w: %s is before 1970, or further in the future than Source.MaxClockSkew", flow.ErrTimestamp, at.UTC().Format(time.RFC3339))
	}
	e, _, err := s.read(input{Record: record, at: utc(at.UnixMilli()), decoded: decoded})
	return e, err
}

// read is a reader that keeps every record.
func (s *source) read(in input) (e event, keep bool, err error) {
	e, _, err = s.readCanonical(in)
	return e, err == nil, err
}

// readCanonical returns the event in a record, and the canonical JSON of its value if there is one.
func (s *source) readCanonical(in input) (e event, canonical exactjson.Canonical, err error) {
	e = event{Value: in.decoded, Key: in.Key, Time: in.at.UTC(), Headers: in.Headers}
	// timestamp may have decoded the value already, and wrapped it.
	switch decoded := in.decoded.(type) {
	case canonicalValue:
		e.Value, canonical = decoded.value, decoded.canonical
	case call.Estimated:
		e.Value = decoded.Decoded
	case nil:
		e.Value, canonical, err = s.decode(in.Record)
	}
	if err != nil {
		return e, canonical, fmt.Errorf("stream: decoding a %v: %w", s.codec.ValueType, err)
	}
	return e, canonical, nil
}

// decode returns the value of a record or tombstone, and its canonical JSON if there is one.
func (s *source) decode(record *kgo.Record) (value any, canonical exactjson.Canonical, err error) {
	if record.Value == nil && s.tombstone != nil {
		value, err = s.tombstone(record.Key)
		return value, canonical, err
	}

	value, canonical, err = s.codec.DecodeSource(record.Value)
	if err != nil {
		value, err = s.undecodable(record, err)
	}
	return value, canonical, err
}

// undecodable returns the value for a record that the codec has refused with err, or else an error with a remedy.
func (s *source) undecodable(record *kgo.Record, err error) (any, error) {
	switch {
	case record.Value == nil:
		return nil, fmt.Errorf("the record has no value; to accept it, set Source.Tombstone: %w", err)
	case s.tombstone != nil && errors.Is(err, exactjson.ErrNull): // release 0.4 wrote null for a tombstone
		return s.tombstone(record.Key)
	case errors.Is(err, exactjson.ErrNull), failure.SparesRecord(err), errors.Is(err, errdefs.ErrUnknownSchema): // no advice fits
		return nil, err
	}
	return nil, fmt.Errorf("%w%s; to accept such records, change the type or set Source.Codec", err, s.codec.ExplainRefusal(record.Value))
}
