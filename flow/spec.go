package flow

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Spec defines a stateful processor with one state of type S per key. Codec and either Fold or Folds
// are required.
//
// With several input topics, events are merged by timestamp (see [persistence.MergeWait]) and
// event.Topic identifies the source. The topics must be co-partitioned: same keys, partitioner and
// partition count.
type Spec[S any] struct {
	// Codec serializes the state. See [JSON], [Bytes] and [Using].
	Codec Codec[S]

	// Fold processes one event by updating k.State and emitting outputs. Keys are processed
	// concurrently; order is preserved per key. An event's effects commit exactly once, but Fold may run
	// for it more than once, for example after a crash. Each such call starts from the state before the
	// event.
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
	Poison Poison

	// TimerPoison is the policy for a failed Timer or Tick call. The default is [Stop]. With
	// [DeadLetters], the dead-letter record has no value, the timer is removed and the state is rolled
	// back.
	TimerPoison Poison

	// DeadLettered, if not nil, is called for each dead-letter record after it has committed. It is
	// called concurrently, must return quickly, and must not wait for the flow, for example by calling
	// [Flow.Get]. Dead-letter records are also logged, but not individually.
	DeadLettered func(cause *FoldError)

	// Clock selects processing time or event time for timers and expiry (TTL). The default is
	// [MachineClock].
	Clock Clock

	// Workers limits how many folds run in parallel across all of the member's partitions. The default
	// is GOMAXPROCS. Raise it if folds block on I/O.
	Workers int

	// MaxInFlight limits the events per partition that have been polled but not yet folded. The default
	// is 10,000. At that count, or at 32 MiB, backpressure stops polling of the partition. Dead-lettered
	// events without a key count until they are committed.
	MaxInFlight int
}

// Clock selects the time source for timers and expiry.
type Clock int

const (
	// MachineClock is wall-clock time (processing time). Timers fire soon after they are due, regardless
	// of consumer lag.
	MachineClock Clock = iota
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
)

// Flow is a validated [Spec] that is ready to run. It is safe for concurrent use and may run on
// several modules.
type Flow[S any] struct {
	spec  Spec[S]
	slots slots // semaphore that limits concurrent folds to Spec.Workers
	statsRegistry
	serving   queryRegistry[S]
	customKey bool // whether the user supplied Spec.Key

	simulatedTime *time.Time // replaces the wall clock; nil except in a TestDriver
}

// New validates spec, applies its defaults and returns a Flow. The error lists all invalid fields.
func New[S any](spec Spec[S]) (*Flow[S], error) {
	var errs []error
	invalid := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if err := errors.Join(checkCodec(spec.Codec), checkLossless(spec.Codec)); err != nil {
		errs = append(errs, err)
	}
	if spec.Fold == nil && len(spec.Folds) == 0 {
		invalid("Fold: required")
	}
	ownKey := spec.Key != nil
	if !ownKey {
		spec.Key = func(e *kgo.Record) []byte { return e.Key }
	}
	if err := spec.Persist.check(); err != nil {
		errs = append(errs, err)
	}
	if err := spec.checkTick(); err != nil {
		errs = append(errs, err)
	}
	if err := spec.Poison.check(); err != nil {
		errs = append(errs, err)
	}
	if err := spec.TimerPoison.check(); err != nil {
		errs = append(errs, fmt.Errorf("Timer%w", err))
	}
	if spec.Clock != MachineClock && spec.Clock != StreamClock {
		invalid("Clock %d: must be MachineClock or StreamClock", spec.Clock)
	}
	checkBounds(invalid, &spec.Workers, &spec.MaxInFlight, 10_000)
	if len(errs) > 0 {
		return nil, fmt.Errorf("flow: invalid Spec: %w", errors.Join(errs...))
	}
	return &Flow[S]{spec: spec, slots: make(slots, spec.Workers), customKey: ownKey}, nil
}

// foldOf returns the fold function for a topic, or nil if it has none.
func (s *Spec[S]) foldOf(topic string) func(ctx context.Context, k *Key[S], event *kgo.Record) error {
	if fold := s.Folds[topic]; fold != nil {
		return fold
	}
	return s.Fold
}

// checkSnapshotTopic fails if the snapshot topic is also a dead-letter topic.
func (s *Spec[S]) checkSnapshotTopic(topic string) error {
	if topic == s.Poison.topic || topic == s.TimerPoison.topic {
		return fmt.Errorf("flow: dead-letter topic %q is the service's snapshot topic; use another topic", topic)
	}
	return nil
}

// checkFolds verifies that every input topic has a fold and that every entry of Folds names an input
// topic.
func (s *Spec[S]) checkFolds(p partition) error {
	var inputs []string
	for _, in := range p.Inputs() {
		inputs = append(inputs, in.Topic)
		if s.foldOf(in.Topic) == nil {
			return fmt.Errorf("flow: no fold for input topic %s; add it to Spec.Folds, or set Spec.Fold", in.Topic)
		}
	}
	for topic := range s.Folds {
		if !slices.Contains(inputs, topic) {
			return fmt.Errorf("flow: Spec.Folds has an entry for %q, which is not among the input topics %q; remove the entry, or add the topic to kgo.ConsumeTopics", topic, inputs)
		}
	}
	return nil
}
