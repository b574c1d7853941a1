package chaintest

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

type linkKey = *flow.Key[int]

// linkEvent returns an event whose time is the given second of 1970.
func linkEvent(key string, second int64) *kgo.Record {
	return &kgo.Record{Key: []byte(key), Value: []byte(key), Timestamp: time.Unix(second, 0)}
}

// linkWatermark returns a record that moves the time of an input, but is not an event that could wait for timers.
func linkWatermark(second int64) *kgo.Record {
	return &kgo.Record{Headers: []kgo.RecordHeader{{Key: format.FlowWatermark, Value: format.Watermark{Source: "source", Partitions: 1, Time: second * 1000}.Bytes()}}}
}

// linkAlarms emits each key to the topic "link" 10 s after its event.
func linkAlarms() flow.Spec[int] {
	return flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Links: []string{"link"},
		Fold: func(_ context.Context, k linkKey, _ *kgo.Record) error {
			k.SetTimer("alarm", k.EventTime().Add(10*time.Second))
			return nil
		},
		Timer: func(_ context.Context, k linkKey, _ string) error {
			k.Emit(&kgo.Record{Topic: "link", Key: k.Key()})
			return nil
		}}
}

// linkLog describes records as "KEY EVENT_TIME,SOURCE_TIME" or as "SOURCE,PARTITION,PARTITIONS,TIME".
func linkLog(records []*kgo.Record) (log []string) {
	for _, r := range records {
		if format.IsWatermarkRecord(r) {
			log = append(log, string(format.LastHeader(r.Headers, format.FlowWatermark)))
		} else {
			log = append(log, fmt.Sprintf("%s %s", r.Key, format.LastHeader(r.Headers, format.FlowRekeyed)))
		}
	}
	return log
}

func linkDriver(t *testing.T, spec flow.Spec[int], inputs ...string) *flow.TestDriver[int] {
	d, err := flow.NewTestDriver(spec, flow.TestConfig{Inputs: inputs})
	require.NoError(t, err)
	return d
}

type linkStep interface {
	Run(context.Context, *persistence.Module) error
}

func linkFlow(t *testing.T, spec flow.Spec[int]) *flow.Flow[int] {
	f, err := flow.New(spec)
	require.NoError(t, err)
	return f
}

// linkService runs a step in a group of its own.
func linkService(name string, step linkStep, input string, more ...persistence.Option) persistencetest.Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		opts = append(opts, persistence.Logger(slog.New(slog.DiscardHandler)), persistence.TransactionalIDPrefix(name),
			persistence.Kafka(kgo.ConsumerGroup(name), kgo.ConsumeTopics(strings.Fields(input)...)))
		if _, ok := step.(*flow.Transformer); ok {
			opts = append(opts, persistence.SnapshotTopic(""), persistence.Stateless())
		} else {
			opts = append(opts, persistence.SnapshotTopic(name+"-state"), persistence.CreateSnapshotTopic(-1, nil))
		}
		m, err := persistence.New(append(opts, more...)...)
		if err != nil {
			return err
		}
		return errors.Join(step.Run(ctx, m), m.Close(context.Background()))
	}
}

// linkWatcher consumes a link, and checks that no event is below a time that its source has announced.
type linkWatcher struct {
	mu        sync.Mutex
	announced int64
	keys      []string
	early     []string
}

// watchLink starts a watcher for a link with one source partition.
func watchLink(t *testing.T, c *persistencetest.Cluster, topic string) (w *linkWatcher, stop func()) {
	cl, err := kgo.NewClient(append(c.Kafka(), kgo.ConsumeTopics(topic), kgo.FetchIsolationLevel(kgo.ReadCommitted()))...)
	require.NoError(t, err)
	w = new(linkWatcher)
	var running sync.WaitGroup
	running.Go(func() {
		for fetches := cl.PollFetches(context.Background()); !fetches.IsClientClosed(); fetches = cl.PollFetches(context.Background()) {
			fetches.EachRecord(w.add)
		}
	})
	return w, func() {
		cl.Close()
		running.Wait()
		require.Empty(t, w.early, "events below the announced time")
	}
}

