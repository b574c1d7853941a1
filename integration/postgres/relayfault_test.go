package postgres_test

import (
	"context"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/postgres"
	"github.com/kafkafence/persistence/store"
)

func TestRelayFrozenWhileAnotherTakesOver(t *testing.T) {
	for name, at := range map[string]struct {
		statement string
		action    action
	}{
		"before reading":    {relayRead, freezeBefore},
		"before its commit": {relayRead, freezeAfter},
		"after its commit":  {relayDelete, freezeBefore},
		"after deleting":    {relayDelete, freezeAfter},
	} {
		t.Run(name, func(t *testing.T) {
			relayTest(t, func(t *testing.T, f *fixture) {
				f.enqueueValues("a", "b")
				zombie := f.newMember()
				freeze := zombie.link.next(at.statement, at.action)
				zombie.runRelay(postgres.Relay{})
				freeze.await()
				heartbeats := zombie.makeZombie()

				f.enqueueValues("c")
				next := f.runRelay()
				next.awaitRelayed("a", "b", "c")
				paused := next.link.next(relayRead, freezeBefore)
				paused.await()
				f.enqueueValues("d")
				freeze.release()
				time.Sleep(time.Second)
				require.Equal(t, 1, f.outboxWaiting())
				require.Equal(t, []string{"a", "b", "c"}, f.relayedValues(relayOutput))

				// The zombie must not mistake the other's progress for a mismatch.
				paused.release()
				heartbeats.Release()
				require.NoError(t, next.stop())
				f.enqueueValues("e")
				zombie.awaitRelayed("a", "b", "c", "d", "e")
			})
		})
	}
}

func TestRelayKilledAfterItsCommit(t *testing.T) {
	for name, options := range map[string]func() []persistence.Option{
		"classic": func() []persistence.Option { return nil },
		"KIP-848": func() []persistence.Option { return []persistence.Option{persistence.Kafka(kgo.ServerSideBalancer())} },
		"local store": func() []persistence.Option {
			return []persistence.Option{persistence.LocalStore(store.Memory(1 << 20))}
		},
	} {
		t.Run(name, func(t *testing.T) {
			relayTest(t, func(t *testing.T, f *fixture) {
				// There are more than nine batches, because a local store sorts their numbers as text.
				var want []string
				for i := range 12 {
					want = append(want, strconv.Itoa(i))
				}
				f.enqueueValues(want...)
				restore := f.backUpLibraryTables()
				m := f.newMember().runRelay(postgres.Relay{MaxBatch: 1}, options()...)
				m.awaitRelayed(want...)
				restore()
				m.awaitRelayed(want...)

				deletion := m.link.next(relayDelete, freezeBefore)
				f.enqueueValues("published", "waiting")
				deletion.await()
				m.kill()
				deletion.release()
				require.Equal(t, 2, f.outboxWaiting())
				f.runRelay(options()...).awaitRelayed(append(want, "published", "waiting")...)
			})
		})
	}
}

func TestRelayResolvesLostRequestsAndAnswers(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		m := f.runRelay()
		m.awaitReady()
		var want []string
		publish := func(await func()) {
			t.Helper()
			want = append(want, strconv.Itoa(len(want)))
			f.enqueueValues(want[len(want)-1])
			await()
			m.awaitRelayed(want...)
		}
		for _, statement := range []string{relayRead, relayDelete} {
			publish(m.link.next(statement, cutBefore).await)
			publish(m.link.next(statement, loseAnswer).await)
		}
		for _, a := range []kit.Action{kit.LoseRequest, kit.LoseReply} {
			publish(m.kafka.Next(kmsg.Produce, a).Await)
			publish(m.kafka.Next(kmsg.EndTxn, a).Await)
			publish(m.kafka.Next(kmsg.EndTxn, a).NonRetriable().Await)
		}

		// The outcome stays unknown for longer than the library tries to resolve it.
		var ended atomic.Bool
		answers := m.kafka.AllThat(kmsg.EndTxn, kit.LoseReply, func(kmsg.Request) bool { ended.Store(true); return true })
		lookups := m.kafka.AllThat(kmsg.OffsetFetch, kit.LoseRequest, func(kmsg.Request) bool { return ended.Load() })
		publish(func() {
			answers.Await()
			time.Sleep(100 * time.Second)
			answers.Release()
			lookups.Release()
		})
	})
}

