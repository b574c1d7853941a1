package call

import (
	"reflect"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/failing"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/engine/keystate/missingrows"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Env is the same for all calls of an ownership. It does not change once the first has begun.
type Env struct {
	Spec        *Spec
	Partition   int32
	Inputs      *keystate.Inputs
	Codec       *keystate.Codec
	Clock       *MachineClock
	Waits       *stall.Waits
	End         *EndOfTime
	Failing     *failing.Tracker // may be nil
	Keys        *placement.Keys  // may be nil
	ChecksKeys  bool             // each key is that of its records, and the fold does not call Key.CheckPartition itself
	MissingRows *missingrows.Set // nil without Spec.RowReader
	Stored      entries.Store    // nil without a local store
	KeptFrom    int64            // the watermark since which all owners have kept closed state
	Recomputed  int              // the last deploy that has asked the step to compute its results again
	PastUntil   time.Time        // no event up to this time counts as being in the future; zero except in tests
	TieRanks    []int            // each input's rank among events of the same time

	RollbackEnabled  bool                     // the flow continues after failures, so calls must be undoable
	IsEnding         func() bool              // see failure.Policy.Attempt; may be nil
	OnTransient      func(int, error)         // reports a transient error before its retry; nil if calls cannot be undone
	OnLate           func(*Task)              // counts and logs a late event
	OnOvertakenTimer func(*Task, timer.Timer) // reports a timer that an event has overtaken, and then canceled or postponed

	links        *link.Outputs // nil without Spec.Links
	backfill     RunningBackfill
	isPresorted  bool
	stateIsBytes bool // the state is a byte slice
	unstored     unstoredCache

	stateContainsBytes bool // the state can hold bytes, and Key.detachState cannot find them
}

// Complete derives TieRanks and the unexported fields from the others. mergeOrder is the argument of persistence.MergeTieOrder.
func (env *Env) Complete(mergeOrder []string) (err error) {
	stateType := env.Spec.Codec.Type()
	env.stateIsBytes = stateType.Kind() == reflect.Slice && stateType.Elem().Kind() == reflect.Uint8
	env.stateContainsBytes = stateType != reflect.TypeFor[[]byte]() && codecs.CanHoldBytes(stateType)
	env.links = env.Spec.linkOutputs()
	env.isPresorted = env.Spec.Time.IsPresorted()
	env.TieRanks, err = env.Spec.tieRanks(env.Inputs.All, mergeOrder)
	return err
}

// copiesEvents reports whether the fold gets a copy of its event. With rollback, a retry or a dead letter needs the original. And a
// state that kept the original's bytes would keep the whole fetched batch in memory.
func (env *Env) copiesEvents() bool { return env.RollbackEnabled || env.stateContainsBytes }

// inputOf returns the input of a task. That of an event that has waited may no longer be among the inputs.
func (env *Env) inputOf(t *Task) *consumer.Input {
	if t.Source.Input < 0 {
		return &consumer.Input{Topic: t.Event.Topic}
	}
	return &env.Inputs.All[t.Source.Input]
}

// PlaceholderEvent returns the record that replaces the event in the dead letter of a timer or tick.
func (env *Env) PlaceholderEvent() *kgo.Record {
	return &kgo.Record{Topic: env.Inputs.All[0].Topic, Partition: env.Partition, Offset: -1}
}

// FailureOf describes the failure of a key's event, or if t is nil, of the timer that the cause names.
func (env *Env) FailureOf(key string, t *Task, cause *failure.Cause) *failure.Failure {
	f := failure.OfEvent(env.PlaceholderEvent(), []byte(key), cause.Attempts, cause.Err)
	if t == nil {
		f.Timer = cause.Timer
		return f
	}
	f.Topic = env.inputOf(t).Topic
	f.Offset = t.Source.Offset
	f.Key = ReportedKey(f.Key, t.Record())
	if t.HasInternalKey {
		f.Key = nil
	}
	return f
}
