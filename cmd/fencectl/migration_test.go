package main

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

// These tests follow docs/migrate/overview.md step by step, so change them together.

// migration replaces an old service, which uses another library, with an operatedService. Both count the events of the key "a".
type migration struct {
	*operatedService
	oldGroup, oldState string
}

// withEachMigration runs a test for a flow and for a loop, after the old service has counted two events and stopped.
// A third event is waiting.
func withEachMigration(t *testing.T, test func(*migration)) {
	process := func(m *persistence.Module, r *kgo.Record) error {
		state, _, err := m.Recover(r.Context, r.Key)
		if err != nil || state.Contains(r) {
			return err
		}
		count, _ := strconv.Atoi(string(state.Value))
		state = state.Update(r, fmt.Append(nil, count+1))
		return m.Apply(r.Context, persistence.Batch{Snapshots: []persistence.Snapshot{state}, Outputs: []*kgo.Record{countRecord(r.Key, count+1)}})
	}

	withFlowAndLoop(t, process, func(s *operatedService) {
		m := &migration{operatedService: s, oldGroup: "old", oldState: s.state}
		m.CreateTopic(m.oldState, 1, map[string]string{"cleanup.policy": "compact"})
		m.visit(0, 0, "a")
		m.processWithOldService()
		m.visit(0, 0, "a")
		test(m)
	})
}

// processWithOldService writes an event, and then runs the old service, which trusts its offset and ignores headers.
func (m *migration) processWithOldService() {
	m.visit(0, 0, "a")

	var count int
	for _, row := range m.Read(m.oldState, 0) {
		var err error
		count, err = strconv.Atoi(string(row.Value))
		require.NoError(m, err, "the old service cannot read the row %q", row.Key)
	}

	events := m.Read("visits", 0)
	for _, event := range events[m.exportOffset(m.oldGroup):] {
		count++
		m.produce(&kgo.Record{Topic: m.oldState, Key: event.Key, Value: fmt.Append(nil, count)}, countRecord(event.Key, count))
	}
	m.importOffset(m.oldGroup, int64(len(events)))
}

// exportOffset returns 0 if the group does not exist.
func (m *migration) exportOffset(group string) int64 {
	offsets, err := m.admin.FetchOffsets(m.Ctx, group)
	if err != nil {
		require.ErrorIs(m, err, kerr.GroupIDNotFound)
	}
	return offsets["visits"][0].At
}

func (m *migration) importOffset(group string, offset int64) {
	var offsets kadm.Offsets
	offsets.AddOffset("visits", 0, offset, -1)
	require.NoError(m, m.admin.CommitAllOffsets(m.Ctx, group, offsets))
}

// mirrorState copies the committed rows of the state topic to a new topic, and returns its name.
func (m *migration) mirrorState() string {
	m.CreateTopic("mirror", 1, map[string]string{"cleanup.policy": "compact"})
	for _, row := range m.Read(m.state, 0) {
		m.produce(&kgo.Record{Topic: "mirror", Key: row.Key, Value: row.Value, Headers: row.Headers})
	}
	return "mirror"
}

func (m *migration) verifyOldGroup(want int) string {
	m.Helper()
	return m.call(want, "verify --input visits --group "+m.oldGroup+" --snapshots "+m.oldState)
}

var requireOffsets = persistence.OnMismatch(persistence.OffsetMissing, persistence.Fail)

// migrate follows the procedure, and returns the exported offset.
func (m *migration) migrate() (exported int64) {
	m.verifyOldGroup(exitOK)
	exported = m.exportOffset(m.oldGroup)
	m.importOffset(m.group, exported)
	m.serve(requireOffsets)
	m.expect("out", "a 1", "a 2", "a 3")
	return exported
}

// migrateAgain follows the procedure after a rollback. It then processes an event after a restart without options.
func (m *migration) migrateAgain() {
	m.state = m.oldState
	m.importOffset(m.group, m.exportOffset(m.oldGroup))
	m.serve(requireOffsets, persistence.OnMismatch(persistence.OffsetAhead, persistence.Accept))
	m.process(0)
	m.call(exitOK, "verify --input visits --group "+m.group+" --snapshots "+m.state)
}

