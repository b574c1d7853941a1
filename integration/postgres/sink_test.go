package postgres_test

import (
	"context"
	"fmt"
	"strconv"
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
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/postgres"
)

func TestSinkContinuesAfterRestart(t *testing.T) {
	inVirtualTime(t, 2, func(t *testing.T, f *fixture) {
		f.Produce(0, "a", "b")
		f.Produce(1, "x")
		m := f.startSink()
		m.awaitApplied("a", "b", "x")
		m.awaitReady()
		m.log.Await("the member is ready")
		require.NoError(t, m.stop())
		require.Contains(t, m.log.String(), "the member has stopped cleanly")
		f.Produce(0, "c")
		f.startSink().awaitApplied("a", "b", "c", "x")
	})
}

func TestSinkResolvesLostConnections(t *testing.T) {
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		m := f.startSink()
		var want []string
		for _, statement := range []string{sinkBegin, sinkApply, sinkCommit} {
			for _, a := range []action{cutBefore, loseAnswer} {
				first, second := m.link.next(statement, a), m.link.next(sinkSwap, a)
				f.Produce(0, statement, "next")
				want = append(want, statement, "next")
				first.await()
				second.await()
				m.awaitApplied(want...)
			}
		}
	})
}

func TestSinkPassesCheck(t *testing.T) {
	tier.Long(t)
	for _, inputs := range [][]string{{"orders"}, {"orders", "refunds"}} {
		t.Run(strings.Join(inputs, " and "), func(t *testing.T) {
			t.Parallel()
			url := pgtest.Database(t)
			// Each use has its own pool, because a pool cannot outlive its bubble.
			withPool := func(use func(*pgxpool.Pool) error) error {
				pool, err := pgxpool.New(context.Background(), url)
				if err != nil {
					return err
				}
				defer pool.Close()
				return use(pool)
			}
			require.NoError(t, withPool(func(p *pgxpool.Pool) error { return postgres.Migrate(t.Context(), p) }))
			var events []*kgo.Record
			for i := range 12 {
				events = append(events, &kgo.Record{Topic: inputs[i%len(inputs)], Key: fmt.Append(nil, i%5), Value: fmt.Append(nil, i)})
			}
			persistencetest.Check(t, persistencetest.Service{
				Stateless: true,
				Events:    events,
				Setup: func(*persistencetest.Cluster) {
					require.NoError(t, withPool(func(p *pgxpool.Pool) error {
						_, err := p.Exec(context.Background(), createApplied+`; DELETE FROM applied; DELETE FROM persistence.positions`)
						return err
					}))
				},
				Run: func(ctx context.Context, opts ...persistence.Option) error {
					m, err := persistence.New(opts...)
					if err != nil {
						return err
					}
					defer m.Close(context.Background())
					return withPool(func(p *pgxpool.Pool) error {
						return (&postgres.Sink{Name: "check", Pool: p, Apply: applyEvents}).Run(ctx, m)
					})
				},
				External: func() (counts map[string]string) {
					require.NoError(t, withPool(func(p *pgxpool.Pool) error {
						return p.QueryRow(context.Background(), `SELECT json_object_agg(value, n::text) FROM (SELECT value, count(*) n FROM applied GROUP BY 1) c`).Scan(&counts)
					}))
					require.Len(t, counts, len(events))
					return counts
				},
			})
		})
	}
}

func TestSinkThatStartedAtTheEndAppliesAllOfAnAddedPartition(t *testing.T) {
	inVirtualTime(t, 2, func(t *testing.T, f *fixture) {
		atEnd := persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd()))
		f.Produce(0, "old")
		f.Produce(1, "old")
		m := f.startSink(atEnd)
		m.awaitApplied()
		require.NoError(t, m.stop())
		f.Grow(f.Input, 1)
		f.Admin.PurgeTopicsFromProducing(f.Input)
		f.Produce(2, "new")
		f.startSink(atEnd).awaitApplied("new")
	})
}

func TestSinkWithInsertedPositionAppliesAllOfAnAddedPartition(t *testing.T) {
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		atEnd := persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd()))
		f.Produce(0, "old")
		m := f.startSink(atEnd)
		m.awaitApplied()
		f.exec(`DELETE FROM persistence.positions`)
		f.followSinkAdvice(m.wait())
		f.Grow(f.Input, 1)
		f.Admin.PurgeTopicsFromProducing(f.Input)
		f.Produce(1, "new")
		f.startSink(atEnd).awaitApplied("new")
	})
}

