package chaintest

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/persistencetest"
)

// boundedWorld is a cluster with the input "in" and the outputs "link" and "out".
type boundedWorld struct {
	*testing.T
	*persistencetest.Cluster
	client *kgo.Client  // produces to the partition that a record names
	log    faketest.Log // of all members
}

func boundedBubble(t *testing.T, partitions int32, test func(w *boundedWorld)) {
	persistencetest.Bubble(t, partitions, func(c *persistencetest.Cluster) {
		c.CreateTable("table")
		c.SetInputs("in")
		for _, topic := range []string{"link", "link2", "rekeyed", "out"} {
			c.CreateTopic(topic)
		}
		w := &boundedWorld{T: t, Cluster: c}
		w.client = w.newClient()
		defer w.client.Close()
		defer func() {
			if t.Failed() {
				t.Log(w.log.String())
			}
		}()
		test(w)
	})
}

func (w *boundedWorld) newClient(opts ...kgo.Opt) *kgo.Client {
	client, err := kgo.NewClient(slices.Concat(w.Kafka(), opts, []kgo.Opt{kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression())})...)
	require.NoError(w, err)
	return client
}

func (w *boundedWorld) awaitLog(part string) {
	w.Eventually("the log has "+part, func() bool { return w.log.Has(part) })
}

// boundedEvents returns events of "in" at the given seconds. Their key names their partition.
func boundedEvents(partition int32, seconds ...int64) (events []*kgo.Record) {
	for _, second := range seconds {
		events = append(events, &kgo.Record{Topic: "in", Partition: partition, Key: fmt.Append(nil, "p", partition), Value: fmt.Append(nil, second), Timestamp: time.Unix(second, 0)})
	}
	return events
}

func (w *boundedWorld) put(records ...*kgo.Record) {
	require.NoError(w, w.client.ProduceSync(context.Background(), records...).FirstErr())
}

// begin writes records in a transaction, which stays open until end is called.
func (w *boundedWorld) begin(id string, records ...*kgo.Record) (end func(kgo.TransactionEndTry)) {
	client := w.newClient(kgo.TransactionalID(id), kgo.TransactionTimeout(10*time.Minute))
	require.NoError(w, client.BeginTransaction())
	require.NoError(w, client.ProduceSync(context.Background(), records...).FirstErr())
	return func(commit kgo.TransactionEndTry) {
		defer client.Close()
		require.NoError(w, client.EndTransaction(context.Background(), commit))
	}
}

// results returns the sorted records of "out", as KEY:VALUE.
func (w *boundedWorld) results() []string { return boundedPairs(w.Read("out")) }

func boundedPairs(records []*kgo.Record) (all []string) {
	for _, r := range records {
		all = append(all, string(r.Key)+":"+string(r.Value))
	}
	slices.Sort(all)
	return all
}

// step returns a member of the service with the given name and inputs. The service "" is the cluster's own.
func (w *boundedWorld) step(name string, run func(context.Context, *persistence.Module) error, inputs []string, own ...persistence.Option) persistencetest.Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		opts = append(opts, persistence.Kafka(kgo.ConsumeTopics(inputs...)), persistence.Logger(w.log.Logger().With("step", name)),
			persistence.CommitInterval(5*time.Second))
		if name != "" {
			opts = append(opts, persistence.Kafka(kgo.ConsumerGroup(name)), persistence.TransactionalIDPrefix(name), persistence.SnapshotTopic(name+"-state"), persistence.CreateSnapshotTopic(-1, nil))
		}
		module, err := persistence.New(append(opts, own...)...)
		if err != nil {
			return err
		}
		defer module.Close(context.Background())
		return run(ctx, module)
	}
}

func boundedFlow[S any](spec flow.Spec[S]) func(context.Context, *persistence.Module) error {
	return func(ctx context.Context, module *persistence.Module) error {
		f, err := flow.New(spec)
		if err != nil {
			return err
		}
		return f.Run(ctx, module)
	}
}

func boundedTransform(spec flow.Transform) func(context.Context, *persistence.Module) error {
	return func(ctx context.Context, module *persistence.Module) error {
		t, err := flow.NewTransform(spec)
		if err != nil {
			return err
		}
		return t.Run(ctx, module)
	}
}

// boundedCopy returns a bounded transform that copies keys and values to a topic.
func boundedCopy(to string) flow.Transform {
	return flow.Transform{Bounded: true, Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
		return []*kgo.Record{{Topic: to, Key: e.Key, Value: e.Value}}, nil
	}}
}

