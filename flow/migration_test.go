package flow_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/persistencetest"
)

// What the pages for each starting point say of a service that takes over another
// program's table: its records have no headers of ours, and the group's offset is
// not this library's.

// legacyProgram is another program: its table is the snapshot topic, and its group is the service's.
type legacyProgram struct {
	*testing.T
	*persistencetest.Cluster
	client *kgo.Client
	group  string
}

func newLegacyProgram(t *testing.T, c *persistencetest.Cluster) *legacyProgram {
	t.Helper()
	o := &legacyProgram{T: t, Cluster: c}
	var err error
	o.client, err = kgo.NewClient(c.Kafka()...)
	require.NoError(t, err)
	require.NoError(t, c.Start(runOnModule(func(_ context.Context, m *persistence.Module) error {
		o.group = m.Client().OptValue(kgo.ConsumerGroup).(string)
		return nil
	})).Wait())
	return o
}

// writes puts rows into its table.
func (o *legacyProgram) writes(rows ...string) {
	o.Helper()
	for _, row := range events(rows...) {
		row.Topic = o.Snapshots()
		require.NoError(o, o.client.ProduceSync(context.Background(), row).FirstErr())
	}
}

func (o *legacyProgram) commits(offset int64) {
	o.Helper()
	var offsets kadm.Offsets
	offsets.AddOffset(o.Input(), 0, offset, -1)
	require.NoError(o, kadm.NewClient(o.client).CommitAllOffsets(context.Background(), o.group, offsets))
}

func TestAnotherProgramsTableIsTakenOver(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		other := newLegacyProgram(t, c)
		defer other.client.Close()
		c.Produce(events("ann=x", "bob=x", "ann=x", "ann=x")...)
		other.writes("ann=2", "bob=1")
		other.commits(3)
		f := c.Start(service(counter(nil)))
		c.Eventually("the fourth event is folded", func() bool { return c.Committed(0) == 4 })
		require.NoError(t, f.Stop())
		require.Equal(t, map[string]string{"ann": "3", "bob": "1"}, c.State())

		// The other program is used once more, and then this one again.
		c.Produce(events("ann=x")...)
		other.writes("ann=4")
		other.commits(5)
		require.ErrorIs(t, c.Start(service(counter(nil))).Wait(), persistence.OffsetAhead)
		c.Produce(events("ann=x")...)
		f = c.Start(service(counter(nil), persistence.OnMismatch(persistence.OffsetAhead, persistence.Accept)))
		c.Eventually("the last event is folded", func() bool { return c.Committed(0) == 6 })
		require.NoError(t, f.Stop())
		require.Equal(t, map[string]string{"ann": "5", "bob": "1"}, c.State())
	})
}

// Without the group's offset nothing says which events the rows contain, and all
// would be folded into them once more: so the first start is to refuse.
func TestATableWithoutItsOffsetIsRefusedIfAsked(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		other := newLegacyProgram(t, c)
		defer other.client.Close()
		c.Produce(events("ann=x", "ann=x")...)
		other.writes("ann=2")
		require.ErrorIs(t, c.Start(service(counter(nil), persistence.OnMismatch(persistence.OffsetMissing, persistence.Fail))).Wait(), persistence.OffsetMissing)
		require.Equal(t, map[string]string{"ann": "2"}, c.State())
	})
}
