package persistencetest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/signal"
	"runtime"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// Otherwise the test would hang until go test times out.
func TestStopPanicsIfTheServiceIgnoresItsContext(t *testing.T) {
	Bubble(t, 1, func(c *Cluster) {
		c.CreateTopic("out")
		c.CreateTopic("dead")
		own, stop := context.WithCancel(context.Background())
		m := c.Start(func(_ context.Context, opts ...persistence.Option) error { return counting(nil)(own, opts...) })
		c.Produce(&kgo.Record{Key: []byte("k")})
		c.Settle(m)
		func() {
			defer func() { require.Contains(c.env, fmt.Sprint(recover()), "Run has not returned") }()
			_ = m.Stop()
		}()
		stop()
		require.NoError(c.env, m.Stop())
	})
}

func TestAServiceMayTakeLongToStop(t *testing.T) {
	Bubble(t, 1, func(c *Cluster) {
		m := c.Start(func(ctx context.Context, _ ...persistence.Option) error {
			<-ctx.Done()
			time.Sleep(50 * time.Minute)
			return errors.New("late")
		})
		require.EqualError(c.env, m.Stop(), "late")
	})
}

// A Run that was extracted from main may call signal.NotifyContext.
func TestAServiceMayWaitForSignals(t *testing.T) {
	Bubble(t, 1, func(c *Cluster) {
		m := c.Start(func(ctx context.Context, _ ...persistence.Option) error {
			ctx, stop := signal.NotifyContext(ctx, os.Interrupt)
			defer stop()
			<-ctx.Done()
			return nil
		})
		time.Sleep(time.Second)
		require.NoError(c.env, m.Stop())
	})
}

// Events go to the partitions that a producer with the default partitioner would choose.
func TestKeysArePlacedAsByAProducerWithDefaults(t *testing.T) {
	Bubble(t, 7, func(c *Cluster) {
		c.CreateTopic("theirs")
		producer := c.env.Client(kgo.MetadataMinAge(10 * time.Millisecond))
		for i := range 50 {
			key := fmt.Append(nil, "key ", i)
			c.Produce(&kgo.Record{Key: key})
			require.NoError(c.env, producer.ProduceSync(c.env.Ctx, &kgo.Record{Topic: "theirs", Key: key}).FirstErr())
		}
		for id := range c.env.Partitions {
			var ours, theirs []string
			for _, r := range c.env.Read(c.Input(), id) {
				ours = append(ours, string(r.Key))
			}
			for _, r := range c.env.Read("theirs", id) {
				theirs = append(theirs, string(r.Key))
			}
			require.Equal(c.env, theirs, ours, "partition %d", id)
		}
	})
}

func TestEventsWithoutAKeyAreInOnePartition(t *testing.T) {
	Bubble(t, 5, func(c *Cluster) {
		for range 20 {
			c.Produce(&kgo.Record{Value: []byte("v")})
		}
		c.Produce(&kgo.Record{Key: []byte{}})
		for id := range c.env.Partitions {
			require.Contains(c.env, []int{0, 21}, len(c.env.Read(c.Input(), id)))
		}
	})
}

func TestHoursPassWhileAMemberRuns(t *testing.T) {
	tier.Long(t)
	Bubble(t, 1, func(c *Cluster) {
		c.CreateTopic("out")
		c.CreateTopic("dead")
		m := c.Start(counting(func(s *flow.Spec[int]) {
			s.Fold = func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
				k.State = 1
				k.SetTimer("later", time.Now().Add(3*time.Hour))
				return nil
			}
			s.Timer = func(_ context.Context, k *flow.Key[int], _ string) error {
				k.State = 2
				return nil
			}
		}))
		c.Produce(&kgo.Record{Key: []byte("k")})
		c.Settle(m)
		time.Sleep(2 * time.Hour)
		require.Equal(c.env, "1", c.State()["k"])
		time.Sleep(time.Hour + time.Second)
		require.Equal(c.env, "2", c.State()["k"])
		c.Produce(&kgo.Record{Key: []byte("k")})
		c.Settle(m)
		require.NoError(c.env, m.Stop())
	})
}

// A service may depend on the timestamps of its events.
func TestEventsHaveTheSameTimesInEachRun(t *testing.T) {
	s := counter(func(f *flow.Spec[int]) {
		f.Fold = func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: strconv.AppendInt(nil, e.Timestamp.UnixMilli(), 10)})
			return nil
		}
	})
	s.Events[5].Timestamp = time.Date(2020, 1, 2, 3, 4, 5, 0, time.UTC)
	Check(t, s)
	require.Zero(t, s.Events[0].Timestamp, "the caller's events are not modified")
}

// This also holds if the member crashes while the group waits for others to join.
func TestTheGroupRebalancesAfterACrash(t *testing.T) {
	for range 10 { // the result can depend on which member leads the group
		Bubble(t, 4, func(c *Cluster) {
			c.CreateTopic("out")
			c.CreateTopic("dead")
			var all []*kgo.Record
			for i := range 20 {
				all = append(all, &kgo.Record{Key: fmt.Append(nil, i)})
			}
			a := c.Start(counting(nil))
			c.Produce(all...)
			c.Settle(a)
			a.Crash()
			b := c.Start(counting(nil))
			c.Eventually("the second member to join", func() bool { return b.net.Count(0, kmsg.JoinGroup) > 1 })
			time.Sleep(time.Second) // the rebalance waits for the crashed first member
			b.Crash()
			last := c.Start(counting(nil))
			c.Produce(all...)
			c.Settle(last)
			require.NoError(c.env, last.Stop())
		})
	}
}

