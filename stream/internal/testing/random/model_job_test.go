package random

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// This file draws the graph of a random job, and models how events get from their senders to their consumers.

// randomPlan determines a random job and its input.
type randomPlan struct {
	seed       uint64
	config     stream.Config // with DeadLetters, some functions fail
	operations int
	partitions [2]int32 // of the sources "a" and "b", at first

	changesGrace, addsPartitions bool // between the runs
	hurried                      bool // some functions are slow, and a run ends before all steps have processed its input

	coPartitioned bool // the sources have the same partitions and grace periods

	// These select a version of the same job.
	run        int
	repaired   bool // no function fails
	keepsLinks bool // it does not call CoPartitioned
}

// randomJob is a job, its input, and what a sequential computation expects of it.
type randomJob struct {
	*stream.Job
	randomPlan
	random *rand.Rand
	unit   int64 // of all durations, in milliseconds
	keys   []string
	names  int

	skewsDefaults bool                       // sources with the default wait have events out of order too
	layout        map[string]definition.Step // by name, from an earlier draw; see isHeld
	needsLayout   bool

	input      []*kgo.Record // of all runs, and then lastRecords
	inputOfRun [randomRuns][]*kgo.Record
	end        int64 // the time at which the grace period of all events has passed

	sources   []*modelSource
	streams   []*modelStream
	senders   map[string]*sender      // by group
	consumers map[string]*consumer    // by output topic, or by JOB.STEP.SIDE
	want      map[string][]modelEvent // by output topic
	// predictable is false if the results depend on how far the steps had got when an operator acted, or when a default
	// wait ended. want is then void.
	predictable bool
}

// modelEvent is an event or result in the model.
type modelEvent struct {
	item
	key         string
	time, place int64  // place is later if the event is behind its partition
	lane        string // the events of one lane have a guaranteed order
	mustCount   bool   // it is late for no step, whatever an operator does
	mustFold    bool   // the same, but only for folds
	from        *sender
	rank        int // of its input among those of a step
}

func (e modelEvent) isBehind() bool { return e.time < e.place }

// sender is a source or step. A step also writes its results to a topic with its name.
type sender struct {
	name   string
	source *modelSource // nil for a step
	events []modelEvent // in the order of emission
	decode func(key string, data []byte) (item, error)

	isFold  bool
	ordered bool // it is a fold in time order
	eager   bool // it is a fold that emits only for events

	sumsInAnyOrder bool // it is a fold with a state and AnyOrder, which cannot be the table of an AsOf
}

// route is a chain of stateless operations. apply returns what it yields once repaired, and whether it fails until then.
type route struct {
	from  *sender
	apply func(item) (items []item, fails bool)
}

// modelStream is a stream together with its model.
type modelStream struct {
	stream.Stream[item]
	routes   []route
	consumed bool
}

// consumer is an output, or one side of a step.
type consumer struct {
	routes []route
	step   *sender // nil for an output
	uses
}

// uses says how many results show an event that has taken effect, and where.
type uses struct {
	least, most int
	side        int  // the index in item.Uses
	counted     bool // item.Count shows it instead
}

var usedOnce = uses{least: 1, most: 1}

// newRandomJob reads the sources "a" and "b", which have the given partition counts.
func newRandomJob(seed uint64, config stream.Config, operations int, partitionsOfA, partitionsOfB int32) *randomJob {
	return randomPlan{seed: seed, config: config, operations: operations, partitions: [2]int32{partitionsOfA, partitionsOfB}}.draw()
}

func (p randomPlan) draw() *randomJob {
	first := p.drawWith(nil)
	if !first.needsLayout {
		return first
	}

	// How a step runs depends on the later ones, which the first draw has shown. Rarely, other results lead to another graph.
	j := p.drawWith(first.steps())
	j.predictable = j.predictable && reflect.DeepEqual(j.layout, j.steps())
	return j
}

func (j *randomJob) steps() map[string]definition.Step {
	description, _ := streamtest.Describe(j.Job) // running the job reports the error
	steps := map[string]definition.Step{}
	for _, s := range description.Steps {
		steps[s.Name] = s
	}
	return steps
}

// isHeld reports whether a join or a step with sessions lets a delayed event follow all others of its place.
func (j *randomJob) isHeld(s *sender, isInnerJoin bool) bool {
	j.needsLayout = true
	step := j.layout[s.name]
	readsOneLog := len(step.Inputs) == 1 && step.Inputs[0].From == ""
	orderShows := !isInnerJoin || len(step.Links) > 0
	return !step.InOrder && !readsOneLog && orderShows
}

