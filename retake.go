package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kafkafence/persistence/internal/commit"
	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/group"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// What follows when a partition stays assigned without being owned: because its
// ownership was fenced or lost in an outage, its takeover failed, or its handler has refused it. The first
// two may pass, so the partition is taken over again, with a new handle, recovery and position.

// fenced ends an ownership that stayed refused, or that somebody else has followed.
func (p *Partition) fenced(err error) {
	p.log.Error("fenced: this ownership is over", "error", err)
	p.kill(err)
	if errors.Is(err, ErrProducerConflict) {
		p.m.fail(fmt.Errorf("persistence: %v: %w", p, err))
	}
}

// errOutage ends ownerships during a broker outage. kgo reports lost partitions only under the
// classic protocol, and possibly after a write has timed out and ended Run.
var errOutage = fmt.Errorf("%w: the group coordinator was unreachable; the partition is taken over again if it is still assigned after the outage", ErrLost)

// outageLoop gives up all partitions during a long outage. It returns when ctx ends.
func (m *Module) outageLoop(ctx context.Context) {
	wait.Every(ctx, time.Second, func() {
		m.group.OutageSince(time.Now()) // records an outage for writes that time out after it
		if m.group.PresumedLost() {
			for _, p := range m.assigned.Handles() {
				p.lose()
			}
		}
	})
}

// loseIfOutage ends the ownership if the group coordinator was unreachable after the given time.
func (p *Partition) loseIfOutage(since time.Time) {
	if p.m.group.OutageSince(since) {
		p.lose()
	}
}

func (p *Partition) lose() {
	if p.giveUpReason() == nil {
		p.log.Warn("giving up the partition until the group coordinator is reachable again")
		p.kill(errOutage)
	}
}

// retakeAfterOutage waits for the group coordinator and returns the partition's next handle, or nil
// if the partition is no longer assigned.
func (m *Module) retakeAfterOutage(p *Partition) *Partition {
	<-p.over
	generation, began := m.group.Current().Generation, time.Now()
	// The first response may say that the member was removed. kgo has acted on that by the second.
	for range 2 {
		for since := time.Now(); !m.group.HeardSince(since); {
			if !m.assigned.Keeps(p) || !wait.Sleep(m.ending, 100*time.Millisecond) {
				return nil
			}
		}
	}
	if p.commit != nil && !m.awaitTurn(p, generation, began) {
		return nil
	}
	return m.follow(p, func() {
		p.log.Info("the group coordinator is reachable again; taking the partition over")
		m.cfg.trace.GivenUp(GiveUpInfo{Topic: p.Topic(), Partition: p.id, Reason: errOutage})
	})
}

// retake makes a new handle for a partition whose ownership was fenced although
// it stays assigned: state and position start again from what is committed.
// Nil: it is not to be taken over again.
func (m *Module) retake(p *Partition) *Partition {
	why := p.giveUpReason()
	if errors.Is(why, errOutage) {
		return m.retakeAfterOutage(p)
	}
	if !errors.Is(why, ErrFenced) {
		return nil
	}
	<-p.over
	count := m.assigned.Fenced(p, m.group.Current().Generation, p.served(), time.Now(), m.cfg.user.SessionTimeout)
	// A coordinator may go on refusing for as long as it keeps a member that it does not hear.
	patience := commit.OwnershipWait(m.cfg.user.HeartbeatInterval, m.group.ServerSide()) + m.cfg.user.SessionTimeout
	if count.Times >= group.MaxFences || time.Since(count.Last) > patience {
		if m.assigned.Keeps(p) {
			m.fail(fmt.Errorf("persistence: %v was fenced %d times under generation %d although it stays assigned: %w",
				p, count.Times, count.Generation, why))
		}
		return nil
	}
	if !m.awaitTurn(p, count.Generation, time.Now()) {
		return nil
	}
	return m.follow(p, func() {
		p.log.Warn("the partition is still assigned here; taking it over anew", "generation", count.Generation)
		m.cfg.trace.GivenUp(GiveUpInfo{Topic: p.Topic(), Partition: p.id, Reason: why})
	})
}

// follow makes the next handle of a partition; nil: it was revoked, lost or closed meanwhile.
// tell is called before anybody can see the new one.
func (m *Module) follow(p *Partition, tell func()) *Partition {
	return m.assigned.Follow(p, func(id int32) *Partition {
		tell()
		next := m.newPartition(id)
		for _, in := range next.inputs.All {
			in.Locate(offsets.NoPosition) // kgo's own fetch is long over, and its position is past what is committed
		}
		return next
	})
}

