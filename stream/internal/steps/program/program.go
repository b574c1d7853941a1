package program

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/eventtime/wording"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/usertopic"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
)

// Program is what an operation contributes to its step. Apart from Time and Fold, its fields are those of call.Spec.
type Program struct {
	Time eventtime.Needs
	Fold RecordFold

	Codec       codecs.Untyped
	Collections []call.Collection
	Timer       func(ctx context.Context, k *call.Key, name string) error
	Tick        func(context.Context, call.Tick) error
	TickEvery   time.Duration
	Key         func(*kgo.Record) []byte // nil for keyOf
	TieOrder    []string                 // nil for the order of the inputs
	Persist     call.Persist             // Config.Persist overrides it
	call.OperationSettings
	call.FoldPromises
}

// SetBuild gives a step its Build function, which completes a new program from newProgram. See graph.Step.Build for the arguments.
func SetBuild(s *graph.Step, newProgram func(layout definition.Step) (Program, error)) {
	s.Build = func(layout definition.Step) (call.Spec, error) {
		p, err := newProgram(layout)
		if err != nil {
			return call.Spec{}, err
		}
		return buildSpec(s, p, layout)
	}
}

// buildSpec returns the spec of a program, with the settings of the job and the step's position in the graph.
func buildSpec(s *graph.Step, p Program, layout definition.Step) (_ call.Spec, err error) {
	spec := call.Spec{
		Codec: p.Codec, Collections: p.Collections, Timer: p.Timer, Tick: p.Tick, TickEvery: p.TickEvery, Key: p.Key, TieOrder: p.TieOrder,
		OperationSettings: p.OperationSettings, FoldPromises: p.FoldPromises,
	}
	spec.Time, err = eventtime.Policy(s, p.Time, layout)
	if err != nil {
		return call.Spec{}, err
	}
	if spec.Time.InOrder() && spec.TieOrder == nil { // unless the operation has its own order for events of the same time
		spec.TieOrder = s.InputTopics()
	}

	spec.IsJob = true
	spec.HidesKey = s.Kind == definition.KindSource || s.FinalWindows != nil || definition.IsTableKind(s.Kind)
	spec.Wording = stepWording(s, &spec.Time)
	spec.AsError = asFoldError
	spec.Fold = engineFold(s, p.Fold)
	spec.Bounded = s.Job.Config.Bounded
	spec.Persist = cmp.Or(call.Persist(s.Job.Config.Persist), p.Persist)
	spec.Workers = s.Workers
	spec.CallsServices = s.Workers > 0

	configureFailures(s, &spec)
	configureInputs(s, &spec)
	configureOutputs(s, &spec)
	return spec, nil
}

// StatelessSpec returns the spec of a flow that belongs to the job, but is none of its steps. All records share one key.
func StatelessSpec(j *graph.Job, poison failure.Policy, fold call.FoldFunc) call.Spec {
	return call.Spec{
		Codec: codecs.Erase(flow.Bytes()), Fold: fold, Poison: poison, TimerPoison: poison, AsError: asFoldError,
		Key:   func(*kgo.Record) []byte { return PlaceholderKey },
		IsJob: true, Wording: jobWording(j),
	}
}

// asFoldError gives the engine's failures the public type that users can match.
func asFoldError(f *failure.Failure) error { return (*flow.FoldError)(f) }

func jobWording(j *graph.Job) *wording.Job {
	return &wording.Job{Name: j.Name, Bounded: j.Config.Bounded, DeadLetters: j.Config.DeadLetters}
}

func stepWording(s *graph.Step, policy *timing.Policy) *wording.Job {
	w := jobWording(s.Job)
	w.Upstream = s.SourceSettingsByInput()
	w.LeadsToTimers = eventtime.LeadsToTimers(s)
	w.DropsWindows = s.HasUpdatingWindows()

	if s.Kind == definition.KindJoin { // its order is not the user's choice, so no message may advise another
		w.OnlyCleansUp = s.IsInnerJoin() && !policy.InOrder() && !policy.StoresDelayed()
	} else {
		w.AnyOrder = !s.InOrder
		w.DelaysEvents = s.InOrder
	}

	if s.Source != nil {
		w.Sources = s.InputTopics()
		w.HasSourceTime = !slices.ContainsFunc(s.DirectInputs, func(in usertopic.DirectInput) bool { return in.Source.TimeOf == nil })
	}
	return w
}

// FailurePolicy returns the job's policy for a failed call. address returns the headers that say who has missed its event.
func FailurePolicy(j *graph.Job, address func(event *kgo.Record) []kgo.RecordHeader) failure.Policy {
	if !j.Config.DeadLetters {
		return failure.Policy{}
	}
	return failure.DeadLetters(j.DeadLetterTopic()).WithAddress(address)
}

