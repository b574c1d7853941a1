package scheduler_test

// The model test runs the scheduler on one goroutine and in simulated time, so a seed always gives the same run.
//
//   - This file draws a scenario, and has the flow's user code.
//   - model_driver_test.go and model_runner_test.go call the scheduler when packages engine and runner would, and at no other time.
//   - model_brokers_test.go checks what is committed against a sequential model of each key.
//   - model_coverage_test.go adds a ledger, and checks that it lists exactly the committed events.
//   - model_keybatches_test.go lets the events of a key share a task.
//   - model_rows_test.go makes the flow a step of rows, whose calls may be written through.
//   - model_toggles_test.go adds keys whose states recur.

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"runtime/debug"
	"slices"
	"sort"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

var (
	modelSeeds = flag.Uint64("model.seeds", 0, "the number of seeds that the model test runs; 0 for the default")
	modelSeed  = flag.Uint64("model.seed", 0, "the only seed that the model test runs, with a trace")
)

func TestRandomSchedulesMatchTheModel(t *testing.T) {
	if *modelSeed != 0 {
		w := newWorld(*modelSeed, new(strings.Builder))
		err := w.run()
		t.Logf("%+v\n%s", w.settings, w.trace)
		if err != nil {
			t.Fatal(err)
		}
		return
	}
	failures := 0
	for seed := uint64(1); seed <= cmp.Or(*modelSeeds, faketest.Seeds(1500)) && failures < 5; seed++ {
		w := newWorld(seed, nil)
		if err := w.run(); err != nil {
			t.Errorf("-model.seed=%d (%d events): %v", seed, len(w.input), err)
			failures++
		}
	}
}

// The default seeds do not reach these schedules.
func TestRareSchedulesMatchTheModel(t *testing.T) {
	seeds := map[string]uint64{
		"a query finds a change that an empty transaction has made due": 35592,
		"the first output is from a stuck call that a rollback passed":  32011,
	}
	for name, seed := range seeds {
		if err := newWorld(seed, nil).run(); err != nil {
			t.Errorf("%s: -model.seed=%d: %v", name, seed, err)
		}
	}
}

func TestASeedReproducesItsSchedule(t *testing.T) {
	for seed := uint64(1); seed <= cmp.Or(*modelSeeds, faketest.Seeds(100)); seed++ {
		var first, second strings.Builder
		_ = newWorld(seed, &first).run()
		_ = newWorld(seed, &second).run()
		if first.Len() == 0 || first.String() != second.String() {
			t.Fatalf("-model.seed=%d: the traces are empty or differ", seed)
		}
	}
}

// settings are the features and faults of a scenario.
type settings struct {
	clock                             timing.Clock
	inOrder                           bool
	workers, keys                     int
	persist                           call.Persist
	links, ticks, cache, heavy        bool
	failures, knownLimit, hasLedger   bool
	slowCalls, stuckCalls, takeovers  bool
	keyBatches, toggles, staysEncoded bool
	rows                              writeThrough
	holdsTimers                       bool          // after a takeover, until the input has been offered
	rarity                            int           // one in so many events or calls has a fault
	commitTime                        time.Duration // at most
}

// behavior is what the fold does with an event.
type behavior string

const (
	updates    behavior = "update"
	emits      behavior = "emit"
	reads      behavior = "read" // emits, with Key.Unchanged
	deletes    behavior = "delete"
	skips      behavior = "skip"
	toggles    behavior = "toggle" // see func toggle
	fails      behavior = "fail"
	lacksKey   behavior = "no key"
	badOutput  behavior = "bad output"
	badTimer   behavior = "bad timer"   // sets a timer whose output is rejected
	largeState behavior = "large state" // is rejected, unless the key is deleted before it is written
	largeEvent behavior = "large event" // is rejected if it is written as a waiting event
)

// hasEffect reports whether the fold adds an item to world.effects, or fails.
func (b behavior) hasEffect() bool { return b != skips && b != toggles }

func (b behavior) mustFail() bool { return b == fails || b == lacksKey || b == badOutput }
func (b behavior) mayFail() bool  { return b.mustFail() || b == largeState || b == largeEvent }

