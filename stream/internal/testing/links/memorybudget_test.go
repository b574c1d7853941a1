package links

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"
	"weak"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// A program keeps something of each rare event, while its commits are held back. The fetched batches that are still in the
// heap must fit the budget, although the backlog is several times as large.
func TestRareEventsDoNotKeepTheirBatchesInMemory(t *testing.T) {
	tier.Long(t)
	for name, program := range retainingPrograms() {
		for seed := range faketest.Seeds(2) {
			t.Run(fmt.Sprint(name, "/", seed), func(t *testing.T) {
				faketest.Bubble(t, func(t *testing.T) { checkRetainedBatches(t, rand.New(rand.NewPCG(seed, 0)), program) })
			})
		}
	}
}

const (
	retainedBudget  = 2 << 20
	retainedBacklog = 4 * retainedBudget
)

type retainingProgram func(context.Context, *retainingEnv) error

// retainingEnv is a cluster with a backlog, of which every few events are rare.
type retainingEnv struct {
	*kit.Env
	random  *rand.Rand
	options []persistence.Option
	seen    sync.Map      // the names of the events that isRare has got
	calls   atomic.Int64  // the size of seen
	release chan struct{} // closed once the heap has been measured
}

// isRare counts an event as processed, and reports whether its value marks it as rare.
func (w *retainingEnv) isRare(value []byte) bool {
	name, _, _ := bytes.Cut(value, []byte(" "))
	if _, isRepeated := w.seen.LoadOrStore(string(name), nil); !isRepeated {
		w.calls.Add(1)
	}
	return bytes.HasPrefix(name, []byte("rare"))
}

// produceBacklog returns the number of events. Each batch has a rare event or two.
func (w *retainingEnv) produceBacklog(partitions int32) int {
	const batchBytes = 128 << 10
	valueBytes := faketest.Pick(w.random, 1000, 2000)
	codec := faketest.Pick(w.random, kgo.Lz4Compression(), kgo.SnappyCompression(), kgo.GzipCompression())
	producer := w.Client(kgo.RecordPartitioner(kgo.StickyKeyPartitioner(nil)), kgo.ProducerBatchMaxBytes(batchBytes),
		kgo.ProducerBatchCompression(codec), kgo.ManualFlushing())

	events := retainedBacklog / valueBytes
	for i := range events {
		kind, key := "common", fmt.Sprint("common-", i%int(10*partitions))
		if w.random.IntN(batchBytes/valueBytes) == 0 {
			kind, key = "rare", fmt.Sprint("rare-", i)
		}
		producer.Produce(w.Ctx, &kgo.Record{
			Topic: w.Input, Key: []byte(key), Value: fmt.Appendf(nil, "%s-%-*d", kind, valueBytes, i),
			Headers: []kgo.RecordHeader{{Key: "trace", Value: []byte(key)}, {Key: "empty", Value: []byte{}}},
		}, nil)
	}
	require.NoError(w, producer.Flush(w.Ctx))
	return events
}

func checkRetainedBatches(t *testing.T, random *rand.Rand, program retainingProgram) {
	partitions := 1 + random.Int32N(2)
	brokers, _ := kit.VirtualBrokers(t, 1)
	w := &retainingEnv{Env: kit.NewEnv(t, brokers, partitions), random: random, release: make(chan struct{})}
	w.CreateTopic("rare", partitions, nil)
	events := w.produceBacklog(partitions)

	var batches trackedBatches
	network := w.NewNetwork()
	commits := network.AllThat(kmsg.EndTxn, kit.Hold, func(kmsg.Request) bool { return w.calls.Load() > 0 })
	w.options = []persistence.Option{
		persistence.Kafka(kgo.SeedBrokers(w.Brokers...), network.Opt(), kgo.WithDecompressor(&batches)),
		persistence.MemoryBudget(retainedBudget), persistence.Logger(slog.New(slog.DiscardHandler)),
	}

	ctx, cancel := context.WithCancel(w.Ctx)
	ended := make(chan error, 1)
	go func() { ended <- program(ctx, w) }()
	w.Eventually("the first call", func() bool { return w.calls.Load() > 0 })
	for calls := int64(0); calls != w.calls.Load(); time.Sleep(time.Second) { // until the budget or the backlog stops the calls
		calls = w.calls.Load()
	}
	live := batches.liveBytes()
	t.Logf("%d KiB are live after %d of %d events", live>>10, w.calls.Load(), events)

	close(w.release)
	network.Heal()
	commits.Release()
	w.Eventually("all events are processed", func() bool { return w.calls.Load() >= int64(events) })
	cancel()
	require.NoError(t, <-ended)
	require.LessOrEqual(t, live, retainedBudget, "bytes of fetched batches in the live heap")
}

