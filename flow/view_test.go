package flow_test

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"maps"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/persistencetest"
)

// startView runs a view until stop is called.
func startView[S any](t *testing.T, c *persistencetest.Cluster, table flow.ViewConfig[S]) (v *flow.View[S], stop func() error) {
	v, err := flow.NewView(table)
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	// A view accepts the options of a module.
	partitions := func(context.Context, *kgo.Client, map[string][]int32) { t.Error("the view has joined a group") }
	opts := append(c.Kafka(), kgo.ConsumerGroup("orders"), kgo.InstanceID("a"), kgo.ConsumeTopics("orders"), kgo.HeartbeatInterval(time.Second),
		kgo.OnPartitionsAssigned(partitions), kgo.OnPartitionsRevoked(partitions), kgo.DisableAutoCommit(), kgo.MaxDecompressBatchBytes(64<<10))
	go func() { ended <- v.Run(ctx, opts...) }()
	var once sync.Once
	stop = func() (err error) {
		once.Do(func() { cancel(); err = <-ended })
		return err
	}
	return v, stop
}

// A view has the states that existed before it started, and follows later changes.
func TestAViewFollowsTheStatesOfAFlow(t *testing.T) {
	persistencetest.Bubble(t, 3, func(c *persistencetest.Cluster) {
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			if e.Value == nil {
				k.Delete()
				return nil
			}
			k.State++
			return nil
		}}
		m := c.Start(service(spec))
		for i := range 30 {
			c.Produce(keyed("k"+strconv.Itoa(i%10), "1"))
		}
		c.Settle(m)

		var mu sync.Mutex
		reported := make(map[string]int)
		v, stop := startView(t, c, flow.ViewConfig[int]{Topic: c.Snapshots(), Codec: flow.JSON[int](1), Changed: func(key string, n int, there bool) {
			mu.Lock()
			defer mu.Unlock()
			if reported[key] = n; !there {
				delete(reported, key)
			}
		}})
		defer stop()
		require.NoError(t, v.Ready(context.Background()))
		require.Equal(t, 10, v.Len())
		n, there := v.Get("k3")
		require.True(t, there)
		require.Equal(t, 3, n)

		c.Produce(keyed("k3", "1"), &kgo.Record{Key: []byte("k4")})
		c.Eventually("the view has the new states", func() bool {
			n, _ := v.Get("k3")
			_, there := v.Get("k4")
			return n == 4 && !there
		})
		want := make(map[string]int)
		for key, state := range c.State() {
			n, err := strconv.Atoi(state)
			require.NoError(t, err)
			want[key] = n
		}
		require.Equal(t, want, maps.Collect(v.All()))
		mu.Lock()
		require.Equal(t, want, reported)
		mu.Unlock()
		require.NoError(t, stop())
		require.NoError(t, m.Stop())
		n, _ = v.Get("k3")
		require.Equal(t, 4, n, "the view keeps its rows")
		require.ErrorContains(t, v.Run(context.Background()), "was already called")
	})
}

// The records of a transaction become visible together when it commits, and never if it aborts.
func TestAViewSeesOnlyWhatIsCommitted(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		v, stop := startView(t, c, flow.ViewConfig[[]byte]{Topic: c.Snapshots(), Codec: flow.Bytes()})
		defer stop()
		require.NoError(t, v.Ready(context.Background()))
		cl, err := kgo.NewClient(append(c.Kafka(), kgo.TransactionalID("writer"))...)
		require.NoError(t, err)
		defer cl.Close()
		for _, end := range []kgo.TransactionEndTry{kgo.TryAbort, kgo.TryCommit} {
			require.NoError(t, cl.BeginTransaction())
			require.NoError(t, cl.ProduceSync(context.Background(), &kgo.Record{Topic: c.Snapshots(), Key: []byte("a"), Value: []byte("1")}).FirstErr())
			time.Sleep(time.Minute / 2)
			require.Zero(t, v.Len())
			require.NoError(t, cl.EndTransaction(context.Background(), end))
		}
		c.Eventually("the row is visible", func() bool { return v.Len() == 1 })
	})
}

