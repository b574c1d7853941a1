package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/internal/commit"
	"github.com/kafkafence/persistence/internal/consumer"
	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/group"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/topics"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// The fence.
//
// A partition's state may be written by the ownership that took it over last, and by
// nobody else. Two things that the brokers check hold that together, and nothing that
// a client is told about the group:
//
//	the epoch       Everything of a partition is committed in transactions of its own
//	                transactional id, the input offset too, or of one that those have
//	                named (see shared.go). A takeover begins with InitProducerID for
//	                both: whatever an earlier owner has open is over then, and whatever
//	                it sends later is refused.
//	the generation  Every transaction carries an offset commit with the member's live
//	                generation, and the group coordinator refuses a stale one.
//
// Neither is enough by itself. A member that was thrown out and joined again has a live
// generation, and maybe a handle from before; and an epoch goes to whoever calls
// InitProducerID last, which may be a stale owner whose producer was fenced. So a
// takeover ends with a commit that names the ownership, and whoever replaces a producer
// looks, once he has the epoch, who committed last:
//
//	himself, or nobody since his takeover   he goes on: anybody else needs the epoch
//	                                        to commit, and takes it from him
//	somebody else                           his ownership is over
//
// So between a takeover and each commit of its ownership, no other has committed.

// A takeover, in an order that matters:
//
//	InitProducerID    what a crashed owner left open is aborted or completed,
//	                  so neither its offsets nor its records are pending
//	offset fetch      stable: nothing can change it any more but this owner. If it names
//	                  a shared id, an earlier owner may still commit with that: it is
//	                  ended, and the offset fetched again (see shared.go)
//	high watermark    captured after both, so that it covers every snapshot
//	                  that the committed offset counts on
//	reconcile         committed offset, snapshots and input log must agree
//	claim             a commit of the offset to begin at, which names the ownership:
//	                  whoever had the partition before finds it there (see fence.go)
//
// Recovery reads up to a high watermark that is captured no earlier.

// takeover is one attempt to make a partition ready to be read and written.
type takeover struct {
	*Partition
	began  time.Time
	member wire.Member // before it was asked what is committed
	last   wire.Commit // before it
}

// takeOver rides out trouble that may pass, for RecoveryStallTimeout.
func (p *Partition) takeOver() error {
	t := &takeover{Partition: p, began: time.Now()}
	facts, err := t.prepare()
	if err != nil {
		return err
	}
	plan, err := t.agree(facts)
	if err != nil {
		return err
	}
	if err = t.claim(facts, plan); err != nil {
		return err
	}
	info := TakeoverInfo{Topic: p.Topic(), Partition: p.id, Generation: p.m.group.Current().Generation,
		Resume: p.Resume(), ResumeFrom: plan.from, HighWatermark: facts.snapshots.End, Took: time.Since(t.began)}
	p.log.Info("partition taken over", "generation", info.Generation, "resume", info.Resume, "from", plan.from,
		"snapshot_end", facts.snapshots.End, "took", info.Took)
	p.m.cfg.trace.TakenOver(info)
	return nil
}

func (t *takeover) bound() (context.Context, context.CancelFunc) {
	patience := t.m.cfg.stallTimeout
	return context.WithTimeoutCause(t.takeoverCtx, patience, fmt.Errorf("the takeover did not finish within %v (RecoveryStallTimeout)", patience))
}

// prepare ends what earlier owners may still do, and looks up what must agree.
func (t *takeover) prepare() (facts takeoverFacts, err error) {
	m := t.m
	ctx, cancel := t.bound()
	defer cancel()
	if err = m.topics.CheckPartition(ctx, t.id); err != nil {
		return facts, err
	}
	err = t.rideOut(ctx, "initializing the producer", func() error {
		next, err := m.producers.ForPartition(ctx, t.id)
		if err == nil && !t.setProducer(next) {
			err = t.open()
		}
		return err
	})
	if err != nil {
		return facts, err
	}
	t.member = m.group.Current()
	err = t.rideOut(ctx, "fetching the committed offset", func() (err error) {
		t.last, err = t.inherit(ctx)
		return err
	})
	if err != nil {
		return facts, err
	}
	t.markNothingPending()
	if err = topics.CheckCommitIsPrimary(t.Topic(), t.last); err != nil {
		return facts, err
	}
	err = t.rideOut(ctx, "listing log offsets", func() (err error) {
		facts, err = m.lookUpFacts(ctx, t.id, t.last)
		return err
	})
	return facts, err
}

