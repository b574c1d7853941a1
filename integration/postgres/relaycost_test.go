package postgres_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/postgres"
)

// relayTracer keeps the statements of the last batch that contained each of relayRead, relayDelete and relayCatchUp.
type relayTracer struct {
	*link
	batches sync.Map
}

func (r *relayTracer) TraceBatchStart(ctx context.Context, _ *pgx.Conn, data pgx.TraceBatchStartData) context.Context {
	var statements []string
	for _, q := range data.Batch.QueuedQueries {
		statements = append(statements, q.SQL)
	}
	for _, text := range []string{relayRead, relayDelete, relayCatchUp} {
		if strings.Contains(statements[len(statements)-1], text) {
			r.batches.Store(text, statements)
		}
	}
	return ctx
}

// An outbox is usually empty when the server gathers statistics and caches plans. They must still be good for a backlog.
func TestRelayCostDoesNotGrowWithBacklog(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		const batch, small, large = 500, 2000, 50_000
		m := f.newMember()
		tracer := &relayTracer{link: m.link}
		m.pool = newPool(t, f.url, m.link.configure, func(c *pgxpool.Config) { c.ConnConfig.Tracer = tracer })
		f.enqueueValues("a")
		restore := f.backUpLibraryTables()
		m.runRelay(postgres.Relay{}).awaitRelayed("a")
		restore()
		m.awaitRelayed("a")
		require.NoError(t, m.stop())
		f.exec(`ALTER TABLE persistence.outbox SET UNLOGGED, SET (autovacuum_enabled = false)`)
		f.exec(`VACUUM ANALYZE persistence.outbox, persistence.relay`)

		conn, err := f.db.Acquire(f.Ctx)
		require.NoError(t, err)
		defer conn.Release()
		run := func(sql string) {
			t.Helper()
			_, err := conn.Exec(f.Ctx, sql)
			require.NoError(t, err, sql)
		}
		prepared := map[string]bool{}
		// pages returns the number of pages that each statement touches, with a cached and with a new plan.
		pages := func() map[string]int {
			ids := queryOne[string](f, `SELECT quote_literal(coalesce(array_agg(id), '{}')) FROM (SELECT id FROM persistence.outbox ORDER BY seq LIMIT $1) oldest`, batch)
			deletion := "2, " + ids + ", " + queryOne[string](f, `SELECT quote_literal(publisher) FROM persistence.relay`)
			place := queryOne[string](f, `SELECT quote_literal(ctid) FROM persistence.relay`)
			result := map[string]int{}
			for text, args := range map[string]string{relayRead: fmt.Sprint(batch, ", 1000000, 0, NULL, NULL, ", place), relayDelete: fmt.Sprintf("%s, 2, %d, %s", deletion, batch+1, place), relayCatchUp: deletion} {
				for _, mode := range []string{"force_generic_plan", "force_custom_plan"} {
					value, _ := tracer.batches.Load(text)
					statements, name := value.([]string), pgx.Identifier{text}.Sanitize()
					if !prepared[name] {
						run(`PREPARE ` + name + ` AS ` + statements[len(statements)-1])
						prepared[name] = true
					}
					run(`BEGIN; SET LOCAL plan_cache_mode = ` + mode + `;` + strings.Join(statements[:len(statements)-1], ";"))
					var plans []struct{ Plan map[string]any }
					require.NoError(t, conn.QueryRow(f.Ctx, `EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) EXECUTE `+name+`(`+args+`)`, pgx.QueryExecModeExec).Scan(&plans))
					// A deletion may run after the top node, so its pages are added.
					nodes := []any{plans[0].Plan}
					for _, child := range plans[0].Plan["Plans"].([]any) {
						if child.(map[string]any)["Operation"] == "Delete" {
							nodes = append(nodes, child)
						}
					}
					for _, node := range nodes {
						n := node.(map[string]any)
						result[text+" with "+mode] += int(n["Shared Hit Blocks"].(float64) + n["Shared Read Blocks"].(float64))
					}
					run(`ROLLBACK`)
				}
			}
			return result
		}
		const fill = `INSERT INTO persistence.outbox (topic, value) SELECT 'published', int4send(i) FROM generate_series(1, $1) i`
		pages()
		f.exec(fill, small)
		before := pages()
		f.exec(fill, large-small)
		stale := pages()
		f.exec(`ANALYZE persistence.outbox`)
		for _, after := range []map[string]int{stale, pages()} {
			for name, n := range after {
				t.Logf("%s: %d pages with %d rows, %d with %d", name, before[name], small, n, large)
				require.LessOrEqual(t, n, before[name]*3/2, "%s: the indexes are at most one level deeper", name)
				require.LessOrEqual(t, n, 12*batch, name)
			}
		}
	})
}
