package flow_test

import (
	"context"
	"fmt"
	"log/slog"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// eventEpoch is an hour before the clocks of a bubble and of a TestDriver start.
var eventEpoch = time.Date(1999, time.December, 31, 23, 0, 0, 0, time.UTC)

// secondsInValue reads an event's time from the first word of its value.
func secondsInValue(e *kgo.Record) (time.Time, error) {
	word, _, _ := strings.Cut(string(e.Value), " ")
	seconds, err := strconv.Atoi(word)
	return eventEpoch.Add(time.Duration(seconds) * time.Second), err
}

// minuteCounts emits KEY@MINUTE=COUNT when a minute ends.
func minuteCounts() flow.Spec[map[string]int] {
	return flow.Spec[map[string]int]{Codec: flow.JSON[map[string]int](1), Clock: flow.WatermarkClock, Timestamp: secondsInValue,
		Fold: func(_ context.Context, k *flow.Key[map[string]int], e *kgo.Record) error {
			minute := k.EventTime().Sub(eventEpoch) / time.Minute
			end, name := eventEpoch.Add((minute+1)*time.Minute), strconv.Itoa(int(minute))
			if !end.After(k.Now()) {
				k.ReportLate(e)
				k.Skip()
				return nil
			}
			if k.State == nil {
				k.State = map[string]int{}
			}
			k.State[name]++
			k.SetTimer(name, end)
			return nil
		},
		Timer: func(_ context.Context, k *flow.Key[map[string]int], name string) error {
			k.Emit(&kgo.Record{Topic: "out", Value: fmt.Appendf(nil, "%s@%s=%d", k.Key(), name, k.State[name])})
			delete(k.State, name)
			return nil
		}}
}

func inTopic(topic string, all ...string) []*kgo.Record {
	records := events(all...)
	for _, r := range records {
		r.Topic = topic
	}
	return records
}

func TestLatenessIsPerInputAndTimersFollowTheSlowestInput(t *testing.T) {
	spec := minuteCounts()
	spec.LateTopic = "late"
	d, err := flow.NewTestDriver(spec, flow.TestConfig{Inputs: []string{"fast", "slow"}})
	require.NoError(t, err)
	require.NoError(t, d.Send(inTopic("fast", "k=10", "k=200")...))
	require.NoError(t, d.Restart())
	require.NoError(t, d.Send(inTopic("fast", "k=20")...))
	require.NoError(t, d.Send(inTopic("slow", "k=30", "k=59")...))
	require.Empty(t, d.Outputs("out"))
	require.NoError(t, d.Send(inTopic("slow", "other=60")...))
	require.NoError(t, sealed.Open(d).Replay())
	require.Equal(t, []string{"k@0=3"}, values(d.Outputs("out")))
	late := d.Outputs("late")
	require.Equal(t, []string{"k20"}, pairs(late))
	require.Contains(t, late[0].Headers, kgo.RecordHeader{Key: "flow.event-time", Value: fmt.Append(nil, eventEpoch.UnixMilli()+20_000)})
}

func TestAnUnusableTimestampMovesNoClock(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := minuteCounts()
		spec.Poison = flow.Retry(3, time.Hour, flow.DeadLetters("dead"))
		spec.Timestamp = func(e *kgo.Record) (time.Time, error) {
			switch string(e.Value) {
			case "missing":
				return time.Time{}, nil
			case "panic":
				panic("failed")
			}
			return secondsInValue(e)
		}
		spec.DeadLettered = func(cause *flow.FoldError) { require.ErrorIs(t, cause, flow.ErrTimestamp) }
		c.Produce(events("k=1", "k=missing", "k=panic", "k=text", "other=6600", "k=2", "k=60")...)
		c.Settle(c.Start(service(spec)))
		require.Equal(t, []string{"k@0=2"}, values(c.Read("out")))
		require.ElementsMatch(t, []string{"missing", "panic", "text", "6600"}, values(c.Read("dead")))
	})
}

