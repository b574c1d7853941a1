package commit

import "time"

// Hooks report events and build the public error types. All fields are required. The functions run on
// the goroutine that commits and must not block.
type Hooks struct {
	Transaction      func(TransactionInfo)
	OffsetsCommitted func(OffsetsInfo)
	FenceSurvived    func(FenceInfo)
	Fenced           func(FenceInfo)

	WriteError   func(generation int32, err error) error // wraps the error of a write
	RefusedError func([]RefusedRecord) error             // lists the rejected records of one write
	ErrTruncated error                                   // wrapped if the snapshot log has lost acknowledged records
}

// TransactionInfo mirrors the root package's type of the same name.
type TransactionInfo struct {
	Topic      string
	Partition  int32
	Generation int32
	Writes     int // callers answered by it
	Records    int // snapshots and outputs
	Offset     int64
	Attempts   int
	Took       time.Duration
	Err        error

	Batch *[]*Write
}

// OffsetsInfo mirrors the root package's type of the same name.
type OffsetsInfo struct {
	Topic      string
	Generation int32
	Offsets    map[int32]int64
	Took       time.Duration
	Err        error
}

// FenceInfo mirrors the root package's type of the same name.
type FenceInfo struct {
	Topic     string
	Partition int32
	Refused   int32
	Current   int32
	Waited    time.Duration
	Err       error
}

// RefusedRecord mirrors the root package's type of the same name.
type RefusedRecord struct {
	Snapshot int    // index in Batch.Snapshots; -1: it is an output
	Output   int    // index in Batch.Outputs; -1: it is a snapshot
	Topic    string // it was for; empty if it has none
	Key      []byte // the caller's own; not to be changed
	Size     int    // bytes, as counted against Limit; 0: not known
	Limit    int    // 0: not known
	Err      error  // the reason
}
