package persistence

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/commit/progress"
	"github.com/kafkafence/persistence/internal/state/commit/tombstones"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/bounded"
	"github.com/kafkafence/persistence/internal/state/reconcile"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
	"github.com/kafkafence/persistence/internal/state/topics"
)

// This file contains the takeover, which prepares an assigned partition for recovery and writes. takeOver runs
// five steps, and their order matters:
//
//  1. Call InitProducerID, which aborts or completes any transaction that a previous owner left open, so that
//     none of its offsets or records are pending.
//  2. Fetch the stable committed offset. If its metadata names a shared transactional ID, a previous owner
//     could still commit with that ID: fence the ID and fetch again.
//  3. Capture the snapshot log's high watermark, which now covers every snapshot that the committed offset
//     depends on. A recovery reads up to a high watermark captured no earlier than this.
//  4. Reconcile the committed offsets, the snapshots and the input logs. Under RunFrom, load the positions from
//     the external system instead.
//  5. Claim the partition by committing the resume offset with a new owner ID, which shows any previous owner
//     that it is stale.
//
// The functions below are in the same order, each followed by its helpers:
//
//	steps 1 to 3          prepare, which calls fencePreviousOwners in fence.go
//	step 4                makePlan, or loadPlan in hooks.go
//	step 5                applyPlan, which calls setFence and claim in fence.go
//	only for a rebuild    deleteSnapshots, before the handler starts

// takeover is one attempt to take a partition over. It holds what the earlier steps find out for the later
// steps.
type takeover struct {
	*Partition
	began      time.Time
	member     wire.Member // member ID and generation, read before lastCommit was fetched
	lastCommit wire.Commit // the primary input's last commit before this takeover

	secondaryCommits []wire.Commit // like lastCommit, for the other inputs

	position       string // the commit metadata in the position record, if makePlan has read one
	hasCollections bool   // makePlan has read the snapshots, and found records of collections that stay

	tombstones   *reconcile.FoundTombstones // nil unless makePlan has read them
	scannedTicks format.TickClock           // from the last snapshot, if makePlan has read that
}

// takeOver runs a takeover. It retries for up to RecoveryStallTimeout in each phase. If an outage has used
// that time up, the ownership ends, and the next one starts over.
func (p *Partition) takeOver() error {
	t := &takeover{Partition: p, began: time.Now()}
	facts, err := t.prepare()
	if err != nil {
		return err
	}

	var plan reconcile.Plan
	if p.m.positionLoader != nil { // RunFrom
		plan, err = t.loadPlan(&facts)
	} else {
		plan, err = t.makePlan(facts)
	}
	if err != nil {
		return err
	}

	if err = t.applyPlan(facts, plan); err != nil {
		return err
	}
	t.reportTakenOver(facts, plan)
	return nil
}

// phaseContext returns the context for one phase of the takeover. It is canceled after
// RecoveryStallTimeout, or when the release of the partition begins.
func (t *takeover) phaseContext() (context.Context, context.CancelFunc) {
	return t.ownership.WithStallTimeout(t.ownership.TakeoverCtx, "the takeover did not finish within")
}

// prepare fences previous owners and looks up the facts to reconcile (steps 1 to 3).
func (t *takeover) prepare() (facts reconcile.Facts, err error) {
	ctx, cancel := t.phaseContext()
	defer cancel()

	earlierOutage, _ := t.ownership.Outage.Current() // read first, because a successful step suspends the outage

	if err = t.checkPartitionExists(ctx); err != nil {
		return facts, err
	}

	if err = t.fencePreviousOwners(ctx); err != nil {
		return facts, err
	}
	t.markNoPendingOffsets() // kgo can now fetch the committed offset without backing off
	if err = t.checkLastCommit(); err != nil {
		return facts, err
	}

	// This follows the fence, which aborts the failed transaction. That would otherwise block the readers of its other partitions.
	if err = t.ownership.AwaitLeaders(ctx, earlierOutage); err != nil {
		return facts, err
	}

	err = t.ownership.Retry(ctx, "listing log offsets", func() (err error) {
		facts, err = t.ownership.LookUpFacts(ctx, t.lastCommit)
		if err != nil {
			return err
		}
		return t.checkLastMarker(ctx, facts.Snapshots.End)
	})
	if err != nil {
		return facts, err
	}
	for _, input := range facts.Secondary {
		t.secondaryCommits = append(t.secondaryCommits, input.Committed)
	}

	if t.hasOnlyPartitionStates() && facts.Growth.From < facts.Growth.To && !facts.Growth.IsMoving {
		facts.Growth.HasNoKeys = true
	}

	// If the input can grow, the previous owner may have reached its stream time with more partitions than this member knows.
	return facts, t.refreshPartitionCount(ctx)
}

// hasOnlyPartitionStates reports whether the service is a loop with AnyPartition, and this member has seen no state that belongs to a
// record key. If it has, the producers may place keys by a function that the service does not know, and added partitions would move them.
func (p *Partition) hasOnlyPartitionStates() bool {
	isAny := reflect.ValueOf(p.m.cfg.inputPartitioner).Pointer() == reflect.ValueOf(AnyPartition).Pointer()
	return isAny && p.tracker.Kind.IsAtomic() && p.m.declared.IsEmpty() && !p.keys.Splits.HasOwnStates()
}

