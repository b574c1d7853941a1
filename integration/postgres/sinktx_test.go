package postgres_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/postgres"
)

// applyScript runs the comma-separated steps in each event, and ignores failed statements. "+x" emits x.
func applyScript(ctx context.Context, tx *postgres.Tx, events []*kgo.Record) error {
	for _, e := range events {
		for step := range strings.SplitSeq(string(e.Value), ",") {
			if value, ok := strings.CutPrefix(step, "+"); ok {
				tx.Emit(e, &kgo.Record{Topic: "out", Value: []byte(value)})
			} else {
				_, _ = tx.Exec(ctx, step)
			}
		}
	}
	return nil
}

func TestSinkUndoesOutputsWithTheirSavepoint(t *testing.T) {
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		f.exec(createApplied)
		m := f.newMember().startSink(postgres.Sink{Apply: applyScript})
		for _, script := range []string{
			"+a,SAVEPOINT s,+x,ROLLBACK TO s,+b",
			"+a,savepoint s,+x,SELECT 1/0,rollback to s,+b",
			"SAVEPOINT s,+x,SAVEPOINT t,+y,RELEASE t,ROLLBACK TO s,+a,SAVEPOINT t,+b,RELEASE t",
			"SAVEPOINT s,+x,SELECT 1/0,+a,ROLLBACK TO s,+b",
			"+a,SAVEPOINT s,SELECT 1/0,+b,ROLLBACK TO s",
		} {
			f.exec(`DELETE FROM persistence.outbox`)
			f.Produce(0, script)
			m.awaitApplied()
			require.Equal(t, []string{"a", "b"}, f.sinkDeadLetters(), script)
		}
	})
}

func TestSinkKeepsAnOutputAboutAFailureInAnOpenBatch(t *testing.T) {
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		f.exec(createApplied)
		reads := map[string]func(pgx.BatchResults) error{
			"Exec":     func(r pgx.BatchResults) error { _, err := r.Exec(); return err },
			"QueryRow": func(r pgx.BatchResults) error { return r.QueryRow().Scan(nil) },
			"Query":    func(r pgx.BatchResults) error { rows, _ := r.Query(); rows.Close(); return rows.Err() },
		}
		m := f.newMember().startSink(postgres.Sink{Apply: func(ctx context.Context, tx *postgres.Tx, events []*kgo.Record) error {
			emit := func(value string) { tx.Emit(events[0], &kgo.Record{Topic: "out", Value: []byte(value)}) }
			read := func(r pgx.BatchResults) error {
				err := reads[string(events[0].Value)](r)
				if err == nil {
					emit("undone")
				} else {
					emit("failed")
					emit("twice")
				}
				return err
			}
			for _, inCallbacks := range []bool{false, true} {
				_, _ = tx.Exec(ctx, "SAVEPOINT s")
				var b pgx.Batch
				good, bad := b.Queue("SELECT 1"), b.Queue("SELECT 1/n FROM generate_series(0, 1) n")
				if inCallbacks {
					good.Fn, bad.Fn = read, read
				}
				results := tx.SendBatch(ctx, &b)
				if !inCallbacks {
					_, _ = read(results), read(results)
				}
				_ = results.Close()
				_, _ = tx.Exec(ctx, "ROLLBACK TO s")
			}
			return nil
		}})
		for method := range reads {
			f.exec(`DELETE FROM persistence.outbox`)
			f.Produce(0, method)
			m.awaitApplied()
			require.Equal(t, []string{"failed", "twice", "failed", "twice"}, f.sinkDeadLetters(), method)
		}
	})
}

func TestSinkRefusesMisuseOfItsTransaction(t *testing.T) {
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		f.exec(createApplied)
		f.Produce(0, "+a,mark")
		requireStop := func(want string, apply func(context.Context, *postgres.Tx, []*kgo.Record) error) {
			t.Helper()
			m := f.newMember(func(c *pgxpool.Config) {
				c.AfterConnect = func(ctx context.Context, conn *pgx.Conn) error {
					_, err := conn.Prepare(ctx, "mark", "SAVEPOINT s")
					return err
				}
			})
			require.ErrorContains(t, m.startSink(postgres.Sink{DeadLetters: "dead", Apply: apply}).wait(), want)
			require.Empty(t, f.applied())
			require.Empty(t, f.sinkDeadLetters())
		}
		requireStop("pass its SQL", applyScript)
		requireStop("use Exec for savepoints", func(ctx context.Context, tx *postgres.Tx, events []*kgo.Record) error {
			var b pgx.Batch
			b.Queue("SELECT").QueryRow(func(r pgx.Row) error { tx.Emit(events[0], &kgo.Record{Topic: "out"}); return r.Scan() })
			b.Queue("SAVEPOINT s")
			return errors.Join(tx.SendBatch(ctx, &b).Close(), sinkExec("ROLLBACK TO s")(ctx, tx))
		})
		for _, sql := range []string{"ROLLBACK AND CHAIN", "ROLLBACK; BEGIN", "COMMIT AND CHAIN"} {
			requireStop("has ended the transaction", func(ctx context.Context, tx *postgres.Tx, events []*kgo.Record) error {
				return errors.Join(sinkExec(sql)(ctx, tx), applyEvents(ctx, tx, events))
			})
		}
	})
}

func TestSinkToleratesAfterConnectThatCannotBeRepeated(t *testing.T) {
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		f.exec(createApplied)
		f.Produce(0, "a", "\xff", "b")
		f.newMember(func(c *pgxpool.Config) {
			c.AfterConnect = func(ctx context.Context, conn *pgx.Conn) error {
				_, err := conn.Exec(ctx, `CREATE TEMPORARY TABLE staging (n integer)`)
				return err
			}
		}).startSink(postgres.Sink{DeadLetters: "dead"}).awaitApplied("a", "b")
	})
}
