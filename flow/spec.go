package flow

import (
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/call/collection"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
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

	// Fold processes one event by updating k.State and emitting outputs. Different keys are processed
	// concurrently, and each key's events are processed in order.
	//
	// An event's effects commit exactly once, but Fold may be called more than once for the same event, for
	// example after a crash. Every attempt starts from the state before the event, and only one attempt
	// commits, so Fold does not have to be deterministic for exactly-once processing.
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

	// Links lists the output topics that are links. A link is a topic that carries event time from this
	// service (the sender) to a downstream flow or transform (the receiver), so that the receiver computes
	// the same results from a backlog as from live traffic, unless an IdleTimeout expires. Links requires
	// [WatermarkClock]. Each topic must exist, and only this service may write to it. See docs/flows/chains.md for an example.
	//
	// An output's event time is its Timestamp. If the Timestamp is zero, or still equals the timestamp of the
	// input record, [Key.EventTime] is used instead. Each partition also writes watermark records, which have
	// no key or value, to all partitions of the link. Consumers other than flows, transforms and the
	// PostgreSQL sink must skip these records.
	//
	// Rules for a flow with links:
	//
	//   - Every output must name its topic.
	//   - A timer that is set to a time before [Key.Now] is due at Key.Now.
	//   - The service must not consume its own link, except for the To topic of a [Rekey]. Listing that topic
	//     here only defines an order for its events that have equal times, and nothing else may then be
	//     emitted to it.
	//   - Run fails if a link has a second sender, or if the sender has started again from the beginning, as
	//     in a rebuild. Senders check for these cases, and so do receivers with WatermarkClock. A flow with
	//     another clock processes the repeated events, and logs a warning if it was running when the sender
	//     started again. A sender is identified by its primary input, the input topic that it started with.
	//   - A timer must not be the only writer of one of the flow's inputs, because the timer cannot fire
	//     until that input's time advances.
	//   - If a receiver sets IdleTimeout for another input, list the link in the receiver's LinkInputs, or
	//     start the sender first. Otherwise an empty link looks like any other idle input.
	//
	// Timing and order:
	//
	//   - Watermark records commit together with the input offset, so Persist delays them. Under light
	//     traffic they are at least 20 ms apart, rising to 500 ms with 45 source partitions.
	//   - A link's watermarks advance the receiver's event time to at most MaxClockSkew ahead of the
	//     receiver's wall clock, except at the end of a bounded run.
	//   - A link does not sort events: an out-of-order event is still out of order downstream.
	//   - Without InOrder, a receiver's timers fire in time order relative to its events only if the link has
	//     a single source partition that writes in time order. A warning is logged once if the flow is
	//     affected.
	//
	// If a sender simply stopped writing watermark records, the receivers' windows would stay open. To turn a link off:
	//
	//  1. Stop the sender, and wait until the receivers have no lag. Then stop them too.
	//  2. Delete the topic's records, so that no new or rewound receiver reads its watermark records.
	//  3. Remove the topic from Links and LinkInputs. Give the sender's outputs a Timestamp, and the receivers a
	//     grace period that covers the lag between the sender's partitions.
	//  4. Start the sender and the receivers.
	Links []string

	// LinkDelay is how far an output to a link may be backdated: its Timestamp may be up to LinkDelay earlier
	// than the time of the call that emits it. An earlier Timestamp fails the call. The links' watermarks are
	// held back by the same duration. The constructors in package window set LinkDelay for you.
	LinkDelay time.Duration

	// Collections lists the maps that each key has beside its state; see [Map]. Setting it adds a new kind of record to the snapshot topic.
	// docs/flows/changes.md explains how to prepare your own consumers of the topic.
	//
	// If you remove a map from the list, its entries stay stored until their key is deleted. To free them
	// sooner, clear them in a tick before you remove the map.
	//
	// In a flow with collections, keys that start with the bytes "\xffkfence\x00" are reserved. Events with a
	// reserved key are handled by Poison.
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
	// Key must not read a [View] or any other data that can change. The flow detects a redelivered event by
	// checking the snapshot of its state key, so if Key returns a different key the second time, the event
	// can be folded twice or lost.
	//
	// Key does not repartition: all events of a key must already be in one partition. State stored under
	// custom keys cannot be redistributed when partitions are added, so start with enough partitions.
	Key func(event *kgo.Record) []byte

	// Persist controls how often changed state is written; see [Every]. By default, a key is written after
	// each of its events. Persist does not delay outputs: they commit right away, together with the state that
	// includes their event. All changed state is written when the partition is released. To batch more writes by
	// delaying the transactions themselves, see [persistence.TransactionLinger].
	Persist Persist

	// Poison is the policy for a poison pill: an event whose fold fails, or whose result can never be
	// written. The default is [Stop]; [DeadLetters] sends the event to a dead letter queue (DLQ).
	//
	// A result can never be written if the state cannot be encoded, if the state, key and timers together are
	// too large, or if the brokers reject an output because of its size, timestamp or topic name. The flow
	// may detect this only after it has folded later events of the same key. It then rolls the later events
	// back and folds them again without the failed event.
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
	// Timestamp must not modify the event, with one exception: it may replace event.Context with a derived
	// context, to pass a decoded value on to the fold. The value is not stored, so the fold must also work
	// without it.
	Timestamp func(event *kgo.Record) (time.Time, error)

	// MaxClockSkew limits how far in the future an event's time may be. It applies if Timestamp is set or the
	// clock is [WatermarkClock]. The default is one minute. An accepted event that is more than a second ahead of
	// this member's clock takes effect at its own time, and does not advance the time of its input.
	//
	// By default, the event's time is compared with this member's clock when the event is read, so a later
	// run can accept an event that an earlier run rejected. With SkewFromRecord, or if the topic uses
	// LogAppendTime, the event's time is compared with the record's timestamp instead.
	//
	// If the member's clock jumps backward, the check ignores the jump for five minutes.
	MaxClockSkew time.Duration

	// SkewFromRecord measures MaxClockSkew from the record's timestamp instead of the member's clock, so that
	// every run accepts the same events. It requires Timestamp. Use it only if record timestamps come from a
	// reliable clock, such as a gateway's, because they are trusted even if they are in the future. A record
	// without a timestamp is rejected.
	SkewFromRecord bool

	// InOrder delivers each key's events and timers in event-time order, across all inputs, so that every
	// replay produces the same states and outputs. It requires [WatermarkClock].
	//
	// Each event or timer waits until the watermark exceeds its time plus Grace. During a fold, [Key.Now]
	// returns the event's time. If times are equal, timers come before events, and TieOrder decides among the
	// events. Rekey forwards events without waiting.
	//
	// Waiting events are stored with their key, including their topic, partition, offset, timestamp, key,
	// value and headers, so input offsets can commit while events wait. An event is invisible until it is
	// folded, and Poison applies at that point. [Key.Delete] does not delete waiting events. [Key.Skip] and
	// [Key.Unchanged] leave the state as it is, but the snapshot may still be written.
	//
	// An event that is still waiting at a commit costs one record and one tombstone in the snapshot topic,
	// where fencectl shows it in the collection "flow:waiting". Large events are split, so any event that
	// fits in its input topic can be stored. An event that is in order and already due when it is polled is
	// not stored.
	//
	// A flow without InOrder refuses a partition in which events are waiting, so only updated members can serve it during a
	// deploy; see docs/flows/changes.md. Before you turn InOrder off again, stop the producers. Then wait until the input
	// partitions are idle, which requires IdleTimeout, and all waiting events have been folded.
	//
	// Windows do not need InOrder for reproducible final results. InOrder makes their intermediate updates
	// reproducible too, but windows then close an additional Grace later, and an event that is more than
	// Grace behind is late even if its window is still open.
	InOrder bool

	// Grace is how far out of order an event may be, measured from the highest event time read from the same
	// input. With InOrder, an older event is not folded, and is reported as if by [Key.ReportLate]. Without
	// InOrder, Grace is used only in diagnostics about late events.
	Grace time.Duration

	// TieOrder decides the order of events that have the same time: events from the listed inputs come first.
	// For example, list the table side of a join. The remaining inputs follow as described at
	// [persistence.MergeTieOrder]. TieOrder requires InOrder.
	//
	// Within one input, ties are resolved by offset. Within a link, they are resolved by an order derived
	// from the original events. If the upstream flow also uses InOrder, records that one of its keys emits at
	// the same event time stay in the order in which they were emitted.
	TieOrder []string

	// IdleTimeout lets the watermark of [WatermarkClock] advance while an input has no traffic. By default,
	// the watermark waits for a quiet input. If set, IdleTimeout must be at least 1 s.
	//
	// An input is idle while it is fully processed and has had no event for IdleTimeout. Its time then
	// follows the wall clock minus IdleTimeout. This makes results depend on when events arrive, because
	// events older than the input's time are late. For a rekeyed topic, the upstream service's IdleTimeout
	// applies.
	//
	// The timeout keeps running across takeovers and while the service is stopped. If the clocks of the old
	// and new owner differ, the timeout is shortened or lengthened accordingly. Before a new owner treats a
	// quiet input as idle, it waits at least min(10 s, IdleTimeout/4) and at most IdleTimeout.
	//
	// If the wall clock jumps forward, idle inputs follow it only after the jump has lasted for five minutes.
	// A member cannot detect a clock that was already ahead when its process started.
	IdleTimeout time.Duration

	// LateTopic receives the events passed to [Key.ReportLate], in the transaction that marks them as
	// processed. It must exist when Run starts, and must not be an input. By default, late events are only
	// counted and logged.
	LateTopic string

	// Bounded runs the flow as a batch. [Flow.Run] processes the inputs up to their current end, fires all
	// event-time timers, and signals the end downstream through links and rekeyed topics. It returns nil once
	// every partition of the group has finished. Records written after the end are not processed. A bounded
	// run logs its progress every 10 s, and ignores IdleTimeout.
	//
	// The end offsets are committed at each partition's first takeover. A restart therefore continues the
	// same run, and a service that has already finished returns immediately.
	//
	// A link ends when its upstream service ends; see LinkInputs. Any other input ends at its high watermark,
	// so records that the flow itself writes to the input come after the end. If a transaction is open at the
	// end offset, the run waits for it, and processes only the records before the end.
	//
	// When the inputs end:
	//
	//   - Ticks stop, without a final call.
	//   - [WallClock] timers that have not fired stay stored.
	//   - Timers cannot reschedule themselves forever. Past the time of the newest event, a key's timers may
	//     set new timers 1,000 times, and the next call that sets a timer fails. For a key with more than 128
	//     timers, this limit rises by 100 per timer.
	//   - Event-time timers fire even if they are due in the future. If an output's timestamp lies between
	//     the current time and the timer's due time, it is replaced by the current time, because Kafka 4
	//     rejects timestamps more than an hour ahead. Links still carry the event time.
	//
	// A flow without an event-time clock can later run without Bounded, and continues after the end. A flow
	// with an event-time clock fails if you try this, because every event would be late. To process more
	// events, rebuild the service and all downstream services, and delete the records of their links. If the
	// group's offsets expire or are reset, only the snapshots can show that the run has ended, and they show
	// it only if a timer fired at the end.
	//
	// If a downstream flow is not bounded, it closes its windows when the link ends, passes the end on, logs
	// a warning and keeps running. Any later event from that input fails with [ErrTimestamp].
	//
	// See docs/flows/chains.md for the procedure, and [TestDriver.EndInput] for unit tests.
	Bounded bool

	// LinkInputs lists the inputs that upstream services write as links or rekeyed topics. A bounded run
	// needs this list because these inputs end when the upstream service ends, and may still be empty when
	// the run starts. You do not need to list the flow's own rekeyed topics. Each listed topic must be an
	// input of the module.
	//
	// Without Bounded, the list is optional. It keeps IdleTimeout from treating a link as idle before the
	// link's first record arrives.
	//
	// A bounded run fails if it reads a watermark record from an unlisted input. It logs a warning if an
	// unlisted input was empty, or contains an event from a link.
	//
	// A bounded run misses the end of a link if it starts reading after the end, or if the link's records
	// were deleted. The run then fails once the link has had no new record for a minute. To recover, run the
	// upstream service again, which repeats the end even if that service has finished, and then run this
	// flow.
	LinkInputs []string

	// Workers limits how many folds run in parallel across all of the member's partitions. Raise it if folds
	// block on I/O. Folds that take only microseconds run in parallel only if they belong to different partitions.
	//
	// To keep slow or hung folds in one partition from starving the others, one worker is reserved for each
	// partition that is not using any. The reserve is limited to a quarter of Workers, but is at least one
	// worker. For example, a busy partition among many idle partitions gets 6 of 8 workers. The default for
	// Workers is GOMAXPROCS plus the reserve: 3 with two processors and 10 with eight. With a single
	// processor, it is 1.
	//
	// Each partition also encodes up to Workers states at a time for a commit, outside this limit.
	//
	// A slow fold delays its own key, ticks and the committed offset. With an event-time clock, it also
	// delays later outputs of the partition's other keys, for up to about five seconds. Backpressure pauses
	// the partition when MaxInFlight events or 32 MiB are queued behind the fold, or while slow folds occupy
	// all workers available to the partition. A slow codec or local store delays the commits or reads of its
	// own partition.
	//
	// A stuck fold is reported as a stall, and the member keeps the partition. If you set
	// [persistence.HandlerTimeout], a fold that exceeds it no longer counts against Workers. Folds that hang
	// in several partitions can still occupy all workers, so put a timeout on every request to another
	// system.
	Workers int

	// MaxInFlight limits the number of events per partition that have been polled but not yet folded. The
	// default is 10,000. When these events reach MaxInFlight or 32 MiB, backpressure stops polling of the
	// partition. Dead-lettered events without a key count toward the limit until their dead letters are
	// committed.
	//
	// Separately, folds wait for a commit when a partition's uncommitted outputs and the events retained for
	// rollback add up to about 64 MiB. [persistence.MemoryBudget] may lower both byte limits.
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
	// WallClock is wall-clock time (processing time). Timers fire soon after they are due, regardless of
	// consumer lag. They also fire if the system clock jumps past their due time.
	//
	// After a takeover, the recovered timers and expiries first wait for the backlog, which is the events that
	// can be read at that moment. Such a timer fires after its key's events whose record timestamps are
	// before its due time, and before the others. It can therefore be late by the whole catch-up, which includes
	// the old events of an added input. The wait ends early in these cases:
	//
	//   - The service was lagging when it stopped. The timers' clock runs while the events that were waiting at
	//     the stop are folded, so a timer that is due in that time is late only by the downtime and about 5 s.
	//     The downtime begins with the oldest change that was not committed, or when all workers became stuck.
	//     It also includes an unfinished call whose key has a timer that is due, and each pause of a minute or
	//     more between two of the waiting events, as in an outage of the fold's database.
	//   - The key's state would otherwise outgrow a record, as when a timer flushes the events that the state
	//     collects. Once the encoded state has used half of the room that it had left below kgo.ProducerBatchMaxBytes,
	//     the key's overdue timers fire in order until the state has shrunk, which is logged. Collections do not count,
	//     because each entry is its own record.
	//   - The backlog has made no progress for five minutes, which is logged.
	//
	// Timers that are set after the takeover do not wait, unless their key has an earlier timer that does.
	// They can also wait if their key has been rolled back, has more than 128 timers, or has left the cache of a
	// local store.
	//
	// If the partition moves again during the catch-up, as in a crash loop, the recovered timers keep waiting.
	// So do the timers that were set in the catch-up, for the whole backlog, because a snapshot does not say when
	// a timer was set. The exception is a timer that is due before all older timers, apart from those that were
	// overdue at the takeover. Each later owner counts its time again from that takeover: if it was due 20 s after
	// the takeover, it fires after 20 s of folding. With a local store, it then also needs an event of its key.
	//
	// The timers that were due at the first of those takeovers stop waiting once its backlog has been committed, by
	// whichever owner. The same then applies to that owner's takeover, so frequent moves cannot hold a timer for ever.
	WallClock Clock = iota
	// WatermarkClock is event time that does not depend on restarts or on the order in which inputs are
	// merged. Package window builds on this clock.
	//
	// Each input has its own time, which is the highest event time read from it and is committed with its
	// offset. The watermark is the lowest time of all inputs, and a timer fires when the watermark reaches
	// it. In a fold, [Key.Now] returns the time of the event's own input, which decides whether the event is
	// late. As a result, an event that is not late is always folded before the timer that closes its window.
	//
	// An input without events holds back all timers; see Spec.IdleTimeout. Event times are validated before
	// they advance the clock; see [ErrTimestamp].
	//
	// A timer that reschedules itself relative to [Key.Now] fires once for every interval in a gap between two
	// events. Set the timer in Fold to make it fire only once.
	//
	// Events that are read ahead of the watermark accumulate in the state. To limit this, a member pauses an
	// input that is ahead of its other inputs in event time, both with this clock and in a transform with
	// links. Pausing does not change results and does not count as a stall. An input may lead by twice
	// Spec.MaxInFlight records (at least 1,000 and at most 50,000), or by 32 MiB.
	//
	// State can still grow, because progress takes priority. No input is paused while the slowest input has
	// not reduced its lag behind the wall clock for 3 s, or would need more than 30 s to catch up. An input
	// with live traffic is not paused either.
	//
	// Each member compares only its own partitions, so a downstream flow's state grows with the gap between
	// the fastest and the slowest upstream member. To bound it during a long backlog, run the upstream flows
	// on one member, or give the downstream flow a local store.
	WatermarkClock
)

