package kafkaopts_test

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/testing/kgosamples"
)

// A service may pass its module's options to its tables.
func TestATableTakesAllOptionsOfAModule(t *testing.T) {
	type named struct{ kgo.Opt } // some programs wrap options to log them
	for _, o := range kafkaopts.Policies {
		if o.Treatment == kafkaopts.Rejected {
			continue
		}
		t.Run(o.Name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				opts := []kgo.Opt{kgo.SeedBrokers("broker.invalid:9092"), kgo.ConsumerGroup("orders"), kgo.ConsumeTopics("in")}
				for _, one := range kgosamples.Given()[o.Name] {
					opts = append(opts, one, named{one}, &named{one})
				}
				require.NoError(t, kafkaopts.WithTableClient(t.Context(), opts, func(_ context.Context, cl *kgo.Client) error {
					groupID, _ := cl.GroupMetadata()
					require.Empty(t, groupID)
					require.Zero(t, cl.OptValue(kgo.MinVersions), "some fetches use an older request version")
					return nil
				}))
			})
		})
	}
}
