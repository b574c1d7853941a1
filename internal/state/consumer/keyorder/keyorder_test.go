package keyorder

import (
	"errors"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

type event struct {
	Record
	key  string
	done bool
}

// state is a key's snapshot: the number of events in it, and the source offset of each input.
type state struct {
	count   int
	sources [2]int64 // the offset after the last event
}

func (s state) contains(e *event) bool { return e.Offset < s.sources[e.Input] }

// simulation is an ownership whose workers are coroutines, interleaved at random.
type simulation struct {
	checker Checker
	random  *rand.Rand
	events  []*event
	polled  int // number of events handed to workers
	states  map[string]state
}

func newSimulation(seed uint64, events int) *simulation {
	w := &simulation{random: rand.New(rand.NewPCG(seed, 0)), states: map[string]state{}}
	keys, inputs := 1+w.random.IntN(events/2), 1+w.random.IntN(2)
	var next [2]int64
	for range events {
		input := w.random.IntN(inputs)
		key := fmt.Sprint(w.random.IntN(keys))
		w.events = append(w.events, &event{Input: input, Topic: "in", Offset: next[input], Key: HashKey([]byte(key)), key: key})
		next[input]++
	}
	w.checker.TrackPolled = func() func() bool {
		polled := w.events[:w.polled]
		return func() bool { return !slices.ContainsFunc(polled, func(e *event) bool { return !e.done }) }
	}
	return w
}

var errRetry = errors.New("the write has failed, or its outcome is unknown")

// process counts a batch of one key's events in a random but correct style. pause lets other workers run.
func (w *simulation) process(batch []*event, pause func()) error {
	key, writeEach, derived := batch[0].key, w.random.IntN(2) == 0, w.random.IntN(2) == 0
	read := w.checker.BeginRead([]byte(key))
	pause()
	s := w.states[key]
	if w.random.IntN(2) == 0 { // otherwise the read has the handler's context
		w.checker.NoteUse(read, &batch[0].Record, s.contains(batch[0]), false)
	}
	for i, e := range batch {
		pause()
		if w.checker.NoteUse(read, &e.Record, s.contains(e), true); s.contains(e) {
			continue
		}
		s.count, s.sources[e.Input] = s.count+1, e.Offset+1
		if !writeEach && i < len(batch)-1 {
			continue
		}
		change := Change{Key: []byte(key), Event: &e.Record, OwnKey: true}
		if derived {
			change.Read = read
		}
		for range 1 + w.random.IntN(2) {
			if err := w.write(change, s, pause); err != nil {
				return err
			}
		}
	}
	for _, e := range batch {
		pause()
		if err := w.checker.CheckFinish(&e.Record, []byte(key)); err != nil {
			return err
		}
	}
	for _, e := range batch {
		e.done = true
	}
	return nil
}

func (w *simulation) write(change Change, s state, pause func()) error {
	write, err := w.checker.BeginWrite([]Change{change})
	if err != nil {
		return err
	}
	pause()
	outcome := w.random.IntN(10)
	if outcome > 0 {
		w.states[string(change.Key)] = s
	}
	pause()
	if write.End(outcome == 0); outcome < 2 { // 1 has committed, but the worker gets an error
		return errRetry
	}
	return nil
}

// run processes all events with up to eight workers, which retry everything but an overtaken record. It
// returns the errors of the Checker.
func (w *simulation) run(byKey bool) (violations []error) {
	type worker struct {
		key  string
		step func() (struct{}, bool)
	}
	var workers []worker
	for w.polled < len(w.events) || len(workers) > 0 {
		if w.polled < len(w.events) && len(workers) < 8 && w.random.IntN(3) == 0 {
			batch := w.events[w.polled : w.polled+1]
			key := batch[0].key
			if byKey && slices.ContainsFunc(workers, func(other worker) bool { return other.key == key }) {
				continue
			}
			for w.polled++; w.polled < len(w.events) && w.events[w.polled].key == key && w.random.IntN(3) > 0; w.polled++ {
				batch = batch[:len(batch)+1]
			}
			step, _ := iter.Pull(func(yield func(struct{}) bool) {
				for err := errRetry; err != nil && !errors.Is(err, ErrOvertaken); {
					if err = w.process(batch, func() { yield(struct{}{}) }); errors.Is(err, ErrRule) {
						violations = append(violations, err)
					}
				}
			})
			workers = append(workers, worker{key, step})
		} else if len(workers) > 0 {
			i := w.random.IntN(len(workers))
			if _, running := workers[i].step(); !running {
				workers = slices.Delete(workers, i, i+1)
			}
		}
	}
	return violations
}

// counts returns the number of events of each key, and the number in its state.
func (w *simulation) counts() (want, got map[string]int) {
	want, got = map[string]int{}, map[string]int{}
	for _, e := range w.events {
		want[e.key]++
		got[e.key] = w.states[e.key].count
	}
	return want, got
}

func TestProgramsThatKeepTheRuleGetNoError(t *testing.T) {
	for seed := range uint64(90) {
		w := newSimulation(seed, []int{8, 40, 400}[seed%3])
		require.Empty(t, w.run(true), "seed %d", seed)
		want, got := w.counts()
		require.Equal(t, want, got, "seed %d", seed)
	}
}

func TestAPoolThatIgnoresKeysGetsTheRightResultOrAnError(t *testing.T) {
	wrong := 0
	for seed := range uint64(600) {
		w := newSimulation(seed, []int{4, 4, 6, 8, 12, 12, 20, 40, 40, 400}[seed%10])
		violations := w.run(false)
		if want, got := w.counts(); !maps.Equal(want, got) {
			wrong++
			require.NotEmpty(t, violations, "seed %d: want %v, got %v", seed, want, got)
		}
	}
	require.Greater(t, wrong, 100, "the histories must break the rule")
}

func TestCheckThroughAgreesWithCheckFinish(t *testing.T) {
	failures := 0
	for seed := range uint64(200) {
		w := newSimulation(seed, 20)
		w.run(seed%4 == 0)
		var lost [2]bool
		for _, e := range w.events {
			if w.checker.CheckFinish(&e.Record, []byte(e.key)) != nil {
				lost[e.Input] = true
				failures++
			}
			err := w.checker.CheckThrough(e.Input, e.Offset)
			require.Equal(t, lost[e.Input], errors.Is(err, ErrOvertaken), "seed %d, input %d, offset %d", seed, e.Input, e.Offset)
		}
	}
	require.Greater(t, failures, 20, "the histories must break the rule")
}

func TestMemoryIsBounded(t *testing.T) {
	for passed, limit := range map[bool]int{true: 2 * minKeys, false: 2 * maxKeys} {
		c := Checker{TrackPolled: func() func() bool { return func() bool { return passed } }}
		var shared Record
		for i := range limit + minKeys {
			key := fmt.Append(nil, i)
			c.NoteUse(c.BeginRead(key), &shared, false, false)
			w, err := c.BeginWrite([]Change{{Key: key}, {Key: []byte("hot")}})
			require.NoError(t, err)
			w.End(false)
		}
		require.LessOrEqual(t, len(c.current)+len(c.previous), limit)
		require.Nil(t, c.lastWriteOf("hot").earlierWrite)
		require.Len(t, shared.uses, maxKeyUses)
	}
}
