package postgres_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/postgres"
)

// relayReadAhead identifies the read that runs while Kafka commits the previous batch.
const relayReadAhead = "id NOT IN"

func TestRelayReadsAheadRowsThatCommitBehindItsBatch(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		long := f.beginEnqueue("late")
		f.enqueueValues("a", "b")
		m := f.newMember()
		ahead := m.link.next(relayReadAhead, freezeBefore)
		m.runRelay(postgres.Relay{MaxBatch: 2})
		ahead.await()
		require.NoError(t, long.Commit(f.Ctx))
		f.enqueueValues("next", "last")
		ahead.release()
		m.awaitRelayed("a", "b", "late", "next", "last")
	})
}

func TestRelayUsesOnlyARecentReadAhead(t *testing.T) {
	for want, delay := range map[string]time.Duration{"old": 0, "corrected": 2 * time.Second} {
		t.Run(want, func(t *testing.T) {
			relayTest(t, func(t *testing.T, f *fixture) {
				f.enqueueValues("a", "old")
				m := f.newMember()
				deletion := m.link.next(relayDelete, freezeBefore)
				m.runRelay(postgres.Relay{MaxBatch: 1})
				deletion.await()
				f.exec(`UPDATE persistence.outbox SET value = 'corrected' WHERE value = 'old'`)
				time.Sleep(delay)
				deletion.release()
				m.awaitRelayed("a", want)
			})
		})
	}
}

func TestRelayDropsAReadAheadAfterAFault(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		m := f.newMember().runRelay(postgres.Relay{MaxBatch: 1})
		var want []string
		for _, statement := range []string{relayReadAhead, relayDelete} {
			for _, a := range []action{cutBefore, loseAnswer} {
				synctest.Wait()
				fault := m.link.next(statement, a)
				f.enqueueValues("a", "b", "c")
				fault.await()
				want = append(want, "a", "b", "c")
				m.awaitRelayed(want...)
			}
		}
	})
}

func TestRelayDropsAReadAheadAfterARefusal(t *testing.T) {
	for name, update := range relayRefusals {
		t.Run(name, func(t *testing.T) {
			relayTest(t, func(t *testing.T, f *fixture) {
				f.enqueueValues("a", "bad", "b", "c", "d")
				f.spoilOutboxRows(update)
				require.Error(t, f.newMember().runRelay(postgres.Relay{MaxBatch: 3}).wait())
				require.Equal(t, []string{"a"}, f.relayedValues(relayOutput))
				f.newMember().runRelay(postgres.Relay{MaxBatch: 3, SetAside: true}).awaitRelayed("a", "b", "c", "d")
			})
		})
	}
}

func TestRelayReturnsToFullBatchesAfterALargeRow(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		f.enqueueValues("too large")
		f.fillOutbox(12_001)
		f.newMember().runRelay(postgres.Relay{MaxBytes: 1}).awaitEmptyOutbox()
		require.Equal(t, []int{1, 1000, 2000, 4000, 5000, 1}, f.relayBatchSizes())
	})
}

func TestRelayLowersItsDefaultBatchIfTheReceiptIsTooLarge(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		f.fillOutbox(4500)
		f.newMember().runRelay(postgres.Relay{}, persistence.Kafka(kgo.ProducerBatchMaxBytes(64<<10))).awaitEmptyOutbox()
		require.Equal(t, []int{1000, 1000, 1000, 1000, 500}, f.relayBatchSizes())
	})
}