// checkPartitionExists fails unless the module's topics have the partition, which may have been added since the start.
func (t *takeover) checkPartitionExists(ctx context.Context) error {
	if _, known := t.m.topics.Partitions(); int(t.id) >= known {
		if err := t.refreshPartitionCount(ctx); err != nil {
			return err
		}
	}

	retry := func(ctx context.Context, try func() error) error {
		return t.ownership.Retry(ctx, "looking up the topics", try)
	}
	return t.m.topics.CheckPartition(ctx, retry, t.id)
}

// refreshPartitionCount counts the partitions of an input that can grow, with retries.
func (t *takeover) refreshPartitionCount(ctx context.Context) error {
	if t.m.cfg.extension.CountPartitions == nil {
		return nil
	}
	return t.ownership.Retry(ctx, "counting the input's partitions", func() error { return t.m.refreshPartitionCount(ctx) })
}

// checkLastCommit fails if the previous owner used an unknown snapshot format or another primary input. In
// either case, this member would misread the snapshots.
func (t *takeover) checkLastCommit() error {
	meta, _ := format.ParseMetadata(t.lastCommit.Metadata)
	if err := meta.CheckFormat(); err != nil {
		return t.ownership.FormatError(err)
	}
	return topics.CheckCommitIsPrimary(t.Topic(), t.lastCommit)
}

// checkLastMarker fails while the snapshot log lacks only the marker that the last commit has counted. Kafka can lose a
// marker, and transactionWatch.inspect then writes it. No snapshot is lost, so this must not count as a truncation.
func (t *takeover) checkLastMarker(ctx context.Context, logEnd int64) error {
	meta, hasState := format.ParseMetadata(t.lastCommit.Metadata)
	isShortByOne := hasState && meta.End == logEnd+1
	if t.m.cfg.stateless || !isShortByOne {
		return nil
	}

	stable, err := wire.ListOffset(ctx, t.m.reader, t.m.topics.Snapshot.Name, t.id, wire.LogEnd, true)
	if err != nil {
		return err
	}
	if stable == logEnd {
		return nil // no transaction waits for a marker, so the reconciliation decides
	}

	// The coordinator keeps trying to write a marker that is only delayed, so this is transient unless the guard's error says otherwise.
	return errors.Join(errors.New("the snapshot topic lacks the marker of the last transaction"), t.m.producers.Guard.Err(t.id))
}

// makePlan decides where the inputs resume, and reports the mismatches (step 4). For a rebuild, it also collects the keys
// to delete.
func (t *takeover) makePlan(facts reconcile.Facts) (reconcile.Plan, error) {
	facts.SkipsFinished = t.tracker.Kind.IsAtomic()
	facts.HasTicks = len(t.m.ticks) > 0
	facts.ResumesAfterReset = t.resumesAfterReset()
	facts.Recovered = t.recoveredOrigins
	plan, err := t.decideWithScans(&facts)
	if err != nil {
		return reconcile.Plan{}, err
	}
	t.tombstones = facts.Tombstones
	t.scannedTicks = facts.LogEnding().Ticks

	// Unless a rebuild deletes the scanned records, this member must be able to interpret them.
	if facts.Scanned != nil && !plan.Rebuild {
		if err := facts.Scanned.Kinds.Unknown; err != nil {
			return reconcile.Plan{}, t.ownership.FormatError(err)
		}
		t.hasCollections = facts.Scanned.Kinds.HasCollections
		if err := topics.CheckPrimary(t.m.topics.All(), *facts.Scanned, t.m.topics.PrimaryUnproven); err != nil {
			return reconcile.Plan{}, err
		}
	}

	// Only a job can read the ledger and the packs of its steps.
	if facts.HadJobFormat2() && !t.m.cfg.extension.IsPartOfJob {
		return reconcile.Plan{}, t.ownership.FormatError(errBelongsToJob)
	}
	if err := planError(facts, plan); err != nil {
		t.reportFindings(plan, false)
		return reconcile.Plan{}, err
	}

	// A job's step keeps its offsets in a position record too, which replaces the group's commit if that expires.
	if facts.Positions != nil {
		if err := reconcile.CheckNoReplay(facts, plan); err != nil {
			return reconcile.Plan{}, fmt.Errorf("persistence: taking over %v: %w", t, err)
		}
		t.position = facts.Position()
	}

	// Continuing without the lost snapshots must not send events downstream a second time.
	if checkSent := t.m.cfg.extension.CheckSent; checkSent != nil && plan.LosesSnapshots() {
		// The deadline limits only the retries. The check may read for longer, and has its own limit for an open transaction.
		ctx, cancel := t.phaseContext()
		defer cancel()
		check := func() error { return checkSent(t.ownership.TakeoverCtx, t.id) }
		if err := t.ownership.Retry(ctx, "comparing the state with the links", check); err != nil {
			return reconcile.Plan{}, err
		}
	}
	t.reportFindings(plan, true)
	if plan.HasLostCommit {
		t.log.Warn("the group's commit is behind the last committed transaction; resuming after that transaction", "offset", facts.Committed.Offset)
	}
	if facts.Scanned != nil && facts.Scanned.EndsInsideTransaction && !plan.Rebuild {
		t.log.Warn(warnIncompleteCopy)
	}
	if facts.MayHideOtherInput(plan) {
		t.log.Error(errorOtherInputInBetween)
	}

	// A rebuild deletes the state by writing a tombstone for each key, so it needs to know all keys.
	if plan.Rebuild && !t.m.cfg.stateless {
		keys, err := t.recovery.NewReader().KnownKeys(t.ownership.TakeoverCtx, facts.Snapshots.End)
		if err != nil {
			return reconcile.Plan{}, err
		}
		t.rebuildKeys = keys
	}
	return plan, nil
}

