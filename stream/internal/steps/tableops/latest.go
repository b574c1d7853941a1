package tableops

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/graph/stepopts"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
	"github.com/kafkafence/persistence/stream/internal/steps/streams"
)

var latestState = newStateCodec("table-latest", rows.Latest.Encode, rows.ParseLatest)

// Latest adds a step whose table has the newest event of each key.
func Latest(name string, in streams.Keyed, keys *untyped.KeyType, valueType reflect.Type, isDeleted func(any) bool) Table {
	s := graph.NewKeyedStep(in.Usage.Consume("Latest"), name, definition.KindLatest, keys.GoType)
	readers := in.Connect(s, true)
	result := ResultTable(s, "Latest", keys, valueType, in.Codec)
	result.keyCodec = in.KeyCodec
	result.declareStoredRows(func(state codecs.Pointer) string { return state.(*rows.Latest).Value })
	stepopts.SetRowState(s, result.values.Codec, "see Stream.WithCodec")

	program.SetBuild(s, func(definition.Step) (program.Program, error) {
		l := &latestStep{result: result, isDeleted: isDeleted, keepsDeletions: isDeleted != nil && !s.ReadsOnlyRows()}
		p := program.Program{Codec: latestState, Fold: l.warnOfResurrectedRows(program.ReadEvents(s, readers, l.fold))}
		if l.keepsDeletions {
			p.Time.StateRetention = eventtime.DeletionRetention
		}
		return p, nil
	})
	return result
}

type latestStep struct {
	result         Table
	isDeleted      func(any) bool // may be nil
	keepsDeletions bool           // an older event can follow a deletion; Key.Now is then the time up to which those are forgotten
}

// fold lets an event replace or delete its key's row, unless the key has had a newer one.
func (l *latestStep) fold(_ context.Context, k *call.Key, record *kgo.Record, e untyped.Event, a eventtime.Arrival) error {
	stored := k.State.(*rows.Latest)
	version, replaces := stored.Next(a.EventTime, a.Sequence, k.PastUntil().UnixMilli())

	// A replayed event has lost its position among the events of the same time, and among the results of a
	// fold. It may therefore replace the row only if it is certainly newer.
	isKnownNewest := a.EventTime > stored.Time && a.Sequence == "" && !l.mayHaveExpiredDeletion(k, a)
	if l.result.step.Upstream.AnyWithArrivalTime && k.Exists() { // the time of a replay is that of its second arrival
		isKnownNewest = false
	}

	isFromFuture := version.ReadAt != 0
	if isFromFuture && k.Exists() { // a wrong clock does not show which event is newer
		isKnownNewest = false
	}

	switch {
	case a.Redriven && !isKnownNewest:
		return eventtime.ErrLate
	case !replaces && !l.isRow(record): // a change from Table.Rows has no time to compare, so it always replaces the row
		k.Unchanged()

		// A missing number decodes as the time 0, so the event may well be the newest. It is not ErrLate, because
		// it must remain a success for persistence.DeadLetterLimit.
		if a.EventTime == 0 {
			k.Deliver(publish.LateEvent(l.result.step, a, nil))
		}
		return nil
	}

	present := l.isDeleted == nil || !l.isDeleted(e.Value)
	value, err := l.result.emitIfChanged(k, stored.Value, e.Value, present)
	if err == nil {
		l.store(k, rows.Latest{Version: version, Value: value})
	}
	return err
}

// isRow reports whether a record derives from Table.Rows, so that its time means nothing.
func (l *latestStep) isRow(record *kgo.Record) bool {
	return slices.ContainsFunc(l.result.step.Inputs, func(in definition.Input) bool { return in.IsTable && in.Topic == record.Topic })
}

// store replaces the key's state, and schedules the end of a deletion.
func (l *latestStep) store(k *call.Key, next rows.Latest) {
	stored := k.State.(*rows.Latest)
	switch {
	case next == *stored:
		k.Unchanged()
	case next.Value == "" && l.keepsDeletions:
		// A deletion that is itself delayed gets the whole period too, because it shows that such old events
		// are still coming.
		stepTime := k.Now().Add(eventtime.DeletionRetention).UnixMilli()
		k.ExpireAt(untyped.UTC(max(next.CredibleTime(), stepTime)))
	case next.Value == "": // no older event can follow, so the deletion need not be remembered
		k.Delete()
	case stored.Value == "" && k.Exists(): // the row is back, and must not expire with its deletion
		k.ExpireAt(time.Time{})
	}
	*stored = next
}

// mayHaveExpiredDeletion reports whether the key can have had a deletion that is newer than an event, and has expired.
func (l *latestStep) mayHaveExpiredDeletion(k *call.Key, a eventtime.Arrival) bool {
	return l.keepsDeletions && !k.Exists() && a.EventTime < k.Now().UnixMilli()
}

// warnOfResurrectedRows logs the first event that may have brought a deleted row back. If such events were late
// instead, a load that is not sorted by time would lose most of its rows.
func (l *latestStep) warnOfResurrectedRows(fold program.RecordFold) program.RecordFold {
	var once sync.Once
	return func(ctx context.Context, k *call.Key, record *kgo.Record, a eventtime.Arrival) error {
		err := fold(ctx, k, record, a)
		mayBeResurrected := l.mayHaveExpiredDeletion(k, a) && k.State.(*rows.Latest).Value != "" && !l.isRow(record)
		if !mayBeResurrected {
			return err
		}

		if p := ownerctx.Handle[persistence.Partition](ctx); p != nil { // a test driver has none
			once.Do(func() {
				p.Logger().Warn("an event that is older than the remembered deletions has added a row, which is wrong if a newer event had deleted it; "+
					"to remember deletions longer, raise Source.Wait", "key", fmt.Sprintf("%.100s", k.KeyString()), "older_by", k.Now().Sub(untyped.UTC(a.EventTime)))
			})
		}
		return err
	}
}