// trackedBatches is a decompressor that knows which of its results are still in the heap.
type trackedBatches struct {
	mu    sync.Mutex
	sizes map[weak.Pointer[byte]]int
}

func (b *trackedBatches) Decompress(src []byte, codec kgo.CompressionCodecType) ([]byte, error) {
	batch, err := defaultDecompressor.Decompress(src, codec)
	if err != nil {
		return nil, err
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	if b.sizes == nil {
		b.sizes = make(map[weak.Pointer[byte]]int)
	}
	b.sizes[weak.Make(&batch[0])] = len(batch)
	return batch, nil
}

var defaultDecompressor = kgo.DefaultDecompressor()

func (b *trackedBatches) liveBytes() (total int) {
	runtime.GC()
	runtime.GC() // the second cycle frees what was in a sync.Pool

	b.mu.Lock()
	defer b.mu.Unlock()
	for batch, size := range b.sizes {
		if batch.Value() != nil {
			total += size
		}
	}
	return total
}

func (w *retainingEnv) runModule(ctx context.Context, run func(context.Context, *persistence.Module) error, state ...persistence.Option) error {
	if state == nil {
		state = []persistence.Option{persistence.SnapshotTopic(w.State)}
	}
	group := persistence.Kafka(kgo.ConsumerGroup(w.Group), kgo.ConsumeTopics(w.Input))
	module, err := persistence.New(append(append(w.options, state...), group, persistence.TransactionalIDPrefix(w.Group))...)
	if err != nil {
		return err
	}
	return errors.Join(run(ctx, module), module.Close(w.Ctx))
}

// runRareFold runs a flow that skips all events but the rare ones, which it passes to spec.Fold.
func runRareFold[S any](ctx context.Context, w *retainingEnv, spec flow.Spec[S]) error {
	onRare := spec.Fold
	spec.Fold = func(ctx context.Context, k *flow.Key[S], e *kgo.Record) error {
		if !w.isRare(e.Value) {
			k.Skip()
			return nil
		}
		return onRare(ctx, k, e)
	}

	f, err := flow.New(spec)
	if err != nil {
		return err
	}
	return w.runModule(ctx, f.Run)
}

// rareOutputs are the ways in which an output can refer to its event.
var rareOutputs = map[string]func(e *kgo.Record) *kgo.Record{
	"key":           func(e *kgo.Record) *kgo.Record { return &kgo.Record{Topic: "rare", Key: e.Key} },
	"part of value": func(e *kgo.Record) *kgo.Record { return &kgo.Record{Topic: "rare", Value: e.Value[3:9]} },
	"headers":       func(e *kgo.Record) *kgo.Record { return &kgo.Record{Topic: "rare", Headers: e.Headers} },
	"empty header":  func(e *kgo.Record) *kgo.Record { return &kgo.Record{Topic: "rare", Value: e.Headers[1].Value} },
	"replaced header": func(e *kgo.Record) *kgo.Record {
		output := &kgo.Record{Topic: "rare", Value: e.Headers[0].Value}
		e.Headers[0].Value = []byte("new")
		return output
	},
	"changed event": func(e *kgo.Record) *kgo.Record {
		e.Topic = "rare"
		e.Key, e.Value = e.Value, nil
		return e
	},
}

func retainingPrograms() map[string]retainingProgram {
	all := make(map[string]retainingProgram)
	for name, output := range rareOutputs {
		all["fold emits "+name] = func(ctx context.Context, w *retainingEnv) error {
			return runRareFold(ctx, w, flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
				k.Emit(output(e))
				return nil
			}})
		}
	}
	maps.Copy(all, retainingFlows())
	maps.Copy(all, retainingLoops())
	maps.Copy(all, retainingJobs())
	return all
}

