package format

import (
	"encoding/base64"
	"fmt"
	"math"
	"math/bits"
	"sort"
	"strings"
)

// RecordStatus says how far a loop has got with an input record. A record's status only increases.
type RecordStatus uint8

const (
	// RecordUnstarted means that no batch of the record is known to have committed.
	RecordUnstarted RecordStatus = iota
	// RecordBegun means that a batch of the record may have committed, and that its call is not known to have returned.
	// Only Process, up to release 0.12, began a record without finishing it.
	RecordBegun
	// RecordFinished means that all effects of the record have committed. The record is not redelivered.
	RecordFinished
)

// StatusRun gives one status to the offsets from the end of the previous run up to, but not including, End.
type StatusRun struct {
	End    int64
	Status RecordStatus
}

// Progress is the progress list of one input: the status of each record from the committed offset on.
type Progress struct {
	// Start is the committed offset. A reader compares the two to detect a tool that moved the offset and kept the metadata.
	Start int64
	// Runs begins at Start. Adjacent runs have different statuses, and the records after the last run are RecordUnstarted.
	Runs []StatusRun
	// UnlistedEnd is the offset below which an owner without a progress list may have processed records, whatever Runs says.
	// It is 0 once the committed offset has passed those records.
	UnlistedEnd int64
}

// StatusOf returns the status of a record at or above p.Start.
func (p *Progress) StatusOf(offset int64) RecordStatus {
	i := sort.Search(len(p.Runs), func(i int) bool { return offset < p.Runs[i].End })
	if i == len(p.Runs) {
		return RecordUnstarted
	}
	return p.Runs[i].Status
}

// EndOf returns the offset after the last record with the given status, or p.Start if the runs have no such record.
func (p *Progress) EndOf(status RecordStatus) int64 {
	end := p.Start
	for _, run := range p.Runs {
		if run.Status == status {
			end = run.End
		}
	}
	return end
}

// nextStatuses has, for each status, the two statuses that the next run can have. One bit selects between them.
var nextStatuses = [...][2]RecordStatus{
	RecordUnstarted: {RecordBegun, RecordFinished},
	RecordBegun:     {RecordUnstarted, RecordFinished},
	RecordFinished:  {RecordUnstarted, RecordBegun},
}

// Encode returns "START,UNLISTEDEND,RUNS".
//
// RUNS is a bit string in base64. Each run is one bit for its status, followed by its length as an Elias gamma code. The string
// begins with two bits for the status of an imaginary run before the first.
func (p *Progress) Encode() string {
	var encoded bitString
	previous := StatusRun{End: p.Start}
	if len(p.Runs) > 0 {
		previous.Status = nextStatuses[p.Runs[0].Status][0]
		encoded.write(uint64(previous.Status), 2)
	}

	for _, run := range p.Runs {
		length := uint64(run.End - previous.End)
		var choice uint64
		if run.Status == nextStatuses[previous.Status][1] {
			choice = 1
		}
		encoded.write(choice, 1)
		encoded.write(length, 2*bits.Len64(length)-1) // the leading zeros tell the reader how many digits follow
		previous = run
	}
	return fmt.Sprintf("%d,%d,%s", p.Start, p.UnlistedEnd, base64.RawURLEncoding.EncodeToString(encoded.bytes))
}

// ParseProgress parses the result of Progress.Encode. It returns false if the text is empty or malformed.
func ParseProgress(text string) (Progress, bool) {
	fields := strings.Split(text, ",")
	if len(fields) != 3 {
		return Progress{}, false
	}

	p := Progress{Start: parseOffset([]byte(fields[0])), UnlistedEnd: parseOffset([]byte(fields[1]))}
	runs, err := base64.RawURLEncoding.DecodeString(fields[2])
	if err != nil || p.Start == Unknown || p.UnlistedEnd == Unknown {
		return Progress{}, false
	}

	encoded := bitString{bytes: runs}
	run := StatusRun{End: p.Start, Status: RecordStatus(encoded.read(2))}
	if run.Status > RecordFinished {
		return Progress{}, false
	}

	for !encoded.isAtPadding() {
		run.Status = nextStatuses[run.Status][encoded.read(1)]
		length, ok := encoded.readGamma()
		if !ok || length > math.MaxInt64-run.End {
			return Progress{}, false
		}
		run.End += length
		p.Runs = append(p.Runs, run)
	}
	return p, true
}