// That option applies only to a module's input.
func TestAViewIgnoresMaxDecompressBatchBytes(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		v, stop := startView(t, c, flow.ViewConfig[[]byte]{Topic: c.Snapshots(), Codec: flow.Bytes()})
		defer stop()
		require.NoError(t, v.Ready(context.Background()))
		cl, err := kgo.NewClient(c.Kafka()...)
		require.NoError(t, err)
		defer cl.Close()
		large := make([]byte, 512<<10)
		require.NoError(t, cl.ProduceSync(context.Background(), &kgo.Record{Topic: c.Snapshots(), Key: []byte("a"), Value: large}).FirstErr())
		c.Eventually("the row is visible", func() bool { state, _ := v.Get("a"); return len(state) == len(large) })
	})
}

// limitedDecompressor rejects batches above 64 KiB.
type limitedDecompressor struct{ kgo.Decompressor }

func (d limitedDecompressor) Decompress(src []byte, codec kgo.CompressionCodecType) ([]byte, error) {
	data, err := d.Decompressor.Decompress(src, codec)
	if len(data) > 64<<10 {
		return nil, kgo.ErrMaxDecompress
	}
	return data, err
}

func TestAViewFailsIfItsDecompressorRejectsABatch(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		v, err := flow.NewView(flow.ViewConfig[[]byte]{Topic: c.Snapshots(), Codec: flow.Bytes()})
		require.NoError(t, err)
		ctx, stop := context.WithTimeout(context.Background(), time.Minute)
		defer stop()
		ended := make(chan error, 1)
		go func() {
			ended <- v.Run(ctx, append(c.Kafka(), kgo.WithDecompressor(limitedDecompressor{kgo.DefaultDecompressor()}))...)
		}()
		require.NoError(t, v.Ready(ctx))
		cl, err := kgo.NewClient(c.Kafka()...)
		require.NoError(t, err)
		defer cl.Close()
		require.NoError(t, cl.ProduceSync(ctx, &kgo.Record{Topic: c.Snapshots(), Key: []byte("a"), Value: make([]byte, 512<<10)}).FirstErr())
		require.ErrorIs(t, <-ended, kgo.ErrMaxDecompress)
		require.ErrorIs(t, v.Ready(ctx), kgo.ErrMaxDecompress, "a failed view is not ready")
	})
}

func TestAViewReportsInvalidTopicsAndCodecs(t *testing.T) {
	_, err := flow.NewView(flow.ViewConfig[int]{})
	require.ErrorContains(t, err, "a Topic is required")
	require.ErrorContains(t, err, "Codec: required")
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		spec := flow.Spec[int]{Codec: flow.JSON[int](2), Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error { k.State++; return nil }}
		m := c.Start(service(spec))
		c.Produce(keyed("a", "1"))
		c.Settle(m)
		require.NoError(t, m.Stop())
		c.CreateTopic("events")
		for name, w := range map[string]struct {
			table flow.ViewConfig[int]
			says  string
			is    error
		}{
			"no topic":       {flow.ViewConfig[int]{Topic: "nothing", Codec: flow.JSON[int](2)}, "UNKNOWN_TOPIC_OR_PARTITION", nil},
			"not compacted":  {flow.ViewConfig[int]{Topic: "events", Codec: flow.JSON[int](2)}, "cleanup.policy=delete, so retention would delete idle keys", nil},
			"an older codec": {flow.ViewConfig[int]{Topic: c.Snapshots(), Codec: flow.JSON[int](1)}, `key "a"`, flow.ErrNewerSnapshot},
			"another codec":  {flow.ViewConfig[int]{Topic: c.Snapshots(), Codec: flow.NewCodec("gob", 2, failingEncode, failingDecode)}, `key "a"`, flow.ErrOtherCodec},
		} {
			v, stop := startView(t, c, w.table)
			err := v.Ready(context.Background())
			require.ErrorContains(t, err, w.says, name)
			if w.is != nil {
				require.ErrorIs(t, err, w.is, name)
			}
			require.Equal(t, err, stop(), name)
		}
		v, err := flow.NewView(flow.ViewConfig[int]{Topic: c.Snapshots(), Codec: flow.JSON[int](2)})
		require.NoError(t, err)
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		require.ErrorContains(t, v.Ready(ctx), "is still loading")
	})
}

