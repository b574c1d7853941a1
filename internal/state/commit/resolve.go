package commit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// resolver finds out how a transaction has ended after its EndTxn has failed. Only the goroutine that commits uses it.
type resolver struct {
	cfg      *Config
	fence    *fence
	producer *ownProducer
}

// resolve determines whether a transaction committed although EndTxn failed. It returns the
// attempt with an updated outcome, which remains outcomeUnknown if the deadline passes, the
// ownership ends or no evidence is left.
//
// The transaction's offset commit was accepted, so it is pending until the transaction ends, which
// replacing the producer forces. Once nothing is pending, commit metadata that names the transaction
// proves that it has committed. Any other metadata proves nothing: a later commit may have overwritten it,
// or a former coordinator may have answered. The log then shows whether the attempt's probeRecord was
// committed. If it does not, and the last commit is another owner's, the ownership ends: the write has
// failed because the partition has moved.
func (r *resolver) resolve(ctx context.Context, a attemptResult, deadline time.Time) attemptResult {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()

	last := r.cfg.Inherited // the newest commit that a lookup has returned
	backoff := wait.Backoff{First: time.Millisecond, Max: 500 * time.Millisecond}
	for {
		if !time.Now().Before(deadline) {
			return r.resolveAsUnknown(a, last, fmt.Errorf("not resolved within %v", r.cfg.Timeout))
		}
		if err := cmp.Or(r.cfg.Broker.CheckOwned(), context.Cause(ctx)); err != nil {
			return r.resolveAsUnknown(a, last, err)
		}

		status := cursor.Open
		stable, err := r.cfg.Broker.StableCommit(ctx)
		if err == nil {
			last = stable
			a.lacksOnlyProof = r.cfg.IsLastCommitter(last)
			status, err = r.lookUpStatus(ctx, a, last)
		}
		switch status {
		case cursor.Committed:
			return r.resolveAsCommitted(a)
		case cursor.Aborted:
			return r.resolveAsAborted(a)
		case cursor.Gone:
			return r.resolveAsUnknown(a, last, err)
		}

		// Replacing the producer forces an open transaction to end. If the producer was already replaced or was
		// fenced, a pending commit is another producer's and will end soon.
		mayBeOpen := errors.Is(err, kerr.UnstableOffsetCommit) || a.lacksOnlyProof // a former coordinator sees no pending offsets
		needsNewProducer := r.producer.replaceReason != nil && !errdefs.IsProducerFenced(a.err)
		if mayBeOpen && needsNewProducer {
			err = r.producer.replace(ctx)
			if err == nil {
				continue
			}
		}

		if err != nil { // otherwise only the transaction's marker is outstanding
			r.cfg.Log.WarnContext(repeats.Limited, "transaction outcome is still unknown; retrying the lookup", "error", err)
		}
		backoff.Sleep(ctx)
	}
}

// lookUpStatus determines how the transaction of a has ended, given the group's stable commit last. Besides
// Committed and Aborted, it can return cursor.Gone with a reason if no evidence is left, or cursor.Open,
// possibly with an error, if the caller should try again.
func (r *resolver) lookUpStatus(ctx context.Context, a attemptResult, last wire.Commit) (cursor.TxnStatus, error) {
	metadata, _ := format.ParseMetadata(last.Metadata)
	if metadata.Owner == r.cfg.Owner && metadata.Transaction == a.name {
		return cursor.Committed, nil
	}

	lastIsOlder := r.cfg.IsLastCommitter(last)
	switch {
	case a.probeRecord == nil && lastIsOlder:
		return cursor.Aborted, nil // this is not certain, but an offset-only commit is safe to repeat
	case a.probeRecord == nil:
		return cursor.Gone, fmt.Errorf("a later commit (offset %d) has overwritten the transaction's commit metadata", last.Offset)
	}

	status, err := r.lookUpRecordStatus(ctx, a.probeRecord)
	if status == cursor.Committed && lastIsOlder {
		r.producer.offsetTrust.suspend() // the coordinator may have dropped the offsets, so commit them again
	}
	return status, err
}

// lookUpRecordStatus determines how a transaction has ended by reading one of its records from the log. It
// returns cursor.Gone with a reason if the record can never be read, and cursor.Open if the caller should try
// again.
func (r *resolver) lookUpRecordStatus(ctx context.Context, record *kgo.Record) (cursor.TxnStatus, error) {
	status, err := r.cfg.Broker.TxnStatus(ctx, record)
	switch {
	case errdefs.IsNonRetriable(err):
		return cursor.Gone, err // for example, an output topic has no Read ACL
	case errors.Is(err, kerr.UnknownTopicOrPartition), errors.Is(err, kerr.OffsetOutOfRange):
		return cursor.Gone, err // the record was deleted, or a former leader has answered
	case err != nil:
		return cursor.Open, err
	case status == cursor.Gone:
		return cursor.Gone, errors.New("the transaction's records were compacted away or lost, and the group's last commit does not name it")
	default:
		return status, nil
	}
}

// resolveAsUnknown gives up resolving the attempt, and returns it with ErrUnknownOutcome and the given reason.
// If last is another owner's commit, the partition has moved, so it also ends the ownership.
func (r *resolver) resolveAsUnknown(a attemptResult, last wire.Commit, reason error) attemptResult {
	superseded := r.fence.running && !r.cfg.IsLastCommitter(last)
	if superseded && r.cfg.Broker.CheckOwned() == nil {
		fenced := r.fence.reportNewOwner(a.generation, last)
		r.cfg.EndOwnership(fenced)
	}

	a.outcome = outcomeUnknown
	a.err = fmt.Errorf("%w: %w", errdefs.ErrUnknownOutcome, errdefs.WithCause(reason, a.err))
	return a
}

// logResolution logs a resolved outcome. It uses the debug level for a shared transaction, whose
// failure SharedCommitter has logged once for all participants.
func (a *attemptResult) logResolution(log *slog.Logger, msg string) {
	level := slog.LevelInfo
	if a.session != nil {
		level = slog.LevelDebug
	}
	log.Log(context.Background(), level, msg, "error", a.err)
}

// resolveAsCommitted returns the attempt as a success, without the error of its EndTxn.
func (r *resolver) resolveAsCommitted(a attemptResult) attemptResult {
	a.logResolution(r.cfg.Log, "EndTxn was not acknowledged, but the transaction committed")
	a.outcome = committed
	a.err = nil
	return a
}

// resolveAsAborted returns the attempt as a failure that is safe to retry. A fenced producer gets the outcome
// producerGone, so that the conflict detector counts the fence.
func (r *resolver) resolveAsAborted(a attemptResult) attemptResult {
	a.logResolution(r.cfg.Log, "EndTxn was not acknowledged and the transaction did not commit; retrying")
	a.outcome = notCommitted
	if errdefs.IsProducerFenced(a.err) {
		a.outcome = producerGone
	}
	return a
}
