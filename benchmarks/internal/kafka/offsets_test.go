package kafka

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/fakekafka"
)

func TestATimeoutShowsTheCommittedOffsetsAndAnOpenTransaction(t *testing.T) {
	ctx := t.Context()
	cluster, err := fakekafka.New(kfake.NumBrokers(1), kfake.SeedTopics(1, "of-another-case"))
	require.NoError(t, err)
	defer cluster.Close()
	topics, err := NewTopics(cluster.ListenAddrs(), "test", kgo.TransactionalID("open"))
	require.NoError(t, err)
	defer topics.Client.Close()

	require.NoError(t, topics.Create(ctx, topics.Name, 1, nil))
	require.NoError(t, topics.Client.BeginTransaction())
	require.NoError(t, topics.Client.ProduceSync(ctx, &kgo.Record{Topic: topics.Name}, &kgo.Record{Topic: topics.Name}).FirstErr())
	var committed kadm.Offsets
	committed.AddOffset(topics.Name, 0, 1, -1)
	require.NoError(t, topics.Admin.CommitAllOffsets(ctx, topics.Name, committed))

	failure := errors.New("no results")
	require.Equal(t, failure, topics.ExplainTimeout(ctx, failure), "without a timeout")

	expired, cancel := context.WithTimeout(ctx, 0)
	defer cancel()
	require.NoError(t, topics.ExplainTimeout(expired, nil))
	explained := topics.ExplainTimeout(expired, failure)
	require.ErrorIs(t, explained, failure)
	require.Equal(t, `no results
offsets:
group NAME has committed NAME/0 up to 1
NAME/0 has the last stable offset 0, and ends at 2`, strings.ReplaceAll(explained.Error(), topics.Name, "NAME"))
}