// partingWait is how long a last commit may be pending. An owner that gives a partition up in order
// has done all by then, save that the markers are still being written.
const partingWait = 250 * time.Millisecond

// inherit fetches what was committed, once nobody before this owner can commit any more.
func (t *takeover) inherit(ctx context.Context) (wire.Commit, error) {
	committed := t.inputs.Primary.Topic.Committed
	bounded, cancel := context.WithTimeout(ctx, partingWait)
	last, err := committed.Stable(bounded, t.id)
	cancel()
	pending := err != nil && ctx.Err() == nil
	if pending {
		last, err = committed.Latest(ctx, t.id)
	}
	if err != nil {
		return last, err
	}
	for ended := ""; ; pending = false { // somebody may have committed meanwhile, who shares others
		before, _ := format.ParseMetadata(last.Metadata)
		others := before.Shared != "" && before.Shared != t.m.shared.Name && before.Shared != ended
		if others {
			if err := t.m.producers.Fencer.Fence(ctx, format.SharedTransactionalID(t.m.cfg.prefix, before.Shared)); err != nil {
				return last, fmt.Errorf("fencing the shared producer of a previous owner: %w", err)
			}
			ended = before.Shared
		}
		if !others && !pending {
			return last, nil
		}
		if last, err = committed.Stable(ctx, t.id); err != nil {
			return last, err
		}
	}
}

// agree carries out what reconcile decides.
func (t *takeover) agree(facts takeoverFacts) (plan, error) {
	decided := reconcile(facts, t.m.cfg.choice)
	for decided.needScan || decided.needTail {
		// Not under the takeover's deadline: reading has its own.
		reading := t.newRecovery()
		if decided.needTail {
			reading.TailOffsets = facts.snapshots.End - decided.tailFrom
		}
		seen, err := reading.Scan(t.takeoverCtx, facts.snapshots.End)
		if err != nil {
			return plan{}, err
		}
		if decided.needTail {
			facts.tail = &seen
		} else {
			facts.scanned = &seen
		}
		decided = reconcile(facts, t.m.cfg.choice)
	}
	if facts.scanned != nil && !decided.rebuild {
		if err := topics.CheckPrimary(t.m.topics.All(), *facts.scanned, t.m.topics.PrimaryUnproven); err != nil {
			return plan{}, err
		}
	}
	for _, f := range decided.findings {
		if decided.err == nil {
			t.reportMismatch(f.MismatchError, f.choice)
		} else { // no choice takes effect, so none is logged
			t.m.cfg.trace.Mismatch(MismatchInfo{MismatchError: f.MismatchError, Choice: f.choice})
		}
	}
	if decided.err != nil {
		return plan{}, decided.err
	}
	if decided.rebuild && !t.m.cfg.stateless {
		keys, err := t.newRecovery().KnownKeys(t.takeoverCtx, facts.snapshots.End)
		if err != nil {
			return plan{}, err
		}
		t.rebuild = keys
	}
	return decided, nil
}

// reportMismatch tells what was found and what is done about it.
func (p *Partition) reportMismatch(e *MismatchError, c Choice) {
	if c != Fail && c != Refuse { // else it is the error of Run, or of the partition
		p.log.Warn("mismatch between committed offset, snapshots and input", "mismatch", e.Mismatch.String(), "choice", c, "error", e.summary(), "effect", e.effect(c))
	}
	p.m.cfg.trace.Mismatch(MismatchInfo{MismatchError: e, Choice: c})
}

