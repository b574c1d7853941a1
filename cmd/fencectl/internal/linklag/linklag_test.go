package linklag

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/link/ledger"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
)

func TestLagCountsOpenEvents(t *testing.T) {
	var b pack.Builder
	for range 8 {
		require.True(t, b.Add(&pack.Event{Key: []byte("k"), Order: []byte{1}}))
	}
	packed := b.Finish("link")
	lag := func(r *kgo.Record, link ledger.Link, to int64) int64 {
		e := New(link, 0, to)
		for r.Offset = 0; r.Offset < to && e.Add(r); {
			r.Offset++
		}
		return e.Lag()
	}

	for _, to := range []int64{100, 10 * maxOffsets} {
		require.Equal(t, to, lag(new(kgo.Record), ledger.Link{}, to))
		require.Equal(t, 8*to, lag(packed, ledger.Link{}, to))

		link := ledger.Link{End: to - 1, Unsettled: []ledger.Span{{From: 0, To: 2}, {From: to - 2, To: to - 1, Settled: []byte{0b111}}}}
		require.EqualValues(t, 16+5+8, lag(packed, link, to))
	}
}

// A stuck key leaves one event of each pack unprocessed. The ledger has a whole byte for each of these packs.
func TestUnusedBitsOfTheLedgerAreNoEvents(t *testing.T) {
	var b pack.Builder
	for _, key := range []string{"healthy", "stuck"} {
		require.True(t, b.Add(&pack.Event{Key: []byte(key), Order: []byte{1}}))
	}
	packed := b.Finish("link")

	const packs = 10 * maxOffsets
	link := ledger.Link{End: packs}
	for offset := range int64(packs) {
		link.Unsettled = append(link.Unsettled, ledger.Span{From: offset, To: offset + 1, Settled: []byte{0b01}})
	}

	e := New(link, 0, packs)
	for packed.Offset = 0; e.Add(packed); {
		packed.Offset++
	}
	require.EqualValues(t, packs, e.Lag())
}
