package persistence

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/internal/consumer"
	"github.com/kafkafence/persistence/internal/hanging"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// inspectionInterval is how often a member looks for transactions that stay open.
const inspectionInterval = 2 * time.Second

// inspectionLoop completes or reports the transactions that block this member's partitions. It
// returns when ctx ends.
func (m *Module) inspectionLoop(ctx context.Context) {
	var pending []*Partition
	wait.Every(ctx, inspectionInterval, func() {
		starting := slices.DeleteFunc(m.assigned.Handles(), func(p *Partition) bool { return !p.isStarting() })
		m.producers.Guard.Watch(m.snapshotPartitions(starting)...)
		before := pending
		if pending = withPendingOffset(ctx, starting); len(pending) > 0 {
			m.producers.Guard.WatchOffsets(ctx)
		}
		m.producers.Guard.Inspect(ctx)
		m.reportPendingOffsets(ctx, withPendingOffset(ctx, before))
	})
}

// isStarting reports whether the partition is in its takeover or recovery.
func (p *Partition) isStarting() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.reason == nil && !p.mu.polled
}

// withPendingOffset selects the partitions whose takeover waits for a stable offset.
func withPendingOffset(ctx context.Context, partitions []*Partition) []*Partition {
	ctx, cancel := context.WithTimeout(ctx, wire.LookTimeout)
	defer cancel()
	pending := make([]*Partition, len(partitions))
	var lookups sync.WaitGroup
	for i, p := range partitions {
		lookups.Go(func() {
			if !p.served() && slices.ContainsFunc(p.inputs.All, func(in *consumer.InputPartition) bool {
				_, err := in.Topic.Committed.Get(ctx, p.id)
				return errors.Is(err, kerr.UnstableOffsetCommit)
			}) {
				pending[i] = p
			}
		})
	}
	lookups.Wait()
	return slices.DeleteFunc(pending, func(p *Partition) bool { return p == nil })
}

// reportPendingOffsets publishes why takeovers wait, and logs each new reason.
func (m *Module) reportPendingOffsets(ctx context.Context, waiting []*Partition) {
	if len(waiting) == 0 {
		m.pendingOffsets.Store(nil)
		return
	}
	err := hanging.Finder{Client: m.reader, Prefix: m.cfg.prefix}.ExplainPending(ctx, m.cfg.user.Group, inspectionInterval)
	reasons := make(map[*Partition]error)
	for _, p := range waiting {
		if logged := p.pendingOffset(); logged == nil || logged.Error() != err.Error() {
			p.log.Warn("the takeover is waiting for a stable offset", "error", err)
		}
		reasons[p] = err
	}
	m.pendingOffsets.Store(&reasons)
}

func (p *Partition) pendingOffset() error {
	if reasons := p.m.pendingOffsets.Load(); reasons != nil && !p.served() {
		return (*reasons)[p]
	}
	return nil
}

// blockingTransaction describes the transaction that holds up the partition, or returns nil. It
// sends no request. The caller must not hold p.mu.
func (p *Partition) blockingTransaction() error {
	return cmp.Or(p.m.producers.Guard.Err(p.id), p.pendingOffset())
}