// claim moves the inputs to where the plan says, and commits that as the ownership's own. Its deadline is new,
// since all snapshots may have been read for the plan.
func (t *takeover) claim(facts takeoverFacts, plan plan) error {
	m := t.m
	ctx, cancel := t.bound()
	defer cancel()
	var inputOffsets commit.Trackers
	for i, facts := range facts.inputs() {
		if err := t.beginAt(ctx, t.inputs.All[i], plan.resume[i], facts.inputLog); err != nil {
			return err
		}
		t.inputs.All[i].Offsets.StreamTime.Raise(0, plan.streamTimes[i])
		inputOffsets = append(inputOffsets, &t.inputs.All[i].Offsets)
	}
	end := facts.snapshots.End
	if m.cfg.stateless {
		end = format.Unknown
	}
	cfg := commit.Config{
		Topic: t.Topic(), Partition: t.id, SnapshotTopic: m.topics.Snapshot.Name, SnapshotID: facts.snapshotID, LogStart: facts.snapshots.Start,
		MaxWrites: m.cfg.maxWrites, MaxBytes: m.cfg.maxBytes,
		Timeout: m.cfg.txnTimeout, FenceWait: commit.OwnershipWait(m.cfg.user.HeartbeatInterval, m.group.ServerSide()),
		Linger: m.cfg.linger, Broker: t.broker(), Shared: m.shared, Queue: t.queue, Offsets: inputOffsets, Hooks: t.commitHooks(), Log: t.log,
		Owner: newOwner(), Since: t.began.Unix(), Address: m.cfg.address, InputID: facts.inputID, Secondary: m.topics.All()[1:],
		Inherited: t.last, Member: t.member, LogEnd: end, Rebuild: len(t.rebuild) > 0, EndOwnership: t.fenced,
	}
	if before, hasState := format.ParseMetadata(t.last.Metadata); hasState && !plan.rebuild {
		cfg.Former = before.RemovedInputs(m.cfg.user.Topics)
	}
	t.commit = commit.NewGroupCommit(cfg)
	if cfg.Rebuild {
		t.rebuilding.Store(true)
		return nil
	}
	return t.rideOut(ctx, "committing the resume offset", func() error { return t.commit.Claim(ctx) })
}

// newOwner is a random name for an ownership, unique over all of them.
func newOwner() string { return strconv.FormatUint(rand.Uint64(), 36) }

// beginAt has an input begin where the plan says, or else the start policy.
func (t *takeover) beginAt(ctx context.Context, in *consumer.InputPartition, resume offsets.Position, log wire.Span) error {
	if resume.Offset < 0 {
		err := t.rideOut(ctx, "resolving the start offset", func() error {
			at, err := t.startOffset(ctx, in, log)
			resume = offsets.Position{Offset: at, Epoch: wire.NoEpoch}
			return err
		})
		if err != nil {
			return err
		}
	}
	// kgo must have its own fetch behind it before it can be moved.
	select {
	case <-in.OffsetFetched:
	case <-ctx.Done():
		return fmt.Errorf("persistence: taking over %v: the client has not fetched the committed offset of %v: %w", t, in, context.Cause(ctx))
	}
	in.Begin(resume, log)
	return nil
}

// startOffset resolves the user's start policy to a number that the log has. As with kgo, that is the nearest one to
// an exact offset.
func (t *takeover) startOffset(ctx context.Context, in *consumer.InputPartition, log wire.Span) (int64, error) {
	policy := t.m.cfg.user.Start
	switch {
	case policy.Exact >= 0:
		return min(max(policy.Exact, log.Start), log.End), nil
	case policy.Timestamp == wire.LogStart:
		return log.Start, nil
	}
	return in.Topic.OffsetAt(ctx, in.ID, policy.Timestamp)
}