type inputEvent struct {
	offset           int
	key              string
	does             behavior
	time, streamTime int64
	timer            string // the timer to set, if any
	delay            int64  // may be negative
	skippedAt        int    // the state that the fold saw when it last skipped the event
	isRejected       bool   // in a step of rows, the brokers reject its output or else its state, until the model repairs it
}

// effect describes one call of user code. States and outputs hold its index in world.effects, so the brokers can tell from a
// transaction which calls it commits.
type effect struct {
	key      string
	previous int         // the state that the call saw; 0 for none
	event    *inputEvent // nil for a timer or tick
	fired    string
	sets     string
	due      int64
	clock    int64 // the latest time of the key's calls so far
	emitted  bool
}

const (
	recordLimit = 5000
	maxJitter   = 20        // by how many milliseconds events are out of order
	finalTime   = 1_000_000 // the stream time after the input
)

var (
	padding     = strings.Repeat(" ", recordLimit+1000)
	heavyHeader = []kgo.RecordHeader{{Value: make([]byte, limits.MaxBufferedBytes/5)}}
)

// world is one run: the input, the simulated time, and the successive owners of a partition.
type world struct {
	settings
	rand    *rand.Rand
	trace   *strings.Builder // may be nil
	now     time.Time
	input   []*inputEvent
	effects []effect
	brokers *brokers

	firedPast map[string]bool // by key: its last timer was due when it was set

	writtenThrough int              // the number of such calls that have committed
	lastFailure    *failure.Failure // in a step of rows
}

func oneOf[T any](w *world, items ...T) T { return faketest.Pick(w.rand, items...) }

func (w *world) oneIn(n int) bool { return w.rand.IntN(n) == 0 }

func (w *world) upTo(d time.Duration) time.Duration { return time.Duration(w.rand.Int64N(int64(d))) }

func newWorld(seed uint64, trace *strings.Builder) *world {
	w := &world{rand: rand.New(rand.NewPCG(seed, 0)), trace: trace, now: time.Unix(3600, 0), effects: make([]effect, 1)}
	w.firedPast = make(map[string]bool)
	timed := oneOf(w, settings{clock: timing.WallClock}, settings{clock: timing.WatermarkClock}, settings{clock: timing.WatermarkClock, inOrder: true})
	clock, inOrder := timed.clock, timed.inOrder
	w.settings = settings{
		clock: clock, inOrder: inOrder, workers: oneOf(w, 1, 2, 3, 4, 16), keys: oneOf(w, 1, 2, 3, 5, 20),
		persist: oneOf(w, call.EveryEvent(), call.Every(3*time.Millisecond), call.Every(30*time.Millisecond), call.Every(5*time.Second)),
		links:   clock == timing.WatermarkClock && w.oneIn(2), ticks: w.oneIn(4), cache: !inOrder && w.oneIn(4), heavy: w.oneIn(5),
		failures: !w.oneIn(3), knownLimit: w.oneIn(2), slowCalls: w.oneIn(5), stuckCalls: w.oneIn(4), takeovers: w.oneIn(2),
	}
	w.hasLedger = clock == timing.WatermarkClock && seed%2 == 0
	w.keyBatches = w.hasLedger && !inOrder && seed%3 > 0
	w.toggles = !inOrder && seed%5 > 2 // the check of waiting events needs each one's effect
	w.staysEncoded = seed%7 > 4
	w.holdsTimers = clock == timing.WallClock && seed%3 == 2
	if seed >= firstRowSeed {
		w.becomeRows()
	}
	w.rarity = oneOf(w, 3, 6, 20)
	w.commitTime = oneOf(w, time.Millisecond, 20*time.Millisecond, 200*time.Millisecond)
	faults := []behavior{fails, lacksKey, badOutput, badTimer, largeState, largeEvent}
	if w.oneIn(2) { // a mix of all would rarely repeat one
		faults = []behavior{oneOf(w, faults...), largeState}
	}
	latest, streamTime := int64(1000), int64(0)
	for offset := range oneOf(w, 4, 8, 16, 40, 80) {
		latest += w.rand.Int64N(10)
		e := &inputEvent{offset: offset, key: fmt.Sprint("k", w.rand.IntN(w.keys)), time: latest - w.rand.Int64N(maxJitter)}
		streamTime = max(streamTime, e.time)
		e.streamTime = streamTime
		e.does = oneOf(w, updates, updates, emits, emits, emits, reads, deletes, skips)
		if w.failures && w.oneIn(w.rarity) {
			e.does = oneOf(w, faults...)
		}
		e.delay = w.rand.Int64N(50) - 10
		switch e.does {
		case updates, emits:
			e.timer = oneOf(w, "", "", "", "emit", "silent", "chain")
		case badTimer:
			e.timer = fmt.Sprint("bad", offset)
		case lacksKey:
			e.key = ""
		}
		if w.toggles && w.oneIn(2) {
			e.becomeToggle(w.rand.IntN(w.keys))
		}
		if w.keyBatches {
			e.suitKeyBatches()
		}
		if w.rows != "" {
			e.becomeRow(w)
		}
		w.input = append(w.input, e)
		w.log("input %+v", *e)
	}
	w.brokers = newBrokers(w)
	return w
}

