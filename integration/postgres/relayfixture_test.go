package postgres_test

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/postgres"
)

// Texts that identify the relay's statements.
const (
	relayRead    = "SELECT r.publisher"
	relayDelete  = "in_range AS (DELETE" // directly after a batch's commit
	relayCatchUp = "deleted AS (DELETE"  // after a failure or restore
)

// relayOutput is the topic to which the relay's tests publish. It has one partition.
const relayOutput = "published"

// relayTest runs test in virtual time, with the topic relayOutput.
func relayTest(t *testing.T, test func(t *testing.T, f *fixture)) {
	t.Helper()
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		f.CreateTopic(relayOutput, 1, nil)
		test(t, f)
	})
}

// runRelay runs r with the member's pool. It polls less often than by default, because each poll takes real time.
func (m *member) runRelay(r postgres.Relay, opts ...persistence.Option) *member {
	m.f.Helper()
	if r.Pool = m.pool; r.PollInterval == 0 {
		r.PollInterval = 200 * time.Millisecond
	}
	return m.start(r.Run, opts...)
}

// runRelay runs a member with the default relay.
func (f *fixture) runRelay(opts ...persistence.Option) *member {
	f.Helper()
	return f.newMember().runRelay(postgres.Relay{}, opts...)
}

// withOtherGroup returns a fixture on the same cluster and database, with its own group, input and snapshot topic.
func (f *fixture) withOtherGroup(partitions int32) *fixture {
	other := *f
	other.Env = kit.NewEnv(f.TB, f.Backend, partitions)
	other.Ctx = f.Ctx
	return &other
}

// relayRecords returns a record for relayOutput with each value.
func relayRecords(values ...string) (records []*kgo.Record) {
	for _, v := range values {
		records = append(records, &kgo.Record{Topic: relayOutput, Value: []byte(v)})
	}
	return records
}

// commitToOutbox enqueues records in one transaction.
func (f *fixture) commitToOutbox(schema postgres.Schema, records ...*kgo.Record) {
	f.Helper()
	require.NoError(f, pgx.BeginFunc(f.Ctx, f.db, func(tx pgx.Tx) error { return schema.Enqueue(f.Ctx, tx, records...) }))
}

// enqueueValues commits a record for relayOutput with each value.
func (f *fixture) enqueueValues(values ...string) {
	f.Helper()
	f.commitToOutbox("", relayRecords(values...)...)
}

// beginEnqueue enqueues the values in a transaction that it leaves open.
func (f *fixture) beginEnqueue(values ...string) pgx.Tx {
	f.Helper()
	tx, err := f.db.Begin(f.Ctx)
	require.NoError(f, err)
	f.Cleanup(func() { _ = tx.Rollback(context.Background()) })
	require.NoError(f, postgres.Enqueue(f.Ctx, tx, relayRecords(values...)...))
	return tx
}

// relayedValues returns the committed values of a topic's first partition.
func (f *fixture) relayedValues(topic string) []string {
	f.Helper()
	values := []string{}
	for _, r := range f.Read(topic, 0) {
		values = append(values, string(r.Value))
	}
	return values
}

func (f *fixture) outboxWaiting() int {
	f.Helper()
	return queryOne[int](f, `SELECT count(*) FROM persistence.outbox WHERE error IS NULL`)
}

// awaitEmptyOutbox waits until no row is waiting, and m is ready.
func (m *member) awaitEmptyOutbox() {
	m.f.Helper()
	m.f.eventually("the outbox is empty", func() bool { m.running(); return m.f.outboxWaiting() == 0 })
	m.awaitReady()
}

// awaitRelayed waits until no row is waiting, and then compares relayOutput with want.
func (m *member) awaitRelayed(want ...string) {
	m.f.Helper()
	m.awaitEmptyOutbox()
	require.Equal(m.f, append([]string{}, want...), m.f.relayedValues(relayOutput))
}

// awaitRelayHold waits until m holds, and returns the reason.
func (m *member) awaitRelayHold() (reason error) {
	m.f.Helper()
	m.f.eventually("the relay holds", func() bool {
		m.running()
		h := m.external()
		reason = h.Err
		return h.Held
	})
	return reason
}

// backUpLibraryTables copies the library's tables, and returns a function that restores them in one transaction. Both need a
// bubble in which no transaction is open.
func (f *fixture) backUpLibraryTables() (restore func()) {
	f.Helper()
	synctest.Wait()
	var script strings.Builder
	for _, table := range []string{"persistence.positions", "persistence.relay", "persistence.outbox"} {
		rows := queryOne[string](f, `SELECT quote_literal(coalesce(json_agg(t), '[]')) FROM `+table+` t`)
		fmt.Fprintf(&script, `DELETE FROM %[1]s; INSERT INTO %[1]s OVERRIDING SYSTEM VALUE SELECT * FROM json_populate_recordset(NULL::%[1]s, %s);`, table, rows)
	}
	script.WriteString(`SELECT setval('persistence.outbox_seq_seq', coalesce(max(seq), 1)) FROM persistence.outbox`)
	return func() {
		f.Helper()
		synctest.Wait()
		f.exec(script.String())
	}
}

var relaySuggestion = regexp.MustCompile(`(?s)(INSERT INTO|UPDATE) ".*`)

// followRelayAdvice runs the statement at the end of an error.
func (f *fixture) followRelayAdvice(err error) {
	f.Helper()
	require.Error(f, err)
	tag, execErr := f.db.Exec(f.Ctx, relaySuggestion.FindString(err.Error()))
	require.NoError(f, execErr, err)
	require.EqualValues(f, 1, tag.RowsAffected(), err)
}

// awaitRelayMismatch waits until Run has failed with ErrMismatch and the given text.
func (m *member) awaitRelayMismatch(text string) error {
	m.f.Helper()
	err := m.wait()
	require.ErrorIs(m.f, err, postgres.ErrMismatch)
	require.ErrorContains(m.f, err, text)
	return err
}

// runEmittingSink runs a sink that emits each event's value twice to relayOutput, with the suffixes ".0" and ".1".
func (m *member) runEmittingSink() *member {
	m.f.Helper()
	s := postgres.Sink{Name: "emitting", Pool: m.pool, MaxBatch: 3, Apply: func(_ context.Context, tx *postgres.Tx, events []*kgo.Record) error {
		for _, e := range events {
			for _, output := range relayRecords(string(e.Value)+".0", string(e.Value)+".1") {
				tx.Emit(e, output)
			}
		}
		return nil
	}}
	return m.start(s.Run, persistence.SnapshotTopic(""), persistence.Stateless())
}

// awaitSinkAtEnd waits until the database has the end of the input's first partition as a sink's position.
func (f *fixture) awaitSinkAtEnd() {
	f.Helper()
	end := f.End(f.Input, 0)
	f.eventually("the sink has caught up", func() bool {
		return queryOne[int64](f, `SELECT coalesce(max(next_offset), 0) FROM persistence.positions`) == end
	})
}

// kill is like crash, but leaves it to the session timeout to remove the member from its group.
func (m *member) kill() {
	m.kafka.Cut()
	m.link.disconnect()
	m.cancel()
}
