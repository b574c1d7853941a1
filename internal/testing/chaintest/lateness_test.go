package chaintest

import (
	"context"
	"encoding/json"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

// lateSpec counts a key's events, unless they are more than 10 s behind. Their time is in the value, and a key
// expires a minute after its last event.
func lateSpec() flow.Spec[int] {
	const grace = 10 * time.Second
	return flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Grace: grace,
		Timestamp: func(e *kgo.Record) (time.Time, error) { return time.Parse(time.RFC3339, string(e.Value)) },
		Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			if k.Now().Sub(k.EventTime()) > grace {
				k.ReportLate(e)
				k.Skip()
				return nil
			}
			k.State++
			k.ExpireAt(k.EventTime().Add(time.Minute))
			return nil
		}}
}

// lateEvents returns n events of one time, in records with the timestamp stamped.
func lateEvents(n int, topic string, at, stamped time.Time) (all []*kgo.Record) {
	for range n {
		all = append(all, &kgo.Record{Topic: topic, Key: []byte("k"), Value: []byte(at.Format(time.RFC3339)), Timestamp: stamped})
	}
	return all
}

// lateMember is a member whose log and health a test can read.
type lateMember struct {
	*persistencetest.Member
	t      *testing.T
	stats  func() flow.Stats
	module atomic.Pointer[persistence.Module]
	log    faketest.Log
}

func lateStart(t *testing.T, c *persistencetest.Cluster, spec flow.Spec[int], more ...persistence.Option) *lateMember {
	f, err := flow.New(spec)
	require.NoError(t, err)
	m := &lateMember{t: t, stats: f.Stats}
	m.Member = c.Start(func(ctx context.Context, opts ...persistence.Option) error {
		module, err := persistence.New(append(append(opts, more...), persistence.Logger(m.log.Logger()))...)
		if err != nil {
			return err
		}
		defer module.Close(context.Background())
		m.module.Store(module)
		return f.Run(ctx, module)
	})
	c.Eventually("the member to serve", func() bool {
		if m.module.Load() == nil {
			return false
		}
		h := m.module.Load().Health()
		return len(h.Partitions) > 0 && h.Ready() == nil
	})
	return m
}

// after lets time pass, and returns the event time of the first partition. The member must be ready and alive.
func (m *lateMember) after(d time.Duration) *persistence.EventTimeHealth {
	m.t.Helper()
	time.Sleep(d)
	h := m.module.Load().Health()
	require.NoError(m.t, h.Ready())
	require.NoError(m.t, h.Alive())
	_, err := json.Marshal([]any{h, m.stats()})
	require.NoError(m.t, err)
	return h.Partitions[0].EventTime
}

func TestSkewFromRecordDecidesAlikeInEveryRun(t *testing.T) {
	written := time.Date(2100, time.January, 1, 0, 0, 0, 0, time.UTC)
	for _, delay := range []time.Duration{-time.Hour, 0, 48 * time.Hour} {
		spec := lateSpec()
		spec.SkewFromRecord, spec.MaxClockSkew, spec.Poison = true, 10*time.Second, flow.DeadLetters("dead")
		d, err := flow.NewTestDriver(spec, flow.TestConfig{Start: written.Add(delay)})
		require.NoError(t, err)
		for _, ahead := range []time.Duration{24 * time.Hour, 11 * time.Second, 10 * time.Second, 0} {
			require.NoError(t, d.Send(lateEvents(1, "", written.Add(ahead), written)...))
		}
		require.NoError(t, d.Send(lateEvents(1, "", written, time.UnixMilli(-1))...))
		require.Equal(t, map[string]int{"k": 2}, d.States(), "processed after %v", delay)
		require.Len(t, d.DeadLetters(), 3)
		require.ErrorIs(t, d.DeadLetters()[0], flow.ErrTimestamp)
		require.ErrorContains(t, d.DeadLetters()[1], "measured from the record's timestamp")
		require.ErrorContains(t, d.DeadLetters()[2], "which is missing")
	}
}

func TestSkewFromRecordLetsNoEventEndTheInput(t *testing.T) {
	spec := lateSpec()
	spec.SkewFromRecord, spec.Timestamp = true, func(e *kgo.Record) (time.Time, error) { return e.Timestamp, nil }
	d, err := flow.NewTestDriver(spec, flow.TestConfig{})
	require.NoError(t, err)
	require.ErrorContains(t, d.Send(&kgo.Record{Key: []byte("k"), Timestamp: time.UnixMilli(format.EndOfTime)}), "after the year 9999")

	spec.Timestamp = nil
	_, err = flow.New(spec)
	require.ErrorContains(t, err, "SkewFromRecord: requires Timestamp")
}

