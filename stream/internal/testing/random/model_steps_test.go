package random

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/stream"
)

// This file has the steps of random jobs, each with its sequential model. No value depends on an open tie.

func sameItem(_ string, v item) item { return v }

func anyOrderIf(anyOrder bool) []stream.StepOption {
	if anyOrder {
		return []stream.StepOption{stream.AnyOrder()}
	}
	return nil
}

func withoutBad(events []modelEvent, bad func(item) bool) []modelEvent {
	return slices.DeleteFunc(events, func(e modelEvent) bool { return bad(e.item) })
}

// itemSum is the state of a window.
type itemSum struct {
	N   int64
	IDs []uint64
}

func (s itemSum) plus(v item) itemSum { return itemSum{s.N + v.N, append(s.IDs, v.ID)} }

// result has the same ID if the window is emitted again.
func (s itemSum) result(key string, start, end int64) item {
	v := newItem(s.N, key, start, end)
	v.Uses[0] = s.IDs
	return v
}

func countResult(key string, start, end, count int64) item {
	v := newItem(count+start%101, key, start, end)
	v.Count = int(count)
	return v
}

// windowStarts returns the starts of the hopping windows that contain a time.
func windowStarts(at, size, advance int64) (starts []int64) {
	for start := at / advance * advance; start+size > at; start -= advance {
		starts = append(starts, start)
	}
	return starts
}

func (j *randomJob) windows() *modelStream {
	in, s, counts, sessions := j.soleInput(), &sender{name: j.name("windows")}, j.oneIn(2), j.oneIn(4)
	anyOrder := counts || !sessions && j.oneIn(2)
	size := j.unit * faketest.Pick[int64](j.random, 10, 15)
	windows, advance := window.Tumbling(millis(size), 0), size
	if sessions {
		windows = window.Sessions(millis(size), 0)
	} else if j.oneIn(2) {
		advance = j.unit * faketest.Pick[int64](j.random, 5, 10)
		windows = window.Hopping(millis(size), millis(advance), 0)
	}
	taken := j.feed(s, "in", in, uses{least: int(size / advance), most: int((size + advance - 1) / advance), counted: counts}, func(e modelEvent) bool {
		return sessions || slices.Min(windowStarts(e.time, size, advance))+size > e.place
	})
	if sessions {
		j.hold(s, false, taken)
	}
	bad, check := j.failure()
	result := itemSum.result
	if counts {
		bad = noItem
		result = func(sum itemSum, key string, start, end int64) item {
			return countResult(key, start, end, int64(len(sum.IDs)))
		}
	}
	for key, events := range inKeyOrder(withoutBad(taken, bad), nil) {
		if sessions {
			for _, w := range sessionsOf(events, size) {
				s.emitAt(key, w.end, result(w.sum, key, w.start, w.end))
			}
			continue
		}
		sums := windowSums(events, size, advance)
		for _, start := range slices.Sorted(maps.Keys(sums)) {
			s.emitAt(key, start+size-1, result(sums[start], key, start, start+size))
		}
	}
	if counts {
		return addStep(j, s, stream.Count(s.name, in.Keyed, windows), func(key string, w stream.Windowed[string, int64]) item {
			return countResult(key, w.Start.UnixMilli(), w.End.UnixMilli(), w.Value)
		})
	}
	add := func(sum itemSum, e stream.Event[item]) (itemSum, error) { return sum.plus(e.Value), check(e.Value) }
	return addStep(j, s, stream.Aggregate(s.name, in.Keyed, windows, add, anyOrderIf(anyOrder)...), func(key string, w stream.Windowed[string, itemSum]) item {
		return w.Value.result(key, w.Start.UnixMilli(), w.End.UnixMilli())
	})
}

type modelSession struct {
	start, end int64
	sum        itemSum
}

// sessionsOf takes the events of a key in the order of their places, and leaves out those that may belong to a closed session.
func sessionsOf(events []modelEvent, gap int64) (all []*modelSession) {
	var open *modelSession
	var closedEnd int64
	for _, e := range events {
		if open != nil && open.end+gap < e.place {
			closedEnd = open.end
			open = nil
		}

		isCovered := open != nil && e.time >= open.start
		mayBeClosed := e.time+gap < e.place || e.time <= closedEnd+gap
		if mayBeClosed && !isCovered {
			continue
		}

		if open == nil {
			open = &modelSession{start: e.time}
			all = append(all, open)
		}
		*open = modelSession{min(open.start, e.time), max(open.end, e.time), open.sum.plus(e.item)}
	}
	return all
}