// hold applies isHeld to the events of a step.
func (j *randomJob) hold(s *sender, isInnerJoin bool, events []modelEvent) {
	for i, e := range events {
		if e.isBehind() && j.isHeld(s, isInnerJoin) {
			events[i].place++
		}
	}
}

func (p randomPlan) drawWith(layout map[string]definition.Step) *randomJob {
	j := &randomJob{Job: stream.NewJob("random", p.config), randomPlan: p, random: rand.New(rand.NewPCG(p.seed, 0)), predictable: !p.hurried || !p.changesGrace,
		layout: layout, senders: map[string]*sender{}, consumers: map[string]*consumer{}, want: map[string][]modelEvent{}}
	j.unit = faketest.Pick[int64](j.random, 1, 10_000)
	for _, i := range j.random.Perm(len(randomKeys))[:4] {
		j.keys = append(j.keys, randomKeys[i])
	}
	if last := slices.Index(j.keys, randomKeys[len(randomKeys)-1]); last >= 0 && p.coPartitioned {
		// Ties between timers of keys with a long common prefix follow a hash of the stored due time, which a link changes.
		j.keys[last] = "other" + j.keys[last]
	}
	zeroValued := j.oneIn(4)
	j.skewsDefaults = j.oneIn(3)
	j.addSource("a", p.partitions[0], zeroValued)
	j.addSource("b", p.partitions[1], zeroValued)
	for range p.operations {
		operation := faketest.Pick(j.random, j.merge, j.windows, j.windows, j.windows, j.totals, j.totals, j.totals, j.copies, j.prices, j.timerSums, j.join, j.join, j.asOf, j.asOf)
		j.streams = append(j.streams, operation())
	}
	j.totalsOf(false, j.by(j.streams[len(j.streams)-1], func(item) string { return "all" })) // shows the order of ties
	for _, s := range j.streams {
		if !s.consumed || j.oneIn(4) {
			j.output(j.name("out"), j.stateless(s))
		}
	}
	j.input = append(slices.Concat(j.inputOfRun[:]...), j.lastRecords()...)
	return j
}

func (j *randomJob) oneIn(n int) bool { return j.random.IntN(n) == 0 }

func (j *randomJob) name(kind string) string {
	j.names++
	return fmt.Sprint(kind, j.names)
}

func (j *randomJob) addSender(s *sender, items stream.Stream[item]) *modelStream {
	j.senders["random."+s.name] = s
	return &modelStream{Stream: items, routes: s.routes()}
}

// routes returns the one route without operations.
func (s *sender) routes() []route {
	return []route{{s, func(v item) ([]item, bool) { return []item{v}, false }}}
}

// addStep completes a step whose events the model has computed.
func addStep[T any](j *randomJob, s *sender, results stream.Stream[T], toItem func(key string, result T) item) *modelStream {
	s.decode = func(key string, data []byte) (item, error) {
		var members map[string]json.RawMessage
		if err := json.Unmarshal(data[1:], &members); err != nil { // after the codec's version
			return item{}, err
		}
		delete(members, "Key") // encoding/json cannot read a binary one
		data, _ = json.Marshal(members)
		var result T
		err := json.Unmarshal(data, &result)
		return toItem(key, result), err
	}
	out := j.addSender(s, stream.TryMap(results, func(e stream.Event[T]) (item, error) { return toItem(string(e.Key), e.Value), nil }))
	j.output(s.name, out)
	return out
}

func (j *randomJob) output(topic string, s *modelStream) {
	s.To(topic, nil, nil)
	s.consumed = true
	j.consumers[topic] = &consumer{routes: s.routes, uses: usedOnce}
	j.want[topic] = s.events()
}

// follow returns what some routes make of one event of a sender, and whether any of them fails.
func follow(routes []route, from *sender, v item) (all []item, fails bool) {
	for _, r := range routes {
		if r.from == from {
			items, failed := r.apply(v)
			all, fails = append(all, items...), fails || failed
		}
	}
	return all, fails
}