func TestRelayWaitsOutAnOutage(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		m := f.newMember()
		m.link.disconnect()
		m.runRelay(postgres.Relay{})
		var want []string
		for _, when := range []string{"at the start", "later"} {
			m.link.disconnect()
			f.enqueueValues(when)
			time.Sleep(20 * time.Second)
			h := m.module.Health()
			require.ErrorIs(t, h.Ready(), errLinkDown, when)
			require.NoError(t, h.Alive(), when)
			require.False(t, m.external().Held, when)

			m.link.reconnect()
			want = append(want, when)
			m.awaitRelayed(want...)
			f.eventually("the health is clear", func() bool { return m.external() == persistence.ExternalHealth{} })
		}

		commit := m.kafka.Next(kmsg.EndTxn, kit.Hold)
		f.exec(`INSERT INTO persistence.outbox (topic, enqueued_at) VALUES ('published', now() - interval '1 hour')`)
		commit.Await()
		require.WithinDuration(t, time.Now().Add(-time.Hour), m.external().Oldest, time.Minute)
		commit.Release()
		m.awaitEmptyOutbox()

		m.link.disconnect()
		f.eventually("the outage shows", func() bool { return m.external().Err != nil })
		require.NoError(t, m.stop())
	})
}

func TestRelayRefusesSecondGroup(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		first := f.runRelay()
		first.awaitReady()
		f.withOtherGroup(1).runRelay().awaitRelayMismatch(f.Group)

		// The first group goes on, even if an operator has cleared its name.
		f.exec(`UPDATE persistence.relay SET publisher = ''`)
		f.enqueueValues("a")
		first.awaitRelayed("a")
		require.NoError(t, first.stop())

		// A renamed group keeps the receipts.
		f.followRelayAdvice(f.runRelay(persistence.Kafka(kgo.ConsumerGroup("renamed"))).awaitRelayMismatch("is published by"))
		f.enqueueValues("b")
		renamed := f.runRelay(persistence.Kafka(kgo.ConsumerGroup("renamed")))
		renamed.awaitRelayed("a", "b")
	})
}

// On a mirror that lags, the relay has another name and also lacks receipts. Adopting the name must not hide the loss.
func TestRenamedRelayStillReportsLostReceipts(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		f.enqueueValues("a")
		m := f.runRelay()
		m.awaitRelayed("a")

		f.exec(`UPDATE persistence.relay SET publisher = 'other' || publisher, batch = batch + 1`)
		f.enqueueValues("b")
		f.followRelayAdvice(m.awaitRelayMismatch("is published by"))
		f.followRelayAdvice(f.runRelay().awaitRelayMismatch("Kafka has lost records"))
		f.runRelay().awaitRelayed("a", "b")
	})
}

func TestRelayHoldsUntilSinkReplays(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		sinks := f.withOtherGroup(1)
		sink := sinks.newMember().runEmittingSink()
		sinks.Produce(0, "a")
		sinks.awaitSinkAtEnd()
		restore := f.backUpLibraryTables()
		m := f.newMember().runRelay(postgres.Relay{MaxBatch: 3})
		sinks.Produce(0, "b", "c")
		sinks.awaitSinkAtEnd()
		want := []string{"a.0", "a.1", "b.0", "b.1", "c.0", "c.1"}
		m.awaitRelayed(want...)

		require.NoError(t, sink.stop())
		restore()
		f.enqueueValues("new")
		require.ErrorContains(t, m.awaitRelayHold(), "accept_lost")
		time.Sleep(10 * time.Second)
		h := m.module.Health()
		require.ErrorContains(t, h.Ready(), "on hold")
		require.NoError(t, h.Alive())
		require.NotZero(t, m.external().Oldest)
		require.Equal(t, want, f.relayedValues(relayOutput))

		sinks.Produce(0, "d")
		sinks.newMember().runEmittingSink()
		sinks.awaitSinkAtEnd()
		m.awaitRelayed(append(want, "new", "d.0", "d.1")...)
		require.False(t, m.external().Held)
	})
}

func TestRelayHoldsUntilLossIsAccepted(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		f.enqueueValues("kept")
		restore := f.backUpLibraryTables()
		f.enqueueValues("lost 1", "lost 2")
		m := f.newMember().runRelay(postgres.Relay{MaxBatch: 2})
		m.awaitRelayed("kept", "lost 1", "lost 2")
		restore()
		f.enqueueValues("new")
		f.followRelayAdvice(m.awaitRelayHold())
		m.awaitRelayed("kept", "lost 1", "lost 2", "new")

		require.Equal(t, []string{"lost", "lost"}, queryAll[string](f, `SELECT error FROM persistence.outbox`))
		_, err := f.db.Exec(f.Ctx, `UPDATE persistence.outbox SET error = NULL`)
		require.ErrorContains(t, err, "outbox_topic_check", "a reserved ID is not a row to retry")

		// No acceptance covers a future loss.
		f.exec(`UPDATE persistence.relay SET accept_lost = 1000`)
		restore = f.backUpLibraryTables()
		f.enqueueValues("lost 3")
		m.awaitEmptyOutbox()
		restore()
		m.awaitRelayHold()
		require.NoError(t, m.stop())
	})
}

