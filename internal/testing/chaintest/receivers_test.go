package chaintest

import (
	"context"
	"errors"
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
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/persistencetest"
)

// receiverReminders emits a key and the time to "out" when the key has had no event for 2 s.
func receiverReminders() flow.Spec[int] {
	return flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock,
		Fold: func(_ context.Context, k linkKey, _ *kgo.Record) error {
			k.SetTimer("remind", k.EventTime().Add(2*time.Second))
			return nil
		},
		Timer: func(_ context.Context, k linkKey, _ string) error {
			k.Emit(&kgo.Record{Topic: "out", Key: k.Key(), Value: fmt.Append(nil, k.Now().Unix())})
			return nil
		}}
}

// receiverEvent is linkEvent with the headers of a link.
func receiverEvent(key string, second int64) *kgo.Record {
	times := format.Rekeyed{EventTime: second * 1000, SourceTime: second * 1000}
	return &kgo.Record{Key: []byte(key), Value: []byte(key), Headers: []kgo.RecordHeader{{Key: format.FlowRekeyed, Value: times.Bytes()}, {Key: format.FlowOrder, Value: []byte{1}}}}
}

func receiverWatermark(partition, partitions int, second int64) *kgo.Record {
	w := format.Watermark{Source: "source", Partition: partition, Partitions: partitions, Time: second * 1000}
	return &kgo.Record{Headers: []kgo.RecordHeader{{Key: format.FlowWatermark, Value: w.Bytes()}}}
}

func receiverValues(records []*kgo.Record) (values []string) {
	for _, r := range records {
		values = append(values, fmt.Sprintf("%s %s", r.Key, r.Value))
	}
	return values
}

// receiverForwarder emits each event to the topic "link".
func receiverForwarder() flow.Spec[int] {
	return flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Links: []string{"link"},
		Fold: func(_ context.Context, k linkKey, e *kgo.Record) error {
			k.Emit(&kgo.Record{Topic: "link", Key: e.Key})
			return nil
		}}
}

func TestTimersFireOverALinkWithOneSourcePartitionAsOverAPlainTopic(t *testing.T) {
	events := func() []*kgo.Record {
		return []*kgo.Record{linkEvent("a", 10), linkEvent("a", 15), linkEvent("a", 20), linkEvent("b", 25)}
	}
	want := []string{"a 12", "a 17", "a 22"}
	for kind, sender := range map[string]linkStep{"transform": linkCopier(t, "link", "link"), "flow": linkFlow(t, receiverForwarder())} {
		t.Run("after a "+kind, func(t *testing.T) {
			linkCluster(t, 1, func(c *persistencetest.Cluster) {
				c.Produce(events()...)
				c.Start(linkService("sender", sender, "in"))
				c.Start(linkService("receiver", linkFlow(t, receiverReminders()), "link"))
				c.Eventually("all reminders", func() bool { return len(c.Read("out")) >= len(want) })
				require.Equal(t, want, receiverValues(c.Read("out")))
			})
		})
	}
	t.Run("in a TestDriver", func(t *testing.T) {
		first, second := linkDriver(t, receiverForwarder()), linkDriver(t, receiverReminders(), "link")
		require.NoError(t, first.Send(events()...))
		require.NoError(t, second.Send(first.Outputs("link")...))
		require.Equal(t, want, receiverValues(second.Outputs("out")))
	})
}

func TestEveryClockSeesTheEventTimeOfALink(t *testing.T) {
	for _, clock := range []flow.Clock{flow.WallClock, flow.WatermarkClock} {
		var seen []int64
		d := linkDriver(t, flow.Spec[int]{Codec: flow.JSON[int](1), Clock: clock, Fold: func(_ context.Context, k linkKey, e *kgo.Record) error {
			seen = append(seen, k.EventTime().Unix(), e.Timestamp.Unix())
			return nil
		}})
		require.NoError(t, d.Send(receiverEvent("a", 7)))
		require.Equal(t, []int64{7, 7}, seen)
	}
}

func TestTimersThatALinkCannotOrderAreReportedOnce(t *testing.T) {
	inOrder := receiverReminders()
	inOrder.InOrder = true
	for name, test := range map[string]struct {
		spec     flow.Spec[int]
		gap      int64
		warnings int
	}{
		"replaced after it is due":  {receiverReminders(), 5, 1},
		"replaced before it is due": {receiverReminders(), 1, 0},
		"InOrder":                   {inOrder, 5, 0},
	} {
		t.Run(name, func(t *testing.T) {
			linkCluster(t, 1, func(c *persistencetest.Cluster) {
				c.Produce(receiverWatermark(0, 2, 1), receiverWatermark(1, 2, 1), receiverEvent("a", 10), receiverEvent("a", 10+test.gap), receiverEvent("a", 10+2*test.gap))
				m := lateStart(t, c, test.spec)
				c.Settle(m.Member)
				require.Len(t, m.log.Lines("set Spec.InOrder"), test.warnings)
			})
		})
	}
}