// boundedCount returns a bounded flow that writes each key's count per minute to "out", as MINUTE=COUNT.
func boundedCount(t testing.TB) flow.Spec[window.State] {
	spec, err := window.Count(window.Tumbling(time.Minute, 0), window.Final, func(r window.Result[int64]) (*kgo.Record, error) {
		return &kgo.Record{Topic: "out", Key: r.Key, Value: fmt.Appendf(nil, "%d=%d", r.Start.Unix()/60, r.Value)}, nil
	})
	require.NoError(t, err)
	spec.Bounded, spec.Workers = true, 2
	return spec
}

// boundedForward returns a bounded flow that sends every event to "link" under the key "all".
func boundedForward() flow.Spec[int] {
	return flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Links: []string{"link"}, Bounded: true, Workers: 2,
		Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			k.Emit(&kgo.Record{Topic: "link", Key: []byte("all"), Value: e.Value})
			return nil
		}}
}

var (
	boundedIn   = []string{"in"}
	boundedLink = []string{"link"}
)

func TestAFiniteBacklogYieldsItsLastWindows(t *testing.T) {
	boundedBubble(t, 3, func(w *boundedWorld) { // the last partition is empty
		w.put(slices.Concat(boundedEvents(0, 1, 2, 61), boundedEvents(1, 5))...)
		spec := boundedCount(t)
		spec.Persist, spec.IdleTimeout = flow.Every(5*time.Second), time.Second
		run := w.step("", boundedFlow(spec), boundedIn)
		require.NoError(t, w.Start(run).Wait())
		want := []string{"p0:0=2", "p0:1=1", "p1:0=1"}
		require.Equal(t, want, w.results())
		ends, err := kadm.NewClient(w.client).ListEndOffsets(context.Background(), "in")
		require.NoError(t, err)
		require.Equal(t, []int64{3, 1, 0}, []int64{ends["in"][0].Offset, ends["in"][1].Offset, ends["in"][2].Offset}, "nothing is written to the input")
		require.NotContains(t, w.log.String(), "was empty")

		w.put(boundedEvents(0, 62)...)
		require.NoError(t, w.Start(run).Wait())
		require.Equal(t, want, w.results(), "the same run does not continue")
		require.Contains(t, w.log.String(), "the records after its end are not processed")

		spec.Bounded = false
		unbounded := w.step("", boundedFlow(spec), boundedIn)
		require.ErrorContains(t, w.Start(unbounded).Wait(), "a bounded run has ended its event time")

		w.Rewind()
		require.NoError(t, w.Start(w.step("", boundedFlow(boundedCount(t)), boundedIn, persistence.OnMismatch(persistence.OffsetBehind, persistence.Rebuild))).Wait())
		require.Equal(t, []string{"p0:0=2", "p0:0=2", "p0:1=1", "p0:1=2", "p1:0=1", "p1:0=1"}, w.results(), "a rebuild captures new ends")
	})
}

// A bounded run stores a text in the commit's field "first". Another text there is from a format that is not known.
func TestACommitWithAnUnknownTextInItsFirstFieldIsRefused(t *testing.T) {
	boundedBubble(t, 1, func(w *boundedWorld) {
		w.put(boundedEvents(0, 1)...)
		run := w.step("count", boundedFlow(boundedCount(t)), boundedIn)
		require.NoError(t, w.Start(run).Wait())
		admin := kadm.NewClient(w.client)
		committed, err := admin.FetchOffsets(context.Background(), "count")
		require.NoError(t, err)
		offset := committed["in"][0].Offset
		offset.Metadata = strings.Replace(offset.Metadata, ";first=(bounded run:", ";first=(unknown:", 1)
		require.NoError(t, admin.CommitAllOffsets(context.Background(), "count", kadm.Offsets{"in": {0: offset}}))
		require.ErrorContains(t, w.Start(run).Wait(), "(unknown: upgrade the library)")
	})
}

func TestEventsAfterTheEndAreNotSilentlyLate(t *testing.T) {
	boundedBubble(t, 1, func(w *boundedWorld) {
		w.put(boundedEvents(0, 1)...)
		require.NoError(t, w.Start(w.step("sender", boundedFlow(boundedForward()), boundedIn)).Wait())
		w.put(&kgo.Record{Topic: "link", Key: []byte("k")})
		spec := boundedCount(t)
		spec.Bounded = false
		err := w.Start(w.step("receiver", boundedFlow(spec), boundedLink)).Wait()
		require.ErrorIs(t, err, flow.ErrTimestamp)
		require.ErrorContains(t, err, "has ended with a bounded run")
	})
}

