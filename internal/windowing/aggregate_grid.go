package windowing

import (
	"context"
	"errors"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/call/collection"
)

const gridCollection = "windows"

// gridWindows keeps the aggregates of a key's tumbling, hopping or calendar windows.
type gridWindows[A any] struct {
	*aggregator[A]
	grid    grid
	grace   int64
	open    *queue[int64, A] // by the IDs of the grid
	windows timeWindows[A]   // open, and perhaps the key's state
}

// openTimeWindows returns the implementation of tumbling, hopping and calendar windows, whose bounds do not
// depend on the events; see grid.
func (a *aggregator[A]) openTimeWindows() openWindows[A] {
	g := &gridWindows[A]{aggregator: a, grid: a.Windows.grid(), grace: a.Windows.grace.Milliseconds()}
	g.open = &queue[int64, A]{Map: flow.NewMap[int64](gridCollection, a.Codec), due: g.due}
	if a.reportsClosing() {
		g.open.output = g.close
	}
	g.windows = a.storage(&a.Aggregation, g.open)

	return openWindows[A]{
		fold:          g.fold,
		queues:        g.windows.queues,
		collections:   []flow.Collection{g.open.Map},
		firstPosition: g.firstID,
		read:          g.read,
	}
}

// fold adds an event to each of its windows that is still open, and reports the event as late if any of its
// windows has closed.
//
// For a table, it returns ErrClosed or ErrPartlyClosed instead of reporting the event. A table's caller does
// not call Windows.RefuseEvent first, and learns of a late event from these errors.
func (g *gridWindows[A]) fold(k *call.Key, event Event) error {
	first, firstOpen, position := g.grid.assign(event.Time, event.Now)
	allAreClosed := firstOpen > position
	if allAreClosed {
		if g.isTable() {
			return ErrClosed
		}
		dropLate(k, event.Record)
		return nil
	}

	if err := g.add(k, event, firstOpen, position); err != nil {
		return err
	}
	scheduleClose(k, g.due(firstOpen)) // the event's other windows close later

	someAreClosed := firstOpen > first
	if someAreClosed {
		if g.isTable() {
			return ErrPartlyClosed
		}
		k.ReportLate(event.Record)
	}
	return nil
}

// add adds an event to each window whose ID is between firstOpen and position, inclusive. With Updates, it also
// emits the new aggregates.
func (g *gridWindows[A]) add(k *call.Key, event Event, firstOpen, position int64) (err error) {
	// A table defers its updates to the end of the call, to emit each window only once. This is unsafe for
	// overlapping windows: they can share parts of an event, so adding to one window could modify the deferred
	// value of another.
	if overlap := g.grid.step < g.grid.width; g.isTable() && !overlap {
		return g.addDeferred(k, event, firstOpen)
	}

	var value A
	for id := firstOpen; id <= position; id += g.grid.step {
		value, err = g.windows.add(k, id, event, nil)
		if errors.Is(err, errUnchanged) {
			continue // the table's row is still correct
		}
		if err != nil {
			return err
		}

		if g.Emit == Updates {
			if err := g.output(k, g.span(id), event.Time, Result[A]{Value: value}); err != nil {
				return err
			}
		}
	}

	if g.onAdded != nil {
		g.onAdded(k, event, position, firstOpen, value)
	}
	return nil
}

// close emits the final result of a window that closes. For a table, it reports the window as dropped instead.
func (g *gridWindows[A]) close(k *call.Key, id int64, value A) error {
	w := g.span(id)
	if g.isTable() {
		return g.drop(k, w, value)
	}

	// A result normally has the time of the window's last millisecond. If the timer was set under different
	// time zone rules, it can fire later than end+grace. Links have then already announced the later time
	// downstream, so the result must use that time too.
	end := max(w.end, stateOf(k).due-g.grace)
	return g.output(k, w, end-1, Result[A]{Value: value})
}

// span returns the bounds and the range of positions of the window with the given ID.
func (g *gridWindows[A]) span(id int64) span {
	start, end := g.grid.bounds(id)
	return span{start: start, end: end, from: id, to: id + g.grid.width}
}

// due returns the watermark at which a window closes.
func (g *gridWindows[A]) due(id int64) int64 {
	_, end := g.grid.bounds(id)
	return end + g.grace
}

// firstID returns the ID of the key's oldest window in the collection, which is also the window's lowest
// position. It returns 0 if the collection is empty.
func (g *gridWindows[A]) firstID(k *call.Key) int64 {
	id, _ := g.open.firstKey(k)
	return id
}

// read returns the committed open windows of a key, for Open. s is the key's State, which the caller has just
// read.
func (g *gridWindows[A]) read(ctx context.Context, source flow.Source, key string, s State) ([]Result[A], error) {
	entries, err := g.windows.read(ctx, source, key, s)
	return openResults(g.aggregator, key, entries, g.span), err
}

// timeWindows stores the open windows of a grid by their IDs.
type timeWindows[A any] struct {
	add    addFunc[A]
	read   func(ctx context.Context, source flow.Source, key string, s State) ([]flow.Entry[int64, A], error)
	queues []anyQueue
}

// addFunc adds an event to the window with the given ID, and returns the new aggregate. For a table, it also
// returns errUnchanged if the aggregate equals the baseline. baseline may be nil.
type addFunc[A any] func(k *call.Key, id int64, event Event, baseline *collection.Baseline) (A, error)

// windowStorage returns the timeWindows of an aggregation, given the queue that it may use.
type windowStorage[A any] func(a *Aggregation[A], open *queue[int64, A]) timeWindows[A]

// mapStorage is the windowStorage that keeps every window as an entry of the collection open, and none in the key's
// state.
func mapStorage[A any](a *Aggregation[A], open *queue[int64, A]) timeWindows[A] {
	g := a.Windows.grid()
	overlap := g.step < g.width
	shared := overlap && !a.ImmutableEvents // each window can keep a part of the same event

	return timeWindows[A]{
		add: func(k *call.Key, id int64, event Event, baseline *collection.Baseline) (_ A, err error) {
			windows := collection.Of(k, open.Map)
			subkey := collection.IntSubkey(id)
			update := collection.BeginUpdate[A](windows, a.Codec, subkey)
			if err := addTo(a, &update, k, event); err != nil {
				return update.Value, err
			}

			changed := store(a, &update, subkey, shared, baseline)
			if !changed {
				return update.Value, errUnchanged
			}
			return update.Value, nil
		},
		read: func(ctx context.Context, source flow.Source, key string, _ State) ([]flow.Entry[int64, A], error) {
			return readAll(ctx, open.Map, source, key)
		},
		queues: []anyQueue{open},
	}
}
