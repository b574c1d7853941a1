package commit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/internal/cursor"
	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/wait"
)

// resolveOutcome finds out what became of a transaction whose end got no clear answer.
// Its offset commit was accepted, so it is pending until the transaction is
// over; once nothing is pending, the metadata of the committed offset names
// the last transaction that committed. While it is pending, a new producer's
// InitProducerID ends it. Where a later commit has covered the metadata, the log
// tells whether a record of the transaction became visible.
func (g *GroupCommit) resolveOutcome(ctx context.Context, a attemptResult, deadline time.Time) attemptResult {
	endErr := a.err
	unknown := func(err error) attemptResult {
		a.outcome, a.err = outcomeUnknown, fmt.Errorf("%w: %w", errdefs.ErrUnknownOutcome, errdefs.WithCause(err, endErr))
		return a
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	for pause := time.Millisecond; ; pause = wait.Backoff(pause, 500*time.Millisecond) {
		if !time.Now().Before(deadline) {
			return unknown(fmt.Errorf("not resolved within %v", g.Timeout))
		}
		if err := cmp.Or(g.Broker.CheckOwned(), context.Cause(ctx)); err != nil {
			return unknown(err)
		}
		last, err := g.Broker.StableCommit(ctx)
		if errors.Is(err, kerr.UnstableOffsetCommit) && g.replaceReason != nil && !errdefs.IsProducerFenced(endErr) {
			// Not once the producer is a new one, or somebody else has the
			// epoch: then it is another's that is pending, and it will be over
			// soon.
			if err = g.replaceProducer(ctx); err == nil {
				continue
			}
		}
		if err != nil {
			g.Log.Warn("transaction outcome is still unknown; retrying the lookup", "error", err)
			wait.Sleep(ctx, pause)
			continue
		}
		m, _ := format.ParseMetadata(last.Metadata)
		ownCommit := m.Owner == g.Owner
		switch {
		case ownCommit && m.Transaction == a.name:
			return g.resolveAsCommitted(a)
		case ownCommit && !a.offsetUnreliable, last == g.Inherited:
			return g.resolveAsAborted(a)
		case a.probeRecord == nil && ownCommit:
			return g.resolveAsAborted(a) // the offset alone, which can be committed again
		case a.probeRecord == nil:
			return unknown(fmt.Errorf("a later commit (offset %d) has overwritten the transaction's commit metadata", last.Offset))
		}
		// an output topic may lack the Read ACL, or the record was deleted
		switch status, err := g.Broker.TxnStatus(ctx, a.probeRecord); {
		case errdefs.IsNonRetriable(err), errors.Is(err, kerr.UnknownTopicOrPartition), errors.Is(err, kerr.OffsetOutOfRange): // of an output: no right to read it, or deleted
			return unknown(err)
		case err != nil || status == cursor.Open:
			g.Log.Warn("transaction outcome is still unknown; retrying the lookup", "error", err)
			wait.Sleep(ctx, pause)
		case status == cursor.Committed:
			return g.resolveAsCommitted(a)
		case status == cursor.Aborted:
			return g.resolveAsAborted(a)
		default:
			return unknown(fmt.Errorf("the transaction's records were compacted away and a later commit (offset %d) has overwritten its commit metadata", last.Offset))
		}
	}
}

// logResolution logs what became of the transaction. If it was shared, one line has been logged for all.
func (a *attemptResult) logResolution(log *slog.Logger, msg string) {
	level := slog.LevelInfo
	if a.session != nil {
		level = slog.LevelDebug
	}
	log.Log(context.Background(), level, msg, "error", a.err)
}

func (g *GroupCommit) resolveAsCommitted(a attemptResult) attemptResult {
	a.logResolution(g.Log, "EndTxn was not acknowledged, but the transaction committed")
	g.onCommitted(a)
	a.outcome, a.err = committed, nil
	return a
}

func (g *GroupCommit) resolveAsAborted(a attemptResult) attemptResult {
	a.logResolution(g.Log, "EndTxn was not acknowledged and the transaction did not commit; retrying")
	a.outcome = notCommitted
	if errdefs.IsProducerFenced(a.err) {
		a.outcome = producerGone
	}
	return a
}

// resolvePrevious settles what could not be settled in time: the next commit must not take the offset back.
func (g *GroupCommit) resolvePrevious(ctx context.Context, deadline time.Time) error {
	if g.unresolved == nil {
		return nil
	}
	if a := g.resolveOutcome(ctx, *g.unresolved, deadline); a.outcome == outcomeUnknown && !time.Now().Before(deadline) {
		return fmt.Errorf("resolving the previous transaction: %v", a.err)
	}
	g.unresolved = nil // else nobody can tell any more
	return nil
}
