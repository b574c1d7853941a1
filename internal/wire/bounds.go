package wire

import (
	"context"
	"time"

	"github.com/kafkafence/persistence/internal/wait"
)

// Span is a log's offsets, from start to before end; -1: not known.
type Span struct{ Start, End int64 }

func (s Span) Empty() bool { return s.Start >= s.End }

// Bounds are all that a leader tells of where a log ends; -1: not known.
type Bounds struct {
	Span
	Stable int64 // the last stable offset
	Epoch  int32 // of the leader that told the end
}

var NoBounds = Bounds{Span{-1, -1}, -1, NoEpoch}

// ReadSpan asks for a log's span, all of it or nothing.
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

// ReadBounds asks for a log's bounds, all of them or none.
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

// LookupTimeout bounds each look-up.
const LookupTimeout = 5 * time.Second

const NoEpoch int32 = -1
