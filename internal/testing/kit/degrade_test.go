package kit

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kversion"
)

// timeToFetch returns the virtual time that a new consumer needs for the snapshot topic's only record.
func timeToFetch(env *Env, n *Network) time.Duration {
	start := time.Now()
	cl := env.Client(n.Opt(), kgo.ConsumeTopics(env.State), kgo.FetchMaxWait(time.Second))
	require.Equal(env, 1, cl.PollFetches(env.Ctx).NumRecords())
	return time.Since(start).Round(time.Second)
}

func TestLimitBandwidthDelaysResponsesBySize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, _ := Virtual(t)
		env := NewEnv(t, b, 1)
		env.PutLarge(1)
		n := env.NewNetwork()
		n.LimitBandwidth(300_000)
		require.Equal(t, 3*time.Second, timeToFetch(env, n))
		n.Heal()
		require.Zero(t, timeToFetch(env, n))
	})
}

func TestEmptyFetchesWithholdOneTopic(t *testing.T) {
	for name, opts := range map[string][]kfake.Opt{"by ID": nil, "by name": {kfake.MaxVersions(kversion.V2_7_0())}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b, _ := Virtual(t, opts...)
				env := NewEnv(t, b, 1)
				env.Put("key", "value")
				n := env.NewNetwork()
				other, own := n.EmptyFetches(env.Input, -1), n.EmptyFetches(env.State, 2)
				require.Equal(t, 2*time.Second, timeToFetch(env, n))
				require.Equal(t, 2, own.Hits())
				require.Zero(t, other.Hits())
			})
		})
	}
}
