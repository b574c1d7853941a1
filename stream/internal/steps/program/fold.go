package program

import (
	"context"
	"errors"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/arrival"
	"github.com/kafkafence/persistence/internal/engine/eventtime/wording"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/member/redriven"
	"github.com/kafkafence/persistence/stream/internal/records/splitkeys"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
)

// RecordFold processes a record that is not late. It may return eventtime.ErrLate or windowing.ErrPartlyClosed.
type RecordFold func(ctx context.Context, k *call.Key, record *kgo.Record, a eventtime.Arrival) error

// engineFold returns the function that the engine calls for each record. It wraps the operation's fold in the
// checks of keys and of lateness. The wrappers are chosen once, here, so a step pays only for those that it
// needs.
func engineFold(s *graph.Step, fold RecordFold) func(context.Context, *call.Key, *kgo.Record) error {
	var schemaIDs *splitkeys.SchemaIDs
	readsTableTopic := s.Source != nil && s.ReadsOnlyRows() // its keys are not decoded yet
	if s.Key == "string" && !readsTableTopic {              // only a string can hold a record's key with its frame
		schemaIDs = splitkeys.NewSchemaIDs(s.InputTopics())
	}
	fold = watchSplitKeys(s, fold)
	if readsTableTopic {
		fold = watchInfiniteKeys(s, fold)
	}
	if s.EmitsRows && s.HasRowsStream() {
		fold = emitEachUpdate(fold)
	}

	return func(ctx context.Context, k *call.Key, record *kgo.Record) error {
		if schemaIDs != nil {
			schemaIDs.Observe(ctx, record)
		}
		return foldRecord(ctx, s, k, record, fold)
	}
}

// emitEachUpdate keeps the events of a call from sharing an update of their row, because a consumer of
// Table.Rows gets every change.
func emitEachUpdate(fold RecordFold) RecordFold {
	return func(ctx context.Context, k *call.Key, record *kgo.Record, a eventtime.Arrival) error {
		if err := fold(ctx, k, record, a); err != nil {
			return err
		}
		return k.FinishDeferred()
	}
}

// foldRecord passes a record to fold, unless it is late or meant for other steps.
func foldRecord(ctx context.Context, s *graph.Step, k *call.Key, record *kgo.Record, fold RecordFold) error {
	skips, err := skipsRedriven(ctx, s, record)
	if err != nil {
		return err
	}
	isAbandoned := s.Source == nil && s.InputsByTopic[record.Topic] == nil // it was waiting in the state when a deploy removed its input
	if skips || isAbandoned {
		k.DeclineStage() // a skipped record is no success for persistence.DeadLetterLimit
		k.Skip()
		return nil
	}

	if eventtime.IsForOtherSteps(s, record) { // for a table, the copy is an ordinary row
		record = new(*record)
		record.Headers = eventtime.UserHeaders(record.Headers)
	}

	times := k.Times()
	shift := eventtime.LegacyTimeShift(s, record)
	a := eventtime.Arrival{EventTime: times.EventTime - shift, OrderTime: times.OrderTime, LinkOrderTime: times.LinkOrderTime, Redriven: eventtime.RedriveHeader(record) != nil}
	a.CanBeReset = a.IsDelayed() && canBeReset(ctx, s, k, a.OrderTime)
	if s.Upstream.AnyWithArrivalTime {
		a.TimeRange = arrival.RangeOf(record)
	}
	if s.TakesSequences() {
		a.Sequence = string(format.LastHeader(record.Headers, format.StreamSequence))
	}

	// A stored event may have been accepted by other rules, such as those before its source got a Grace.
	if !times.Late && !eventtime.WindowHasClosed(s, a) {
		var reportedWindows []byte
		if s.Source == nil && a.IsDelayed() {
			reportedWindows = format.LastHeader(record.Headers, format.StreamMissedWindows)
		}

		hasJobHeaders := a.Redriven || shift != 0 || a.TimeRange.Exists() || s.TakesSequences() || reportedWindows != nil
		if hasJobHeaders { // the user's functions must not see them
			record = new(*record)
			record.Headers = eventtime.UserHeaders(record.Headers)
		}

		k.NextStage() // each stage counts toward persistence.DeadLetterLimit by itself
		err := fold(ctx, k, record, a)
		if errors.Is(err, windowing.ErrPartlyClosed) {
			publish.PartlyLateEvent(s, k, a, err, reportedWindows)
			return nil
		}
		if !errors.Is(err, eventtime.ErrLate) {
			return err
		}
		k.DeclineStage()
	}

	// The event is late.
	k.Unchanged()
	k.Deliver(publish.LateEvent(s, a, nil))
	return nil
}

