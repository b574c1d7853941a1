// Package reconcile decides where a takeover resumes, and whether it may. It compares the committed offsets, the
// snapshots and the input logs of one partition, and does no I/O. The caller looks up the facts. Each finding can
// explain itself to an operator.
//
// A transaction commits the offset and the snapshots together, but each can later be changed or lost without the other. The
// invariant: a takeover continues only if the state and the input still match the resume offset, or if the choice for
// each mismatch allows it.
//
// For example, a flow's record 40 is stuck, while record 43 has deleted the key bob. The last transaction has left:
//
//	the input          offsets 10 to 59
//	the snapshot log   offsets 0 to 99, with bob's tombstone, whose source offset is 43;
//	                   a header of the last snapshot repeats the offset 40 that committed with it
//	the commit         offset 40; its metadata says that the log ends at 100, and that a replay needs 1 tombstone
//
// With the default choices, the next takeover decides as follows:
//
//	   what has happened since           Decide compares           mismatch             result
//	1  nothing                           end 100, recorded 100     none                 resume at 40
//	2  the group's offset has expired    no offset, header 40      OffsetMissing        resume at 40
//	3  a tool has set the offset to 50   offset 50, header 40      OffsetAhead          fail
//	4  the snapshot log was truncated    end 90, recorded 100      SnapshotsTruncated   fail
//	5  retention has deleted input       offset 40, start 45       OffsetBelowInput     fail
//	6  the tombstone has expired         0 tombstones, counted 1   TombstonesExpired    fail
//	7  old snapshots were deleted        start 20, recorded 0      SnapshotsEmptied     fail
//	8  a later commit has been lost      offset 40, header 44      none                 resume at 44
//
// Continuing in rows 3 to 5 and 7 would silently lose the effects of events. In row 6, the replay would process bob's events
// from offset 40 on a second time, because only the tombstone shows that they were processed. Compaction removes
// a tombstone without changing the log's end, so only the count reveals the loss.
//
// Decide asks for each read of the snapshot log by returning an incomplete Plan. In row 1, it asks only for the tombstones
// (NeedTombstones). In rows 2 and 3, the commit's metadata is gone, so it first asks for a scan of the whole log (NeedScan).
// The scan finds the header with the offset 40, and a copy of the count in another header.
//
// The subfolders have the same checks for use outside a member.
package reconcile