// The receiver starts first. It reads the end of one source partition and restarts, and the sender is gone before it
// is back.
func TestARestartedReceiverFindsTheEndOfAFinishedSender(t *testing.T) {
	for _, bounded := range []bool{true, false} {
		t.Run(fmt.Sprint("bounded=", bounded), func(t *testing.T) {
			boundedBubble(t, 2, func(w *boundedWorld) {
				spec := boundedCount(t)
				spec.LinkInputs, spec.Bounded = boundedLink, bounded
				receiver := w.step("receiver", boundedFlow(spec), boundedLink)
				first := w.Start(receiver)
				w.put(boundedEvents(1, 1, 61)...)
				end := w.begin("a", boundedEvents(0, 2)...)
				sender := w.Start(w.step("sender", boundedFlow(boundedForward()), boundedIn))
				w.awaitLog("the partition has finished")
				time.Sleep(2 * time.Second)
				require.Equal(t, bounded, first.Stop() != nil)
				end(kgo.TryCommit)
				require.NoError(t, sender.Wait())
				require.Empty(t, w.results())

				second := w.Start(receiver)
				if bounded {
					require.NoError(t, second.Wait())
				} else {
					w.Eventually("the windows close", func() bool { return len(w.results()) == 2 })
					require.Contains(t, w.log.String(), "this step keeps running because it is not Bounded")
					require.NoError(t, second.Stop())
				}
				require.Equal(t, []string{"all:0=2", "all:1=1"}, w.results())
			})
		})
	}
}

func TestALinkThatIsNotInLinkInputsIsReported(t *testing.T) {
	boundedBubble(t, 1, func(w *boundedWorld) {
		spec := boundedCount(t)
		require.NoError(t, w.Start(w.step("early", boundedFlow(spec), boundedLink)).Wait())
		require.Contains(t, w.log.String(), "an input of the bounded run was empty")

		w.put(boundedEvents(0, 1)...)
		require.NoError(t, w.Start(w.step("sender", boundedFlow(boundedForward()), boundedIn)).Wait())
		require.ErrorContains(t, w.Start(w.step("late", boundedFlow(spec), boundedLink)).Wait(), `add "link" to LinkInputs`)

		spec.LinkInputs = boundedLink
		require.ErrorContains(t, w.Start(w.step("early", boundedFlow(spec), boundedLink)).Wait(), "after the bounded run had begun to end")
		require.NoError(t, w.Start(w.step("late", boundedFlow(spec), boundedLink)).Wait())
		require.Equal(t, []string{"all:0=1"}, w.results())
	})
}

func TestABoundedRunRefusesHandleAndUnknownLinkInputs(t *testing.T) {
	boundedBubble(t, 1, func(w *boundedWorld) {
		w.put(boundedEvents(0, 1)...)
		refuses := func(message string, run func(context.Context, *persistence.Module) error) {
			require.ErrorContains(t, w.Start(w.step("", run, boundedIn)).Wait(), message)
		}

		count, copying := boundedCount(t), boundedCopy("out")
		f, err := flow.New(count)
		require.NoError(t, err)
		transform, err := flow.NewTransform(copying)
		require.NoError(t, err)
		for _, handler := range []persistence.Handler{f.Handle, transform.Handle} {
			refuses("Module.Run was called with Handle", func(ctx context.Context, m *persistence.Module) error { return m.Run(ctx, handler) })
		}

		count.LinkInputs, copying.LinkInputs = boundedLink, boundedLink
		refuses(`LinkInputs has "link", which is not an input`, boundedFlow(count))
		refuses(`LinkInputs has "link", which is not an input`, boundedTransform(copying))
		require.Empty(t, w.results())

		// The refusals have left nothing behind that would keep a corrected program from running.
		require.NoError(t, w.Start(w.step("", boundedFlow(boundedCount(t)), boundedIn)).Wait())
		require.Equal(t, []string{"p0:0=1"}, w.results())
	})
}