// wipe deletes the snapshots of a partition that is to be rebuilt, in transactions that are small
// enough to finish under a quota. All but the last mark the rebuild as incomplete, in the commit and in
// the tombstones, so that the next owner continues it after a crash: see RebuildInterrupted.
func (p *Partition) wipe() error {
	keys, total := p.rebuild, len(p.rebuild)
	if total == 0 {
		return nil
	}
	p.rebuild = nil
	for budget := firstWipeBytes; len(keys) > 0; {
		if err := p.giveUpReason(); err != nil {
			return err
		}
		n := 0
		budget = min(budget, p.m.cfg.maxBytes)
		for bytes := 0; n < min(len(keys), p.m.cfg.maxWrites) && bytes < budget; n++ {
			bytes += len(keys[n]) + ownHeaders
		}
		tombstones := make([]Snapshot, n)
		for i := range tombstones {
			tombstones[i] = Snapshot{Key: keys[i], SourceOffset: offsets.NoPosition, rebuild: true, partial: n < len(keys)}
		}
		began := time.Now()
		if err := p.Apply(p.handlerCtx, Batch{Snapshots: tombstones}); err != nil {
			return fmt.Errorf("deleting snapshots for a rebuild: %w", err)
		}
		keys, budget = keys[n:], nextWipeBytes(budget, time.Since(began), p.m.cfg.txnTimeout)
	}
	p.rebuilding.Store(false)
	p.log.Warn("deleted all snapshots for a rebuild", "keys", total, "resume", p.Resume())
	return nil
}

// firstWipeBytes is the size of the first transaction of a rebuild, and the smallest one.
const firstWipeBytes = 64 << 10

// nextWipeBytes sizes the next transaction of a rebuild to take a small part of the transaction timeout.
func nextWipeBytes(bytes int, took, timeout time.Duration) int {
	switch {
	case took < timeout/16:
		return bytes * 2
	case took > timeout/4:
		return max(bytes/2, firstWipeBytes)
	}
	return bytes
}

// rideOut tries again what fails for reasons that may pass.
func (p *Partition) rideOut(ctx context.Context, what string, try func() error) error {
	var said errdefs.LastBrokerError
	for pause := 5 * time.Millisecond; ; pause = wait.Backoff(pause, time.Second) {
		err := said.Explain(try())
		switch {
		case err == nil:
			return nil
		case ctx.Err() != nil:
			err = errdefs.WithCause(context.Cause(ctx), err)
		case errors.Is(err, ErrFenced) || errors.Is(err, ErrProducerConflict):
			return err
		case errors.Is(err, kerr.UnknownTopicID) && p.m.topics.IsRecreated(ctx):
			// Not only a broker that has not heard of the topic yet.
			err = fmt.Errorf("an input topic was deleted and created again while this member was running: %w", err)
		case !errdefs.IsNonRetriable(err):
			p.log.Warn("takeover: "+what+" failed; retrying", "error", err)
			wait.Sleep(ctx, pause)
			continue
		}
		if err := p.giveUpReason(); err != nil {
			return err
		}
		return fmt.Errorf("persistence: taking over %v: %s: %w", p, what, err)
	}
}

// lookUpFacts is what a takeover compares, without what the snapshots say.
func (m *Module) lookUpFacts(ctx context.Context, partition int32, committed wire.Commit) (takeoverFacts, error) {
	t := m.topics
	f := takeoverFacts{stateless: m.cfg.stateless, snapshotTopic: t.Snapshot.Name, partition: partition,
		inputFacts: inputFacts{input: t.Primary().Name, inputID: format.TopicID(t.Primary().ID), committed: committed}, snapshotID: format.TopicID(t.Snapshot.ID)}
	err := wait.Concurrently(func() (err error) {
		if !m.cfg.stateless {
			f.snapshots, err = wire.ReadSpan(ctx, t.List, t.Snapshot.Name, partition)
		}
		return err
	}, func() (err error) {
		f.inputLog, err = t.Primary().SpanForCommit(ctx, partition, committed)
		return err
	}, func() (err error) {
		f.further, err = m.lookUpFurther(ctx, partition)
		return err
	})
	return f, err
}

