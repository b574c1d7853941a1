package reconcile

import (
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/commit/tombstones"
)

// This file compares the tombstones in the snapshot log with the counts in the last commit; see package tombstones.

// TombstoneQuery asks for the tombstones that a replay needs.
type TombstoneQuery struct {
	From, To  int64     // the range of the snapshot log to read
	Since     time.Time // no needed tombstone is older
	Secondary []string  // the secondary inputs
	Resume    []int64   // the resume offset of each input
	HasCounts bool      // the last commit has counted its tombstones
}

type FoundTombstones struct {
	Query TombstoneQuery
	Set   *tombstones.Set

	// IsCompacted says that the log lacks some offsets of the range.
	IsCompacted bool

	// MayHaveExpired says that the range is compacted, and older than delete.retention.ms. It matters only for a commit without counts.
	MayHaveExpired bool

	// MayBeReplaced says that the last transaction has a snapshot ahead of the offsets, which may have replaced a needed tombstone.
	// A commit without counts still declares the tombstones that its own transaction has replaced.
	MayBeReplaced bool
}

// checkTombstones reports each input whose replay lacks a tombstone. It returns a query if the tombstones have to be read first.
func (r *reconciler) checkTombstones() *TombstoneQuery {
	last := r.lastCommitMetadata()
	stops := r.hasChoice(Fail) || r.hasChoice(Refuse)
	if r.Stateless || stops || r.hasChoice(Rebuild) || !last.Tombstones.Exist() {
		return nil
	}
	if r.Tombstones == nil {
		return r.newTombstoneQuery(last.Tombstones)
	}
	if r.snapshotsLost {
		return nil // the choice for that mismatch covers the tombstones too
	}

	if last.Tombstones.Counts == nil { // the commit says only that there were tombstones
		noneRemains := r.Tombstones.Set.Oldest(r.Tombstones.Query.Resume) == nil
		if noneRemains && r.Tombstones.MayHaveExpired && !r.Tombstones.MayBeReplaced {
			r.reportExpired(0)
		}
		return nil
	}

	counted := append([]string{r.Input}, last.Secondary...)
	for input, c := range r.checks {
		i := slices.Index(counted, c.Topic)
		hasCount := i >= 0 && i < len(last.Tombstones.Counts)
		if hasCount && r.lacksTombstones(input, last.Tombstones.Counts[i]) {
			r.reportExpired(input)
		}
	}
	return nil
}

// lastCommitMetadata returns the metadata of the last commit. If the group has lost that commit, it returns the copy in the snapshot log.
func (r *reconciler) lastCommitMetadata() format.Metadata {
	if r.checks[0].committedByLibrary && !r.HasLostCommit {
		return r.checks[0].meta
	}
	if deleted := r.LogEnding().Deleted; deleted != "" {
		return format.ParseDeleted(deleted)
	}

	last, _ := format.ParseMetadata(r.Position())
	last.Tombstones.From = 0 // the log may be a backup, which has other offsets
	return last
}

func (r *reconciler) newTombstoneQuery(needed format.NeededTombstones) *TombstoneQuery {
	query := &TombstoneQuery{From: needed.From, To: r.Snapshots.End, Since: time.Unix(needed.Since, 0), Secondary: r.SecondaryTopics(), HasCounts: needed.Counts != nil}
	for _, position := range r.Resume {
		query.Resume = append(query.Resume, position.Offset)
	}
	return query
}

// lacksTombstones reports whether the log has fewer tombstones for an input's replay than the last commit has counted.
//
// If the replay skips finished records by the commit's progress list, only the tombstones of begun records are
// needed. Otherwise all tombstones from the committed offset on are compared.
func (r *reconciler) lacksTombstones(input int, committed format.TombstoneCount) bool {
	if r.Resume[input].Offset > committed.Offset {
		return false // the operator has chosen to skip events, so the count includes tombstones that are no longer needed
	}
	replay := tombstones.Replay{Input: input, Offset: committed.Offset}

	list, hasList := format.ParseProgress(r.checks[input].meta.Progress)
	usesList := r.SkipsFinished && hasList && list.Start == r.Resume[input].Offset && r.TrustsCommits()
	if usesList && committed.Begun != format.Unknown {
		replay.List = &list
		return r.Tombstones.Set.Count(replay, nil).Begun < committed.Begun
	}
	return r.Tombstones.Set.Count(replay, nil).Ahead < committed.Ahead
}

func (r *reconciler) reportExpired(input int) {
	resuming := *r.checks[input] // the finding shows the resume offset in place of the committed one
	resuming.Committed = r.Resume[input].Offset
	r.report(TombstonesExpired, &resuming)
}
