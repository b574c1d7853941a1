package pollloop

import (
	"cmp"
	"math"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/commit/progress"
)

// A commit has limited room for the progress lists. While a list is nearly full, only the partition's oldest unfinished record
// may start. The limit applies only at the start of a call, so no running call waits for another.

// limitStartsLocked lets only the oldest record start if another start could make a progress list too large. Call it whenever
// a forecast or d.progressListNeed has changed.
func (d *dispatcher) limitStartsLocked() {
	maxBits := math.MaxInt
	switch d.progressListNeed {
	case needsProgressList:
		maxBits = d.Tracker.ownership.Commit.MaxProgressBits()
	case mayNeedProgressList:
		maxBits = format.MaxProgressBits // a lowered limit must not hold up a function that needs no list
	}
	d.queue.StartsOnlyOldest = d.isAnyProgressListFullLocked(maxBits)
}

// isAnyProgressListFullLocked reports whether the start of another record could make a list exceed the given number of bits.
func (d *dispatcher) isAnyProgressListFullLocked(maxBits int) bool {
	return slices.ContainsFunc(d.forecasts, func(f *progress.Forecast) bool { return f.Bits()+progress.MaxGrowth > maxBits })
}

func (d *dispatcher) noteStartedLocked(c *Call) {
	input, record := c.polled.Range()
	d.forecasts[input].Start(record)
	d.limitStartsLocked()
}

// finishLocked removes a call from the queue once its record has been passed to the submitter.
func (d *dispatcher) finishLocked(c *Call) {
	d.queue.Finish(&c.task)
	d.earlyReads.forget(d.queue.Oldest())

	input, record := c.polled.Range()
	d.forecasts[input].Finish(record)
	d.limitStartsLocked()
}

// Under Process, a record that reads and writes only its own state is processed correctly without the progress list. Calls
// may therefore run further ahead than a list reaches, until one of the member's calls does anything else.
//
// A call that is too far ahead at that moment cannot wait for the earlier records, because it may hold a lock that they need.
// The member takes the partition over again instead, and the new ownership stays within the list from its start.

// progressListNeed says whether the calls of a partition depend on the progress lists.
type progressListNeed uint8

const (
	// needsProgressList always applies under ProcessAtomically. The other values are for Process.
	needsProgressList progressListNeed = iota
	// mayNeedProgressList applies until a call has returned or has needed the list.
	mayNeedProgressList
	// needsNoProgressList means that no call has needed the list so far. A list that does not fit is then cut off.
	needsNoProgressList
)

// limitToProgressLists keeps the partition's further calls within the room of the lists. It reports whether the lists have room for
// the record of a running call, and for the earlier records of its key.
func (d *dispatcher) limitToProgressLists(c *Call) (fits bool) {
	d.processor.hasNeededProgressList.Store(true)

	d.mu.Lock()
	defer d.mu.Unlock()
	d.progressListNeed = needsProgressList
	d.limitStartsLocked()

	if d.queue.IsOldest(&c.task) {
		return true
	}
	maxBits := d.Tracker.ownership.Commit.MaxProgressBits() - progress.MaxGrowth/2 // the oldest record may still start
	for input, forecast := range d.forecasts {
		if forecast.Bits() > maxBits && forecast.BitsThrough(c.lastOffsetIn(input)) > maxBits {
			return false
		}
	}
	return true
}

// lastFinished returns the offset up to which all records of an input are finished.
func (d *dispatcher) lastFinished(input int) int64 {
	d.mu.Lock()
	defer d.mu.Unlock()

	if oldest := d.queue.Oldest(); oldest != nil {
		return oldest.Value.(*Call).earlierOffsets[input]
	}
	return d.Tracker.ownership.Inputs.All[input].Offsets.Committable().Offset - 1
}