func TestTheGroupRebalancesSixSecondsAfterACrash(t *testing.T) {
	for name, protocol := range map[string]persistence.Option{"classic": persistence.Kafka(), "KIP-848": persistence.Kafka(kgo.ServerSideBalancer())} {
		t.Run(name, func(t *testing.T) {
			Bubble(t, 1, func(c *Cluster) {
				c.CreateTopic("out")
				c.CreateTopic("dead")
				run := withOptions(counting(nil), protocol)
				a := c.Start(run)
				c.Produce(&kgo.Record{Key: []byte("k")})
				c.Settle(a)
				a.Crash()
				crashed := time.Now()
				b := c.Start(run)
				c.Produce(&kgo.Record{Key: []byte("k")})
				c.Settle(b)
				require.Less(c.env, time.Since(crashed), 2*sessionTimeout)
				require.NoError(c.env, b.Stop())
			})
		})
	}
}

// The result must not depend on which input is the primary one.
func TestStateWithSeveralInputsAndACustomSnapshotTopic(t *testing.T) {
	for _, further := range []string{"a", "z"} {
		Bubble(t, 1, func(c *Cluster) {
			c.CreateInput(further)
			c.CreateTopic("out")
			c.CreateTopic("dead")
			m := c.Start(func(ctx context.Context, opts ...persistence.Option) error {
				return counting(nil)(ctx, append(opts, persistence.SnapshotTopic("own"), persistence.CreateSnapshotTopic(-1, nil))...)
			})
			c.Produce(&kgo.Record{Key: []byte("k")}, &kgo.Record{Topic: further, Key: []byte("k")})
			c.Settle(m)
			require.NoError(c.env, m.Stop())
			require.Equal(c.env, map[string]string{"k": "2"}, c.State())
		})
	}
}

// Otherwise the test would hang until go test times out.
func TestTheWatchdogReportsAServiceThatListens(t *testing.T) {
	listeners, messages := make(chan net.Listener, 1), make(chan string, 1)
	setWatchdog(t, 10*time.Millisecond, func(why string) {
		messages <- why
		(<-listeners).Close() // unblocks the bubble, which nothing else could end
	})
	Bubble(t, 1, func(c *Cluster) {
		m := c.Start(func(context.Context, ...persistence.Option) error {
			l, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				return err
			}
			listeners <- l
			return http.Serve(l, nil)
		})
		require.ErrorIs(c.env, m.Wait(), net.ErrClosed)
	})
	why := <-messages
	require.Contains(t, why, t.Name()+" is stalled")
	require.Contains(t, why, "net/http.Serve(")
	require.NotContains(t, why, "kfake", "goroutines of the cluster are not the cause")
}

// setWatchdog sets the watchdog's sampling interval, and replaces its panic with a call of then.
func setWatchdog(t *testing.T, every time.Duration, then func(why string)) {
	usual, end := sampleInterval, onStall
	t.Cleanup(func() { sampleInterval, onStall = usual, end })
	sampleInterval, onStall = every, then
}

// Short network calls and computation are not a stall, however long they take in total.
func TestTheWatchdogIgnoresABusyService(t *testing.T) {
	setWatchdog(t, 50*time.Millisecond, func(why string) { t.Error(why) })
	server := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { time.Sleep(time.Millisecond) }))
	defer server.Close()
	Bubble(t, 1, func(c *Cluster) {
		c.CreateTopic("out")
		c.CreateTopic("dead")
		m := c.Start(counting(func(s *flow.Spec[int]) {
			fold := s.Fold
			s.Fold = func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
				client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
				for range 20 { // each request is short
					answer, err := client.Get(server.URL)
					if err != nil {
						return err
					}
					answer.Body.Close()
				}
				for range 20_000_000 { // CPU work
				}
				return fold(ctx, k, e)
			}
		}))
		c.Produce(events(20)...)
		c.Settle(m)
		require.NoError(c.env, m.Stop())
	})
}

// The finalizer of kgo's zstd decoder closes a channel, which is a fatal error if a bubble created it.
func TestAServiceMayConfigureZstd(t *testing.T) {
	Bubble(t, 1, func(c *Cluster) {
		c.CreateTopic("out")
		c.CreateTopic("dead")
		m := c.Start(func(ctx context.Context, opts ...persistence.Option) error {
			own := []persistence.Option{persistence.Kafka(kgo.ProducerBatchCompression(kgo.ZstdCompression()))}
			return counting(nil)(ctx, append(own, opts...)...)
		})
		c.Produce(&kgo.Record{Key: make([]byte, 1000)})
		c.Settle(m)
		require.EqualValues(c.env, kgo.CodecSnappy, c.Read("out")[0].Attrs.CompressionType())
	})
	for range 3 { // a pooled decoder survives one collection
		runtime.GC()
	}
}

func TestBubbleRunsAStatelessService(t *testing.T) {
	Bubble(t, 1, func(c *Cluster) {
		c.CreateTopic("copies")
		transform, err := flow.NewTransform(flow.Transform{Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			return []*kgo.Record{{Topic: "copies", Value: e.Value}}, nil
		}})
		require.NoError(t, err)
		c.Produce(&kgo.Record{Value: []byte("a")}, &kgo.Record{Value: []byte("b")})
		c.Settle(c.Start(func(ctx context.Context, opts ...persistence.Option) error {
			module, err := persistence.New(append([]persistence.Option{persistence.Stateless()}, opts...)...)
			if err != nil {
				return err
			}
			return errors.Join(transform.Run(ctx, module), module.Close(context.Background()))
		}))
		require.Len(t, c.Read("copies"), 2)
		require.Empty(t, c.Read(c.Snapshots()))
	})
}