func windowSums(events []modelEvent, size, advance int64) map[int64]itemSum {
	sums := map[int64]itemSum{}
	for _, e := range events {
		for _, start := range windowStarts(e.time, size, advance) {
			sums[start] = sums[start].plus(e.item)
		}
	}
	return sums
}

// foldResult is what a fold emits for the event v.
func foldResult(v item, side int, n, at int64) item {
	result := newItem(n, v.ID, side)
	result.At, result.Uses[side] = at, []uint64{v.ID}
	return result
}

// earlierSum adds to each event the sum of those with earlier times, which needs the time order.
type earlierSum struct{ Earlier, All, Time int64 }

func (s *earlierSum) add(v item, side int, at int64) item {
	if at != s.Time {
		s.Earlier, s.Time = s.All, at
	}
	s.All += v.N
	return foldResult(v, side, s.Earlier+v.N, at)
}

func (s *earlierSum) timeout(key string, at int64) item {
	v := newItem(s.All, key, at)
	v.At = at
	return v
}

func (j *randomJob) totals() *modelStream {
	if j.coPartitioned && j.oneIn(2) {
		return j.totalsOf(j.oneIn(2), j.ofSources(j.sources[1]), j.ofSources(j.sources[0]))
	}
	if j.oneIn(3) {
		return j.totalsOf(j.oneIn(2), j.keyed(), j.keyed())
	}
	return j.totalsOf(j.oneIn(2), j.soleInput())
}

// totalsOf folds one or two streams into an earlierSum. With a timer, it also reports and deletes a key that is quiet.
func (j *randomJob) totalsOf(hasTimer bool, in ...modelKeyed) *modelStream {
	s, quiet := &sender{name: j.name("totals"), isFold: true, ordered: true, eager: !hasTimer}, 5*j.unit
	bad, check := j.failure()
	var taken [2][]modelEvent
	for side, name := range [][]string{{"in"}, {"in-left", "in-right"}}[len(in)-1] {
		takes := func(e modelEvent) bool { return !hasTimer || timersTake(e) }
		taken[side] = withoutBad(j.feed(s, name, in[side], uses{least: 1, most: 1, side: side}, takes), bad)
	}
	for key, events := range inKeyOrder(taken[0], taken[1]) {
		var sum earlierSum
		for i, e := range events {
			s.emitFor(e, events, sum.add(e.item, e.rank/secondSide, e.place))
			if due := e.place + quiet; hasTimer && (i == len(events)-1 || events[i+1].place >= due) {
				s.emitAt(key, due, sum.timeout(key, due))
				sum = earlierSum{}
			}
		}
	}

	type key = stream.Key[string, earlierSum, item]
	fold := func(k *key, v item, side int) error {
		k.Emit(k.State.add(v, side, k.Time().UnixMilli()))
		if hasTimer {
			k.SetTimer("quiet", k.Time().Add(millis(quiet)))
		}
		return check(v)
	}
	var timer func(*key, string) error
	if hasTimer {
		timer = func(k *key, _ string) error {
			k.Emit(k.State.timeout(k.Key, k.Time().UnixMilli()))
			k.Delete()
			return nil
		}
	}
	if len(in) == 1 {
		return addStep(j, s, stream.Fold(s.name, in[0].Keyed, func(k *key, e stream.Event[item]) error { return fold(k, e.Value, 0) }, timer), sameItem)
	}
	both := stream.Both(in[0].Keyed, in[1].Keyed)
	if in[0].areSources {
		both = withoutLinks(j, both)
	}
	return addStep(j, s, stream.Fold(s.name, both, func(k *key, e stream.Event[stream.Pair[item, item]]) error {
		if e.Value.Left != nil {
			return fold(k, *e.Value.Left, 0)
		}
		return fold(k, *e.Value.Right, 1)
	}, timer), sameItem)
}

func (j *randomJob) copies() *modelStream {
	in := j.soleInput()
	return copiesOf(j, in, in.Keyed, func(v item) item { return v })
}

// prices sends a type through a link that would not survive encoding.
func (j *randomJob) prices() *modelStream {
	source := faketest.Pick(j.random, j.sources...)
	items := modelStream{routes: source.routes()}
	in := modelKeyed{routes: items.routes, events: items.events()}
	return copiesOf(j, in, stream.ByRecordKey(stream.Merge(source.priced)), func(v pricedItem) item { return item{ID: v.Item.ID, N: int64(v.Price)} })
}

