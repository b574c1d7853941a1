package stream

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/timing"
	"github.com/kafkafence/persistence/internal/engine/wording"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/splitkeys"
)

// This file turns a step into a spec for the engine.

// program is what an operation contributes to its step.
type program struct {
	spec call.Spec // has the codec, the collections, the timer and the operation's own settings
	time timeNeeds
	fold recordFold
}

// windowProgram begins the program of a window operation.
func windowProgram(op windowing.Operation) program {
	return program{
		spec: call.Spec{Codec: op.UntypedCodec(), Collections: declareAll(op.Collections), Timer: op.Timer},
		time: timeNeeds{linkDelay: op.LinkDelay},
	}
}

// complete returns the spec of a program, with the settings of the job and the step's place in it.
func (s *step) complete(p program, layout definition.Step) (_ call.Spec, err error) {
	spec := p.spec
	spec.Time, err = s.policy(p.time, layout)
	if err != nil {
		return call.Spec{}, err
	}
	if spec.Time.InOrder() && spec.TieOrder == nil { // unless the operation has its own order for events of the same time
		spec.TieOrder = s.InputTopics()
	}

	spec.IsJob = true
	spec.HidesKey = s.Kind == definition.KindSource || s.windows != nil || definition.IsTableKind(s.Kind)
	spec.Wording = s.wording(&spec.Time)
	spec.AsError = asFoldError
	spec.Fold = s.engineFold(p.fold)
	spec.Bounded = s.job.config.Bounded
	spec.Persist = cmp.Or(call.Persist(s.job.config.Persist), spec.Persist) // the user's setting overrides the operation's

	s.configureFailures(&spec)
	s.configureInputs(&spec)
	s.configureOutputs(&spec)
	return spec, nil
}

func asFoldError(f *failure.Failure) error { return (*flow.FoldError)(f) }

// engineFold adds the checks of keys and of lateness to an operation's fold.
func (s *step) engineFold(fold recordFold) func(context.Context, *call.Key, *kgo.Record) error {
	var schemaIDs *splitkeys.SchemaIDs
	readsTableTopic := s.source != nil && s.ReadsOnlyRows() // its keys are not decoded yet
	if s.Key == "string" && !readsTableTopic {              // only a string can hold a record's key with its frame
		schemaIDs = splitkeys.NewSchemaIDs(s.InputTopics())
	}
	fold = s.watchSplitKeys(fold)
	if readsTableTopic {
		fold = s.watchCapturedKeys(fold)
	}
	if s.EmitsRows && s.hasRowsStream() {
		fold = emitEachUpdate(fold)
	}

	return func(ctx context.Context, k *call.Key, record *kgo.Record) error {
		if schemaIDs != nil {
			schemaIDs.Observe(ctx, record)
		}
		return s.foldRecord(ctx, k, record, fold)
	}
}

// emitEachUpdate keeps the events of a call from sharing an update of their row, because a consumer of Table.Rows gets every change.
func emitEachUpdate(fold recordFold) recordFold {
	return func(ctx context.Context, k *call.Key, record *kgo.Record, a arrival) error {
		if err := fold(ctx, k, record, a); err != nil {
			return err
		}
		return k.FinishDeferred()
	}
}

// wording returns the facts that all messages about a job need.
func (j *jobGraph) wording() *wording.Job {
	return &wording.Job{Name: j.name, Bounded: j.config.Bounded, DeadLetters: j.config.DeadLetters}
}

// wording returns the facts that messages about the step need.
func (s *step) wording(policy *timing.Policy) *wording.Job {
	w := s.job.wording()
	w.Origins = s.originsByInput()
	w.LeadsToTimers = s.leadsToTimers()
	w.DropsWindows = s.hasUpdatingWindows()

	if s.Kind == definition.KindJoin { // its order is not the user's choice, so no message may advise another
		w.OnlyCleansUp = s.isInnerJoin() && !policy.InOrder() && !policy.HoldsAdmitted()
	} else {
		w.AnyOrder = !s.InOrder
		w.DelaysEvents = s.InOrder
	}

	if s.source != nil {
		w.Sources = s.InputTopics()
		w.HasSourceTime = !slices.ContainsFunc(s.direct, func(in direct) bool { return in.source.timeOf == nil })
	}
	return w
}

