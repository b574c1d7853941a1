package topics

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
)

// What kgo remembers of the topics is for look-ups by their leaders: whether a topic is
// there, and with how many partitions, is asked anew.
func TestAnAnswerAboutATopicIsNotAnOldOne(t *testing.T) {
	c, err := kfake.NewCluster(kfake.NumBrokers(1))
	require.NoError(t, err)
	defer c.Close()
	cl, err := kgo.NewClient(kgo.SeedBrokers(c.ListenAddrs()...), kgo.MetadataMinAge(time.Second))
	require.NoError(t, err)
	defer cl.Close()
	set := NewSet(&Config{StallTimeout: time.Minute}, nil, cl)
	state, err := set.describe(t.Context(), "state", unknownTopicWait)
	require.NoError(t, err)
	require.ErrorIs(t, state.Err, kerr.UnknownTopicOrPartition)
	require.NoError(t, c.CreateTopic("state", 2, nil))
	state, err = set.describe(t.Context(), "state", unknownTopicWait)
	require.NoError(t, err)
	require.NoError(t, state.Err)
	require.Len(t, state.Partitions, 2)
}
