package streamtest

import (
	"context"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/member"
)

// Member is a member that runs in its own goroutine.
type Member struct {
	*stream.Member
	job     *stream.Job
	Cluster *Cluster
	Cancel  context.CancelFunc
	Wait    func() error // returns the result of Run
}

func (m *Member) Steps() []*member.Step { return sealed.Open(m.Member).Steps() }

func (m *Member) Description() stream.Description {
	description, err := m.job.Describe()
	require.NoError(m.Cluster, err)
	return description
}

func (m *Member) AwaitReady() *Member {
	m.Cluster.Helper()
	m.Cluster.Await("a ready member", func() bool {
		h := m.Health()
		require.NoError(m.Cluster, h.Alive())
		return h.Ready() == nil
	})
	return m
}

func (m *Member) Stop() {
	m.Cluster.Helper()
	m.Cancel()
	require.NoError(m.Cluster, m.Wait())
}

func OwnedPartitions(m *Member, step string) (ids []int32) {
	for _, s := range m.Health().Steps {
		for _, p := range s.Health.Partitions {
			if s.Step == step {
				ids = append(ids, p.Partition)
			}
		}
	}
	return ids
}

// FollowsFuture lets any event move a member's time, as if the member's own clock were as far ahead.
var FollowsFuture = partitionapi.SentUntilOption(func() int64 { return format.EndOfTime })
