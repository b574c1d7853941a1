package kit

import (
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Records builds snapshot topic records from alternating keys and values.
func (w *Env) Records(partition int32, pairs ...string) []*kgo.Record {
	var rs []*kgo.Record
	for i := 0; i < len(pairs); i += 2 {
		rs = append(rs, &kgo.Record{Topic: w.State, Partition: partition, Key: []byte(pairs[i]), Value: []byte(pairs[i+1])})
	}
	return rs
}

// Put writes alternating keys and values directly to snapshot partition 0, without a transaction.
func (w *Env) Put(pairs ...string) {
	w.Helper()
	require.NoError(w, w.Admin.ProduceSync(w.Ctx, w.Records(0, pairs...)...).FirstErr())
}

// PutMuch writes n records of 900 kB to snapshot partition 0, with keys "0", "1" and so on. Recovery
// then needs one fetch for every four or five records. It returns the last record's offset.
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

// Foreign is a plain kgo transactional producer that plays the role of another application.
type Foreign struct {
	*kgo.Client
	ID string
	w  *Env
}

// Foreign returns a new producer. Its transaction timeout is five minutes, so its transactions do
// not expire during a test.
func (w *Env) Foreign(name string, opts ...kgo.Opt) *Foreign {
	w.Helper()
	id := w.Input + "-" + name
	all := []kgo.Opt{kgo.TransactionalID(id), kgo.TransactionTimeout(5 * time.Minute),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(10 * time.Millisecond)}
	return &Foreign{ID: id, w: w, Client: w.Client(append(all, opts...)...)}
}

// Begin opens a transaction and writes alternating keys and values to snapshot partition 0.
func (f *Foreign) Begin(pairs ...string) {
	f.w.Helper()
	require.NoError(f.w, f.BeginTransaction())
	require.NoError(f.w, f.ProduceSync(f.w.Ctx, f.w.Records(0, pairs...)...).FirstErr())
}

// BeginOn opens a transaction and writes one record to each of the given snapshot partitions.
func (f *Foreign) BeginOn(partitions ...int32) {
	f.w.Helper()
	require.NoError(f.w, f.BeginTransaction())
	for _, id := range partitions {
		require.NoError(f.w, f.ProduceSync(f.w.Ctx, f.w.Records(id, "open", "1")...).FirstErr())
	}
}

// End commits or aborts the transaction, and waits until the snapshot topic has no open
// transactions.
func (f *Foreign) End(how kgo.TransactionEndTry) {
	f.w.Helper()
	f.PurgeTopicsFromProducing("") // waits until kgo has registered the produced topics; otherwise EndTransaction may do nothing
	require.NoError(f.w, f.EndTransaction(f.w.Ctx, how))
	f.w.Settle()
}

// Events writes values to input partition 0 in one transaction, commits or aborts it, and waits for
// its marker.
func (f *Foreign) Events(how kgo.TransactionEndTry, values ...string) {
	f.w.Helper()
	require.NoError(f.w, f.BeginTransaction())
	for _, v := range values {
		require.NoError(f.w, f.ProduceSync(f.w.Ctx, &kgo.Record{Topic: f.w.Input, Value: []byte(v)}).FirstErr())
	}
	f.End(how)
	f.w.Eventually("the transaction's marker is written", func() bool { return f.w.Stable(f.w.Input, 0) == f.w.End(f.w.Input, 0) })
}
