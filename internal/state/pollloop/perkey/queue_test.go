package perkey_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/state/pollloop/parked"
	"github.com/kafkafence/persistence/internal/state/pollloop/perkey"
	"github.com/kafkafence/persistence/internal/state/table"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// record is a task whose function reads some states, and then may replace each with a digest of all that it has read.
type record struct {
	perkey.Task
	key     string
	states  []string // in the order of the reads; a state may occur several times
	failsIf int      // the function fails if its digest ends in this digit; negative for never

	starts    int
	lastStart int // in the count of schedule.starts
	isEarly   bool
	reads     int // of the running call
	digest    int
	uses      map[string]*parked.Use
}

func (r *record) read(value int) { r.digest = (r.digest*31 + value + int(r.Number())) % 1_000_003 }
func (r *record) fails() bool    { return r.digest%10 == r.failsIf }
func (r *record) writes() bool   { return r.digest%3 > 0 && !r.fails() }

func (r *record) id() parked.CallID {
	return parked.CallID(3*r.Number() + int64(r.starts))
}

// schedule drives a Queue and parked.Writes as the dispatcher does, one random step at a time.
type schedule struct {
	*testing.T
	rng      *rand.Rand
	queue    perkey.Queue
	parked   parked.Writes
	states   map[string]int
	records  []*record
	running  []*record
	finished int
	started  int64 // the highest number of a task that has started
	failure  *record

	starts         int
	lastStartOfKey map[string]int // of its last finished record
}

func (s *schedule) add(sharesStates bool) {
	r := &record{key: faketest.Pick(s.rng, "", "a", "b", "c", "d", "e"), failsIf: -1}
	if r.key != "" {
		r.states = []string{r.key}
	}
	for sharesStates && s.rng.IntN(3) == 0 {
		shared := []string{faketest.Pick(s.rng, "a", "b", "total")}
		r.states = append(r.states, slices.Repeat(shared, 1+s.rng.IntN(4))...)
	}
	if s.rng.IntN(20) == 0 {
		r.failsIf = s.rng.IntN(10)
	}

	r.Value = r
	s.queue.Add(&r.Task, r.key, 1)
	s.records = append(s.records, r)
}

func (s *schedule) start() {
	task := s.queue.Start()
	if task == nil {
		return
	}

	r := task.Value.(*record)
	overlaps := slices.ContainsFunc(s.running, func(other *record) bool { return r.key != "" && other.key == r.key })
	require.False(s, overlaps, "two calls of one key")
	r.starts++
	s.starts++
	r.lastStart = s.starts
	r.isEarly = !s.queue.IsOldest(task)
	require.Equal(s, r != s.records[s.finished], r.isEarly)
	require.True(s, r.starts <= 2 || (r.starts == 3 && !r.isEarly), "a third start is the last, and in the task's turn")

	r.reads, r.digest, r.uses = 0, 0, map[string]*parked.Use{}
	s.running = append(s.running, r)
	s.started = max(s.started, r.Number())
}

// advance lets a running call read its next state, or return.
func (s *schedule) advance(i int) {
	r := s.running[i]
	if r.reads < len(r.states) {
		key := r.states[r.reads]
		r.reads++
		if r.uses[key] == nil {
			r.uses[key] = new(parked.Use)
		}
		value := s.states[key]
		if version := s.parked.Read(r.uses[key], []byte(key), r.id()); version != nil {
			value = int(version.Source)
		}
		r.read(value)
		return
	}

	if r.IsOutdated() {
		s.leave(r, false)
	} else if r.writes() {
		for _, use := range r.uses {
			use.Park(r.id(), &table.Version{Source: int64(r.digest)})
		}
	}
	s.queue.Park(&r.Task, 1, r.fails())
	s.running = slices.Delete(s.running, i, i+1)
}

func (r *record) mustRepeat() bool {
	for _, use := range r.uses {
		if !use.IsCurrent(r.id()) {
			return true
		}
	}
	return false
}

func (s *schedule) leave(r *record, takesEffect bool) {
	for key, use := range r.uses {
		if takesEffect && r.writes() {
			s.states[key] = r.digest
		}
		s.parked.Leave(use, r.id(), takesEffect)
	}
}

func (s *schedule) takeTurn() {
	r := s.queue.Due().Value.(*record)
	require.Same(s, s.records[s.finished], r)

	switch {
	case r.mustRepeat():
		require.True(s, r.isEarly, "a call that has started in its turn is current")
		for task := range s.queue.Parked() {
			if task.Value.(*record).mustRepeat() {
				s.queue.Repeat(task, func(dropped *perkey.Task) { s.leave(dropped.Value.(*record), false) })
			}
		}
	case r.fails():
		s.leave(r, false)
		s.failure = r
		s.queue.Abort()
	default:
		require.Greater(s, r.lastStart, s.lastStartOfKey[r.key], "the last calls of a key are in order")
		if r.key != "" {
			s.lastStartOfKey[r.key] = r.lastStart
		}
		s.leave(r, true)
		s.queue.Finish()
		s.finished++
	}
}