// resumesAfterReset reports whether the default for OffsetBehind is Resume. A replayed record would meet the newest states, so
// a function with shared states could give it a second, different result.
func (t *takeover) resumesAfterReset() bool {
	return t.tracker.Kind.IsAtomic() && !reconcile.Overrides(reconcile.OffsetBehind, t.m.cfg.onMismatch)
}

// warnIncompleteCopy is no error, because the source offsets keep a service exact if each event changes only one snapshot.
const warnIncompleteCopy = "the snapshot log ends inside a transaction, as if a mirror or backup had stopped there; " +
	"if an event can change more than one record, as with collections, windows, time order or several states, " +
	"events may now be lost or counted twice; " + errdefs.MirrorAdvice + "; " +
	"rebuild the partition (see docs/operate/runbooks.md#rebuild-a-partition), or run a job that has links under a new name, " +
	errdefs.RebuildCondition

// errorOtherInputInBetween is only logged, because a service that has accepted a mirror and then its original input again has the same log.
const errorOtherInputInBetween = "snapshots of another input topic lie between this service's own, and the commit that says whether they were accepted is gone; " +
	"unless you have accepted them with OnMismatch(InputRecreated, Accept), they may have replaced newer states, and events of their keys may be skipped; " +
	"in that case, stop the mirror that has written them, and rebuild the partition (see docs/operate/runbooks.md#rebuild-a-partition), " +
	errdefs.RebuildCondition

var errBelongsToJob = errors.New("the partition belongs to a step of a job, but this module is not part of a job; " +
	"run the job, or give this module its own group and snapshot topic")

// decideWithScans calls decide until it has enough facts for a plan. Reading snapshots is slow and usually
// unnecessary, so the snapshot log, its tail or its tombstones are read and added to facts only when decide
// asks for them.
func (t *takeover) decideWithScans(facts *reconcile.Facts) (reconcile.Plan, error) {
	choice := t.m.cfg.choice
	plan := decide(*facts, choice)
	if plan.NeedScan && t.copyHasValidSources(*facts) { // a full scan would defeat the purpose of the local copy
		choice = t.m.cfg.choiceWithoutSourceScan
		plan = decide(*facts, choice)
	}

	for plan.NeedScan || plan.NeedTail {
		// The scan has its own stall timeout, so it does not use phaseContext.
		reader := t.recovery.NewReader()
		if plan.NeedTail {
			reader.TailOffsets = facts.Snapshots.End - plan.TailFrom
		}
		summary, err := reader.Scan(t.ownership.TakeoverCtx, facts.Snapshots.End)
		if err != nil {
			return reconcile.Plan{}, err
		}

		if plan.NeedTail {
			facts.Tail = &summary
		} else {
			facts.Scanned = &summary
		}
		plan = decide(*facts, choice)
	}

	if query := plan.NeedTombstones; query != nil { // this is always the last request
		return t.decideWithTombstones(facts, *query, choice)
	}
	return plan, nil
}

// decideWithTombstones adds the tombstones to facts, and returns the final plan. If tombstones have expired
// from the log, it counts them in the local copy instead, because Kafka's cleaner does not touch the copy.
func (t *takeover) decideWithTombstones(facts *reconcile.Facts, query reconcile.TombstoneQuery, choice func(Mismatch) Choice) (reconcile.Plan, error) {
	inLog, err := inspect.ReadTombstones(t.ownership.TakeoverCtx, t.recovery.NewReader(), query, t.m.topics.TombstoneRetention)
	if err != nil {
		return reconcile.Plan{}, err
	}
	facts.Tombstones = inLog
	plan := decide(*facts, choice)

	copies := t.m.copies.Load()
	hasExpired := slices.ContainsFunc(plan.Findings, func(f reconcile.Finding) bool { return f.Mismatch == reconcile.TombstonesExpired })
	if !hasExpired || copies == nil {
		return plan, nil
	}

	inCopy, err := t.recovery.TombstonesInCopy(copies, query)
	if err != nil {
		return reconcile.Plan{}, err
	}
	inCopy.IsCompacted = inLog.IsCompacted
	inCopy.MayHaveExpired = inLog.MayHaveExpired
	facts.Tombstones = inCopy
	return decide(*facts, choice), nil
}

// copyHasValidSources reports whether the takeover would scan the snapshots only for SourceAboveInput, and
// the local copy shows that no source offset is above its input.
func (t *takeover) copyHasValidSources(facts reconcile.Facts) bool {
	copies := t.m.copies.Load()
	if copies == nil || decide(facts, t.m.cfg.choiceWithoutSourceScan).NeedScan {
		return false
	}
	return t.recovery.CopyHasValidSources(copies, facts)
}