// poison returns the job's policy for a failed call. address returns the headers that say who has missed its event.
func (j *jobGraph) poison(address func(event *kgo.Record) []kgo.RecordHeader) failure.Policy {
	if !j.config.DeadLetters {
		return failure.Policy{}
	}
	return failure.DeadLetters(j.deadLetterTopic()).WithAddress(address)
}

// configureFailures says which failed calls become dead letters. Any other failure stops the job.
func (s *step) configureFailures(spec *call.Spec) {
	spec.LateTopic = s.job.lateTopic()
	if s.source == nil && s.ReadsOnlyRows() { // a skipped change of a row would leave the result wrong for good
		return
	}

	// A source's step is nobody's reader, so it is its consumers that miss an event.
	address := s.address(nil, []string{s.Group})
	if s.Kind == definition.KindSource {
		address = s.address(s.results.consumers, nil)
	}
	spec.Poison = s.job.poison(func(*kgo.Record) []kgo.RecordHeader { return address })

	dropsState := spec.Time.Expiry() > 0 // without such a timer, later steps would keep a window's row for ever
	if !dropsState {
		spec.TimerPoison = spec.Poison
	}
}

// configureInputs sets how a step reads the user's topics, or else its links.
func (s *step) configureInputs(spec *call.Spec) {
	for _, in := range s.Inputs {
		if in.IsTable {
			spec.UntimedInputs = append(spec.UntimedInputs, in.Topic)
		}
	}

	spec.KeepsDeadlines = s.keepsDeadlines()
	if s.source == nil {
		spec.LinkInputs = s.InputTopics()
		spec.LiveAge = s.liveAge()
		spec.MaxClockSkew = call.UncheckedSkew // the source has checked the times, so this member's clock must not hold them back
		return
	}

	if spec.Key == nil { // otherwise the operation computes its keys
		spec.Key = func(record *kgo.Record) []byte { return s.keyOf(record) }
	}
	spec.Timestamp = func(record *kgo.Record) (time.Time, any, error) { return s.timeOf(record) }
	spec.SkewFromRecord = !s.source.checksWallClock()
	spec.MaxClockSkew = s.source.maxClockSkew
	spec.IdleTimeout = s.source.idleTimeout
	if s.source.hasArrivalTime { // the records' timestamps do not matter, and may be missing
		spec.HasArrivalTime = true
		spec.SkewFromRecord = false
		spec.MaxClockSkew = call.UncheckedSkew
	}
	if s.partitioner != nil {
		spec.CheckEvent = func(record *kgo.Record, at int64, decoded any, partitions int) (any, error) {
			return s.checkPlacement(record, at, decoded, partitions)
		}
	}
}

// configureOutputs names the links, and says which outputs are the rows of tables.
func (s *step) configureOutputs(spec *call.Spec) {
	spec.Links = s.Links
	spec.LinkSource = s.replacedSource
	for _, link := range s.Links {
		carriesRows := func(in definition.Input) bool { return in.Topic == link && in.IsTable }
		if slices.ContainsFunc(s.receivers[link].step.Inputs, carriesRows) {
			spec.UntimedLinks = append(spec.UntimedLinks, link)
		}
	}

	// A source's step keeps no rows, so it cannot promise that an update differs from the previous one.
	computesTable := s.Kind != definition.KindSource && len(s.TableOutputs)+len(s.tableLinks) > 0
	if computesTable {
		spec.IsRowUpdate = func(output *kgo.Record) bool { return s.isRowUpdate(output) }
		spec.Resend = func(k *call.Key, topics []string) ([]*kgo.Record, error) { return s.resend(k, topics) }
	}
}

// placeholderKey is the key of records that get no state. Dead letters show it.
var placeholderKey = []byte(call.PlaceholderKey)

// keyOf returns the key of a source's record. One key for all records keeps the outputs of a source's step in their order.
// All readers of a source must agree on its time, so a record without a key must move it too.
func (s *step) keyOf(record *kgo.Record) []byte {
	if s.Kind == definition.KindSource || len(record.Key) == 0 {
		return placeholderKey
	}
	return record.Key
}

