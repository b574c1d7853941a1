package blackbox

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// recoverWithEmptyFetches recovers 5 keys, which takes several fetches. A fetch for which empty returns true gets the
// log's true bounds and no batches.
func recoverWithEmptyFetches(t *testing.T, empty func(offset int64) bool) (keys int, err error) {
	synctest.Test(t, func(t *testing.T) {
		backend, c := kit.Virtual(t)
		w := kit.NewEnv(t, backend, 1)
		w.Seed()
		value := make([]byte, 60<<10)
		rand.NewChaCha8([32]byte{}).Read(value)
		for i := range 4 {
			w.Put(fmt.Sprint(i), string(value))
		}
		answerFetchesEmpty(c, w.State, empty)
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			state, err := kit.RecoverStates(ctx, p)
			keys = len(state)
			return cmp.Or(err, kit.ErrDone)
		}, nil, persistence.RecoveryConcurrency(1), persistence.RecoveryMaxBytes(256<<10))
		<-m.Done()
		err = m.Wait()
	})
	return keys, err
}

func answerFetchesEmpty(c *kfake.Cluster, topic string, empty func(offset int64) bool) {
	id, end := c.TopicInfo(topic).TopicID, c.PartitionInfo(topic, 0).HighWatermark
	c.ControlKey(kmsg.Fetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		c.KeepControl()
		topics := r.(*kmsg.FetchRequest).Topics
		if len(topics) == 0 || topics[0].TopicID != id || !empty(topics[0].Partitions[0].FetchOffset) {
			return nil, nil, false
		}
		resp := r.ResponseKind().(*kmsg.FetchResponse)
		resp.Topics = []kmsg.FetchResponseTopic{{TopicID: id, Partitions: []kmsg.FetchResponseTopicPartition{
			{HighWatermark: end, LastStableOffset: end, PreferredReadReplica: -1},
		}}}
		return resp, nil, true
	})
}

func TestRecoveryIsCompleteDespiteEmptyFetches(t *testing.T) {
	for seed := range faketest.Seeds(10) {
		rng := rand.New(rand.NewPCG(seed, 0))
		keys, err := recoverWithEmptyFetches(t, func(int64) bool { return rng.IntN(10) < 8 })
		require.ErrorIs(t, err, kit.ErrDone, "seed %d", seed)
		require.Equal(t, 5, keys, "seed %d", seed)
	}
}

func TestRecoveryFailsIfFetchesStayEmpty(t *testing.T) {
	tier.Long(t)
	for _, from := range []int64{0, 4} {
		_, err := recoverWithEmptyFetches(t, func(offset int64) bool { return offset >= from })
		var stalled *persistence.RecoveryStalledError
		require.ErrorAs(t, err, &stalled)
		require.ErrorContains(t, err, "empty fetch response")
	}
}
