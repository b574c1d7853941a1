package commit

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
)

// ownProducer replaces the partition's own producer after a failure. That ends its open transaction, and makes the brokers
// reject its delayed requests. Only the goroutine that commits uses it, except that any goroutine may set replaceDue.
type ownProducer struct {
	cfg         *Config
	fence       *fence
	offsetTrust *offsetTrust

	replaceReason error       // if not nil, why the producer must be replaced before its next use
	replaceDue    atomic.Bool // set by GroupCommit.ReplaceProducerSoon
}

// replace installs a new producer, which bumps the epoch and ends the open transaction.
func (p *ownProducer) replace(ctx context.Context) error {
	// A stale owner must not bump the epoch: that would fence the valid owner's producer.
	if err := p.cfg.Broker.CheckOwned(); err != nil {
		return err
	}

	p.checkUnansweredRequests()
	if err := p.cfg.Broker.ReplaceProducer(ctx, p.replaceReason); err != nil {
		return fmt.Errorf("replacing the producer: %w", err)
	}

	p.replaceReason = nil
	p.fence.onNewProducer()
	p.cfg.Broker.HasUnansweredRequest() // reset the flag: requests still in flight have a stale epoch now
	return nil
}

// abortIfIdle replaces a failed producer when no write is queued, so that its open transaction does
// not block read_committed consumers until the next write. A fenced producer is left to
// prepareProducer, which first checks for a newer owner.
func (p *ownProducer) abortIfIdle(ctx context.Context) {
	p.checkUnansweredRequests()
	if p.replaceReason == nil || errdefs.IsProducerFenced(p.replaceReason) {
		return
	}
	if p.cfg.Broker.CheckOwned() != nil || p.cfg.Queue.Len() > 0 {
		return // a stale owner must not bump the epoch, and a queued write replaces the producer anyway
	}

	ctx, cancel := context.WithTimeout(ctx, p.cfg.Timeout)
	defer cancel()
	if err := p.replace(ctx); err != nil {
		p.cfg.Log.WarnContext(repeats.Limited, "replacing the producer failed; retrying with the next write", "error", err)
	}
}

// replaceIfRequested replaces the producer if ReplaceProducerSoon has been called. If writes are queued, it
// only marks the producer, and their transaction replaces it.
func (p *ownProducer) replaceIfRequested(ctx context.Context) {
	if !p.replaceDue.Load() {
		return
	}

	p.replaceDue.Store(false)
	p.replaceReason = cmp.Or(p.replaceReason, errHangingTransaction)
	p.abortIfIdle(ctx)
}

// checkUnansweredRequests marks the producer for replacement, and the committed offset as
// unreliable, if an unanswered request could still reach the broker.
func (p *ownProducer) checkUnansweredRequests() {
	if p.cfg.Broker.HasUnansweredRequest() {
		p.replaceReason = cmp.Or(p.replaceReason, errUnansweredRequest)
		p.offsetTrust.suspend()
	}
}

// offsetTrust tracks whether the group's committed offset can be trusted. Older group coordinators (seen with Kafka 3.3 and
// 3.9) reject a delayed TxnOffsetCommit for its stale epoch, but also drop the offset commit that is pending at that
// moment. The group's offset then lags behind the committed transaction. The trust is also suspended once the resolver has
// seen such a lag. Only the goroutine that commits uses it.
type offsetTrust struct {
	cfg *Config

	suspendedAt time.Time          // when suspend was last called
	recommitted []offsets.Position // the positions last scheduled for a second commit
}

// maxRequestDelay is the assumed limit on how late an abandoned request can reach a broker.
const maxRequestDelay = 10 * time.Minute

// suspend stops trusting the committed offset for maxRequestDelay, and schedules it to be committed again.
func (t *offsetTrust) suspend() {
	t.suspendedAt = time.Now()
	t.cfg.Offsets.markDirty()
}

// isSuspended reports whether the coordinator could drop the offset commit of a transaction that begins now.
func (t *offsetTrust) isSuspended() bool { return time.Since(t.suspendedAt) < maxRequestDelay }

// recommitIfSuspended schedules a second commit of the given positions if the coordinator may have dropped the
// first. The same positions are repeated only once, or each commit would trigger another.
func (t *offsetTrust) recommitIfSuspended(committed []offsets.Position) {
	if t.isSuspended() && !slices.Equal(committed, t.recommitted) {
		t.recommitted = committed
		t.cfg.Offsets.markDirty()
	}
}
