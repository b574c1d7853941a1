package kit

import (
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Records makes snapshot records of keys and values in turn.
func (w *Env) Records(partition int32, pairs ...string) []*kgo.Record {
	var rs []*kgo.Record
	for i := 0; i < len(pairs); i += 2 {
		rs = append(rs, &kgo.Record{Topic: w.State, Partition: partition, Key: []byte(pairs[i]), Value: []byte(pairs[i+1])})
	}
	return rs
}

// Put writes keys and values in turn to snapshot partition 0, past the library
// and without a transaction.
func (w *Env) Put(pairs ...string) {
	w.Helper()
	require.NoError(w, w.Admin.ProduceSync(w.Ctx, w.Records(0, pairs...)...).FirstErr())
}

// PutMuch writes n records of 900 kB, with keys from "0" on, so that a recovery
// of snapshot partition 0 needs a fetch for every four or five of them. It
// returns the last one's offset.
func (w *Env) PutMuch(n int) int64 {
	w.Helper()
	cl := w.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ProducerBatchMaxBytes(1000000))
	value := make([]byte, 900_000)
	rand.NewChaCha8([32]byte{}).Read(value)
	var last int64
	for i := range n {
		r := &kgo.Record{Topic: w.State, Key: fmt.Append(nil, i), Value: value}
		require.NoError(w, cl.ProduceSync(w.Ctx, r).FirstErr())
		last = r.Offset
	}
	return last
}

// Foreign is a transactional producer that is not the library's.
type Foreign struct {
	*kgo.Client
	ID string
	w  *Env
}

// Foreign makes one. It does not time out while a story runs.
func (w *Env) Foreign(name string, opts ...kgo.Opt) *Foreign {
	w.Helper()
	id := w.Input + "-" + name
	all := []kgo.Opt{kgo.TransactionalID(id), kgo.TransactionTimeout(5 * time.Minute),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(10 * time.Millisecond)}
	return &Foreign{ID: id, w: w, Client: w.Client(append(all, opts...)...)}
}

// Begin opens a transaction and writes keys and values in turn to snapshot
// partition 0.
func (f *Foreign) Begin(pairs ...string) {
	f.w.Helper()
	require.NoError(f.w, f.BeginTransaction())
	require.NoError(f.w, f.ProduceSync(f.w.Ctx, f.w.Records(0, pairs...)...).FirstErr())
}

// BeginOn opens a transaction on several snapshot partitions.
func (f *Foreign) BeginOn(partitions ...int32) {
	f.w.Helper()
	require.NoError(f.w, f.BeginTransaction())
	for _, id := range partitions {
		require.NoError(f.w, f.ProduceSync(f.w.Ctx, f.w.Records(id, "open", "1")...).FirstErr())
	}
}

// End commits or aborts, and waits until readers see it.
func (f *Foreign) End(how kgo.TransactionEndTry) {
	f.w.Helper()
	f.PurgeTopicsFromProducing("") // kgo may not have stored the topic yet, and would end nothing
	require.NoError(f.w, f.EndTransaction(f.w.Ctx, how))
	f.w.Settle()
}

// Events writes events in a transaction of their own, and waits until its end is in the
// log.
func (f *Foreign) Events(how kgo.TransactionEndTry, values ...string) {
	f.w.Helper()
	require.NoError(f.w, f.BeginTransaction())
	for _, v := range values {
		require.NoError(f.w, f.ProduceSync(f.w.Ctx, &kgo.Record{Topic: f.w.Input, Value: []byte(v)}).FirstErr())
	}
	f.End(how)
	f.w.Eventually("the transaction's marker is written", func() bool { return f.w.Stable(f.w.Input, 0) == f.w.End(f.w.Input, 0) })
}
