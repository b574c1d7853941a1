package eventops

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/records/usertopic"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
	"github.com/kafkafence/persistence/stream/internal/steps/streams"
)

// asOfStep joins events with the current row of their key, and decides whether a delayed event or row is late.
type asOfStep struct {
	joinSides
	isDeletion func(any) bool

	timeOrderedInputs []string // the inputs whose rows replace each other by their event times
	timedSourceInputs []string // those of them that come straight from a source with Grace or Time

	warnOfExpiryOnce sync.Once // see warnOfExpiredDeletion

	mu              sync.Mutex
	lastWarning     time.Time
	advisedIncrease time.Duration // of Source.Wait or Source.Grace, in the last warning
}

// AsOf adds a step that pairs each event with the row that its key had at the event's time.
func AsOf(name string, events, table streams.Keyed, types untyped.JoinTypes, deleted func(any) bool) streams.Stream {
	j := events.Usage.Consume("AsOf")
	j.ConsumeAlso(table.Usage, "AsOf")
	s := graph.NewKeyedStep(j, name, definition.KindAsOf, types.Key)
	stream := streams.Results(s, j.NewUsage("AsOf"), coding.Composite(types.Result, events.Codec, table.Codec))

	a := &asOfStep{joinSides: joinSides{events.Link(s, graph.LeftSide, true), table.Link(s, graph.RightSide, true), s, types.Pair}, isDeletion: deleted}

	// Find the inputs that carry the table, and on which the row with the later event time wins.
	for i, in := range s.Inputs {
		sender := s.Senders[i]
		// Rows from a fold replace each other in the order of their emission, because the result of a delayed
		// event has an old time but the fold's newest state.
		if !s.InputsByTopic[in.Topic].IsAsOfTable || sender.FollowsFold {
			continue
		}
		a.timeOrderedInputs = append(a.timeOrderedInputs, in.Topic)

		if sender.Kind == definition.KindSource && hasGraceOrTime(sender.Source) {
			a.timedSourceInputs = append(a.timedSourceInputs, in.Topic)
		}
	}
	program.SetBuild(s, a.newProgram)
	return stream
}

func hasGraceOrTime(source *usertopic.Source) bool { return source.Grace > 0 || source.TimeOf != nil }

// newProgram returns the step's fold, which joins each event and stores each row. If the table remembers
// deletions, the program also has a tick that removes the old deletions.
func (a *asOfStep) newProgram(definition.Step) (program.Program, error) {
	op, table, err := windowing.AsOf(graph.RightSide, 0)
	if err != nil {
		return program.Program{}, err
	}
	table.KeepsDeletions = a.isDeletion != nil && len(a.timeOrderedInputs) > 0 // so that a delayed row cannot undo a newer deletion

	p := program.ForWindows(op)

	// If an earlier owner may have dropped deletions, the engine must track since when they are kept; see call.Key.KeptFrom.
	mayLackDeletions := len(a.timedSourceInputs) == 0 // stored state is sure to have deletions only for such inputs
	p.Time.KeepsClosedState = table.KeepsDeletions && mayLackDeletions

	inputs := a.step.InputTopics()
	eventInputs, rowInputs := inputs[:len(a.left)], inputs[len(a.left):]
	p.TieOrder = slices.Concat(rowInputs, eventInputs) // an event sees the row that has the same time

	// The engine makes a delayed row of these inputs late before it stores it, if its key has a newer one.
	p.NewestWins = call.Versions{Inputs: a.timedSourceInputs, Collection: windowing.RowCollection}

	if table.KeepsDeletions {
		p.Tick = (&deletionSweep{table: table}).tick
		p.TickEvery = sweepInterval
	}

	p.Fold = func(ctx context.Context, k *call.Key, record *kgo.Record, arrived eventtime.Arrival) error {
		if mayHaveExpiredDeletion(table, k, arrived) {
			a.warnOfExpiredDeletion(ctx, k, arrived)
		}
		if isEvent := a.left[record.Topic] != nil; isEvent {
			return a.foldEvent(table, k, record, arrived)
		}
		return a.foldRow(ctx, table, k, record, arrived)
	}
	return p, nil
}

// foldEvent pairs an event with its key's row. Only the newest row is stored, so a delayed event is late if
// the row may have changed since the event's time.
func (a *asOfStep) foldEvent(table *windowing.Table, k *call.Key, record *kgo.Record, arrived eventtime.Arrival) error {
	if arrived.IsDelayed() && a.mayHaveChangedAfter(table, k, arrived.EventTime) {
		return eventtime.ErrLate
	}

	record.Timestamp = untyped.UTC(arrived.EventTime)
	return table.Join(k, arrived.OrderTime, func(row *kgo.Record) error {
		pair, err := a.pairOf(record, row)
		if err != nil {
			return cmp.Or(a.checkReadable(k, record), err) // pairOf takes both for stored records, but the event is not
		}
		return publish.Result(a.step, k, pair, arrived, pair.Time)
	})
}