func (w *linkWatcher) add(r *kgo.Record) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if mark, err := format.ParseWatermark(format.LastHeader(r.Headers, format.FlowWatermark)); err == nil {
		w.announced = max(w.announced, mark.Time)
		return
	}
	w.keys = append(w.keys, string(r.Key))
	if times, _ := format.ParseRekeyed(format.LastHeader(r.Headers, format.FlowRekeyed)); times.SourceTime < w.announced {
		w.early = append(w.early, fmt.Sprintf("%s at %d after %d", r.Key, times.SourceTime, w.announced))
	}
}

// has returns a condition: the given second is announced, and that many events have arrived.
func (w *linkWatcher) has(second int64, events int) func() bool {
	return func() bool {
		w.mu.Lock()
		defer w.mu.Unlock()
		return w.announced == second*1000 && len(w.keys) == events
	}
}

func TestLinkOutputsCarryTheirTimeAndOthersKeepTheirTimestamp(t *testing.T) {
	spec := linkAlarms()
	spec.LinkDelay, spec.Poison = 2*time.Second, flow.DeadLetters("dead")
	spec.Fold = func(_ context.Context, k linkKey, e *kgo.Record) error {
		out := &kgo.Record{Topic: "link", Key: e.Key}
		switch string(e.Key) {
		case "delayed":
			out.Timestamp = k.EventTime().Add(-2 * time.Second)
		case "too early":
			out.Timestamp = k.EventTime().Add(-2001 * time.Millisecond)
		case "past timer":
			k.SetTimer("alarm", time.Unix(1, 0))
			return nil
		}
		k.Emit(out, &kgo.Record{Topic: "plain", Timestamp: time.Unix(7, 0)})
		return nil
	}
	d := linkDriver(t, spec)
	for _, e := range []*kgo.Record{linkEvent("a", 10), linkEvent("delayed", 20), linkEvent("too early", 20), linkEvent("late", 5), linkEvent("past timer", 30)} {
		require.NoError(t, d.Send(e))
	}
	require.Equal(t, []string{"input,0,1,0", "a 10000,10000", "input,0,1,8000", "delayed 18000,18000", "input,0,1,18000",
		"late 5000,18000", "past timer 30000,30000", "input,0,1,28000"}, linkLog(d.Outputs("link")))
	require.Zero(t, d.Outputs("link")[1].Timestamp, "retention counts from the time of producing")
	require.Equal(t, slices.Repeat([]*kgo.Record{{Topic: "plain", Timestamp: time.Unix(7, 0)}}, 3), d.Outputs("plain"))
	require.Len(t, d.DeadLetters(), 1)
	require.ErrorContains(t, d.DeadLetters()[0], "2.001s before the time of the call")
}

func TestAnEventThatIsEmittedToALinkKeepsTheTimeOfItsPayload(t *testing.T) {
	spec := linkAlarms()
	spec.Timestamp = func(*kgo.Record) (time.Time, error) { return time.Unix(3, 0), nil }
	spec.Fold = func(_ context.Context, k linkKey, e *kgo.Record) error {
		e.Topic = "link"
		k.Emit(e)
		e.Timestamp = time.Unix(4, 0)
		k.Emit(e)
		return nil
	}
	d := linkDriver(t, spec)
	require.NoError(t, d.Send(linkEvent("a", 900)))
	require.Equal(t, []string{"a 3000,3000", "a 4000,4000"}, linkLog(d.Outputs("link"))[1:3])
}

func TestATickEmitsToALinkAtTheWatermark(t *testing.T) {
	spec := linkAlarms()
	spec.TickEvery, spec.Tick = time.Second, func(_ context.Context, tick *flow.Tick[int]) error {
		tick.Emit(&kgo.Record{Topic: "link", Key: []byte("tick")})
		return tick.Each(func(k linkKey) error {
			k.Emit(&kgo.Record{Topic: "link", Key: k.Key()})
			return nil
		})
	}
	d := linkDriver(t, spec)
	require.NoError(t, d.Send(linkEvent("a", 5)))
	require.NoError(t, d.Advance(time.Second))
	require.ElementsMatch(t, []string{"a 5000,5000", "tick 5000,5000"}, linkLog(d.Outputs("link"))[2:])
}

func TestALinkAnnouncesItsSlowestInput(t *testing.T) {
	d := linkDriver(t, linkAlarms(), "left", "right")
	left, right := linkEvent("a", 100), linkEvent("b", 40)
	left.Topic, right.Topic = "left", "right"
	require.NoError(t, d.Send(left, right))
	require.Equal(t, []string{"left,0,1,0", "left,0,1,40000"}, linkLog(d.Outputs("link")))
}