// configureFailures says which failed calls become dead letters. Any other failure stops the job.
func configureFailures(s *graph.Step, spec *call.Spec) {
	spec.LateTopic = s.Job.LateTopic()
	if s.Source == nil && s.ReadsOnlyRows() { // a skipped change of a row would leave the result wrong for good
		return
	}

	// A dead letter names the step that has missed the event. A source's step only forwards, so it names its consumers.
	address := publish.AddressHeaders(s, nil, []string{s.Group})
	if s.Kind == definition.KindSource {
		address = publish.AddressHeaders(s, s.Results.Consumers, nil)
	}
	spec.Poison = FailurePolicy(s.Job, func(*kgo.Record) []kgo.RecordHeader { return address })

	// A timer that drops state must not become a dead letter, or later steps would keep a window's row for ever.
	if timersDropState := spec.Time.Expiry() > 0; !timersDropState {
		spec.TimerPoison = spec.Poison
	}
}

// configureInputs sets how a step reads the user's topics, or else its links.
func configureInputs(s *graph.Step, spec *call.Spec) {
	for _, in := range s.Inputs {
		if in.IsTable {
			spec.UntimedInputs = append(spec.UntimedInputs, in.Topic)
		}
	}

	spec.KeepsDeadlines = eventtime.KeepsDeadlines(s)
	if s.Source == nil {
		spec.LinkInputs = s.InputTopics()
		spec.LiveAge = eventtime.LiveAge(s)
		spec.MaxClockSkew = call.UncheckedSkew // the source has checked the times, so this member's clock must not hold them back
		return
	}

	if spec.Key == nil { // otherwise the operation computes its keys
		spec.Key = func(record *kgo.Record) []byte { return keyOf(s, record) }
	}
	spec.Timestamp = func(record *kgo.Record) (time.Time, any, error) { return timeOf(s, record) }
	spec.SkewFromRecord = !s.Source.ChecksWallClock()
	spec.MaxClockSkew = s.Source.MaxClockSkew
	spec.IdleTimeout = s.Source.IdleTimeout
	if s.Source.HasArrivalTime { // the records' timestamps do not matter, and may be missing
		spec.HasArrivalTime = true
		spec.SkewFromRecord = false
		spec.MaxClockSkew = call.UncheckedSkew
	}
	if s.PartitionerFunc != nil {
		spec.CheckEvent = func(record *kgo.Record, at int64, decoded any, partitions int) (any, error) {
			return checkPlacement(s, record, at, decoded, partitions)
		}
	}
}

// configureOutputs names the links, and says which outputs are the rows of tables.
func configureOutputs(s *graph.Step, spec *call.Spec) {
	spec.Links = s.Links
	spec.LinkSource = s.ReplacedSource
	for _, link := range s.Links {
		carriesRows := func(in definition.Input) bool { return in.Topic == link && in.IsTable }
		if slices.ContainsFunc(s.Receivers[link].Step.Inputs, carriesRows) {
			spec.UntimedLinks = append(spec.UntimedLinks, link)
		}
	}

	// A source's step keeps no rows, so it cannot promise that an update differs from the previous one.
	computesTable := s.Kind != definition.KindSource && len(s.TableOutputs)+len(s.TableLinks) > 0
	if computesTable {
		spec.IsRowUpdate = func(output *kgo.Record) bool { return isRowUpdate(s, output) }
		spec.Resend = func(k *call.Key, topics []string) ([]*kgo.Record, error) { return publish.Resend(s, k, topics) }
	}
}

// PlaceholderKey is the key of records that get no state. Dead letters show it.
var PlaceholderKey = []byte(call.PlaceholderKey)

// keyOf returns the key under which the engine folds a source's record. The step of a source uses one key for
// all records, which keeps its outputs in order. A record without a key gets the placeholder instead of
// failing here: it must still advance the time, because all readers of a source have to agree on that time.
func keyOf(s *graph.Step, record *kgo.Record) []byte {
	if s.Kind == definition.KindSource || len(record.Key) == 0 {
		return PlaceholderKey
	}
	return record.Key
}

// timeOf returns the time of a source's record, and its value if that had to be decoded.
func timeOf(s *graph.Step, record *kgo.Record) (at time.Time, decoded any, err error) {
	if eventtime.IsForOtherSteps(s, record) && !s.ReadsRowsFrom(record.Topic) {
		return time.UnixMilli(0), nil, nil // the step skips the record, so it must not move the time
	}
	return s.DirectInputOf(record.Topic).Source.Timestamp(record)
}

// isRowUpdate reports whether an output updates or deletes a row. A transaction keeps only the first and the last
// such output of each row. The mark of a final row does not replace its last value.
func isRowUpdate(s *graph.Step, output *kgo.Record) bool {
	if slices.Contains(s.TableLinks, output.Topic) {
		return !format.IsWatermarkRecord(output) && !rows.IsFinal(output.Value)
	}
	return slices.Contains(s.TableOutputs, output.Topic)
}

// NoState is the codec of a step without state. It stores the same bytes as flow.Bytes does for an empty
// state. It has another type, because Emit copies each value if the state is a []byte.
var NoState = flow.NewCodec(flow.Bytes().ID(), 1,
	func(struct{}) ([]byte, error) { return nil, nil },
	func([]byte) (struct{}, error) { return struct{}{}, nil })