// choiceWithoutSourceScan returns the user's choice, except that it leaves SourceAboveInput to the recovery.
func (c *config) choiceWithoutSourceScan(m Mismatch) Choice {
	if m == SourceAboveInput {
		return Fail
	}
	return c.choice(m)
}

// reportFindings traces all mismatches of the plan. The log message describes the effect of the choice, so a
// mismatch is logged only if the plan is carried out.
func (t *takeover) reportFindings(plan reconcile.Plan, isApplied bool) {
	for _, f := range plan.Findings {
		mismatch := newMismatchError(f)
		choice := Choice(f.Choice)

		// A position record is an exact replacement for an offset that has expired.
		harmless := t.position != "" && f.Mismatch == reconcile.OffsetMissing && f.Choice == reconcile.Resume
		if isApplied && !harmless {
			t.reportMismatch(mismatch, choice)
		} else {
			t.m.cfg.trace.Mismatch(MismatchInfo{MismatchError: mismatch, Choice: choice})
		}

		if isApplied && !plan.Rebuild && t.tracker.Kind.IsAtomic() {
			t.explainLoopResume(f)
		}
	}
}

const (
	warnResetIgnored = "the offset reset repeats no record whose results have committed; to reprocess the input on purpose, " +
		"stop all members, reset the offsets again, and start once with " + reconcile.Variable + "=OffsetBehind=Rebuild, " +
		"which deletes the states and produces all outputs again, and gives wrong states if the input has gained partitions; see docs/operate/runbooks.md#rebuild-a-partition"
	warnInexactResume = "a state contains records from the resume offset on, because an earlier owner has committed records out of order, " +
		"a tombstone has expired, or the offset was accepted; such a record is skipped if a state that it writes seems to contain it, " +
		"and otherwise meets the newest states; check the results of these records, or rebuild the partition, " + errdefs.RebuildCondition + "; " +
		"see docs/operate/runbooks.md#rebuild-a-partition"
)

// explainLoopResume logs what an offset that was reset or lost means for the guarantee of an atomic loop.
func (t *takeover) explainLoopResume(f reconcile.Finding) {
	if f.Mismatch != reconcile.OffsetBehind && f.Mismatch != reconcile.OffsetMissing {
		return
	}

	resume := f.Committed
	if f.Choice == reconcile.Resume {
		resume = f.Committable
	}
	if f.Mismatch == reconcile.OffsetBehind && f.Choice == reconcile.Resume && t.resumesAfterReset() {
		t.log.Warn(warnResetIgnored, "input", f.Topic, "reset_to", f.Committed, "resume", resume)
	}
	if f.Source > 0 && f.Source >= resume { // a writer that does not use source offsets leaves them at 0
		t.log.Warn(warnInexactResume, "input", f.Topic, "resume", resume, "highest_source_offset", f.Source)
	}
}

// applyPlan positions the inputs at the plan's offsets, collects what the ownership inherits from the previous
// owner, and claims the partition (step 5).
func (t *takeover) applyPlan(facts reconcile.Facts, plan reconcile.Plan) error {
	resume, err := t.resumePositions(facts, plan)
	if err != nil {
		return err
	}

	// The timeout starts again, because the steps so far may have read all snapshots, or much of an input.
	ctx, cancel := t.phaseContext()
	defer cancel()

	for i, input := range facts.Inputs() {
		in := t.inputs.All[i]
		if err := t.beginAt(ctx, in, resume[i], input.InputLog); err != nil {
			return err
		}
		in.Offsets.StreamTime.Raise(0, plan.StreamTimes[i])

		if plan.TrustsCommits() { // after a mismatch, the commit may describe other records
			committed, _ := format.ParseMetadata(input.Committed.Metadata)
			t.flowFields.InheritInput(i, committed, input.Committed.Offset, in.Offsets.Committable().Offset)
		}
	}

	t.inheritBacklogs(facts, plan)

	cfg := t.commitConfig(facts)
	cfg.InputsFrom = facts.InputsFrom(plan)
	cfg.NeededFrom = facts.NeededFrom(plan, len(t.rebuildKeys))
	t.setFence(&cfg)
	previous := t.inheritMetadata(&cfg, facts, plan)
	t.inheritProgress(&cfg, facts, previous, plan)
	if err := t.beginBounded(&cfg, previous, plan); err != nil {
		return fmt.Errorf("persistence: taking over %v: %w", t, err)
	}
	t.inheritTombstones(&cfg, facts, plan)

	if !plan.Rebuild { // a rebuild starts event time again
		t.inheritClocks(previous, plan)
	}
	cfg.FlowFields = t.flowFields

	return t.claim(ctx, cfg)
}

// inheritClocks continues the times of a flow, or of a loop's ticks.
func (t *takeover) inheritClocks(previous format.Metadata, plan reconcile.Plan) {
	if len(t.m.ticks) == 0 {
		t.flowFields.Inherit(previous)
		return
	}

	// The ticks must continue from the same point as the states, so the snapshots decide unless the commit describes them.
	replaysLostStates := plan.LosesSnapshots() && plan.From != reconcile.FromCommit
	isCommitLost := previous.Owner == "" || (plan.HasLostCommit && t.scannedTicks.After(previous.Ticks))
	if isCommitLost || replaysLostStates {
		previous.Ticks = t.scannedTicks
		previous.Timers = format.TimerClock{At: previous.Ticks.Time}
	}
	t.flowFields.Inherit(previous)
	t.flowFields.InheritTicks(previous.Ticks)
}