func TestAFlowThatStopsAtAMissingTimeSaysHowToContinue(t *testing.T) {
	spec := counter(nil)
	spec.Clock = flow.WatermarkClock
	spec.Timestamp = func(*kgo.Record) (time.Time, error) { return time.Time{}, nil }
	send := func() (*flow.TestDriver[int], error) {
		d, err := flow.NewTestDriver(spec, flow.TestConfig{})
		require.NoError(t, err)
		return d, d.Send(keyed("a", ""))
	}

	_, err := send()
	require.ErrorContains(t, err, "correct the producer or Spec.Timestamp")
	require.ErrorContains(t, err, "set Poison to flow.DeadLetters")

	spec.Poison = flow.DeadLetters("dead")
	d, err := send()
	require.NoError(t, err)
	require.Len(t, d.DeadLetters(), 1)
	require.NotContains(t, d.DeadLetters()[0].Error(), "set Poison")
}

func TestATransformThatStopsAtAFutureTimeNamesOnlyItsOwnSettings(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		future := keyed("a", "future")
		future.Timestamp = time.Now().Add(30 * time.Minute)
		c.Produce(future)

		spec := flow.Transform{Each: upper, Links: []string{"out"}}
		err := c.Start(transform(spec)).Wait()
		require.ErrorContains(t, err, "set Poison to flow.DeadLetters")
		require.NotContains(t, err.Error(), "Spec.")

		spec.Poison = flow.DeadLetters("dead")
		c.Start(transform(spec))
		c.Eventually("the dead letter", func() bool { return len(c.Read("dead")) == 1 })
	})
}

func TestARecordTimestampInTheFutureExpiresNoKeys(t *testing.T) {
	spec := counter(func(k *flow.Key[int], _ *kgo.Record) error { k.ExpireAt(k.Now().Add(30 * time.Minute)); return nil })
	spec.Clock = flow.WatermarkClock
	send := func(spec flow.Spec[int]) (*flow.TestDriver[int], error) {
		d, err := flow.NewTestDriver(spec, flow.TestConfig{Start: time.Now()})
		require.NoError(t, err)
		all := events("a=", "a=", "b=", "a=")
		all[2].Timestamp = time.Now().Add(50 * time.Minute)
		return d, d.Send(all...)
	}
	_, err := send(spec)
	require.ErrorContains(t, err, "more than 1m0s in the future by this member's clock, which shows")

	spec.Poison = flow.DeadLetters("dead")
	d, err := send(spec)
	require.NoError(t, err)
	require.Equal(t, map[string]int{"a": 3}, d.States())
	require.Len(t, d.DeadLetters(), 1)

	spec.MaxClockSkew = time.Hour
	d, _ = send(spec)
	require.Equal(t, map[string]int{"a": 3, "b": 1}, d.States())
}

func TestInputsAreMergedByTheExtractedTime(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		c.CreateInput("second")
		c.Produce(events("k=2", "k=4", "k=6")...)
		time.Sleep(time.Second)
		c.Produce(inTopic("second", "k=1", "k=3", "k=5")...)
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			k.Emit(&kgo.Record{Topic: "out", Value: e.Value})
			return nil
		})
		spec.Timestamp = secondsInValue
		c.Settle(c.Start(service(spec)))
		require.Equal(t, strings.Fields("1 2 3 4 5 6"), values(c.Read("out")))
	})
}

func TestAnEmptyInputDelaysTimersUntilItIsIdle(t *testing.T) {
	tier.Long(t)
	bubble(t, func(c *persistencetest.Cluster) {
		c.CreateInput("quiet")
		c.Produce(events("k=1", "k=70")...)
		var log faketest.Log
		logger := persistence.Logger(log.Logger())
		spec := minuteCounts()
		m := c.Start(service(spec, logger))
		time.Sleep(90 * time.Second)
		require.Empty(t, c.Read("out"))
		require.Contains(t, log.String(), "held_back_by=quiet")
		require.NoError(t, m.Stop())

		spec.IdleTimeout = 10 * time.Second
		m = c.Start(service(spec))
		time.Sleep(9 * time.Second)
		require.Empty(t, c.Read("out"))
		c.Eventually("the windows to close", func() bool { return len(c.Read("out")) == 2 })
		m.Crash()

		f, err := flow.New(minuteCounts())
		require.NoError(t, err)
		c.Produce(inTopic("quiet", "k=2")...)
		c.Settle(c.Start(runOnModule(f.Run, logger)))
		require.Equal(t, []string{"k@0=1", "k@1=1"}, values(c.Read("out")), "the idle time was committed with the results")
		require.EqualValues(t, 1, f.Stats().LateEvents)
		require.WithinRange(t, f.Stats().Watermark, eventEpoch.Add(time.Hour), time.Now())
		require.Contains(t, log.String(), "an event came too late")
	})
}