func (s *schedule) step() {
	switch choice := s.rng.IntN(5); {
	case choice == 0 && s.queue.Due() != nil:
		s.takeTurn()
	case choice <= 2 && len(s.running) > 0:
		s.advance(max(s.rng.IntN(len(s.running)), s.rng.IntN(len(s.running)))) // older calls tend to be slow
	case choice == 3:
		s.start()
	}
	require.Len(s, slices.Collect(s.queue.Running()), len(s.running))
}

// requireSequential runs the finished records and the failed one again, one at a time.
func (s *schedule) requireSequential() {
	states := map[string]int{}
	for _, r := range s.records {
		if r.Number() > int64(s.finished) && r != s.failure {
			break
		}

		got := r.digest
		r.digest = 0
		for _, key := range r.states {
			r.read(states[key])
		}
		require.Equal(s, r.digest, got, "the reads of record %d", r.Number())
		for _, key := range r.states {
			if r.writes() {
				states[key] = r.digest
			}
		}
	}
	require.Equal(s, states, s.states)
}

func TestRandomSchedulesGiveTheSequentialResults(t *testing.T) {
	for seed := range faketest.Seeds(400) {
		t.Run(fmt.Sprintf("seed %d", seed), func(t *testing.T) {
			s := &schedule{T: t, rng: rand.New(rand.NewPCG(seed, 0)), states: map[string]int{}, lastStartOfKey: map[string]int{}}
			s.queue.MaxResultBytes = faketest.Pick(s.rng, 0, 3, 1000, 1000)
			sharesStates, drains := seed%4 > 0, s.rng.IntN(3) == 0
			for len(s.records) < 100 {
				for range s.rng.IntN(20) {
					s.add(sharesStates)
				}
				for range s.rng.IntN(200) {
					s.step()
				}
			}

			want := len(s.records)
			if drains {
				s.queue.Drain()
				want = int(s.started)
			}
			for !s.queue.IsIdle() {
				s.step()
			}

			s.requireSequential()
			if s.failure == nil {
				require.Equal(t, want, s.finished, "the queue is idle too early or too late")
				require.Equal(t, len(s.records)-want, s.queue.Bytes())
			}
			if !sharesStates {
				require.False(t, slices.ContainsFunc(s.records, func(r *record) bool { return r.starts > 1 }), "a task with only its own state was repeated")
			}
		})
	}
}

// newQueue returns a queue with that many tasks without a key.
func newQueue(tasks int) *perkey.Queue {
	q := &perkey.Queue{MaxResultBytes: 10}
	for range tasks {
		q.Add(new(perkey.Task), "", 1)
	}
	return q
}

func startAll(q *perkey.Queue) (started []*perkey.Task) {
	for task := q.Start(); task != nil; task = q.Start() {
		started = append(started, task)
	}
	return started
}

func TestOnlyEarlierTasksStartWhileAFailedOrLargeResultIsParked(t *testing.T) {
	for _, hasFailed := range []bool{false, true} {
		q := newQueue(3)
		first, second := q.Start(), q.Start()
		if hasFailed {
			q.Park(second, 0, true)
		} else {
			q.Park(second, q.MaxResultBytes+1, false)
		}
		require.Nil(t, q.Start())

		q.Park(first, 0, false)
		q.Finish()
		q.Repeat(q.Due(), func(*perkey.Task) {})
		require.Same(t, second, q.Start())
	}
}

func TestARepeatHalvesTheWindowAndSuccessesDoubleIt(t *testing.T) {
	q := newQueue(200)
	var started []*perkey.Task
	for range 8 {
		started = append(started, q.Start())
	}
	for _, task := range started {
		q.Park(task, 0, false)
	}
	q.Repeat(q.Due(), func(*perkey.Task) {})

	var rounds []int // how many tasks start together
	for q.Len() > 0 {
		started = startAll(q)
		rounds = append(rounds, len(started))
		for _, task := range started {
			q.Park(task, 0, false)
		}
		for q.Due() != nil {
			q.Finish()
		}
	}
	require.Equal(t, []int{1, 4, 8, 16, 32, 64, 8}, slices.Compact(rounds))
}

func TestNothingStartsAfterAnAbort(t *testing.T) {
	q := newQueue(3)
	q.Park(q.Start(), 0, true)
	q.Abort()
	q.Drain()
	require.Nil(t, q.Start())
	require.True(t, q.IsIdle())
}
