package postgres_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/integration/pgtest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/postgres"
)

// inEachQueryMode runs test in virtual time for each of pgx's query modes, with a member that has not started.
func inEachQueryMode(t *testing.T, test func(t *testing.T, f *fixture, m *member)) {
	t.Parallel()
	for _, mode := range []pgx.QueryExecMode{pgx.QueryExecModeCacheStatement, pgx.QueryExecModeCacheDescribe,
		pgx.QueryExecModeDescribeExec, pgx.QueryExecModeExec, pgx.QueryExecModeSimpleProtocol} {
		t.Run(mode.String(), func(t *testing.T) {
			inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
				f.exec(createApplied)
				test(t, f, f.newMember(func(c *pgxpool.Config) { c.ConnConfig.DefaultQueryExecMode = mode }))
			})
		})
	}
}

// requireDeadLetters gives a sink one event for each step, and then a valid one, which must be the only one that is applied.
func (m *member) requireDeadLetters(steps map[string]sinkStep) {
	m.f.Helper()
	names := slices.Sorted(maps.Keys(steps))
	m.f.Produce(0, names...)
	m.f.Produce(0, "valid")

	m.startSink(postgres.Sink{DeadLetters: "dead", MaxBatch: 2, Apply: applyWith(steps)})
	m.awaitApplied("valid")
	require.Equal(m.f, names, m.f.sinkDeadLetters())
}

// sinkCopyFrom copies one row into the table applied.
func sinkCopyFrom(row func(int) ([]any, error)) sinkStep {
	return func(ctx context.Context, tx *postgres.Tx) error {
		_, err := tx.CopyFrom(ctx, pgx.Identifier{"applied"}, []string{"value"}, pgx.CopyFromSlice(1, row))
		return err
	}
}

func TestSinkBlamesEventsForValuesThatTheServerRefuses(t *testing.T) {
	var incompressible strings.Builder
	for incompressible.Len() < 20_000 {
		incompressible.WriteString(rand.Text())
	}
	inEachQueryMode(t, func(t *testing.T, f *fixture, m *member) {
		f.exec(`CREATE EXTENSION hstore; CREATE EXTENSION ltree; CREATE EXTENSION pgcrypto; CREATE TABLE names (name text UNIQUE)`)
		m.requireDeadLetters(map[string]sinkStep{
			"NUL":                   sinkExec(`SELECT $1::text`, "a\x00b"),
			"NUL in a batch":        sinkBatch(`SELECT $1::text`, "a", "a\x00b"),
			"NUL in a literal":      sinkBatch("SELECT $1::text, 'a\x00b'", "a"),
			"invalid UTF-8":         sinkBatch(`SELECT $1::text`, "\xff"),
			"too long for an index": sinkExec(`INSERT INTO names VALUES ($1)`, incompressible.String()),
			"too deep":              sinkExec(`SELECT $1::text::jsonb`, strings.Repeat("[", 100_000)),
			"NaN as an integer":     sinkExec(`SELECT $1::text::numeric::integer`, "NaN"),
			"nested array":          sinkExec(`SELECT array_remove($1::text::integer[], 1)`, "{{1},{2}}"),
			"tsquery":               sinkExec(`SELECT to_tsquery($1)`, "a & &"),
			"tsvector":              sinkExec(`SELECT $1::text::tsvector`, "'"),
			"jsonpath":              sinkExec(`SELECT $1::text::jsonpath`, "$.a ? ("),
			"hstore":                sinkExec(`SELECT $1::text::hstore`, "a b"),
			"ltree":                 sinkExec(`SELECT $1::text::ltree`, "a..b"),
			"corrupt ciphertext":    sinkExec(`SELECT pgp_sym_decrypt($1::text::bytea, 'key')`, "plain"),
			"long label":            sinkExec(`SELECT $1::text::ltree`, strings.Repeat("a", 3000)),
			"no branch of a CASE":   sinkExec(`DO $$BEGIN CASE 1 WHEN 2 THEN NULL; END CASE; END$$`),
			"own numeric code":      sinkExec(`DO $$BEGIN RAISE USING errcode = '45000'; END$$`),
		})
	})
}

type panickingJSON struct{}

func (panickingJSON) MarshalJSON() ([]byte, error) { panic("surprise") }

func TestSinkBlamesEventsForFailuresInsideTheDriver(t *testing.T) {
	inEachQueryMode(t, func(t *testing.T, f *fixture, m *member) {
		m.requireDeadLetters(map[string]sinkStep{
			"argument out of range":     sinkBatch(`SELECT $1::integer`, 1, 1<<40),
			"panic in an encoder":       sinkBatch(`SELECT $1::json`, "1", panickingJSON{}),
			"panic in a source of rows": sinkCopyFrom(func(int) ([]any, error) { panic("surprise") }),
			"panic in a callback": func(ctx context.Context, tx *postgres.Tx) error {
				var b pgx.Batch
				b.Queue(`SELECT 1`).Query(func(pgx.Rows) error { panic("surprise") })
				return tx.SendBatch(ctx, &b).Close()
			},
		})
	})
}

