package offsets

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// A random log is polled in random portions. The model sees the whole log: the committable offset starts after
// the last advanced event, and moves on to the next event or to the end of what was read.
func TestCommittableOffsetPassesOffsetsWithoutEvents(t *testing.T) {
	for seed := range uint64(300) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			rng := rand.New(rand.NewPCG(seed, 0))
			h := newHistory(rng)
			for range rng.IntN(200) {
				switch rng.IntN(4) {
				case 0:
					h.poll(rng.IntN(8))
				case 1:
					if len(h.events) > 0 { // in any order, with repeats
						h.advance(h.events[rng.IntN(len(h.events))])
					}
				case 2: // to between two events, as a flow does
					if h.read > h.start && h.committable() < h.read {
						at := h.committable() + rng.Int64N(h.read-h.committable())
						h.advance(&kgo.Record{Offset: at, LeaderEpoch: h.epoch(at)})
					}
				case 3:
					at := h.o.Committable()
					h.o.MarkCommitted(at)
					require.False(t, h.o.Dirty())
				}
				h.check(t)
			}
			h.poll(len(h.log))
			if n := len(h.events); n > 0 {
				h.advance(h.events[n-1])
			}
			h.check(t)
			require.Equal(t, h.read, h.o.Committable().Offset, "no lag")
			require.Empty(t, h.o.mu.gaps, "nothing is left in memory")
		})
	}
}

// history is a log and how far it was read and advanced through.
type history struct {
	o      Tracker
	log    []*kgo.Record // nil at offsets that the consumer does not see
	start  int64
	read   int64
	done   int64 // the offset after the last advanced record
	next   int64
	events []*kgo.Record
}

func newHistory(rng *rand.Rand) *history {
	epoch := int32(0)
	var log []*kgo.Record
	for i := range rng.Int64N(300) + 1 {
		var r *kgo.Record
		switch rng.IntN(5) {
		case 0, 1:
			r = &kgo.Record{Offset: i, LeaderEpoch: epoch}
		case 2, 3:
			r = marker(i, epoch)
		default:
			epoch += rng.Int32N(2)
		}
		log = append(log, r)
	}
	h := &history{log: log, start: rng.Int64N(int64(len(log)))}
	h.read, h.done, h.next = h.start, h.start, h.start
	h.o.Start(Position{h.start, wire.NoEpoch})
	return h
}

func (h *history) poll(n int) {
	var polled []*kgo.Record
	for ; n > 0 && h.next < int64(len(h.log)); h.next++ {
		if r := h.log[h.next]; r != nil {
			polled, n = append(polled, r), n-1
		}
	}
	if len(polled) == 0 {
		return
	}
	in, between := FilterControlRecords(polled, &h.read, nil)
	h.o.AddGaps(between)
	h.events = append(h.events, in.Records...)
}

func (h *history) advance(r *kgo.Record) {
	h.done = max(h.done, r.Offset+1)
	h.o.Advance(After(r))
}

func (h *history) isEvent(at int64) bool { return h.log[at] != nil && !h.log[at].Attrs.IsControl() }

// beyond returns the first event offset from at on, or the end of what was read.
func (h *history) beyond(at int64) int64 {
	for at < h.read && !h.isEvent(at) {
		at++
	}
	return at
}

func (h *history) committable() int64 { return h.beyond(h.done) }

// epoch returns the leader epoch of the last record at or below an offset.
func (h *history) epoch(at int64) int32 {
	for ; at >= 0; at-- {
		if h.log[at] != nil {
			return h.log[at].LeaderEpoch
		}
	}
	return wire.NoEpoch
}

func (h *history) check(t *testing.T) {
	t.Helper()
	want, got := h.committable(), h.o.Committable()
	require.Equal(t, want, got.Offset)
	if want > h.start {
		// The epoch must match the log, or else the offset would look truncated.
		require.GreaterOrEqual(t, got.Epoch, h.epoch(want-1))
		if want < int64(len(h.log)) && h.log[want] != nil {
			require.LessOrEqual(t, got.Epoch, h.log[want].LeaderEpoch)
		}
	}
	for at := h.start; at <= h.read; at++ {
		if want, got := h.beyond(max(at, h.done)), h.o.CommittableAfter(Position{Offset: at}).Offset; want != got { // require is slow
			t.Fatalf("with an advance to %d: want %d, got %d", at, want, got)
		}
	}
}

// marker returns a transaction marker, as kgo delivers it.
func marker(at int64, epoch int32) *kgo.Record {
	return &kgo.Record{Offset: at, LeaderEpoch: epoch, Attrs: kgo.NewRecordAttrs(kgo.RecordAttrsOpts{Transactional: true, Control: true})}
}

// A handler that never advances may read for months.
func TestNumberOfGapsIsBounded(t *testing.T) {
	var o Tracker
	o.Start(Position{0, wire.NoEpoch})
	next, last := int64(0), &kgo.Record{}
	for at := int64(0); at < 6*maxGaps; at += 3 { // an event, an aborted record, a marker
		last = &kgo.Record{Offset: at}
		_, between := FilterControlRecords([]*kgo.Record{last, marker(at+2, 0)}, &next, nil)
		o.AddGaps(between)
	}
	require.Len(t, o.mu.gaps, maxGaps)
	require.Zero(t, o.Committable().Offset)
	o.Advance(After(&kgo.Record{Offset: 0}))
	require.EqualValues(t, 1, o.Committable().Offset, "the offset stops at a gap that was dropped")
	o.Advance(After(last))
	require.Equal(t, next, o.Committable().Offset)
	require.Empty(t, o.mu.gaps)
}
