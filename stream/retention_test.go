package stream_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/stream"
)

func TestAnOutputPastItsRetentionIsReportedOnce(t *testing.T) {
	atSite(t, 2, func(s *site) {
		outputs := map[string]struct {
			config, value string
			warnings      int
		}{
			"week":      {"retention.ms", "604800000", 1},
			"close":     {"retention.ms", "900000000", 1},
			"mixed":     {"cleanup.policy", "compact,delete", 1},
			"denied":    {"retention.ms", "-1", 1},
			"raised":    {"retention.ms", "9223372036854775807", 0},
			"unlimited": {"retention.ms", "-1", 0},
			"compacted": {"cleanup.policy", "compact", 0},
			"stamped":   {"message.timestamp.type", "LogAppendTime", 0},
		}
		j := stream.NewJob("j", stream.Config{})
		visits := stream.From(j, "visits", stream.Source[string]{Time: func(e stream.Event[string]) (time.Time, error) { return e.Time.AddDate(0, 0, -10), nil }})
		for topic, o := range outputs {
			s.CreateTopic(topic, 1, map[string]string{o.config: o.value})
			visits.To(topic, nil, nil)
		}
		s.brokers.ControlKey(kmsg.DescribeConfigs.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			s.brokers.KeepControl()
			response := r.ResponseKind().(*kmsg.DescribeConfigsResponse)
			response.Resources = []kmsg.DescribeConfigsResponseResource{{ResourceName: "denied", ErrorCode: kerr.TopicAuthorizationFailed.Code}}
			asked := r.(*kmsg.DescribeConfigsRequest).Resources
			return response, nil, len(asked) == 1 && asked[0].ResourceName == "denied"
		})
		visits.ToWith("out", stream.Output[string]{Time: func(stream.Event[string]) time.Time { return time.Time{} }})
		s.send("visits", 0, 0, "a")
		s.send("visits", 1, 0, "b")
		s.start(j)
		s.expect("a", "b")
		for topic, o := range outputs {
			require.Equal(s, o.warnings, strings.Count(s.logged(), "output="+topic), topic)
		}
		require.NotContains(s, s.logged(), "output=out")
		require.Equal(s, 1, strings.Count(s.logged(), "assumed="))
		require.Contains(s, s.logged(), "set Output.Time with Stream.ToWith")
	})
}
