package topics

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

func TestCreateAddsTheSegmentSettingsThatBrokersAllow(t *testing.T) {
	type configs = map[string]string
	const size, age = "67108864", "14400000"
	for name, c := range map[string]struct {
		user      configs
		forbidden string  // the prefix of the settings that the policy rejects
		want      configs // nil if creation fails
	}{
		"defaults":                {want: configs{"segment.bytes": size, "segment.ms": age}},
		"overridden":              {user: configs{"segment.ms": "1000"}, want: configs{"segment.bytes": size, "segment.ms": "1000"}},
		"large records":           {user: configs{"max.message.bytes": "70000000"}, want: configs{"max.message.bytes": "70000000", "segment.ms": age}},
		"size rejected":           {forbidden: "segment.bytes", want: configs{"segment.ms": age}},
		"age rejected":            {forbidden: "segment.ms", want: configs{"segment.bytes": size}},
		"both rejected":           {forbidden: "segment.", want: configs{}},
		"user's setting rejected": {user: configs{"segment.ms": "1000"}, forbidden: "segment.ms"},
	} {
		t.Run(name, func(t *testing.T) {
			cluster, err := kfake.NewCluster(kfake.NumBrokers(1))
			require.NoError(t, err)
			defer cluster.Close()
			accepted := make(chan configs, 1)
			cluster.ControlKey(kmsg.CreateTopics.Int16(), func(req kmsg.Request) (kmsg.Response, error, bool) {
				cluster.KeepControl()
				topic, requested := req.(*kmsg.CreateTopicsRequest).Topics[0], configs{}
				for _, setting := range topic.Configs {
					if requested[setting.Name] = *setting.Value; c.forbidden != "" && strings.HasPrefix(setting.Name, c.forbidden) {
						resp := req.ResponseKind().(*kmsg.CreateTopicsResponse)
						resp.Topics = []kmsg.CreateTopicsResponseTopic{{Topic: topic.Topic, ErrorCode: kerr.PolicyViolation.Code, ErrorMessage: new(setting.Name + " is not allowed")}}
						return resp, nil, true
					}
				}
				accepted <- requested
				return nil, nil, false
			})
			cl, err := kgo.NewClient(kgo.SeedBrokers(cluster.ListenAddrs()...))
			require.NoError(t, err)
			defer cl.Close()
			var log strings.Builder
			set := NewSet(&Config{SnapshotTopic: "state", Replication: -1, TopicConfigs: c.user, Logger: slog.New(slog.NewTextHandler(&log, nil))}, nil, cl)
			err = set.create(t.Context(), 2)
			if c.want == nil {
				require.ErrorIs(t, err, kerr.PolicyViolation)
				require.ErrorContains(t, err, "(segment.ms is not allowed); pass settings that the brokers allow")
				return
			}
			require.NoError(t, err)
			c.want["cleanup.policy"] = "compact"
			require.Equal(t, c.want, <-accepted)
			require.Len(t, cluster.PartitionInfos("state"), 2)
			require.Equal(t, c.forbidden != "", strings.Contains(log.String(), "is not allowed"), log.String())
		})
	}
}
