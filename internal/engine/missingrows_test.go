package engine

import (
	"context"
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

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
