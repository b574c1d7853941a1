package main

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/fakekafka"
)

// newFeedEnv returns an environment on an in-process broker. Its input topic does not exist yet.
func newFeedEnv(t *testing.T) (*env, *kfake.Cluster) {
	t.Helper()
	cluster, err := fakekafka.New(kfake.NumBrokers(1))
	require.NoError(t, err)
	t.Cleanup(cluster.Close)

	client, err := newProducer(cluster.ListenAddrs())
	require.NoError(t, err)
	t.Cleanup(client.Close)
	return &env{input: "in", keys: memoryKeys, client: client, adm: kadm.NewClient(client)}, cluster
}

func TestTheFeedWaitsForATopicThatTheBrokerDoesNotKnowYet(t *testing.T) {
	w, cluster := newFeedEnv(t)
	var lookups atomic.Int32
	cluster.ControlKey(kmsg.Metadata.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
		lookups.Add(1)
		return nil, nil, false
	})

	feed := w.feed(t.Context(), 100)
	require.Eventually(t, func() bool { return lookups.Load() > 10 }, time.Minute, 10*time.Millisecond)
	_, err := w.adm.CreateTopic(t.Context(), partitions, 1, nil, w.input)
	require.NoError(t, err)

	require.NoError(t, feed.stop())
	require.Contains(t, feed.acknowledged(), 0)
	require.Equal(t, feed.next, feed.count())
}

func TestTheFeedReportsARejectedRecord(t *testing.T) {
	w, _ := newFeedEnv(t)
	limit := "1"
	_, err := w.adm.CreateTopic(t.Context(), partitions, 1, map[string]*string{"max.message.bytes": &limit}, w.input)
	require.NoError(t, err)

	feed := w.feed(t.Context(), 100)
	require.Eventually(t, func() bool {
		feed.mu.Lock()
		defer feed.mu.Unlock()
		return feed.next > 0
	}, time.Minute, 10*time.Millisecond)

	require.ErrorIs(t, feed.stop(), kerr.MessageTooLarge)
}