func TestAnInputWithAnOpenTransactionIsNotIdle(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := minuteCounts()
		spec.IdleTimeout = 2 * time.Second
		producer, err := kgo.NewClient(append(c.Kafka(), kgo.TransactionalID("slow"), kgo.DefaultProduceTopic(c.Input()))...)
		require.NoError(t, err)
		defer producer.Close()
		c.Produce(events("k=1")...)
		require.NoError(t, producer.BeginTransaction())
		require.NoError(t, producer.ProduceSync(context.Background(), events("k=2")...).FirstErr())
		c.Start(service(spec))
		time.Sleep(20 * time.Second)
		require.NoError(t, producer.EndTransaction(context.Background(), kgo.TryCommit))
		time.Sleep(20 * time.Second)
		require.Equal(t, []string{"k@0=2"}, values(c.Read("out")))
	})
}

func TestTheTestDriverAdvancesIdleInputs(t *testing.T) {
	spec := minuteCounts()
	spec.IdleTimeout = time.Minute
	d, err := flow.NewTestDriver(spec, flow.TestConfig{})
	require.NoError(t, err)
	require.NoError(t, d.Send(events("k=1")...))
	require.NoError(t, d.Advance(59*time.Second))
	require.Empty(t, d.Outputs("out"))
	require.NoError(t, d.Advance(time.Second))
	require.Equal(t, []string{"k@0=1"}, values(d.Outputs("out")))
}

// bySecondWord rekeys to the second word of an event's value.
func bySecondWord(from string) []flow.Rekey {
	return []flow.Rekey{{From: from, To: "rekeyed", Key: func(e *kgo.Record) ([]byte, error) {
		_, word, _ := strings.Cut(string(e.Value), " ")
		return []byte(word), nil
	}}}
}

func TestRekeyedEventsKeepTheirTimeAndAreForwardedOnce(t *testing.T) {
	spec := minuteCounts()
	fold := spec.Fold
	spec.Rekey, spec.Poison = bySecondWord("views"), flow.DeadLetters("dead")
	spec.Fold = func(ctx context.Context, k *flow.Key[map[string]int], e *kgo.Record) error {
		require.Equal(t, k.EventTime(), e.Timestamp)
		require.Empty(t, e.Headers)
		require.False(t, call.KeyOf(k).SingleSource())
		return fold(ctx, k, e)
	}
	d, err := flow.NewTestDriver(spec, flow.TestConfig{})
	require.NoError(t, err)
	require.NoError(t, d.Send(inTopic("views", "a=1 page", "=2 page", "a=3", "b=70 page", "a=4 page", "b=130 other")...))
	require.Equal(t, []string{"page@0=2", "page@1=1"}, values(d.Outputs("out")))
	require.ErrorIs(t, d.DeadLetters()[0], flow.ErrNoKey)
	require.NoError(t, sealed.Open(d).Replay())
	require.Equal(t, map[string]map[string]int{"page": {}, "other": {"2": 1}}, d.States())
}

