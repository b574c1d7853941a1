package stream_test

import (
	"encoding/json"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// These tests have unusual values and clusters that must not stop a job.

func TestInvalidTextReachesAStepUnchanged(t *testing.T) {
	type post struct{ User, Text string }
	eachJSONCodec(t, func(t *testing.T, codec flow.Codec[post]) {
		j := stream.NewJob("j", stream.Config{})
		read := stream.From(j, "in", stream.Source[post]{Codec: codec})
		posts := stream.By(stream.Merge(read, stream.Map(read, func(p post) post { return p })), func(p post) string { return p.User })
		stream.Fold("f", posts, func(k *streamtest.WordKey, e stream.Event[post]) error {
			k.Emit(fmt.Sprintf("%q %q", k.Key, e.Value.Text))
			return nil
		}, nil).To("out", nil, nil)
		d := streamtest.DriverOf(t, j)
		require.NoError(t, runOnRecord(d, "a", "{\"User\":\"M\xfcller\",\"Text\":\"\xe4\\n\\ud83d\"}"))
		const want = `"M\xfcller" "\xe4\n\xed\xa0\xbd"`
		require.Equal(t, []string{want, want}, streamtest.ValuesOf[string](t, d, "out"))
	})
}

// A stored event can have null for a tombstone.
func TestNullCanStandForATombstone(t *testing.T) {
	type row struct{ Deleted bool }
	j := stream.NewJob("j", stream.Config{})
	printBehindLink(stream.From(j, "in", stream.Source[row]{Tombstone: func([]byte) (row, error) { return row{true}, nil }}))
	d := streamtest.DriverOf(t, j)
	require.NoError(t, runOnRecord(d, "a", "null"))
	require.Equal(t, []string{"{true}"}, streamtest.ValuesOf[string](t, d, "out"))
}

type twoDecimals float64

func (d twoDecimals) MarshalJSON() ([]byte, error) { return fmt.Appendf(nil, "%.2f", d), nil }

func (d *twoDecimals) UnmarshalJSON(data []byte) error { return json.Unmarshal(data, (*float64)(d)) }

type redacted string

func (redacted) MarshalText() ([]byte, error) { return []byte("***"), nil }

func TestFixedDecimalsSurviveAndAnOutputMayRoundOrRedact(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	amounts := stream.Map(stream.From(j, "in", stream.Source[twoDecimals]{}), func(d twoDecimals) twoDecimals { return d + 0.2 })
	stream.Fold("f", stream.By(amounts, func(twoDecimals) int { return 0 }), func(k *stream.Key[int, twoDecimals, []any], e stream.Event[twoDecimals]) error {
		k.State = e.Value - 0.1 - 0.2
		k.Emit([]any{e.Value / 7, redacted("secret")})
		return nil
	}, nil).To("out", nil, nil)
	d := streamtest.DriverOf(t, j)
	require.NoError(t, runOnRecord(d, "a", "0.1"))
	require.Equal(t, [][]any{{0.04, "***"}}, streamtest.ValuesOf[[]any](t, d, "out"))
}

func TestASourceWithOnlyOutputsCanBeRewound(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{})
		stream.From(j, "visits", stream.Source[string]{Grace: time.Second}).To("out", nil, nil)
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 9, "b")
		m := s.StartJob(j)
		s.Expect("a", "b")
		m.Stop()
		s.SetSourceOffset(0)
		s.StartJob(j).AwaitReady()
		s.Expect("a", "b", "a", "b")
		out := s.Read("out", 0)
		require.Equal(s, out[0].Timestamp, out[2].Timestamp)
	})
}

// onSourceLookup intercepts the metadata requests for the topic "visits", unless answer returns nil.
func onSourceLookup(s *streamtest.Cluster, answer func(*kmsg.MetadataRequest) kmsg.Response) {
	s.Fake.ControlKey(kmsg.Metadata.Int16(), func(request kmsg.Request) (response kmsg.Response, _ error, _ bool) {
		s.Fake.KeepControl()
		if r := request.(*kmsg.MetadataRequest); len(r.Topics) == 1 && r.Topics[0].Topic != nil && *r.Topics[0].Topic == "visits" {
			response = answer(r)
		}
		return response, nil, response != nil
	})
}

func TestAFailedLookupOfASourceDoesNotStopAJob(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		m := s.StartJob(streamtest.CopyJob()).AwaitReady()
		var lookups atomic.Int32
		onSourceLookup(s, func(r *kmsg.MetadataRequest) kmsg.Response {
			if lookups.Add(1) > 3 {
				return nil
			}
			response := r.ResponseKind().(*kmsg.MetadataResponse)
			response.Topics = []kmsg.MetadataResponseTopic{{Topic: r.Topics[0].Topic, ErrorCode: kerr.UnknownServerError.Code}}
			return response
		})
		s.Await("the end of the failures", func() bool { return lookups.Load() > 3 || m.Health().Stopped })
		m.AwaitReady()
		s.Send("visits", 0, 0, "a")
		s.Expect("a")
	})
}

func TestSlowLookupsOfASourceAreNotAbandonedEachTime(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.StartJob(streamtest.CopyJob()).AwaitReady()
		var lookups atomic.Int32
		onSourceLookup(s, func(*kmsg.MetadataRequest) kmsg.Response {
			lookups.Add(1)
			s.Fake.SleepControl(func() { time.Sleep(2500 * time.Millisecond) })
			return nil
		})
		time.Sleep(100 * time.Second)
		require.Less(s, int(lookups.Load()), 14)
		s.Cleanup(func() { time.Sleep(3 * time.Second) })
	})
}

func TestAJobStartsWithoutTheConfigurationOfItsSource(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Fake.ControlKey(kmsg.DescribeConfigs.Int16(), func(request kmsg.Request) (kmsg.Response, error, bool) {
			s.Fake.KeepControl()
			asked := request.(*kmsg.DescribeConfigsRequest).Resources[0]
			if asked.ResourceName != "visits" {
				return nil, nil, false
			}
			response := request.ResponseKind().(*kmsg.DescribeConfigsResponse)
			response.Resources = []kmsg.DescribeConfigsResponseResource{{ResourceType: asked.ResourceType, ResourceName: "visits", ErrorCode: kerr.PolicyViolation.Code}}
			return response, nil, true
		})
		s.StartJob(streamtest.CopyJob()).AwaitReady()
	})
}

func TestALookupOfASourceThatHangsIsAStall(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		m := s.StartJob(streamtest.CopyJob()).AwaitReady()
		s.Send("visits", 0, 0, "a") // the producer needs the lookup too
		s.Expect("a")
		repaired := time.Now().Add(3 * time.Minute)
		onSourceLookup(s, func(*kmsg.MetadataRequest) kmsg.Response {
			s.Fake.SleepControl(func() { time.Sleep(time.Until(repaired)) })
			return nil
		})
		time.Sleep(2 * time.Second) // an event within a second of the last lookup needs no other
		s.Send("visits", 0, 0, "b")
		time.Sleep(time.Until(repaired) - time.Second)
		ready := m.Health().Ready()
		s.Expect("a", "b")
		require.ErrorContains(s, ready, "is stalled")
		m.AwaitReady()
	})
}