func failingEncode(int) ([]byte, error)       { return nil, errors.New("not used") }
func failingDecode([]byte) (n int, err error) { return 0, errors.New("not used") }

func TestAViewFollowsARecreatedAndExpandedTopic(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		ctx, compact := context.Background(), "compact"
		cl, err := kgo.NewClient(append(c.Kafka(), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(10*time.Millisecond))...)
		require.NoError(t, err)
		defer cl.Close()
		adm := kadm.NewClient(cl)
		recreate := func(partitions int32) {
			_, err := adm.CreateTopic(ctx, partitions, -1, map[string]*string{"cleanup.policy": &compact}, "customers")
			require.NoError(t, err)
			cl.PurgeTopicsFromProducing("customers") // the client has cached the deleted topic
		}
		write := func(partition int32, key, value string) {
			c.Eventually(key+" is written", func() bool {
				cl.ForceMetadataRefresh()
				return cl.ProduceSync(ctx, &kgo.Record{Topic: "customers", Partition: partition, Key: []byte(key), Value: []byte(value)}).FirstErr() == nil
			})
		}
		recreate(2)
		write(0, "ann", "1")
		write(1, "bob", "1")
		v, stop := startView(t, c, flow.ViewConfig[[]byte]{Topic: "customers", Codec: flow.Bytes()})
		defer stop()
		has := func(want map[string]string) func() bool {
			return func() bool {
				got := map[string]string{}
				for key, value := range v.All() {
					got[key] = string(value)
				}
				return maps.Equal(want, got)
			}
		}
		require.NoError(t, v.Ready(ctx))
		require.True(t, has(map[string]string{"ann": "1", "bob": "1"})())

		_, err = adm.DeleteTopic(ctx, "customers")
		require.NoError(t, err)
		recreate(1)
		write(0, "ann", "2")
		c.Eventually("the view has the rows of the new topic", has(map[string]string{"ann": "2"}))

		_, err = adm.UpdatePartitions(ctx, 3, "customers")
		require.NoError(t, err)
		write(2, "cid", "1")
		c.Eventually("the view has the new partitions", has(map[string]string{"ann": "2", "cid": "1"}))
	})
}

// A new partition cannot be read to its end while a transaction is open there.
func TestAViewFollowsOldPartitionsWhileANewOneLoads(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		v, stop := startView(t, c, flow.ViewConfig[[]byte]{Topic: c.Snapshots(), Codec: flow.Bytes()})
		defer stop()
		ctx := context.Background()
		require.NoError(t, v.Ready(ctx))
		cl, err := kgo.NewClient(append(c.Kafka(), kgo.RecordPartitioner(kgo.ManualPartitioner()))...)
		require.NoError(t, err)
		defer cl.Close()
		_, err = kadm.NewClient(cl).UpdatePartitions(ctx, 2, c.Snapshots())
		require.NoError(t, err)
		writer, err := kgo.NewClient(append(c.Kafka(), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.TransactionalID("writer"), kgo.TransactionTimeout(10*time.Minute))...)
		require.NoError(t, err)
		defer writer.Close()
		require.NoError(t, writer.BeginTransaction())
		require.NoError(t, writer.ProduceSync(ctx, &kgo.Record{Topic: c.Snapshots(), Partition: 1, Key: []byte("new"), Value: []byte("1")}).FirstErr())
		time.Sleep(time.Minute) // until the view has found the new partition

		require.NoError(t, cl.ProduceSync(ctx, &kgo.Record{Topic: c.Snapshots(), Key: []byte("old"), Value: []byte("1")}).FirstErr())
		c.Eventually("the old partition is followed", func() bool { _, there := v.Get("old"); return there })
		require.Equal(t, 1, v.Len())
		require.NoError(t, writer.EndTransaction(ctx, kgo.TryCommit))
		c.Eventually("the new partition is loaded", func() bool { _, there := v.Get("new"); return there })
		require.NoError(t, cl.ProduceSync(ctx, &kgo.Record{Topic: c.Snapshots(), Partition: 1, Key: []byte("new")}).FirstErr())
		c.Eventually("the new partition is followed", func() bool { _, there := v.Get("new"); return !there })
		require.NoError(t, stop())
	})
}

