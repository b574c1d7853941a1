package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/commit"
)

// This file contains the generation fence, which keeps a stale owner from writing.
//
// The invariant: between a takeover and any commit of that ownership, no other ownership has committed.
//
// The takeover (takeover.go) establishes the fence with the functions below, and every transaction checks it:
//
//	at the takeover
//	  bump the producer epoch, which ends the previous owner's writes   fencePreviousOwners
//	  read the last commit, once no previous owner can change it        fetchFinalCommit
//	  tie the GroupCommit to the generation and to a new owner ID       setFence
//	  commit that owner ID                                              claim
//	in every transaction                                                internal/state/commit/fence.go
//	  read the member's generation, then check that the ownership has not ended
//	  with a new generation or producer, check that no other owner has committed
//	  send the generation with the offsets, for the group coordinator to check (KIP-447)
//	    accepted:                             produce the records and commit
//	    rejected, and a new one arrives:      send again, if the partition has stayed
//	    rejected, and none arrives in time:   end the ownership with ErrFenced
//
// On a slow network the records may be sent before the coordinator has responded, but they never commit until
// it has accepted the generation. ownership.go decides when to take a fenced partition over again.
//
// The invariant does not depend on what a client believes about the group. It rests on two checks by the
// brokers:
//
//   - The producer epoch. All records and offsets of a partition are committed with the partition's
//     transactional ID, or with a shared ID that an earlier commit of the partition has named. A takeover calls
//     InitProducerID for both IDs, which ends a previous owner's open transactions and makes the brokers reject
//     its later requests.
//   - The group generation. Every transaction includes an offset commit with the member's current generation,
//     and the group coordinator rejects a stale generation.
//
// Neither check is sufficient alone. A member that was removed and has rejoined has a valid generation, but may
// still hold an old handle. And the epoch goes to the last caller of InitProducerID, which may be a stale owner
// replacing its fenced producer.
//
// A takeover therefore ends by committing a new owner ID, and an owner that replaces its producer reads the
// last commit once it holds the new epoch. If another owner has committed since the takeover, the ownership
// ends with ErrFenced. Otherwise it is safe to continue, because another owner must bump the epoch again before
// it can commit.

// fencePreviousOwners bumps every epoch with which a previous owner could commit. It then reads the last commit
// into t.lastCommit, because previous owners can no longer change it.
func (t *takeover) fencePreviousOwners(ctx context.Context) error {
	const operation = "initializing the producer"
	err := t.ownership.Retry(ctx, operation, func() error {
		defer t.ownership.ExplainIfSlow(ctx, operation, diagnose.CheckTransactionLog)()
		next, err := t.m.producers.ForPartition(ctx, t.id)
		if err != nil {
			return err
		}
		return t.ownership.SetProducer(next)
	})
	if err != nil {
		return err
	}

	// Read the generation first. If it changes during the fetch, the claim then checks the last committer again.
	t.member = t.m.group.Current()
	return t.ownership.Retry(ctx, "fetching the committed offset", func() (err error) {
		t.lastCommit, err = t.fetchFinalCommit(ctx)
		if err != nil {
			return err
		}
		return t.m.shared.CheckDecided(t.id) // a former coordinator would not report that transaction as pending
	})
}

// finalCommitWait is how long a takeover waits for a pending offset commit before it looks for a
// shared producer to fence. After a graceful release, only the transaction markers are outstanding,
// and they take less time than this.
const finalCommitWait = 250 * time.Millisecond