// inheritBacklogs continues the format.Backlog of each input. A new backlog begins if the input does not continue from a commit of
// this library. It also makes the inputs skip the replayed dead letters whose originals are in a backlog.
func (t *takeover) inheritBacklogs(facts reconcile.Facts, plan reconcile.Plan) {
	backlogs := newDuplicateCheck(t.Partition)
	if facts.Positions != nil {
		backlogs.Step = t.m.cfg.user.Group
	}

	for i, input := range facts.Inputs() {
		backlog := t.newBacklog(facts, plan, i)

		committed, hasState := format.ParseMetadata(input.Committed.Metadata)
		isByLibrary := hasState || committed.Owner != ""
		continuesFromCommit := isByLibrary && !plan.Rebuild && t.inputs.All[i].ResumePosition().Offset >= input.Committed.Offset
		if continuesFromCommit {
			backlog = committed.Backlog
		}

		t.flowFields.SetBacklog(i, backlog)
		t.appliedEnds = append(t.appliedEnds, min(backlog.MaySkipBelow, backlog.End, input.InputLog.End))
		backlogs.ByTopic[input.Input] = backlog
	}

	for _, in := range t.inputs.All {
		in.SkipDuplicates(backlogs)
	}

	keepsState := !facts.Stateless && !facts.Positions.KeepsNoState()
	mayBeRestored := plan.From == reconcile.FromSnapshots || plan.From == reconcile.FromStart
	primary := backlogs.ByTopic[facts.Input]
	isRebuilding := primary.IsRebuild() && t.inputs.All[0].ResumePosition().Offset < primary.End
	if keepsState && (mayBeRestored || isRebuilding) {
		t.m.placement.WatchMovedKeys()
	}
}

// newDuplicateCheck returns the Backlogs of a partition's inputs. The caller must fill ByTopic.
func newDuplicateCheck(p *Partition) consumer.Backlogs {
	byTopic := make(map[string]format.Backlog)
	hooks := partitionHooks{p}

	read := func(topic string, from int64, visit func(*kgo.Record) bool) error {
		return hooks.Retry(context.Background(), "reading the original of a replayed dead letter", func(ctx context.Context) error {
			return cursor.ReadFrom(ctx, p.m.reader, topic, p.id, from, visit)
		})
	}

	hasExpired := func(topic string, offset int64) (expired bool) {
		_ = hooks.Retry(context.Background(), "looking up the start of an input", func(ctx context.Context) error {
			log, err := wire.ReadBounds(ctx, wire.NewLister(p.m.reader), topic, p.id)
			if err != nil || offset >= log.Start {
				return err
			}
			settings, err := wire.SettingsOf(ctx, p.m.reader, topic)
			expired = err == nil && settings["cleanup.policy"] == "delete"
			return nil // the ACLs may hide the settings
		})
		return expired
	}

	// The commits keep only the backlog of a rebuild, and fencectl redrive needs it if the original fails again.
	keepBacklogs := func(skipping format.Backlog) {
		for i, in := range p.inputs.All {
			if b := byTopic[in.Topic.Name]; b.BeganAt == skipping.Began() {
				p.flowFields.SetBacklog(i, format.Backlog{From: b.From, End: b.End, RebuiltAt: b.BeganAt})
			}
		}
	}
	return consumer.Backlogs{ByTopic: byTopic, Read: read, HasExpired: hasExpired, OnSkip: keepBacklogs}
}

// newBacklog returns the backlog of an input that does not continue from a commit of this library. If this reading retries the
// events that have failed in an earlier reading, the backlog says so, and fencectl redrive withholds their dead letters.
func (t *takeover) newBacklog(facts reconcile.Facts, plan reconcile.Plan, index int) format.Backlog {
	input := facts.Inputs()[index]
	backlog := format.Backlog{From: t.inputs.All[index].ResumePosition().Offset, End: input.InputLog.End}

	rebuildsLostState := plan.From == reconcile.FromPolicy && t.expectsRebuild()
	wasReadBefore := input.Committed.Offset >= 0 || !plan.TrustsCommits()
	isReset := wasReadBefore && plan.From != reconcile.FromExternal

	switch {
	case plan.HasReplacedInput():
		// The offsets of the earlier dead letters belong to other events.
	case plan.Rebuild, rebuildsLostState, isReset && facts.Stateless:
		backlog.RebuiltAt = t.began.UnixMilli()
	case isReset && !t.m.runsFlow: // the snapshots of a flow or a job's step contain the failed events too, so those are skipped
		backlog.RebuiltAt = t.began.UnixMilli()
		if end := plan.SnapshotEnds[index]; end > backlog.From {
			backlog.MaySkipBelow = end
		}
	case facts.Stateless && plan.From != reconcile.FromExternal:
		backlog.BeganAt = t.began.UnixMilli()
	case index < len(plan.SnapshotEnds): // under RunFrom, only the external system knows which events it has had
		backlog.From = min(max(backlog.From, plan.SnapshotEnds[index]), backlog.End)
		backlog.BeganAt = t.began.UnixMilli()
	}
	return backlog
}

