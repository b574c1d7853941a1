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
// a forecast has changed.
func (d *dispatcher) limitStartsLocked() {
	maxBits := d.Tracker.ownership.Commit.MaxProgressBits()
	isFull := func(f *progress.Forecast) bool { return f.Bits()+progress.MaxGrowth > maxBits }
	d.queue.StartsOnlyOldest = slices.ContainsFunc(d.forecasts, isFull)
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

// lastFinished returns the offset up to which all records of an input are finished.
func (d *dispatcher) lastFinished(input int) int64 {
	d.mu.Lock()
	defer d.mu.Unlock()

	if oldest := d.queue.Oldest(); oldest != nil {
		return oldest.Value.(*Call).earlierOffsets[input]
	}
	return d.Tracker.ownership.Inputs.All[input].Offsets.Committable().Offset - 1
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