func TestSinkBlamesAnEventForTooManyParameters(t *testing.T) {
	var placeholders []string
	var args []any
	for i := range math.MaxUint16 + 1 {
		placeholders = append(placeholders, fmt.Sprint("$", i+1))
		args = append(args, "")
	}
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		f.exec(createApplied)
		f.newMember().requireDeadLetters(map[string]sinkStep{"long list": func(ctx context.Context, tx *postgres.Tx) error {
			var b pgx.Batch
			b.Queue(`SELECT ARRAY[`+strings.Join(placeholders, ",")+`]`, args...)
			return tx.SendBatch(ctx, &b).Close()
		}})
	})
}

func TestSinkBlamesAnEventForTheTimestampOfItsOutput(t *testing.T) {
	first := time.Date(-4713, time.November, 24, 0, 0, 0, 0, time.UTC)
	last := time.Date(294276, time.December, 31, 23, 59, 59, 0, time.UTC)
	times := map[string]time.Time{
		"first": first, "early": first.Add(-time.Second),
		"last": last, "late": last.Add(time.Second), "overflow": time.UnixMilli(math.MaxInt64),
	}
	inEachQueryMode(t, func(t *testing.T, f *fixture, m *member) {
		f.Produce(0, "early", "first", "last", "late", "overflow")
		m.startSink(postgres.Sink{DeadLetters: "dead", Apply: func(ctx context.Context, tx *postgres.Tx, events []*kgo.Record) error {
			for _, e := range events {
				tx.Emit(e, &kgo.Record{Topic: "out", Timestamp: times[string(e.Value)]})
			}
			return applyEvents(ctx, tx, events)
		}})
		m.awaitApplied("first", "last")
		require.Equal(t, []string{"dead", "out", "out", "dead", "dead"}, queryAll[string](f, `SELECT topic FROM persistence.outbox ORDER BY seq`))
	})
}

func TestSinkRetriesOutagesThatLeaveItsConnectionOpen(t *testing.T) {
	inEachQueryMode(t, func(t *testing.T, f *fixture, m *member) {
		unreachable := f.newMember()
		unreachable.link.disconnect()
		outages := []sinkStep{
			func(ctx context.Context, tx *postgres.Tx) error { // slow statements have used up a deadline of Apply's own
				ctx, cancel := context.WithTimeout(ctx, 0)
				defer cancel()
				return sinkExec(`SELECT $1::text`, "a")(ctx, tx)
			},
			func(ctx context.Context, _ *postgres.Tx) error { return unreachable.pool.Ping(ctx) },
			sinkCopyFrom(func(int) ([]any, error) { return nil, persistence.ErrTransient }),
		}

		const attemptsPerOutage = 3 // a bad event gets two
		var attempts atomic.Int64
		step := func(ctx context.Context, tx *postgres.Tx) error {
			i := int(attempts.Add(1)-1) / attemptsPerOutage
			if i < len(outages) {
				return outages[i](ctx, tx)
			}
			return nil
		}
		f.Produce(0, "a")
		m.startSink(postgres.Sink{DeadLetters: "dead", Apply: applyWith(map[string]sinkStep{"a": step})})
		m.awaitApplied("a")
	})
}

// Close to the wraparound of multixact IDs, a server refuses to share the lock on a row, but it would store a dead letter.
func TestSinkWaitsAtTheWraparoundGuard(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	url, err := pgtest.Controlled(t).NewDatabase(t.Context())
	require.NoError(t, err)
	f := newFixture(t, url, 1)
	f.exec(createApplied + `; CREATE TABLE shared AS SELECT 1 AS id`)

	// The catalog makes the table look nearly 2^31 IDs old. VACUUM derives the limit from that, and the lock keeps it from curing it.
	const ancient = `'2147483698'` // leaves fewer than 100 IDs, which is the margin of PostgreSQL 13
	holder, err := f.db.Begin(f.Ctx)
	require.NoError(t, err)
	defer func() { _ = holder.Rollback(f.Ctx) }()
	_, err = holder.Exec(f.Ctx, `LOCK shared IN SHARE UPDATE EXCLUSIVE MODE; SELECT FROM shared FOR SHARE`)
	require.NoError(t, err)
	f.exec(`UPDATE pg_class SET relminmxid = ` + ancient + ` WHERE oid = 'shared'::regclass;
		UPDATE pg_database SET datminmxid = ` + ancient + ` WHERE datname = current_database()`)
	f.exec(`VACUUM (FREEZE, SKIP_LOCKED)`)

	f.Produce(0, "a", "a")
	apply := applyWith(map[string]sinkStep{"a": sinkExec(`SELECT FROM shared FOR SHARE`)})
	m := f.newMember().startSink(postgres.Sink{DeadLetters: "dead", Apply: apply})
	f.eventually("the sink has failed", func() bool { return m.external().Err != nil || m.external().Rejected > 0 })
	require.Empty(t, f.sinkDeadLetters())
	m.awaitSinkError("SQLSTATE 54000")

	require.NoError(t, holder.Rollback(f.Ctx))
	m.awaitApplied("a", "a")
}
