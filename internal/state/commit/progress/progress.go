// Package progress reads the progress lists that the atomic loops commit with their offsets. It does no I/O.
//
// A loop finishes its records in order, so its own list has no runs. The list then says only that no state contains a record from the
// committed offset on. But a stored list may have runs, because concurrent calls used to commit out of order. For example:
//
//	offset   key   status in the list
//	40       ann   unstarted            its call was slow, and holds the committed offset at 40
//	41       bob   finished
//	42       bob   finished
//	43       ann   unstarted
//	44       cat   begun                a part of its writes may have committed
//
// The owner that inherits this list calls the function for 40, 43 and 44. Each of its commits repeats the part of the list from the
// committed offset on, so a list only shrinks. format.Progress has the encoding.
package progress

import "github.com/kafkafence/persistence/internal/format"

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
