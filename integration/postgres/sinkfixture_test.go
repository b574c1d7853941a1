package postgres_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/postgres"
)

// Texts that identify the sink's statements.
const (
	sinkRead   = "SELECT token"
	sinkSwap   = "SET token"
	sinkBegin  = "BEGIN"
	sinkApply  = "INSERT INTO applied"
	sinkCommit = "COMMIT"
)

// createApplied creates the table that applyEvents writes. It has no unique key, so a repeated event shows.
const createApplied = `CREATE TABLE IF NOT EXISTS applied (seq bigint GENERATED ALWAYS AS IDENTITY, topic text, partition integer, value text)`

// applyEvents adds a row for each event. An event "-x" instead deletes the rows with the value x.
func applyEvents(ctx context.Context, tx *postgres.Tx, events []*kgo.Record) error {
	for _, e := range events {
		sql := `INSERT INTO applied (topic, partition, value) VALUES ($1, $2, $3)`
		value, isDeletion := strings.CutPrefix(string(e.Value), "-")
		if isDeletion {
			sql = `DELETE FROM applied WHERE topic = $1 AND partition = $2 AND value = $3`
		}
		if _, err := tx.Exec(ctx, sql, e.Topic, e.Partition, value); err != nil {
			return fmt.Errorf("applying %q: %w", e.Value, err)
		}
	}
	return nil
}

// startSink runs s with the member's pool. Name and Apply have defaults.
func (m *member) startSink(s postgres.Sink, opts ...persistence.Option) *member {
	m.f.Helper()
	if s.Pool = m.pool; s.Name == "" {
		s.Name = "the 'test' sink"
	}
	if s.Apply == nil {
		s.Apply = applyEvents
	}
	return m.start(s.Run, append([]persistence.Option{persistence.SnapshotTopic(""), persistence.Stateless()}, opts...)...)
}

// startSink runs a member with the default sink.
func (f *fixture) startSink(opts ...persistence.Option) *member {
	f.Helper()
	f.exec(createApplied)
	return f.newMember().startSink(postgres.Sink{}, opts...)
}

// applied returns the values in the table, by topic and partition, in the order of their insertion.
func (f *fixture) applied() []string {
	f.Helper()
	return queryAll[string](f, `SELECT value FROM applied ORDER BY topic, partition, seq`)
}

// awaitApplied waits until m has stored and committed the end of each input, and then compares the table with want.
func (m *member) awaitApplied(want ...string) {
	f := m.f
	f.Helper()
	for _, topic := range append([]string{f.Input}, f.Secondary...) {
		input := f.Copy()
		input.Input = topic
		for p := range int32(f.PartitionsOf(topic)) {
			end := f.End(topic, p)
			f.eventually(fmt.Sprintf("partition %d of %s is applied up to offset %d", p, topic, end), func() bool {
				m.running()
				return slices.Contains(queryAll[int64](f, `SELECT next_offset FROM persistence.positions WHERE topic = $1 AND partition = $2`, topic, p), end) &&
					input.Committed(p).Offset == end
			})
		}
	}
	require.Equal(f, append([]string{}, want...), f.applied())
}

// backUpSink copies the sink's tables, and returns a function that restores them in one transaction.
func (f *fixture) backUpSink() (restore func()) {
	f.Helper()
	var positions, applied string
	require.NoError(f, f.db.QueryRow(f.Ctx, `SELECT (SELECT coalesce(json_agg(p), '[]')::text FROM persistence.positions p),
		(SELECT coalesce(json_agg(a), '[]')::text FROM applied a)`).Scan(&positions, &applied))
	return func() {
		f.Helper()
		f.exec(`LOCK persistence.positions; DELETE FROM persistence.positions; DELETE FROM applied;
			INSERT INTO persistence.positions SELECT * FROM json_populate_recordset(NULL::persistence.positions, $json$` + positions + `$json$);
			INSERT INTO applied OVERRIDING SYSTEM VALUE SELECT * FROM json_populate_recordset(NULL::applied, $json$` + applied + `$json$)`)
	}
}

var sinkSuggestion = regexp.MustCompile(`(INSERT INTO|UPDATE) "[^\n]*`)

// followSinkAdvice runs the statement that an ErrMismatch suggests.
func (f *fixture) followSinkAdvice(err error) {
	f.Helper()
	require.ErrorIs(f, err, postgres.ErrMismatch)
	tag, execErr := f.db.Exec(f.Ctx, sinkSuggestion.FindString(err.Error()))
	require.NoError(f, execErr, err)
	require.Positive(f, tag.RowsAffected(), err)
}

// addSinkInput creates a second input for later members, and returns an Env whose Input it is.
func (f *fixture) addSinkInput() *kit.Env {
	f.Helper()
	second := f.Copy()
	second.Input += "2"
	f.CreateTopic(second.Input, f.Partitions, nil)
	f.Secondary = []string{second.Input}
	return second
}

const sinkPassword = "correct-horse-battery"

// newSinkRole creates a role with the least rights that a sink needs, and returns its name and the option that logs in as it.
func (f *fixture) newSinkRole() (string, func(*pgxpool.Config)) {
	f.Helper()
	role := "sink_" + strings.ToLower(rand.Text())
	f.exec(createApplied + strings.ReplaceAll(`; CREATE ROLE {} LOGIN PASSWORD '`+sinkPassword+`';
		GRANT USAGE ON SCHEMA persistence TO {}; GRANT SELECT ON persistence.schema_version TO {};
		GRANT SELECT, INSERT, UPDATE ON persistence.positions TO {}; GRANT INSERT ON persistence.outbox TO {};
		GRANT SELECT, INSERT, DELETE ON applied TO {}`, "{}", role))
	f.Cleanup(func() { f.exec(`DROP OWNED BY ` + role + `; DROP ROLE ` + role) })
	return role, func(c *pgxpool.Config) { c.ConnConfig.User, c.ConnConfig.Password = role, sinkPassword }
}

// sinkDeadLetters returns the values of the records in the outbox.
func (f *fixture) sinkDeadLetters() []string {
	f.Helper()
	return queryAll[string](f, `SELECT convert_from(value, 'UTF8') FROM persistence.outbox ORDER BY seq`)
}
