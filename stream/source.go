package stream

import (
	"reflect"
	"time"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/records/usertopic"
	"github.com/kafkafence/persistence/stream/internal/steps/streams"
)

// Source configures how [From] reads a topic. All fields are optional.
type Source[T any] struct {
	// Codec decodes the record values, which it treats as having the codec's newest version. It also encodes
	// the values between steps, unless you replace it with [Stream.WithCodec]. The default is JSON, with these
	// rules:
	//
	//   - A UTF-8 byte order mark is skipped. If several field names differ only in case, an exact match is
	//     preferred.
	//   - A field that is null is treated as omitted. If a record's whole value is null, T must be a pointer,
	//     map or slice, or [Source.Tombstone] must be set.
	//   - An integer that is decoded into an interface becomes a json.Number if a float64 would change its
	//     value.
	//   - Invalid UTF-8 in a string is preserved as far as the first stateful step, but writing the string to a
	//     state, a later link or an output fails. The exception is an unpaired surrogate, as in a truncated
	//     emoji, which can pass through Filter and Merge to an output.
	Codec flow.Codec[T]

	// Tombstone returns the event value to use for a tombstone, which is a record without a value. A record
	// whose value is JSON null also counts as a tombstone, unless T can hold null. By default, tombstones are
	// passed to Codec, and the JSON codec fails to decode them.
	//
	// If Tombstone returns the zero value, [Stream.To] writes the event as a tombstone again. In that case,
	// Stream.To also writes a tombstone for each nil pointer that a downstream operation returns.
	//
	// The value reaches the next step even if Codec cannot represent it. With a codec other than the default
	// or flow.JSON, the next step calls Tombstone again, so the result must depend only on the key.
	Tombstone func(key []byte) (T, error)

	// Time returns an event's time, which must be in 1970 or later. The default is the record's timestamp,
	// which the function receives in the Time field of its argument.
	//
	// For an event that comes from Tombstone, the job falls back to the record's timestamp if Time fails,
	// panics, or returns a Unix time of 0 or less. The tombstone then does not advance its partition's event
	// time, so a step that runs in time order holds the tombstone back until other events or IdleTimeout
	// advance the time. The tombstone also deletes a row that is written after it with an earlier event time.
	// If your record timestamps are far from the event times, prefer [FromTable].
	Time func(Event[T]) (time.Time, error)

	// Wait is how long results wait for out-of-order events. It is measured in event time, from the newest
	// event in the partition. An event that is delayed by more than Wait still counts, unless a step has
	// already finalized a result that the event would change; see "Time" in the package documentation.
	// You can change Wait in a rolling deploy.
	//
	// By default, windows, joins, timers and folds with several inputs wait for five seconds of event time. The
	// default wait also ends once five seconds have passed on the wall clock and the partition has been read to
	// its end.
	//
	// With any wait, an event that is dated ahead of the member's clock does not advance event time, and takes
	// effect at its own time.
	//
	// A record that was dated in the future no longer looks wrong if the job reads it later, from a backlog.
	// If both Wait and IdleTimeout are set, the job therefore distrusts a record that is more than Wait ahead of its
	// partition. The record advances the partition's time only once the backlog has been processed, or if no other record
	// advances the time for a whole Wait. This protection fails if wrongly dated records span a whole Wait with
	// no correctly dated record among them.
	Wait time.Duration

	// Grace is like Wait, but every event that is delayed by more than Grace is late, even if its window is
	// still open. Prefer Wait, and do not set both. You can switch between Wait and Grace in a rolling deploy.
	Grace time.Duration

	// MaxClockSkew limits how far in the future an event's time may be. An event beyond the limit is a bad
	// record, and does not advance event time.
	//
	// If Time is set, the default is one minute. The limit is measured from the record's timestamp, so that
	// every run accepts the same events, or from this member's clock if the record has no timestamp.
	//
	// If Time is not set, there is no limit by default, and a limit that you set is measured from this member's
	// clock.
	MaxClockSkew time.Duration

	// IdleTimeout lets the event time of a quiet partition advance with the wall clock; see
	// [flow.Spec.IdleTimeout]. Results then depend on when events arrive.
	//
	// By default, a single quiet partition delays all later results until the partition gets its next event.
	// Results that a [Fold] with [AnyOrder] emits for its events are not delayed.
	IdleTimeout time.Duration

	// ArrivalTime sets each event's time to the moment at which the event reached its topic, regardless of the
	// record's timestamp. No event is then late or dated in the future, and timers and windows follow the wall
	// clock to within two seconds, even when no events arrive. Use ArrivalTime for deadlines and for
	// [Config.Feedback] topics. It cannot be combined with Time, Wait, Grace, MaxClockSkew or IdleTimeout.
	//
	// The job measures arrivals with its own clock, by looking up the end of each partition twice a second. An
	// event's time is at most two seconds after its actual arrival, even under backpressure or behind an open
	// transaction. Records from before the job's first start are treated as if they arrived at that start. An
	// event that is redelivered after a takeover can get a later time, so that it does not reopen a window.
	// After a takeover during a backlog, the redelivered events can all get the time of the newest event that
	// had been read. While the job works through a backlog, [Key.Time] is in the past, so to pause before a
	// retry, count from time.Now.
	//
	// The job cannot observe arrivals during an outage, for example while it is down or disconnected.
	// Afterward, it reads the backlog twice. The first pass checks that the records' timestamps agree with the
	// outage and with the order of the log. Records with correct timestamps keep them. Where timestamps
	// contradict each other, a [Fold] treats an event as having met every deadline that the event could have
	// met, and Key.Time returns the latest possible arrival.
	//
	// Set message.timestamp.type to LogAppendTime on the topic. Otherwise wrong timestamps in an outage can have
	// these effects:
	//
	//   - A missed deadline can go unreported. If the job can tell only that a heartbeat arrived between 12:00 and
	//     12:10, it assumes that the heartbeat met a deadline at 12:05.
	//   - A timer can fire although the event arrived in time, especially if the event's own timestamp is wrong.
	//     Other producers' timestamps can cause this too. In each partition, the job allows for up to three clocks
	//     that are fast by different amounts. With four or more, a correct timestamp can look too old to be true,
	//     and its event can then get a later time.
	//   - Windows, sessions, joins and downstream folds can place an event at the wrong time.
	//   - Events from different partitions or topics can be folded out of order, such as a response before its
	//     request. Keep an early response in the state, and do not set a deadline for a request that has already
	//     been answered.
	//
	// A fold with timers stores the latest possible arrival with the key's state, so Key.Time does not fall below
	// it for the key's later events. Deleting the state or letting it expire forgets that arrival. Such a fold
	// also stores each event until event time has passed the event's estimated arrival. If all clocks are wrong,
	// the fold may store the whole backlog.
	//
	// A step that also reads a source without ArrivalTime still waits for the event time of that source. A
	// job's time never moves backward, so if it is in the future, run "fencectl
	// reset-time" before you add ArrivalTime.
	//
	// While a downstream step waits for this source's time, each partition commits about twice a second, even
	// if there are no events.
	ArrivalTime bool
}

// From reads a topic as a stream of events. The topic may have any partition count, and its producers may use
// any partitioner.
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