// violation is the panic that ends a failed run.
type violation struct{ error }

func violated(format string, args ...any) { panic(violation{fmt.Errorf(format, args...)}) }

func mustSucceed(err error) {
	if err != nil {
		violated("the flow has ended: %w", err)
	}
}

func (w *world) log(format string, args ...any) {
	if w.trace != nil {
		fmt.Fprintln(w.trace, w.now.UTC().Format("04:05.0000"), fmt.Sprintf(format, args...))
	}
}

func (w *world) run() (err error) {
	defer func() {
		switch r := recover().(type) {
		case nil:
		case violation:
			err = r
		default:
			err = fmt.Errorf("%v\n%s", r, debug.Stack())
		}
	}()
	for w.takeovers && !w.oneIn(4) {
		d := newSimDriver(w)
		d.eventually(w.upTo(oneOf(w, 20*time.Millisecond, 100*time.Millisecond, 8*time.Second)), oneOf(w, d.crash, d.release))
		d.run()
	}
	for isDone := false; !isDone; { // a rejected record ends the ownership of a step of rows
		d := newSimDriver(w)
		d.run()
		isDone = !d.ended
	}
	w.brokers.checkEnd()
	return nil
}

// streamTimeAt returns the stream time after a record. The events are followed by one record that only moves the time.
func (w *world) streamTimeAt(offset int) int64 {
	switch {
	case offset < 0:
		return 0
	case offset == len(w.input):
		return finalTime
	}
	return w.input[offset].streamTime
}

func (w *world) newSpec() *call.Spec {
	encode := func(s string) ([]byte, error) { return []byte(s), nil }
	decode := func(b []byte) (string, error) { return string(b), nil }
	spec := &call.Spec{
		Codec: codecs.Erase(codecs.New("text", 1, encode, decode)), Fold: w.fold, Timer: w.fire,
		Time: timing.Flow(w.clock, false, 0, 0), Workers: w.workers, Persist: w.persist,
		AsError: func(f *failure.Failure) error { return f.Err },
		NewKey: func(a *call.Attempt) *call.Key {
			a.State = new(string)
			return new(call.Key)
		},
	}
	spec.HasLedger = w.hasLedger
	spec.StaysEncoded = w.staysEncoded
	if w.inOrder {
		spec.Time = timing.Flow(w.clock, true, maxJitter*time.Millisecond, 0)
	}
	if w.rows != "" {
		w.adaptToRows(spec)
	}
	if w.links {
		spec.Links = []string{"link"}
	}
	if w.failures {
		spec.Poison = failure.Retry(1, time.Millisecond, failure.DeadLetters("dead events"))
		spec.TimerPoison = failure.DeadLetters("dead timers")
	}
	return spec
}

