package deploy

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
)

func TestADeniedTopicDoesNotHideTheSizesOfLaterOnes(t *testing.T) {
	f := faketest.New(t, kfake.SeedTopics(1, "denied", "small"))
	d := New(Job{}, new(faketest.Log).Logger())
	d.client = f.Client()
	needed := map[string]int32{"denied": 2 << 20, "small": 2 << 20}

	raiseWith := func(small kmsg.DescribeConfigsResponseResource) error {
		small.ResourceName = "small"
		denied := kmsg.DescribeConfigsResponseResource{ResourceName: "denied", ErrorCode: kerr.TopicAuthorizationFailed.Code}
		f.Cluster.ControlKey(kmsg.DescribeConfigs.Int16(), func(request kmsg.Request) (kmsg.Response, error, bool) {
			response := request.ResponseKind().(*kmsg.DescribeConfigsResponse)
			response.Resources = append(response.Resources, denied, small)
			return response, nil, true
		})
		_, err := d.raiseMaxMessageBytes(f.Ctx, needed)
		return err
	}

	require.NoError(t, raiseWith(kmsg.DescribeConfigsResponseResource{
		Configs: []kmsg.DescribeConfigsResponseResourceConfig{{Name: "max.message.bytes", Value: new("1000")}},
	}))
	sizes, err := admin.MaxMessageBytes(f.Ctx, d.client, "small")
	require.NoError(t, err)
	require.Equal(t, needed["small"], sizes["small"])

	err = raiseWith(kmsg.DescribeConfigsResponseResource{ErrorCode: kerr.UnknownTopicOrPartition.Code})
	require.ErrorIs(t, err, kerr.UnknownTopicOrPartition, "a topic that is still being created needs another attempt")
}
