package postgres_test

import (
	"context"
	"encoding/binary"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/postgres"
)

func (f *fixture) fillOutbox(rows int) {
	f.Helper()
	f.exec(`INSERT INTO persistence.outbox (topic) SELECT $1 FROM generate_series(1, $2)`, relayOutput, rows)
}

func TestRelayWorkIsLinearWhileATransactionIsOpen(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		const rows, batches = 20_000, 80
		long := f.beginEnqueue("long")
		f.fillOutbox(rows)
		m := f.newMember().runRelay(postgres.Relay{MaxBatch: rows / batches})
		awaitBatch := func(n int) {
			f.eventually("the rows are deleted", func() bool { m.running(); return queryOne[int](f, `SELECT batch FROM persistence.relay`) == n })
		}
		awaitBatch(batches)
		require.NoError(t, long.Commit(f.Ctx))
		awaitBatch(batches + 1)
		require.NoError(t, m.stop())
		m.pool.Close() // a session reports its statistics when it ends
		f.eventually("the statistics have arrived", func() bool {
			return queryOne[int](f, `SELECT n_tup_del FROM pg_stat_user_tables, pg_sleep(0.1) WHERE relname = 'outbox'`) > rows
		})
		require.Less(t, queryOne[int](f, `SELECT idx_tup_read FROM pg_stat_user_indexes WHERE indexrelname = 'outbox_waiting'`), 12*rows)
		require.Less(t, queryOne[int](f, `SELECT idx_scan + seq_scan FROM pg_stat_user_tables WHERE relname = 'relay'`), batches, "each scan visits all versions of the row")
	})
}

func TestRelayKeepsOrderOfRowsFarBehindItsCursor(t *testing.T) {
	const insert = `INSERT INTO persistence.outbox (topic, value) VALUES ('published', 'late')`
	for name, statements := range map[string][2]string{
		"plain":          {insert, `SELECT`},
		"subtransaction": {`SAVEPOINT s;` + insert, `SELECT`},
		"no transaction ID yet": {`LOCK persistence.outbox IN ROW EXCLUSIVE MODE; SELECT nextval('persistence.outbox_seq_seq')`,
			`INSERT INTO persistence.outbox (seq, topic, value) OVERRIDING SYSTEM VALUE VALUES (lastval(), 'published', 'late')`},
	} {
		t.Run(name, func(t *testing.T) {
			relayTest(t, func(t *testing.T, f *fixture) {
				f.enqueueValues("retried")
				f.exec(`UPDATE persistence.outbox SET error = 'refused'`)
				long := f.beginEnqueue()
				_, err := long.Exec(f.Ctx, statements[0])
				require.NoError(t, err)
				f.fillOutbox(2000)
				m := f.runRelay()
				m.awaitEmptyOutbox()
				_, err = long.Exec(f.Ctx, statements[1])
				require.NoError(t, err)
				require.NoError(t, long.Commit(f.Ctx))
				f.enqueueValues("next")
				m.awaitEmptyOutbox()
				f.exec(`UPDATE persistence.outbox SET error = NULL`)
				m.awaitEmptyOutbox()
				require.Equal(t, []string{"late", "next", "retried"}, f.relayedValues(relayOutput)[2000:])
			})
		})
	}
}

func TestRelayKeepsOrderWithAChangedSequence(t *testing.T) {
	for name, statements := range map[string][2]string{
		"restarted": {`SELECT`, `ALTER TABLE persistence.outbox ALTER seq RESTART`},
		"set back":  {`SELECT`, `SELECT setval('persistence.outbox_seq_seq', 1)`},
		"cached":    {`ALTER TABLE persistence.outbox ALTER seq SET CACHE 100; SELECT nextval('persistence.outbox_seq_seq')`, `SELECT`},
	} {
		t.Run(name, func(t *testing.T) {
			relayTest(t, func(t *testing.T, f *fixture) {
				const rows = 600
				session, err := f.db.Acquire(f.Ctx)
				require.NoError(t, err)
				defer session.Release()
				defer f.exec(`ALTER TABLE persistence.outbox ALTER seq SET CACHE 1`)
				f.exec(`ALTER TABLE persistence.outbox ALTER seq RESTART`)
				_, err = session.Exec(f.Ctx, statements[0])
				require.NoError(t, err)
				f.fillOutbox(rows)
				m := f.newMember().runRelay(postgres.Relay{PollInterval: 20 * time.Millisecond})
				m.awaitEmptyOutbox()
				time.Sleep(50 * time.Millisecond) // virtual time, in which the cursor moves
				f.exec(statements[1])
				_, err = session.Exec(f.Ctx, `INSERT INTO persistence.outbox (topic, value) SELECT $1, n::text::bytea FROM generate_series(0, $2) n`, relayOutput, rows)
				require.NoError(t, err)
				m.awaitEmptyOutbox()
				values := f.relayedValues(relayOutput)[rows:]
				require.Len(t, values, rows+1)
				for i, value := range values {
					require.Equal(t, fmt.Sprint(i), value)
				}
			})
		})
	}
}

func TestRelayWorksWithoutAccessToLocks(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		role, asRole := f.newSchemaRole()
		f.exec(`GRANT USAGE ON SCHEMA persistence TO ` + role + `; GRANT ALL ON ALL TABLES IN SCHEMA persistence TO ` + role)
		const grant = `GRANT SELECT ON pg_locks TO PUBLIC`
		defer f.exec(grant)
		for _, change := range []string{`REVOKE SELECT ON pg_locks FROM PUBLIC`, grant} {
			f.exec(change)
			f.fillOutbox(1500)
			m := f.newMember(asRole).runRelay(postgres.Relay{})
			m.awaitEmptyOutbox()
			require.NoError(t, m.stop())
		}
	})
}

func TestRelayGathersRowsOnceItHasManyReceipts(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		const receipts = 1_000_000
		value := append(binary.BigEndian.AppendUint64([]byte{1}, uint64(time.Now().UnixMilli())), make([]byte, 16)...)
		var b persistence.Batch
		for batch := 1; batch <= receipts; batch++ {
			if batch <= 100 || batch == receipts { // the others do not affect the pause
				b.Snapshots = append(b.Snapshots, persistence.NewSnapshot(nil, fmt.Append(nil, batch), value))
			}
		}
		seeder := f.newMember().start(func(ctx context.Context, m *persistence.Module) error {
			return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
				if _, err := p.Recover(ctx, func(persistence.Snapshot) error { return nil }, func() {}); err != nil {
					return err
				}
				return fmt.Errorf("seeded: %v", p.Apply(ctx, b))
			})
		})
		require.ErrorContains(t, seeder.wait(), "seeded: <nil>")
		f.exec(`UPDATE persistence.relay SET batch = $1`, receipts)

		m := f.newMember().runRelay(postgres.Relay{Retention: 7 * 24 * time.Hour, PollInterval: 20 * time.Millisecond, MaxBatch: 50, MaxBytes: 100})
		m.awaitReady()
		for range 60 {
			f.enqueueValues("a")
			time.Sleep(30 * time.Millisecond)
		}
		m.awaitEmptyOutbox()
		require.LessOrEqual(t, queryOne[int](f, `SELECT batch FROM persistence.relay`), receipts+5)

		f.fillOutbox(500)
		f.exec(`INSERT INTO persistence.outbox (topic, value) SELECT $1, repeat('x', 60)::bytea FROM generate_series(1, 10)`, relayOutput)
		time.Sleep(2 * time.Second)
		require.Zero(t, f.outboxWaiting(), "batches that reach either limit do not wait")
	})
}