var errRareEvent = errors.New("a rare failure")

// uncopiedBytes is a codec whose results share their memory with its arguments.
func uncopiedBytes() flow.Codec[[]byte] {
	same := func(b []byte) ([]byte, error) { return b, nil }
	return flow.NewCodec("uncopied", 1, same, same)
}

func retainingFlows() map[string]retainingProgram {
	// counting completes a spec whose fold does nothing but count the rare events.
	counting := func(configure func(*retainingEnv, *flow.Spec[int])) retainingProgram {
		return func(ctx context.Context, w *retainingEnv) error {
			spec := flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
				k.State++
				return nil
			}}
			configure(w, &spec)
			return runRareFold(ctx, w, spec)
		}
	}

	return map[string]retainingProgram{
		"state of bytes": func(ctx context.Context, w *retainingEnv) error {
			return runRareFold(ctx, w, flow.Spec[[]byte]{Codec: flow.Bytes(), Fold: func(_ context.Context, k *flow.Key[[]byte], e *kgo.Record) error {
				k.State = e.Value
				return nil
			}})
		},
		"state with bytes": func(ctx context.Context, w *retainingEnv) error {
			return runRareFold(ctx, w, flow.Spec[[][]byte]{Codec: flow.JSON[[][]byte](1), Fold: func(_ context.Context, k *flow.Key[[][]byte], e *kgo.Record) error {
				k.State = append(k.State, e.Key)
				return nil
			}})
		},
		"state key": counting(func(_ *retainingEnv, s *flow.Spec[int]) {
			s.Key = func(e *kgo.Record) []byte { return e.Headers[0].Value }
		}),
		"collection": counting(func(_ *retainingEnv, s *flow.Spec[int]) {
			values := flow.NewMap[string]("values", uncopiedBytes())
			s.Collections = []flow.Collection{values}
			s.Fold = func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
				values.Of(k).Put(e.Headers[0].Key, e.Value)
				return nil
			}
		}),
		"timer": counting(func(_ *retainingEnv, s *flow.Spec[int]) {
			s.Timer = func(context.Context, *flow.Key[int], string) error { return nil }
			s.Fold = func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
				k.SetTimer(e.Headers[0].Key, k.Now().Add(time.Hour))
				return nil
			}
		}),
		"dead letter": counting(func(_ *retainingEnv, s *flow.Spec[int]) {
			s.Poison = flow.DeadLetters("rare")
			s.Fold = func(context.Context, *flow.Key[int], *kgo.Record) error { return errRareEvent }
		}),
		"dead letter without a key": counting(func(w *retainingEnv, s *flow.Spec[int]) {
			s.Poison = flow.DeadLetters("rare")
			s.Key = func(e *kgo.Record) []byte {
				if w.isRare(e.Value) {
					return nil
				}
				return e.Key
			}
		}),
		"output that can be rolled back": counting(func(_ *retainingEnv, s *flow.Spec[int]) {
			s.Poison = flow.DeadLetters("rare")
			s.Fold = func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
				k.Emit(&kgo.Record{Topic: "rare"})
				return nil
			}
		}),
		"output that changes after Emit": counting(func(_ *retainingEnv, s *flow.Spec[int]) {
			s.Fold = func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
				output := &kgo.Record{Topic: "rare"}
				k.Emit(output)
				output.Key = e.Key
				return nil
			}
		}),
		"events behind a slow key": counting(func(w *retainingEnv, s *flow.Spec[int]) {
			s.Workers = 4
			s.Key = func(e *kgo.Record) []byte {
				if bytes.HasPrefix(e.Key, []byte("rare")) {
					return []byte("slow")
				}
				return e.Key
			}
			s.Fold = func(context.Context, *flow.Key[int], *kgo.Record) error {
				<-w.release
				return nil
			}
		}),
		"late events": counting(func(w *retainingEnv, s *flow.Spec[int]) {
			s.Clock, s.InOrder, s.LateTopic = flow.WatermarkClock, true, "rare"
			s.Timestamp = func(e *kgo.Record) (time.Time, error) {
				if w.isRare(e.Value) {
					return e.Timestamp.Add(-time.Hour), nil
				}
				return e.Timestamp, nil
			}
		}),
		"waiting events": counting(func(w *retainingEnv, s *flow.Spec[int]) {
			s.Clock, s.InOrder, s.Grace = flow.WatermarkClock, true, time.Hour
			s.Timestamp = func(e *kgo.Record) (time.Time, error) {
				w.isRare(e.Value) // no event is folded, because all have the same time
				return e.Timestamp, nil
			}
		}),
	}
}

