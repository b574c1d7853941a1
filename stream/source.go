package stream

import (
	"reflect"
	"time"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/streams"
	"github.com/kafkafence/persistence/stream/internal/untyped"
	"github.com/kafkafence/persistence/stream/internal/usertopic"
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

// From returns the events of a topic. It may have any partition count and partitioner.
func From[T any](j *Job, topic string, config Source[T]) Stream[T] {
	s := &usertopic.Source{
		Topic: topic, Codec: coding.Erase(config.Codec),
		Wait: config.Wait, Grace: config.Grace, MaxClockSkew: config.MaxClockSkew, IdleTimeout: config.IdleTimeout,
	}
	s.HasArrivalTime = config.ArrivalTime
	if tombstone := config.Tombstone; tombstone != nil {
		s.Tombstone = func(key []byte) (any, error) { return tombstone(key) }
	}
	if timeOf := config.Time; timeOf != nil {
		s.TimeOf = func(e untyped.Event) (time.Time, error) { return timeOf(typedEvent[T](e)) }
	}
	return Stream[T]{untyped: streams.From(&j.graph, s, reflect.TypeFor[T]())}
}
