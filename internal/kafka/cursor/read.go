package cursor

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// ErrNoProgress means that a fetch succeeded, but the readable log ends before the range does. A new
// leader may not have caught up yet, or a transaction may be open. The fetch can be retried.
var ErrNoProgress = errors.New("no records were returned")

// Retry says which errors Read repeats a fetch for, and after which pause. The zero value repeats none.
type Retry struct {
	If    func(error) bool // gets an error of Fetch, or ErrNoProgress
	Pause time.Duration
}

// Read passes the result of each successful fetch to visit, from the offset from until the position reaches to or visit returns false.
//
// Its invariant is that visit has seen each record from from up to the position exactly once, in order. The position moves only to the
// Next of a visited batch, and a retry fetches the same position again. So Read never skips deleted offsets, which are
// kerr.OffsetOutOfRange, and a result of nil means that the whole range was visited, unless visit has stopped.
//
// The last batch may extend past to. A batch that does not advance is visited too, for the log's bounds, and then counts as ErrNoProgress.
func (c *Cursor) Read(ctx context.Context, from, to int64, retry Retry, visit func(Batch) (more bool)) error {
	for position := from; position < to; {
		b, err := c.Fetch(ctx, position)
		if err == nil {
			if !visit(b) {
				return nil
			}
			if b.Next > position {
				position = b.Next
				continue
			}
			err = c.noProgressError(position, to)
		}

		if retry.If == nil || !retry.If(err) {
			return err
		}
		if !wait.Sleep(ctx, retry.Pause) {
			return fmt.Errorf("%w (last error: %w)", context.Cause(ctx), err)
		}
	}
	return nil
}

func (c *Cursor) noProgressError(position, end int64) error {
	bound := "last stable offset"
	if c.raw {
		bound = "log end"
	}
	return fmt.Errorf("%w at offset %d, below the %s %d", ErrNoProgress, position, bound, end)
}

// EachRecord adapts a visitor of records to Read.
func EachRecord(visit func(*kgo.Record) (more bool)) func(Batch) (more bool) {
	return func(b Batch) bool {
		for _, r := range b.Records {
			if !visit(r) {
				return false
			}
		}
		return true
	}
}