func TestLatenessNamesTheRecordThatMovedTheClockAndThenClears(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.SetInputs("readings")
		written := time.Now().Add(-48 * time.Hour).UTC()
		tomorrow := written.Add(24 * time.Hour)
		c.Produce(lateEvents(1, "", written, written)...)
		c.Produce(lateEvents(1, "", tomorrow, written)...)
		c.Produce(lateEvents(7, "", written, written)...)
		c.Produce(lateEvents(1, "", time.Now(), time.Now())...) // it moves the clock again before the others are folded
		m := lateStart(t, c, lateSpec())
		late := m.after(2 * time.Second).Inputs[0].Late
		require.NotNil(t, late)
		require.Contains(t, late.Remedy, "Spec.SkewFromRecord")
		require.Equal(t, &persistence.LatenessInfo{Events: 10, Late: 7, Cause: "clock ahead", Behind: 24 * time.Hour, Remedy: late.Remedy,
			MovedBy: &persistence.RecordTime{Topic: "readings", Offset: 1, Time: tomorrow}}, late)
		require.Len(t, m.log.Lines("only because time has passed"), 1)
		require.Len(t, m.log.Lines("many recent events are late"), 1)
		require.Regexp(t, `WARN.*partition=0.*input=readings.*behind=24h0m0s.*moved_by_offset=1 `, m.log.Lines("many recent events are late")[0])

		c.Produce(lateEvents(100, "", time.Now(), time.Now())...)
		require.Nil(t, m.after(time.Second).Inputs[0].Late)
		require.Len(t, m.log.Lines("few or no recent events are late"), 1)
	})
}

func TestLatenessGetsTheCauseThatFits(t *testing.T) {
	lateNow := func(topic string) []*kgo.Record { return lateEvents(5, topic, time.Now().Add(-time.Hour), time.Now()) }
	for cause, run := range map[string]func(*persistencetest.Cluster) *lateMember{
		"disorder": func(c *persistencetest.Cluster) *lateMember {
			c.Produce(append(lateEvents(1, "", time.Now(), time.Now()), lateNow("")...)...)
			return lateStart(t, c, lateSpec())
		},
		"earlier step": func(c *persistencetest.Cluster) *lateMember {
			step, err := kgo.NewClient(append(c.Kafka(), kgo.TransactionalID("step"), kgo.DefaultProduceTopic(c.Input()))...)
			require.NoError(t, err)
			defer step.Close()
			require.NoError(t, step.BeginTransaction())
			require.NoError(t, step.ProduceSync(context.Background(), append(lateEvents(1, "", time.Now(), time.Now()), lateNow("")...)...).FirstErr())
			require.NoError(t, step.EndTransaction(context.Background(), kgo.TryCommit))
			return lateStart(t, c, lateSpec())
		},
		"idle timeout": func(c *persistencetest.Cluster) *lateMember {
			spec := lateSpec()
			spec.IdleTimeout = time.Second
			m := lateStart(t, c, spec)
			m.after(5 * time.Second)
			c.Produce(lateNow("")...)
			return m
		},
		"added input": func(c *persistencetest.Cluster) *lateMember {
			c.Produce(lateEvents(1, "", time.Now(), time.Now())...)
			m := lateStart(t, c, lateSpec())
			c.Settle(m.Member)
			require.NoError(t, m.Stop())
			c.CreateInput("added")
			c.Produce(lateNow("added")...)
			c.Produce(lateEvents(200, c.Input(), time.Now(), time.Now())...) // a busy input must not hide the other
			return lateStart(t, c, lateSpec())
		},
	} {
		persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
			inputs := run(c).after(2 * time.Second).Inputs
			late := inputs[len(inputs)-1].Late
			require.NotNil(t, late, cause)
			require.Equal(t, cause, late.Cause)
		})
	}
}