func TestFoldsDoNotSeeTheHeadersOfALink(t *testing.T) {
	sender := linkDriver(t, linkAlarms())
	require.NoError(t, sender.Send(linkEvent("a", 1), linkEvent("b", 20)))
	for _, clock := range []flow.Clock{flow.WallClock, flow.WatermarkClock} {
		receiver := linkDriver(t, flow.Spec[int]{Codec: flow.JSON[int](1), Clock: clock, Fold: func(_ context.Context, k linkKey, e *kgo.Record) error {
			k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Headers: e.Headers})
			return nil
		}}, "link")
		require.NoError(t, receiver.Send(sender.Outputs("link")...))
		require.Equal(t, []*kgo.Record{{Topic: "out", Key: []byte("a")}}, receiver.Outputs("out"))
	}
}

func TestRekeyAddsTheTieOrderOnlyOnRequest(t *testing.T) {
	for headers, links := range [][]string{nil, {"link"}} {
		d := linkDriver(t, flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Links: links,
			Rekey: []flow.Rekey{{From: "in", To: "link", Key: func(e *kgo.Record) ([]byte, error) { return e.Value, nil }}}})
		require.NoError(t, d.Send(linkEvent("a", 1)))
		require.Equal(t, []string{"in,0,1,0", "a 1000,1000", "in,0,1,1000"}, linkLog(d.Outputs("link")))
		require.Len(t, d.Outputs("link")[1].Headers, 1+2*headers) // flow.announced comes with flow.order
		require.Len(t, d.Outputs("link")[2].Headers, 1)
	}
}

func TestInvalidLinksAreRejected(t *testing.T) {
	for want, change := range map[string]func(*flow.Spec[int]){
		"Links: requires WatermarkClock": func(s *flow.Spec[int]) { s.Clock = flow.WallClock },
		"must not be negative":           func(s *flow.Spec[int]) { s.LinkDelay = -1 },
		"is empty":                       func(s *flow.Spec[int]) { s.Links = []string{""} },
		"listed twice":                   func(s *flow.Spec[int]) { s.Links = []string{"a", "a"} },
		"also receives dead letters":     func(s *flow.Spec[int]) { s.TimerPoison = flow.DeadLetters("link") },
		"or late events":                 func(s *flow.Spec[int]) { s.LateTopic = "link" },
		"would wait for itself":          func(s *flow.Spec[int]) { s.Links = []string{"input"} },
	} {
		spec := linkAlarms()
		change(&spec)
		_, err := flow.NewTestDriver(spec, flow.TestConfig{})
		require.ErrorContains(t, err, want)
	}
}

func TestOutputsThatCouldBypassALinkFail(t *testing.T) {
	for topic, want := range map[string]string{"": "must name its topic", "link": "is the To of a Rekey"} {
		spec := linkAlarms()
		spec.Rekey = []flow.Rekey{{From: "other", To: "link", Key: func(e *kgo.Record) ([]byte, error) { return e.Key, nil }}}
		spec.Fold = func(_ context.Context, k linkKey, _ *kgo.Record) error {
			k.Emit(&kgo.Record{Topic: topic})
			return nil
		}
		require.ErrorContains(t, linkDriver(t, spec, "in", "other").Send(&kgo.Record{Topic: "in", Key: []byte("a")}), want)
	}
}

func TestAnEmptyResultOfRekeyKeyNamesTheEvent(t *testing.T) {
	d := linkDriver(t, flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock,
		Rekey: []flow.Rekey{{From: "in", To: "link", Key: func(*kgo.Record) ([]byte, error) { return nil, nil }}}})
	err := d.Send(linkEvent("order-7", 1))
	require.ErrorIs(t, err, flow.ErrNoKey)
	require.ErrorContains(t, err, `Rekey.Key returned an empty key for the event with key "order-7"`)
}