// expectsRebuild reports whether the operator has asked to rebuild a partition that has no offset.
func (t *takeover) expectsRebuild() bool {
	return t.lastCommit.Offset < 0 && t.m.cfg.choice(OffsetMissing) == Rebuild
}

// resumePositions returns where each input resumes: as planned or, if that offset is negative, according to kgo.ConsumeStartOffset.
func (t *takeover) resumePositions(facts reconcile.Facts, plan reconcile.Plan) ([]offsets.Position, error) {
	positions := slices.Clone(plan.Resume)
	for i, input := range facts.Inputs() {
		if positions[i].Offset >= 0 {
			continue
		}

		in := t.inputs.All[i]
		start, err := t.startPosition(in, input.InputLog, facts.Growth)
		if err != nil {
			return nil, err
		}
		if plan.TrustsCommits() { // no offset was lost, so an input without an offset is new
			start.Offset = t.limitStart(start.Offset, in, input.InputLog)
		}
		t.warnIfNotRebuilt(in, start.Offset, input.InputLog)
		positions[i] = start
	}
	return positions, nil
}

// beginAt positions an input at resume.
func (t *takeover) beginAt(ctx context.Context, in *consumer.InputPartition, resume offsets.Position, log wire.Span) error {
	// kgo can seek only after it has fetched the committed offset itself.
	err := t.ownership.Retry(ctx, "waiting for the consumer", func() error {
		select {
		case <-in.OffsetFetched:
			return nil
		case <-ctx.Done():
			return fmt.Errorf("the client has not fetched the committed offset of %v", in)
		}
	})
	if err != nil {
		return err
	}

	in.Begin(resume, log)
	return nil
}

// warnIfNotRebuilt reports a start offset that skips events although the operator has asked for a rebuild. A partition that has lost
// both its offset and its snapshots cannot be told from a partition of a new service, which must start at that offset.
func (t *takeover) warnIfNotRebuilt(in *consumer.InputPartition, start int64, log wire.Span) {
	if t.expectsRebuild() && start > log.Start {
		t.log.Warn("the partition is not rebuilt, because it has no offset and no snapshots, and starts at kgo.ConsumeStartOffset like a new service; "+
			"to rebuild it, stop all members, delete its offset again, and start without kgo.ConsumeStartOffset",
			"input", in.Topic.Name, "offset", start, "skipped", start-log.Start)
	}
}

// startPosition resolves kgo.ConsumeStartOffset to a position in the log, with retries. As in kgo, an exact offset
// outside the log is clamped to the nearest end.
func (t *takeover) startPosition(in *consumer.InputPartition, log wire.Span, growth reconcile.Growth) (start offsets.Position, err error) {
	policy := t.m.cfg.user.Start
	initial := t.m.cfg.extension.InitialPartitions
	wasAdded := growth.WasAdded(t.id) || (initial != nil && t.id >= initial())

	start.Epoch = wire.NoEpoch
	switch {
	case wasAdded: // the start offset applies only to the partitions that the input had at first
		start.Offset = log.Start
	case policy.Exact >= 0:
		start.Offset = min(max(policy.Exact, log.Start), log.End)
	case policy.Timestamp == wire.LogStart:
		start.Offset = log.Start
	default:
		start.Offset, err = t.offsetAt(in.Topic, policy.Timestamp)
	}
	return start, err
}

// offsetAt returns the offset of an input's first event at or after a timestamp, or else the last stable offset.
func (t *takeover) offsetAt(input *topics.InputTopic, timestamp int64) (offset int64, err error) {
	// Each step has its own timeout, because the search may have to read a long history.
	step := func(try func(context.Context) error) error {
		ctx, cancel := t.phaseContext()
		defer cancel()
		return t.ownership.Retry(ctx, "resolving the start offset", func() error { return try(ctx) })
	}

	err = step(func(ctx context.Context) (err error) {
		offset, err = wire.ListTime(ctx, input.List, input.Name, t.id, timestamp)
		return err
	})
	for isDone := timestamp == wire.LogEnd; !isDone && err == nil; {
		err = step(func(ctx context.Context) (err error) {
			offset, isDone, err = cursor.SkipOlder(ctx, t.m.reader, input.Name, t.id, offset, timestamp)
			return err
		})
	}
	return offset, err
}

// limitStart applies extension.Settings.LatestStart to the start offset of a new input.
func (t *takeover) limitStart(start int64, in *consumer.InputPartition, log wire.Span) int64 {
	latestStart := t.m.cfg.extension.LatestStart
	if latestStart == nil {
		return start
	}

	latest, isLimited := latestStart(in.Topic.Name, t.id)
	if !isLimited {
		return start
	}
	return min(start, max(latest, log.Start))
}