func TestRelayPublishesNothingTwiceIfLossIsAcceptedBeforeSinkReplays(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		sinks := f.withOtherGroup(1)
		sink := sinks.newMember().runEmittingSink()
		sink.awaitReady()
		restore := f.backUpLibraryTables()
		m := f.newMember().runRelay(postgres.Relay{MaxBatch: 3})
		sinks.Produce(0, "a", "b")
		sinks.awaitSinkAtEnd()
		m.awaitRelayed("a.0", "a.1", "b.0", "b.1")
		require.NoError(t, sink.stop())

		restore()
		hold := m.awaitRelayHold()
		require.Regexp(t, `lacks (3 rows .* possibly 1 rows .* emitted 3|2 rows .* possibly 2 rows .* emitted 2) `, hold.Error())
		f.followRelayAdvice(hold)
		m.awaitReady()
		sinks.Produce(0, "c")
		sinks.newMember().runEmittingSink()
		sinks.awaitSinkAtEnd()
		m.awaitRelayed("a.0", "a.1", "b.0", "b.1", "c.0", "c.1")
	})
}

func TestRelayHoldsIfReplayDecidesDifferently(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		sinks := f.withOtherGroup(1)
		var decision atomic.Value
		decision.Store("accepted")
		sinks.newMember().startSink(postgres.Sink{Apply: func(_ context.Context, tx *postgres.Tx, events []*kgo.Record) error {
			tx.Emit(events[0], relayRecords(decision.Load().(string))[0])
			return nil
		}}).awaitReady()
		restore := f.backUpLibraryTables()
		m := f.runRelay()
		sinks.Produce(0, "order")
		sinks.awaitSinkAtEnd()
		m.awaitRelayed("accepted")

		decision.Store("rejected")
		restore()
		sinks.awaitSinkAtEnd()
		time.Sleep(5 * time.Second)
		f.followRelayAdvice(m.awaitRelayHold())
		m.awaitRelayed("accepted", "rejected")
	})
}

// Batch numbers start again with new receipts, so a backup's number alone does not say what it has published.
func TestRelayStopsAtBackupFromEarlierReceipts(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		m := f.runRelay()
		m.awaitReady()
		require.NoError(t, m.stop())
		f.enqueueValues("a")
		restore := f.backUpLibraryTables()
		m = f.runRelay()
		m.awaitRelayed("a")
		require.NoError(t, m.stop())

		restore()
		f.DeleteGroup()
		err := f.runRelay(persistence.OnMismatch(persistence.OffsetMissing, persistence.Rebuild)).awaitRelayMismatch("other receipts")
		require.Equal(t, []string{"a"}, f.relayedValues(relayOutput))
		f.followRelayAdvice(err)
		m = f.runRelay()
		m.awaitRelayed("a", "a")
		restore()
		m.awaitRelayMismatch("other receipts")
	})
}

func TestRelayStopsAtBackupWhoseBatchNumbersWereUsedAgain(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		beforeFirstRelay := f.backUpLibraryTables()
		m := f.runRelay()
		m.awaitReady()
		f.exec(`UPDATE persistence.relay SET batch = 1`) // as if Kafka had lost that batch
		err := m.awaitRelayMismatch("receipts end at 0")
		beforeAdoption := f.backUpLibraryTables()
		f.followRelayAdvice(err)
		f.enqueueValues("a")
		m = f.runRelay()
		m.awaitRelayed("a")
		beforeAdoption()
		m.awaitRelayMismatch("other receipts")
		beforeFirstRelay()
		f.runRelay().awaitRelayMismatch("other receipts")
	})
}

func TestFrozenRelayDeletesNothingOnceOtherReceiptsAreAdopted(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		f.enqueueValues("a")
		old := f.newMember()
		deletion := old.link.next(relayDelete, freezeBefore)
		old.runRelay(postgres.Relay{})
		deletion.await()
		other := f.withOtherGroup(1)
		f.followRelayAdvice(other.runRelay().awaitRelayMismatch("other receipts"))
		deletion.release()
		old.awaitRelayMismatch("other receipts")
		require.Zero(t, queryOne[int](f, `SELECT batch FROM persistence.relay`))
		other.runRelay().awaitRelayed("a", "a")
	})
}

func TestIdleMembersStopWhileDatabaseHangs(t *testing.T) {
	f := inRealTime(t, 1)
	for _, m := range []*member{f.runRelay(), f.withOtherGroup(1).startSink()} {
		m.awaitReady()
		query := m.link.next("SELECT", freezeBefore)
		query.await()
		m.link.blackhole()
		query.release()
		require.NoError(t, m.stop())
	}
}

