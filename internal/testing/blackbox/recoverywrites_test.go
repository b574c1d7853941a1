package blackbox

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// An owner may write while it recovers. Compaction then removes a snapshot below the target in favor of a snapshot above the target.
func TestRecoveryKeepsAKeyThatIsReplacedAboveItsTarget(t *testing.T) {
	tier.Race(t)
	for name, c := range map[string]struct {
		replaceAt      string
		hidesRetention bool
		want           string
	}{
		"before the key is read":          {replaceAt: "first", want: "new"},
		"after the key is read":           {replaceAt: "last", want: "old"},
		"before the recovery starts over": {replaceAt: "last", hidesRetention: true, want: "new"},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 1, func(w *kit.Env, cluster *kfake.Cluster) {
				if c.hidesRetention {
					cluster.Fault(denyDescribeConfigs())
				}

				w.Seed()
				w.Put("first", "old")
				padding := make([]byte, 60<<10) // makes the recovery take several fetches
				rand.NewChaCha8([32]byte{}).Read(padding)
				for i := range 8 {
					w.Put(fmt.Sprint(i), string(padding))
				}
				for _, key := range []string{"gap", "gap", "replaced", "last"} {
					w.Put(key, "old")
				}
				cluster.Compact()

				state := make(map[string]string)
				m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
					replace := sync.OnceValue(func() error {
						snapshot := persistence.Snapshot{Key: []byte("replaced"), Value: []byte("new"), SourceOffset: -1}
						err := p.Apply(ctx, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot}})
						time.Sleep(time.Second) // the brokers write the commit marker
						cluster.Compact()
						return err
					})
					receive := func(s persistence.Snapshot) error {
						state[string(s.Key)] = string(s.Value)
						if string(s.Key) == c.replaceAt {
							return replace()
						}
						return nil
					}

					_, err := p.Recover(ctx, receive, func() { clear(state) })
					return cmp.Or(err, kit.ErrDone)
				}, nil, persistence.RecoveryConcurrency(1), persistence.RecoveryMaxBytes(256<<10))

				require.ErrorIs(w, m.Wait(), kit.ErrDone)
				require.Equal(w, c.want, state["replaced"])
			})
		})
	}
}
