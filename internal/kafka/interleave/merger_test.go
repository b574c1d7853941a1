package interleave

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

const (
	limit = 200 * time.Millisecond
	never = 1000 * time.Hour
)

var epoch = time.Unix(1e9, 0)

// entry is one offset of a simulated log.
type entry struct {
	record   *kgo.Record // nil: aborted or compacted, and invisible to the consumer
	written  time.Duration
	readable time.Duration // when the last stable offset passes it
	released bool
}

type simulatedInput struct {
	log      []entry
	fetched  []*kgo.Record
	position int64
	excused  int64 // the highest End of a reported expiry
}

type event struct {
	at time.Duration
	do func()
}

// simulation drives a Merger with random delays and failures. It calls Next only when a driver would.
type simulation struct {
	*testing.T
	random *rand.Rand
	merger *Merger
	inputs []*simulatedInput
	now    time.Duration
	wake   time.Time
	events []event
}

func (s *simulation) delay() time.Duration {
	scales := []time.Duration{time.Millisecond, time.Millisecond, limit, 20 * limit}
	return time.Duration(s.random.Int64N(int64(scales[s.random.IntN(len(scales))])))
}

func (s *simulation) at(at time.Duration, do func()) {
	i := len(s.events)
	for i > 0 && s.events[i-1].at > at {
		i--
	}
	s.events = slices.Insert(s.events, i, event{at, do})
}

func (s *simulation) addInput() {
	in := new(simulatedInput)
	var written, readable, arrives time.Duration
	timestamp, backlog := epoch, s.random.IntN(20)
	for offset := range s.random.IntN(25) {
		if offset > backlog {
			written += s.delay()
		}
		switch readable = max(readable, written); s.random.IntN(60) {
		case 0:
			readable = never
		case 1, 2, 3, 4, 5, 6:
			readable = max(readable, written+s.delay())
		}
		e := entry{written: written, readable: readable}
		if s.random.IntN(4) > 0 {
			timestamp = timestamp.Add(time.Duration(s.random.IntN(3)) * time.Millisecond)
			e.record = &kgo.Record{Partition: int32(len(s.inputs)), Offset: int64(offset), Timestamp: timestamp}
		}
		if in.log = append(in.log, e); e.record != nil && readable < never {
			arrives = max(arrives, readable) + s.delay()
			s.at(arrives, func() {
				in.fetched, in.position = append(in.fetched, e.record), e.record.Offset+1
				s.poll()
			})
		}
	}
	s.inputs = append(s.inputs, in)
}

// addPassivePeriods limits the steps and makes inputs Passive for a while. Neither may change the order.
func (s *simulation) addPassivePeriods() {
	s.merger.SetMaxRecords(1 + s.random.IntN(4))
	for range 5 {
		input, from := s.random.IntN(len(s.inputs)), s.delay()
		s.at(from, func() { s.merger.SetMode(input, Passive); s.poll() })
		s.at(from+s.delay(), func() { s.merger.SetMode(input, Free); s.poll() })
	}
}

func (s *simulation) answer(q Query) Answer {
	a, log := Answer{Next: q.From}, s.inputs[q.Input].log
	if s.random.IntN(5) == 0 {
		return Answer{Err: errors.New("no leader")}
	}
	for _, e := range log {
		if e.written <= s.now {
			a.End++
		}
		if e.readable <= s.now {
			a.Stable++
		}
	}
	for a.Next < q.To && log[a.Next].record == nil {
		a.Next++
	}
	return a
}

func (s *simulation) poll() {
	now := epoch.Add(s.now)
	for i, in := range s.inputs {
		if s.merger.Empty(i) {
			s.merger.Add(i, in.fetched, in.position, 0, now)
			in.fetched = nil
		}
	}
	step := s.merger.Next(now)
	for _, q := range step.Queries {
		s.at(s.now+s.delay(), func() {
			a := s.answer(q)
			s.at(s.now+s.delay(), func() {
				s.merger.Answer(q, a, epoch.Add(s.now))
				s.poll()
			})
		})
	}
	if !step.Wake.IsZero() && !step.Wake.Equal(s.wake) {
		require.True(s, step.Wake.After(now), "busy loop")
		s.wake = step.Wake
		s.at(step.Wake.Sub(epoch), s.poll)
	}
	for _, w := range step.Expired {
		in := s.inputs[w.Input]
		require.Greater(s, in.log[w.Position].readable, in.log[w.Position].written, "an expiry without a transaction")
		in.excused = max(in.excused, w.End)
	}
	for _, r := range step.Records {
		s.checkRelease(r)
	}
	if len(step.Records) > 0 {
		s.poll()
	}
}