// commitConfig returns the GroupCommit's settings that describe the topics as the takeover has found them.
func (t *takeover) commitConfig(facts reconcile.Facts) commit.Config {
	cfg := commit.Config{
		Since:                  t.began.Unix(),
		InputID:                facts.InputID,
		SnapshotID:             facts.SnapshotID,
		LogStart:               facts.Snapshots.Start,
		LogEnd:                 facts.Snapshots.End,
		MarkersTakeNoOffset:    facts.MarkersTakeNoOffset,
		MarkersMayTakeNoOffset: facts.Snapshots.Empty() || facts.NeedsMarkerCheck(),
		CurrentLogStart:        t.ownership.SnapshotLogStart,
		Rebuild:                len(t.rebuildKeys) > 0,
	}

	if facts.Growth.To > 0 {
		t.guardAgainstGrowth(&cfg, facts)
	}
	if t.m.cfg.stateless {
		cfg.LogEnd = format.Unknown // there is no snapshot log
	}
	return cfg
}

// guardAgainstGrowth makes a loop or flow with state store its partition count, and check each transaction; see topics.GrowthCheck.
func (t *takeover) guardAgainstGrowth(cfg *commit.Config, facts reconcile.Facts) {
	growth := facts.Growth
	isAccepted := t.m.cfg.choice(PartitionCountChanged) == Accept
	last, _ := format.ParseMetadata(facts.Committed.Metadata)

	if growth.From < growth.To { // keys have moved, and the checks below decide about them
		t.keys.Guard = nil
	}

	cfg.Partitions = growth.CountToStore(isAccepted)
	cfg.InitialPartitions = growth.Initial
	cfg.Keys = func() format.KeyUse { return max(last.Keys, t.inputs.Keys()) }
	if growth.IsMoving {
		cfg.Draining, cfg.DrainEnd = last.Draining, last.DrainEnd
	}
	if int(t.id) < len(growth.DrainEnds) {
		cfg.Draining, cfg.DrainEnd = true, growth.DrainEnds[t.id]
	}

	// A bounded run needs no count, because its records were written before its start.
	needsCount := t.bounded == nil
	if isAccepted || (!needsCount && !growth.HasNoKeys) {
		return
	}

	cfg.OnGrowth = t.m.fail
	cfg.NewGrowthCheck = func(usesTime bool) commit.GrowthCheck {
		keys := cfg.Keys()
		if t.hasOnlyPartitionStates() {
			keys = format.NoKeys
		}

		switch {
		case cfg.Draining && t.inputs.Primary.FetchedEnd() > cfg.DrainEnd:
			return t.m.topics.RefuseUncheckedRecords(t.id)
		case growth.HasNoKeys && keys == format.SomeKeys:
			return t.m.topics.RefuseFirstKey(growth.From, growth.To)
		}
		service := topics.ServiceFacts{Partitions: growth.To, Drained: growth.Drained(), UsesTime: usesTime, HasNoKeys: keys == format.NoKeys}
		return t.m.topics.NewGrowthCheck(t.id, service)
	}
}

// inheritMetadata returns the previous owner's commit metadata. Each commit replaces the metadata, so the
// fields that must outlive an ownership are carried over to cfg and the partition. If the last commit
// has expired or is lost, the metadata in the position record is used.
func (t *takeover) inheritMetadata(cfg *commit.Config, facts reconcile.Facts, plan reconcile.Plan) format.Metadata {
	previous, hasState := format.ParseMetadata(facts.Committed.Metadata)
	if (!hasState || plan.HasLostCommit) && t.position != "" {
		previous, hasState = format.ParseMetadata(t.position)
	}
	t.hasEarlierCommit = hasState
	t.isDrained = facts.IsDrained

	if hasState && !plan.Rebuild {
		cfg.FormerInputs = previous.RemovedInputs(t.m.cfg.user.Topics)
	}
	cfg.Format = t.snapshotFormat(previous, plan)
	cfg.RecoversKeys = t.tracker.RecoveryHint(previous.RecoversKeys)

	// A local copy belongs to one history. After a mismatch it may differ from the log, so a new history begins.
	if hasState && plan.TrustsCommits() {
		t.history = previous.History
	}
	if t.history == "" && t.m.cfg.store != nil {
		t.history = newOwnerID()
	}
	cfg.History = t.history

	return previous
}

// snapshotFormat returns the format for the ownership's first commit. The records in the log take precedence
// over the previous commit, because a reset of the offset erases the format from the commit metadata.
func (t *takeover) snapshotFormat(previous format.Metadata, plan reconcile.Plan) int {
	deletesCollections := slices.ContainsFunc(t.rebuildKeys, func(k snapshotlog.KnownKey) bool { return !k.Kind.IsState() })
	rebuildsEmptyLog := plan.Rebuild && !t.m.cfg.stateless && len(t.rebuildKeys) == 0

	switch {
	case t.hasCollections || deletesCollections:
		return format.CollectionsFormat
	case rebuildsEmptyLog:
		return 0 // the claim completes the rebuild, which resets the format
	default:
		return previous.Format
	}
}

