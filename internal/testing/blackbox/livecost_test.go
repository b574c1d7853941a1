package blackbox

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func copyEvent(m *persistence.Module, event *kgo.Record, out string) error {
	state, _, err := m.Recover(event.Context, event.Key)
	if err != nil || state.Contains(event) {
		return err
	}
	return m.Apply(event.Context, persistence.Batch{
		Snapshots: []persistence.Snapshot{state.Update(event, []byte("seen"))},
		Outputs:   []*kgo.Record{{Topic: out, Key: event.Key}},
	})
}

// copyWithBlockingWrites has a goroutine for each event, so the events must have distinct keys.
func copyWithBlockingWrites(ctx context.Context, m *persistence.Module, out string) error {
	return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
		ctx, fail := context.WithCancelCause(ctx)
		defer fail(nil)
		var workers sync.WaitGroup
		defer workers.Wait()

		for {
			events, err := p.Poll(ctx)
			if err != nil {
				return cmp.Or(context.Cause(ctx), err)
			}
			for _, event := range events {
				workers.Go(func() {
					err := copyEvent(m, event, out)
					if err == nil {
						err = p.Done(event)
					}
					if err != nil {
						fail(err)
					}
				})
			}
		}
	})
}

func copyAtomically(ctx context.Context, m *persistence.Module, out string) error {
	return m.ProcessAtomically(ctx, func(event *kgo.Record) error { return copyEvent(m, event, out) })
}

func copySequentially(ctx context.Context, m *persistence.Module, out string) error {
	return m.ProcessSequentially(ctx, func(event *kgo.Record) error { return copyEvent(m, event, out) })
}

// liveCost describes a member under 2,000 events a second, and a single event two seconds later.
type liveCost struct {
	transactions, fetches float64 // per second
	median, loneLatency   time.Duration
	idleLatency           time.Duration // of a single event before that traffic
}

func measureLiveCost(t *testing.T, partitions int32, service pacedService, opts ...persistence.Option) (c liveCost) {
	withIdleMember(t, partitions, time.Millisecond, service, opts, func(m *pacedMember) {
		reader := m.newOutputReader()
		m.sendRandomly(reader, 20, 10) // opens the connections
		c.idleLatency = m.sendRandomly(reader, 1, 1)
		m.sendRandomly(reader, 3000, 2000)

		mark, began := m.network.Mark(), time.Now()
		c.median = m.sendRandomly(reader, 600, 2000)
		seconds := time.Since(began).Seconds()
		c.transactions = float64(m.network.Count(mark, kmsg.EndTxn)) / seconds
		c.fetches = float64(m.network.Count(mark, kmsg.Fetch)) / seconds

		time.Sleep(2 * time.Second)
		c.loneLatency = m.sendRandomly(reader, 1, 1)
	})
	t.Logf("%+v", c)
	require.LessOrEqual(t, c.loneLatency, c.idleLatency, "an event that arrives alone waits for nothing")
	return c
}

func TestFrequentBlockingWritesShareTransactions(t *testing.T) {
	tier.Long(t)
	for _, partitions := range []int32{2, 6} {
		t.Run(fmt.Sprint(partitions, " partitions"), func(t *testing.T) {
			cost := measureLiveCost(t, partitions, copyWithBlockingWrites)
			require.Less(t, cost.transactions, 340.0, "a transaction takes three round trips, so that is one at a time")
			require.Greater(t, cost.fetches, 500.0, "a loop whose writes block is never delayed")
		})
	}
}

func TestPollsArePacedWhereCommitsAre(t *testing.T) {
	tier.Long(t)
	for name, service := range map[string]pacedService{"flow": pacedServices["flow"], "atomic calls": copyAtomically, "sequential calls": copySequentially} {
		t.Run(name, func(t *testing.T) {
			cost := measureLiveCost(t, 6, service)
			require.LessOrEqual(t, cost.transactions, 60.0)
			require.LessOrEqual(t, cost.fetches, 110.0)
			require.Less(t, cost.median, 35*time.Millisecond)
		})
	}
}

func TestPollsAreNotPacedWithoutAnIntervalOrUnderRun(t *testing.T) {
	tier.Long(t)
	require.Greater(t, measureLiveCost(t, 2, copyAtomically, unpaced...).fetches, 500.0)

	// A handler's writes block, so it must not wait for its records too.
	require.Greater(t, measureLiveCost(t, 2, copyWithBlockingWrites, persistence.TransactionInterval(20*time.Millisecond)).fetches, 500.0)
}