// The event that makes a timer due belongs to another key, so its offset commits while the timer's call runs.
func TestALinkDoesNotAnnouncePastATimerThatHasNotCommitted(t *testing.T) {
	for name, timeout := range map[string]time.Duration{"running": time.Hour, "stuck": time.Second} {
		t.Run(name, func(t *testing.T) {
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
				c.SetInputs("in")
				c.CreateTopic("link")
				watcher, stop := watchLink(t, c, "link")
				defer stop()
				spec, release := linkAlarms(), make(chan struct{})
				defer close(release)
				emit := spec.Timer
				spec.Workers, spec.Timer = 64, func(ctx context.Context, k linkKey, name string) error {
					<-release
					return emit(ctx, k, name)
				}
				c.Produce(linkEvent("a", 1))
				c.Start(linkService("alarms", linkFlow(t, spec), "in", persistence.HandlerTimeout(timeout, persistence.Report)))
				c.Eventually("the first event", watcher.has(1, 0))
				c.Produce(linkEvent("b", 100))
				c.Eventually("the timer's time", watcher.has(11, 0))
				time.Sleep(40 * time.Second)
				release <- struct{}{}
				c.Eventually("the input's time", watcher.has(100, 1))
			})
		})
	}
}

func TestAFoldWhoseRekeyedTopicIsNotConsumedIsReported(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.SetInputs("in")
		c.CreateTopic("by-value")
		spec, log := linkAlarms(), new(faketest.Log)
		spec.Links, spec.Rekey = nil, []flow.Rekey{{From: "in", To: "by-value", Key: func(e *kgo.Record) ([]byte, error) { return e.Value, nil }}}
		c.Start(linkService("alarms", linkFlow(t, spec), "in", persistence.Logger(log.Logger())))
		c.Eventually("the warning", func() bool { return log.Has("rekeyed_topic=by-value") })
	})
}

// linkCopier returns a transform that passes each event on, with its headers and timestamp.
func linkCopier(t *testing.T, to string, links ...string) *flow.Transformer {
	copier, err := flow.NewTransform(flow.Transform{Links: links, Poison: flow.DeadLetters("dead"),
		Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			e.Topic = to
			return []*kgo.Record{e}, nil
		}})
	require.NoError(t, err)
	return copier
}

// linkCluster has the input "in" and the topics "link", "out" and "dead".
func linkCluster(t *testing.T, partitions int32, test func(c *persistencetest.Cluster)) {
	persistencetest.Bubble(t, partitions, func(c *persistencetest.Cluster) {
		c.SetInputs("in")
		for _, topic := range []string{"link", "out", "dead"} {
			c.CreateTopic(topic)
		}
		test(c)
	})
}

func TestATransformPassesTheTimeOfALinkOn(t *testing.T) {
	linkCluster(t, 1, func(c *persistencetest.Cluster) {
		c.CreateTopic("second")
		watcher, stop := watchLink(t, c, "second")
		defer stop()
		future := linkEvent("future", time.Now().Add(time.Hour).Unix())
		c.Produce(linkEvent("a", 10), future, linkEvent("b", 5))
		first := c.Start(linkService("first", linkCopier(t, "link", "link"), "in"))
		c.Start(linkService("second", linkCopier(t, "second", "second"), "link"))
		c.Start(linkService("last", linkCopier(t, "out"), "second"))
		c.Eventually("the first events", watcher.has(10, 2))
		require.NoError(t, first.Stop())
		c.Produce(linkEvent("c", 7), linkEvent("d", 20))
		c.Start(linkService("first", linkCopier(t, "link", "link"), "in"))
		c.Eventually("the events after the restart", watcher.has(20, 4))
		require.Equal(t, []string{"a 10000,10000", "b 5000,10000", "c 7000,10000", "d 20000,20000"}, linkLog(c.Read("second")))
		require.Len(t, c.Read("dead"), 1)

		c.Eventually("the plain copies", func() bool { return len(c.Read("out")) == 4 })
		for i, r := range c.Read("out") {
			require.Empty(t, r.Headers)
			require.Equal(t, []int64{10, 5, 7, 20}[i], r.Timestamp.Unix())
		}
	})
}

func TestALinkIsCheckedAtStartup(t *testing.T) {
	linkCluster(t, 1, func(c *persistencetest.Cluster) {
		missing, state := linkAlarms(), linkAlarms()
		missing.Links, state.Links = []string{"missing"}, []string{"own-state"}
		c.CreateTable("own-state")
		require.ErrorContains(t, c.Start(linkService("a", linkFlow(t, missing), "in")).Wait(), `checking link "missing"`)
		require.ErrorContains(t, c.Start(linkService("b", linkCopier(t, "missing", "missing"), "in")).Wait(), `checking link "missing"`)
		require.ErrorContains(t, c.Start(linkService("own", linkFlow(t, state), "in")).Wait(), "is the service's snapshot topic")
		require.ErrorContains(t, c.Start(linkService("c", linkCopier(t, "in", "in"), "in")).Wait(), "would wait for itself")

		watcher, stop := watchLink(t, c, "link")
		defer stop()
		c.Produce(linkEvent("a", 1))
		c.Start(linkService("first", linkFlow(t, linkAlarms()), "in"))
		c.Eventually("an announcement", watcher.has(1, 0))
		require.ErrorContains(t, c.Start(linkService("renamed", linkFlow(t, linkAlarms()), "in")).Wait(), "would count twice")
		require.ErrorContains(t, c.Start(linkService("d", linkCopier(t, "link", "link"), "in")).Wait(), "would count twice")
	})
}

