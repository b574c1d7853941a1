package flow_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// transform returns a member that runs the transform.
func transform(spec flow.Transform, more ...persistence.Option) persistencetest.Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		f, err := flow.NewTransform(spec)
		if err != nil {
			return err
		}
		return runOnModule(f.Run, append([]persistence.Option{persistence.SnapshotTopic(""), persistence.Stateless()}, more...)...)(ctx, opts...)
	}
}

// otherServiceOptions returns the options of a service with another input and group.
func otherServiceOptions(topic, group string) []persistence.Option {
	return []persistence.Option{persistence.Kafka(kgo.ConsumeTopics(topic), kgo.ConsumerGroup(group)), persistence.TransactionalIDPrefix(group)}
}

func upper(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
	return []*kgo.Record{{Topic: "out", Value: append([]byte("to "), e.Value...)}}, nil
}

// Outputs are in input order, whichever event is transformed first. No snapshot topic is needed.
func TestOutputsComeInTheOrderOfTheirEvents(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		cl, err := kgo.NewClient(c.Kafka()...)
		require.NoError(t, err)
		defer cl.Close()
		_, err = kadm.NewClient(cl).DeleteTopic(context.Background(), c.Snapshots())
		require.NoError(t, err)
		release := make(chan struct{})
		var fast sync.WaitGroup
		fast.Add(20)
		f := c.Start(transform(flow.Transform{Workers: 40, Each: func(ctx context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			if string(e.Value) == "slow" {
				<-release
			} else {
				fast.Done()
			}
			return upper(ctx, e)
		}}))
		c.Produce(events("=slow")...)
		var want = []string{"to slow"}
		for i := range 20 {
			c.Produce(keyed("", strconv.Itoa(i)))
			want = append(want, fmt.Sprintf("to %d", i))
		}
		fast.Wait()
		require.Empty(t, c.Read("out"), "later events wait for the slow one")
		require.LessOrEqual(t, c.Committed(0), int64(0))
		close(release)
		c.Eventually("all events are committed", func() bool { return c.Committed(0) == 21 })
		require.NoError(t, f.Stop())
		require.Equal(t, want, values(c.Read("out")))
		exists, err := kadm.NewClient(cl).ListTopics(context.Background(), c.Snapshots())
		require.NoError(t, err)
		require.Error(t, exists[c.Snapshots()].Err)
	})
}

// The number of outputs in memory and in a transaction is bounded, even if the first event is slow.
func TestTheOutputsOfATransformAreBounded(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		const events, outputs = 400, 25
		value, held := make([]byte, 16<<10), make(heldOutputs)
		release := sync.OnceFunc(func() { close(held) })
		defer release()
		var calls, committed, most atomic.Int64
		for range events {
			c.Produce(keyed("", ""))
		}
		m := c.Start(transform(flow.Transform{Workers: 2, Each: func(ctx context.Context, e *kgo.Record) (all []*kgo.Record, err error) {
			if calls.Add(1); e.Offset == 0 {
				err = sleepCtx(ctx, time.Second)
			}
			for range outputs {
				all = append(all, &kgo.Record{Topic: "out", Value: value})
			}
			return all, err
		}}, persistence.Kafka(kgo.WithHooks(held)), persistence.WithTrace(persistence.Trace{Transaction: func(i persistence.TransactionInfo) {
			committed.Add(int64(i.Records))
			most.Store(max(most.Load(), int64(i.Records)))
		}})))
		time.Sleep(10 * time.Second)
		require.Less(t, calls.Load(), int64(events/2))
		release()
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.EqualValues(t, events*outputs, committed.Load())
		require.LessOrEqual(t, most.Load(), int64(32<<20/len(value)))
	})
}

