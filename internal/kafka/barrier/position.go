package barrier

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/format"
)

// This file decides how far an earlier step has come, and when to ask again. It does no I/O and reads no clock.

// upstreamStep is what is known about the progress of one of Plan.Upstream.
type upstreamStep struct {
	Step
	processed Offsets              // the outputs of all earlier records are written
	commits   map[Partition]Commit // the last that were seen

	// A new owner can bring back rows that an earlier one could not decode, while the offset stays where it is. These maps have the
	// numbers of such rows.
	missingRows map[Partition]int // in the last commit that was seen
	awaitedRows map[Partition]int // those for which this check has yet to see that none will return

	// activeMembers has the format.MemberHash of each member that was active after this one had joined the step's group. A member is looked
	// up only once, because a later crash is like one during a rolling deploy: until then, lookups have seen the table of its program.
	activeMembers map[string]bool

	// backfillLeft has the number of keys that a partition's backfill had yet to visit, and 0 once that was complete. It is empty
	// unless the step has an awaited backfill.
	backfillLeft map[Partition]int64
}

func newUpstreamStep(s Step) upstreamStep {
	return upstreamStep{
		Step: s, processed: make(Offsets), missingRows: make(map[Partition]int), activeMembers: make(map[string]bool),
		backfillLeft: make(map[Partition]int64),
	}
}

// beginCheck makes the check look at the commits of the partitions that have missing rows, even if they have no new records.
func (p *upstreamStep) beginCheck() { p.awaitedRows = maps.Clone(p.missingRows) }

// partitionsBehind returns the step's input partitions that are not known to be processed up to their ends, in order.
func (p *upstreamStep) partitionsBehind(ends Offsets) (partitions []Partition) {
	for at, end := range ends {
		if p.offsetsLeft(at, end) > 0 && slices.Contains(p.Inputs, at.Topic) {
			partitions = append(partitions, at)
		}
	}
	slices.SortFunc(partitions, func(a, b Partition) int { return cmp.Or(cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.ID, b.ID)) })
	return partitions
}

// offsetsLeft returns the number of a partition's offsets that are not known to be processed.
func (p *upstreamStep) offsetsLeft(at Partition, end int64) int64 {
	if p.SkipsOffsets {
		return p.backfillKeysLeft(at)
	}
	return max(end-p.processed[at], 0) + int64(p.awaitedRows[at]) + p.backfillKeysLeft(at)
}

func (p *upstreamStep) awaitedBackfill() int {
	if p.Backfill == nil {
		return 0
	}
	return p.Backfill()
}

// backfillKeysLeft returns the number of keys that a partition's backfill is not known to have visited. A partition without a record can
// have keys too, because a repartition moves them.
func (p *upstreamStep) backfillKeysLeft(at Partition) int64 {
	if p.awaitedBackfill() == 0 {
		return 0
	}
	if left, seen := p.backfillLeft[at]; seen {
		return left
	}
	return 1 // no commit has been seen, and 0 would mean that the backfill is complete
}

// observeBackfill records how many keys a partition's backfill has yet to visit, according to the commit of the
// partition's primary input. It reports whether that number has changed since the last call.
func (p *upstreamStep) observeBackfill(at Partition, primary Commit) (moved bool) {
	awaited := p.awaitedBackfill()
	if awaited == 0 {
		return false
	}

	m, _ := format.ParseMetadata(primary.Metadata)
	var left int64
	if m.Backfill.Done < awaited {
		// At least 1, because 0 would mean that the backfill is complete.
		left = max(m.Backfill.TotalKeys-m.Backfill.Keys, 1)
	}

	before, seen := p.backfillLeft[at]
	p.backfillLeft[at] = left
	return seen && left != before
}

// remaining returns the first input that is behind, and by how many offsets. It returns 0 if there is none.
func (p *upstreamStep) remaining(ends Offsets) (topic string, offsets int64) {
	for _, at := range p.partitionsBehind(ends) {
		topic = cmp.Or(topic, at.Topic)
		if at.Topic == topic {
			offsets += p.offsetsLeft(at, ends[at])
		}
	}
	return topic, offsets
}

