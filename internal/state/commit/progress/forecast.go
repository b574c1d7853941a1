package progress

import (
	"slices"
	"sort"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
)

// Forecast bounds the size of the lists that commits can have before another record starts. It follows the records of one
// input as they start and finish. It is not safe for concurrent use.
//
// A commit can give a running record any status, so each running record counts as a run of its own. All other records count as
// the runs that they really form. Merging runs never makes a list larger, so no such list exceeds Bits.
type Forecast struct {
	start int64         // the records below it are finished
	runs  []forecastRun // from start on; the records after the last run have not started
	bits  int           // the total of format.RunBits
}

type forecastRun struct {
	end        int64
	isFinished bool
}

// MaxGrowth is the most by which Bits grows when one record starts, and the oldest unfinished record starts too. It holds for
// runs of fewer than 2^42 offsets.
const MaxGrowth = 256

// NewForecast returns the forecast for an ownership that inherits the given list.
func NewForecast(inherited format.Progress) *Forecast {
	f := &Forecast{start: inherited.Start}
	for _, run := range inherited.Runs {
		f.runs = append(f.runs, forecastRun{run.End, run.Status == format.RecordFinished})
		f.bits += f.bitsOf(len(f.runs) - 1)
	}
	return f
}

// Bits returns the bound, as a total of format.RunBits.
func (f *Forecast) Bits() int { return f.bits }

func (f *Forecast) Start(record offsets.Range) {
	f.splitAt(record.From)
	f.splitAt(record.To.Offset)
}

// Finish notes that a record has finished, whether or not it has started.
func (f *Forecast) Finish(record offsets.Range) {
	first := f.splitAt(record.From)
	end := f.splitAt(record.To.Offset)
	if first == end {
		return // the record is below f.start
	}

	// The record's runs and its finished neighbors become one run.
	if first > 0 && f.runs[first-1].isFinished {
		first--
	}
	if end < len(f.runs) && f.runs[end].isFinished {
		end++
	}
	for i := first; i < end; i++ {
		f.bits -= f.bitsOf(i)
	}
	merged := forecastRun{end: f.runs[end-1].end, isFinished: true}

	// A list begins at the oldest unfinished record.
	if first == 0 {
		f.start = merged.end
		f.runs = f.runs[end:]
		return
	}
	f.runs = slices.Replace(f.runs, first, end, merged)
	f.bits += f.bitsOf(first)
}

// splitAt makes a run end at the given offset, and returns the number of runs below that offset.
func (f *Forecast) splitAt(offset int64) int {
	if offset <= f.start {
		return 0
	}

	i := sort.Search(len(f.runs), func(i int) bool { return offset <= f.runs[i].end })
	switch {
	case i == len(f.runs):
		f.runs = append(f.runs, forecastRun{end: offset})
		f.bits += f.bitsOf(i)
	case offset < f.runs[i].end:
		f.bits -= f.bitsOf(i)
		f.runs = slices.Insert(f.runs, i, forecastRun{offset, f.runs[i].isFinished})
		f.bits += f.bitsOf(i) + f.bitsOf(i+1)
	}
	return i + 1
}

func (f *Forecast) bitsOf(i int) int {
	from := f.start
	if i > 0 {
		from = f.runs[i-1].end
	}
	return format.RunBits(f.runs[i].end - from)
}