// checkRelease is the model. A record may overtake an older one that was written before it only if a transaction kept
// that one unreadable for the whole limit, and the expiry was reported.
func (s *simulation) checkRelease(r *kgo.Record) {
	own := &s.inputs[r.Partition].log[r.Offset]
	require.False(s, own.released, "released twice")
	own.released = true
	for _, in := range s.inputs {
		for _, e := range in.log {
			switch o := e.record; {
			case o == nil || e.released || e.written > own.written:
			case o.Partition == r.Partition:
				require.Greater(s, o.Offset, r.Offset, "offset order")
			case o.Timestamp.Before(r.Timestamp) || o.Timestamp.Equal(r.Timestamp) && o.Partition < r.Partition:
				require.Greater(s, e.readable, own.written+s.merger.transactionWait, "overtook a readable record")
				require.Less(s, o.Offset, in.excused, "overtook a record without a report")
			}
		}
	}
}

func TestOrderDoesNotDependOnDelays(t *testing.T) {
	for seed := range faketest.Seeds(1000) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			s := &simulation{T: t, random: rand.New(rand.NewPCG(seed, 0))}
			for range 2 + s.random.IntN(3) {
				s.addInput()
			}
			s.merger = New(len(s.inputs), []time.Duration{time.Millisecond, limit, 3 * refreshInterval}[seed%3])
			if seed%2 == 1 {
				s.addPassivePeriods()
			}
			for len(s.events) > 0 {
				e := s.events[0]
				s.events, s.now = s.events[1:], e.at
				require.True(t, s.now < time.Hour, "the merge never finishes")
				e.do()
			}
			for _, in := range s.inputs {
				for _, e := range in.log {
					require.Equal(t, e.record != nil && e.readable < never, e.released)
				}
			}
		})
	}
}

func TestModes(t *testing.T) {
	for mode, want := range map[Mode][][]int64{Free: {{1, 2}, {3}, {4, 5}}, Passive: {{1, 2}, {3}}, Stopped: {{3}}} {
		m := New(2, 0)
		m.SetMaxRecords(2)
		m.SetMode(0, mode)
		for input, times := range [][]int64{{1, 2, 4, 5}, {3}} {
			var records []*kgo.Record
			for _, at := range times {
				records = append(records, &kgo.Record{Offset: at})
			}
			m.Add(input, records, 6, 0, epoch)
			m.SetTimes(input, times)
		}
		var got [][]int64
		for step := m.Next(epoch); len(step.Records) > 0; step = m.Next(epoch) {
			var times []int64
			for _, r := range step.Records {
				times = append(times, r.Offset)
			}
			got = append(got, times)
		}
		require.Equal(t, want, got, "mode %d", mode)
	}
}

func TestAStoppedInputIsNotAwaited(t *testing.T) {
	m := waiting(t, 9)
	require.NotEmpty(t, m.Next(epoch).Waits)
	m.SetMode(1, Stopped)
	require.Len(t, m.Next(epoch).Records, 1)
}

// waiting returns a Merger whose input 0 has a record, and whose input 1 is at offset 5 of a log with this end.
func waiting(t *testing.T, end int64) *Merger {
	m := New(2, limit)
	m.Add(0, []*kgo.Record{{}}, 1, 0, epoch)
	m.Add(1, nil, 5, 0, epoch)
	queries := m.Next(epoch).Queries
	require.Len(t, queries, 1)
	m.Answer(queries[0], Answer{End: end}, epoch)
	return m
}

func TestAnIdleInputCostsOneLookup(t *testing.T) {
	require.Len(t, waiting(t, 5).Next(epoch).Records, 1)
}

func TestBoundsAtTheDeadline(t *testing.T) {
	for name, c := range map[string]struct {
		answer           Answer
		records, expired int
	}{
		"open transaction":  {Answer{End: 9, Stable: 5}, 1, 1},
		"truncated log":     {Answer{End: 5, Stable: 5}, 1, 0},
		"committed records": {Answer{End: 9, Stable: 6}, 0, 0},
		"no leader":         {Answer{Err: errors.New("no leader")}, 0, 0},
	} {
		m, deadline := waiting(t, 9), epoch.Add(limit)
		require.Equal(t, deadline, m.Next(epoch).Wake, name)
		m.Answer(m.Next(deadline).Queries[0], c.answer, deadline)
		step := m.Next(deadline)
		require.Len(t, step.Records, c.records, name)
		require.Len(t, step.Expired, c.expired, name)
	}
}
