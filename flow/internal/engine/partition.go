package engine

import (
	"context"
	"errors"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/owned"
)

// partition is the engine's only access to an ownership.
type partition = owned.Partition

type pollResult struct {
	events []*kgo.Record
	err    error
}

// poll sends polled batches to the driver, staying one batch ahead, until Poll fails or ctx ends.
func poll(ctx context.Context, p partition, to chan<- pollResult) {
	for {
		events, err := p.Poll(ctx)
		select {
		case to <- pollResult{events, err}:
		case <-ctx.Done():
			return
		}
		if err != nil {
			return
		}
	}
}

// isReleased reports whether a Poll error means a revocation or a graceful shutdown, after which
// final commits are still possible.
func isReleased(err error) bool {
	return errors.Is(err, persistence.ErrRevoked) || errors.Is(err, persistence.ErrClosed)
}

// advanceInputs moves each event's input offset past that event, without waiting for a commit.
func advanceInputs(p partition, events []*kgo.Record) error {
	for _, e := range events {
		if err := p.Advance(e); err != nil {
			return err
		}
	}
	return nil
}
