package flow_test

import (
	"context"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// These tests keep what a call receives or hands over. That is a mistake, but must never expose another key's data.

// numberedTime is the timestamp of the event whose key and value are the given number.
func numberedTime(n string) time.Time {
	i, _ := strconv.Atoi(n)
	return time.UnixMilli(int64(1000 + i))
}

// produceNumbered produces several polls that are large enough for their memory to be reused, and returns the number
// of events once they are committed.
func produceNumbered(c *persistencetest.Cluster) (n int) {
	for range 3 {
		var poll []*kgo.Record
		for range 1100 {
			r := keyed(strconv.Itoa(n), strconv.Itoa(n))
			r.Timestamp, n = numberedTime(string(r.Key)), n+1
			poll = append(poll, r)
		}
		c.Produce(poll...)
		c.Eventually("the events are committed", func() bool { return c.Committed(0) == int64(n) })
	}
	return n
}

// keptRecords remembers records together with the key that they had.
type keptRecords struct{ keys sync.Map }

func (k *keptRecords) keep(r *kgo.Record) *kgo.Record {
	k.keys.Store(r, string(r.Key))
	return r
}

func (k *keptRecords) requireUnchanged(t *testing.T, want int) {
	n := 0
	for r, key := range k.keys.Range {
		require.Equal(t, key, string(r.(*kgo.Record).Key))
		require.Equal(t, key, string(r.(*kgo.Record).Value))
		n++
	}
	require.Equal(t, want, n, "each call has its own records")
}

func TestAKeptKeyNeitherShowsNorChangesAnotherKey(t *testing.T) {
	tier.Long(t)
	bubble(t, func(c *persistencetest.Cluster) {
		type keptKey struct {
			*flow.Key[string]
			name string
		}
		var keys []keptKey
		var records keptRecords
		seen := flow.NewMap[string]("seen", flow.JSON[int](1))
		f := c.Start(service(flow.Spec[string]{Codec: flow.JSON[string](1), Workers: 1, Clock: flow.WatermarkClock, Collections: []flow.Collection{seen},
			Fold: func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
				if len(keys) > 0 {
					old := keys[len(keys)-1]
					assert.Equal(t, numberedTime(old.name), old.EventTime())
					assert.Panics(t, func() { seen.Of(old.Key) })
					old.Emit(&kgo.Record{Topic: "out", Value: []byte("through a kept Key")})
					old.SetTimer("without a Spec.Timer, this ends the flow", time.UnixMilli(1))
					old.ExpireAt(time.UnixMilli(1))
					old.ReportLate(e)
					old.Skip()
					old.Unchanged()
					old.Delete()
				}
				k.State, keys = string(records.keep(e).Value), append(keys, keptKey{k, string(e.Key)})
				k.Emit(records.keep(&kgo.Record{Topic: "out", Key: e.Key, Value: e.Value}))
				return nil
			}}))
		n := produceNumbered(c)
		require.NoError(t, f.Stop())
		records.requireUnchanged(t, 2*n)
		require.Len(t, keys, n)
		for _, k := range keys {
			require.Equal(t, []string{k.name, k.name}, []string{string(k.Key.Key()), k.State})
			require.Equal(t, numberedTime(k.name), k.Now())
			require.Regexp(t, "/0/"+k.name+"/0$", k.EventID())
		}
		require.Len(t, c.Read("out"), n)
		snapshots := c.Read(c.Snapshots())
		require.Len(t, snapshots, n)
		for _, s := range snapshots {
			require.Equal(t, strconv.Quote(string(s.Key)), string(s.Value))
		}
	})
}

func TestTheKeptRecordsOfATransformDoNotChange(t *testing.T) {
	tier.Long(t)
	bubble(t, func(c *persistencetest.Cluster) {
		var records keptRecords
		f := c.Start(transform(flow.Transform{Workers: 2, Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			return []*kgo.Record{records.keep(&kgo.Record{Topic: "out", Key: records.keep(e).Key, Value: e.Value})}, nil
		}}))
		n := produceNumbered(c)
		require.NoError(t, f.Stop())
		records.requireUnchanged(t, 2*n)
		outputs := c.Read("out")
		require.Len(t, outputs, n)
		for i, o := range outputs {
			require.Equal(t, strconv.Itoa(i), string(o.Value))
		}
	})
}
