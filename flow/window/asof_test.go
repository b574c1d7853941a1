package window_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/persistencetest"
)

func asOfSpec(t *testing.T, stream string) flow.Spec[window.State] {
	s, err := window.AsOfJoin(window.AsOfSpec{Stream: stream, Table: "weather", Grace: 10 * time.Millisecond,
		Output: func(event, row *kgo.Record) (*kgo.Record, error) {
			if row == nil {
				return result("%d:none", event.Timestamp.UnixMilli())
			}
			return result("%d:%s@%d", event.Timestamp.UnixMilli(), row.Value, row.Timestamp.UnixMilli())
		}})
	require.NoError(t, err)
	return s
}

// asOfRecord returns a record whose value is nil if value is empty.
func asOfRecord(topic, key, value string, at int64) *kgo.Record {
	return &kgo.Record{Topic: topic, Key: []byte(key), Value: append([]byte(nil), value...), Timestamp: time.UnixMilli(at)}
}

func TestAsOfJoinEmitsAllOfOutputs(t *testing.T) {
	join := window.AsOfSpec{Stream: "flights", Table: "weather", Outputs: func(event, row *kgo.Record) ([]*kgo.Record, error) {
		if row == nil {
			return nil, nil
		}
		return []*kgo.Record{{Topic: "results", Value: event.Value}, {Topic: "results", Value: row.Value}}, nil
	}}
	spec, err := window.AsOfJoin(join)
	require.NoError(t, err)
	d, err := flow.NewTestDriver(spec, flow.TestConfig{})
	require.NoError(t, err)
	require.NoError(t, d.Send(asOfRecord("flights", "k", "early", 5), asOfRecord("flights", "k", "flight", 20), asOfRecord("weather", "k", "fog", 10)))
	require.NoError(t, d.EndInput())
	outputs := sealed.Open(d).Log.TakeOutputs()
	require.Equal(t, []string{"flight", "fog"}, values(outputs))
	for _, r := range outputs {
		require.Equal(t, "k@20", fmt.Sprintf("%s@%d", r.Key, r.Timestamp.UnixMilli()))
	}
	require.Empty(t, sealed.Open(d).Log.TakeOutputs())
	require.Empty(t, d.Outputs("results"))

	join.Output = func(_, _ *kgo.Record) (*kgo.Record, error) { return nil, nil }
	_, err = window.AsOfJoin(join)
	require.ErrorContains(t, err, "set only one")
}

func TestAsOfJoinMeetsTheRowOfTheEventsTime(t *testing.T) {
	table := []*kgo.Record{asOfRecord("weather", "k", "rain", 20), asOfRecord("weather", "k", "fog", 10), asOfRecord("weather", "k", "sun", 20),
		asOfRecord("weather", "k", "", 30), asOfRecord("weather", "other", "snow", 100)}
	var stream []*kgo.Record
	for _, at := range []int64{10, 9, 19, 20, 30, 29, 100} {
		stream = append(stream, asOfRecord("flights", "k", "flight", at))
	}
	for _, sides := range [][2][]*kgo.Record{{table, stream}, {stream, table}} {
		d, err := flow.NewTestDriver(asOfSpec(t, "flights"), flow.TestConfig{})
		require.NoError(t, err)
		require.NoError(t, d.Send(sides[0]...))
		require.NoError(t, d.Restart())
		require.NoError(t, d.Send(sides[1]...))
		require.Equal(t, []string{"9:none", "10:fog@10", "19:fog@10", "20:sun@20", "29:sun@20", "30:none"}, values(d.Outputs("results")))
		require.EqualValues(t, 9, d.Outputs("results")[0].Timestamp.UnixMilli())
		require.Empty(t, d.States(), "neither a deleted row nor an event leaves a state")
	}
}

func TestAsOfJoinPassesAnIdleTable(t *testing.T) {
	s := asOfSpec(t, "flights")
	s.IdleTimeout = time.Minute
	d, err := flow.NewTestDriver(s, flow.TestConfig{})
	require.NoError(t, err)
	now := d.Now().UnixMilli()
	require.NoError(t, d.Send(asOfRecord("weather", "k", "sun", 1), asOfRecord("flights", "k", "flight", now)))
	require.Empty(t, d.Outputs("results"))
	require.NoError(t, d.Advance(2*time.Minute))
	require.Equal(t, []string{fmt.Sprint(now, ":sun@1")}, values(d.Outputs("results")))
}

// The table is read long before the stream has passed through the rekeyed topic.
func TestAsOfJoinOfARekeyedBacklog(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		c.SetInputs("flights", "weather", "by-airport")
		c.CreateTopic("results")
		s := asOfSpec(t, "by-airport")
		s.Rekey = []flow.Rekey{{From: "flights", To: "by-airport", Key: func(e *kgo.Record) ([]byte, error) { return e.Value, nil }}}
		var events []*kgo.Record
		var want []string
		for at := int64(100); at <= 2000; at += 100 {
			events = append(events, asOfRecord("weather", "airport", "sun", at), asOfRecord("flights", keyIn("flight", int(at/100%2), 2), "airport", at))
			want = append(want, fmt.Sprintf("%d:sun@%[1]d", at))
		}
		for partition := range 2 {
			last := keyIn("last", partition, 2)
			events = append(events, asOfRecord("weather", last, "sun", 9000), asOfRecord("flights", last, last, 9000))
		}
		c.Produce(events...)
		c.Settle(c.Start(service(s)))
		require.Equal(t, want, values(c.Read("results")))
		require.Len(t, c.Entries("airport", "row"), 1)
	})
}

func TestAsOfJoinListsAllInvalidFields(t *testing.T) {
	_, err := window.AsOfJoin(window.AsOfSpec{Stream: "a", Table: "a", Grace: -time.Second})
	for _, want := range []string{"Grace -1s", "two different input topics", "Output: required"} {
		require.ErrorContains(t, err, want)
	}
}