// timeOf returns the time of a source's record, and its value if that had to be decoded.
func (s *step) timeOf(record *kgo.Record) (at time.Time, decoded any, err error) {
	if s.isForOthers(record) && !s.ReadsRowsFrom(record.Topic) {
		return time.UnixMilli(0), nil, nil // the step skips the record, so it must not move the time
	}
	return s.directOf(record.Topic).source.timestamp(record)
}

// recordFold processes a record that is not late. It may return errLate or windowing.ErrPartlyClosed.
type recordFold func(ctx context.Context, k *call.Key, record *kgo.Record, a arrival) error

// foldRecord passes a record to fold, unless it is late or meant for other steps.
func (s *step) foldRecord(ctx context.Context, k *call.Key, record *kgo.Record, fold recordFold) error {
	skips, err := s.skipsCopy(ctx, record)
	if err != nil {
		return err
	}
	isAbandoned := s.source == nil && s.intakes[record.Topic] == nil // it was waiting in the state when a deploy removed its input
	if skips || isAbandoned {
		k.DeclineStage() // a skipped record is no success for persistence.DeadLetterLimit
		k.Skip()
		return nil
	}

	if s.isForOthers(record) { // for a table, the copy is an ordinary row
		record = new(*record)
		record.Headers = userHeaders(record.Headers)
	}

	times := k.Times()
	shift := s.shiftOf(record) // release 0.5 has moved the times of some events in links
	a := arrival{own: times.Own - shift, place: times.Place, linkPlace: times.LinkPlace, redriven: redriveHeader(record) != nil}
	if s.origins.haveArrivalTime {
		a.timeRange = call.ArrivalRangeOf(record)
	}
	if s.takesSequences() {
		a.sequence = string(format.LastHeader(record.Headers, format.StreamSequence))
	}

	// A stored event may have been admitted by other rules: those of release 0.5, or those before its source got a Grace.
	if !times.Late && !s.windowHasClosed(a) {
		if a.redriven || shift != 0 || a.timeRange.Exists() || s.takesSequences() { // it has headers of the job, which the user's functions must not see
			record = new(*record)
			record.Headers = userHeaders(record.Headers)
		}

		k.NextStage() // each stage counts toward persistence.DeadLetterLimit by itself
		err := fold(ctx, k, record, a)
		if errors.Is(err, windowing.ErrPartlyClosed) {
			k.Deliver(s.partlyLateEvent(a))
			return nil
		}
		if !errors.Is(err, errLate) {
			return err
		}
		k.DeclineStage()
	}

	// The event is late.
	k.Unchanged()
	k.Deliver(s.lateEvent(a, nil))
	return nil
}

// eventFold processes an event that no filter has dropped.
type eventFold func(context.Context, *call.Key, *kgo.Record, event, arrival) error

// readEvents returns a recordFold that passes the events which no filter drops to fold.
func (s *step) readEvents(readers map[string]reader, fold eventFold) recordFold {
	var splits *splitkeys.Detector
	if s.source != nil && s.partitioner == nil { // a link or CoPartitioned ensures that each key has one partition
		splits = splitkeys.New(splitkeys.ByRecordKey)
	}

	reportsDisorder := s.Kind == definition.KindFold && s.InOrder && s.expectsDelays()
	var disorder sync.Once

	return func(ctx context.Context, k *call.Key, record *kgo.Record, a arrival) error {
		e, keep, err := readers[record.Topic](input{Record: record, at: utc(a.own), decoded: k.TakeDecoded(), call: k})
		if err != nil || !keep {
			k.Skip()
			return err
		}

		k.NextStage() // so that the events which filters drop cannot hide that fold fails for all others

		if len(record.Key) == 0 { // keyOf has let it in under the placeholder, because a filter might have dropped it
			return flow.ErrNoKey
		}
		if splits != nil && !a.redriven {
			splits.Observe(ctx, record)
		}
		if reportsDisorder && a.isBehind() && !a.redriven {
			disorder.Do(func() { s.logDisorder(ctx, record, a) })
		}
		return fold(ctx, k, record, e, a)
	}
}

func utc(millis int64) time.Time { return time.UnixMilli(millis).UTC() }