// awaitTurn waits until a takeover makes sense, and reports false when the partition is
// gone. A takeover ends the ownership of whoever has the partition. So where somebody else
// has committed since, this member waits until it knows that the partition is its own in a
// generation that is not older than his was. That may take as long as the client's requests to
// the group do: a member that is held up in one hears only later that it was thrown out, and
// joins again then; nothing goes wrong meanwhile.
func (m *Module) awaitTurn(p *Partition, fenced int32, at time.Time) bool {
	for pause := 5 * time.Millisecond; ; pause = min(pause*2, 500*time.Millisecond) {
		if !m.assigned.Keeps(p) {
			return false
		}
		member := m.group.Current()
		known := commit.Joined(member) && m.group.KnowsAssignment(member)
		// A membership that was refused is over, unless the group still answers it. One with an
		// instance id may be over too: the group gives it to the next process of that name
		// without a new generation.
		if member.Generation == fenced && (member.InstanceID != nil || errdefs.IsOwnershipQuestion(p.giveUpReason())) {
			known = known && m.group.HeardSince(at)
		}
		if known && m.isTurn(p, member.Generation, fenced) {
			return true
		}
		time.Sleep(pause)
	}
}

// isTurn decides by the group's commit whether an assigned partition may be taken over after
// a fence under a generation.
func (m *Module) isTurn(p *Partition, live, fenced int32) bool {
	ctx, cancel := context.WithTimeout(m.ending, wire.LookTimeout)
	defer cancel()
	last, err := p.inputs.Primary.Topic.Committed.Latest(ctx, p.id)
	if err != nil {
		return false
	}
	if p.commit.Follows(last) {
		return true
	}
	other, _ := format.ParseMetadata(last.Metadata)
	his := cmp.Or(other.Generation, fenced)
	// In one generation the group gives a partition to one member. If it is this one,
	// the other did not know better, unless it is this one that the coordinator refuses.
	return live > his || live == his && !errdefs.IsOwnershipQuestion(p.giveUpReason())
}

// takeoverFailed ends an ownership that never began, and returns the next
// handle if the partition is to be tried again.
func (m *Module) takeoverFailed(p *Partition, err error) *Partition {
	var disagrees *refusal
	p.loseIfOutage(time.Now())
	switch {
	case errors.Is(p.giveUpReason(), errOutage):
		return m.retakeAfterOutage(p)
	case p.giveUpReason() != nil || err == nil:
		return nil // given up meanwhile; whoever did that finishes it
	case errors.Is(err, ErrFenced) || errors.Is(err, ErrProducerConflict):
		p.fenced(err)
		return m.retake(p)
	case !errors.Is(err, ErrPartitionMismatch) && !errors.As(err, &disagrees):
		m.fail(errors.Join(err, p.blockingTransaction()))
		return nil
	}
	// Only this partition: the others are where their events are.
	if !m.refuse(p, err) {
		return nil
	}
	return m.awaitRefused(p, func(ctx context.Context) error {
		if disagrees != nil {
			return m.lookAgain(ctx, disagrees.facts)
		}
		return m.topics.CheckPartition(ctx, p.id)
	})
}

// refuse ends the ownership of a partition that is to be left alone, and reports whether it is
// still assigned here.
func (m *Module) refuse(p *Partition, why error) (stays bool) {
	p.log.Error("partition refused", "error", why)
	p.kill(why)
	<-p.over
	return m.assigned.Refuse(p, why)
}

// refusedInterval is how often a refused partition is looked at again.
const refusedInterval = 5 * time.Second

// awaitRefused waits until look finds no reason any more to refuse a partition, and makes
// its next handle then; nil if it was taken away meanwhile.
func (m *Module) awaitRefused(p *Partition, look func(context.Context) error) *Partition {
	t := time.NewTicker(refusedInterval)
	defer t.Stop()
	for m.assigned.Keeps(p) {
		select {
		case <-t.C:
		case <-m.ending.Done():
			return nil
		}
		ctx, cancel := context.WithTimeout(m.ending, refusedInterval)
		err := look(ctx)
		cancel()
		if err == nil {
			return m.follow(p, func() {})
		}
	}
	return nil
}

// lookAgain is nil if a refused partition may agree by now. It changes nothing, and
// reads no snapshots: where they have changed, only a takeover can tell.
func (m *Module) lookAgain(ctx context.Context, before takeoverFacts) error {
	committed, err := m.topics.Input().Committed.Stable(ctx, before.partition)
	if err != nil {
		return err
	}
	now, err := m.lookUpFacts(ctx, before.partition, committed)
	if err != nil {
		return err
	}
	if now.snapshots == before.snapshots {
		now.scanned, now.tail = before.scanned, before.tail
	}
	return reconcile(now, m.cfg.choice).err
}
