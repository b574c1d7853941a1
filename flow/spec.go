package flow

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// Spec says what a flow does. Codec is required, and Fold or Folds.
//
// With several inputs, the events of a key come from all of them, in the order of their time (see
// persistence.MergeWait), and event.Topic says from which. Keys are the same in all of them, and so is the partitioner.
type Spec[S any] struct {
	// Codec reads and writes the state.
	Codec Codec[S]

	// Fold is called with each event, in order for each key, and changes
	// k.State. An event that is committed once may be folded more often: after a
	// crash, again from the state before it. An error or a panic is dealt with as
	// Poison says; runtime.Goexit, as by FailNow of a test, ends Run. ctx ends with the
	// ownership of the partition, and has the values of the event's Context, which outputs
	// without one get, too: so a trace goes on.
	Fold func(ctx context.Context, k *Key[S], event *kgo.Record) error

	// Folds are for the events of some topics, by their names, in place of Fold, which may be nil if each
	// input has one here.
	Folds map[string]func(ctx context.Context, k *Key[S], event *kgo.Record) error

	// Timer is called when a timer that was set with Key.SetTimer is due, in turn
	// with the events of its key. An error or a panic is dealt with as TimerPoison says.
	Timer func(ctx context.Context, k *Key[S], name string) error

	// Tick is called for each partition every TickEvery, at least 1 ms. It can visit
	// all of the partition's keys, whose folds wait for it. What one call changes
	// and emits is committed together. A call that is due while the one before is
	// under way is left out. With persistence.HandlerTimeout, a call that takes longer counts as
	// stuck. An error or a panic is dealt with as TimerPoison says.
	Tick      func(ctx context.Context, t *Tick[S]) error
	TickEvery time.Duration

	// Key gives an event's key; the default is the record's. It must be the
	// same each time, and its bytes must not change afterwards. It is called by several
	// goroutines. All events of a key must be in one partition. Keys of its own
	// cannot be moved to more partitions later: begin with enough.
	Key func(event *kgo.Record) []byte

	// Persist says when state is written; the default is EveryEvent. Outputs do
	// not wait for it: they are committed at once, together with the state that
	// contains their event. When the partition is given up, everything is
	// written. With persistence.TransactionLinger, transactions wait for more.
	Persist Persist

	// Poison says what becomes of an event whose fold fails, or that makes something
	// which can never be written: a state that cannot be encoded, or is too large with its key
	// and timers, an output that brokers refuse for its size, its timestamp or its topic's name. The
	// event that did it fails, also when that is noticed after others of its key, which
	// are folded again without it. The default is Stop.
	//
	// What would fail for every event, such as a topic that does not exist or a missing
	// right, is no event's fault: it is waited for, and then ends Run.
	Poison Poison

	// TimerPoison says the same of timers and ticks. The dead letter of one has no
	// value; the timer is gone then, and the state as it was. The default is Stop.
	TimerPoison Poison

	// DeadLettered, if not nil, is told of each dead letter once it is committed. It is called
	// by several goroutines, must be quick, and must not wait for the flow, as Flow.Get does. Letters
	// are logged, too, though not one by one.
	DeadLettered func(why *FoldError)

	// Clock is the time by which timers and expiry are called; the default is MachineClock.
	Clock Clock

	// Workers bounds how many folds run at the same time, over all partitions of
	// the member; the default is GOMAXPROCS. More suit folds that wait.
	Workers int

	// MaxInFlight bounds how many events of a partition have been taken from the
	// consumer and not been folded; the default is 10,000. When it is reached, or they
	// have 32 MiB, the partition is not polled. Dead letters of events without a key count
	// until they are committed.
	MaxInFlight int
}

// Clock is a time by which timers are called.
type Clock int

const (
	// MachineClock is the time of the machine. Timers are called soon after they are due,
	// however many events wait.
	MachineClock Clock = iota
	// StreamClock is the latest timestamp of the partition's events so far, and stands still while
	// no events come. A timer is called before the first event that is later, so a replay gives the
	// same result whenever it is made, if events are in the order of their time. The time is committed
	// with the input offset, so a restart or a rebalance continues from it. Only a Rebuild resets it.
	// With several inputs it is the highest of their times, and so depends on the order in which
	// late events are merged.
	//
	// A timer that sets itself again from Key.Now is called for each interval of a gap between two
	// events: millions of times if one timestamp is years ahead. Set it in Fold to have one call.
	StreamClock
)

// Flow is a Spec that was found to be sound. It may run over several modules.
type Flow[S any] struct {
	spec  Spec[S]
	slots slots // a token for each fold that runs
	figures
	serving servers[S]
	ownKey  bool // Spec.Key is the user's
}

// New checks a Spec, and reports all faults together.
func New[S any](spec Spec[S]) (*Flow[S], error) {
	var faults []error
	fault := func(format string, args ...any) { faults = append(faults, fmt.Errorf(format, args...)) }
	if err := errors.Join(check(spec.Codec), checkLossless(spec.Codec)); err != nil {
		faults = append(faults, err)
	}
	if spec.Fold == nil && len(spec.Folds) == 0 {
		fault("Fold: required")
	}
	ownKey := spec.Key != nil
	if !ownKey {
		spec.Key = func(e *kgo.Record) []byte { return e.Key }
	}
	if err := spec.Persist.check(); err != nil {
		faults = append(faults, err)
	}
	if err := spec.checkTick(); err != nil {
		faults = append(faults, err)
	}
	if err := spec.Poison.check(); err != nil {
		faults = append(faults, err)
	}
	if err := spec.TimerPoison.check(); err != nil {
		faults = append(faults, fmt.Errorf("Timer%w", err))
	}
	if spec.Clock != MachineClock && spec.Clock != StreamClock {
		fault("Clock %d: must be MachineClock or StreamClock", spec.Clock)
	}
	checkBounds(fault, &spec.Workers, &spec.MaxInFlight, 10_000)
	if len(faults) > 0 {
		return nil, fmt.Errorf("flow: invalid Spec: %w", errors.Join(faults...))
	}
	return &Flow[S]{spec: spec, slots: make(slots, spec.Workers), ownKey: ownKey}, nil
}

// foldOf is what folds a topic's events.
func (s *Spec[S]) foldOf(topic string) func(ctx context.Context, k *Key[S], event *kgo.Record) error {
	if fold := s.Folds[topic]; fold != nil {
		return fold
	}
	return s.Fold
}

// checkFolds finds out whether each input has a fold, and each fold an input.
func (s *Spec[S]) checkFolds(p *persistence.Partition) error {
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