func retainingLoops() map[string]retainingProgram {
	// keep returns the effects of a rare event, all of which refer to its bytes.
	keep := func(ctx context.Context, m *persistence.Module, e *kgo.Record) (persistence.Batch, error) {
		state, _, err := m.Recover(ctx, e.Key)
		output := &kgo.Record{Topic: "rare", Key: e.Key, Value: e.Value, Headers: e.Headers}
		return persistence.Batch{Snapshots: []persistence.Snapshot{state.Update(e, e.Value)}, Outputs: []*kgo.Record{output}}, err
	}
	type loop func(*persistence.Module, context.Context, func(*kgo.Record) error) error
	looping := func(process loop) retainingProgram {
		return func(ctx context.Context, w *retainingEnv) error {
			return w.runModule(ctx, func(ctx context.Context, m *persistence.Module) error {
				return process(m, ctx, func(e *kgo.Record) error {
					if !w.isRare(e.Value) {
						return nil
					}
					batch, err := keep(e.Context, m, e)
					if err != nil {
						return err
					}
					return m.Apply(e.Context, batch)
				})
			})
		}
	}

	return map[string]retainingProgram{
		"ProcessSequentially": looping((*persistence.Module).ProcessSequentially),
		"ProcessAtomically":   looping((*persistence.Module).ProcessAtomically),
		"transform": func(ctx context.Context, w *retainingEnv) error {
			transform, err := flow.NewTransform(flow.Transform{Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
				if !w.isRare(e.Value) {
					return nil, nil
				}
				return []*kgo.Record{{Topic: "rare", Key: e.Key, Value: e.Value, Headers: e.Headers}}, nil
			}})
			if err != nil {
				return err
			}
			return w.runModule(ctx, transform.Run, persistence.Stateless())
		},
	}
}

func retainingJobs() map[string]retainingProgram {
	type events = stream.Stream[[]byte]
	keepValue := func(_ []byte, e stream.Event[[]byte]) ([]byte, error) { return e.Value, nil }
	steps := map[string]func(rare events){
		"To": func(rare events) { rare.To("rare", uncopiedBytes(), nil) },
		"link": func(rare events) {
			stream.Count("count", stream.By(rare, func([]byte) string { return "all" }), window.Tumbling(time.Hour, 0)).To("rare", nil, nil)
		},
		"Total": func(rare events) {
			stream.Total("last", stream.ByRecordKey(rare), keepValue).ToTopic("rows")
		},
		"Latest": func(rare events) { stream.Latest("last", stream.ByRecordKey(rare), nil).ToTopic("rows") },
		"Aggregate": func(rare events) {
			stream.Aggregate("last", stream.ByRecordKey(rare), window.Tumbling(time.Hour, 0), keepValue).To("rare", nil, nil)
		},
		"failure": func(rare events) {
			stream.TryMap(rare, func(stream.Event[[]byte]) ([]byte, error) { return nil, errRareEvent }).To("rare", nil, nil)
		},
	}

	all := make(map[string]retainingProgram)
	for name, addSteps := range steps {
		for _, deadLetters := range []bool{false, true} {
			if name == "failure" && !deadLetters {
				continue // it would stop the job
			}
			all[fmt.Sprintf("job with %s, dead letters %t", name, deadLetters)] = func(ctx context.Context, w *retainingEnv) error {
				w.CreateTopic("rows", w.Partitions, map[string]string{"cleanup.policy": "compact"})
				job := stream.NewJob("retaining", stream.Config{DeadLetters: deadLetters})
				addSteps(stream.From(job, w.Input, stream.Source[[]byte]{Codec: uncopiedBytes()}).Filter(w.isRare))
				return job.Run(ctx, w.options...)
			}
		}
	}
	return all
}
