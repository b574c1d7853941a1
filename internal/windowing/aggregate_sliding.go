package windowing

import (
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Think of one window that slides along a key's time: an event enters it when the window's end reaches the event, and leaves it
// when the window's start has passed the event. A key stores how many events enter and leave at each end that has not closed,
// and its running count is always the number of events in the window with the last closed end.
//
// The ends close in order, one in each call of the close timer. An event changes only ends that are still open by the time of
// its own input, which the watermark never exceeds, so the merge order cannot change a result.

// Sliding returns a window for each distinct set of a key's events that are at most difference apart; see window.Sliding.
func Sliding(difference, grace time.Duration) Windows {
	return Windows{kind: sliding, size: difference, grace: grace}
}

func (w Windows) AreSliding() bool { return w.kind == sliding }

// slidingRules has the durations of sliding windows in milliseconds. A window is identified by its end.
type slidingRules struct{ difference, grace int64 }

func (w Windows) slidingRules() slidingRules {
	return slidingRules{difference: w.size.Milliseconds(), grace: w.grace.Milliseconds()}
}

// assign returns the lowest end of a window that contains the time at, the lowest such end that is open at now, and the highest
// such end. All of those windows are closed if firstOpen exceeds last.
func (r slidingRules) assign(at, now int64) (first, firstOpen, last int64) {
	first = max(at, r.difference) // no window starts before the Unix epoch
	return first, max(first, now-r.grace), at + r.difference
}

// due returns the watermark at which a window closes. The end is inclusive, so the watermark must pass it.
func (r slidingRules) due(end int64) int64 { return end + r.grace + 1 }

// change counts the events that enter and leave the window at one end.
type change struct {
	// enteringOnTime events have the end as their time. They are counted as leaving only once they have entered, which saves each
	// event a second write.
	enteringOnTime int64
	// enteringLater events enter after their time, because they are delayed or precede the end of the first possible window,
	// or enter again; see reopenBefore.
	enteringLater int64
	leaving       int64
}

// makesWindow gives an end a result without changing its count, as if an event left and entered again. A delayed event needs it if no
// other event enters or leaves while it is in the window. enteringLater cannot make the window, because after reopenBefore that would
// repeat a result.
var makesWindow = change{enteringLater: 1, leaving: 1}

var changeCodec = flow.NewCodec("change", 1, encodeChange, decodeChange)

func encodeChange(c change) ([]byte, error) {
	data := make([]byte, 0, 8)
	for _, n := range [...]int64{c.enteringOnTime, c.enteringLater, c.leaving} {
		data = binary.AppendVarint(data, n)
	}
	return data, nil
}

func decodeChange(data []byte) (change, error) {
	f := format.NewFields(data)
	c := change{enteringOnTime: f.Int(), enteringLater: f.Int(), leaving: f.Int()}
	if f.Failed() {
		return change{}, fmt.Errorf("window: malformed change of %d bytes", len(data))
	}
	return c, nil
}

// slidingWindows counts the events in a key's sliding windows. It implements anyQueue.
type slidingWindows struct {
	*aggregator[int64]
	*queue[string, change] // by the end, as from sortable
	rules                  slidingRules
}

func (s *State) runningCount() int64              { return s.extraValue }
func (s *State) lastClosedEnd() int64             { return s.extraCount }
func (s *State) setClosedWindow(end, count int64) { s.extraCount, s.extraValue = end, count }

// openSliding returns the implementation of sliding windows. They are known only when they close, so Open cannot read them.
func openSliding(a *aggregator[int64]) openWindows[int64] {
	rules := a.Windows.slidingRules()
	due := func(key string) int64 { return rules.due(leadingNumber(key)) }
	changes := &queue[string, change]{Map: flow.NewMap[string]("changes", changeCodec), due: due}
	s := &slidingWindows{aggregator: a, queue: changes, rules: rules}

	return openWindows[int64]{
		fold:          s.fold,
		queues:        []anyQueue{s},
		collections:   []flow.Collection{changes.Map},
		firstPosition: s.firstNeeded,
	}
}

// fold makes an event count in each of its windows that is still open, and reports the event as late if any of them has closed.
// With Exact, it returns ErrClosed or MissedWindows instead of reporting the event, and the event's first open window has a result.
func (s *slidingWindows) fold(k *call.Key, event Event) error {
	first, firstOpen, last := s.rules.assign(event.Time, event.Now)
	if firstOpen > last {
		if s.Exact {
			return ErrClosed
		}
		dropLate(k, event.Record)
		return nil
	}

	s.reopenBefore(k, firstOpen)
	if firstOpen == event.Time {
		s.addChange(k, firstOpen, change{enteringOnTime: 1})
	} else {
		s.addChange(k, firstOpen, change{enteringLater: 1})
		s.addChange(k, last+1, change{leaving: 1})
	}
	scheduleClose(k, s.rules.due(firstOpen))

	if s.onAdded != nil {
		s.onAdded(k, event, event.Time, firstOpen-s.rules.difference, s.countEventsAt(k, event.Time))
	}
	if firstOpen > first {
		if s.Exact {
			s.addChange(k, firstOpen, makesWindow)
			return MissedWindows{FirstEnd: first, LastEnd: firstOpen - 1}
		}
		k.ReportLate(event.Record)
	}
	return nil
}

// addChange adds to the change at an end.
func (s *slidingWindows) addChange(k *call.Key, end int64, more change) {
	changes, key := s.Of(k), sortable(end)
	c, _ := changes.Get(key)
	changes.Put(key, change{enteringOnTime: c.enteringOnTime + more.enteringOnTime, enteringLater: c.enteringLater + more.enteringLater, leaving: c.leaving + more.leaving})
}

// reopenBefore empties the window if it has slid past an end that is open, which happens only after event time has been reset.
// The running count is not valid for earlier ends, so its events enter again when the window returns to the last closed end.
func (s *slidingWindows) reopenBefore(k *call.Key, openEnd int64) {
	state := stateOf(k)
	if state.lastClosedEnd() <= openEnd {
		return
	}

	s.addChange(k, state.lastClosedEnd(), change{enteringLater: state.runningCount()})
	state.setClosedWindow(0, 0)
}

// countEventsAt returns a number that grows with each of the key's events that has the time at. Each is in one of two changes.
func (s *slidingWindows) countEventsAt(k *call.Key, at int64) int64 {
	atEntry, _ := s.Of(k).Get(sortable(at))
	atExit, _ := s.Of(k).Get(sortable(at + s.rules.difference + 1))
	return atEntry.enteringOnTime + atExit.leaving
}

// closeFirst slides the window to the next end if that is due, and reports whether it was. The discard timer emits no result,
// because that has already failed, but it still updates the running count for the later windows.
func (s *slidingWindows) closeFirst(k *call.Key, timer string) (bool, error) {
	state := stateOf(k)
	key, c, ok := s.first(k)
	if !ok || s.due(key) > state.due {
		return false, nil
	}

	end := leadingNumber(key)
	start := end - s.rules.difference
	count := state.runningCount() + c.enteringOnTime + c.enteringLater - c.leaving

	// An event that enters later does so at an end that only says when it arrived. Only makesWindow gives that end a result.
	isWindow := c.enteringOnTime > 0 || c.leaving > 0 || start == 0
	if isWindow && count > 0 && timer == closeTimer {
		w := span{start: start, end: end, from: start, to: end + 1}
		if err := s.aggregator.output(k, w, end, Result[int64]{Value: count}); err != nil {
			return false, err
		}
	}

	state.setClosedWindow(end, count)
	if c.enteringOnTime > 0 {
		s.addChange(k, end+s.rules.difference+1, change{leaving: c.enteringOnTime})
	}
	s.Of(k).Delete(key)
	return true, nil
}

// firstNeeded returns a time before which all of the key's events have left the window, or 0 if no end is open. The next end
// is not always the next window's, because another event can still come before it. So the events that leave there are needed too.
func (s *slidingWindows) firstNeeded(k *call.Key) int64 {
	key, ok := s.firstKey(k)
	if !ok {
		return 0
	}
	return leadingNumber(key) - s.rules.difference - 1
}

// slidingAggregate is Aggregate for sliding windows. It stores the events as Collect does, and computes each aggregate when its
// window closes.
func slidingAggregate(a Aggregation[codecs.Pointer], callerProblems []error) (Operation, Fold, error) {
	if err := a.check().err("aggregation", callerProblems); err != nil {
		return Operation{}, nil, err
	}

	counts := Aggregation[int64]{Windows: a.Windows, Exact: a.Exact, InOrder: a.InOrder}
	op, store := collect(counts, func(k *call.Key, r Result[iter.Seq[*kgo.Record]], at int64) error {
		value, err := addStored(&a, r.Value)
		if err != nil {
			return err
		}
		return a.Output(k, Result[codecs.Pointer]{Key: r.Key, Start: r.Start, End: r.End, Value: value}, at)
	})

	rules := a.Windows.slidingRules()
	fold := func(k *call.Key, event Event) error {
		storeErr := store(k, event) // first, because Add may modify the event
		if storeErr != nil && !errors.Is(storeErr, ErrPartlyClosed) {
			return storeErr
		}
		if _, firstOpen, last := rules.assign(event.Time, event.Now); firstOpen > last {
			return nil // the event was dropped
		}

		// An event that Add refuses must fail now, which undoes the call. Later, it would fail each window that contains it.
		if _, err := a.Add(nil, event); err != nil {
			return err
		}
		return storeErr
	}
	return op, fold, nil
}

// addStored returns the aggregate of a window's stored events.
func addStored(a *Aggregation[codecs.Pointer], records iter.Seq[*kgo.Record]) (value codecs.Pointer, err error) {
	for record := range records {
		at := record.Timestamp
		event := Event{Record: record, Time: at.UnixMilli()}
		if a.Reread != nil {
			if event, err = a.Reread(record, event.Time); err != nil {
				return nil, err
			}
		}

		if value, err = a.Add(value, event); err != nil {
			return nil, fmt.Errorf("adding the event of %s: %w", at.Format(time.RFC3339Nano), err)
		}
	}
	return value, nil
}