// copiesOf emits a result for each event, in any order.
func copiesOf[T any](j *randomJob, in modelKeyed, keyed stream.Keyed[string, T], toItem func(T) item) *modelStream {
	s := &sender{name: j.name("copies"), isFold: true, eager: true}
	bad, check := j.failure()
	for _, e := range withoutBad(j.feed(s, "in", in, usedOnce, takesAll), bad) {
		s.emitUnordered(e, foldResult(e.item, 0, e.N, e.time))
	}
	return addStep(j, s, stream.Fold(s.name, keyed, func(k *stream.Key[string, struct{}, item], e stream.Event[T]) error {
		v := toItem(e.Value)
		k.Emit(foldResult(v, 0, v.N, e.Time.UnixMilli()))
		return check(v)
	}, nil, stream.AnyOrder()), sameItem)
}

func (j *randomJob) timerSums() *modelStream { return j.sumsOf(j.soleInput(), true) }

// sumsOf builds tumbling windows from timers, by Key.Time. No two results have the same key and time.
func (j *randomJob) sumsOf(in modelKeyed, mayBeInAnyOrder bool) *modelStream {
	s, size := &sender{name: j.name("sums"), isFold: true}, 5*j.unit
	bad, check := j.failure()
	for key, events := range inKeyOrder(withoutBad(j.feed(s, "in", in, usedOnce, timersTake), bad), nil) {
		for i, e := range events {
			events[i].time = e.place
		}
		sums := windowSums(events, size, size)
		for _, start := range slices.Sorted(maps.Keys(sums)) {
			s.emitAt(key, start+size, sums[start].result(key, start, start+size))
		}
	}
	s.sumsInAnyOrder = j.oneIn(2) && mayBeInAnyOrder
	type key = stream.Key[string, map[int64]itemSum, item]
	return addStep(j, s, stream.Fold(s.name, in.Keyed, func(k *key, e stream.Event[item]) error {
		if !k.Exists() {
			k.State = map[int64]itemSum{}
		}
		end := k.Time().UnixMilli()/size*size + size
		k.State[end] = k.State[end].plus(e.Value)
		k.SetTimer(fmt.Sprint(end), time.UnixMilli(end))
		return check(e.Value)
	}, func(k *key, _ string) error {
		end := k.Time().UnixMilli()
		k.Emit(k.State[end].result(k.Key, end-size, end))
		if delete(k.State, end); len(k.State) == 0 {
			k.Delete()
		}
		return nil
	}, anyOrderIf(s.sumsInAnyOrder)...), sameItem)
}

func pairResult(left, right *item) item {
	missing := &item{N: 1001}
	l, r := cmp.Or(left, missing), cmp.Or(right, missing)
	result := newItem(2*l.N+7*r.N+int64(len(l.Text+r.Text)), l.ID, r.ID)
	for side, v := range []*item{left, right} {
		if v != nil {
			result.Uses[side] = []uint64{v.ID}
		}
	}
	return result
}

func pairItem(_ string, p stream.Pair[item, item]) item { return pairResult(p.Left, p.Right) }

// modelJoin has the settings of a join's left and right side.
type modelJoin struct {
	reach   [2]int64 // how much later than an event its partner can be
	isOuter [2]bool  // events without a partner are emitted
}

func (e modelEvent) side() int { return e.rank / secondSide }

func (m modelJoin) end(e modelEvent) int64 { return e.time + m.reach[e.side()] }

func (m modelJoin) partners(e modelEvent, events []modelEvent) []modelEvent {
	return slices.DeleteFunc(slices.Clone(events), func(o modelEvent) bool {
		return o.side() == e.side() || o.time > m.end(e) || e.time > m.end(o)
	})
}

func (m modelJoin) isLate(e modelEvent, partners []modelEvent) bool {
	partnersAreOuter := m.isOuter[1-e.side()]
	maxDelay := max(m.reach[0]+m.reach[1], modelMinute)
	if !partnersAreOuter {
		maxDelay += m.reach[e.side()]
	}
	hasEnded := func(o modelEvent) bool { return m.end(o) < e.place }

	switch {
	case e.place-e.time > maxDelay:
		return true
	case len(partners) == 0:
		return m.isOuter[e.side()] && hasEnded(e)
	}
	return partnersAreOuter && slices.ContainsFunc(partners, hasEnded)
}

