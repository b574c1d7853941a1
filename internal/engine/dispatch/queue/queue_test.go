package queue

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// sortKey sorts as events must be folded.
func sortKey(e Event, from SourceRecord) string {
	return fmt.Sprintf("%06d %d %x %06d %03d", e.Time, from.Rank, from.order(e), from.Record.Offset, e.Index)
}

// randomPack returns events after a time, with many ties.
func randomPack(r *rand.Rand, offset, after int64) (from SourceRecord, events []Event) {
	var b pack.Builder
	for range 1 + r.IntN(8) {
		order := faketest.Pick(r, link.Order{1}, link.Order{1, 0}, link.Order{2})
		b.Add(&pack.Event{EventTime: after + 1 + r.Int64N(6), Order: order, Key: []byte("k")})
	}
	from = SourceRecord{Record: b.Finish("link"), Rank: r.IntN(2)}
	from.Record.Offset = offset

	var start int32
	for i, frame := range pack.Pack(from.Record.Value).Frames() {
		e := Event{Time: frame.Time(), Index: int32(i), Start: start}
		start += int32(len(frame))
		if r.IntN(4) == 0 {
			e = Event{Time: e.Time, Index: e.Index, Task: &call.Task{Event: frame.Record(from.Record), FromLink: true}}
		}
		events = append(events, e)
	}
	return from, events
}

func FuzzAQueueAgreesWithASortedList(f *testing.F) {
	for seed := range faketest.Seeds(100) {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, seed uint64) {
		r := rand.New(rand.NewPCG(seed, 0))
		var q Queue
		var want []string
		var clock int64
		limit := faketest.Pick(r, 1, 5000, math.MaxInt)
		q.SetLimit(limit)

		drain := func() {
			q.Advance(clock, time.Time{})
			slices.Sort(want)
			for q.HasNext() {
				isOverLimit := q.Bytes() > limit
				e, from, isDue := q.Next()
				i := slices.Index(want, sortKey(e, from))
				require.Equal(t, e.Time <= clock, isDue)
				require.True(t, (isDue && i == 0) || (!isDue && i >= 0 && isOverLimit), "%s of %q", sortKey(e, from), want)
				want = slices.Delete(want, i, i+1)
			}
			require.Equal(t, len(want), q.Len())
			require.Greater(t, q.Earliest(), clock)
			require.LessOrEqual(t, q.Bytes(), limit)
		}

		for offset := range int64(40) {
			from, events := randomPack(r, offset, clock)
			for _, e := range events {
				want = append(want, sortKey(e, from))
			}
			q.Add(from, events)
			clock += faketest.Pick[int64](r, 0, 0, 1, 3)
			drain()
		}

		clock = format.EndOfTime
		drain()
		require.Zero(t, q.Bytes())
		require.Empty(t, q.byArrival)
	})
}

// addEvents adds a record whose events have consecutive times.
func addEvents(q *Queue, first int64, count int, value []byte) {
	events := make([]Event, count)
	for i := range events {
		events[i].Time = first + int64(i)
	}
	q.Add(SourceRecord{Record: &kgo.Record{Value: value}}, events)
}

func TestWhenAnEventIsSpilled(t *testing.T) {
	const distant = 1_000_000
	for name, c := range map[string]struct {
		events     int
		clockMoves bool
		traffic    []byte // the value of a record that passes through every half second
		want       time.Duration
	}{
		"a quiet link":                                {events: fewEvents, clockMoves: true, want: quietTime},
		"many on a quiet link":                        {events: fewEvents + 1, clockMoves: true, want: maxStall},
		"a clock that stands":                         {events: fewEvents + 1, want: maxStall},
		"a clock that stands while a few events come": {events: 1, traffic: []byte{0}, want: maxStall},
		"a clock that stands in a backlog":            {events: fewEvents + 1, traffic: []byte{0}, want: maxWait},
		"live traffic":                                {events: 1, clockMoves: true, traffic: []byte{0}, want: maxWait},
		"much to be read again":                       {events: 1, clockMoves: true, traffic: make([]byte, maxReplayBytes/64), want: 32 * time.Second},
	} {
		var q Queue
		q.SetLimit(math.MaxInt)
		start := time.Unix(1, 0)
		clock := int64(1)
		q.Advance(clock, start)
		addEvents(&q, distant, c.events, nil)

		var waited time.Duration
		for !q.HasNext() && waited <= maxWait {
			waited += time.Second / 2
			if c.clockMoves {
				clock++
			}
			q.Advance(clock, start.Add(waited))
			if c.traffic != nil {
				addEvents(&q, clock, 1, c.traffic)
				q.Next()
			}
		}
		require.Equal(t, c.want, waited, name)
	}
}

func TestTimeWithoutCPUIsNoStall(t *testing.T) {
	var q Queue
	q.SetLimit(math.MaxInt)
	now := time.Unix(1, 0)
	q.Advance(1, now)
	addEvents(&q, 1_000_000, fewEvents+1, nil)

	for range 3 {
		now = now.Add(2 * maxStall)
		q.Advance(1, now)
		require.False(t, q.HasNext())
	}
	q.Advance(1, now.Add(maxWait))
	require.True(t, q.HasNext(), "the offset must not stay behind for longer")
}

func TestAnEventAtTimeZeroWaitsForTheClockToStart(t *testing.T) {
	var q Queue
	q.SetLimit(math.MaxInt)
	addEvents(&q, 0, 1, nil)
	require.False(t, q.HasNext())

	q.Advance(1, time.Time{})
	require.True(t, q.HasNext())
}

func TestAnEventIsChargedInFull(t *testing.T) {
	require.LessOrEqual(t, int(unsafe.Sizeof(Event{})), eventBytes)
}

func TestAQueueThatIsSlightlyTooSmallSpillsFewEvents(t *testing.T) {
	const events, wait = 1000, 100
	var q Queue
	spilled := 0
	for now := range int64(events) {
		addEvents(&q, now+wait, 1, nil)
		if now == 0 {
			q.SetLimit(q.Bytes() * wait * 9 / 10)
		}

		q.Advance(now, time.Time{})
		for q.HasNext() {
			if _, _, isDue := q.Next(); !isDue {
				spilled++
			}
		}
	}
	require.InDelta(t, events/10, spilled, events/50)
}