// Changed runs on the view's goroutine, where the caller cannot recover the panic.
func TestAViewFailsIfChangedPanics(t *testing.T) {
	for name, remove := range map[string]func(c *persistencetest.Cluster, cl *kgo.Client) error{
		"on an update": func(c *persistencetest.Cluster, cl *kgo.Client) error {
			return cl.ProduceSync(context.Background(), &kgo.Record{Topic: c.Snapshots(), Key: []byte("ann")}).FirstErr()
		},
		"on a change found after the topic was recreated": func(c *persistencetest.Cluster, cl *kgo.Client) error {
			compact, adm := "compact", kadm.NewClient(cl)
			_, err := adm.DeleteTopic(context.Background(), c.Snapshots())
			require.NoError(t, err)
			_, err = adm.CreateTopic(context.Background(), 1, -1, map[string]*string{"cleanup.policy": &compact}, c.Snapshots())
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
				cl, err := kgo.NewClient(c.Kafka()...)
				require.NoError(t, err)
				defer cl.Close()
				require.NoError(t, cl.ProduceSync(context.Background(), &kgo.Record{Topic: c.Snapshots(), Key: []byte("ann"), Value: []byte("1")}).FirstErr())
				v, err := flow.NewView(flow.ViewConfig[[]byte]{Topic: c.Snapshots(), Codec: flow.Bytes(), Changed: func(_ string, _ []byte, there bool) {
					if !there {
						panic("test panic")
					}
				}})
				require.NoError(t, err)
				ctx, stop := context.WithTimeout(context.Background(), 5*time.Minute)
				defer stop()
				ended := make(chan error, 1)
				go func() { ended <- v.Run(ctx, c.Kafka()...) }()
				require.NoError(t, v.Ready(ctx))
				require.NoError(t, remove(c, cl))
				err = <-ended
				require.ErrorContains(t, err, `Changed: key "ann": panic: test panic`)
				require.Equal(t, err, v.Ready(ctx))
			})
		})
	}
}

// Goexit, as in testing.T.FailNow, ends the goroutine that follows the topic.
func TestAViewFailsIfACallbackCallsGoexit(t *testing.T) {
	for name, at := range map[string]struct{ decode, changed string }{
		"Decode during the load":  {decode: "1"},
		"Decode of an update":     {decode: "2"},
		"Changed during the load": {changed: "1"},
		"Changed for an update":   {changed: "2"},
	} {
		t.Run(name, func(t *testing.T) {
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
				exitAt := func(value, at string) {
					if value == at {
						runtime.Goexit()
					}
				}
				codec := flow.NewCodec("text", 1, func(s string) ([]byte, error) { return []byte(s), nil }, func(data []byte) (string, error) {
					exitAt(string(data), at.decode)
					return string(data), nil
				})
				v, err := flow.NewView(flow.ViewConfig[string]{Topic: c.Snapshots(), Codec: codec, Changed: func(_, state string, _ bool) { exitAt(state, at.changed) }})
				require.NoError(t, err)
				cl, err := kgo.NewClient(c.Kafka()...)
				require.NoError(t, err)
				defer cl.Close()
				ctx, stop := context.WithTimeout(context.Background(), time.Minute)
				defer stop()
				write := func(value string) {
					require.NoError(t, cl.ProduceSync(ctx, &kgo.Record{Topic: c.Snapshots(), Key: []byte("ann"), Value: []byte(value)}).FirstErr())
				}
				write("1")
				ended := make(chan struct{})
				go func() {
					defer close(ended)
					_ = v.Run(ctx, c.Kafka()...)
				}()
				_ = v.Ready(ctx)
				write("2")
				<-ended
				what, _, _ := strings.Cut(name, " ")
				require.ErrorContains(t, v.Ready(context.Background()), what+`: key "ann": called runtime.Goexit`)
			})
		})
	}
}

