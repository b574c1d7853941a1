// Package debezium_test runs the guide's settings and code behind a real Debezium and PostgreSQL. It needs Java 25, Maven and initdb.
package debezium_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/integration/pgtest"
	"github.com/kafkafence/persistence/internal/testing/debeziumtest"
	"github.com/kafkafence/persistence/internal/testing/subprocess"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/postgres"
)

var update = flag.Bool("update", false, "renew the recording that the tests of stream/debezium replay")

const recordingPath = "../../stream/debezium/testdata/recorded.txt"

const (
	withoutSchemas = "value.converter.schemas.enable=false\n"

	// defaultFormats undoes the guide's settings for keys and decimals.
	defaultFormats = "key.converter.schemas.enable=true\ndecimal.handling.mode=precise\n"
)

// variants has, by topic prefix, what each connector changes in the settings of the guide. Package debeziumtest describes them.
var variants = map[string]string{
	"shop": "",
	"more": defaultFormats + "table.include.list=public.samples,public.documents\n",
	"flat": defaultFormats + "table.include.list=public.orders,public.customers,public.samples\ntransforms=unwrap\n" +
		"transforms.unwrap.type=io.debezium.transforms.ExtractNewRecordState\n" +
		"transforms.unwrap.delete.tombstone.handling.mode=rewrite\ntransforms.unwrap.replace.null.with.default=false\n",
	"text": withoutSchemas + "table.include.list=public.orders,public.customers,public.samples\n" +
		"time.precision.mode=isostring\ntombstones.on.delete=false\n",
	"bare": defaultFormats + withoutSchemas + "key.converter.schemas.enable=false\ntable.include.list=public.samples,public.drafts\n" +
		"skipped.operations=none\ntopic.creation.default.cleanup.policy=delete\n", // a compacted topic refuses a TRUNCATE
}

func TestTheSinkEqualsTheQueryBehindDebezium(t *testing.T) {
	tier.Nightly(t)
	requireTools(t)
	f := newFixture(t)
	f.createCompacted("revenue")
	f.exec(guideTables(t), narrowKeys, beforeSnapshot)

	f.running = append(f.running, startConnect(t, f.brokers, f.database, variants))
	f.await("the snapshots", func() error { return f.checkSnapshots(debeziumtest.Topics...) })
	victim := startMember(t, f.brokers, f.database)
	f.running = append(f.running, victim)
	f.await("the revenue of the snapshot", f.checkSink)

	f.exec(recordedChanges...)
	recording := f.record()
	if *update {
		require.NoError(t, recording.Save(recordingPath))
	}
	f.await("the revenue after the recorded changes", f.checkSink)

	// The first member owns partitions when it is killed, whether or not the second has joined by then.
	f.running = append(f.running, startMember(t, f.brokers, f.database))
	f.changeAtRandom(500)
	f.exec(`ALTER TABLE orders ALTER total TYPE numeric(20, 5)`, widenKeys)
	f.changeAtRandom(250)
	victim.Kill()
	f.running = slices.DeleteFunc(f.running, func(p *subprocess.Process) bool { return p == victim })
	f.changeAtRandom(250)
	f.exec(`ALTER TABLE customers ADD since date DEFAULT now()`)
	f.changeAtRandom(500)
	f.await("the revenue after a member was killed", f.checkSink)

	f.exec(`DELETE FROM orders`)
	f.await("the deletion of all revenue", f.checkSink)
}

type fixture struct {
	t        *testing.T
	brokers  []string
	admin    *kadm.Client
	database string
	pool     *pgxpool.Pool
	random   *rand.Rand
	running  []*subprocess.Process // none of them may fail
}

func newFixture(t *testing.T) *fixture {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	f := &fixture{t: t, database: newLogicalDatabase(t), random: rand.New(rand.NewPCG(seed, 0))}

	config, err := pgxpool.ParseConfig(f.database)
	require.NoError(t, err)
	config.ConnConfig.RuntimeParams["timezone"] = "UTC" // for stateQuery
	f.pool, err = pgxpool.NewWithConfig(t.Context(), config)
	require.NoError(t, err)
	t.Cleanup(f.pool.Close)
	require.NoError(t, postgres.Migrate(t.Context(), f.pool))

	f.brokers = kafkatest.Start(t, kafkatest.NodeControl()).Brokers() // a cluster of its own, because the topics have fixed names
	f.admin, err = kadm.NewOptClient(kgo.SeedBrokers(f.brokers...))
	require.NoError(t, err)
	t.Cleanup(f.admin.Close)
	return f
}

