package restore

import "time"

// Progress mirrors the root package's type that describes a recovery.
type Progress struct {
	Topic      string // snapshot topic
	Partition  int32
	Start      int64 // the offset at which the read began; -1 if not known yet
	Position   int64 // the next offset to read
	Target     int64 // the offset at which the read ends; -1 if not known yet
	Records    int64 // records delivered, including tombstones
	Tombstones int64 // tombstones delivered
	Keyless    int64 // records skipped because they have no key
	Bytes      int64 // bytes fetched, before decompression
	Restarts   int   // times the read started over because deleted keys may have been delivered
	Took       time.Duration
	Err        error
}

// Left estimates the remaining time, or returns 0.
func (i Progress) Left() time.Duration {
	if i.Position <= i.Start || i.Target <= i.Position {
		return 0
	}
	return time.Duration(float64(i.Took) * float64(i.Target-i.Position) / float64(i.Position-i.Start))
}
