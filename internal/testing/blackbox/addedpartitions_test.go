package blackbox

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

func TestALargeInputIsCountedWithoutItsMetadata(t *testing.T) {
	processTest(t, 40, func(t *testing.T, w *kit.Env) {
		network := w.NewNetwork()
		p := startSequential(w, countRecord, refuseSplits, persistence.Kafka(network.Opt()))
		time.Sleep(20 * time.Second)

		const transactions = 100
		from := network.Mark()
		for range transactions {
			sendBy(w, persistence.Murmur2, "k", 1)
			time.Sleep(20 * time.Millisecond)
		}
		require.Greater(t, network.Count(from, kmsg.EndTxn), transactions/2)
		require.Less(t, network.Count(from, kmsg.Metadata), transactions/5)

		states := countStates(w)
		w.Grow(w.Input, 1)
		sendBy(w, persistence.Murmur2, "other", 40)
		require.ErrorIs(t, p.result(t), persistence.ErrPartitionMismatch)
		require.ErrorContains(t, p.err, "stop the producers")
		require.Equal(t, 1, strings.Count(p.err.Error(), "has grown from"))
		require.Equal(t, states, countStates(w))
		require.Len(t, p.log.Lines("has grown from"), 2, "the failure, and the line with which a member stops")
	})
}

func TestAddedPartitionsStopALoopWithAnyPartitionOnlyIfItsKeysHaveStates(t *testing.T) {
	countTotal := func(m *persistence.Module, r *kgo.Record) error {
		total, _, err := m.Recover(r.Context, []byte("total"))
		return errors.Join(err, m.Write(r.Context, total.Update(r, plusOne(total))))
	}
	anyPartition := persistence.InputPartitioner(persistence.AnyPartition)

	for name, c := range map[string]struct {
		process processFunc
		want    error
	}{
		"a total for each partition": {countTotal, nil},
		"a state for each key":       {countRecord, persistence.ErrPartitionMismatch},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 2, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "a")
				p := startSequential(w, c.process, anyPartition)
				time.Sleep(10 * time.Second)
				w.Grow(w.Input, 1)
				produceKeys(w, 0, "b")
				time.Sleep(10 * time.Second)
				require.ErrorIs(t, p.stop(t), c.want)

				w.Grow(w.State, 1)
				w.Admin = w.NewAdmin() // the old client knows only two partitions
				produceKeys(w, 2, "c")
				p = startSequential(w, c.process, anyPartition)
				time.Sleep(30 * time.Second)
				require.ErrorIs(t, p.stop(t), c.want)
				require.Equal(t, c.want == nil, len(w.Values(2)) == 1)
			})
		})
	}
}

func TestAfterARestartNoTimeoutMissesAnAddedPartitionUnderAnyPartition(t *testing.T) {
	timeOut := func(m *persistence.Module, r *kgo.Record) error { return m.Emit(r.Context, &kgo.Record{Topic: "out"}) }
	for name, orders := range map[string]namedProgram{
		"a deadline": func(m *persistence.Module) func(*kgo.Record) error {
			s := m.State[int]("orders")
			s.OnExpiry(func(r *kgo.Record, _ string, _ int) error { return timeOut(m, r) })
			return func(r *kgo.Record) error { return s.PutUntil(r, 1, r.Timestamp.Add(time.Minute)) }
		},
		"a tick": func(m *persistence.Module) func(*kgo.Record) error {
			m.OnTick(time.Minute, func(tick *kgo.Record) error {
				for _, err := range m.Scan(tick.Context, nil) {
					return errors.Join(err, timeOut(m, tick))
				}
				return nil
			})
			return func(r *kgo.Record) error { return countRecord(m, r) }
		},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 2, func(t *testing.T, w *kit.Env) {
				anyPartition := persistence.InputPartitioner(persistence.AnyPartition)
				produceKeys(w, 0, "ann")
				orders.run(t, w, 1, anyPartition)

				p := orders.start(w, anyPartition)
				time.Sleep(10 * time.Second)
				w.Grow(w.Input, 1)
				time.Sleep(90 * time.Second)

				require.ErrorIs(t, p.stop(t), persistence.ErrPartitionMismatch)
				require.Empty(t, outputValues(w))
			})
		})
	}
}
