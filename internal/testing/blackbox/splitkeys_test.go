package blackbox

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/store"
)

const splitKeyWarning = "a key has been seen in two partitions"

// keyService is a loop or a flow that keeps a state for each record key. It ignores the key "ping", and a record
// without a value deletes its key. The loop also keeps a "total" in each partition.
type keyService struct {
	*kit.Env
	isFlow   bool
	hasStore bool
	log      *kit.LogRecorder
}

func withKeyServices(t *testing.T, partitions int32, test func(s *keyService)) {
	t.Parallel()
	for _, name := range []string{"loop", "flow", "loop with a store", "flow with a store"} {
		t.Run(name, func(t *testing.T) {
			processTest(t, partitions, func(_ *testing.T, w *kit.Env) {
				test(&keyService{Env: w, isFlow: strings.HasPrefix(name, "flow"), hasStore: strings.HasSuffix(name, "store"), log: w.LogRecorder()})
			})
		})
	}
}

func (s *keyService) start(opts ...persistence.Option) (_ *persistence.Module, stop func() error) {
	opts = append([]persistence.Option{refuseSplits, persistence.Logger(s.log.Logger())}, opts...)
	if s.hasStore {
		opts = append(opts, persistence.LocalStore(store.Memory(1<<20)))
	}
	if !s.isFlow {
		p := startSequential(s.Env, storeKeyAndTotal, opts...)
		return p.Module, func() error {
			p.cancel()
			<-p.ended
			return p.err
		}
	}

	f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], r *kgo.Record) error {
		switch {
		case string(r.Key) == "ping":
			k.Skip()
		case r.Value == nil:
			k.Delete()
		default:
			k.State++
		}
		return nil
	}})
	require.NoError(s, err)
	m := s.Handle(f.Handle, nil, opts...)
	return m.Module, m.Stop
}

func storeKeyAndTotal(m *persistence.Module, r *kgo.Record) error {
	if string(r.Key) == "ping" {
		return nil
	}
	for _, key := range []string{string(r.Key), "total"} {
		state, _, err := m.Recover(r.Context, []byte(key))
		if err != nil {
			return err
		}
		if err := m.Write(r.Context, state.Update(r, r.Value)); err != nil {
			return err
		}
	}
	return nil
}

// awaitCommits waits until the members are ready, and have committed the whole input.
func (s *keyService) awaitCommits(members ...*persistence.Module) {
	for _, m := range members {
		s.Eventually("the member is ready", func() bool {
			h := m.Health()
			return h.Ready() == nil && len(h.Partitions) == int(s.Partitions)/len(members)
		})
	}
	for id := range s.Partitions {
		s.Eventually("the input is committed", func() bool {
			time.Sleep(100 * time.Millisecond)
			return s.Committed(id).Offset == s.End(s.Input, id)
		})
	}
}

// run processes the input with a new member, and returns its Health.SplitKeys.
func (s *keyService) run(opts ...persistence.Option) string {
	m, stop := s.start(opts...)
	s.awaitCommits(m)
	finding := m.Health().SplitKeys
	require.NoError(s, stop())
	return finding
}

func TestAKeyInTwoPartitionsIsReportedOnce(t *testing.T) {
	withKeyServices(t, 3, func(s *keyService) {
		produceKeys(s.Env, 0, "ann ann")
		produceKeys(s.Env, 2, "ann ann")
		require.Contains(s, s.run(acceptSplits), `key "ann", partitions [0 2]: `+splitKeyWarning)
		require.Len(s, s.log.Lines("level=WARN", splitKeyWarning, `key=ann partitions="[0 2]"`), 1)

		produceKeys(s.Env, 0, "ann")
		require.Contains(s, s.run(), `key "ann", partitions [0 2]`, "the states are still split after a restart")
	})
}

func TestDerivedIgnoredAndDeletedKeysAreNotSplit(t *testing.T) {
	withKeyServices(t, 3, func(s *keyService) {
		produceKeys(s.Env, 0, "ann")
		require.NoError(s, s.Admin.ProduceSync(s.Ctx, &kgo.Record{Topic: s.Input, Key: []byte("ann")}).FirstErr())
		for range 2 {
			for id := range s.Partitions {
				produceKeys(s.Env, id, fmt.Sprint("ping only-", id))
			}
			require.Empty(s, s.run())
			produceKeys(s.Env, 1, "ann")
		}
		require.False(s, s.log.Has("two partitions"))
	})
}

func TestAnyPartitionAllowsAKeyInSeveralPartitions(t *testing.T) {
	withKeyServices(t, 2, func(s *keyService) {
		produceKeys(s.Env, 0, "rates")
		produceKeys(s.Env, 1, "rates")
		require.Empty(s, s.run(persistence.InputPartitioner(persistence.AnyPartition)))
	})
}