// The relay cancels its work half a second into a release, which must not end Run.
func TestRelaySurvivesRebalanceWhileItsBatchIsQueued(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		eager := persistence.Kafka(kgo.Balancers(kgo.RangeBalancer()), kgo.HeartbeatInterval(100*time.Millisecond))
		m := f.runRelay(eager)
		m.awaitReady()
		offsetCommit := m.kafka.Next(kmsg.EndTxn, kit.Hold)
		f.Produce(0, "ignored")
		offsetCommit.Await()
		f.enqueueValues("a")
		f.eventually("the relay has read the row", func() bool { return !m.external().Oldest.IsZero() })
		f.runRelay(eager)
		time.Sleep(2 * time.Second)
		offsetCommit.Release()
		m.awaitRelayed("a")
	})
}

func TestRelayReceiptsExpire(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		r := postgres.Relay{MaxBatch: 1, Retention: 2 * time.Second}
		f.enqueueValues("a", "b", "c")
		restore := f.backUpLibraryTables()
		m := f.newMember().runRelay(r)
		m.awaitRelayed("a", "b", "c")
		require.Len(t, f.relayBatchSizes(), 3)
		require.NoError(t, m.stop())

		time.Sleep(3 * time.Second)
		f.enqueueValues("d")
		m = f.newMember().runRelay(r)
		m.awaitRelayed("a", "b", "c", "d")
		require.Len(t, f.relayBatchSizes(), 2)
		require.Zero(t, queryOne[int](f, `SELECT count(*) FROM persistence.outbox`))

		// A restore from before the receipts stops the relay. Its advice repeats only the rows without a receipt.
		restore()
		f.followRelayAdvice(m.awaitRelayMismatch("receipts start at 3"))
		require.Len(t, f.Read(relayOutput, 0), 4)
		m = f.newMember().runRelay(r)
		f.followRelayAdvice(m.awaitRelayHold())
		m.awaitRelayed("a", "b", "c", "d", "a", "b")
	})
}

func TestRelayKeepsReceiptWhoseDeletionWasDelayed(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		f.enqueueValues("a", "b")
		m := f.newMember()
		deletion := m.link.next(relayDelete, freezeBefore)
		m.runRelay(postgres.Relay{MaxBatch: 1, Retention: 2 * time.Second})
		deletion.await()
		time.Sleep(5 * time.Second)
		restore := f.backUpLibraryTables()
		deletion.release()
		m.awaitRelayed("a", "b")
		restore() // goes back less than Retention
		m.awaitRelayed("a", "b")
	})
}

func TestRelayStopsWithoutItsReceipts(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		f.enqueueValues("a")
		m := f.runRelay()
		m.awaitRelayed("a")
		require.NoError(t, m.stop())
		f.exec(`UPDATE persistence.relay SET accept_lost = 1`)
		f.enqueueValues("b")

		// The module notices first, as long as the group remembers the topic.
		f.Recreate(f.State)
		require.ErrorAs(t, f.runRelay().wait(), new(*persistence.MismatchError))
		f.DeleteGroup()
		f.followRelayAdvice(f.runRelay().awaitRelayMismatch("other receipts"))
		require.Zero(t, queryOne[int](f, `SELECT accept_lost FROM persistence.relay`), "batch 1 is used again")
		m = f.runRelay()
		m.awaitRelayed("a", "b")

		f.exec(`UPDATE persistence.relay SET batch = 7`)
		f.followRelayAdvice(m.awaitRelayMismatch("receipts end at 1"))
		m = f.runRelay()
		m.awaitReady()

		f.exec(`DELETE FROM persistence.relay`)
		f.enqueueValues("c")
		f.followRelayAdvice(m.awaitRelayMismatch("is empty"))
		f.runRelay().awaitRelayed("a", "b", "c")
	})
}

func TestRelayRepeatsItsDiagnosisUntilTheOperatorActs(t *testing.T) {
	for text, change := range map[string]string{
		"Kafka has lost records": `UPDATE persistence.relay SET batch = batch + 1`,
		"another outbox":         `UPDATE persistence.relay SET id = gen_random_uuid()`,
		"is published by":        `UPDATE persistence.relay SET publisher = 'other' || publisher`,
		"is empty":               `DELETE FROM persistence.relay`,
	} {
		t.Run(text, func(t *testing.T) {
			relayTest(t, func(t *testing.T, f *fixture) {
				f.enqueueValues("a")
				m := f.runRelay()
				m.awaitRelayed("a")
				f.exec(change)
				first := m.awaitRelayMismatch(text)
				for range 2 {
					require.EqualError(t, f.runRelay().wait(), first.Error())
				}
				f.followRelayAdvice(first)
				f.enqueueValues("b")
				f.runRelay().awaitRelayed("a", "b")
			})
		})
	}
}