// The events of one key are transformed sequentially, while those of other keys may overtake them.
func TestTheEventsOfAKeyAreTransformedInOrder(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var mu sync.Mutex
		var seen []string
		var others atomic.Int32
		overtaken := make(chan struct{})
		waiting := events("a=1", "a=2")
		for i := range 40 {
			waiting = append(waiting, keyed(fmt.Sprint("k", i), "x"))
		}
		c.Produce(waiting...)
		f := c.Start(transform(flow.Transform{Workers: 40, Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			if string(e.Key) != "a" {
				if others.Add(1) == 20 {
					close(overtaken)
				}
				return nil, nil
			}
			if string(e.Value) == "1" {
				<-overtaken
			}
			mu.Lock()
			defer mu.Unlock()
			seen = append(seen, string(e.Value))
			return nil, nil
		}}))
		c.Eventually("the offset passes events without outputs", func() bool { return c.Committed(0) == 42 })
		require.NoError(t, f.Stop())
		require.Equal(t, []string{"1", "2"}, seen)
	})
}

// The next owner transforms the events that were in flight during a handover again, and each output is committed
// once.
func TestAHandoverOfATransformKeepsEachOutputOnce(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var n atomic.Int32
		reached := make(chan struct{})
		f := c.Start(transform(flow.Transform{Workers: 3, Each: func(ctx context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			if n.Add(1) == 15 {
				close(reached)
			}
			return upper(ctx, e)
		}}))
		var want []string
		for i := range 30 {
			c.Produce(keyed(fmt.Sprint("k", i%7), strconv.Itoa(i)))
			want = append(want, fmt.Sprintf("to %d", i))
		}
		<-reached
		require.NoError(t, f.Stop())
		f = c.Start(transform(flow.Transform{Workers: 3, Each: upper}))
		c.Eventually("all events are committed", func() bool { return c.Committed(0) == 30 })
		require.NoError(t, f.Stop())
		require.Equal(t, want, values(c.Read("out")))
	})
}

// A revoke does not wait for retries. The event and all later ones are left to the next owner.
func TestARevokeEndsTheRetries(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		tried := make(chan struct{}, 1)
		f := c.Start(transform(flow.Transform{Poison: flow.Retry(100, time.Hour, flow.DeadLetters("dead")), Workers: 1, Each: func(ctx context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			if string(e.Value) == "bad" {
				select {
				case tried <- struct{}{}:
				default:
				}
				return nil, errors.New("not now")
			}
			return upper(ctx, e)
		}}))
		c.Produce(events("a=1", "b=bad", "a=2")...)
		<-tried
		c.Eventually("the earlier events are committed meanwhile", func() bool { return c.Committed(0) == 1 })
		require.NoError(t, f.Stop())
		require.EqualValues(t, 1, c.Committed(0))
		require.Equal(t, []string{"to 1"}, values(c.Read("out")))
		require.Empty(t, c.Read("dead"))
		f = c.Start(transform(flow.Transform{Each: upper}))
		c.Eventually("all events are committed", func() bool { return c.Committed(0) == 3 })
		require.NoError(t, f.Stop())
		require.Equal(t, []string{"to 1", "to bad", "to 2"}, values(c.Read("out")))
	})
}

// A failing event is retried. It then becomes a dead letter in input order, or stops the transform.
func TestErrorPolicyOfATransform(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var ids []string
		var mu sync.Mutex
		spec := flow.Transform{Poison: flow.Retry(2, time.Millisecond, flow.DeadLetters("dead")), Each: func(ctx context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			switch string(e.Value) {
			case "bad":
				mu.Lock()
				defer mu.Unlock()
				ids = append(ids, flow.EventID(e, 0))
				return []*kgo.Record{{Topic: "out", Value: []byte("half")}}, errors.New("test failure")
			case "panic":
				panic("on purpose")
			}
			return upper(ctx, e)
		}}
		f := c.Start(transform(spec))
		c.Produce(events("a=1", "a=bad", "=panic", "a=2")...)
		c.Eventually("all events are committed", func() bool { return c.Committed(0) == 4 })
		require.NoError(t, f.Stop())
		require.Equal(t, []string{"to 1", "to 2"}, values(c.Read("out")))
		dead := c.Read("dead")
		require.Equal(t, []string{"bad", "panic"}, values(dead))
		require.Equal(t, []string{c.Input() + "/0/1/0", c.Input() + "/0/1/0", c.Input() + "/0/1/0"}, ids)

		spec.Poison = flow.Stop()
		f = c.Start(transform(spec))
		c.Produce(events("a=3", "c=bad")...)
		var failed *flow.FoldError
		require.ErrorAs(t, f.Wait(), &failed)
		require.EqualValues(t, 5, failed.Offset)
		require.Equal(t, "c", string(failed.Key))
	})
}