func (w *world) fold(_ context.Context, k *call.Key, record *kgo.Record) error {
	e := w.input[record.Offset]
	topic := "out"
	switch e.does {
	case fails:
		return errors.New("failed")
	case skips:
		e.skippedAt = effectIn(*k.State.(*string))
		k.Skip()
		return nil
	case toggles:
		toggle(k)
		return nil
	case reads:
		k.Unchanged()
	case deletes:
		k.Delete()
	case updates:
		topic = ""
	case badOutput:
		topic = "bad"
	case largeState:
		topic = []string{"", "out"}[e.offset%2]
		*k.State.(*string) += padding
	}
	if e.isRejected && e.does == emits {
		topic = "bad"
	} else if e.isRejected {
		*k.State.(*string) += padding
	}

	due := k.Now().UnixMilli() + e.delay
	if w.hasLedger && e.does == badTimer { // a replay need not set the same time
		due += int64(len(w.effects) % 7)
	}
	w.perform(k, effect{event: e, sets: e.timer, due: due}, topic)
	return nil
}

func (w *world) fire(_ context.Context, k *call.Key, name string) error {
	w.firedPast[k.KeyString()] = w.wasSetInPast(effectIn(*k.State.(*string)), name)

	switch name {
	case "emit":
		w.perform(k, effect{fired: name}, "out")
	case "silent":
		w.perform(k, effect{fired: name}, "")
	case "chain":
		w.perform(k, effect{fired: name, sets: "emit", due: k.Now().UnixMilli() + 7}, "out")
	default:
		k.Emit(&kgo.Record{Topic: "bad"})
	}
	return nil
}

// perform records an effect, makes it the key's state, and emits it unless topic is empty.
func (w *world) perform(k *call.Key, e effect, topic string) {
	state, id := k.State.(*string), strconv.Itoa(len(w.effects))
	e.key = string(k.Key())
	e.previous = effectIn(*state)
	e.emitted = topic != ""
	e.clock = max(w.effects[e.previous].clock, k.Now().UnixMilli())
	w.effects = append(w.effects, e)
	*state = id + strings.TrimLeft(*state, "0123456789")
	if e.sets != "" {
		k.SetTimer(e.sets, time.UnixMilli(e.due))
	}
	if e.emitted {
		output := &kgo.Record{Topic: topic, Key: k.Key(), Value: []byte(id)}
		if w.heavy {
			output.Headers = heavyHeader
		}
		k.Emit(output)
	}
}

// wasSetInPast reports whether a timer of the key with the given state was due when it was set.
func (w *world) wasSetInPast(state int, name string) bool {
	for id := state; id != 0; id = w.effects[id].previous {
		if e := w.effects[id]; e.sets == name {
			return e.due <= e.clock
		}
	}
	return false
}

// effectIn returns the index of the effect in a state, or 0 if that is empty.
func effectIn(state string) int {
	digits, _, _ := strings.Cut(state, " ")
	id, _ := strconv.Atoi(digits)
	return id
}

// agenda holds what will happen during one ownership, in the order of time.
type agenda struct {
	*world
	items []*agendaItem
}

type agendaItem struct {
	at       time.Time
	do       func()
	external bool
}

// after schedules the partition's own work.
func (a *agenda) after(d time.Duration, do func()) *agendaItem {
	item := &agendaItem{at: a.now.Add(d), do: do}
	i := sort.Search(len(a.items), func(i int) bool { return a.items[i].at.After(item.at) })
	a.items = slices.Insert(a.items, i, item)
	return item
}

// eventually schedules something that progress must not depend on, such as the next poll.
func (a *agenda) eventually(d time.Duration, do func()) { a.after(d, do).external = true }

func (a *agenda) cancel(item *agendaItem) {
	a.items = slices.DeleteFunc(a.items, func(other *agendaItem) bool { return other == item })
}

func (a *agenda) isIdle() bool {
	return !slices.ContainsFunc(a.items, func(item *agendaItem) bool { return !item.external })
}

func (a *agenda) advance() {
	item := a.items[0]
	a.items = slices.Delete(a.items, 0, 1)
	a.now = item.at
	item.do()
}