// foldRow stores a row or its deletion, unless the key has had a newer one.
func (a *asOfStep) foldRow(ctx context.Context, table *windowing.Table, k *call.Key, record *kgo.Record, arrived eventtime.Arrival) error {
	// A delayed row that keeps its event time can lose to the stored row. Any other row applies from its ordering
	// time, which is the step's present, and so always replaces the stored row.
	isReplay := arrived.Redriven
	keepsEventTime := arrived.IsDelayed() && (isReplay || slices.Contains(a.timeOrderedInputs, record.Topic))
	at := arrived.OrderTime
	if keepsEventTime {
		at = arrived.EventTime
	}

	row, _, err := a.right[record.Topic](untyped.Input{Record: record, EventTime: untyped.UTC(at), Call: k}) // a row that cannot be decoded must not fail the events
	if err != nil {
		return err
	}
	isDeletion := a.isDeletion != nil && a.isDeletion(row.Value)

	switch {
	case isReplay && a.mayHaveChangedAfter(table, k, at-1): // a stored row of the same time may be the newer one
		return eventtime.ErrLate
	case isReplay && a.hasArrivalTime(record.Topic) && table.LastChange(k) >= 0: // the time of a second arrival does not show which row is newer
		return eventtime.ErrLate
	case isReplay && mayHaveExpiredDeletion(table, k, arrived): // that deletion may be why the row was late
		return eventtime.ErrLate
	case keepsEventTime && table.LastChange(k) > at:
		return eventtime.ErrLate
	case isDeletion:
		table.Delete(k, at)
	default:
		table.Put(k, record, at)
	}

	if arrived.IsDelayed() {
		a.warnOfDelay(ctx, record.Topic, arrived)
	}
	return nil
}

// hasArrivalTime reports whether an input has events from a source with ArrivalTime.
func (a *asOfStep) hasArrivalTime(input string) bool {
	sender := a.step.Senders[slices.Index(a.step.InputTopics(), input)]
	return sender.Upstream.AnyWithArrivalTime
}

// mayHaveChangedAfter reports whether the key's row may have been replaced or deleted after a time.
func (a *asOfStep) mayHaveChangedAfter(table *windowing.Table, k *call.Key, at int64) bool {
	changed := table.LastChange(k)

	// A key without a row may have had a row that was deleted. Only from KeptFrom on have all owners of the
	// partition stored their deletions, so an earlier deletion may have left no trace.
	knowsLaterDeletions := table.KeepsDeletions && at+1 >= k.KeptFrom()
	mayBeDeleted := changed < 0 && a.isDeletion != nil && !knowsLaterDeletions
	return changed > at || mayBeDeleted
}

// warnOfDelay logs that a delayed row has missed some events. It logs every ten minutes, and whenever the
// last advice would not have covered the row. It advises twice the delay, so that an unsorted table causes
// few warnings.
func (a *asOfStep) warnOfDelay(ctx context.Context, link string, row eventtime.Arrival) {
	p := ownerctx.Handle[persistence.Partition](ctx) // nil in a test driver
	sources := a.step.SourceSettingsByInput()[link]
	increase := sources.IncreaseFor(untyped.UTC(row.OrderTime).Sub(untyped.UTC(row.EventTime)))

	a.mu.Lock()
	defer a.mu.Unlock()
	alreadyAdvised := increase <= a.advisedIncrease && time.Since(a.lastWarning) < 10*time.Minute
	if p == nil || alreadyAdvised {
		return
	}

	a.lastWarning = time.Now()
	a.advisedIncrease = max(increase, 2*increase) // the product can overflow
	p.Logger().Warn("a table's row is behind others of its partition, so events between the two logged times were joined with the previous row or with no row; "+
		"write the table in time order, or raise the table's Source.Grace if it is set, and otherwise its Source.Wait (results are delayed by the same amount); "+
		"to correct past results, also run the job under a new name, which repeats its outputs and loses the history that the sources no longer have",
		"row_time", untyped.UTC(row.EventTime), "applies_from", untyped.UTC(row.OrderTime), "raise_grace_by", a.advisedIncrease, "remedy", sources.AdviseIncrease(a.advisedIncrease))
}
