package persistence

import (
	"errors"
	"fmt"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
)

// RefusedError lists the records of a batch that can never be written as they are: too large, a
// timestamp that the topic does not take, no key for a compacted topic, a topic name that Kafka does
// not allow. It is in the chain of the *WriteError of the batch, of which nothing was written; without
// these records the rest can be. What is no record's own fault, such as a topic that does not
// exist or a missing right, fails a write without it.
//
// errors.Is finds the reasons: ErrRecordTooLarge, and those of brokers as in package kerr.
type RefusedError struct {
	// Records are those that were found in one attempt, in the batch's order. Once they are
	// left out, there may be further ones.
	Records []RefusedRecord
}

// RefusedRecord is one record of a RefusedError.
type RefusedRecord struct {
	Snapshot int    // index in Batch.Snapshots; -1: it is an output
	Output   int    // index in Batch.Outputs; -1: it is a snapshot
	Topic    string // it was for; empty if it has none
	Key      []byte // the caller's own; not to be changed
	Size     int    // bytes, as counted against Limit; 0: not known
	Limit    int    // 0: not known
	Err      error  // the reason
}

func (r *RefusedRecord) String() string {
	var b strings.Builder
	if r.Snapshot >= 0 {
		fmt.Fprintf(&b, "snapshot %d", r.Snapshot)
	} else {
		fmt.Fprintf(&b, "output %d", r.Output)
	}
	if len(r.Key) > 0 {
		fmt.Fprintf(&b, ", key %.64q", r.Key)
	}
	if r.Limit == 0 && r.Topic != "" { // else the reason says it
		fmt.Fprintf(&b, ", for topic %s", r.Topic)
		if r.Size > 0 {
			fmt.Fprintf(&b, ", %d bytes", r.Size)
		}
	}
	fmt.Fprintf(&b, ": %v", r.Err)
	switch {
	case errors.Is(r.Err, ErrRecordTooLarge):
		b.WriteString("; make it smaller, or raise the limit")
	case errors.Is(r.Err, kerr.InvalidTimestamp):
		b.WriteString("; set another Timestamp, or the topic's message.timestamp.before.max.ms and message.timestamp.after.max.ms")
	}
	return b.String()
}

// maxNamed is how many records an error's text names.
const maxNamed = 3

func (e *RefusedError) Error() string {
	var b strings.Builder
	for i := range e.Records {
		if i == maxNamed {
			fmt.Fprintf(&b, "; and %d more", len(e.Records)-maxNamed)
			break
		}
		if i > 0 {
			b.WriteString("; ")
		}
		b.WriteString(e.Records[i].String())
	}
	return b.String()
}

// Unwrap returns the reasons.
func (e *RefusedError) Unwrap() []error {
	reasons := make([]error, len(e.Records))
	for i := range e.Records {
		reasons[i] = e.Records[i].Err
	}
	return reasons
}
