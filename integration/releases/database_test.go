package releases

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/integration/pgtest"
)

// This file gives the program "sink" a database and a relay, and reads what they have stored.

const (
	relayInput    = "relay-input"
	relayReceipts = "relay-receipts"
)

// database is a deployment with a database of its own.
type database struct {
	*deployment
	url  string
	conn *pgx.Conn
}

// attachDatabase gives a deployment a database without any tables.
func attachDatabase(d *deployment) *database {
	url := pgtest.Database(d.TB)
	conn, err := pgx.Connect(d.Ctx, url)
	require.NoError(d, err)
	d.Cleanup(func() { _ = conn.Close(context.Background()) })
	d.flags = []string{"-database", url}
	return &database{d, url, conn}
}

// newDatabase also creates the sink's table and the relay's topics. The first member creates the library's tables.
func newDatabase(d *deployment) *database {
	d.CreateTopic(relayInput, 1, nil)
	d.CreateTopic(relayReceipts, 1, map[string]string{"cleanup.policy": "compact"})
	db := attachDatabase(d)
	db.exec(`CREATE TABLE counts (key text PRIMARY KEY, n integer NOT NULL)`)
	return db
}

func (d *database) startRelay(binary string) *member {
	d.Helper()
	return d.startProgram(binary, "relay", "-group", "relay", "-input", relayInput, "-state", relayReceipts)
}

// enqueue adds a row to the outbox outside the sink.
func (d *database) enqueue(binary, key string) {
	d.Helper()
	require.NoError(d, d.command(binary, "enqueue", "-key", key).Run())
	d.outputs = append(d.outputs, key+" 1")
}

func (d *database) exec(sql string) {
	d.Helper()
	_, err := d.conn.Exec(d.Ctx, sql)
	require.NoError(d, err)
}

func (d *database) queryInt(sql string) (n int) {
	d.Helper()
	require.NoError(d, d.conn.QueryRow(d.Ctx, sql).Scan(&n))
	return n
}

func (d *database) queryStrings(sql string) (values []string) {
	d.Helper()
	require.NoError(d, d.conn.QueryRow(d.Ctx, `SELECT array(`+sql+`)`).Scan(&values))
	return values
}

// backUp copies the rows of all tables, and returns a function that puts them back. Nothing may write during either call.
func (d *database) backUp() (restore func()) {
	d.Helper()
	var script strings.Builder
	for i, table := range d.queryStrings(`SELECT schemaname || '.' || tablename FROM pg_tables WHERE schemaname IN ('public', 'persistence')`) {
		d.exec(fmt.Sprintf(`CREATE TEMPORARY TABLE backup%d AS TABLE %s`, i, table))
		fmt.Fprintf(&script, `DELETE FROM %[2]s; INSERT INTO %[2]s OVERRIDING SYSTEM VALUE TABLE backup%[1]d;`, i, table)
	}
	return func() { d.exec(script.String()) }
}

// appliedEvents returns the sum of the sink's positions.
func (d *database) appliedEvents() int {
	return d.queryInt(`SELECT sum(next_offset) FROM persistence.positions WHERE sink = 'counts'`)
}

func (d *database) outboxIDs() []string {
	return d.queryStrings(`SELECT id::text FROM persistence.outbox ORDER BY seq`)
}

func (d *database) awaitEmptyOutbox() {
	d.Helper()
	d.await("the outbox is empty", func() bool { return len(d.outboxIDs()) == 0 })
}

// deletedBatch returns the database's batch number.
func (d *database) deletedBatch() int { return d.queryInt(`SELECT batch FROM persistence.relay`) }

// lastReceipt returns Kafka's batch number.
func (d *database) lastReceipt() (last int) {
	for _, r := range d.Read(relayReceipts, 0) {
		if batch, err := strconv.Atoi(string(r.Key)); err == nil {
			last = max(last, batch)
		}
	}
	return last
}

// publishedIDs returns the row ID of each output. It checks that the outputs are whole, and in order for each key.
func (d *database) publishedIDs() (ids []string) {
	d.Helper()
	counts := map[string]int{}
	for _, r := range d.Read("out", 0) {
		key := string(r.Key)
		counts[key]++
		require.Equal(d, fmt.Sprint(key, " ", counts[key]), string(r.Value))
		require.Equal(d, roundTime(counts[key]), r.Timestamp.UTC())
		require.Len(d, r.Headers, 3)
		require.Equal(d, []kgo.RecordHeader{{Key: "key", Value: r.Key}, {Key: "null"}}, r.Headers[:2])
		require.Equal(d, "outbox.id", r.Headers[2].Key)
		ids = append(ids, string(r.Headers[2].Value))
	}
	return ids
}

// finish stops the members once the outbox is empty, and checks that each event was applied and published once.
func (d *database) finish(members ...*member) {
	d.Helper()
	d.awaitEmptyOutbox()
	for _, m := range members {
		m.stop()
	}
	d.check()
	require.Len(d, d.publishedIDs(), len(d.outputs))
	require.Equal(d, d.lastReceipt(), d.deletedBatch())
	require.Equal(d, d.rounds*len(keys), d.appliedEvents())
	require.Equal(d, keys, d.queryStrings(fmt.Sprintf(`SELECT key FROM counts WHERE n = %d ORDER BY key`, d.rounds)))
}