// ErrTimestamp is the error for an event whose time is missing, is before 1970, cannot be extracted, or is further
// in the future than Spec.MaxClockSkew. Spec.Poison handles it like a failed fold, without retries. The event
// moves no clock.
var ErrTimestamp = call.ErrTimestamp

// Rekey forwards the events of an input to another topic under a new key, exactly once, like selectKey followed
// by repartition in Kafka Streams. It requires [WatermarkClock].
//
// Each forwarded event carries its own event time and the time of its source partition. The source
// partition's time decides whether the event is late. Each source partition also writes watermark records,
// which have no key or value, to all partitions of To. The flow that consumes To, which may be the same flow,
// closes a window only when the slowest source partition has passed it. A backlog therefore gives the same
// results as live traffic.
//
// To must exist, and only this service may write to it. Events of one source partition with the same new key
// keep their order.
type Rekey struct {
	From, To string
	// Key returns an event's new key, and replaces the fold of From. It must be deterministic and safe for
	// concurrent use, and the returned bytes must not be modified afterwards. An error, a panic or an empty
	// key is handled by Spec.Poison, without retries. With [DeadLetters], Key is also called for an event
	// whose time is rejected.
	//
	// Key must not read a [View] or any other data that can change. The flow detects a redelivered event by
	// its new key, so if Key returns a different key the second time, the event can be duplicated or lost. If
	// you need a lookup to find the new key, do the lookup in a fold and emit the event from there; see
	// Spec.Links.
	Key func(event *kgo.Record) ([]byte, error)
}

// Persist is a policy for when snapshots are written. With the zero value, a flow writes a key's state after
// each of its events. Events folded while a transaction is in flight go into the next one, as one snapshot per key.
//
// Under any policy, a key is also written when it emits outputs, when it is queried, when too much memory is
// buffered, when a timer fires in a flow with Spec.Links, when a tick commits, when it is evicted from
// the cache of a local store, and when the partition is released.
type Persist call.Persist

// Every writes the state of all changed keys at the given interval, which must be at least 1 ms. As a special
// case, Every(0) writes a key's state after each of its events.
func Every(interval time.Duration) Persist { return Persist(call.Every(interval)) }
