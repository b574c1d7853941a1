package format

import (
	"encoding/base64"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

// StreamRewrite is the header of a table's change in a link, if only a backfill has caused that change. It has no value.
const StreamRewrite = "stream.rewrite"

func IsRewrite(record *kgo.Record) bool {
	return slices.ContainsFunc(record.Headers, func(h kgo.RecordHeader) bool { return h.Key == StreamRewrite })
}

// Backfill is how far a partition of a job's step has applied deploys to its stored rows. The job numbers the deploys that need
// that, from 1. A backfill visits the keys in order.
type Backfill struct {
	Recomputed int // the last deploy that asks the step to compute its results again
	Resent     int // the last deploy that asks it to send its rows to some consumers
	Revised    int // the last deploy that has changed its stream.Revision
	Done       int // the deploys up to this one are complete

	// These describe a running backfill.
	Keys      int64  // the number of keys that it has visited, or the offset up to which it has resent the rows of a topic
	TotalKeys int64  // an estimate of the number of all keys, at least Keys
	After     string // it has visited all keys up to this one
}

// Target returns the value of Done once nothing is left to do.
func (b Backfill) Target() int { return max(b.Recomputed, b.Resent) }

// IsRunning reports whether keys remain to be visited.
func (b Backfill) IsRunning() bool { return b.Done < b.Target() }

// maxBackfillKey limits the stored Backfill.After, so that the metadata fits. A prefix sorts before its key, so no key is skipped.
const maxBackfillKey = 512

// String leaves out Revised, which has its own field in the metadata. A further number here would make the value malformed.
func (b Backfill) String() string {
	after := base64.RawURLEncoding.EncodeToString([]byte(b.After[:min(len(b.After), maxBackfillKey)]))
	return fmt.Sprintf("%d,%d,%d,%d,%d,%s", b.Recomputed, b.Resent, b.Done, b.Keys, b.TotalKeys, after)
}

// parseBackfill reverses Backfill.String. For anything else it returns the zero value, with which a backfill starts again.
func parseBackfill(value string) Backfill {
	var numbers [5]int64
	fields := strings.Split(value, ",")
	if len(fields) != len(numbers)+1 {
		return Backfill{}
	}

	for i := range numbers {
		n, err := strconv.ParseInt(fields[i], 10, 64)
		if err != nil || n < 0 {
			return Backfill{}
		}
		numbers[i] = n
	}
	after, err := base64.RawURLEncoding.DecodeString(fields[len(numbers)])
	if err != nil || len(after) > maxBackfillKey || max(numbers[0], numbers[1], numbers[2]) > math.MaxInt32 {
		return Backfill{}
	}

	return Backfill{
		Recomputed: int(numbers[0]), Resent: int(numbers[1]), Done: int(numbers[2]),
		Keys: numbers[3], TotalKeys: numbers[4], After: string(after),
	}
}