func TestAHeldBackWatermarkIsReportedWithoutTrafficAndAnIdleServiceIsNot(t *testing.T) {
	tier.Long(t)
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.SetInputs("busy", "quiet")
		start := time.Now().Add(-time.Hour).UTC()
		c.Produce(append(lateEvents(1, "busy", start, start), lateEvents(1, "quiet", start.Add(-time.Second), start)...)...)
		m := lateStart(t, c, lateSpec())
		h := m.after(70 * time.Second)
		require.Equal(t, []any{start.Add(-time.Second), "quiet", start.Add(time.Minute), false}, []any{h.Watermark, h.Slowest, h.NextTimer, h.HeldBack})
		require.Empty(t, m.log.Lines("not advancing"))
		require.Len(t, m.log.Lines("wait for a later event"), 1)

		later := lateEvents(1, "busy", start.Add(5*time.Minute), start.Add(5*time.Minute))
		later[0].Key = []byte("other")
		c.Produce(later...)
		require.False(t, m.after(10*time.Second).HeldBack, "the other input gets time to follow")
		require.NoError(t, m.Stop())
		m = lateStart(t, c, lateSpec(), persistence.LocalStore(store.Memory(16<<10))) // this owner reads no event, and caches no key
		require.False(t, m.after(50*time.Second).HeldBack)
		require.True(t, m.after(20*time.Second).HeldBack)
		require.Len(t, m.log.Lines("held_back_by=quiet"), 1)

		c.Produce(lateEvents(1, "quiet", start.Add(5*time.Minute), start.Add(5*time.Minute))...)
		require.False(t, m.after(2*time.Second).HeldBack)
		require.Len(t, m.log.Lines("no longer held back"), 1)
	})
}

func TestALinkShowsWhatItWaitsForUntilItEnds(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		start := time.Now().Add(-time.Hour)
		announce := func(partition int, millis int64) {
			w := format.Watermark{Source: "flights", Partition: partition, Partitions: 2, Time: millis}
			c.Produce(&kgo.Record{Headers: []kgo.RecordHeader{{Key: format.FlowWatermark, Value: w.Bytes()}}})
		}
		times := format.Rekeyed{EventTime: start.UnixMilli(), SourceTime: start.UnixMilli()}
		c.Produce(&kgo.Record{Key: []byte("k"), Headers: []kgo.RecordHeader{{Key: format.FlowRekeyed, Value: times.Bytes()}}})
		m := lateStart(t, c, lateSpec())
		h := m.after(70 * time.Second)
		require.True(t, h.HeldBack)
		require.Zero(t, h.Watermark)
		require.Contains(t, h.Remedy, "no watermark records arrive")

		announce(0, start.Add(10*time.Minute).UnixMilli())
		announce(1, start.UnixMilli())
		h = m.after(70 * time.Second)
		require.True(t, h.HeldBack)
		require.Equal(t, &persistence.SourcePartition{Source: "flights", Partition: 1}, h.Inputs[0].SlowestSource)

		announce(0, format.EndOfTime)
		announce(1, format.EndOfTime)
		h = m.after(2 * time.Second)
		require.Equal(t, &persistence.EventTimeHealth{Ended: true, Unchanged: h.Unchanged, Inputs: []persistence.InputTimeHealth{{Topic: c.Input(), Ended: true}}}, h)
		require.Equal(t, 9999, m.stats().Watermark.Year())
	})
}

func TestAQuietInputIsReportedOnlyOnceItDelaysATimer(t *testing.T) {
	tier.Long(t)
	for _, hadEvent := range []bool{true, false} {
		persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
			c.SetInputs("busy", "quiet")
			spec := lateSpec()
			spec.Fold = func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
				k.ExpireAt(k.EventTime().Add(time.Hour))
				return nil
			}
			m := lateStart(t, c, spec)
			first := lateEvents(1, map[bool]string{true: "quiet", false: "busy"}[hadEvent], time.Now().Add(-57*time.Minute), time.Now())
			first[0].Key = []byte("first")
			c.Produce(first...)
			for elapsed := time.Duration(0); elapsed < 5*time.Minute; elapsed += 30 * time.Second {
				c.Produce(lateEvents(1, "busy", time.Now(), time.Now())...)
				if h := m.after(30 * time.Second); elapsed != 210*time.Second {
					require.Equal(t, elapsed > 210*time.Second, h.HeldBack, "after %v; the timer is due after 3m", elapsed+30*time.Second)
				}
			}
		})
	}
}

