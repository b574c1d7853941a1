package flow

import (
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/collection"
	"github.com/kafkafence/persistence/internal/engine/timing"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Spec defines a stateful processor with one state of type S per key. Codec and one of Fold, Folds
// and Rekey are required.
//
// With several input topics, events are merged by timestamp (see [persistence.MergeWait]) and
// event.Topic identifies the source. The topics must be co-partitioned: same keys, partitioner and
// partition count.
type Spec[S any] struct {
	// Codec serializes the state. See [JSON], [Bytes] and [NewCodec].
	Codec Codec[S]

	// Fold processes one event by updating k.State and emitting outputs. Keys are processed
	// concurrently; order is preserved per key. An event's effects commit exactly once, but Fold may run
	// for it more than once, for example after a crash. Each such call starts from the state before the
	// event. Only one of them commits, so exactly-once processing does not need a deterministic Fold.
	//
	// Errors and panics are handled according to Poison. runtime.Goexit, which a test's FailNow calls,
	// stops Run.
	//
	// ctx is canceled when the ownership of the partition ends. It carries the values of event.Context,
	// which outputs without a Context also inherit, so traces propagate.
	Fold func(ctx context.Context, k *Key[S], event *kgo.Record) error

	// Folds maps input topic names to functions that replace Fold for those topics. Fold may be nil if
	// every input topic has an entry. An entry for a topic that the module does not consume makes Run
	// fail.
	Folds map[string]func(ctx context.Context, k *Key[S], event *kgo.Record) error

	// Rekey lists the inputs whose events are forwarded under a new key instead of being folded.
	Rekey []Rekey

	// Links names the output topics that carry event time, so that a flow or transform that consumes one gets the
	// same results from a backlog as from live traffic. It requires [WatermarkClock]. Each topic must exist, and
	// only this service may write to it. See docs/flows/chains.md.
	//
	// An output's event time is its Timestamp. If that is zero, or still that of the event's own record, it is the
	// time of the call: [Key.EventTime]. Each partition also writes watermark records, without key or value, to all
	// partitions of the link. Consumers other than flows and transforms must skip them.
	//
	// With links, every output must name its topic, and a timer that is set before [Key.Now] is due at Key.Now.
	// The service must not consume its own link. The exception is the To of a [Rekey]: listing it here only gives
	// its events an order for ties, and nothing else may then be emitted to it.
	//
	// A sender is identified by its primary input. Run fails if a link has a second sender, or if its sender has started over. A timer must
	// not be the only writer of one of the flow's inputs, because its time would wait for itself. If a receiver has IdleTimeout for
	// another input, start the sender first, because an empty link looks like any idle input.
	//
	// A watermark record commits with the offset, so Persist delays it. Under light traffic, these records are at least 20 ms apart, which rises to
	// 500 ms with 45 source partitions. A receiver's time stays within MaxClockSkew of its own clock. An event that is out of order
	// stays so in the link. Without InOrder, a receiver's timers fire between the right events only if the link has one source
	// partition that writes in time order; the log warns once if that matters.
	Links []string

	// LinkDelay is how far the Timestamp of an output for a link may be before the time of its call. An earlier one
	// fails the call. The links' watermarks stay behind by as much. The constructors of package window set it.
	LinkDelay time.Duration

	// Collections lists the maps that each key has beside its state; see [Map]. Setting it switches the
	// snapshot topic to a format that earlier releases of the library refuse; see docs/flows/changes.md.
	//
	// The entries of a map that is removed from the list stay until their key is deleted, unless a tick has cleared
	// them before. With collections, Poison handles an event whose key starts with the reserved bytes
	// "\xffkfence\x00".
	Collections []Collection

	// Timer is called when a timer set with [Key.SetTimer] is due. It never runs concurrently with a
	// fold of the same key. Errors and panics are handled according to TimerPoison.
	Timer func(ctx context.Context, k *Key[S], name string) error

	// Tick is called for each partition at intervals of TickEvery, which must be at least 1 ms. Like a
	// Kafka Streams punctuator, it can visit all of the partition's keys; their folds wait until it
	// returns. The changes and outputs of one call commit atomically.
	//
	// A tick that is due while the previous one is still in progress is skipped. A call that exceeds
	// [persistence.HandlerTimeout] counts as stuck. Errors and panics are handled according to
	// TimerPoison.
	Tick      func(ctx context.Context, t *Tick[S]) error
	TickEvery time.Duration

	// Key extracts the state key from an event. The default is the record key. It must be deterministic
	// and safe for concurrent use, and the returned bytes must not be modified afterwards.
	//
	// Key must not read a [View] or other data that can change. A redelivered event is recognized by the snapshot of
	// its state key, so a different result can fold the event twice or lose it.
	//
	// Key does not repartition: all events of a key must already be in one partition. State stored under
	// custom keys cannot be redistributed when partitions are added, so start with enough partitions.
	Key func(event *kgo.Record) []byte

	// Persist controls how often changed state is written. The default is [EveryEvent]. Outputs are not
	// delayed by it: they commit right away, together with the state that includes their event. All
	// changed state is written when the partition is released. [persistence.TransactionLinger]
	// additionally delays transactions to batch more writes.
	Persist Persist

	// Poison is the policy for a poison pill: an event whose fold fails, or whose result can never be
	// written. The default is [Stop]; [DeadLetters] sends the event to a dead letter queue (DLQ).
	//
	// A result can never be written if the state cannot be encoded or is too large together with its key
	// and timers, or if brokers reject an output for its size, timestamp or topic name. If that is
	// detected after later events of the key were folded, they are rolled back and folded again without
	// the failed event.
	//
	// Errors that would affect every event, such as a missing topic or ACL, do not trigger the policy.
	// They are retried, and stop Run if they persist.
	Poison ErrorPolicy

	// TimerPoison is the policy for a failed Timer or Tick call. The default is [Stop]. With
	// [DeadLetters], the dead-letter record has no value, the timer is removed and the state is rolled
	// back.
	TimerPoison ErrorPolicy

	// DeadLettered, if not nil, is called for each dead-letter record after it has committed. It is
	// called concurrently, must return quickly, and must not wait for the flow, for example by calling
	// [Flow.Get]. Dead-letter records are also logged, but not individually.
	DeadLettered func(cause *FoldError)

	// Clock selects processing time or event time for timers and expiry (TTL). The default is
	// [WallClock].
	Clock Clock

	// Timestamp extracts an event's time, like a TimestampExtractor in Kafka Streams. The default is the
	// record's timestamp. The result drives the clock and orders the merge of several inputs. Timestamp
	// must be deterministic and safe for concurrent use, and may be called twice for an event, one call after the
	// other. It is not called for a rekeyed event, which carries its time. For errors, see [ErrTimestamp].
	//
	// It must not modify the event, except that it may replace event.Context with a context derived from it, to
	// pass a decoded value on to the fold. The fold must work without that value, which is not stored.
	Timestamp func(event *kgo.Record) (time.Time, error)

	// MaxClockSkew is how far an event's time may lie in the future, with Timestamp or [WatermarkClock].
	// The default is one minute. The reference is the record's timestamp with SkewFromRecord or if the topic uses
	// LogAppendTime. Otherwise it is this member's clock when it reads the event, so a later run can accept an
	// event that an earlier one rejected. Above the grace period, it lets one fast clock make punctual events late.
	//
	// If the member's clock steps back, times are checked for five minutes as if it had not.
	MaxClockSkew time.Duration

	// SkewFromRecord measures MaxClockSkew from the record's timestamp, so that every run accepts the same events.
	// It requires Timestamp. Use it if a reliable clock, such as a gateway's, sets the records' timestamps: they
	// are trusted even if they are in the future, and an event whose record has none is rejected.
	SkewFromRecord bool

	// InOrder makes each key see its events and timers in the order of their times, across all inputs, so that
	// every state and output is the same in each replay. It requires [WatermarkClock]. An event or timer waits
	// until the watermark exceeds its time plus Grace. In its fold, [Key.Now] is the event's time. Timers come
	// before events of the same time; for the order among those, see TieOrder. Rekey forwards without waiting.
	//
	// Waiting events are stored with their key, and are invisible until they are folded; [Key.Delete] keeps them.
	// They keep their topic, partition, offset, timestamp, key, value and headers. Poison applies when they are
	// folded. As with Collections, earlier releases refuse the snapshot topic, and so does a flow without InOrder
	// while events wait; see docs/flows/changes.md.
	//
	// Offsets commit while events wait. An event that outlasts a commit costs a record and a tombstone in the
	// snapshot topic, where fencectl shows it in the collection "flow:waiting". Large events are split, so any event
	// that fits its input can wait. An event that is in order and already due when it is polled is not stored.
	// [Key.Skip] and [Key.Unchanged] keep the state, but the snapshot may still be written.
	//
	// The final results of windows are reproducible without InOrder. With it, their updates are too, but windows
	// close one more Grace later, and an event beyond Grace is late even if its window is open.
	InOrder bool

	// Grace is how far an event may be behind the time of its own input. With InOrder, an older event is not
	// folded, but reported as by [Key.ReportLate]. Otherwise Grace is only used to explain late events.
	Grace time.Duration

	// TieOrder lists the inputs whose events come first among those of the same time, such as the table of a
	// join. It requires InOrder. The other inputs follow as described at [persistence.MergeTieOrder]. Events of
	// one input keep the order of their offsets, or for a link, an order derived from the original events. If the
	// link's sender has InOrder too, what one of its keys emits at one time keeps the order of emission.
	TieOrder []string

	// IdleTimeout lets quiet inputs advance under [WatermarkClock]. While an input is fully processed and
	// has had no event for this long, its time follows the wall clock minus IdleTimeout. Results then depend
	// on when events arrive: older ones are late. It must be at least 1 s. By default the watermark waits
	// for a quiet input. For a rekeyed topic, the sending service's setting applies. If the wall clock steps
	// forward, idle inputs follow once the step has lasted for five minutes. The timeout continues across takeovers,
	// and while the service is stopped.
	//
	// A difference between two owners' clocks shortens or lengthens the timeout. A new owner waits at most all of it, and at least
	// 10 s or a quarter of it, whichever is less. A member cannot notice a clock that is already ahead when its process starts.
	IdleTimeout time.Duration

	// LateTopic receives the events passed to [Key.ReportLate], in the transaction that marks them as
	// processed. It must exist when Run starts, and must not be an input. By default, late events are only
	// counted and logged.
	LateTopic string

	// Bounded makes [Flow.Run] process the inputs up to their present end, fire all event-time timers, pass the
	// end on through links and rekeyed topics, and return nil once every partition of the group has finished. A
	// partition's first takeover commits its ends, so a restart continues the same run, and a finished service
	// returns at once. Later records are not processed.
	//
	// A link ends when its sender does; see LinkInputs. Any other input ends at its high watermark, so what the flow
	// writes to it comes after the end. The run waits for a transaction that is open there, and processes only its
	// records before the end. Run logs its progress every 10 s, and ignores IdleTimeout.
	//
	// At the end, ticks stop without a last call, and timers of the [WallClock] that have not fired stay stored. A
	// timer fails once its key's timers have set new ones 1,000 times after the newest event; a key with over 128
	// timers gets 100 more for each. If a timer is due in the future, its outputs' timestamps up to that time become
	// the present, because Kafka 4 rejects those over an hour ahead. Links keep the event time.
	//
	// Without an event-time clock, a later run that is not bounded continues after the end. With one, such a run
	// fails, because every event would be late. To process more events, rebuild the service and the later steps, and
	// delete the records of their links. If the group's offsets expire or are reset, the end stays in force only if
	// a timer has fired there, so that the snapshots show it.
	//
	// A receiver that is not bounded closes its windows when a link ends, passes the end on, logs a warning and
	// keeps running. Any later event of that input fails with [ErrTimestamp].
	//
	// See docs/flows/chains.md for the procedure, docs/operate/upgrades.md for rollbacks, and [TestDriver.EndInput]
	// for unit tests.
	Bounded bool

	// LinkInputs names the inputs that other services write as links or rekeyed topics. A bounded run needs it,
	// because such an input ends when its sender does, and may still be empty at the start. The run fails if
	// another input turns out to be a link, and warns if one was empty. The flow's own rekeyed topics need no entry.
	//
	// If the run starts reading after a link's end, or the link's records were deleted, it fails after a minute
	// without a sender.
	LinkInputs []string

	// Workers limits how many folds run in parallel across all of the member's partitions. Raise it if folds
	// block on I/O. Folds that take only microseconds run in parallel only if they belong to different partitions.
	//
	// So that slow or hung folds in one partition do not stop the others, one worker is reserved for each partition
	// that has none: up to a quarter of Workers, but at least one. A busy partition among many idle ones thus gets
	// 6 of 8 workers. The default is GOMAXPROCS plus that reserve: 3 on two processors and 10 on eight, but 1 on one.
	//
	// Each partition also encodes up to Workers states at a time for a commit, outside this limit.
	//
	// A slow fold delays its key, ticks and the committed offset. Under an event-time clock, it also delays the later outputs of
	// the partition's other keys, for up to about five seconds. The partition pauses once MaxInFlight events or 32 MiB are queued
	// behind the fold, or while slow folds use all workers that it may have. A slow codec or local store delays the commits or
	// reads of its own partition.
	//
	// A stuck fold is reported as a stall, and keeps its partition. One that exceeds the optional [persistence.HandlerTimeout]
	// stops counting against Workers. Calls that hang in several partitions can still take all workers, so give each request to
	// another system a timeout.
	Workers int

	// MaxInFlight limits the events per partition that have been polled but not yet folded. The default
	// is 10,000. At that count, or at 32 MiB, backpressure stops polling of the partition. Dead-lettered
	// events without a key count until they are committed. [persistence.MemoryBudget] may lower the size.
	//
	// Folds also wait for a commit when a partition's uncommitted outputs, together with the events retained for rollback,
	// reach about 64 MiB. The budget may lower that limit too.
	MaxInFlight int
}

// internal returns the engine's copy of the spec.
func (s Spec[S]) internal() call.Spec {
	spec := call.Spec{
		Codec:          codecs.Erase[S](codecs.ForFlowState(s.Codec)),
		Fold:           withPublicKey(s.Fold),
		Folds:          make(map[string]func(context.Context, *call.Key, *kgo.Record) error, len(s.Folds)),
		Timer:          withPublicKey(s.Timer),
		Links:          slices.Clone(s.Links),
		TickEvery:      s.TickEvery,
		Key:            s.Key,
		Persist:        call.Persist(s.Persist),
		Poison:         s.Poison.policy,
		TimerPoison:    s.TimerPoison.policy,
		DeadLettered:   withFoldError(s.DeadLettered),
		Time:           timing.Flow(timing.Clock(s.Clock), s.InOrder, s.Grace, s.LinkDelay),
		Timestamp:      withoutDecoding(s.Timestamp),
		MaxClockSkew:   s.MaxClockSkew,
		SkewFromRecord: s.SkewFromRecord,
		TieOrder:       slices.Clone(s.TieOrder),
		Bounded:        s.Bounded,
		LinkInputs:     slices.Clone(s.LinkInputs),
		IdleTimeout:    s.IdleTimeout,
		LateTopic:      s.LateTopic,
		Workers:        s.Workers,
		MaxInFlight:    s.MaxInFlight,
		NewKey:         keyAllocator[S](),
		AsError:        asFoldError,
	}
	for topic, fold := range s.Folds {
		spec.Folds[topic] = withPublicKey(fold)
	}
	for _, r := range s.Rekey {
		spec.Rekey = append(spec.Rekey, call.Rekey(r))
	}
	for _, c := range s.Collections {
		spec.Collections = append(spec.Collections, collection.Declare(c))
	}
	if s.Tick != nil {
		spec.Tick = func(ctx context.Context, t call.Tick) error { return s.Tick(ctx, &Tick[S]{tick: t}) }
	}
	return spec
}

// withoutDecoding adapts Spec.Timestamp, which may be nil.
func withoutDecoding(timestamp func(*kgo.Record) (time.Time, error)) func(*kgo.Record) (time.Time, any, error) {
	if timestamp == nil {
		return nil
	}
	return func(event *kgo.Record) (time.Time, any, error) {
		at, err := timestamp(event)
		return at, nil, err
	}
}

// Clock selects the time source for timers and expiry.
type Clock int

const (
	// WallClock is wall-clock time (processing time). Timers fire soon after they are due, regardless
	// of consumer lag, and also if the clock steps past them.
	WallClock Clock = iota
	// StreamClock is event time, which Kafka Streams calls stream time: the highest record timestamp
	// seen in the partition. It does not advance while the partition is idle. A timer fires before the
	// first event with a later timestamp, so replays give the same result as long as no events are out
	// of order.
	//
	// Stream time is committed with the input offset and survives restarts and rebalances. Only
	// [persistence.Rebuild] resets it. With several inputs it is the maximum over all of them, so it
	// depends on the order in which late events are merged.
	//
	// A timer that reschedules itself relative to [Key.Now] fires once for every interval in a gap
	// between two events: millions of times if one timestamp is years ahead. Set the timer in Fold to
	// make it fire only once.
	StreamClock
	// WatermarkClock is event time that does not depend on restarts or on the order in which inputs are
	// merged. Each input has its own time: the highest event time read from it, committed with its offset.
	// In a fold, [Key.Now] is the time of the event's own input, and decides whether the event is late. Timers
	// fire when the watermark, the lowest time of all inputs, reaches them. So an event that is not late by
	// Key.Now always comes before the timer that closes its window.
	//
	// All timers wait for an input without events; see Spec.IdleTimeout. Event times are validated before
	// they move the clock; see [ErrTimestamp]. Package window builds on this clock.
	//
	// Events that are read beyond the watermark take up state. Under this clock, and in a transform with links, a member therefore
	// pauses an input that is ahead of its other inputs in event time. That changes no result, and is not a stall. An input may lead by
	// twice Spec.MaxInFlight records, but by at least 1,000 and at most 50,000, or by 32 MiB.
	//
	// Progress comes first, so state can still grow. No input is paused while the slowest has not gained on the wall clock for 3 s, or would
	// need over 30 s to catch up. An input with live traffic is not paused either.
	//
	// Each member compares only its own partitions, so a receiver's state grows with the distance between the sender's fastest and
	// slowest member. To bound it, run the senders of a long backlog on one member, or give the receiver a local store.
	WatermarkClock
)

// ErrTimestamp is the error for an event whose time is missing, is before 1970, cannot be extracted, or is further
// in the future than Spec.MaxClockSkew. Spec.Poison handles it like a failed fold, without retries. The event
// moves no clock.
var ErrTimestamp = call.ErrTimestamp

// Rekey forwards the events of an input to another topic under a new key, exactly once, like selectKey followed
// by repartition in Kafka Streams. It requires [WatermarkClock].
//
// Each forwarded event carries its event time and the time of its source partition, which decides whether it is
// late. Each source partition also writes watermark records, without key or value, to all partitions of To. A
// flow that consumes To closes its windows only when the slowest source partition has passed them, so a backlog
// gives the same results as live traffic. That flow may be this one.
//
// To must exist, and only this service may write to it. Events of one source partition with the same new key
// keep their order.
type Rekey struct {
	From, To string
	// Key returns an event's new key, and replaces the fold of From. It must be deterministic and safe for
	// concurrent use, and the returned bytes must not be modified afterwards. An error, a panic or an empty key
	// is handled by Spec.Poison, without retries. With [DeadLetters], Key is also called for an event whose time is rejected.
	//
	// Key must not read a [View] or other data that can change. A redelivered event is recognized by its new key, so
	// a different result can duplicate or lose the event. To look a key up, emit the event from a fold; see Spec.Links.
	Key func(event *kgo.Record) ([]byte, error)
}

// Persist is a policy for when snapshots are written. The zero value is [EveryEvent]. Under any
// policy, a key is also written when it emits outputs, when it is queried, when too much memory is
// buffered, when a timer fires in a flow with Spec.Links, when a tick commits, when it is evicted from
// the cache of a local store, and when the partition is released.
type Persist call.Persist

// EveryEvent writes a key's state after each of its events. Events folded while a transaction is in
// flight go into the next one, as one snapshot per key.
func EveryEvent() Persist { return Persist(call.EveryEvent()) }

// EveryN writes a key's state after n of its events. All changed keys are also written every 5 s,
// because an unwritten key delays the committed offset. EveryN(0) writes only at that interval.
func EveryN(n int) Persist { return Persist(call.EveryN(n)) }

// Every writes the state of all changed keys at an interval of at least 1 ms. Every(0) is
// [EveryEvent].
func Every(interval time.Duration) Persist { return Persist(call.Every(interval)) }