// events returns what reaches a consumer of the stream. It gets all that stems from one event, or nothing.
func (s *modelStream) events() (all []modelEvent) {
	for i, r := range s.routes {
		rank := slices.IndexFunc(s.routes, func(other route) bool { return other.from == r.from })
		for _, e := range r.from.events {
			if _, fails := follow(s.routes, r.from, e.item); fails {
				continue
			}
			e.from, e.rank, e.lane = r.from, rank, fmt.Sprint(e.lane, "/", i)
			items, _ := r.apply(e.item)
			for _, e.item = range items {
				all = append(all, e)
			}
		}
	}
	return all
}

// then returns the stream next, which applies f to s and fails for the bad items.
func (s *modelStream) then(next stream.Stream[item], bad func(item) bool, f func(item) []item) *modelStream {
	out := &modelStream{Stream: next}
	for _, r := range s.routes {
		out.routes = append(out.routes, route{r.from, func(v item) (all []item, fails bool) {
			items, fails := r.apply(v)
			for _, v := range items {
				all, fails = append(all, f(v)...), fails || bad(v)
			}
			return all, fails
		}})
	}
	return out
}

func noItem(item) bool { return false }

func (s *modelStream) filter(keep func(item) bool) *modelStream {
	return s.then(s.Filter(keep), noItem, func(v item) []item {
		if keep(v) {
			return []item{v}
		}
		return nil
	})
}

// failure draws the items on which a function fails. The function must call check.
func (j *randomJob) failure() (bad func(item) bool, check func(item) error) {
	remainder, panics := j.random.Int64N(8), j.oneIn(4)
	bad = func(v item) bool { return j.config.DeadLetters && v.N%5 == remainder }
	return bad, func(v item) error {
		if j.hurried && remainder%2 == 0 && j.run < randomRuns-1 {
			time.Sleep(300 * time.Millisecond)
		}
		if j.repaired || !bad(v) {
			return nil
		}
		if panics {
			panic(errBadItem)
		}
		return errBadItem
	}
}

var errBadItem = errors.New("a bad item")

// variant returns another item for the same event.
func (v item) variant(name string) item {
	other := newItem(v.N+1, name, v.ID)
	other.At = v.At
	return other
}

func (j *randomJob) tryMap(in *modelStream) *modelStream {
	name := j.name("map")
	bad, check := j.failure()
	mapped := stream.TryMap(in.Stream, func(e stream.Event[item]) (item, error) { return e.Value.variant(name), check(e.Value) })
	return in.then(mapped, bad, func(v item) []item { return []item{v.variant(name)} })
}

// stateless adds any number of stateless operations.
func (j *randomJob) stateless(in *modelStream) *modelStream {
	switch j.random.IntN(8) {
	case 0:
		return j.stateless(in.filter(func(v item) bool { return v.N%4 > 0 }))
	case 1, 2:
		return j.stateless(j.tryMap(in))
	case 3:
		name := j.name("flat")
		f := func(v item) []item { return []item{v, v.variant(name)}[:v.N%3] }
		return j.stateless(in.then(stream.FlatMap(in.Stream, func(e stream.Event[item]) ([]item, error) { return f(e.Value), nil }), noItem, f))
	}
	return in
}

// pick prefers the newest stream, so that jobs get deep.
func (j *randomJob) pick() *modelStream {
	i := min(j.random.IntN(len(j.streams)+1), len(j.streams)-1)
	s := j.stateless(j.streams[i])
	j.streams[i].consumed, s.consumed = true, true
	if j.oneIn(3) { // later consumers share the operations
		j.streams[i] = s
	}
	return s
}

func (j *randomJob) merge() *modelStream {
	a, b := j.pick(), j.tryMap(j.pick()) // with new IDs, because both can have the same events
	return &modelStream{Stream: stream.Merge(a.Stream, b.Stream), routes: slices.Concat(a.routes, b.routes)}
}

// modelKeyed is a keyed stream together with its model.
type modelKeyed struct {
	stream.Keyed[string, item]
	routes     []route
	events     []modelEvent
	areSources bool // see ofSources
}

func (j *randomJob) keyed() modelKeyed {
	if j.oneIn(2) {
		return j.byRecordKey(j.pick())
	}
	return j.by(j.pick(), j.keyOf)
}

// soleInput returns the input of a step that is not a join.
func (j *randomJob) soleInput() modelKeyed {
	if !j.coPartitioned || j.oneIn(3) {
		return j.keyed()
	}
	in := j.ofSources(faketest.Pick(j.random, j.sources, j.sources, j.sources[1:])...)
	in.Keyed = withoutLinks(j, in.Keyed)
	return in
}