// linkTimeout returns a flow that emits each key to the topic "out" at the given second.
func linkTimeout(second int64) flow.Spec[int] {
	spec := linkAlarms()
	spec.Links = nil
	spec.Fold = func(_ context.Context, k linkKey, _ *kgo.Record) error {
		k.SetTimer("timeout", time.Unix(second, 0))
		return nil
	}
	spec.Timer = func(_ context.Context, k linkKey, _ string) error {
		k.Emit(&kgo.Record{Topic: "out", Key: k.Key()})
		return nil
	}
	return spec
}

// The keys "a" and "d" are in different source partitions. The link has one partition.
func TestARestartedReceiverOfALinkDoesNotWaitForRepeatedWatermarks(t *testing.T) {
	linkCluster(t, 2, func(c *persistencetest.Cluster) {
		admin, err := kgo.NewClient(c.Kafka()...)
		require.NoError(t, err)
		defer admin.Close()
		_, err = kadm.NewClient(admin).CreateTopic(context.Background(), 1, 1, nil, "narrow")
		require.NoError(t, err)
		c.Produce(linkEvent("a", 1000), linkEvent("d", 1))
		sender := linkService("sender", linkCopier(t, "narrow", "narrow"), "in")
		c.Start(sender)
		f := linkFlow(t, linkTimeout(50))
		receiver := c.Start(linkService("receiver", f, "narrow"))
		c.Eventually("both sources", func() bool { return f.Stats().Watermark.Unix() == 1 })
		announced := time.Now()
		require.NoError(t, receiver.Stop())
		c.Start(linkService("receiver", f, "narrow"))
		c.Produce(linkEvent("d", 60))
		c.Eventually("the timers", func() bool { return f.Stats().Watermark.Unix() == 60 })
		require.Less(t, time.Since(announced), 15*time.Second, "virtual time")
	})
}

func TestARestartedReceiverDoesNotTakeALinkForAnIdleInput(t *testing.T) {
	linkCluster(t, 1, func(c *persistencetest.Cluster) {
		c.Produce(linkEvent("a", 1))
		sender := c.Start(linkService("sender", linkCopier(t, "link", "link"), "in"))
		c.Eventually("the event", func() bool { return len(c.Read("link")) == 1 })
		require.NoError(t, sender.Stop())
		spec := linkTimeout(50)
		spec.IdleTimeout = 5 * time.Second
		for range 2 {
			f := linkFlow(t, spec)
			receiver := c.Start(linkService("receiver", f, "link"))
			time.Sleep(20 * time.Second)
			require.Equal(t, int64(1), f.Stats().Watermark.Unix())
			require.NoError(t, receiver.Stop())
		}
	})
}

// The brokers reject the output of the first timer, so the second one is rolled back with it and fires again.
func TestALinkDoesNotAnnouncePastARolledBackOutput(t *testing.T) {
	linkCluster(t, 1, func(c *persistencetest.Cluster) {
		watcher, stop := watchLink(t, c, "link")
		defer stop()
		spec := linkAlarms()
		spec.Workers, spec.Poison, spec.TimerPoison = 1, flow.DeadLetters("dead"), flow.DeadLetters("dead")
		spec.Fold = func(_ context.Context, k linkKey, e *kgo.Record) error {
			k.SetTimer("large", time.Unix(10, 0))
			k.SetTimer("small", time.Unix(11, 0))
			if e.Timestamp.Unix() > 1 {
				k.Delete()
			}
			return nil
		}
		spec.Timer = func(_ context.Context, k linkKey, name string) error {
			out := &kgo.Record{Topic: "link", Key: k.Key()}
			if name == "large" {
				out.Value = make([]byte, 2<<20)
			}
			k.Emit(out)
			return nil
		}
		c.Produce(linkEvent("a", 1))
		c.Start(linkService("alarms", linkFlow(t, spec), "in"))
		c.Eventually("the first event", watcher.has(1, 0))
		time.Sleep(time.Second) // the next announcement is not paced
		c.Produce(linkEvent("b", 100))
		c.Eventually("the output after the rejected one", watcher.has(100, 1))
		require.Len(t, c.Read("dead"), 1)
	})
}

