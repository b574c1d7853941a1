package scenario

import (
	"context"
	"fmt"
	"strconv"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// churn is a service that counts events by key and emits one output for each. Its members join, leave and
// crash, and lose requests.
type churn struct {
	w        *Env
	inputs   []string
	outs     map[string]string // output topic of each input
	kafka    []kgo.Opt
	more     []persistence.Option
	handler  persistence.Handler
	produced map[int32]int   // number of events in each partition of every input
	seen     map[int32]int64 // highest committed offsets seen for the primary input
}

// churnMember is one member of a churn service.
type churnMember struct {
	*kit.Member
	net *kit.Network
}

const churnKeys = 5

func (c *churn) start() *churnMember {
	n := c.w.NewNetwork()
	return &churnMember{c.w.Handle(c.handler, append([]kgo.Opt{n.Opt(), kgo.RecordPartitioner(kgo.ManualPartitioner())}, c.kafka...), c.more...), n}
}

func (c *churn) stop(k *churnMember) { require.NoError(c.w, k.Stop()) }

// crash cuts a member off as if its process had been killed, and evicts it from the group.
func (c *churn) crash(k *churnMember) {
	id, _ := sealed.Open(k.Module).Client().GroupMetadata()
	k.net.Cut()
	c.w.Evict(id)
}

// handle commits events in batches of five, together with their counts and outputs.
func (c *churn) handle(ctx context.Context, p *persistence.Partition) error {
	counts := make(map[string]int)
	_, err := p.Recover(ctx, func(s persistence.Snapshot) (err error) {
		counts[string(s.Key)], err = strconv.Atoi(string(s.Value))
		return err
	}, func() { clear(counts) })
	if err != nil {
		return err
	}
	return c.applyInBatches(ctx, p, func(b *persistence.Batch, e *kgo.Record) {
		key, source := string(e.Key), int64(-1)
		if e.Topic == c.w.Input {
			source = e.Offset
		}
		counts[key]++
		b.Snapshots = append(b.Snapshots, snapshot(key, strconv.Itoa(counts[key]), source))
	})
}

// handleStateless is handle without the counts.
func (c *churn) handleStateless(ctx context.Context, p *persistence.Partition) error {
	return c.applyInBatches(ctx, p, func(*persistence.Batch, *kgo.Record) {})
}

func (c *churn) applyInBatches(ctx context.Context, p *persistence.Partition, fold func(*persistence.Batch, *kgo.Record)) error {
	for {
		events, err := p.Poll(ctx)
		if err != nil {
			return err
		}
		for len(events) > 0 {
			n := min(5, len(events))
			b := persistence.Batch{FurtherThrough: events[:n]}
			for _, e := range events[:n] {
				fold(&b, e)
				b.Outputs = append(b.Outputs, &kgo.Record{Topic: c.outs[e.Topic], Partition: e.Partition, Value: strconv.AppendInt(nil, e.Offset, 10)})
			}
			if err := p.Apply(ctx, b); err != nil {
				return err
			}
			events = events[n:]
		}
	}
}

// produce appends events to every partition.
func (c *churn) produce(n int) {
	for id := range c.w.Partitions {
		var rs []*kgo.Record
		for range n {
			for _, input := range c.inputs {
				rs = append(rs, &kgo.Record{Topic: input, Partition: id, Key: fmt.Append(nil, "k", c.produced[id]%churnKeys)})
			}
			c.produced[id]++
		}
		require.NoError(c.w, c.w.Admin.ProduceSync(c.w.Ctx, rs...).FirstErr())
	}
}

// awaitCommitted waits until all produced events are committed. It fails the test if a committed offset
// decreases.
func (c *churn) awaitCommitted() {
	c.w.Helper()
	for _, input := range c.inputs {
		topic := c.w.Topic(input)
		c.w.Eventually("all events are committed", func() bool {
			for id := range c.w.Partitions {
				at, err := wire.StableOffset(c.w.Ctx, c.w.Admin, c.w.Group, topic, id)
				if err != nil { // there is no group yet
					return false
				}
				if input == c.w.Input {
					require.GreaterOrEqual(c.w, max(at.Offset, 0), c.seen[id], "the committed offset of partition %d went back", id)
					c.seen[id] = max(at.Offset, 0)
				}
				if at.Offset != int64(c.produced[id]) {
					return false
				}
			}
			return true
		})
	}
}

// Members join, leave and crash, and requests are lost, while events arrive on two inputs that share their
// state. Each event must affect the state and the outputs exactly once.
func (p protocol) everyEventCountsOnce(w *Env) {
	w.Secondary = []string{w.Input + "-too"}
	w.CreateTopic(w.Secondary[0], w.Partitions, nil)
	c := p.churn(w)
	c.kafka, c.handler = p.multiInput, c.handle
	p.runChurn(c)
	for id := range w.Partitions {
		state := make(map[string]string)
		for i := range churnKeys {
			state[fmt.Sprint("k", i)] = strconv.Itoa(len(c.inputs) * c.produced[id] / churnKeys)
		}
		require.Equal(w, state, w.Values(id), "partition %d", id)
	}
}

// Like everyEventCountsOnce, for a stateless service, which needs no snapshot topic.
func (p protocol) everyEventCountsOnceWithoutState(w *Env) {
	c := p.churn(w)
	c.handler, c.more = c.handleStateless, []persistence.Option{persistence.SnapshotTopic(""), persistence.Stateless()}
	p.runChurn(c)
	for id := range w.Partitions {
		require.Zero(w, w.End(w.State, id))
	}
}

func (p protocol) churn(w *Env) *churn {
	c := &churn{w: w, inputs: append([]string{w.Input}, w.Secondary...), outs: make(map[string]string), kafka: p.kafka, produced: make(map[int32]int), seen: make(map[int32]int64)}
	for _, input := range c.inputs {
		c.outs[input] = input + "-out"
		w.CreateTopic(c.outs[input], w.Partitions, nil)
	}
	return c
}

// runChurn disrupts the service step by step, and checks that each event has exactly one output.
func (p protocol) runChurn(c *churn) {
	w := c.w
	a := c.start()
	c.produce(20)
	c.awaitCommitted()
	var b, d *churnMember
	steps := []func(){
		func() { b = c.start() },
		func() { a.net.Next(kmsg.EndTxn, kit.LoseReply) },
		func() { b.net.Next(kmsg.EndTxn, kit.LoseRequest) },
		func() { c.stop(a) },
		func() { d = c.start() },
		func() { b.net.Next(kmsg.Produce, kit.LoseReply) },
		func() { d.net.Next(kmsg.TxnOffsetCommit, kit.LoseReply) },
		func() {
			if p.name == "KIP848" { // a KIP-848 member can only be evicted by its session timeout
				c.stop(b)
			} else {
				c.crash(b)
			}
		},
		func() { a = c.start() },
		func() { d.net.Next(kmsg.TxnOffsetCommit, kit.LoseRequest) },
		func() { d.net.Next(kmsg.EndTxn, kit.Delay) },
		func() { c.stop(d) },
	}
	for i, step := range steps {
		c.produce(15)
		step()
		if i%3 == 2 {
			c.awaitCommitted()
		}
	}
	c.produce(15)
	c.awaitCommitted()
	c.stop(a)
	for id := range w.Partitions {
		n := c.produced[id]
		want := make([]string, n)
		for i := range want {
			want[i] = strconv.Itoa(i)
		}
		for _, input := range c.inputs {
			require.Equal(w, want, w.committedValues(c.outs[input], id), "partition %d of %s", id, input)
		}
	}
}