func (f *fixture) createCompacted(topic string) {
	_, err := f.admin.CreateTopic(f.t.Context(), 3, 1, map[string]*string{"cleanup.policy": new("compact")}, topic)
	require.NoError(f.t, err)
}

// newLogicalDatabase returns the URL of a database on a server with logical decoding.
func newLogicalDatabase(t *testing.T) string {
	server := pgtest.Controlled(t)
	database, err := server.NewDatabase(t.Context())
	require.NoError(t, err)

	conn, err := pgx.Connect(t.Context(), database)
	require.NoError(t, err)
	_, err = conn.Exec(t.Context(), `ALTER SYSTEM SET wal_level = logical`)
	require.NoError(t, errors.Join(err, conn.Close(t.Context())))

	require.NoError(t, server.Crash(t.Context())) // the setting needs a restart
	require.NoError(t, server.Resume(t.Context()))
	return database
}

func (f *fixture) exec(statements ...string) {
	f.t.Helper()
	for _, statement := range statements {
		_, err := f.pool.Exec(f.t.Context(), statement)
		require.NoError(f.t, err, statement)
	}
}

// changeAtRandom paces its statements, so that the members work on them meanwhile.
func (f *fixture) changeAtRandom(statements int) {
	pace := time.NewTicker(10 * time.Millisecond)
	defer pace.Stop()
	for range statements {
		<-pace.C
		f.exec(randomChange(f.random))
	}
}

// await calls check until it returns nil.
func (f *fixture) await(what string, check func() error) {
	f.t.Helper()
	began := time.Now()
	for err := check(); err != nil; err = check() {
		require.False(f.t, slices.ContainsFunc(f.running, hasFailed), "a process has failed before %s: %v", what, err)
		require.Less(f.t, time.Since(began), 3*time.Minute, "waiting for %s: %v", what, err)
		time.Sleep(200 * time.Millisecond)
	}
	f.t.Logf("waited %v for %s", time.Since(began).Round(time.Millisecond), what)
}

// hasFailed also notices a failed connector, which does not end its worker.
func hasFailed(p *subprocess.Process) bool {
	return p.HasEnded() || strings.Contains(p.Stderr(), "Task is being killed")
}

func (f *fixture) checkSink() error { return f.checkDifferences(differenceQuery) }

// checkDifferences returns the texts that a query finds as an error.
func (f *fixture) checkDifferences(query string, args ...any) error {
	rows, _ := f.pool.Query(f.t.Context(), query, args...) // the rows have its error
	differences, err := pgx.CollectRows(rows, pgx.RowTo[string])
	require.NoError(f.t, err)
	if len(differences) > 0 {
		return errors.New(strings.Join(differences, "; "))
	}
	return nil
}

// checkSnapshots fails until each topic has a record.
func (f *fixture) checkSnapshots(topics ...string) error {
	ends, err := f.admin.ListEndOffsets(f.t.Context(), topics...)
	if err != nil {
		return err
	}

	written := map[string]int64{}
	ends.Each(func(end kadm.ListedOffset) { written[end.Topic] += max(end.Offset, 0) })
	for _, topic := range topics {
		if written[topic] == 0 {
			return fmt.Errorf("topic %s has no record", topic)
		}
	}
	return nil
}

// record reads the connectors' topics until they have the current state of the database.
func (f *fixture) record() *debeziumtest.Recording {
	recording := new(debeziumtest.Recording)
	require.NoError(f.t, f.pool.QueryRow(f.t.Context(), stateQuery).Scan(&recording.Database))
	client, err := kgo.NewClient(kgo.SeedBrokers(f.brokers...), kgo.ConsumeTopics(debeziumtest.Topics...))
	require.NoError(f.t, err)
	defer client.Close()

	f.await("the records of all formats", func() error {
		ctx, cancel := context.WithTimeout(f.t.Context(), time.Second)
		defer cancel()
		recording.Records = append(recording.Records, client.PollFetches(ctx).Records()...)
		return recording.Replay()
	})
	return recording
}