// One source partition is hours ahead of the other in the rekeyed topic, which a second service consumes.
func TestARekeyedInputWaitsForItsSlowestSourceAcrossRestarts(t *testing.T) {
	storeTest(t, 2, func(c *persistencetest.Cluster) {
		c.CreateTopic("rekeyed")
		rekeyer := flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Timestamp: secondsInValue, Rekey: bySecondWord(c.Input())}
		c.Start(service(rekeyer))
		f, err := flow.New(minuteCounts())
		require.NoError(t, err)
		receive := func(ctx context.Context, _ ...persistence.Option) error {
			return runOnModule(f.Run)(ctx, persistence.Kafka(append(c.Kafka(), kgo.ConsumerGroup("counts"), kgo.ConsumeTopics("rekeyed"))...),
				persistence.SnapshotTopic("counts"), persistence.CreateSnapshotTopic(1, nil), persistence.TransactionalIDPrefix("counts"), persistence.Logger(slog.New(slog.DiscardHandler)))
		}
		receiver := c.Start(receive)
		c.Produce(events("a=1 page", "a=3000 page")...)
		time.Sleep(10 * time.Second)
		require.NoError(t, receiver.Stop())
		c.Start(receive)
		c.Produce(events("d=2 page", "d=65 page")...)
		require.Len(t, map[int32]bool{c.Read(c.Input())[0].Partition: true, c.Read(c.Input())[3].Partition: true}, 2)
		c.Eventually("the first minute to close", func() bool { return len(c.Read("out")) > 0 })
		require.Equal(t, []string{"page@0=2"}, values(c.Read("out")))
		require.Zero(t, f.Stats().LateEvents)
	})
}

func TestInvalidEventTimeSettingsAreRejected(t *testing.T) {
	key := func(*kgo.Record) ([]byte, error) { return nil, nil }
	type spec = flow.Spec[map[string]int]
	for want, change := range map[string]func(*spec){
		"MaxClockSkew -1s":          func(s *spec) { s.MaxClockSkew = -time.Second },
		"has no effect without":     func(s *spec) { s.MaxClockSkew, s.Clock, s.Timestamp = time.Second, flow.WallClock, nil },
		"IdleTimeout 1ms":           func(s *spec) { s.IdleTimeout = time.Millisecond },
		"1s: requires Watermark":    func(s *spec) { s.IdleTimeout, s.Clock = time.Second, flow.WallClock },
		"Rekey: requires Watermark": func(s *spec) { s.Rekey, s.Clock = bySecondWord("input"), flow.WallClock },
		"are required":              func(s *spec) { s.Rekey = []flow.Rekey{{From: "input"}} },
		"in a cycle":                func(s *spec) { s.Rekey = []flow.Rekey{{From: "a", To: "b", Key: key}, {From: "b", To: "a", Key: key}} },
		"can have only one":         func(s *spec) { s.Rekey = append(bySecondWord("input"), bySecondWord("input")...) },
		"also receives":             func(s *spec) { s.Rekey, s.LateTopic = bySecondWord("input"), "rekeyed" },
		"not among the input":       func(s *spec) { s.Rekey = bySecondWord("typo") },
		"consumed by the service":   func(s *spec) { s.LateTopic = "input" },
	} {
		s := minuteCounts()
		change(&s)
		_, err := flow.NewTestDriver(s, flow.TestConfig{Inputs: []string{"input"}})
		require.ErrorContains(t, err, want)
	}
}

func TestAnAddedInputDoesNotReopenClosedWindows(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		c.Produce(events("k=1", "k=70")...)
		for range 2 { // the second owner inherits the watermark
			m := c.Start(service(minuteCounts()))
			time.Sleep(10 * time.Second)
			require.NoError(t, m.Stop())
		}
		c.CreateInput("added")
		c.Produce(inTopic("added", "k=2", "k=65", "k=130")...)
		c.Produce(events("k=130")...)
		c.Settle(c.Start(service(minuteCounts())))
		require.Equal(t, []string{"k@0=1", "k@1=2"}, values(c.Read("out")))
	})
}

// startSteppable starts a flow whose wall clock can be given an error.
func startSteppable[S any](t *testing.T, c *persistencetest.Cluster, spec flow.Spec[S]) (f *flow.Flow[S], m *persistencetest.Member, setError func(time.Duration)) {
	f, err := flow.New(spec)
	require.NoError(t, err)
	setError = f.SteppableClock()
	return f, c.Start(runOnModule(f.Run)), setError
}

