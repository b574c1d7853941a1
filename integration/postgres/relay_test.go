package postgres_test

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/postgres"
)

func TestRelayLogsThatItIsReadyAndThatItHasStopped(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		m := f.runRelay()
		m.log.Await("the member is ready")
		require.NoError(t, m.stop())
		require.Contains(t, m.log.String(), "the member has stopped cleanly")
	})
}

func TestRelayFindsRowsThatCommitLate(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		m := f.runRelay()
		long, abandoned := f.beginEnqueue("long 1", "long 2"), f.beginEnqueue("rolled back")
		f.enqueueValues("a", "b")
		m.awaitRelayed("a", "b")

		require.NoError(t, abandoned.Rollback(f.Ctx))
		f.exec(`SELECT setval('persistence.outbox_seq_seq', 1000000)`)
		f.enqueueValues("after a gap")
		m.awaitRelayed("a", "b", "after a gap")

		// The rows commit between the reading and the deletion of a row with a higher number.
		deletion := m.link.next(relayDelete, freezeBefore)
		f.enqueueValues("c")
		deletion.await()
		require.NoError(t, long.Commit(f.Ctx))
		deletion.release()
		m.awaitRelayed("a", "b", "after a gap", "c", "long 1", "long 2")

		// Now the late row lies between published ones, of which one changes before its deletion.
		for _, change := range []string{`value = value`, `error = 'too late'`} {
			deletion = m.link.next(relayDelete, freezeBefore)
			outer, inner := f.beginEnqueue("d"), f.beginEnqueue("between")
			require.NoError(t, postgres.Enqueue(f.Ctx, outer, relayRecords("e")...))
			require.NoError(t, outer.Commit(f.Ctx))
			deletion.await()
			require.NoError(t, inner.Commit(f.Ctx))
			f.exec(`UPDATE persistence.outbox SET ` + change + ` WHERE value = 'e'`)
			deletion.release()
			m.awaitEmptyOutbox()
		}
		require.Equal(t, []string{"d", "e", "between", "d", "e", "between"}, f.relayedValues(relayOutput)[6:])
		require.Zero(t, queryOne[int](f, `SELECT count(*) FROM persistence.outbox`))
		require.NoError(t, m.stop())
	})
}

func TestRelayPublishesWithinItsPollInterval(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		m := f.newMember()
		m.start((&postgres.Relay{Pool: m.pool}).Run)
		f.enqueueValues("first")
		m.awaitRelayed("first")
		time.Sleep(time.Second)
		f.enqueueValues("second")
		time.Sleep(50 * time.Millisecond) // virtual time
		require.Zero(t, f.outboxWaiting())
	})
}

func TestRelayKeepsOrderOfLockedKeys(t *testing.T) {
	f := inRealTime(t, 1)
	f.CreateTopic(relayOutput, 3, nil)
	f.exec(`CREATE TABLE counters (key text PRIMARY KEY, n integer); INSERT INTO counters VALUES ('0', 0), ('1', 0), ('2', 0)`)
	m := f.newMember().runRelay(postgres.Relay{MaxBatch: 7, PollInterval: time.Millisecond})
	m.awaitReady()
	const writers, each = 4, 45
	var wg sync.WaitGroup
	for w := range writers {
		wg.Go(func() {
			for i := range each {
				assert.NoError(t, pgx.BeginFunc(f.Ctx, f.db, func(tx pgx.Tx) error {
					key, n := strconv.Itoa((w+i)%3), ""
					if err := tx.QueryRow(f.Ctx, `UPDATE counters SET n = n + 1 WHERE key = $1 RETURNING n::text`, key).Scan(&n); err != nil {
						return err
					}
					return postgres.Enqueue(f.Ctx, tx, &kgo.Record{Topic: relayOutput, Key: []byte(key), Value: []byte(n)})
				}))
			}
		})
	}
	wg.Wait()
	m.awaitEmptyOutbox()
	seen := map[string]int{}
	for p := range int32(3) {
		for _, r := range f.Read(relayOutput, p) {
			seen[string(r.Key)]++
			require.Equal(t, strconv.Itoa(seen[string(r.Key)]), string(r.Value), "key %s", r.Key)
		}
	}
	require.Equal(t, map[string]int{"0": writers * each / 3, "1": writers * each / 3, "2": writers * each / 3}, seen)
}

// relayExecModes lists the ways in which pgx can send a statement.
var relayExecModes = []pgx.QueryExecMode{pgx.QueryExecModeCacheStatement, pgx.QueryExecModeCacheDescribe, pgx.QueryExecModeDescribeExec,
	pgx.QueryExecModeExec, pgx.QueryExecModeSimpleProtocol}

