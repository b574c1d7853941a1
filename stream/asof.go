package stream

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/definition"
)

// AsOf adds a step that pairs each event with the row that its key had in table at the event's time: the last with a time
// of at most the event's. Right is nil if there was none. deleted reports whether a row removes its key, and may be nil.
// Results have the event's time and headers. For name, see [Fold].
//
// An event that is delayed beyond [Source.Wait] is late if its row was replaced meanwhile, or may have been deleted. A source's
// row is late if its key has had a newer one. Any other delayed row applies to the events that are not joined yet, and the step logs that.
//
// For both comparisons, the step remembers a deletion until its time has passed that by at least a day, as [Latest] does. An earlier
// event that comes afterwards finds no row, and an earlier row brings the key back. The step logs the first record that is so old.
//
// A step's result is also late as a row if its key has a newer one, unless it derives from a [Fold]: then the last one emitted wins.
//
// An event waits until the time of both sides has passed it. So a side that can be quiet, such as a table that rarely changes, needs [Source.IdleTimeout].
// To cancel a row whose timestamp is in the future, write the correct row with the same key and time.
//
// The step searches each partition for old deletions ten minutes after a takeover, and then once in each day of event time. The partition's events
// wait meanwhile, for at most five seconds. If a local store cannot be read in that time, the deletions of its last keys stay.
// A [TestDriver] forgets none.
func AsOf[K comparable, L, R any](name string, events Keyed[K, L], table Keyed[K, R], deleted func(R) bool) Stream[Pair[L, R]] {
	var isDeleted func(any) bool
	if deleted != nil {
		isDeleted = func(row any) bool { return deleted(coding.As[R](row)) }
	}
	return Stream[Pair[L, R]]{untyped: asOf(name, events.keyed, table.keyed, joinTypesOf[K, L, R](), isDeleted)}
}

// asOfStep decides what becomes of the events and rows that are behind their partitions.
type asOfStep struct {
	joinSides
	deleted func(any) bool

	timedTables  []string // the inputs whose rows replace each other by their own times
	sortedTables []string // those of them that come straight from a source with Grace or Time

	forgetting sync.Once // see warnOfForgetting

	mu          sync.Mutex
	lastWarning time.Time
	advisedRise time.Duration // of Source.Wait or Source.Grace, in the last warning
}

// asOf is AsOf without its types.
func asOf(name string, events, table keyed, types joinTypes, deleted func(any) bool) untyped {
	j := events.usage.consume("AsOf")
	j.consumeAlso(table.usage, "AsOf")
	s := newKeyedStep(j, name, definition.KindAsOf, types.key)
	s.InOrder = true
	stream := results(s, j.newUsage("AsOf"), coding.Composite(types.result, events.codec, table.codec))

	a := &asOfStep{joinSides: joinSides{events.link(s, leftSide, true), table.link(s, rightSide, true), s, types.pair}, deleted: deleted}
	for i, in := range s.Inputs {
		sender := s.senders[i]
		// Rows from a fold replace each other in the order of their emission, because the result of a delayed event has an old
		// time but the fold's newest state.
		if !s.intakes[in.Topic].isTable || sender.followsFold {
			continue
		}
		a.timedTables = append(a.timedTables, in.Topic)

		if sender.Kind != definition.KindSource {
			continue
		}
		if source := sender.source; source.grace > 0 || source.timeOf != nil {
			a.sortedTables = append(a.sortedTables, in.Topic)
		}
	}
	s.build = a.build
	return stream
}

func (a *asOfStep) build(layout definition.Step, _ definition.Format) (call.Spec, error) {
	op, table, err := windowing.AsOf(rightSide, 0)
	if err != nil {
		return call.Spec{}, err
	}
	table.KeepsDeletions = a.deleted != nil && len(a.timedTables) > 0 // so that a delayed row cannot undo a newer deletion

	p := windowProgram(op)
	p.time.keepsClosed = table.KeepsDeletions && len(a.sortedTables) == 0 // release 0.5 keeps only the deletions of sortedTables
	inputs := a.step.InputTopics()
	p.spec.TieOrder = slices.Concat(inputs[len(a.left):], inputs[:len(a.left)]) // rows come before events

	// The engine makes a delayed row of these inputs late before it stores it, if its key has a newer one.
	p.spec.NewestWins = call.Versions{Inputs: a.sortedTables, Collection: windowing.RowCollection}

	if table.KeepsDeletions {
		p.spec.Tick = (&deletionSweep{table: table}).tick
		p.spec.TickEvery = sweepInterval
	}

	p.fold = func(ctx context.Context, k *call.Key, record *kgo.Record, arrived arrival) error {
		if mayHaveForgotten(table, k, arrived) {
			a.warnOfForgetting(ctx, k, arrived)
		}
		if a.left[record.Topic] != nil {
			return a.foldEvent(table, k, record, arrived)
		}
		return a.foldRow(ctx, table, k, record, arrived)
	}
	return a.step.complete(p, layout)
}

