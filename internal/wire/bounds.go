package wire

import (
	"context"
	"time"

	"github.com/kafkafence/persistence/internal/wait"
)

// Span is the offset range [Start, End) of a log. Unknown offsets are -1.
type Span struct{ Start, End int64 }

// Empty reports whether the span contains no offset.
func (s Span) Empty() bool { return s.Start >= s.End }

// Bounds is a log's Span with its last stable offset and leader epoch. Unknown values are -1.
type Bounds struct {
	Span
	Stable int64 // the last stable offset
	Epoch  int32 // the epoch of the leader that reported End
}

// NoBounds is the Bounds in which every value is unknown.
var NoBounds = Bounds{Span{-1, -1}, -1, NoEpoch}

// ReadSpan looks up the log start offset and high watermark. If either lookup fails, both are
// unknown.
func ReadSpan(ctx context.Context, list Lister, topic string, partition int32) (Span, error) {
	s := NoBounds.Span
	err := wait.Concurrently(
		func() (err error) {
			s.Start, _, err = list(ctx, topic, partition, LogStart, false)
			return err
		},
		func() (err error) {
			s.End, _, err = list(ctx, topic, partition, LogEnd, false)
			return err
		},
	)
	if err != nil {
		return NoBounds.Span, err
	}
	return s, nil
}

// ReadBounds looks up a log's bounds. If any lookup fails, it returns NoBounds with the error.
func ReadBounds(ctx context.Context, list Lister, topic string, partition int32) (Bounds, error) {
	b := NoBounds
	err := wait.Concurrently(
		func() (err error) {
			b.Start, _, err = list(ctx, topic, partition, LogStart, false)
			return err
		},
		func() (err error) {
			b.End, b.Epoch, err = list(ctx, topic, partition, LogEnd, false)
			return err
		},
		func() (err error) {
			b.Stable, _, err = list(ctx, topic, partition, LogEnd, true)
			return err
		},
	)
	if err != nil {
		return NoBounds, err
	}
	return b, nil
}

// LookupTimeout is the timeout that callers apply to a single metadata or offset lookup.
const LookupTimeout = 5 * time.Second

// NoEpoch stands for an unknown leader epoch.
const NoEpoch int32 = -1
