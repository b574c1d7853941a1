package stream

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/jobstep"
)

// This file turns a step into a flow.

// program is a step's flow, without its state type.
type program struct {
	runner
	newDriver func(deadLettered func(*flow.FoldError)) (stepDriver, error)
}

// runner is a *flow.Flow.
type runner interface {
	Run(context.Context, *persistence.Module) error
	Handle(context.Context, *persistence.Partition) error
	Stats() flow.Stats
}

// newProgram completes a step's spec with the settings of the job and the step's place in it.
func newProgram[S any](s *step, layout Step, spec flow.Spec[S]) (program, error) {
	config := s.job.config
	spec.Clock = flow.WatermarkClock
	spec.Links = s.Links
	spec.LateTopic = s.job.lateTopic()
	spec.InOrder = layout.InOrder
	if spec.InOrder && spec.TieOrder == nil {
		spec.TieOrder = s.inputTopics()
	}
	spec.Bounded = config.Bounded
	spec.Persist = config.Persist
	spec.Grace = s.grace()
	if config.DeadLetters {
		spec.Poison = flow.DeadLetters(s.job.deadLetterTopic())
		spec.TimerPoison = spec.Poison
	}
	if s.source != nil {
		spec.Key = s.keyOf
		spec.Timestamp = s.timeOf
		spec.SkewFromRecord = !s.source.checksWallClock()
		spec.MaxClockSkew = s.source.maxClockSkew
		spec.IdleTimeout = s.source.idleTimeout
	} else {
		spec.LinkInputs = s.inputTopics()
		spec.MaxClockSkew = 250 * 365 * 24 * time.Hour // the source has checked the times, so this member's clock must not hold them back
	}
	if len(s.Links) == 0 {
		spec.LinkDelay = 0
	}
	jobstep.Attach(&spec, s.rules(layout))
	f, err := flow.New(spec)
	return program{f, func(deadLettered func(*flow.FoldError)) (stepDriver, error) { return newDriver(s, spec, deadLettered) }}, err
}

func (s *step) rules(layout Step) *jobstep.Rules {
	rules := &jobstep.Rules{Job: s.job.name, Step: s.Name, TimerOffset: layout.timerOffset().Milliseconds()}
	if s.source != nil {
		rules.Source = s.source.topic
		rules.HasSourceTime = !slices.ContainsFunc(s.direct, func(in direct) bool { return in.source.timeOf == nil })
	}
	if s.partitioner != nil {
		rules.CoPartitioned = s.inputTopics()
		rules.CheckPlacement = s.checkPlacement
	}
	rules.SortedTables = s.sortedTables
	rules.IsJoin = s.Kind == kindJoin
	rules.AnyOrder = !s.InOrder && !rules.IsJoin
	address := s.address(nil, []string{s.Group})
	if s.Kind == kindSource {
		rules.HasOneKey = true // see keyOf
		address = s.address(s.results.consumers, nil)
		rules.TimerOffset = s.grace().Milliseconds()
	}
	rules.Address = func(*kgo.Record) []kgo.RecordHeader { return address }
	rules.Admits = func(record *kgo.Record, own, place int64) bool {
		in := s.intakes[record.Topic]
		return !s.isForOthers(record) && in.admits(in.arrivalOf(record, own, place))
	}
	return rules
}

// placeholderKey is the key of records that get no state. Dead letters show it.
var placeholderKey = []byte(jobstep.PlaceholderKey)

// keyOf returns the key of a source's record. One key for all records keeps the outputs of a source's step in their order.
// All readers of a source must agree on its time, so a record without a key must move it too.
func (s *step) keyOf(record *kgo.Record) []byte {
	if s.Kind == kindSource || len(record.Key) == 0 {
		return placeholderKey
	}
	return record.Key
}

// timeOf returns the time of a source's record.
func (s *step) timeOf(record *kgo.Record) (time.Time, error) {
	if s.isForOthers(record) {
		return time.UnixMilli(0), nil
	}
	return s.directOf(record.Topic).source.timestamp(record)
}

// stepKey is a *flow.Key.
type stepKey interface {
	Emit(...*kgo.Record)
	Skip()
	Unchanged()
}

// recordFold processes a record that is not late. It may return errLate.
type recordFold func(ctx context.Context, k stepKey, record *kgo.Record, a arrival, times jobstep.Times) error

// foldRecords makes spec pass the records of all inputs to fold, apart from those that are late or meant for other steps.
func foldRecords[S any](s *step, spec *flow.Spec[S], fold recordFold) {
	spec.Folds = nil
	spec.Fold = func(ctx context.Context, k *flow.Key[S], record *kgo.Record) error {
		return s.foldRecord(ctx, k, record, fold)
	}
}

func (s *step) foldRecord(ctx context.Context, k stepKey, record *kgo.Record, fold recordFold) error {
	if s.isForOthers(record) {
		k.Skip()
		return nil
	}
	times := jobstep.TimesOf(k)
	a := s.intakes[record.Topic].arrivalOf(record, times.Own, times.Place)
	if !times.Late {
		if a.leniency == redriven || a.shift != 0 && s.source == nil {
			record = new(*record)
			record.Headers = userHeaders(record.Headers)
		}
		if err := fold(ctx, k, record, a, times); !errors.Is(err, errLate) {
			return err
		}
	}
	k.Unchanged()
	k.Emit(jobstep.Bundle(s.lateEvent(times, nil)))
	return nil
}

// readEvents returns a recordFold that passes the events which no filter drops to fold. Their time is their place, unless
// the step has no order and no timers.
func (s *step) readEvents(readers map[string]reader, fold func(context.Context, stepKey, *kgo.Record, event, arrival) error) recordFold {
	splits := s.newSplitDetector()
	return func(ctx context.Context, k stepKey, record *kgo.Record, a arrival, times jobstep.Times) error {
		e, keep, err := readers[record.Topic](record, utc(times.Own))
		if err != nil || !keep {
			k.Skip()
			return err
		}
		if len(record.Key) == 0 {
			return flow.ErrNoKey
		}
		if splits != nil && a.leniency != redriven {
			splits.observe(ctx, record)
		}
		e.Time = utc(a.own)
		if s.InOrder || s.hasTimer {
			e.Time = utc(a.place)
		}
		return fold(ctx, k, record, e, a)
	}
}

func utc(millis int64) time.Time { return time.UnixMilli(millis).UTC() }
