package kit

import (
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Records builds snapshot topic records from alternating keys and values.
func (env *Env) Records(partition int32, pairs ...string) []*kgo.Record {
	var rs []*kgo.Record
	for i := 0; i < len(pairs); i += 2 {
		rs = append(rs, &kgo.Record{Topic: env.State, Partition: partition, Key: []byte(pairs[i]), Value: []byte(pairs[i+1])})
	}
	return rs
}

// Put writes alternating keys and values directly to snapshot partition 0, without a transaction.
func (env *Env) Put(pairs ...string) {
	env.Helper()
	require.NoError(env, env.Admin.ProduceSync(env.Ctx, env.Records(0, pairs...)...).FirstErr())
}

// PutLarge writes n records of 900 kB to snapshot partition 0, with keys "0", "1" and so on. Recovery
// then needs one fetch for every four or five records. It returns the last record's offset.
func (env *Env) PutLarge(n int) int64 {
	env.Helper()
	cl := env.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ProducerBatchMaxBytes(1000000))
	value := make([]byte, 900_000)
	rand.NewChaCha8([32]byte{}).Read(value)
	var last int64
	for i := range n {
		r := &kgo.Record{Topic: env.State, Key: fmt.Append(nil, i), Value: value}
		require.NoError(env, cl.ProduceSync(env.Ctx, r).FirstErr())
		last = r.Offset
	}
	return last
}

// Foreign is a plain kgo transactional producer that plays the role of another application.
type Foreign struct {
	*kgo.Client
	ID  string
	env *Env
}

// Foreign returns a new producer. Its transaction timeout is five minutes, so its transactions do
// not expire during a test.
func (env *Env) Foreign(name string, opts ...kgo.Opt) *Foreign {
	env.Helper()
	id := env.Input + "-" + name
	all := []kgo.Opt{kgo.TransactionalID(id), kgo.TransactionTimeout(5 * time.Minute),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(10 * time.Millisecond)}
	return &Foreign{ID: id, env: env, Client: env.Client(append(all, opts...)...)}
}

// Begin opens a transaction and writes alternating keys and values to snapshot partition 0.
func (f *Foreign) Begin(pairs ...string) {
	f.env.Helper()
	require.NoError(f.env, f.BeginTransaction())
	require.NoError(f.env, f.ProduceSync(f.env.Ctx, f.env.Records(0, pairs...)...).FirstErr())
}

// BeginOn opens a transaction and writes one record to each of the given snapshot partitions.
func (f *Foreign) BeginOn(partitions ...int32) {
	f.env.Helper()
	require.NoError(f.env, f.BeginTransaction())
	for _, id := range partitions {
		require.NoError(f.env, f.ProduceSync(f.env.Ctx, f.env.Records(id, "open", "1")...).FirstErr())
	}
}

// End commits or aborts the transaction, and waits until the snapshot topic has no open
// transactions.
func (f *Foreign) End(commit kgo.TransactionEndTry) {
	f.env.Helper()
	f.PurgeTopicsFromProducing("") // waits until kgo has registered the produced topics; otherwise EndTransaction may do nothing
	require.NoError(f.env, f.EndTransaction(f.env.Ctx, commit))
	f.env.Settle()
}

// Events writes values to input partition 0 in one transaction, commits or aborts it, and waits for
// its marker.
func (f *Foreign) Events(commit kgo.TransactionEndTry, values ...string) {
	f.env.Helper()
	require.NoError(f.env, f.BeginTransaction())
	for _, v := range values {
		require.NoError(f.env, f.ProduceSync(f.env.Ctx, &kgo.Record{Topic: f.env.Input, Value: []byte(v)}).FirstErr())
	}
	f.End(commit)
	f.env.Eventually("the transaction's marker is written", func() bool { return f.env.Stable(f.env.Input, 0) == f.env.End(f.env.Input, 0) })
}