// inheritProgress gives each input's progress list to cfg and the tracker, so that no call runs for the records
// that the previous owner finished above the committed offset. Only the loops with calls use these lists.
func (t *takeover) inheritProgress(cfg *commit.Config, facts reconcile.Facts, previous format.Metadata, plan reconcile.Plan) {
	if !t.tracker.Kind.IsAtomic() {
		return
	}

	resetEnds := slices.Clone(t.appliedEnds)
	for i, input := range facts.Inputs() {
		known := progress.Takeover{
			Resume:       t.inputs.All[i].ResumePosition().Offset,
			InputEnd:     input.InputLog.End,
			HasSnapshots: cfg.LogEnd > 0 && !plan.Rebuild,
		}

		// A list may be outdated after a mismatch, or if the previous owner did not consume its input.
		isPrimary := i == 0
		wasConsumed := isPrimary || slices.Contains(previous.Secondary, input.Input)
		if wasConsumed && plan.TrustsCommits() {
			committed, _ := format.ParseMetadata(input.Committed.Metadata)
			known.Committed = committed.Progress
		} else {
			resetEnds[i] = input.InputLog.End
		}
		cfg.Progress = append(cfg.Progress, progress.Inherit(known))
	}

	cfg.ProgressRoom = previous.ProgressRoom
	t.tracker.InheritProgress(cfg.Progress, resetEnds)
}

// beginBounded sets the end offsets of a bounded run, which the claim commits. An unbounded run drops the end
// offsets of an earlier bounded run, unless the earlier run has ended event time.
func (t *takeover) beginBounded(cfg *commit.Config, previous format.Metadata, plan reconcile.Plan) error {
	if plan.Rebuild { // a rebuild starts over, so no earlier run applies
		previous = format.Metadata{}
	}

	inputs := make([]bounded.Input, len(t.inputs.All))
	for i, in := range t.inputs.All {
		inputs[i] = bounded.Input{
			Topic:      in.Topic.Name,
			Resume:     in.ResumePosition().Offset,
			LogEnd:     in.End,
			StreamTime: plan.StreamTimes[i],
		}
	}

	if t.bounded == nil {
		return bounded.CheckUnbounded(previous, t.hasEarlierCommit, inputs)
	}
	cfg.Bounded = t.bounded.State
	return t.bounded.Begin(previous, inputs)
}

// inheritTombstones gives cfg the tombstones that the resume offsets have not passed. A replay needs these
// tombstones to recognize the events of deleted keys, so the GroupCommit must write them again before they
// expire.
func (t *takeover) inheritTombstones(cfg *commit.Config, facts reconcile.Facts, plan reconcile.Plan) {
	if t.m.cfg.stateless {
		return
	}

	cfg.HasRecovered = func() bool {
		_, hasPolled := t.ownership.Status()
		return hasPolled
	}
	cfg.TombstoneRetention = t.m.topics.TombstoneRetention
	if t.tombstones == nil || plan.Rebuild {
		cfg.Tombstones = tombstones.NewSet(facts.SecondaryTopics())
		return
	}
	cfg.Tombstones = t.tombstones.Set
	t.recovery.ExpectTombstones(t.tombstones)

	// Without counts, the takeover cannot prove that a tombstone is missing, so it only reports the risk.
	isUncounted := !t.tombstones.Query.HasCounts // the last commit has no counts
	age := time.Since(t.tombstones.Query.Since)
	retention := t.m.topics.ProvenRetention
	if isUncounted && t.tombstones.IsCompacted && age > retention {
		t.log.Error("tombstones that the committed offset has not passed may have expired, so the events of deleted keys may be processed "+
			"again and repeat their outputs; check the outputs for the events from the resume offset on, and raise the snapshot topic's "+
			"delete.retention.ms above the longest time that a partition may have no owner; if the retention is shown as 0s, allow DescribeConfigs on the topic",
			"resume", t.Resume(), "oldest_tombstone", age.Round(time.Second), "retention", retention)
	}
}

func (t *takeover) reportTakenOver(facts reconcile.Facts, plan reconcile.Plan) {
	info := TakeoverInfo{
		Topic:         t.Topic(),
		Partition:     t.id,
		Generation:    t.m.group.Current().Generation,
		Resume:        t.Resume(),
		ResumeFrom:    plan.From,
		HighWatermark: facts.Snapshots.End,
		Took:          time.Since(t.began),
	}
	t.log.Info("partition taken over", "generation", info.Generation, "resume", info.Resume, "from", plan.From,
		"snapshot_end", facts.Snapshots.End, "took", info.Took)
	t.m.cfg.trace.TakenOver(info)
}

// deleteSnapshots writes a tombstone for each of rebuildKeys. All transactions but the last mark the rebuild as
// incomplete, in the commit and in the tombstones, so that the next owner continues it after a crash; see RebuildInterrupted.
func (p *Partition) deleteSnapshots() error {
	all := p.rebuildKeys
	if len(all) == 0 {
		return nil
	}
	p.rebuildKeys = nil

	err := p.recovery.Delete(all, p.m.cfg.maxWrites, p.m.cfg.maxBytes, func(keys []snapshotlog.KnownKey, partial bool) error {
		tombstones := make([]Snapshot, len(keys))
		for i, k := range keys {
			tombstones[i] = Snapshot{Key: k.Key, SourceOffset: offsets.NoPosition, rebuild: true, partial: partial}
			if k.Kind != format.KindSnapshot { // without its kind, the tombstone would read as the deletion of a snapshot
				tombstones[i].Headers = []kgo.RecordHeader{k.Kind.Header()}
			}
		}
		return p.write(p.ownership.HandlerCtx, Batch{Snapshots: tombstones})
	})
	if err != nil {
		return err
	}

	p.rebuilding.Store(false)
	p.log.Warn("deleted all snapshots for a rebuild", "keys", len(all), "resume", p.Resume())
	return nil
}