func TestABriefErrorOfTheWallClockMakesNoEventLate(t *testing.T) {
	for name, test := range map[string]struct{ quiet, wallError time.Duration }{
		"ahead, on a busy input":  {time.Second, 24 * time.Hour},
		"ahead, on an idle input": {20 * time.Second, 24 * time.Hour},
		"behind":                  {time.Second, -time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(c *persistencetest.Cluster) {
				spec := minuteCounts()
				spec.Timestamp, spec.IdleTimeout = nil, 10*time.Second
				f, m, setError := startSteppable(t, c, spec)
				send := func() {
					c.Produce(keyed("k", ""))
					c.Settle(m)
				}
				send()
				time.Sleep(test.quiet)
				setError(test.wallError)
				time.Sleep(5 * time.Second)
				send()
				setError(0)
				send()
				require.Zero(t, f.Stats().LateEvents)
				require.WithinRange(t, f.Stats().Watermark, time.Now().Add(-5*time.Second), time.Now())
				require.NoError(t, m.Stop())
			})
		})
	}
}

func TestAnIdleInputFollowsAStepOfTheWallClockThatLasts(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		const step = 24 * time.Hour
		spec := minuteCounts()
		spec.IdleTimeout = time.Minute
		f, _, setError := startSteppable(t, c, spec)
		time.Sleep(time.Second)
		setError(step)
		time.Sleep(4 * time.Minute)
		require.WithinDuration(t, time.Now().Add(-time.Minute), f.Stats().Watermark, 15*time.Second)
		time.Sleep(2*time.Minute + 15*time.Second)
		require.WithinDuration(t, time.Now().Add(step-time.Minute), f.Stats().Watermark, 15*time.Second)
	})
}

func TestATimerFiresWhenTheWallClockHasSteppedPastIt(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := counter(func(k *flow.Key[int], _ *kgo.Record) error {
			k.SetTimer("t", k.Now().Add(time.Hour))
			return nil
		})
		spec.Timer = func(_ context.Context, k *flow.Key[int], _ string) error { k.State = -1; return nil }
		_, m, setError := startSteppable(t, c, spec)
		c.Produce(keyed("k", ""))
		c.Settle(m)
		time.Sleep(time.Second)
		setError(2 * time.Hour)
		time.Sleep(3 * time.Second)
		require.Equal(t, map[string]string{"k": "-1"}, c.State())
	})
}

// sendAhead writes an event from a fast clock. With Cluster.Produce, it would not count as being in the future.
func sendAhead(t *testing.T, c *persistencetest.Cluster, key string, lead time.Duration) {
	cl, err := kgo.NewClient(c.Kafka()...)
	require.NoError(t, err)
	defer cl.Close()

	event := &kgo.Record{Topic: c.Input(), Key: []byte(key), Value: []byte(key), Timestamp: time.Now().Add(lead)}
	require.NoError(t, cl.ProduceSync(context.Background(), event).FirstErr())
}

func TestAnEventFromTheFutureFiresNoTimerAndSeesItsOwnTime(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
			k.State++
			k.ExpireAt(k.Now().Add(30 * time.Second))
			return nil
		}}
		sendAhead(t, c, "ann", 0)
		sendAhead(t, c, "fast", 50*time.Second)
		sendAhead(t, c, "ann", 0)
		m := c.Start(service(spec))
		c.Settle(m)
		require.Equal(t, map[string]string{"ann": "2", "fast": "1"}, c.State())

		time.Sleep(time.Minute)
		sendAhead(t, c, "bob", 0)
		c.Settle(m)
		require.Equal(t, map[string]string{"bob": "1", "fast": "1"}, c.State())
	})
}

func TestATransformAnnouncesNoTimeInTheFuture(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateTopic("link")
		sendAhead(t, c, "ann", 0)
		sendAhead(t, c, "fast", 50*time.Second)
		sendAhead(t, c, "bob", 0)
		forward, err := flow.NewTransform(flow.Transform{Links: []string{"link"}, Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			return []*kgo.Record{{Topic: "link", Key: e.Key, Value: e.Value}}, nil
		}})
		require.NoError(t, err)
		c.Settle(c.Start(func(ctx context.Context, opts ...persistence.Option) error {
			m, err := persistence.New(append(opts, persistence.Stateless())...)
			if err != nil {
				return err
			}
			defer m.Close(context.Background())
			return forward.Run(ctx, m)
		}))

		events := c.Read("link")
		require.Len(t, events, 3)
		times, err := format.ParseRekeyed(format.RekeyedHeader(events[2]))
		require.NoError(t, err)
		require.LessOrEqual(t, times.SourceTime, times.EventTime, "the punctual event is behind its source")
	})
}