// lookUpFurther does so for the inputs but the first. One transaction commits the offsets of all inputs, so theirs are
// final once the first one's is.
func (m *Module) lookUpFurther(ctx context.Context, partition int32) (all []inputFacts, err error) {
	t := m.topics
	for _, in := range t.Inputs()[1:] {
		f := inputFacts{input: in.Name, inputID: format.TopicID(in.ID)}
		if f.committed, err = in.Committed.Stable(ctx, partition); err != nil {
			return nil, err
		}
		if f.inputLog, err = in.SpanForCommit(ctx, partition, f.committed); err != nil {
			return nil, err
		}
		all = append(all, f)
	}
	return all, nil
}

// What follows when a partition stays assigned without being owned: because its
// ownership was fenced or lost in an outage, its takeover failed, or its handler has refused it. The first
// two may pass, so the partition is taken over again, with a new handle, recovery and position.

// fenced ends an ownership that stayed refused, or that somebody else has followed.
func (p *Partition) fenced(err error) {
	p.log.Error("fenced; releasing the partition", "error", err)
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
		p.log.Warn("releasing the partition until the group coordinator is reachable again")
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
		for since := time.Now(); !m.group.RespondedSince(since); {
			if !m.assigned.IsCurrent(p) || !wait.Sleep(m.ending, 100*time.Millisecond) {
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
	count := m.assigned.CountFence(p, m.group.Current().Generation, p.served(), time.Now(), m.cfg.user.SessionTimeout)
	// A coordinator may go on refusing for as long as it keeps a member that it does not hear.
	patience := commit.OwnershipWait(m.cfg.user.HeartbeatInterval, m.group.ServerSide()) + m.cfg.user.SessionTimeout
	if count.Times >= group.MaxFences || time.Since(count.Last) > patience {
		if m.assigned.IsCurrent(p) {
			m.fail(fmt.Errorf("persistence: %v was fenced %d times in generation %d although it is still assigned to this member: %w",
				p, count.Times, count.Generation, why))
		}
		return nil
	}
	if !m.awaitTurn(p, count.Generation, time.Now()) {
		return nil
	}
	return m.follow(p, func() {
		p.log.Warn("the fenced partition is still assigned to this member; taking it over again", "generation", count.Generation)
		m.cfg.trace.GivenUp(GiveUpInfo{Topic: p.Topic(), Partition: p.id, Reason: why})
	})
}

// follow makes the next handle of a partition; nil: it was revoked, lost or closed meanwhile.
// tell is called before anybody can see the new one.
func (m *Module) follow(p *Partition, tell func()) *Partition {
	return m.assigned.Replace(p, func(id int32) *Partition {
		tell()
		next := m.newPartition(id)
		for _, in := range next.inputs.All {
			in.SetFetchedOffset(offsets.NoPosition) // kgo's own fetch is long over, and its position is past what is committed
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
	for pause := 5 * time.Millisecond; ; pause = wait.Backoff(pause, 500*time.Millisecond) {
		if !m.assigned.IsCurrent(p) {
			return false
		}
		member := m.group.Current()
		known := commit.Joined(member) && m.group.KnowsAssignment(member)
		// A membership that was refused is over, unless the group still answers it. One with an
		// instance id may be over too: the group gives it to the next process of that name
		// without a new generation.
		if member.Generation == fenced && (member.InstanceID != nil || errdefs.IsMembershipError(p.giveUpReason())) {
			known = known && m.group.RespondedSince(at)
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
	ctx, cancel := context.WithTimeout(m.ending, wire.LookupTimeout)
	defer cancel()
	last, err := p.inputs.Primary.Topic.Committed.Latest(ctx, p.id)
	if err != nil {
		return false
	}
	if p.commit.IsLastCommitter(last) {
		return true
	}
	other, _ := format.ParseMetadata(last.Metadata)
	his := cmp.Or(other.Generation, fenced)
	// In one generation the group gives a partition to one member. If it is this one,
	// the other did not know better, unless it is this one that the coordinator refuses.
	return live > his || live == his && !errdefs.IsMembershipError(p.giveUpReason())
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
	for m.assigned.IsCurrent(p) {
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
	committed, err := m.topics.Primary().Committed.Stable(ctx, before.partition)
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
