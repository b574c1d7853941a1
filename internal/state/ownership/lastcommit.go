package ownership

import (
	"context"
	"fmt"
	"time"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

const lookupOperation = "fetching the committed offset of the released partition"

// commitLookup fetches the last commit of a partition between two ownerships. It treats errors as Retry does, which an ownership
// that has ended cannot use. It is not safe for concurrent use.
type commitLookup struct {
	o            *Ownership
	failingSince time.Time // zero unless the last attempt has failed
	failures     outage.Failures
}

// try makes one attempt to fetch the partition's last commit. found is false if the attempt has failed. try
// returns an error only if attempts have failed for RecoveryStallTimeout, and not because of an outage.
func (l *commitLookup) try(shutdown context.Context) (last wire.Commit, found bool, _ error) {
	began := time.Now()
	last, err := l.fetch(shutdown)
	if err == nil {
		if !l.failingSince.IsZero() {
			l.o.Outage.Succeed(lookupOperation)
		}
		l.forgetFailures()
		return last, true, nil
	}
	if shutdown.Err() != nil { // the error says nothing about the cluster
		return last, false, nil
	}

	if l.failingSince.IsZero() {
		l.failingSince = began
		l.failures = outage.NewFailures()
		l.o.Log.WarnContext(repeats.Limited, lookupOperation+" failed; retrying", "error", err)
	}
	l.failures.Add(err, false)
	l.o.Outage.Fail(lookupOperation, began, fmt.Errorf("%s: %w", lookupOperation, err))

	switch {
	case time.Since(l.failingSince) < l.o.StallTimeout:
		return last, false, nil
	case l.failures.IsOutage():
		// Start a new period, so that a long outage does not outweigh an error that follows it.
		l.failingSince = time.Now()
		l.failures = outage.NewFailures()
		return last, false, nil
	}
	return last, false, fmt.Errorf("persistence: %v: %s has failed for %v (RecoveryStallTimeout): %w",
		l.o, lookupOperation, l.o.StallTimeout, l.failures.Cause())
}

func (l *commitLookup) forgetFailures() { l.failingSince = time.Time{} }

// fetch treats an unknown input as a coordinator with stale metadata. topics.Set.AwaitDeletion notices if it is really gone.
func (l *commitLookup) fetch(shutdown context.Context) (wire.Commit, error) {
	ctx, cancel := context.WithTimeout(shutdown, wire.LookupTimeout)
	defer cancel()

	last, err := l.o.Inputs.Primary.Topic.Committed.Latest(ctx, l.o.ID)
	if errdefs.IsUnknownTopic(err) {
		return last, errdefs.Mark(errdefs.Transient, err)
	}
	return last, err
}