// observe updates the step's progress from the commits of its group, and reports whether a partition that was
// behind ends has made progress. isTakingOver is the result of Step.IsTakingOver from before the commits were
// fetched.
func (p *upstreamStep) observe(commits map[Partition]Commit, ends Offsets, isTakingOver bool) (moved bool) {
	for _, at := range p.partitionsBehind(ends) {
		primary := primaryOf(commits, at)

		// A step with WorksInPages may work on one record for many transactions, so any new commit is progress.
		hasPaged := p.WorksInPages && commits[primary] != p.commits[primary]
		processed := processedBy(commits, at)
		hasBackfilled := p.observeBackfill(at, commits[primary])

		moved = moved || hasPaged || hasBackfilled || processed > p.processed[at]
		p.processed[at] = max(p.processed[at], processed)
		p.observeMissingRows(at, commits[at], isTakingOver)
	}
	p.commits = commits
	return moved
}

// observeMissingRows records the number of missing rows in a partition's commit, which are the table rows that an
// owner could not decode. If an owner may still bring them back, it makes the current check wait for them.
func (p *upstreamStep) observeMissingRows(at Partition, commit Commit, isTakingOver bool) {
	m, _ := format.ParseMetadata(commit.Metadata)
	delete(p.missingRows, at)
	delete(p.awaitedRows, at)
	if m.Missing.Count == 0 {
		return
	}
	p.missingRows[at] = m.Missing.Count

	if hasFinished(m) {
		return
	}

	// An owner that has crashed could not say that its successor may bring the rows back. That can be this member or another.
	if m.Missing.MayReturn || isTakingOver || p.isUnconfirmed(m) {
		p.awaitedRows[at] = m.Missing.Count
	}
}

// hasFinished reports whether a partition has finished its bounded run. It emits nothing more, and its owner may leave before it
// has said so.
func hasFinished(m format.Metadata) bool {
	return m.Bounded != nil && m.Bounded.Stage != format.Running
}

// isUnconfirmed reports whether a commit says that its rows stay missing, but comes from a member that may have crashed. A commit
// can lack the field that names the member.
func (p *upstreamStep) isUnconfirmed(m format.Metadata) bool {
	isInGroup := p.IsTakingOver != nil // otherwise the partition may never get another owner
	staysMissing := m.Member != "" && !m.Missing.MayReturn && !hasFinished(m)
	return isInGroup && staysMissing && !p.activeMembers[m.Member]
}

func (p *upstreamStep) hasUnconfirmedOwner(commits map[Partition]Commit) bool {
	if p.IsTakingOver == nil { // saves parsing the commits of a step that cannot have missing rows
		return false
	}

	for _, commit := range commits {
		if m, _ := format.ParseMetadata(commit.Metadata); p.isUnconfirmed(m) {
			return true
		}
	}
	return false
}

func (p *upstreamStep) observeMembers(memberIDs []string) {
	for _, id := range memberIDs {
		p.activeMembers[format.MemberHash(id)] = true
	}
}

// primaryOf returns the partition whose commit describes the ownership of the given one.
func primaryOf(commits map[Partition]Commit, at Partition) Partition {
	m, _ := format.ParseMetadata(commits[at].Metadata)
	return Partition{cmp.Or(m.Primary, at.Topic), at.ID}
}

// processedBy returns the committed offset of a partition, or the largest offset if a bounded run will read no more of it.
func processedBy(commits map[Partition]Commit, at Partition) int64 {
	primary := primaryOf(commits, at)
	m, _ := format.ParseMetadata(commits[primary].Metadata)
	end, isBounded := m.EndOf(at.Topic, primary.Topic)

	if isBounded && end.Offset != format.Unknown && commits[at].Offset >= end.Offset {
		return math.MaxInt64
	}
	return commits[at].Offset
}

// longPass is the time from which a pass through the earlier steps may have been overtaken by compaction.
const longPass = 10 * time.Second

// needsAnotherPass reports whether a pass was long, unless the steps gain too little on their inputs for the passes to end soon.
func needsAnotherPass(took, previous time.Duration) bool {
	return took >= longPass && took <= previous/2
}

// pollPause returns the time until the next request, which adds at most a quarter to a wait of more than a few milliseconds.
func pollPause(waited time.Duration) time.Duration {
	return min(max(waited/4, 2*time.Millisecond), 250*time.Millisecond)
}

// isScanDue reports whether a step has stood still for so long that it may have nothing left to read. The delay doubles with each scan.
func isScanDue(movedAt, scannedAt, now time.Time) bool {
	delay := min(max(scannedAt.Sub(movedAt), 500*time.Millisecond), 10*time.Second)
	return now.Sub(movedAt) >= delay && now.Sub(scannedAt) >= delay
}
