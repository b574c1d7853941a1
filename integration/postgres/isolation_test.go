package postgres_test

import (
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/postgres"
)

func serializableByDefault(c *pgxpool.Config) {
	c.ConnConfig.RuntimeParams["default_transaction_isolation"] = "serializable"
}

func TestRelayAbortsNoSerializableTransaction(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		f.exec(`CREATE TABLE prices AS SELECT 1 AS cents`)
		app, m := newPool(t, f.url, serializableByDefault), f.newMember(serializableByDefault).runRelay(postgres.Relay{})
		m.awaitReady()
		require.NoError(t, pgx.BeginFunc(f.Ctx, app, func(tx pgx.Tx) error {
			_, err := tx.Exec(f.Ctx, `SELECT cents FROM prices`)
			require.NoError(t, err)
			_, err = app.Exec(f.Ctx, `UPDATE prices SET cents = 2`)
			require.NoError(t, err)
			time.Sleep(time.Second) // the relay polls
			return postgres.Enqueue(f.Ctx, tx, relayRecords("a")...)
		}))
		m.awaitRelayed("a")
	})
}

func TestOnlyApplyHasTheDefaultIsolationLevel(t *testing.T) {
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		f.exec(createApplied + `; CREATE TABLE levels (seq serial, level text);
			CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
				$$BEGIN INSERT INTO levels (level) VALUES (current_setting('transaction_isolation')); RETURN NULL; END$$;
			CREATE TRIGGER note AFTER INSERT OR UPDATE ON persistence.positions FOR EACH ROW EXECUTE FUNCTION note()`)
		f.Produce(0, "\xff", "a")
		f.newMember(serializableByDefault).startSink(postgres.Sink{DeadLetters: "dead"}).awaitApplied("a")
		require.Equal(t, []string{"read committed", "read committed", "read committed", "serializable"},
			queryAll[string](f, `SELECT level FROM levels ORDER BY seq`), "the load, the claim, the dead letter and Apply")
	})
}