func TestAMigrationIsRolledBackWithTheNewState(t *testing.T) {
	for name, rollBack := range map[string]func(*migration){
		"in the same group": func(m *migration) {
			m.group = m.oldGroup
			m.migrate()
		},
		"in another group": func(m *migration) {
			m.migrate()
			m.importOffset(m.oldGroup, m.exportOffset(m.group))
		},
		"in a copy of the topic": func(m *migration) {
			m.migrate()
			m.oldState = m.mirrorState()
			m.importOffset(m.oldGroup, m.exportOffset(m.group))
		},
	} {
		t.Run(name, func(t *testing.T) {
			withEachMigration(t, func(m *migration) {
				rollBack(m)
				m.processWithOldService()
				require.Contains(m, m.verifyOldGroup(exitProblem), "OffsetAhead")

				m.migrateAgain()
				m.expect("out", "a 1", "a 2", "a 3", "a 4", "a 5")
			})
		})
	}
}

func TestAMigrationIsRolledBackWithAMirror(t *testing.T) {
	withEachMigration(t, func(m *migration) {
		m.group = m.oldGroup
		mirror := m.mirrorState()
		exported := m.migrate()

		m.oldState = mirror
		m.importOffset(m.oldGroup, exported)
		m.processWithOldService()
		m.verifyOldGroup(exitOK)

		m.migrateAgain()
		m.expect("out", "a 1", "a 2", "a 3", "a 3", "a 4", "a 5")
	})
}

// A copy of the offsets would hide both losses.
func TestAMigrationStopsAtLostOffsetsOrEvents(t *testing.T) {
	withEachMigration(t, func(m *migration) {
		m.deleteAllRecords("visits")
		require.Contains(m, m.verifyOldGroup(exitProblem), "OffsetBelowInput")

		m.group = m.oldGroup
		m.deleteOffset()
		require.Contains(m, m.verifyOldGroup(exitProblem), "OffsetMissing")
		require.ErrorIs(m, m.tryServing(requireOffsets), persistence.OffsetMissing)
	})
}

func TestAMigrationAcceptsAPartitionThatNeverHadState(t *testing.T) {
	withEachCounter(t, func(s *operatedService) {
		m := &migration{operatedService: s, oldGroup: "old", oldState: s.state}
		m.CreateTopic(m.oldState, 1, map[string]string{"cleanup.policy": "compact"})
		m.visit(0, 0, "ignored")
		m.importOffset(m.oldGroup, 1)
		require.Contains(m, m.verifyOldGroup(exitProblem), "SnapshotsEmptied")

		m.importOffset(m.group, m.exportOffset(m.oldGroup))
		for range 2 { // a restart does not clear the refusal
			require.ErrorIs(m, m.tryServing(requireOffsets), persistence.SnapshotsEmptied)
		}

		m.serve(requireOffsets, persistence.OnMismatch(persistence.SnapshotsEmptied, persistence.Accept))
		m.process(0)
		m.expect("out", "a 1")
	})
}

// This test follows docs/migrate/from-group-transact-session.md.
func TestAStatelessLoopIsReplacedInItsGroup(t *testing.T) {
	transform, err := flow.NewTransform(flow.Transform{Each: func(_ context.Context, r *kgo.Record) ([]*kgo.Record, error) {
		return []*kgo.Record{{Topic: "out", Value: r.Value}}, nil
	}})
	require.NoError(t, err)

	withService(t, transform.Run, func(s *operatedService) {
		s.state = ""
		s.visit(0, 0, "old")
		old, err := kgo.NewGroupTransactSession(slices.Concat(s.dialer, []kgo.Opt{kgo.SeedBrokers(s.Brokers...),
			kgo.ConsumerGroup(s.group), kgo.ConsumeTopics("visits"), kgo.TransactionalID("old")})...)
		require.NoError(s, err)
		event := old.PollFetches(s.Ctx).Records()[0]
		require.NoError(s, old.Begin())
		require.NoError(s, old.ProduceSync(s.Ctx, &kgo.Record{Topic: "out", Value: event.Value}).FirstErr())
		_, err = old.End(s.Ctx, kgo.TryCommit)
		require.NoError(s, err)
		old.Close()

		s.visit(0, 0, "new")
		s.serve()
		s.expect("out", "old", "new")
	})
}
