package persistence

import (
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
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/restore"
	"github.com/kafkafence/persistence/internal/topics"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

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
	err = t.rideOut(ctx, "initialising the producer", func() error {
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
	if err = topics.IsFirst(t.Topic(), t.last); err != nil {
		return facts, err
	}
	err = t.rideOut(ctx, "looking up the logs", func() (err error) {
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
			if err := t.m.producers.Enders.End(ctx, format.SharedTransactionalID(t.m.cfg.prefix, before.Shared)); err != nil {
				return last, fmt.Errorf("ending the shared transactions of an earlier owner: %w", err)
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
			reading.Newest = facts.snapshots.End - decided.tailFrom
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
		p.log.Warn("committed offset, snapshots and input do not agree", "mismatch", e.Mismatch.String(), "choice", c, "error", e.summary(), "effect", e.effect(c))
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
		Topic: t.Topic(), Partition: t.id, Snapshots: m.topics.Snapshot.Name, SnapshotID: facts.snapshotID, Start: facts.snapshots.Start,
		MaxWrites: m.cfg.maxWrites, MaxBytes: m.cfg.maxBytes,
		Patience: m.cfg.txnTimeout, FenceWait: commit.OwnershipWait(m.cfg.user.HeartbeatInterval, m.group.ServerSide()),
		Linger: m.cfg.linger, Broker: t.broker(), Shared: m.shared, Queue: t.queue, Offsets: inputOffsets, Hooks: t.commitHooks(), Log: t.log,
		Owner: newOwner(), Since: t.began.Unix(), Address: m.cfg.address, InputID: facts.inputID, Further: m.topics.All()[1:],
		Inherited: t.last, Member: t.member, LogEnd: end, Rebuild: len(t.rebuild) > 0, Fatal: t.fenced,
	}
	if before, hasState := format.ParseMetadata(t.last.Metadata); hasState && !plan.rebuild {
		cfg.Former = before.FormerBeside(m.cfg.user.Topics)
	}
	t.commit = commit.NewGroupCommit(cfg)
	if cfg.Rebuild {
		t.rebuilding.Store(true)
		return nil
	}
	return t.rideOut(ctx, "committing the offset to begin at", func() error { return t.commit.Claim(ctx) })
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
	case <-in.Located:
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
	return in.Topic.At(ctx, in.ID, policy.Timestamp)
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
			return fmt.Errorf("deleting the snapshots before they are rebuilt: %w", err)
		}
		keys, budget = keys[n:], nextWipeBytes(budget, time.Since(began), p.m.cfg.txnTimeout)
	}
	p.rebuilding.Store(false)
	p.log.Warn("all snapshots were deleted, to be rebuilt", "keys", total, "resume", p.Resume())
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

// checkRecovered restores each input's stream time from the recovered snapshots, in case the last
// commit had none, and verifies that their source offsets lie within the input logs.
func (p *Partition) checkRecovered(ctx context.Context, seen *restore.Summary) error {
	timeout := p.m.cfg.stallTimeout
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, fmt.Errorf("all snapshots are read, but where the input ends was not told within %v (RecoveryStallTimeout)", timeout))
	defer cancel()
	for i, in := range p.inputs.All {
		stored := seen.OfInput(i, in.Topic.Name)
		in.Offsets.StreamTime.Raise(0, stored.StreamTime)
		if !isSourceAbove(stored.Source, in.End) {
			continue
		}
		var log wire.Span // may have grown since the takeover
		err := p.rideOut(ctx, "looking up the input log", func() (err error) {
			log, err = in.Topic.Log(ctx, p.id)
			return err
		})
		if err != nil {
			return err
		}
		if !isSourceAbove(stored.Source, log.End) {
			continue
		}
		e := &MismatchError{SourceAboveInput, Agreement{Topic: in.Topic.Name, SnapshotTopic: p.m.topics.Snapshot.Name, Partition: p.id,
			InputStart: log.Start, InputEnd: log.End, Source: stored.Source,
			Committed: in.Resume().Offset, Start: offsets.NoPosition, End: offsets.NoPosition, VouchedEnd: offsets.NoPosition, Committable: offsets.NoPosition}}
		c := p.m.cfg.choice(SourceAboveInput)
		if p.reportMismatch(e, c); c == Fail {
			return e
		}
	}
	return nil
}

// rideOut tries again what fails for reasons that may pass.
func (p *Partition) rideOut(ctx context.Context, what string, try func() error) error {
	var said errdefs.Answers
	for pause := 5 * time.Millisecond; ; pause = min(pause*2, time.Second) {
		err := said.Explain(try())
		switch {
		case err == nil:
			return nil
		case ctx.Err() != nil:
			err = errdefs.Join(context.Cause(ctx), err)
		case errors.Is(err, ErrFenced) || errors.Is(err, ErrProducerConflict):
			return err
		case errors.Is(err, kerr.UnknownTopicID) && p.m.topics.IsRecreated(ctx):
			// Not only a broker that has not heard of the topic yet.
			err = fmt.Errorf("an input topic was deleted and created again under the running member: %w", err)
		case !errdefs.IsImpossible(err):
			p.log.Warn("takeover: "+what+" failed; trying again", "error", err)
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
		inputFacts: inputFacts{input: t.Input().Name, inputID: format.TopicID(t.Input().ID), committed: committed}, snapshotID: format.TopicID(t.Snapshot.ID)}
	err := wait.Concurrently(func() (err error) {
		if !m.cfg.stateless {
			f.snapshots, err = wire.ReadSpan(ctx, t.List, t.Snapshot.Name, partition)
		}
		return err
	}, func() (err error) {
		f.inputLog, err = t.Input().LogBelow(ctx, partition, committed)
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
		if f.inputLog, err = in.LogBelow(ctx, partition, f.committed); err != nil {
			return nil, err
		}
		all = append(all, f)
	}
	return all, nil
}