// boundedPeriodic returns a flow whose timer fires every second from a key's first event until the given time after
// its last one.
func boundedPeriodic(after time.Duration) flow.Spec[int64] {
	return flow.Spec[int64]{Codec: flow.JSON[int64](1), Clock: flow.WatermarkClock,
		Fold: func(_ context.Context, k *flow.Key[int64], _ *kgo.Record) error {
			if k.State = k.EventTime().Unix(); !k.Exists() {
				k.SetTimer("beat", k.EventTime().Add(time.Second))
			}
			return nil
		},
		Timer: func(_ context.Context, k *flow.Key[int64], name string) error {
			if k.Emit(&kgo.Record{Topic: "out"}); k.Now().Sub(time.Unix(k.State, 0)) < after {
				k.SetTimer(name, k.Now().Add(time.Second))
			}
			return nil
		}}
}

func TestTimersAtTheEndOfTime(t *testing.T) {
	const forever = 100 * 365 * 24 * time.Hour
	t.Run("only an endless series fails", func(t *testing.T) {
		boundedBubble(t, 1, func(w *boundedWorld) {
			w.put(boundedEvents(0, 1, 2)...)
			finite, endless := boundedPeriodic(3*time.Second), boundedPeriodic(forever)
			finite.Bounded, endless.Bounded = true, true
			require.NoError(t, w.Start(w.step("finite", boundedFlow(finite), boundedIn)).Wait())
			require.Len(t, w.results(), 4, "three calls come after the last event")
			require.ErrorContains(t, w.Start(w.step("endless", boundedFlow(endless), boundedIn)).Wait(), "the key's timers keep setting new ones")
		})
	})
	t.Run("the limit counts from the newest event", func(t *testing.T) {
		spec := boundedPeriodic(forever)
		spec.TimerPoison = flow.DeadLetters("dead")
		d, err := flow.NewTestDriver(spec, flow.TestConfig{Inputs: []string{"in", "quiet"}})
		require.NoError(t, err)
		require.NoError(t, d.Send(boundedEvents(0, 1, 1501)...))
		require.Empty(t, d.Outputs("out"))
		require.NoError(t, d.EndInput())
		require.Len(t, d.Outputs("out"), 1500+1000)
		require.Len(t, d.DeadLetters(), 1)
	})
	t.Run("closing windows does not count", func(t *testing.T) {
		spec, err := window.Count(window.Hopping(1000*time.Second, time.Second, time.Hour), window.Final, func(window.Result[int64]) (*kgo.Record, error) {
			return &kgo.Record{Topic: "out"}, nil
		})
		require.NoError(t, err)
		d, err := flow.NewTestDriver(spec, flow.TestConfig{Inputs: boundedIn})
		require.NoError(t, err)
		require.NoError(t, d.Send(boundedEvents(0, 5000, 5100)...))
		require.NoError(t, d.EndInput())
		require.Len(t, d.Outputs("out"), 1100)
	})
}

func TestTestDriverEndsItsInput(t *testing.T) {
	spec := boundedCount(t)
	spec.Rekey = []flow.Rekey{{From: "in", To: "rekeyed", Key: func(*kgo.Record) ([]byte, error) { return []byte("all"), nil }}}
	d, err := flow.NewTestDriver(spec, flow.TestConfig{})
	require.NoError(t, err)
	require.NoError(t, d.Send(boundedEvents(0, 1, 2, 61)...))
	require.NoError(t, d.EndInput())
	require.Equal(t, []string{"all:0=2", "all:1=1"}, boundedPairs(d.Outputs("out")))
	require.NoError(t, d.Restart())
	require.ErrorContains(t, d.Send(boundedEvents(0, 62)...), "the input has ended")
	require.ErrorContains(t, d.Advance(time.Second), "the input has ended")
}

func TestTestDriversPassTheEndThroughALink(t *testing.T) {
	first, err := flow.NewTestDriver(boundedForward(), flow.TestConfig{Inputs: boundedIn})
	require.NoError(t, err)
	require.NoError(t, first.Send(boundedEvents(0, 1, 2, 61)...))
	require.NoError(t, first.EndInput())

	ticks, spec := 0, boundedCount(t)
	spec.InOrder, spec.TickEvery, spec.Tick = true, time.Second, func(context.Context, *flow.Tick[window.State]) error { ticks++; return nil }
	second, err := flow.NewTestDriver(spec, flow.TestConfig{Inputs: boundedLink})
	require.NoError(t, err)
	require.NoError(t, second.Advance(time.Second))
	require.NoError(t, second.Send(first.Outputs("link")...))
	require.Equal(t, []string{"all:0=2", "all:1=1"}, boundedPairs(second.Outputs("out")))
	require.NoError(t, second.Advance(time.Minute))
	require.Equal(t, 1, ticks, "ticks stop at the end")
}