func TestSinkSkipsWatermarkRecords(t *testing.T) {
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		m := f.startSink()
		for _, want := range [][]string{{}, {"a"}} {
			f.Produce(0, want...)
			require.NoError(t, f.Admin.ProduceSync(f.Ctx, format.EndRecord(f.Input, "source", 1)).FirstErr())
			m.awaitApplied(want...)
		}
	})
}

func TestSinkStopsWhileWaitingForALock(t *testing.T) {
	f := inRealTime(t, 1)
	m := f.startSink()
	tx, err := f.db.Begin(f.Ctx)
	require.NoError(t, err)
	defer tx.Rollback(f.Ctx)
	_, err = tx.Exec(f.Ctx, `LOCK applied`)
	require.NoError(t, err)
	f.Produce(0, "a")
	f.eventually("the sink waits", func() bool {
		return queryOne[bool](f, `SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock')`)
	})
	require.NoError(t, m.stop())
	require.NoError(t, tx.Rollback(f.Ctx))
	f.startSink().awaitApplied("a")
}

func TestSinkFollowsAddedInputsAndPartitions(t *testing.T) {
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		f.Produce(0, "a")
		m := f.startSink()
		m.awaitApplied("a")
		require.NoError(t, m.stop())

		second := f.addSinkInput()
		second.Produce(0, "x")
		f.Produce(0, "b")
		m = f.startSink(persistence.Kafka(kgo.MetadataMaxAge(5 * time.Second)))
		m.awaitApplied("a", "b", "x")
		restore := f.backUpSink()
		second.Produce(0, "y")
		m.awaitApplied("a", "b", "x", "y")
		restore() // only the second input goes back
		m.awaitApplied("a", "b", "x", "y")

		f.Grow(second.Input, 1)
		f.Grow(f.Input, 1)
		f.Admin.PurgeTopicsFromProducing(f.Input, second.Input)
		f.Produce(1, "c")
		second.Produce(1, "z")
		m.awaitApplied("a", "b", "c", "x", "y", "z")
	})
}

// The sink interrupts Poll to check the database, which must not restart the wait for an open transaction.
func TestSinkOutlastsMergeWait(t *testing.T) {
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		second := f.addSinkInput()
		open := f.Foreign("open")
		require.NoError(t, open.BeginTransaction())
		require.NoError(t, open.ProduceSync(f.Ctx, &kgo.Record{Topic: second.Input, Value: []byte("x")}).FirstErr())
		time.Sleep(time.Second)
		f.Produce(0, "a")
		m := f.startSink(persistence.MergeWait(7 * time.Second))
		f.eventually("the first input is applied", func() bool { return len(f.applied()) == 1 })
		open.End(kgo.TryCommit)
		m.awaitApplied("a", "x")
	})
}

func TestSinkRebalancesWithFewerConnectionsThanPartitions(t *testing.T) {
	for name, protocol := range map[string][]kgo.Opt{"classic": nil, "KIP-848": {kgo.ServerSideBalancer(), kgo.Balancers(kgo.RangeBalancer())}} {
		t.Run(name, func(t *testing.T) {
			const partitions = 6
			inVirtualTime(t, partitions, func(t *testing.T, f *fixture) {
				f.exec(createApplied)
				start := func() *member {
					return f.newMember(func(c *pgxpool.Config) { c.MaxConns = 1 }).startSink(postgres.Sink{}, persistence.Kafka(protocol...))
				}
				rounds := 0
				produce := func() (want []string) {
					for p := range int32(partitions) {
						f.Produce(p, strconv.Itoa(rounds))
						for i := range rounds + 1 {
							want = append(want, strconv.Itoa(i))
						}
					}
					rounds++
					return want
				}
				first := start()
				first.awaitApplied(produce()...)
				restore := f.backUpSink()
				second := start()
				produce()
				f.eventually("both members have partitions", func() bool { return len(second.module.Health().Partitions) == partitions/2 })
				f.cluster.ShufflePartitionLeaders()
				second.awaitApplied(produce()...)
				restore()
				produce()
				require.NoError(t, first.stop())
				second.awaitApplied(produce()...)
			})
		})
	}
}

