package cursor

import (
	"fmt"
	"maps"
	"runtime"
	"testing"
	"time"
	"weak"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Released memory is reused, and unreleased memory is not.
func TestReleasedMemoryIsUsedAgain(t *testing.T) {
	for name, c := range map[string]struct {
		codec kgo.CompressionCodec
		again bool // the decompression buffers are reused
	}{
		"compressed":   {kgo.ZstdCompression(), true},
		"uncompressed": {kgo.NoCompression(), false},
	} {
		t.Run(name, func(t *testing.T) {
			b := newFixture(t)
			cl := b.client(kgo.ProducerBatchCompression(c.codec))
			value := make([]byte, 10_000)
			for i := range 4 {
				require.NoError(t, cl.ProduceSync(b.Ctx, &kgo.Record{Key: fmt.Append(nil, i), Value: value}).FirstErr())
			}
			cur := b.cursor().Reuse()
			// read returns the addresses of the first record and of all values.
			read := func(release bool) (*kgo.Record, map[*byte]bool) {
				batch, err := cur.Fetch(b.Ctx, 0)
				require.NoError(t, err)
				require.Len(t, batch.Records, 4)
				values := make(map[*byte]bool)
				for i, r := range batch.Records {
					require.Equal(t, fmt.Sprint(i), string(r.Key))
					require.Equal(t, value, r.Value)
					values[&r.Value[0]] = true
				}
				if release {
					batch.Release()
				}
				return batch.Records[0], values
			}
			released, before := read(true)
			kept, after := read(false)
			require.Same(t, released, kept)
			require.Equal(t, c.again, maps.Equal(before, after))
			next, others := read(true)
			require.NotSame(t, kept, next, "it is in use")
			for at := range after {
				require.False(t, others[at])
			}
			require.Equal(t, "0", string(kept.Key))
		})
	}
}

// A released batch does not keep its fetch response in memory.
func TestReleasedRecordsDoNotRetainTheResponse(t *testing.T) {
	b := newFixture(t)
	plain := b.client(kgo.ProducerBatchCompression(kgo.NoCompression()))
	require.NoError(t, plain.ProduceSync(b.Ctx, &kgo.Record{Key: []byte("k"), Value: make([]byte, 100_000)}).FirstErr())
	c := b.cursor().Reuse()
	batch, err := c.Fetch(b.Ctx, 0)
	require.NoError(t, err)
	at := weak.Make(&batch.Records[0].Value[0])
	batch.Release()
	batch = Batch{}
	// The client goroutine that delivered the response may still reference it.
	require.Eventually(t, func() bool { runtime.GC(); return at.Value() == nil }, 10*time.Second, time.Millisecond)
	runtime.KeepAlive(c)
}

// Arenas serve many small batches and one that needs more than an arena.
func TestArenasFitAnyBatch(t *testing.T) {
	var b buffers
	seen := make(map[*kgo.Record]bool)
	lend := func(n int) {
		rs := b.GetRecords(n)
		require.Len(t, rs, n)
		require.Equal(t, n, cap(rs), "a batch's capacity must not overlap the next batch")
		for i := range rs {
			require.False(t, seen[&rs[i]])
			seen[&rs[i]] = true
		}
	}
	for _, n := range []int{1, 1, arenaRecords - 2, 1, arenaRecords, 3 * arenaRecords, 2} {
		lend(n)
	}
	release := b.finishPart()
	lend(5)
	release()
	rs := b.GetRecords(2 * arenaRecords)
	require.True(t, seen[&rs[0]], "the largest arena is free again")
}
