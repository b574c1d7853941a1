// Package progress computes the progress lists that the atomic loops commit with their offsets. It does no I/O.
//
// ProcessAtomically finishes records out of order, so the committed offset alone would make the next owner repeat finished records. Each
// commit therefore lists the status of the records from the committed offset on.
//
// The invariant: a record is listed as finished no earlier than its batch commits, and no later than any batch of a later
// record of its key commits. A record is listed as begun only by Module.Process of release 0.12 and earlier, whose calls committed in parts.
// It keeps that status until it is finished.
//
// For example, a function counts each key's visits by day. The state "day/bob" names bob's current day, which is
// Monday. A slow call for ann holds the committed offset at 40:
//
//	offset   key   event      its call                               status in the list
//	40       ann   visit      is running                             unstarted
//	41       bob   visit      has written monday/bob, and returned   finished
//	42       bob   next day   has written day/bob, and returned      finished
//	43       ann   visit      waits for the call for 40              unstarted
//	44       cat   visit      has written monday/cat, and returned   finished
//
// Suppose that the owner crashes now. If the next owner repeated 41, the call would find Tuesday in day/bob. The state tuesday/bob
// does not contain the visit, so it would count on both days. With the list, the next owner gets only 40 and 43
// again. By the invariant, 41 was listed no later than in the commit of day/bob.
//
// The list stores runs of equal statuses, and omits the unstarted records at its end. It changes like this:
//
//	                                 Start   Runs
//	as in the table                  40      40 unstarted, 41 to 42 finished, 43 unstarted, 44 finished
//	Mark, when 40 finishes           40      40 to 42 finished, 43 unstarted, 44 finished
//	Advance, to the new offset 43    43      43 unstarted, 44 finished
//
// A commit has limited room for the list. The first list above needs 10 bits for its runs (format.RunBits), and 1,000 finished
// records in a row need only 20. Forecast bounds the size before another record starts, and format.Progress has the encoding.
package progress

import (
	"cmp"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
)

// Takeover is what a new owner knows about one input.
type Takeover struct {
	Committed    string // the list in the last commit; empty if there is none, or if the commit may describe other records
	Resume       int64  // the offset at which the owner resumes
	InputEnd     int64
	HasSnapshots bool
}

// Inherit returns the progress list with which an ownership begins. The list says which records from the resume
// offset on were begun or finished. The last commit's list is used only if it starts at that offset and lies
// within the input log. Otherwise the list is empty, and UnlistedEnd marks the records that may have been
// processed without being listed.
func Inherit(t Takeover) format.Progress {
	list, ok := format.ParseProgress(t.Committed)
	listedEnd := max(list.EndOf(format.RecordBegun), list.EndOf(format.RecordFinished))
	fitsInput := list.Start == t.Resume && listedEnd <= t.InputEnd
	if ok && fitsInput {
		return list
	}

	// The last commit has no valid list, as after another API or a tool. Its snapshots may contain any record that exists now.
	list = format.Progress{Start: t.Resume}
	if t.HasSnapshots && t.Resume < t.InputEnd {
		list.UnlistedEnd = t.InputEnd
	}
	return list
}

// Advance returns the part of a list from the given offset on.
func Advance(list format.Progress, offset int64) format.Progress {
	list.Start = offset
	for len(list.Runs) > 0 && list.Runs[0].End <= offset {
		list.Runs = list.Runs[1:]
	}
	if list.UnlistedEnd <= offset {
		list.UnlistedEnd = 0
	}
	return list
}

// Mark returns a list in which the given records have at least the given status. It sorts records, and does not modify list.
func Mark(list format.Progress, records offsets.Ranges, status format.RecordStatus) format.Progress {
	if len(records) == 0 {
		return list
	}
	slices.SortFunc(records, func(a, b offsets.Range) int { return cmp.Compare(a.From, b.From) })

	c := runCopier{unread: list.Runs, position: list.Start, copied: make([]format.StatusRun, 0, len(list.Runs)+2)}
	for _, r := range records {
		c.copyUpTo(r.From, format.RecordUnstarted)
		c.copyUpTo(r.To.Offset, status)
	}
	if n := len(c.unread); n > 0 {
		c.copyUpTo(c.unread[n-1].End, format.RecordUnstarted)
	}

	list.Runs = c.copied
	return list
}

// runCopier copies the runs of a list from its start to its end, and raises statuses on the way.
type runCopier struct {
	unread   []format.StatusRun // the runs that end above position
	position int64
	copied   []format.StatusRun
}

// copyUpTo copies the statuses of the offsets from c.position up to end, and raises each status to at least minStatus.
func (c *runCopier) copyUpTo(end int64, minStatus format.RecordStatus) {
	for c.position < end {
		run := format.StatusRun{End: end, Status: minStatus}
		if len(c.unread) > 0 {
			original := c.unread[0]
			run = format.StatusRun{End: min(original.End, end), Status: max(original.Status, minStatus)}
			if original.End <= end {
				c.unread = c.unread[1:]
			}
		}

		if last := len(c.copied) - 1; last >= 0 && c.copied[last].Status == run.Status {
			c.copied[last].End = run.End
		} else {
			c.copied = append(c.copied, run)
		}
		c.position = run.End
	}
}