// Partitions share no rows here, so the positions must not make their transactions conflict.
func TestSinkWithSerializableIsolation(t *testing.T) {
	const partitions = 3
	f := inRealTime(t, partitions)
	f.exec(createApplied)
	var calls atomic.Int32
	all := make(chan struct{})
	start := func(apply func(context.Context, *postgres.Tx) error) *member {
		return f.newMember(func(c *pgxpool.Config) { c.ConnConfig.RuntimeParams["default_transaction_isolation"] = "serializable" }).
			startSink(postgres.Sink{Apply: func(ctx context.Context, tx *postgres.Tx, events []*kgo.Record) error {
				if err := apply(ctx, tx); err != nil {
					return err
				}
				if calls.Add(1) == partitions {
					close(all)
				}
				<-all // the first transactions overlap
				return applyEvents(ctx, tx, events)
			}})
	}
	var seqscan atomic.Value
	m := start(func(ctx context.Context, tx *postgres.Tx) error {
		var setting string
		defer func() { seqscan.Store(setting) }()
		return tx.QueryRow(ctx, `SHOW enable_seqscan`).Scan(&setting)
	})
	m.awaitApplied()
	m.awaitReady()
	f.exec(`ANALYZE persistence.positions`) // the planner now prefers to scan the whole table
	for p := range int32(partitions) {
		f.Produce(p, "a")
	}
	m.awaitApplied("a", "a", "a")
	require.EqualValues(t, partitions, calls.Load())
	require.Equal(t, "on", seqscan.Load(), "Apply has the session's settings")
	require.NoError(t, m.stop())

	// Now each transaction reads what the others write.
	calls.Store(0)
	all = make(chan struct{})
	m = start(func(ctx context.Context, tx *postgres.Tx) error {
		_, err := tx.Exec(ctx, `SELECT count(*) FROM applied`)
		return err
	})
	for p := range int32(partitions) {
		f.Produce(p, "b")
	}
	m.awaitApplied("a", "b", "a", "b", "a", "b")
	require.Greater(t, int(calls.Load()), partitions)
}

func TestSinkRetriesDeadlock(t *testing.T) {
	f := inRealTime(t, 2)
	f.exec(createApplied + `; CREATE TABLE totals (key text PRIMARY KEY, n integer); INSERT INTO totals VALUES ('a', 0), ('b', 0)`)
	f.Produce(0, "a", "b")
	f.Produce(1, "b", "a")
	var locks, deadlocks atomic.Int32
	both := make(chan struct{})
	m := f.newMember().startSink(postgres.Sink{DeadLetters: "dead", Apply: func(ctx context.Context, tx *postgres.Tx, events []*kgo.Record) error {
		for _, e := range events {
			if _, err := tx.Exec(ctx, `UPDATE totals SET n = n + 1 WHERE key = $1`, string(e.Key)); err != nil {
				deadlocks.Add(1)
				return err
			}
			if locks.Add(1) == 2 {
				close(both)
			}
			<-both
		}
		return applyEvents(ctx, tx, events)
	}})
	m.awaitApplied("a", "b", "b", "a")
	require.Positive(t, deadlocks.Load())
	require.Equal(t, []int{2, 2}, queryAll[int](f, `SELECT n FROM totals`))
}

func TestSinkRefusesInvalidInputs(t *testing.T) {
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		require.ErrorContains(t, f.newMember().startSink(postgres.Sink{DeadLetters: f.Input}).wait(), "which is an input")
		require.ErrorContains(t, f.newMember().startSink(postgres.Sink{Schema: "other"}).wait(), "call Migrate")
		m := f.newMember()
		require.ErrorContains(t, m.start((&postgres.Sink{Name: "n", Pool: m.pool, Apply: applyEvents}).Run).wait(), "use Stateless")
	})
}

func TestSinkKeepsTextAsText(t *testing.T) {
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		sink := postgres.Sink{Name: `a'b\"persistence"`, Schema: `O'Neil "x"; --`}
		require.NoError(t, sink.Schema.Migrate(f.Ctx, f.db))
		f.exec(createApplied)
		f.Produce(0, "a", "b")
		f.SetOffset(0, 1)
		f.followSinkAdvice(f.newMember().startSink(sink).wait())
		f.newMember().startSink(sink)
		f.eventually("the event is applied", func() bool { return len(f.applied()) > 0 })
		require.Equal(t, []string{"b"}, f.applied())
		require.Equal(t, sink.Name, queryOne[string](f, `SELECT sink FROM `+pgx.Identifier{string(sink.Schema), "positions"}.Sanitize()))
	})
}
