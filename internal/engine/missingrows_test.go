package engine

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate/missingrows"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
)

// slowPartition has a record at every offset. Each read times out after a number of records.
type slowPartition struct {
	partitionapi.Partition
	recordsPerRead int64
}

func (p slowPartition) ReadFrom(_ context.Context, _ string, from int64, visit func(*kgo.Record) bool) error {
	for i := range p.recordsPerRead {
		if !visit(&kgo.Record{Offset: from + i}) {
			return nil
		}
	}
	return context.DeadlineExceeded
}

func TestRowsReturnEvenIfNoSingleReadReachesAllOfThem(t *testing.T) {
	d := &driver{p: slowPartition{newPartition(t, "in"), 0}}
	d.repairer.d = d
	d.repairer.found.rows = []missingrows.Row{{Offset: 3}, {Offset: 12}, {Offset: 13}, {Offset: 500}}
	_, _, err := d.repairer.readRowsToRepair(t.Context())
	require.ErrorIs(t, err, context.DeadlineExceeded)

	d.p = slowPartition{d.p, 10}
	for _, want := range [][]int64{{3, 12}, {13}, {500}} {
		records, count, err := d.repairer.readRowsToRepair(t.Context())
		require.NoError(t, err)
		require.Equal(t, want, slices.Sorted(maps.Keys(records)))
		require.Equal(t, len(want), count)
		d.repairer.found.rows = d.repairer.found.rows[count:]
	}
}

// keyedPartition has a record with each of the keys.
type keyedPartition struct {
	partitionapi.Partition
	keys []byte
}

func (p keyedPartition) ReadFrom(_ context.Context, _ string, from int64, visit func(*kgo.Record) bool) error {
	for offset := from; offset < int64(len(p.keys)); offset++ {
		if !visit(&kgo.Record{Offset: offset, Key: p.keys[offset : offset+1]}) {
			break
		}
	}
	return nil
}

func TestThePagesOfAResendHaveTheLastRecordOfEachKeyOnce(t *testing.T) {
	reader := &call.RowReader{KeyOf: func(_ context.Context, record *kgo.Record) (string, error) { return string(record.Key), nil }}
	for seed := range uint64(50) {
		random := rand.New(rand.NewPCG(seed, 0))
		keys := make([]byte, 1+random.IntN(300))
		if seed == 0 {
			keys = make([]byte, 2*scanPortion)
		}
		end := len(keys) - random.IntN(min(len(keys), 5)) // the records after it are left to the poll

		last := make(map[byte]int64)
		for offset := range keys {
			keys[offset] = byte(random.IntN(40))
			if offset < end {
				last[keys[offset]] = int64(offset)
			}
		}

		d := &driver{p: keyedPartition{newPartition(t, "in"), keys}, f: &Flow{}}
		d.f.spec.RowReader = reader
		r := rowRepairer{d: d, found: rowRepairs{resendEnd: int64(end)}}
		maxKeys := 1 + int(40+seed)%41

		var listed []int64
		for r.found.hasWork() {
			require.NoError(t, r.listPage(t.Context(), maxKeys))
			require.LessOrEqual(t, len(r.found.rows), maxKeys)
			for _, row := range r.found.rows {
				listed = append(listed, row.Offset)
			}
			r.found.rows = nil
		}
		require.Equal(t, slices.Sorted(maps.Values(last)), listed, "seed %d", seed)
	}
}