// A panic may leave a mutex locked, on which the next call would block forever.
func TestAViewDoesNotCallChangedAfterAPanic(t *testing.T) {
	for name, stopped := range map[string]bool{"while it runs": false, "while it ends": true} {
		t.Run(name, func(t *testing.T) {
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
				ctx, stop := context.WithCancel(context.Background())
				defer stop()
				mutex, ended := make(chan struct{}, 1), make(chan error, 1)
				defer func() { <-mutex }()
				var log bytes.Buffer
				v, err := flow.NewView(flow.ViewConfig[[]byte]{Topic: c.Snapshots(), Codec: flow.Bytes(), Logger: slog.New(slog.NewTextHandler(&log, nil)), Changed: func(string, []byte, bool) {
					mutex <- struct{}{}
					if stopped {
						stop()
					}
					panic("test panic")
				}})
				require.NoError(t, err)
				go func() { ended <- v.Run(ctx, c.Kafka()...) }()
				require.NoError(t, v.Ready(ctx))
				cl, err := kgo.NewClient(append(c.Kafka(), kgo.TransactionalID("writer"))...)
				require.NoError(t, err)
				defer cl.Close()
				require.NoError(t, cl.BeginTransaction()) // so that both records arrive together
				for _, key := range []string{"ann", "bob"} {
					require.NoError(t, cl.ProduceSync(context.Background(), &kgo.Record{Topic: c.Snapshots(), Key: []byte(key), Value: []byte("1")}).FirstErr())
				}
				require.NoError(t, cl.EndTransaction(context.Background(), kgo.TryCommit))
				c.Eventually("the view has ended", func() bool { return len(ended) > 0 })
				require.ErrorContains(t, <-ended, `Changed: key "ann": panic: test panic`)
				require.Contains(t, log.String(), "test panic")
			})
		})
	}
}

// Run does not wait for a call that is already blocked on a mutex that the panic left locked.
func TestAViewFailsIfAPanicBlocksAnotherCall(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		cl, err := kgo.NewClient(append(c.Kafka(), kgo.RecordPartitioner(kgo.ManualPartitioner()))...)
		require.NoError(t, err)
		defer cl.Close()
		var calls atomic.Int32
		mutex, ended := make(chan struct{}, 1), make(chan error, 1)
		v, err := flow.NewView(flow.ViewConfig[[]byte]{Topic: c.Snapshots(), Codec: flow.Bytes(), Changed: func(string, []byte, bool) {
			calls.Add(1)
			mutex <- struct{}{}
			for calls.Load() < 2 { // until the other call is blocked
				time.Sleep(10 * time.Millisecond)
			}
			panic("test panic")
		}})
		require.NoError(t, err)
		go func() { ended <- v.Run(context.Background(), c.Kafka()...) }()
		defer func() { <-mutex }()
		require.NoError(t, v.Ready(context.Background()))
		for partition, key := range []string{"ann", "bob"} {
			r := &kgo.Record{Topic: c.Snapshots(), Partition: int32(partition), Key: []byte(key), Value: []byte("1")}
			require.NoError(t, cl.ProduceSync(context.Background(), r).FirstErr())
		}
		c.Eventually("the view has ended", func() bool { return len(ended) > 0 })
		require.EqualValues(t, 2, calls.Load())
		err = <-ended
		require.ErrorContains(t, err, "panic: test panic")
		require.Equal(t, err, v.Ready(context.Background()))
	})
}

// A key has moved because partitions were added. Its old and new partitions are read concurrently.
func TestAViewReportsAKeysChangesInOrder(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		cl, err := kgo.NewClient(append(c.Kafka(), kgo.RecordPartitioner(kgo.ManualPartitioner()))...)
		require.NoError(t, err)
		defer cl.Close()
		inChanged, resume := make(chan struct{}), make(chan struct{})
		codec := flow.NewCodec("text", 1, func(s string) ([]byte, error) { return []byte(s), nil }, func(data []byte) (string, error) {
			if string(data) == "new" {
				<-inChanged
			}
			return string(data), nil
		})
		var mu sync.Mutex
		var reported []string
		v, stop := startView(t, c, flow.ViewConfig[string]{Topic: c.Snapshots(), Codec: codec, Changed: func(_, state string, _ bool) {
			if state == "old" {
				close(inChanged)
				<-resume
			}
			mu.Lock()
			defer mu.Unlock()
			reported = append(reported, state)
		}})
		defer stop()
		require.NoError(t, v.Ready(context.Background()))
		for partition, state := range []string{"old", "new"} {
			r := &kgo.Record{Topic: c.Snapshots(), Partition: int32(partition), Key: []byte("ann"), Value: []byte(state)}
			require.NoError(t, cl.ProduceSync(context.Background(), r).FirstErr())
			time.Sleep(time.Second)
		}
		c.Eventually("the view has the new state", func() bool { state, _ := v.Get("ann"); return state == "new" })
		synctest.Wait()
		close(resume)
		require.NoError(t, v.Sync(context.Background()))
		require.Equal(t, []string{"old", "new"}, reported)
	})
}