import (
	"cmp"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

type Plan struct {
	NeedScan       bool // set Facts.Scanned and call Decide again
	NeedTail       bool // set Facts.Tail, read from TailFrom, and call Decide again
	TailFrom       int64
	NeedTombstones *TombstoneQuery // if not nil, set Facts.Tombstones and call Decide again
	Findings       []Finding
	Resume         []offsets.Position // resume position of each input; NoPosition means kgo.ConsumeStartOffset
	StreamTimes    []int64            // stream time of each input at its resume offset
	SnapshotEnds   []int64            // for each input, an offset from which on no snapshot contains an event; not valid for a rebuild
	From           string             // the origin of the primary input's resume offset
	HasLostCommit  bool               // the snapshot log ends with a transaction that is later than the group's commit
	Rebuild        bool
	Outcome        Outcome
}

// TrustsCommits reports whether the last commits still describe the inputs and the snapshots. Expired tombstones and added
// partitions change neither the records that were processed nor the state of any key.
func (p Plan) TrustsCommits() bool {
	outdatesCommits := func(f Finding) bool { return f.Mismatch != TombstonesExpired && f.Mismatch != PartitionCountChanged }
	return !p.Rebuild && !p.HasLostCommit && !slices.ContainsFunc(p.Findings, outdatesCommits)
}

// HasReplacedInput reports whether an input's offsets may now belong to other events than those that the service has read.
func (p Plan) HasReplacedInput() bool {
	return slices.ContainsFunc(p.Findings, func(f Finding) bool { return f.Mismatch.replacesInput() })
}

func (m Mismatch) replacesInput() bool {
	return m == InputRecreated || m == OffsetAboveInput || m == SourceAboveInput
}

// FailsForSeveralMismatches reports whether different mismatches have the choice Fail. It ignores those on a mirror,
// whose explanations offer no choices.
func (p Plan) FailsForSeveralMismatches() bool {
	failing := make(map[Mismatch]bool)
	for _, f := range p.Findings {
		if f.Choice == Fail && !f.IsOnMirror() {
			failing[f.Mismatch] = true
		}
	}
	return len(failing) > 1
}

// Outcome says whether a takeover may continue.
type Outcome int

const (
	Proceed Outcome = iota
	Failed          // a finding has the choice Fail, which ends the member
	Refused         // a finding has the choice Refuse, which affects only this partition
)

// Values of TakeoverInfo.ResumeFrom.
const (
	FromCommit    = "committed"
	FromSnapshots = "snapshots"
	FromPolicy    = "start policy"
	FromStart     = "input start"
	FromExternal  = "external"
)

// Finding is a detected mismatch and the choice that applies to it.
type Finding struct {
	Mismatch Mismatch
	Agreement
	Choice Choice
}

// reconciler collects the findings of one call of Decide.
type reconciler struct {
	*Facts
	Plan
	choice        func(Mismatch) Choice
	checks        []*inputCheck // one for each input, the primary one first
	snapshotsLost bool          // SnapshotsTruncated or SnapshotsEmptied has been reported
}

// Decide compares the committed offsets, the snapshots and the input logs, and decides where each
// input resumes.
//
// Each input is checked separately, and a mismatch of one input moves only that input. Lost
// snapshots and a rebuild affect all inputs. If there are several mismatches, the order of
// precedence is Fail, Refuse, Rebuild, Resume, Accept.
//
// A commit made by this library also records the topic IDs, which reveal a recreated topic. If the
// snapshots have several committable offsets, the highest counts: the effects of all events below
// that offset are in the log.
func Decide(f Facts, choice func(Mismatch) Choice) Plan {
	r := &reconciler{Facts: &f, choice: choice, checks: f.checks()}
	primary := r.checks[0]

	// An incomplete rebuild is marked in the commit, and in its tombstones in case the commit is lost.
	markedInLog := !primary.committedByLibrary && f.Scanned != nil && f.Scanned.Partial
	if primary.meta.Rebuilding || markedInLog {
		r.report(RebuildInterrupted, primary) // the snapshots are partly deleted, so the other checks do not apply
		return r.finish()
	}

	for _, c := range r.checks {
		r.checkCommit(c)
	}

	// Recover checks source offsets too, but too late for these two choices.
	checkSourcesNow := choice(SourceAboveInput) == Rebuild || choice(SourceAboveInput) == Refuse
	mayHaveOtherOrigin := primary.usedOtherSnapshotTopic() && !primary.IsOnMirror()
	needsSnapshots := r.NeedScan || checkSourcesNow || mayHaveOtherOrigin || r.hasChoice(Resume)
	if needsSnapshots && f.isUnscanned() {
		return Plan{NeedScan: true}
	}
	r.NeedScan = false

	for i, c := range r.checks {
		r.checkOrigins(i, c)
		if IsSourceAbove(c.Source, c.InputEnd) && !r.rebuildsRecreated(c) {
			r.report(SourceAboveInput, c)
		}
	}
	r.checkLastCheckpoint()
	for _, c := range r.checks {
		r.chooseResume(c)
	}

	// The records of a lost commit would lie above the end that the last commit has recorded, and so would another program's snapshots.
	// They matter if events are left, or for a loop's ticks.
	exposed := r.exposedToForeignSnapshots()
	mayHaveLostTicks := f.HasTicks && primary.committedByLibrary && len(r.Findings) == 0
	tailUnread := f.isUnscanned() && f.Tail == nil
	if (exposed != nil || mayHaveLostTicks) && tailUnread && f.mayHaveSnapshotsFrom(r.oldestRecordedEnd()) {
		return Plan{NeedTail: true, TailFrom: r.oldestRecordedEnd()}
	}
	if exposed != nil && exposed.Foreign > 0 {
		r.report(ForeignSnapshots, exposed)
	}

	if query := r.checkTombstones(); query != nil {
		return Plan{NeedTombstones: query}
	}

	if r.hasUnmovedState() && !r.snapshotsLost {
		r.report(PartitionCountChanged, primary)
	}
	return r.finish()
}

// hasUnmovedState reports whether keys have left the partitions that have their states. A rebuild does not help, because a key's
// earlier events are in its old partition too. Only a new input has all of them in one partition.
func (r *reconciler) hasUnmovedState() bool {
	growth := r.Growth
	rebuildsFromNewInput := format.TopicIDsDiffer(growth.InputID, r.InputID) && r.choice(InputRecreated) == Rebuild
	isDraining := growth.IsMoving && len(r.Secondary) == 0 // the state of several inputs cannot be moved
	return growth.From < growth.To && !growth.HasNoKeys && !isDraining && !rebuildsFromNewInput
}

// IsSourceAbove reports whether a source offset lies outside the input log. A source offset of 0
// proves nothing, because a writer that does not use source offsets leaves it at 0.
func IsSourceAbove(source, inputEnd int64) bool { return source > 0 && source >= inputEnd }

// report records a mismatch of an input and returns the choice for it.
//
// It also notes whether snapshots were lost, and for the choice Resume, marks the inputs that must resume from
// the snapshots.
func (r *reconciler) report(m Mismatch, c *inputCheck) Choice {
	choice := r.choice(m)
	if r.Positions.KeepsNoState() {
		choice = r.choiceWithoutState(m, r.choice)
	}
	if m == OffsetBehind && r.ResumesAfterReset && c.isCoveredBySnapshots() {
		choice = Resume
	}
	_, repartitioning := format.ParseRepartitionLock(c.Metadata)
	isLocked := repartitioning || c.meta.IsCopyLock()
	if isLocked && m == SnapshotsTruncated && choice != Refuse {
		choice = Fail // fencectl may have moved only some of the snapshots
	}

	r.Findings = append(r.Findings, Finding{m, c.Agreement, choice})
	lost := m.losesSnapshots()
	r.snapshotsLost = r.snapshotsLost || lost
	if choice == Resume {
		r.markRewinds(c, lost)
	}
	return choice
}

// markRewinds makes the input c resume from the snapshots, along with the other inputs whose commits cannot be
// trusted. If snapshots were lost, that is all of them.
func (r *reconciler) markRewinds(c *inputCheck, lost bool) {
	isPrimary := c == r.checks[0]
	for _, other := range r.checks {
		// A secondary input's commit without the field "firstend" does not record the end of the snapshot log. Without
		// the primary input's commit, it cannot show that the snapshots are complete.
		lacksEnd := other.committedByLibrary && other.VouchedEnd < 0
		unverifiable := isPrimary && lacksEnd && !r.hasNoSnapshots()
		if other == c || lost || unverifiable {
			other.resumesFromSnapshots = true
		}
	}
}

func (r *reconciler) hasChoice(c Choice) bool {
	return slices.ContainsFunc(r.Findings, func(f Finding) bool { return f.Choice == c })
}

// rebuildsRecreated reports whether an input was recreated and the choice for that is Rebuild. The source
// offsets then refer to the deleted topic, and are about to be deleted too.
func (r *reconciler) rebuildsRecreated(c *inputCheck) bool {
	return slices.ContainsFunc(r.Findings, func(f Finding) bool {
		return f.Mismatch == InputRecreated && f.Topic == c.Topic && f.Choice == Rebuild
	})
}

// checkCommit compares an input's commit with the input topic and the snapshots.
func (r *reconciler) checkCommit(c *inputCheck) {
	if format.TopicIDsDiffer(c.recordedID, c.InputID) {
		choice := r.report(InputRecreated, c)
		if choice != Accept && !c.committedByLibrary {
			return // the offsets belong to different topics and cannot be compared
		}
	}

	if c.committedByLibrary && !r.Stateless {
		r.checkSnapshotLog(c)
		r.checkReturningInput(c)
	}
	if !c.committedByLibrary && c.hasLostOldest() { // a tool has moved the offset, and kept the metadata
		r.report(SnapshotsEmptied, c)
	}
	if !c.committedByLibrary && !c.isNewInput {
		r.checkAgainstHeaders(c)
	}
}

// checkAgainstHeaders checks an input whose offset is missing or was set by a tool. Only the headers of the snapshots
// can then show how far the input was processed, and which topic it was.
func (r *reconciler) checkAgainstHeaders(c *inputCheck) {
	if r.isUnscanned() {
		r.NeedScan = true
		return
	}

	hasRunBefore := c.wasConsumed || !r.hasNoSnapshots()
	if c.Committed < 0 && hasRunBefore {
		r.report(OffsetMissing, c)
	}
	if c.recordedID == "" && format.TopicIDsDiffer(c.SourceID, c.InputID) {
		choice := r.report(InputRecreated, c)
		if choice != Accept {
			return // the offsets belong to different topics and cannot be compared
		}
	}
	if c.Committed >= 0 && !r.Stateless {
		r.checkOffsetSetByTool(c)
	}
}

// checkReturningInput checks a secondary input that was removed and is consumed again. A rebuild in
// between deleted the effects of its events but did not reset its offset. A rebuild also clears the
// list of former inputs in the primary input's commit, so an input on that list needs no scan.
func (r *reconciler) checkReturningInput(c *inputCheck) {
	isNotFormerInput := c.InputID != "" && r.checks[0].meta.IDOf(c.Topic) == ""
	hadState := c.meta.PrimaryEnd != 0 && c.Committed > c.InputStart
	if !c.isNewInput || !isNotFormerInput || !hadState {
		return
	}

	switch {
	case r.isUnscanned():
		r.NeedScan = true
	case c.Committable < 0 && c.Source < 0: // no snapshot mentions the input
		c.isNewInput = false
		r.report(SnapshotsEmptied, c)
	}
}

// checkOffsetSetByTool compares an offset that this library did not commit with the snapshots.
func (r *reconciler) checkOffsetSetByTool(c *inputCheck) {
	if c.isAhead() {
		r.report(OffsetAhead, c)
		return
	}

	choice := r.report(OffsetBehind, c)
	if choice == Resume || choice == Rebuild {
		return // both replay the events that no snapshot covers
	}

	// A commit of this library, even one made with Stateless, accounts for an empty snapshot log.
	isEmptyLogExplained := slices.ContainsFunc(r.checks, func(c *inputCheck) bool { return c.VouchedEnd >= 0 || c.meta.Owner != "" })
	skipsEvents := c.Committed > c.InputStart
	if skipsEvents && r.hasNoSnapshots() && !isEmptyLogExplained {
		r.report(SnapshotsEmptied, c)
	}
}

// isAhead reports whether a tool has set the offset past the highest committable offset.
func (c *inputCheck) isAhead() bool {
	return !c.committedByLibrary && c.Committable >= 0 && c.Committed > c.Committable
}

// isCoveredBySnapshots reports whether the snapshots cover events of this input from the committed offset on. Otherwise Resume would
// replay the whole input of a service that is meant to start at that offset, or skip events of an input that was replaced.
func (c *inputCheck) isCoveredBySnapshots() bool {
	isSameInput := !format.TopicIDsDiffer(c.SourceID, c.InputID) && c.Committable <= c.InputEnd
	return isSameInput && c.Committed < c.Committable
}

// checkSnapshotLog verifies that the snapshot log still holds the range that a commit recorded.
func (r *reconciler) checkSnapshotLog(c *inputCheck) {
	if c.VouchedEnd <= 0 || r.snapshotsLost {
		return // the commit depends on no snapshots, or their loss has been reported for another input
	}

	recordedRangeGone := c.Start >= c.VouchedEnd
	switch {
	case c.End < c.VouchedEnd:
		r.report(SnapshotsTruncated, c)
	case recordedRangeGone && r.isUnscanned():
		r.NeedScan = true
	case recordedRangeGone && (r.hasNoSnapshots() || c.Committable != c.Committed):
		// The recorded end is a lower bound, so the commit's own snapshots could have survived above it.
		// Their committable offset would then be the committed one.
		r.report(SnapshotsEmptied, c)
	case format.TopicIDsDiffer(c.meta.Snapshots, c.SnapshotsID):
		r.report(SnapshotsTruncated, c)
	case c.hasLostOldest():
		r.report(SnapshotsEmptied, c)
	}
}

// hasLostOldest reports whether the snapshot log starts above records that the commit needs. Kafka's log cleaner never raises the start.
func (a Agreement) hasLostOldest() bool {
	meta, _ := format.ParseMetadata(a.Metadata)
	return meta.HasStart && meta.Start < min(a.Start, meta.End) && !a.usedOtherSnapshotTopic()
}

// oldestRecordedEnd returns the lowest end of the snapshot log in the inputs' commits. Each transaction commits all inputs, so the ends
// differ only if a tool has put an earlier commit back.
func (r *reconciler) oldestRecordedEnd() int64 {
	end := r.checks[0].VouchedEnd
	for _, c := range r.checks[1:] {
		if c.committedByLibrary && c.wasConsumed {
			end = min(end, r.requiredEnd(c.meta.PrimaryEnd, c.meta.Markers))
		}
	}
	return end
}

// checkLastCheckpoint finds a transaction that has committed after the group's last commit. Kafka can commit the records and lose the
// offsets, for example if it skips a marker. A replay would repeat the ticks, and the outputs of events that have changed no state.
func (r *reconciler) checkLastCheckpoint() {
	// A tool can move an offset back and keep its metadata. The log end in that metadata then still covers the checkpoint.
	primary, last := r.checks[0], r.LogEnding()
	if !primary.committedByLibrary || len(r.Findings) > 0 || last.LastOffset < r.oldestRecordedEnd() {
		return
	}

	for i, c := range r.checks {
		if format.TopicIDsDiffer(last.Input(i, c.Topic).ID, c.InputID) {
			return // checkOrigins and the recovery deal with the snapshots of another input
		}
	}
	for i, c := range r.checks {
		if at := last.LastOffsetOf(i, c.Topic); at > max(c.Committed, 0) {
			c.lostOffset = at
			r.HasLostCommit = true
		}
	}
	r.HasLostCommit = r.HasLostCommit || last.Ticks.After(primary.meta.Ticks)
}

// chooseResume adds an input's resume offset to the plan and checks that the input log has it.
func (r *reconciler) chooseResume(c *inputCheck) {
	position, from := r.resumePosition(c)

	streamTime := c.streamTime
	if from == FromCommit || c.lostOffset > 0 {
		streamTime = max(streamTime, c.meta.StreamTime)
	}
	if c.lostOffset > 0 {
		streamTime = max(streamTime, r.LogEnding().Input(slices.Index(r.checks, c), c.Topic).StreamTime)
	}
	if c.isNewInput { // its older events must not reopen closed windows
		streamTime = max(streamTime, r.checks[0].meta.Watermark)
	}

	resuming := *c // the findings below show the resume offset in place of the committed one
	resuming.Committed = position.Offset
	switch {
	case r.hasChoice(Rebuild) || position.Offset < 0:
		// finish or the start policy chooses the position, so there is nothing to check.
	case position.Offset < c.InputStart:
		choice := r.report(OffsetBelowInput, &resuming)
		if choice == Accept {
			position = withoutEpoch(c.InputStart)
		}
	case position.Offset > c.InputEnd:
		r.report(OffsetAboveInput, &resuming)
	}

	r.Resume = append(r.Resume, position)
	r.StreamTimes = append(r.StreamTimes, streamTime)
	r.SnapshotEnds = append(r.SnapshotEnds, r.snapshotEnd(c))
	r.From = cmp.Or(r.From, from) // the primary input comes first
}

// snapshotEnd returns an input's entry in Plan.SnapshotEnds.
func (r *reconciler) snapshotEnd(c *inputCheck) int64 {
	if r.isUnscanned() {
		return c.InputEnd
	}
	return max(c.Source+1, c.Committable)
}

// resumePosition returns where an input resumes, and the origin of that position.
func (r *reconciler) resumePosition(c *inputCheck) (position offsets.Position, from string) {
	committedWithoutSnapshots := r.hasNoSnapshots() && c.Committed >= 0
	stateMissing := r.snapshotsLost || committedWithoutSnapshots

	switch {
	case c.lostOffset > 0:
		return withoutEpoch(c.lostOffset), FromSnapshots
	case c.resumesFromSnapshots && c.Committable >= 0:
		return withoutEpoch(c.Committable), FromSnapshots
	case c.resumesFromSnapshots && !c.isNewInput && stateMissing: // no snapshot accounts for any event
		return withoutEpoch(c.InputStart), FromStart
	case c.Committed < 0 && r.isExpiringLink(c): // the log's start would skip the records that have expired
		return withoutEpoch(0), FromPolicy
	case c.Committed < 0:
		return withoutEpoch(offsets.NoPosition), FromPolicy
	default:
		return offsets.Position{Offset: c.commit.Offset, Epoch: c.commit.Epoch}, FromCommit
	}
}

// isExpiringLink reports whether an input is a link whose records can expire unprocessed. The records of any other link are
// deleted only on purpose.
func (r *reconciler) isExpiringLink(c *inputCheck) bool {
	rules := r.Positions
	return rules != nil && rules.IsExpiringLink != nil && rules.IsExpiringLink(c.Topic)
}

func withoutEpoch(offset int64) offsets.Position {
	return offsets.Position{Offset: offset, Epoch: wire.NoEpoch}
}

// exposedToForeignSnapshots returns an input with unprocessed events that the snapshots of another
// program could already contain, or nil. Offsets that were moved ahead with those snapshots are the
// other program's own, and OffsetAhead decides about them.
func (r *reconciler) exposedToForeignSnapshots() *inputCheck {
	keepsState := !r.Stateless && !r.snapshotsLost && !r.hasChoice(Rebuild)
	stops := r.hasChoice(Fail) || r.hasChoice(Refuse)
	if !keepsState || stops {
		return nil
	}

	movedAhead := slices.ContainsFunc(r.checks, (*inputCheck).isAhead)
	for i, c := range r.checks {
		resumesAtForeignOffset := !c.committedByLibrary && !c.resumesFromSnapshots
		setByOtherProgram := movedAhead && resumesAtForeignOffset && c.Committed >= max(c.Committable, 0)
		hasUnprocessed := max(r.Resume[i].Offset, c.InputStart) < c.InputEnd
		if hasUnprocessed && !setByOtherProgram {
			return c
		}
	}
	return nil
}

// finish applies the choices that affect the whole partition.
func (r *reconciler) finish() Plan {
	if r.hasChoice(Rebuild) {
		r.Rebuild = true
		r.From = FromStart
		r.StreamTimes = make([]int64, len(r.checks))
		r.Resume = nil
		for _, c := range r.checks {
			r.Resume = append(r.Resume, withoutEpoch(c.InputStart))
		}
	}

	if r.hasChoice(Fail) {
		r.Outcome = Failed
	} else if r.hasChoice(Refuse) {
		r.Outcome = Refused
	}
	return r.Plan
}
