package blackbox

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

var errNewer = errors.New("the state is of version 2")

// poll polls and discards records until the ownership ends.
func poll(ctx context.Context, p *persistence.Partition) error {
	for {
		if _, err := p.Poll(ctx); err != nil {
			return err
		}
	}
}

// lineCounter counts the log lines that contain a text.
type lineCounter struct {
	text string
	n    atomic.Int32
}

func (l *lineCounter) Write(line []byte) (int, error) {
	if strings.Contains(string(line), l.text) {
		l.n.Add(1)
	}
	return len(line), nil
}

// A handler refuses one of two partitions after it has polled.
func TestAHandlerMayRefuseItsPartition(t *testing.T) {
	inVirtualTime(t, 2, func(w *kit.Env, _ *kfake.Cluster) {
		w.Produce(0, "a", "b")
		w.Seed()
		before := w.Committed(0)
		n := w.NewNetwork()
		refusals := &lineCounter{text: "partition refused"}
		served, calls := make(chan struct{}), atomic.Int32{}
		var released atomic.Value
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			if p.ID() == 1 {
				close(served)
				return poll(ctx, p)
			}
			calls.Add(1)
			if _, err := p.Poll(ctx); err != nil {
				return err
			}
			return errdefs.RefusePartition(errNewer)
		}, []kgo.Opt{n.Opt()}, persistence.Logger(slog.New(slog.NewTextHandler(refusals, nil))),
			persistence.WithTrace(persistence.Trace{GivenUp: func(i persistence.GiveUpInfo) { released.CompareAndSwap(nil, i) }}))
		<-served
		w.Eventually("only partition 0 is refused", func() bool {
			h := m.Module.Health()
			return len(h.Partitions) == 2 && h.Partitions[0].Stage == persistence.StageRefused && h.Partitions[1].Stage == persistence.StageServing
		})
		h := m.Module.Health()
		require.ErrorIs(w, h.Partitions[0].Err, errNewer)
		require.ErrorIs(w, h.Ready(), errNewer)
		require.ErrorContains(w, h.Ready(), "partition 0: refused: refused by the handler: the state is of version 2")
		require.NoError(w, h.Alive())
		_, err := m.Module.Partition(0)
		require.ErrorIs(w, err, errNewer)
		require.EqualValues(w, 0, released.Load().(persistence.GiveUpInfo).Partition)
		require.ErrorIs(w, released.Load().(persistence.GiveUpInfo).Reason, errNewer)

		w.Produce(0, "c") // wakes the fetch that was in flight
		w.Produce(1, "d")
		w.Eventually("partition 1 is still served", func() bool { return m.Module.Health().Partitions[1].Stage == persistence.StageServing })
		time.Sleep(time.Second) // virtual
		mark := n.Mark()
		w.Produce(0, "d", "e")
		time.Sleep(20 * time.Second) // several times the recheck interval of other refused partitions
		for _, e := range n.Log(mark) {
			if r, ok := e.Request.(*kmsg.FetchRequest); ok {
				for _, topic := range r.Topics {
					for _, p := range topic.Partitions {
						require.NotZero(w, p.Partition, "the refused partition is still fetched")
					}
				}
			}
		}
		require.EqualValues(w, 1, calls.Load())
		require.EqualValues(w, 1, refusals.n.Load())
		require.Equal(w, before.Offset, w.Committed(0).Offset)
		began := time.Now()
		require.NoError(w, m.Stop())
		require.Less(w, time.Since(began), time.Second)
		require.Equal(w, before.Offset, w.Committed(0).Offset)
		require.Zero(w, w.Start(false).OwnAll(2)[0].Resume(), "another member can take the partition over")
	})
}

// An eager rebalance revokes and reassigns every partition.
func TestARefusedPartitionIsTakenOverWhenReassigned(t *testing.T) {
	inVirtualTime(t, 2, func(w *kit.Env, _ *kfake.Cluster) {
		eager := []kgo.Opt{kgo.Balancers(kgo.RangeBalancer())}
		var mu sync.Mutex
		calls := make(map[int32]int)
		handler := func(ctx context.Context, p *persistence.Partition) error {
			mu.Lock()
			calls[p.ID()]++
			first := calls[p.ID()] == 1
			mu.Unlock()
			if first {
				return errdefs.RefusePartition(errNewer)
			}
			return poll(ctx, p)
		}
		one := w.Handle(handler, eager)
		w.Eventually("both partitions are refused", func() bool {
			h := one.Module.Health()
			return len(h.Partitions) == 2 && h.Partitions[0].Stage == persistence.StageRefused && h.Partitions[1].Stage == persistence.StageRefused
		})
		two := w.Handle(handler, eager)
		w.Eventually("each member serves one partition", func() bool {
			return len(one.Module.Health().Partitions) == 1 && one.Module.Health().Ready() == nil && two.Module.Health().Ready() == nil
		})
		require.NoError(w, one.Stop())
		require.NoError(w, two.Stop())
	})
}

func TestRefusingARevokedPartitionIsNotAFailure(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		w.Produce(0, "a")
		advanced := make(chan struct{})
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			events, err := p.Poll(ctx)
			if err != nil {
				return err
			}
			if err := p.Advance(events[0]); err != nil {
				return err
			}
			close(advanced)
			<-p.Revoked()
			return errdefs.RefusePartition(errNewer)
		}, nil, persistence.CommitInterval(time.Hour))
		<-advanced
		require.NoError(w, m.Stop())
		require.EqualValues(w, 1, w.Committed(0).Offset, "the partition is released gracefully")
	})
}

// The reason may wrap ErrFenced from another module, which must not cause a reacquire.
func TestAPartitionIsRefusedOnceWhateverTheReason(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		var calls atomic.Int32
		m := w.Handle(func(context.Context, *persistence.Partition) error {
			calls.Add(1)
			return errdefs.RefusePartition(fmt.Errorf("of another service: %w", persistence.ErrFenced))
		}, nil)
		w.Eventually("the partition is refused", func() bool {
			h := m.Module.Health()
			return len(h.Partitions) == 1 && h.Partitions[0].Stage == persistence.StageRefused
		})
		time.Sleep(time.Minute) // virtual
		require.EqualValues(w, 1, calls.Load())
		require.NoError(w, m.Stop())
	})
}
