package blackbox

import (
	"cmp"
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// These tests read a compacted topic without the DescribeConfigs ACL, so delete.retention.ms is unknown.

func denyDescribeConfigs() kfake.Fault {
	return kfake.Fault{Keys: []kmsg.Key{kmsg.DescribeConfigs}, Err: kerr.TopicAuthorizationFailed, Count: -1}
}

func TestRecoveryWithHiddenRetentionMissesNoTombstone(t *testing.T) {
	pause := func(*kit.Env, *kfake.Cluster) error {
		time.Sleep(time.Second)
		return nil
	}
	recoverWhileATombstoneIsRemoved(t, pause, denyDescribeConfigs())
}

func TestRecoveryWithHiddenRetentionStartsOverOnlyAfterACompaction(t *testing.T) {
	const maxReads = 4
	for _, compactions := range []int{0, 1, maxReads} {
		inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
			c.Fault(denyDescribeConfigs())
			w.Seed()
			for _, key := range []string{"first", "gap", "gap", "1", "2", "3", "4", "last"} {
				w.Put(key, "old")
			}
			c.Compact()

			reads := 0
			receive := func(s persistence.Snapshot) error {
				if string(s.Key) != "last" {
					return nil
				}

				reads++
				time.Sleep(time.Second)
				if reads <= compactions {
					w.Put(fmt.Sprint(reads), "new")
					w.Put("active segment", "new")
					c.Compact()
				}
				return nil
			}
			err := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
				_, err := p.Recover(ctx, receive, func() {})
				return cmp.Or(err, kit.ErrDone)
			}, nil).Wait()

			require.Equal(w, min(compactions+1, maxReads), reads)
			if compactions < maxReads {
				require.ErrorIs(w, err, kit.ErrDone)
			} else {
				require.ErrorContains(w, err, "delete.retention.ms is unknown or 0; allow DescribeConfigs")
			}
		})
	}
}

func TestViewWithHiddenRetentionLoadsACompactedTopicOnce(t *testing.T) {
	withViewFixture(t, 1, func(f *viewFixture) {
		f.cluster.Fault(denyDescribeConfigs())
		for i, key := range []string{"a", "b", "c", "d", "d", "e"} {
			f.write(0, key, fmt.Sprint(i))
		}
		f.cluster.Compact()

		v := f.start(flow.ViewConfig[int]{}, kgo.FetchMaxBytes(100)) // rows arrive before the gap does
		require.Equal(f, f.contents(), f.synced(v))
		require.True(f, f.log.Has("allow DescribeConfigs"))
		require.False(f, f.log.Has("reloading"))
	})
}