// countingHook counts clients and requests. Hooks such as kprom register metrics for each client.
type countingHook struct{ clients, requests atomic.Int32 }

func (r *countingHook) OnNewClient(*kgo.Client) { r.clients.Add(1) }
func (r *countingHook) OnBrokerWrite(kgo.BrokerMetadata, int16, int, time.Duration, time.Duration, error) {
	r.requests.Add(1)
}

func TestAViewCreatesOnlyOneClientWithItsHooks(t *testing.T) {
	persistencetest.Bubble(t, 20, func(c *persistencetest.Cluster) {
		v, err := flow.NewView(flow.ViewConfig[[]byte]{Topic: c.Snapshots(), Codec: flow.Bytes()})
		require.NoError(t, err)
		ctx, stop := context.WithCancel(context.Background())
		ended, hook := make(chan error, 1), new(countingHook)
		go func() { ended <- v.Run(ctx, append(c.Kafka(), kgo.WithHooks(hook))...) }()
		require.NoError(t, v.Ready(ctx))
		stop()
		require.NoError(t, <-ended)
		require.EqualValues(t, 1, hook.clients.Load())
		require.Greater(t, hook.requests.Load(), int32(20), "the hook sees the view's requests")
	})
}

func TestTheReadsOfAViewWaitForItsFirstLoad(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		c.CreateTable("tiers", keyed("ann", "1"), keyed("bob", "2"), keyed("ann", "3"))
		var v *flow.View[int]
		var seen atomic.Int64 // the sum of the other rows that Changed has read
		v, err := flow.NewView(flow.ViewConfig[int]{Topic: "tiers", Codec: flow.JSON[int](1), Changed: func(key string, _ int, _ bool) {
			other, _ := v.Get(map[string]string{"ann": "bob", "bob": "ann"}[key])
			seen.Add(int64(other))
		}})
		require.NoError(t, err)

		var reads sync.WaitGroup
		var ann int
		var all map[string]int
		var page []flow.Entry[string, int]
		reads.Go(func() { ann, _ = v.Get("ann") })
		reads.Go(func() { all = maps.Collect(v.All()) })
		reads.Go(func() { page = v.Page("", "", 10) })
		time.Sleep(time.Second)

		ctx, stop := context.WithCancel(context.Background())
		ended := make(chan error, 1)
		go func() { ended <- v.Run(ctx, c.Kafka()...) }()
		reads.Wait()
		require.NoError(t, v.Ready(ctx))
		stop()
		require.NoError(t, <-ended)

		require.Equal(t, 3, ann)
		require.Equal(t, map[string]int{"ann": 3, "bob": 2}, all)
		require.Len(t, page, 2)
		require.EqualValues(t, 5, seen.Load())
	})
}

func TestUndecodableMayReadAViewDuringItsFirstLoad(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		c.CreateTable("tiers", keyed("ann", "gold"), keyed("bob", "2"))
		var v *flow.View[int]
		var bob int
		v, err := flow.NewView(flow.ViewConfig[int]{Topic: "tiers", Codec: flow.JSON[int](1), Undecodable: func(string, error) error {
			bob, _ = v.Get("bob")
			return nil
		}})
		require.NoError(t, err)

		ctx, stop := context.WithTimeout(context.Background(), time.Minute)
		defer stop()
		go v.Run(ctx, c.Kafka()...)
		require.NoError(t, v.Ready(ctx))
		require.Equal(t, 2, bob)
	})
}

func TestGetPanicsIfTheFirstLoadOfAViewFails(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		v, stop := startView(t, c, flow.ViewConfig[int]{Topic: "nothing", Codec: flow.JSON[int](1)})
		err := usercode.Guard(func() error {
			v.Get("ann")
			return nil
		})
		require.ErrorIs(t, err, flow.ErrViewUnavailable)
		require.Error(t, stop())
	})
}