// foldEvent pairs an event with its key's row. Only the newest row is stored, so a delayed event is late if that may not be its own.
func (a *asOfStep) foldEvent(table *windowing.Table, k *call.Key, record *kgo.Record, arrived arrival) error {
	if arrived.isBehind() && a.mayHaveChangedAfter(table, k, arrived.own) {
		return errLate
	}

	record.Timestamp = utc(arrived.own)
	return table.Join(k, arrived.place, func(row *kgo.Record) error {
		pair, err := a.pairOf(record, row)
		if err != nil {
			return cmp.Or(a.checkReadable(k, record), err) // pairOf takes both for stored records, but the event is not
		}
		return a.step.publish(k, pair, arrived, pair.Time)
	})
}

// foldRow stores a row or its deletion, unless the key has had a newer one.
func (a *asOfStep) foldRow(ctx context.Context, table *windowing.Table, k *call.Key, record *kgo.Record, arrived arrival) error {
	// A delayed row that keeps its own time can lose to the stored one. At its place, which is the step's present, it replaces that.
	isReplay := arrived.redriven
	keepsOwnTime := arrived.isBehind() && (isReplay || slices.Contains(a.timedTables, record.Topic))
	at := arrived.place
	if keepsOwnTime {
		at = arrived.own
	}

	row, _, err := a.right[record.Topic](input{Record: record, at: utc(at), call: k}) // a row that cannot be decoded must not fail the events
	if err != nil {
		return err
	}
	isDeletion := a.deleted != nil && a.deleted(row.Value)

	switch {
	case isReplay && a.mayHaveChangedAfter(table, k, at-1): // a stored row of the same time may be the newer one
		return errLate
	case isReplay && mayHaveForgotten(table, k, arrived): // that deletion may be why the row was late
		return errLate
	case keepsOwnTime && table.LastChange(k) > at:
		return errLate
	case isDeletion:
		table.Delete(k, at)
	default:
		table.Put(k, record, at)
	}

	if arrived.isBehind() {
		a.warnOfDelay(ctx, record.Topic, arrived)
	}
	return nil
}

// mayHaveChangedAfter reports whether the key's row may have been replaced or deleted after a time.
func (a *asOfStep) mayHaveChangedAfter(table *windowing.Table, k *call.Key, at int64) bool {
	changed := table.LastChange(k)

	// A key without a row may have had one. Its deletion is sure to be stored only from KeptFrom on, since when all owners have kept those.
	knowsLaterDeletions := table.KeepsDeletions && at+1 >= k.KeptFrom()
	mayBeDeleted := changed < 0 && a.deleted != nil && !knowsLaterDeletions
	return changed > at || mayBeDeleted
}

// warnOfDelay logs that some events have not met a row: every ten minutes, and whenever the last advice does not cover the
// row. It advises twice the delay, so that an unsorted table causes few warnings.
func (a *asOfStep) warnOfDelay(ctx context.Context, link string, row arrival) {
	p := ownerctx.Handle[persistence.Partition](ctx) // nil in a test driver
	sources := a.step.originsByInput()[link]
	rise := sources.RiseFor(utc(row.place).Sub(utc(row.own)))

	a.mu.Lock()
	defer a.mu.Unlock()
	alreadyAdvised := rise <= a.advisedRise && time.Since(a.lastWarning) < 10*time.Minute
	if p == nil || alreadyAdvised {
		return
	}

	a.lastWarning = time.Now()
	a.advisedRise = max(rise, 2*rise) // the product can overflow
	p.Logger().Warn("a table's row is behind others of its partition, so the events between these two times get the previous row or none; "+
		"write the table in time order, or raise the table's Source.Grace if it has one, and otherwise its Source.Wait, which delays results by as much; "+
		"to correct past results, also run the job under a new name",
		"row_time", utc(row.own), "applies_from", utc(row.place), "raise_grace_by", a.advisedRise, "remedy", sources.AdviseRise(a.advisedRise))
}