// hasBegun reports whether a writer's record is unfinished, and is known to have written a batch. The record must
// recognize its write if it is redelivered, or it would repeat its outputs.
func (d *dispatcher) hasBegun(w format.Writer, input int) bool {
	d.mu.Lock()
	defer d.mu.Unlock()

	for task := range d.queue.Unfinished() {
		c := task.Value.(*Call)
		if c.writerID == w.ID && c.lastOffsetIn(input) == w.Offset && c.hasWritten.Load() {
			return true
		}
	}
	return d.Tracker.inheritedProgress[input].StatusOf(w.Offset) == format.RecordBegun
}

// unfinishedRecordsOf returns the unfinished records of an input up to the offset last, sorted by offset.
func (d *dispatcher) unfinishedRecordsOf(input int, last int64) unfinishedRecords {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.isAbandoned { // the queue may have been dropped
		return unfinishedRecords{lastQueued: offsets.NoPosition}
	}

	records := unfinishedRecords{lastQueued: min(last, d.lastOffsets[input])}
	for task := range d.queue.Unfinished() {
		c := task.Value.(*Call)
		ownInput, offset := c.polled.Position()
		if ownInput != input {
			continue
		}
		if offset > last && !c.wasBegun { // only a begun record is queued ahead of its turn
			break
		}
		records.unfinished = append(records.unfinished, format.Writer{ID: c.writerID, Offset: offset})
	}

	slices.SortFunc(records.unfinished, byOffset)
	return records
}

type unfinishedRecords struct {
	unfinished []format.Writer // one element for each queued record that is not finished
	lastQueued int64           // no later record counts as finished
}

// finishedUpTo returns the finished records up to and including last, which must not be above b.lastQueued.
func (b unfinishedRecords) finishedUpTo(last int64) (finished offsets.Ranges) {
	var from int64
	for _, record := range b.unfinished {
		if record.Offset > last {
			break
		}
		if from < record.Offset {
			finished = append(finished, offsets.Range{From: from, To: offsets.Position{Offset: record.Offset}})
		}
		from = record.Offset + 1
	}
	return append(finished, offsets.Range{From: from, To: offsets.Position{Offset: last + 1}})
}

func byOffset(a, b format.Writer) int { return cmp.Compare(a.Offset, b.Offset) }

// forgetFinished returns the next values of writers.Recent and writers.Finished. It collapses the writers whose
// records are all finished into the entry format.ForgottenWriters, and lists the finished records instead. It keeps
// the last writer, and ownID, which is the WriterID of the state's own key.
func forgetFinished(writers format.Writers, ownID format.WriterID, records unfinishedRecords) (kept []format.Writer, finished string) {
	lastForgotten := offsets.NoPosition
	for i, w := range writers.Recent {
		isLast := i == len(writers.Recent)-1
		isOfWriter := func(record format.Writer) bool { return record.ID == w.ID && record.Offset <= w.Offset }
		switch {
		case w.ID == format.ForgottenWriters: // it is added again below
		case isLast, w.ID == ownID, w.Offset > records.lastQueued, slices.ContainsFunc(records.unfinished, isOfWriter):
			kept = append(kept, w)
		default:
			lastForgotten = max(lastForgotten, w.Offset)
		}
	}

	forgotten := format.Writer{ID: format.ForgottenWriters, Offset: max(lastForgotten, writers.OffsetOf(format.ForgottenWriters))}
	if forgotten.Offset == offsets.NoPosition {
		return kept, ""
	}

	// The stored list still counts, because its records are unfinished again if the commit's list was lost.
	list, _ := format.ParseProgress(writers.Finished)
	list = progress.Advance(list, writers.CompletedPrefix+1)
	list = progress.Mark(list, records.finishedUpTo(lastForgotten), format.RecordFinished)
	return slices.Insert(kept, 0, forgotten), list.Encode(math.MaxInt)
}

// maxFinishedWriters is the number of recent writers above which a state forgets the finished ones.
const maxFinishedWriters = 8