func TestAFastClockInABacklogIsNotCalledDisorder(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		written := time.Now().Add(-time.Hour)
		fast := written.Add(50 * time.Second)
		c.Produce(append(lateEvents(1, "", fast, fast), lateEvents(5, "", written, written)...)...)
		late := lateStart(t, c, lateSpec()).after(2 * time.Second).Inputs[0].Late
		require.Equal(t, "disorder or clock ahead", late.Cause)
		require.Regexp(t, "producer's clock.*grace period to 50s.*new service", late.Remedy)
	})
}

func TestTheRemedyForATimeFarAheadLeavesOutWhatIsSet(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		spec, tomorrow := lateSpec(), time.Now().Add(24*time.Hour)
		spec.SkewFromRecord, spec.MaxClockSkew = true, time.Second
		c.Produce(append(lateEvents(1, "", tomorrow, tomorrow), lateEvents(5, "", time.Now(), time.Now())...)...)
		remedy := lateStart(t, c, spec).after(2 * time.Second).Inputs[0].Late.Remedy
		require.NotRegexp(t, "SkewFromRecord|MaxClockSkew", remedy)
		require.Regexp(t, "LogAppendTime.*reset the stream time", remedy)
	})
}

// lateRekeyed returns lateSpec with a Rekey, and sets the inputs.
func lateRekeyed(c *persistencetest.Cluster) flow.Spec[int] {
	c.SetInputs("readings", "rekeyed")
	spec := lateSpec()
	spec.Rekey = []flow.Rekey{{From: "readings", To: "rekeyed", Key: func(*kgo.Record) ([]byte, error) { return []byte("new"), nil }}}
	return spec
}

func TestAnIdleTimeoutIsTheCauseAfterARekeyToo(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		spec := lateRekeyed(c)
		spec.IdleTimeout = time.Second
		m := lateStart(t, c, spec)
		m.after(5 * time.Second)
		c.Produce(lateEvents(5, "readings", time.Now().Add(-time.Minute), time.Now())...)
		require.Equal(t, "idle timeout", m.after(3 * time.Second).Inputs[1].Late.Cause)
	})
}

func TestLatenessAfterARekeyNamesTheOriginalRecord(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		m := lateStart(t, c, lateRekeyed(c))
		fast := time.Now().Add(50 * time.Second).Truncate(time.Second).UTC()
		c.Produce(append(lateEvents(1, "readings", fast, fast), lateEvents(5, "readings", time.Now(), time.Now())...)...)
		late := m.after(3 * time.Second).Inputs[1].Late
		require.Equal(t, "clock ahead", late.Cause)
		require.Equal(t, &persistence.RecordTime{Topic: "readings", Time: fast}, late.MovedBy)
	})
}

// Another member has forwarded the events, so this one does not know the original.
func TestLatenessSaysThatARecordIsAForwardedCopy(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		m := lateStart(t, c, lateRekeyed(c))
		fast := time.Now().Add(50 * time.Second)
		for _, ahead := range []time.Duration{50 * time.Second, 0, 0, 0, 0, 0} {
			times := format.Rekeyed{EventTime: fast.Add(ahead - 50*time.Second).UnixMilli(), SourceTime: fast.UnixMilli()}
			c.Produce(&kgo.Record{Topic: "rekeyed", Key: []byte("k"), Headers: []kgo.RecordHeader{{Key: format.FlowRekeyed, Value: times.Bytes()}}})
		}
		late := m.after(2 * time.Second).Inputs[1].Late
		require.Equal(t, []any{"rekeyed", true}, []any{late.MovedBy.Topic, late.MovedBy.Forwarded})
		require.Contains(t, late.Remedy, "forwarded from readings")
	})
}

func TestALateEventIsCountedOnceDespiteARollback(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateTopic("out")
		c.CreateTopic("dead")
		spec := lateSpec()
		fold := spec.Fold
		spec.Poison, spec.Fold = flow.DeadLetters("dead"), func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
			if e.Offset == 1 {
				k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 2<<20)})
			}
			return fold(ctx, k, e)
		}
		c.Produce(append(lateEvents(2, "", time.Now(), time.Now()), lateEvents(5, "", time.Now().Add(-time.Hour), time.Now())...)...)
		m := lateStart(t, c, spec)
		c.Settle(m.Member)
		require.Len(t, c.Read("dead"), 1)
		require.EqualValues(t, 5, m.stats().LateEvents)
		late := m.after(time.Second).Inputs[0].Late
		require.Equal(t, []int64{7, 5}, []int64{late.Events, late.Late})
	})
}
