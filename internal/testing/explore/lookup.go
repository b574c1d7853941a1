package explore

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

const (
	tombstoneRetention = 10 * time.Second // the lookup table's delete.retention.ms
	lookupKeys         = 30
)

// lookupTable is a compacted topic that a plain producer writes, and a view of it. Unlike in a
// snapshot topic, keys move when partitions are added, tombstones expire, and retention deletes rows.
type lookupTable struct {
	s          *runner
	table      flow.ViewConfig[int]
	view       *flow.View[int]
	partitions atomic.Int32
	latest     map[string]*kgo.Record // the last record written for each key
}

func (s *runner) newLookupTable() *lookupTable {
	t := &lookupTable{s: s, table: flow.ViewConfig[int]{Topic: s.topic("lookup"), Codec: flow.JSON[int](1)}, latest: make(map[string]*kgo.Record)}
	t.partitions.Store(2)
	s.w.CreateTopic(t.table.Topic, 2, map[string]string{"cleanup.policy": "compact,delete", "delete.retention.ms": fmt.Sprint(tombstoneRetention.Milliseconds())})
	if s.Seed%4 == 0 {
		t.put(0, []byte("undecodable, and replaced below"))
	}
	for key := range lookupKeys {
		t.put(key, []byte("0"))
	}
	t.view = follow(s, t.table)
	return t
}

func (t *lookupTable) put(number int, value []byte) {
	key := fmt.Sprint("row", number)
	r := &kgo.Record{Topic: t.table.Topic, Partition: t.s.partitionOf(key, t.partitions.Load()), Key: []byte(key), Value: value}
	if err := t.s.w.Admin.ProduceSync(t.s.w.Ctx, r).FirstErr(); err != nil {
		t.s.logf("writing %s of the lookup table: %v", key, err)
		return
	}
	t.latest[key] = r
}

// write updates and deletes rows until done is closed.
func (t *lookupTable) write(done <-chan struct{}) {
	r := rand.New(rand.NewPCG(t.s.Seed, 5))
	for n := 1; !ended(done, time.Second); n++ {
		t.put(r.IntN(lookupKeys), faketest.Pick(r, nil, fmt.Append(nil, n)))
	}
}

func (t *lookupTable) grow() {
	all, err := kadm.NewClient(t.s.w.Admin).CreatePartitions(t.s.w.Ctx, 1, t.table.Topic)
	require.NoError(t.s.w, errors.Join(err, all.Error()))
	t.s.w.Admin.ForceMetadataRefresh()
	t.partitions.Add(1)
}

func (t *lookupTable) trim() {
	w := t.s.w
	for id := range t.partitions.Load() {
		start, err := wire.ListOffset(w.Ctx, w.Admin, t.table.Topic, id, wire.LogStart, false)
		if err == nil {
			start = (start + w.End(t.table.Topic, id)) / 2
			err = fakekafka.DeleteRecords(t.s.c, t.table.Topic, id, start)
		}
		t.s.logf("  partition %d of the lookup table starts at %d: %v", id, start, err)
	}
}

// check compares views with the newest record that the topic still has of each key.
func (t *lookupTable) check() {
	newest := make(map[string]*kgo.Record)
	for id := range t.partitions.Load() {
		for _, r := range t.s.w.Read(t.table.Topic, id) {
			if other := newest[string(r.Key)]; other == nil || !r.Timestamp.Before(other.Timestamp) {
				newest[string(r.Key)] = r
			}
		}
	}
	want, superseded := make(map[string]string), make(map[string]bool)
	for key, r := range newest {
		if r.Value != nil {
			want[key] = string(r.Value)
			// The key moved, and its later records are gone. A view that saw them need not restore this row.
			superseded[key] = r.Partition != t.latest[key].Partition
		}
	}
	checkViews(t.s, t.view, t.table, strconv.Itoa, want, superseded)
}