// canBeReset reports whether a time is so far in the future that fencectl reset-time would take it back.
//
// The log cannot tell, because an event from the future followed by punctual events looks like a punctual event followed by delayed
// events. So a later run over the same log can decide differently.
func canBeReset(ctx context.Context, s *graph.Step, k *call.Key, at int64) bool {
	isTestDriver := ownerctx.Handle[persistence.Partition](ctx) == nil
	if s.Job.Config.Bounded || isTestDriver { // neither has a reset, and their results must not depend on the wall clock
		return false
	}
	return at > k.PastUntil().Add(wording.ResetTolerance).UnixMilli()
}

// skipsRedriven reports whether a record was replayed for other steps, and this step must skip it; see package redriven.
func skipsRedriven(ctx context.Context, s *graph.Step, record *kgo.Record) (bool, error) {
	switch {
	case !eventtime.IsForOtherSteps(s, record):
		return false, nil
	case s.Source == nil: // links are not compacted
		return true, nil
	case s.ReadsRowsFrom(record.Topic):
		isRow, err := redriven.IsRow(ctx, record)
		return !isRow, err
	default:
		redriven.WarnIfCompacted(ctx, record)
		return true, nil
	}
}

// EventFold processes an event that no filter has dropped.
type EventFold func(context.Context, *call.Key, *kgo.Record, untyped.Event, eventtime.Arrival) error

// ReadEvents returns a RecordFold that decodes each record with the reader of its topic, and passes the event
// to fold unless a filter drops it.
func ReadEvents(s *graph.Step, readers map[string]untyped.Reader, fold EventFold) RecordFold {
	trustsSourcePartitions := s.Source != nil && s.PartitionerFunc == nil // a link or CoPartitioned ensures that each key has one partition
	warnsOfDelay := s.Kind == definition.KindFold && s.InOrder && eventtime.ExpectsDelayed(s)
	var warnOnce sync.Once

	return func(ctx context.Context, k *call.Key, record *kgo.Record, a eventtime.Arrival) error {
		e, keep, err := readers[record.Topic](untyped.Input{Record: record, EventTime: untyped.UTC(a.EventTime), Decoded: k.TakeDecoded(), Call: k})
		if err != nil || !keep {
			k.Skip()
			return err
		}

		k.NextStage() // so that the events which filters drop cannot hide that fold fails for all others

		if len(record.Key) == 0 { // keyOf has let it in under the placeholder, because a filter might have dropped it
			return flow.ErrNoKey
		}
		if trustsSourcePartitions && !a.Redriven {
			if err := k.CheckPartition(ctx, record); err != nil {
				return err
			}
		}
		if warnsOfDelay && a.IsDelayed() && !a.Redriven {
			warnOnce.Do(func() { warnOfDelayedEvent(ctx, s, record, a) })
		}
		return fold(ctx, k, record, e, a)
	}
}

// warnOfDelayedEvent reports an event that a fold in time order takes after it has passed the event's time.
func warnOfDelayedEvent(ctx context.Context, s *graph.Step, record *kgo.Record, a eventtime.Arrival) {
	p := ownerctx.Handle[persistence.Partition](ctx)
	if p == nil { // in a test driver
		return
	}

	delay := untyped.UTC(a.OrderTime).Sub(untyped.UTC(a.EventTime))
	sources := s.SourceSettingsByInput()[record.Topic]
	p.Logger().Warn("a fold has taken a delayed event out of time order; to process delayed events in order, "+sources.AdviseIncrease(sources.IncreaseFor(delay)),
		"input", record.Topic, "offset", record.Offset, "event_time", untyped.UTC(a.EventTime), "behind", delay)
}
