package blackbox

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

func TestAStaticMemberRejoinsOnlyIfItsAssignmentIsOutdated(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		backend, _ := kit.Virtual(t)
		w := kit.NewEnv(t, backend, 1)
		countAssignments := func(partitions int) int {
			network := w.NewNetwork()
			m := w.StartKafka(false, []kgo.Opt{kgo.InstanceID("a"), network.Opt()})
			m.OwnAll(partitions)
			time.Sleep(3 * time.Second)
			require.NoError(t, m.Stop())
			return network.Count(0, kmsg.SyncGroup)
		}

		require.Equal(t, 1, countAssignments(1), "the first start")
		require.Equal(t, 1, countAssignments(1), "a restart")

		w.Grow(w.State, 1)
		w.Grow(w.Input, 1)
		require.Equal(t, 2, countAssignments(2), "a restart after a partition was added")
	})
}