// fetchFinalCommit fences the shared producers of previous owners and returns the last commit, which
// no previous owner can change any more.
func (t *takeover) fetchFinalCommit(ctx context.Context) (wire.Commit, error) {
	committed := t.inputs.Primary.Topic.Committed
	waitCtx, cancel := context.WithTimeout(ctx, finalCommitWait)
	last, err := committed.Stable(waitCtx, t.id)
	cancel()

	// A commit that stays pending may come from a shared producer, whose name is in the preceding commit.
	pending := err != nil && ctx.Err() == nil
	if pending {
		last, err = committed.Latest(ctx, t.id)
	}
	if err != nil {
		return last, err
	}

	// Repeat until the commit is the same before and after a fence. A newer commit may name another shared producer, or may
	// have admitted its owner to a session that began after the fence. This member's shared producer is not fenced: it admits
	// no ownership that has ended, and fencing it would fail the transaction of the member's other partitions.
	var fencedAt wire.Commit
	for {
		meta, _ := format.ParseMetadata(last.Metadata)
		namesOtherMember := meta.Shared != "" && meta.Shared != t.m.shared.Name
		mustFence := namesOtherMember && last != fencedAt
		if !mustFence && !pending {
			return last, nil
		}

		if mustFence {
			id := format.SharedTransactionalID(t.m.cfg.prefix, meta.Shared)
			if err := t.m.producers.Fencer.Fence(ctx, id); err != nil {
				return last, fmt.Errorf("fencing the shared producer of a previous owner: %w", err)
			}
			fencedAt = last
		}

		if pending && meta.Shared == t.m.shared.Name {
			last, err = t.awaitOwnSharedCommit(ctx)
		} else {
			last, err = committed.Stable(ctx, t.id)
		}
		if err != nil {
			return last, err
		}
		pending = false
	}
}

// awaitOwnSharedCommit waits briefly for a pending commit that may come from this member's shared producer. No InitProducerID of
// the takeover has reached that producer's coordinator, so only a lookup shows whether an outage keeps the commit pending.
func (t *takeover) awaitOwnSharedCommit(ctx context.Context) (wire.Commit, error) {
	waitCtx, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
	defer cancel()
	last, err := t.inputs.Primary.Topic.Committed.Stable(waitCtx, t.id)
	if !errors.Is(err, kerr.UnstableOffsetCommit) {
		return last, err
	}

	id := format.SharedTransactionalID(t.m.cfg.prefix, t.m.shared.Name)
	return last, cmp.Or(diagnose.CheckCanEnd(ctx, t.m.reader, id), err)
}

// setFence gives the GroupCommit the producer, and what it needs to fence each transaction.
func (t *takeover) setFence(cfg *commit.Config) {
	m := t.m
	cfg.Broker = t.ownership.Broker(m.assigned.HasEnded, t.traceRenewal)

	// The generation is read for each transaction, because a rebalance also changes it for the partitions that stay. For the
	// same reason, a transaction whose generation is rejected waits for the next one.
	cfg.Broker.Member = m.group.Current
	cfg.Broker.CheckOwned = t.ownership.CheckWritable
	cfg.FenceWait = commit.OwnershipWait(m.cfg.user.HeartbeatInterval, m.group.ServerSide())

	// A commit that neither has this owner ID nor is the inherited one shows that another owner has taken over.
	cfg.Owner = newOwnerID()
	cfg.Inherited = t.lastCommit
	cfg.InheritedSecondary = t.secondaryCommits
	cfg.Member = t.member

	cfg.EndOwnership = t.ownership.OnFenced
}

// newOwnerID returns a random ID for an ownership or a shared producer.
func newOwnerID() string { return strconv.FormatUint(rand.Uint64(), 36) }

// claim creates the GroupCommit, and commits the resume offsets with the new owner ID. From then on, a previous
// owner that reads the last commit sees that it is stale. In a rebuild, the first transaction of
// deleteSnapshots makes this commit instead.
func (t *takeover) claim(ctx context.Context, cfg commit.Config) error {
	t.ownership.Commit = t.newGroupCommit(cfg)

	if cfg.Rebuild {
		// A commit without the tombstones would hide from the next owner that a rebuild is needed.
		t.rebuilding.Store(true)
		return nil
	}

	t.hasBegunClaim.Store(true)
	return t.ownership.Retry(ctx, "committing the resume offset", func() error { return t.ownership.Commit.Claim(ctx) })
}