func TestRelayKeepsRecordsWholeInEachExecMode(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		binary := []byte("\x00\xff'\"\\{},$1 NULL")
		for i, mode := range relayExecModes {
			topic := fmt.Sprint("mode-", i)
			f.CreateTopic(topic, 2, nil)
			want := []*kgo.Record{
				{Timestamp: time.UnixMilli(1234567890123)},
				{Key: []byte{}, Value: []byte{}, Timestamp: time.UnixMilli(1)},
				{Key: binary, Value: binary, Headers: []kgo.RecordHeader{{Key: "twice", Value: []byte("1")}, {Key: "nil"}, {Key: "empty", Value: []byte{}},
					{Key: "twice", Value: []byte("NULL")}, {Key: string(binary), Value: binary}, {Key: "", Value: []byte("no name")}}},
				{Key: []byte("deleted")},
			}
			for _, r := range want {
				r.Topic, r.Partition = topic, 1
			}
			m := f.newMember(func(c *pgxpool.Config) { c.ConnConfig.DefaultQueryExecMode = mode })
			start := time.Now()
			require.NoError(t, pgx.BeginFunc(f.Ctx, m.pool, func(tx pgx.Tx) error {
				return postgres.Enqueue(f.Ctx, tx, append(want, &kgo.Record{Topic: topic, Value: make([]byte, 2000)})...)
			}), mode)
			ids := queryAll[string](f, `SELECT id::text FROM persistence.outbox WHERE error IS NULL ORDER BY seq`)
			catchUp := m.link.next(relayCatchUp, cutBefore)
			m.runRelay(postgres.Relay{SetAside: true}, persistence.Kafka(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchMaxBytes(1024)))
			m.awaitEmptyOutbox()
			require.False(t, isClosed(catchUp.hit), "the first deletion has failed in mode %v", mode)
			catchUp.release()

			got := f.Read(topic, 1)
			require.Len(t, got, len(want), mode)
			for j, w := range want {
				require.Equal(t, w.Key, got[j].Key, mode)
				require.Equal(t, w.Value, got[j].Value, mode)
				require.Equal(t, append(w.Headers, kgo.RecordHeader{Key: "outbox.id", Value: []byte(ids[j])}), got[j].Headers, mode)
				if w.Timestamp.IsZero() {
					require.WithinRange(t, got[j].Timestamp, start.Truncate(time.Millisecond), time.Now(), mode)
				} else {
					require.Equal(t, w.Timestamp.UnixMilli(), got[j].Timestamp.UnixMilli(), mode)
				}
			}
			require.Equal(t, i+1, queryOne[int](f, `SELECT count(*) FROM persistence.outbox WHERE error <> 'lost'`), mode)

			// The relay's remaining result is the list of missing rows.
			deletion := m.link.next(relayDelete, freezeBefore)
			f.enqueueValues("lost")
			deletion.await()
			lost := queryOne[string](f, `DELETE FROM persistence.outbox WHERE error IS NULL RETURNING id::text`)
			deletion.release()
			hold := m.awaitRelayHold()
			require.ErrorContains(t, hold, lost, mode)
			f.followRelayAdvice(hold)
			m.awaitReady()
			require.NoError(t, m.stop(), mode)
		}
	})
}

func TestRelayMovesItsCursorInEachExecMode(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		f.beginEnqueue("open")
		for _, mode := range relayExecModes {
			f.fillOutbox(1001)
			m := f.newMember(func(c *pgxpool.Config) { c.ConnConfig.DefaultQueryExecMode = mode }).runRelay(postgres.Relay{MaxBatch: 500})
			m.awaitEmptyOutbox()
			require.NoError(t, m.stop(), mode)
		}
	})
}

func TestRelayPublishesRowsOfPlainSQL(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		f.exec(`INSERT INTO persistence.outbox (topic, value) VALUES ('published', 'plain');
			INSERT INTO persistence.outbox (topic, value, headers) VALUES ('published', 'none', '{}'),
				('published', 'flat', ARRAY['a', '1', 'outbox.id', 'copied', 'b', NULL]::bytea[]), ('published', 'pairs', ARRAY[['a', '1'], ['b', NULL]]::bytea[])`)
		for column, value := range map[string]string{"headers": `ARRAY['name']::bytea[]`, "timestamp": `'infinity'`} {
			_, err := f.db.Exec(f.Ctx, `INSERT INTO persistence.outbox (topic, `+column+`) VALUES ('published', `+value+`)`)
			require.ErrorContains(t, err, "outbox_"+column+"_check")
		}
		// An empty topic marks a reserved ID. With kgo.DefaultProduceTopic, such a row would be published, and not deleted.
		_, err := f.db.Exec(f.Ctx, `INSERT INTO persistence.outbox (topic) VALUES ('')`)
		require.ErrorContains(t, err, "outbox_topic_check")
		f.runRelay().awaitRelayed("plain", "none", "flat", "pairs")
		pairs := []kgo.RecordHeader{{Key: "a", Value: []byte("1")}, {Key: "b"}}
		for i, r := range f.Read(relayOutput, 0) {
			require.Nil(t, r.Key)
			require.Equal(t, pairs[:i/2*2], r.Headers[:len(r.Headers)-1])
		}
	})
}

