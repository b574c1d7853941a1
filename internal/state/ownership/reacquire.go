package ownership

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/commit"
)

// This file decides when a partition may be taken over again, after its ownership has ended without a rebalance.

// AwaitConfirmedAssignment blocks until it is safe to take a fenced partition over again. It returns
// false if the partition is no longer assigned.
//
// A takeover fences the current owner. So if another owner has committed, this member must first
// know that the partition is assigned to it in a generation at least as new as that owner's. The
// wait can last as long as a group request: a member that is blocked in one learns only afterwards
// that it was removed, and then rejoins. Nothing is written in the meantime.
//
// The wait outlasts an outage. If other errors hide the partition's last commit for RecoveryStallTimeout, it ends Run and returns false.
func (o *Ownership) AwaitConfirmedAssignment(shutdown context.Context, isAssigned func() bool, fencedGeneration int32, fencedAt time.Time) bool {
	lookup := commitLookup{o: o}
	for range wait.Attempts(shutdown, 5*time.Millisecond, 500*time.Millisecond) {
		if !isAssigned() {
			return false
		}

		member := o.Group.Current()
		if !o.isConfirmed(member, fencedGeneration, fencedAt) {
			lookup.forgetFailures() // or the time without lookups would count toward their deadline
			continue
		}

		last, found, err := lookup.try(shutdown)
		if err != nil {
			o.Fail(err)
			return false
		}
		if found && o.mayReacquire(last, member.Generation, fencedGeneration) {
			return true
		}
	}
	return false
}

// isConfirmed reports whether the member can trust its assignment, although it was fenced in the given generation.
func (o *Ownership) isConfirmed(member wire.Member, fencedGeneration int32, fencedAt time.Time) bool {
	if !commit.Joined(member) || !o.Group.KnowsAssignment(member) {
		return false
	}
	if member.Generation != fencedGeneration {
		return true
	}

	// In an unchanged generation, two kinds of membership need a new response from the coordinator as
	// confirmation: one that was rejected, and a static one, which the group can pass to another process
	// with the same instance ID without starting a new generation.
	isStatic := member.InstanceID != nil
	if isStatic || o.wasRejected() {
		return o.Group.RespondedSince(fencedAt)
	}
	return true
}

// wasRejected reports whether the ownership ended because the coordinator rejected the member or its generation.
func (o *Ownership) wasRejected() bool { return errdefs.IsMembershipError(o.ReleaseReason()) }

// mayReacquire reports whether the partition's last commit allows this member to take it over again.
func (o *Ownership) mayReacquire(last wire.Commit, generation, fencedGeneration int32) bool {
	if o.Commit.IsLastCommitter(last) {
		return true
	}

	other, _ := format.ParseMetadata(last.Metadata)
	otherGeneration := cmp.Or(other.Generation, fencedGeneration) // the metadata may have none
	if generation == otherGeneration {
		// Within one generation, a partition is assigned to only one member. The other owner was therefore
		// the stale one, unless the coordinator rejected this member.
		return !o.wasRejected()
	}
	return generation > otherGeneration
}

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
