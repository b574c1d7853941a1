package flow_test

import (
	"context"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

// These tests check the migration guides: a service takes over another program's table. The records have none of
// this library's headers, and the group's offset has none of its metadata.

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
		o.group = sealed.Open(m).Client().OptValue(kgo.ConsumerGroup).(string)
		return nil
	})).Wait())
	return o
}

// writeRows produces rows to the program's table.
func (o *legacyProgram) writeRows(rows ...string) {
	o.Helper()
	for _, row := range events(rows...) {
		row.Topic = o.Snapshots()
		require.NoError(o, o.client.ProduceSync(context.Background(), row).FirstErr())
	}
}

func (o *legacyProgram) commitOffset(offset int64) {
	o.Helper()
	var offsets kadm.Offsets
	offsets.AddOffset(o.Input(), 0, offset, -1)
	require.NoError(o, kadm.NewClient(o.client).CommitAllOffsets(context.Background(), o.group, offsets))
}

// countInLoop is the counter as a loop.
func countInLoop(ctx context.Context, m *persistence.Module) error {
	return m.ProcessAtomically(ctx, func(event *kgo.Record) error {
		state, _, err := m.Recover(event.Context, event.Key)
		if err != nil || state.Contains(event) {
			return err
		}
		n, _ := strconv.Atoi(string(state.Value))
		return m.Write(event.Context, state.Update(event, []byte(strconv.Itoa(n+1))))
	})
}

// newCounter returns a member that counts the events of each key.
type newCounter func(...persistence.Option) persistencetest.Run

// forEachMigration runs test for a flow and for a loop, each with and without a local store that survives restarts.
func forEachMigration(t *testing.T, test func(*testing.T, *legacyProgram, newCounter)) {
	for api, member := range map[string]newCounter{
		"flow": func(opts ...persistence.Option) persistencetest.Run { return service(counter(nil), opts...) },
		"loop": func(opts ...persistence.Option) persistencetest.Run { return runOnModule(countInLoop, opts...) },
	} {
		for name, storage := range map[string][]persistence.Option{"memory": nil, "store": {persistence.LocalStore(store.Memory(1 << 20))}} {
			t.Run(api+"/"+name, func(t *testing.T) {
				bubble(t, func(c *persistencetest.Cluster) {
					other := newLegacyProgram(t, c)
					defer other.client.Close()
					test(t, other, func(opts ...persistence.Option) persistencetest.Run { return member(append(opts, storage...)...) })
				})
			})
		}
	}
}

func TestAnotherProgramsTableIsTakenOver(t *testing.T) {
	forEachMigration(t, func(t *testing.T, other *legacyProgram, member newCounter) {
		c := other.Cluster
		c.Produce(events("ann=x", "bob=x", "ann=x", "ann=x")...)
		other.writeRows("ann=2", "bob=1")
		other.commitOffset(3)
		f := c.Start(member())
		c.Eventually("the fourth event is folded", func() bool { return c.Committed(0) == 4 })
		require.NoError(t, f.Stop())
		require.Equal(t, map[string]string{"ann": "3", "bob": "1"}, c.State())

		// Roll back to the other program, and then migrate again.
		c.Produce(events("ann=x")...)
		other.writeRows("ann=4")
		require.ErrorIs(t, c.Start(member()).Wait(), persistence.ForeignSnapshots)
		other.commitOffset(5)
		require.ErrorIs(t, c.Start(member()).Wait(), persistence.OffsetAhead)
		c.Produce(events("ann=x")...)
		f = c.Start(member(persistence.OnMismatch(persistence.OffsetAhead, persistence.Accept)))
		c.Eventually("the last event is folded", func() bool { return c.Committed(0) == 6 })
		require.NoError(t, f.Stop())
		require.Equal(t, map[string]string{"ann": "5", "bob": "1"}, c.State())
	})
}

// Without the group's offset, it is unknown which events the rows contain, and all would be folded again. The first
// start must therefore be able to refuse the table.
func TestATableWithoutAnOffsetCanBeRefused(t *testing.T) {
	forEachMigration(t, func(t *testing.T, other *legacyProgram, member newCounter) {
		c := other.Cluster
		c.Produce(events("ann=x", "ann=x")...)
		other.writeRows("ann=2")
		require.ErrorIs(t, c.Start(member(persistence.OnMismatch(persistence.OffsetMissing, persistence.Fail))).Wait(), persistence.OffsetMissing)
		require.Equal(t, map[string]string{"ann": "2"}, c.State())
	})
}