// relayBatchSizes returns the number of rows in each receipt that has not expired.
func (f *fixture) relayBatchSizes() (sizes []int) {
	f.Helper()
	receipts := f.Values(0)
	delete(receipts, "series")
	for _, key := range slices.Sorted(maps.Keys(receipts)) {
		sizes = append(sizes, len(receipts[key])/16)
	}
	return sizes
}

func TestRelayLimitsBatches(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		sized := func(n int) []byte { return []byte(strings.Repeat("x", n)) }
		records := append(relayRecords("1", "2", "3", "4", "5", "6"),
			&kgo.Record{Topic: relayOutput, Value: sized(5000)}, // alone, although it compresses to almost nothing
			&kgo.Record{Topic: relayOutput, Key: sized(60)},
			&kgo.Record{Topic: relayOutput, Value: sized(40)}, // fits exactly
			&kgo.Record{Topic: relayOutput, Headers: []kgo.RecordHeader{{Key: string(sized(50)), Value: sized(50)}}},
			&kgo.Record{Topic: relayOutput, Value: sized(1)})
		f.commitToOutbox("", records...)
		f.newMember().runRelay(postgres.Relay{MaxBatch: 4, MaxBytes: 100}).awaitEmptyOutbox()
		require.Equal(t, []int{4, 2, 1, 2, 1, 1}, f.relayBatchSizes())
		require.Len(t, f.Read(relayOutput, 0), len(records))
	})
}

func TestRelayStopsAtRefusedRow(t *testing.T) {
	for name, update := range relayRefusals {
		t.Run(name, func(t *testing.T) {
			relayTest(t, func(t *testing.T, f *fixture) {
				f.enqueueValues("a", "b", "bad", "c")
				id := f.spoilOutboxRows(update)[0]
				err := f.runRelay().wait()
				require.ErrorContains(t, err, id)
				require.ErrorAs(t, err, new(*persistence.RefusedError))
				require.Equal(t, []string{"a", "b"}, f.relayedValues(relayOutput))
				require.Equal(t, 2, f.outboxWaiting())

				f.followRelayAdvice(err)
				f.runRelay().awaitRelayed("a", "b", "c")
			})
		})
	}
}

// relayRandomKey is an expression for bytes that do not compress.
const relayRandomKey = `(SELECT string_agg(sha256(int4send(i)), '') FROM generate_series(1, 200) i)`

// relayRefusals holds changes to a row after which Kafka cannot take it.
var relayRefusals = map[string]string{
	"by the client": `topic = 'not a name'`,
	"by the broker": `topic = 'small', key = ` + relayRandomKey,
}

// spoilOutboxRows changes the rows with the value "bad", and returns their IDs.
func (f *fixture) spoilOutboxRows(update string) []string {
	f.Helper()
	if !f.Exists("small") {
		f.CreateTopic("small", 1, map[string]string{"max.message.bytes": "2000"})
	}
	return queryAll[string](f, `UPDATE persistence.outbox SET `+update+` WHERE value = 'bad' RETURNING id::text`)
}

func TestRelaySetsRefusedRowsAside(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		var want []string
		for _, update := range append(slices.Collect(maps.Values(relayRefusals)), `partition = 7`, `topic = '`+f.State+`'`, `key = repeat('x', 1100000)::bytea`) {
			f.enqueueValues("bad", "a", "bad", "b")
			f.spoilOutboxRows(update)
			m := f.newMember().runRelay(postgres.Relay{SetAside: true}, persistence.Kafka(kgo.RecordPartitioner(kgo.ManualPartitioner())))
			want = append(want, "a", "b")
			m.awaitRelayed(want...)
			require.EqualValues(t, 2, m.external().Rejected, update)
			require.NoError(t, m.stop())
			require.Equal(t, 2, queryOne[int](f, `SELECT count(*) FROM persistence.outbox WHERE error <> ''`), update)

			f.exec(`UPDATE persistence.outbox SET error = NULL, topic = 'published', partition = 0, key = NULL, value = 'corrected'`)
			want = append(want, "corrected", "corrected")
		}
		f.runRelay().awaitRelayed(want...)
	})
}