// ofSources returns an input that CoPartitioned accepts, and that otherwise has links.
func (j *randomJob) ofSources(sources ...*modelSource) modelKeyed {
	var merged modelStream
	var all []stream.Stream[item]
	for _, source := range sources {
		s := source.items
		if j.oneIn(2) {
			s = j.tryMap(s.filter(func(v item) bool { return v.N%7 > 0 }))
		}
		all = append(all, s.Stream)
		merged.routes = append(merged.routes, s.routes...)
	}
	merged.Stream = stream.Merge(all[0], all[1:]...)
	in := j.byRecordKey(&merged)
	in.areSources = true
	return in
}

func withoutLinks[T any](j *randomJob, in stream.Keyed[string, T]) stream.Keyed[string, T] {
	if j.keepsLinks {
		return in
	}
	return stream.CoPartitioned(in, func(key []byte, n int) int { return slices.Index(j.keys, string(key)) % n })
}

func (j *randomJob) keyOf(v item) string { return j.keys[v.N%3] }

func (j *randomJob) by(s *modelStream, key func(item) string) modelKeyed {
	k := modelKeyed{Keyed: stream.By(s.Stream, key), routes: s.routes, events: s.events()}
	for i, e := range k.events {
		k.events[i].key = key(e.item)
	}
	return k
}

func (j *randomJob) byRecordKey(s *modelStream) modelKeyed {
	items := s.Stream
	if source := s.routes[0].from.source; source != nil && source.grows() {
		items = stream.Merge(items) // through a link, so that no state has to move
	}
	return modelKeyed{Keyed: stream.ByRecordKey(items), routes: s.routes, events: s.events()}
}

// feed makes in one side of a step, and returns the events that are not late for it. takes decides on those that are
// behind their partition, unless their source has a grace period.
func (j *randomJob) feed(s *sender, side string, in modelKeyed, u uses, takes func(modelEvent) bool) []modelEvent {
	j.consumers["random."+s.name+"."+side] = &consumer{in.routes, s, u}
	return slices.DeleteFunc(slices.Clone(in.events), func(e modelEvent) bool {
		return e.isBehind() && (e.from.source != nil && e.from.source.hasGrace(0) || !takes(e))
	})
}

func takesAll(modelEvent) bool { return true }

func timersTake(e modelEvent) bool { return e.place-e.time <= modelMinute }

// secondSide is added to the ranks of the side of a step that comes second in a tie.
const secondSide = 1000

// inKeyOrder returns each key's events, in an order in which a step in time order may see them.
func inKeyOrder(first, second []modelEvent) map[string][]modelEvent {
	all := slices.Concat(first, second)
	for i := range second {
		all[len(first)+i].rank += secondSide
	}
	slices.SortStableFunc(all, func(a, b modelEvent) int { return cmp.Or(cmp.Compare(a.place, b.place), cmp.Compare(a.rank, b.rank)) })
	byKey := map[string][]modelEvent{}
	for _, e := range all {
		byKey[e.key] = append(byKey[e.key], e)
	}
	return byKey
}

// hasOpenTie reports whether no guarantee orders e and one of the events. All replays must still agree on that tie.
func (e modelEvent) hasOpenTie(events []modelEvent) bool {
	return slices.ContainsFunc(events, func(o modelEvent) bool {
		return o.key == e.key && o.place == e.place && o.rank == e.rank && o.lane != e.lane
	})
}

// emitAt adds a result that has its place among all results of its key.
func (s *sender) emitAt(key string, at int64, v item) {
	s.events = append(s.events, modelEvent{item: v, key: key, time: at, place: at, lane: key})
}

// emitFor adds the result of e, which is one of the events of a step in time order.
func (s *sender) emitFor(e modelEvent, events []modelEvent, v item) {
	lane := e.key
	if e.hasOpenTie(events) {
		lane = fmt.Sprint(e.key, "/", e.rank, "/", e.lane)
	}
	s.events = append(s.events, modelEvent{item: v, key: e.key, time: e.time, place: e.place, lane: lane})
}

// emitUnordered adds a result with the key and times of e, and without a guaranteed order.
func (s *sender) emitUnordered(e modelEvent, v item) {
	s.events = append(s.events, modelEvent{item: v, key: e.key, time: e.time, place: e.place, lane: fmt.Sprint(v.ID)})
}