// An earlier event is left to the next owner, and a later one is queued for the goroutine that has exited.
func TestGoexitInEachDoesNotBlockARevoke(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var busy atomic.Int32
		slow, exit := make(chan struct{}), make(chan struct{})
		tr, err := flow.NewTransform(flow.Transform{Workers: 2, Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			switch string(e.Value) {
			case "0":
				busy.Add(1)
				<-slow
			case "3":
				busy.Add(1)
				<-exit
				runtime.Goexit()
			}
			return nil, nil
		}})
		require.NoError(t, err)
		c.Produce(events("=0", "=1", "=2", "=3", "=4", "=5")...)
		handled := make(chan error, 1)
		m := c.Start(runOnModule(func(ctx context.Context, m *persistence.Module) error {
			return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
				err := tr.Handle(ctx, p)
				handled <- err
				return err
			})
		}, persistence.SnapshotTopic(""), persistence.Stateless()))
		c.Eventually("both workers are busy", func() bool { return busy.Load() == 2 })
		began := time.Now()
		go func() { _ = m.Stop() }()
		time.Sleep(100 * time.Millisecond)
		close(slow)
		time.Sleep(100 * time.Millisecond)
		close(exit)
		err = <-handled
		require.Less(t, time.Since(began), time.Second)
		require.ErrorContains(t, err, "event 3 of partition 0")
		require.ErrorContains(t, err, "runtime.Goexit")
		require.NoError(t, m.Stop())
	})
}

func TestAllInvalidFieldsOfATransformAreReported(t *testing.T) {
	_, err := flow.NewTransform(flow.Transform{Workers: -1, MaxInFlight: -2, Poison: flow.Retry(-1, 0, flow.Stop())})
	for _, s := range []string{"Each: required", "Workers -1", "MaxInFlight -2", "Retry(-1, 0s)"} {
		require.ErrorContains(t, err, s)
	}
}

// A stateless module returns an error when it is asked for snapshots.
func TestAStatelessModuleHasNoSnapshots(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		r := c.Start(runOnModule(func(ctx context.Context, m *persistence.Module) error {
			return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
				_, err := p.Recover(ctx, func(persistence.Snapshot) error { return nil }, func() {})
				require.ErrorIs(t, err, persistence.ErrStateless)
				return p.Write(ctx, persistence.Snapshot{Key: []byte("k"), Value: []byte("v")})
			})
		}, persistence.SnapshotTopic(""), persistence.Stateless()))
		require.ErrorIs(t, r.Wait(), persistence.ErrStateless)
		require.Empty(t, c.Read(c.Snapshots()))

		// A flow needs snapshots, so it fails at once.
		err := c.Start(service(counter(nil), persistence.SnapshotTopic(""), persistence.Stateless())).Wait()
		require.ErrorIs(t, err, persistence.ErrStateless)
		require.ErrorContains(t, err, "use Transform")
	})
}

// While a transaction of the largest size is in flight, the events of the next one are fetched and
// transformed.
func TestATransformContinuesWhileATransactionIsInFlight(t *testing.T) {
	tier.Long(t)
	bubble(t, func(c *persistencetest.Cluster) {
		const events = 120
		value, held := make([]byte, 512<<10), make(heldOutputs)
		release := sync.OnceFunc(func() { close(held) })
		defer release()
		for range events {
			c.Produce(&kgo.Record{Value: value})
		}
		var calls atomic.Int64
		m := c.Start(transform(flow.Transform{Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			calls.Add(1)
			return []*kgo.Record{{Topic: "out"}}, nil
		}}, persistence.Kafka(kgo.WithHooks(held)), persistence.MemoryBudget(1<<30))) // so that its share is not the limit
		time.Sleep(10 * time.Second)
		require.EqualValues(t, events, calls.Load())
		release()
		c.Settle(m)
		require.NoError(t, m.Stop())
	})
}