func TestTheDeadLettersOfALinkAreNotALinkUntilTheyAreSentBack(t *testing.T) {
	spec := receiverReminders()
	spec.Poison = flow.DeadLetters("dead")
	spec.Fold = func(context.Context, linkKey, *kgo.Record) error { return errors.New("failed") }
	d := linkDriver(t, spec, "link")
	require.NoError(t, d.Send(receiverEvent("a", 1), receiverEvent("b", 2)))
	letters := d.Outputs("dead")
	for i, r := range letters {
		r.Timestamp = time.Unix(int64(100*(i+1)), 0)
	}
	monitor := linkDriver(t, receiverReminders(), "dead")
	require.NoError(t, monitor.Send(letters...))
	require.Equal(t, []string{"a 102"}, receiverValues(monitor.Outputs("out")))

	withoutOrigin := slices.DeleteFunc(slices.Clone(letters[1].Headers), func(h kgo.RecordHeader) bool { return strings.HasPrefix(h.Key, "kafka_dlt-") })
	d = linkDriver(t, receiverReminders(), "link")
	require.NoError(t, d.Send(&kgo.Record{Key: []byte("a"), Headers: letters[0].Headers}, &kgo.Record{Key: []byte("b"), Headers: withoutOrigin}, linkWatermark(10)))
	require.Equal(t, []string{"a 3", "b 4"}, receiverValues(d.Outputs("out")))
}

func TestAFormerLinkIsReportedAsSuch(t *testing.T) {
	linkCluster(t, 1, func(c *persistencetest.Cluster) {
		c.Produce(receiverEvent("a", 10), linkWatermark(10), linkEvent("b", 20))
		h := lateStart(t, c, receiverReminders()).after(70 * time.Second)
		require.True(t, h.HeldBack)
		require.Contains(t, h.Remedy, "in is a link, but gets events without a link's headers")
	})
}

func TestSettleAllowsForTheCapOnAnAnnouncedTime(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.SetInputs("in", "link")
		c.CreateTopic("out")
		spec := receiverReminders()
		spec.Timestamp, spec.SkewFromRecord = func(e *kgo.Record) (time.Time, error) { return e.Timestamp, nil }, true
		spec.Rekey = []flow.Rekey{{From: "in", To: "link", Key: func(e *kgo.Record) ([]byte, error) { return e.Key, nil }}}
		now := time.Now().Unix()
		c.Produce(linkEvent("a", now+30), linkEvent("b", now+600))
		c.Settle(lateStart(t, c, spec, persistence.Kafka(kgo.ConsumeTopics("in", "link"))).Member)
		require.Equal(t, []string{fmt.Sprint("a ", now+32)}, receiverValues(c.Read("out")))
	})
}

func TestReadReturnsAllPartitionsOfALargerTopic(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		cl, err := kgo.NewClient(append(c.Kafka(), kgo.RecordPartitioner(kgo.ManualPartitioner()))...)
		require.NoError(t, err)
		defer cl.Close()
		_, err = kadm.NewClient(cl).CreateTopic(context.Background(), 3, 1, nil, "wide")
		require.NoError(t, err)
		require.NoError(t, cl.ProduceSync(context.Background(), &kgo.Record{Topic: "wide", Key: []byte("a")}, &kgo.Record{Topic: "wide", Partition: 2, Key: []byte("b")}).FirstErr())
		require.Len(t, c.Read("wide"), 2)
	})
}

// Two senders give their results the same order if they stem from one record. A step that receives both tells them apart
// by its inputs, but later steps have only the order.
func TestResultsOfTwoInputsNeverShareAnOrder(t *testing.T) {
	for _, inOrder := range []bool{false, true} {
		d, err := flow.NewTestDriver(flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, InOrder: inOrder, Links: []string{"link"},
			Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
				k.Emit(&kgo.Record{Topic: "link", Key: k.Key()})
				return nil
			}}, flow.TestConfig{Inputs: []string{"a", "b", "c"}})
		require.NoError(t, err)
		for _, input := range []string{"a", "b", "c"} {
			event := receiverEvent("k", 5)
			event.Topic = input
			require.NoError(t, d.Send(event))
		}
		require.NoError(t, d.EndInput())
		orders := make(map[string]bool)
		for _, r := range slices.DeleteFunc(d.Outputs("link"), format.IsWatermarkRecord) {
			orders[string(format.LastHeader(r.Headers, format.FlowOrder))] = true
		}
		require.Len(t, orders, 3, "InOrder: %v", inOrder)
	}
}
