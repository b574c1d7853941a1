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
func timeToFetch(w *Env, n *Network) time.Duration {
	start := time.Now()
	cl := w.Client(n.Opt(), kgo.ConsumeTopics(w.State), kgo.FetchMaxWait(time.Second))
	require.Equal(w, 1, cl.PollFetches(w.Ctx).NumRecords())
	return time.Since(start).Round(time.Second)
}

func TestLimitBandwidthDelaysResponsesBySize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, _ := Virtual(t)
		w := NewEnv(t, b, 1)
		w.PutMuch(1)
		n := w.NewNetwork()
		n.LimitBandwidth(300_000)
		require.Equal(t, 3*time.Second, timeToFetch(w, n))
		n.Heal()
		require.Zero(t, timeToFetch(w, n))
	})
}

func TestEmptyFetchesWithholdOneTopic(t *testing.T) {
	for name, opts := range map[string][]kfake.Opt{"by ID": nil, "by name": {kfake.MaxVersions(kversion.V2_7_0())}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b, _ := Virtual(t, opts...)
				w := NewEnv(t, b, 1)
				w.Put("key", "value")
				n := w.NewNetwork()
				other, own := n.EmptyFetches(w.Input, -1), n.EmptyFetches(w.State, 2)
				require.Equal(t, 2*time.Second, timeToFetch(w, n))
				require.Equal(t, 2, own.Hits())
				require.Zero(t, other.Hits())
			})
		})
	}
}