// emit adds the results for the events of a key, which are in the order of their places.
func (m modelJoin) emit(s *sender, events []modelEvent) {
	var lag int64 // of the later steps
	for side, isOuter := range m.isOuter {
		if isOuter {
			lag = max(lag, m.reach[side]+2) // see windowing.closeDelay
		}
	}
	result := func(e modelEvent, partner *item) item {
		if e.side() == 0 {
			return pairResult(&e.item, partner)
		}
		return pairResult(partner, &e.item)
	}

	var taken []modelEvent
	for _, e := range events {
		partners := m.partners(e, taken)
		if m.isLate(e, partners) {
			continue
		}
		taken = append(taken, e)
		for _, partner := range partners {
			at := max(e.time, partner.time)
			s.emitUnordered(modelEvent{key: e.key, time: at, place: max(at, e.place-lag)}, result(e, &partner.item))
		}
	}

	for _, e := range taken {
		if m.isOuter[e.side()] && len(m.partners(e, taken)) == 0 {
			s.emitUnordered(modelEvent{key: e.key, time: e.time, place: e.time}, result(e, nil))
		}
	}
}

func (j *randomJob) join() *modelStream {
	left, right, s := j.keyed(), j.keyed(), &sender{name: j.name("join")}
	outerSides, before, after := j.random.IntN(3), j.unit*5*j.random.Int64N(2), j.unit*j.random.Int64N(6)
	lefts := j.feed(s, "left", left, uses{least: min(outerSides, 1), most: math.MaxInt}, takesAll)
	rights := j.feed(s, "right", right, uses{least: outerSides / 2, most: math.MaxInt, side: 1}, takesAll)
	j.hold(s, outerSides == 0, lefts)
	j.hold(s, outerSides == 0, rights)

	model := modelJoin{reach: [2]int64{after, before}, isOuter: [2]bool{outerSides > 0, outerSides == 2}}
	for _, events := range inKeyOrder(lefts, rights) {
		model.emit(s, events)
	}

	join := []func(string, stream.Keyed[string, item], stream.Keyed[string, item], stream.Within) stream.Stream[stream.Pair[item, item]]{
		stream.Join[string, item, item], stream.LeftJoin[string, item, item], stream.OuterJoin[string, item, item]}[outerSides]
	pairs := addStep(j, s, join(s.name, left.Keyed, right.Keyed, stream.Within{Before: millis(before), After: millis(after)}), pairItem)
	return pairs.filter(func(v item) bool { return v.N%int64(1+len(s.events)/30) == 0 }) // joins of joins would grow too large
}

func (j *randomJob) asOf() *modelStream {
	in, table, s := j.keyed(), j.keyed(), &sender{name: j.name("asof")}
	hasOpenTie := slices.ContainsFunc(table.events, func(e modelEvent) bool { return e.hasOpenTie(table.events) })
	if hasOpenTie || slices.ContainsFunc(table.routes, func(r route) bool { return r.from.sumsInAnyOrder }) {
		table = j.byRecordKey(j.sumsOf(table, false))
	}
	deleted := faketest.Pick(j.random, nil, func(row item) bool { return row.N%4 == 0 })
	forgetsDeletions := deleted != nil && !slices.ContainsFunc(table.routes, func(r route) bool { return !j.followsFold(r.from) })
	j.consumers["random."+s.name+".right"] = &consumer{table.routes, s, uses{most: math.MaxInt, side: 1}}
	for _, events := range inKeyOrder(table.events, j.feed(s, "left", in, usedOnce, takesAll)) {
		var row *item
		var since int64
		for _, e := range events {
			isRow := e.rank < secondSide
			if isRow && j.followsFold(e.from) {
				e.time = e.place
			}
			switch {
			case e.time < since, e.isBehind() && row == nil && forgetsDeletions: // late: the row of its time is unknown
			case !isRow:
				s.emitFor(e, events, pairResult(&e.item, row))
			case deleted != nil && deleted(e.item):
				row, since = nil, e.time
			default:
				row, since = &e.item, e.time
			}
		}
	}
	return addStep(j, s, stream.AsOf(s.name, in.Keyed, table.Keyed, deleted), pairItem)
}

// followsFold reports whether s is a fold or gets the results of one.
func (j *randomJob) followsFold(s *sender) bool {
	for _, c := range j.consumers {
		if c.step == s && slices.ContainsFunc(c.routes, func(r route) bool { return j.followsFold(r.from) }) {
			return true
		}
	}
	return s.isFold
}
