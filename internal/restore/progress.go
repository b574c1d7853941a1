package restore

import "time"

// Progress mirrors the root package's type that describes a recovery.
type Progress struct {
	Topic      string // snapshot topic
	Partition  int32
	Start      int64 // of the log when the recovery began; -1: not known yet
	Position   int64 // behind what was read
	Target     int64 // the high watermark up to which everything is read; -1: not known yet
	Records    int64 // delivered, deletions included
	Tombstones int64 // of them, deletions
	Keyless    int64 // skipped
	Bytes      int64 // as fetched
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