func TestRelaySetsAsideOversizedDeadLetter(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		f.CreateTopic("dead", 1, nil)
		sinks := f.withOtherGroup(1)
		m := sinks.newMember()
		s := postgres.Sink{Name: "failing", Pool: m.pool, DeadLetters: "dead", Apply: func(context.Context, *postgres.Tx, []*kgo.Record) error { return assert.AnError }}
		m.start(s.Run, persistence.SnapshotTopic(""), persistence.Stateless())
		sinks.Produce(0, "a", strings.Repeat("x", 400), "b") // with its key, it fits the limit until it gets the headers
		sinks.awaitSinkAtEnd()

		limit := persistence.Kafka(kgo.ProducerBatchMaxBytes(1024))
		f.newMember().runRelay(postgres.Relay{SetAside: true}, limit).awaitEmptyOutbox()
		require.Equal(t, []string{"a", "b"}, f.relayedValues("dead"))
		require.Equal(t, 400, queryOne[int](f, `SELECT length(value) FROM persistence.outbox`))
	})
}

func TestRelayStopsAtMissingTopic(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		f.commitToOutbox("", relayRecords("a")[0], &kgo.Record{Topic: "absent", Value: []byte("b")})
		err := f.newMember().runRelay(postgres.Relay{SetAside: true}).wait()
		require.ErrorContains(t, err, "topic absent does not exist")
		require.ErrorContains(t, err, "Create the topic")
		require.Equal(t, 2, f.outboxWaiting(), "a missing topic is not the row's fault")

		f.CreateTopic("absent", 1, nil)
		f.runRelay().awaitRelayed("a")
		require.Equal(t, []string{"b"}, f.relayedValues("absent"))
	})
}

func TestRelayBlamesNoRowForADeletedSnapshotTopic(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		f.enqueueValues("a")
		m := f.runRelay()
		m.awaitRelayed("a")

		_, err := kadm.NewClient(f.Admin).DeleteTopic(f.Ctx, f.State)
		require.NoError(t, err)
		f.enqueueValues("b")
		err = m.wait()
		require.ErrorContains(t, err, "was deleted")
		require.ErrorContains(t, err, "restart the service")
		require.NotContains(t, err.Error(), "error column")
	})
}

func TestRelaysOfTwoSchemas(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		const second = postgres.Schema("second")
		require.NoError(t, second.Migrate(f.Ctx, f.db))
		f.CreateTopic("other", 1, nil)
		f.enqueueValues("a")
		f.commitToOutbox(second, &kgo.Record{Topic: "other", Value: []byte("b")})

		// Two members share three partitions, of which only one publishes.
		wide := f.withOtherGroup(3)
		members := []*member{wide.newMember().runRelay(postgres.Relay{Schema: second}), wide.newMember().runRelay(postgres.Relay{Schema: second})}
		f.runRelay().awaitRelayed("a")
		for p := range int32(3) {
			wide.Produce(p, "ignored")
			wide.eventually("the stray event is skipped", func() bool { return wide.Committed(p).Offset == 1 })
		}
		f.commitToOutbox(second, &kgo.Record{Topic: "other", Value: []byte("c")})
		f.eventually("the second outbox is empty", func() bool { return queryOne[int](f, `SELECT count(*) FROM second.outbox`) == 0 })
		for _, m := range members {
			m.awaitReady()
		}
		require.Equal(t, []string{"b", "c"}, f.relayedValues("other"))
		require.Equal(t, []string{"a"}, f.relayedValues(relayOutput))
	})
}

func TestRelayRefusesReceiptsOfAnotherOutbox(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		const second = postgres.Schema("second")
		require.NoError(t, second.Migrate(f.Ctx, f.db))
		f.enqueueValues("a")
		m := f.runRelay()
		m.awaitRelayed("a")
		require.NoError(t, m.stop())
		f.commitToOutbox(second, relayRecords("b")...)
		f.followRelayAdvice(f.newMember().runRelay(postgres.Relay{Schema: second}).awaitRelayMismatch("receipts of another outbox"))
		f.newMember().runRelay(postgres.Relay{Schema: second})
		f.eventually("the second outbox is empty", func() bool { return queryOne[int](f, `SELECT count(*) FROM second.outbox`) == 0 })
		require.Equal(t, []string{"a", "b"}, f.relayedValues(relayOutput))
	})
}

func TestRelayNeedsSnapshotTopicOfItsOwn(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		f.enqueueValues("a")
		require.ErrorContains(t, f.runRelay(persistence.SnapshotTopic(""), persistence.Stateless()).wait(), "needs a SnapshotTopic")
		f.Put("customer-7", "{}")
		require.ErrorContains(t, f.runRelay().wait(), `"customer-7" is not a receipt`)
		require.Empty(t, f.relayedValues(relayOutput))
	})
}