// The key's second timer starts before the output of its first is collected, and keeps it from being collected.
func TestALinkDoesNotAnnouncePastAnOutputThatWaitsForItsKey(t *testing.T) {
	linkCluster(t, 1, func(c *persistencetest.Cluster) {
		watcher, stop := watchLink(t, c, "link")
		defer stop()
		spec := linkAlarms()
		emit := spec.Timer
		spec.Timer = func(ctx context.Context, k linkKey, name string) error {
			if name == "alarm" {
				k.SetTimer("slow", k.Now().Add(time.Second))
			} else {
				time.Sleep(5 * time.Second)
			}
			return emit(ctx, k, name)
		}
		c.Produce(linkEvent("a", 1))
		c.Start(linkService("alarms", linkFlow(t, spec), "in"))
		c.Eventually("the first event", watcher.has(1, 0))
		c.Produce(linkWatermark(100))
		c.Eventually("both outputs", watcher.has(100, 2))
	})
}

// Most timers are only in the local store. With a long Persist interval, nothing but their outputs makes them commit.
func TestALinkWaitsForTimersInALocalStore(t *testing.T) {
	linkCluster(t, 1, func(c *persistencetest.Cluster) {
		watcher, stop := watchLink(t, c, "link")
		defer stop()
		const keys = 300
		for i := range keys {
			c.Produce(linkEvent(fmt.Sprint("key", i), 1+int64(i%9)))
		}
		spec := linkAlarms()
		spec.Persist = flow.Every(5 * time.Second)
		emit := spec.Timer
		spec.Timer = func(ctx context.Context, k linkKey, name string) error {
			time.Sleep(5 * time.Millisecond)
			return emit(ctx, k, name)
		}
		service := linkService("alarms", linkFlow(t, spec), "in", persistence.LocalStore(store.Memory(16<<10)))
		member := c.Start(service)
		c.Eventually("the timers to be set", watcher.has(9, 0))
		require.NoError(t, member.Stop())
		c.Start(service)
		c.Produce(linkWatermark(100))
		c.Eventually("all timers", watcher.has(100, keys))
	})
}

func TestALinkAnnouncesWithTheCommit(t *testing.T) {
	linkCluster(t, 1, func(c *persistencetest.Cluster) {
		watcher, stop := watchLink(t, c, "link")
		defer stop()
		c.Start(linkService("copier", linkCopier(t, "link", "link"), "in"))
		c.Produce(linkEvent("a", 1))
		c.Eventually("the first event", watcher.has(1, 1))
		for second := range int64(5) {
			c.Produce(linkEvent("a", 2+second), linkEvent("a", 2+second))
			time.Sleep(45 * time.Millisecond) // virtual time
			require.True(t, watcher.has(2+second, 3+2*int(second))())
		}
	})
}

func TestStepsWithoutEventTimeSeeTheHeaderOfARekeyedEventButDoNotPassItOn(t *testing.T) {
	linkCluster(t, 1, func(c *persistencetest.Cluster) {
		event := linkEvent("a", 900)
		event.Headers = []kgo.RecordHeader{{Key: "user", Value: []byte("u")}, {Key: format.FlowRekeyed, Value: []byte("1000,2000")}}
		c.Produce(event)
		c.Start(linkService("transform", linkCopier(t, "out"), "in"))
		c.Start(linkService("flow", linkFlow(t, flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k linkKey, e *kgo.Record) error {
			if len(e.Headers) != 2 || e.Timestamp.Unix() != 900 {
				return errors.New("the event was changed")
			}
			e.Topic = "out"
			k.Emit(e)
			return nil
		}}), "in"))
		c.Eventually("both copies", func() bool { return len(c.Read("out")) == 2 })
		for _, r := range c.Read("out") {
			require.Equal(t, event.Headers[:1], r.Headers)
			require.Equal(t, int64(1), r.Timestamp.Unix(), "the next step gets the event's time")
		}
	})
}
