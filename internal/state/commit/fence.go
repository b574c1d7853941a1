package commit

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file stops a stale owner. The group coordinator rejects an offset commit with an old generation, but it does not
// check who owns the partition. A stale owner that obtains a current generation and a new producer epoch therefore
// passes both of the brokers' checks.
//
// The invariant: before an ownership sends offsets with a new generation or a new producer, it has read the group's last
// commit, and found either its own owner ID or the commit that it inherited.
//
// For example, member A pauses while it owns a partition in which ann's count is 3, and B takes the partition over:
//
//	step                                           generation   epoch   last commit
//	1  A commits ann=3                             5            10      offset 40, owner a
//	2  A pauses, and the group removes A           6            10      offset 40, owner a
//	3  B takes over, and commits ann=8             6            11      offset 45, owner b
//	4  A rejoins, but still has its old ownership  7            11      offset 45, owner b
//	5  A replaces its producer after a timeout     7            12      offset 45, owner b
//	6  A is about to commit ann=4 and offset 41    7            12      offset 45, owner b
//
// The brokers would accept step 6, because generation 7 and epoch 12 are both current. The count would fall from 8 to 4.
// But A has not verified this generation or this producer, so sendWithGeneration first reads the last commit. That
// commit names owner b, so A's ownership ends with ErrFenced, and A sends nothing. B's next transaction fails, because
// step 5 has fenced B's producer. B finds its own ID in the last commit, and continues with epoch 13.
//
// One check lasts until the generation or the producer changes. An owner that takes over after the check must bump the
// epoch before it can commit, and the brokers then reject the previous owner's transactions.
//
// Reading the last commit is not enough by itself, because the broker that answers may be a former coordinator. If it was cut off
// before step 3, it still names owner a, and would give a takeover the offset 40. Such a broker cannot accept an offset commit.
// So once a new producer's first offsets are accepted, confirmLastCommitter repeats the check at the broker that has accepted them.
//
// The table leaves out that, from transaction.version 2 on, every transaction bumps the epoch too. The root package's
// fence.go describes the whole fence, including the takeover's part.

// fence decides as which member an ownership commits, and finds out whether another owner has superseded it. Only the
// goroutine that commits uses it.
type fence struct {
	cfg *Config

	// running is set when GroupCommit.Run starts, that is, after the takeover.
	running bool
	// verifiedMember is the member ID and generation at the last check that no other owner had committed.
	verifiedMember wire.Member
	// isConfirmed is set once confirmLastCommitter has passed for the partition's present producer.
	isConfirmed bool
}

// onNewProducer makes the next offset commit check the last committer again, because another owner may have committed
// before the new epoch.
func (f *fence) onNewProducer() {
	f.verifiedMember = wire.Member{}
	f.isConfirmed = false
}

// liveMember returns the member ID and generation to send with a request. If nothing may be sent, it
// stores the reason in a and returns false.
//
// The generation is read before the ownership is checked. In the opposite order, a rebalance between
// the two steps could pair a released partition with a valid new generation.
func (f *fence) liveMember(a *attemptResult) (wire.Member, bool) {
	member := f.cfg.Broker.Member()
	a.generation = member.Generation

	if err := f.cfg.Broker.CheckOwned(); err != nil {
		a.outcome = notCommitted
		a.err = err
		return member, false
	}
	if !Joined(member) {
		a.outcome = nonRetriable
		a.err = errdefs.ErrNotJoined
		return member, false
	}
	return member, true
}

func sameMembership(a, b wire.Member) bool { return a.ID == b.ID && a.Generation == b.Generation }

// Joined reports whether m has a member ID and a generation. A commit without them is not fenced:
// the coordinator accepts it whenever the group is empty.
func Joined(m wire.Member) bool { return m.ID != "" && m.Generation > 0 }

// reportSurvived logs and traces a commit that succeeded after its first generation was
// rejected. It does nothing if info is nil.
func (f *fence) reportSurvived(info *FenceInfo) {
	if info == nil {
		return
	}
	f.cfg.Log.Info("write was rejected during a rebalance and committed in the next generation; the partition is still owned",
		"refused", info.Refused, "generation", info.Current, "waited", info.Waited)
	f.cfg.Hooks.FenceSurvived(*info)
}

// sendWithGeneration calls send, which commits offsets as the given member. If the coordinator
// rejects the generation, it waits up to FenceWait for the next one and sends again, because a
// rebalance may leave the partition with this member. Before the first send with a new generation or
// producer, it verifies that no other owner has committed. It calls onRejected before each wait.
func (f *fence) sendWithGeneration(ctx context.Context, a *attemptResult, member wire.Member,
	send func(wire.Member) error, onRejected func(context.Context, int32) error,
) (outcome, error) {
	for {
		if !sameMembership(member, f.verifiedMember) {
			if result, err := f.verifyLastCommitter(ctx, member.Generation); err != nil {
				return result, err
			}
			f.verifiedMember = member
		}

		err := send(member)
		result := classify(stageOffsets, err)
		if result != generationRejected {
			return result, err
		}

		// The generation was rejected. Wait to see whether the member keeps the partition in the next
		// generation.
		rejected := member.Generation
		rejectedAt := time.Now()
		if err := onRejected(ctx, rejected); err != nil {
			return classify(stageOffsets, err), err
		}
		waited := f.awaitGenerationAfter(ctx, rejected, f.cfg.FenceWait)

		member = f.cfg.Broker.Member() // before the ownership is checked; see liveMember
		info := FenceInfo{
			Topic:     f.cfg.Topic,
			Partition: f.cfg.Partition,
			Refused:   rejected,
			Current:   member.Generation,
			Waited:    time.Since(rejectedAt),
			Err:       err,
		}
		rejoined := waited == generationChanged && Joined(member)
		switch {
		case f.cfg.Broker.CheckOwned() != nil || waited == ownershipEnded:
			return notCommitted, errdefs.WithCause(f.cfg.Broker.stopReason(ctx), err)
		case !rejoined:
			info.Err = fmt.Errorf("%w: generation %d was rejected and the member did not rejoin within %v (%w)",
				errdefs.ErrFenced, rejected, info.Waited.Round(time.Millisecond), errdefs.CodeOnly(err))
			return generationRejected, f.reportFenced(info)
		}

		// The partition is still owned, so send again with the new generation.
		a.generation = member.Generation
		a.survivedFence = &info
	}
}

// awaitGenerationAfter blocks until the member has a valid generation other than rejected, the ownership or ctx
// ends, or the timeout expires. The result says which of these happened.
func (f *fence) awaitGenerationAfter(ctx context.Context, rejected int32, timeout time.Duration) waitResult {
	currentGeneration := func() int32 { return f.cfg.Broker.Member().Generation }
	return awaitNextGeneration(ctx, timeout, rejected, currentGeneration, f.cfg.Broker.CheckOwned)
}

// reportFenced calls the Fenced hook, except during the takeover, and returns info.Err.
func (f *fence) reportFenced(info FenceInfo) error {
	if f.running {
		f.cfg.Hooks.Fenced(info)
	}
	return info.Err
}

// checkForNewOwner finds out whether the producer was fenced by a new owner of the partition. If so, it returns
// generationRejected and ErrFenced.
//
// A new owner bumps the epoch shortly before its first commit, and replacing the producer in between would
// fence that owner. A running ownership therefore repeats the check, for up to FenceWait, until the member
// knows its assignment for the current generation.
func (f *fence) checkForNewOwner(ctx context.Context, generation int32) (outcome, error) {
	deadline := time.Now().Add(f.cfg.FenceWait)
	for {
		result, err := f.verifyLastCommitter(ctx, generation)
		if result == generationRejected {
			return result, err
		}

		mayBeMoving := f.running && !f.cfg.Broker.KnowsAssignment() && f.cfg.Broker.CheckOwned() == nil
		if !mayBeMoving || !time.Now().Before(deadline) {
			return result, err
		}
		if !wait.Sleep(ctx, 5*time.Millisecond) {
			return result, err
		}
	}
}

// verifyLastCommitter fetches the group's commit. It returns generationRejected and ErrFenced if
// another owner has committed since the takeover.
func (f *fence) verifyLastCommitter(ctx context.Context, generation int32) (outcome, error) {
	last, err := f.fetchLastCommit(ctx)
	if err != nil {
		return classify(stageBegin, err), fmt.Errorf("fetching the committed offset to check for a newer owner: %w", err)
	}
	if f.cfg.IsLastCommitter(last) {
		return committed, nil // here, committed only means that the check has passed
	}
	return generationRejected, f.reportNewOwner(generation, last)
}

var errOutdatedCommit = errors.New("the takeover has read an outdated commit, probably from a broker that is no longer the group coordinator")

// confirmLastCommitter follows each accepted offset commit. For the first of a producer, it repeats verifyLastCommitter with
// commits that cannot be outdated. If they are another owner's, it aborts the transaction, and the ownership ends.
func (f *fence) confirmLastCommitter(ctx context.Context, txn Txn, member wire.Member) (outcome, error) {
	// A shared transaction needs no confirmation, because another owner's takeover would have ended its session.
	if f.isConfirmed || txn.LastCommits == nil {
		return committed, nil
	}

	commits, err := txn.LastCommits(ctx, member)
	if err != nil {
		return classify(stageBegin, err), fmt.Errorf("confirming the committed offset: %w", err)
	}

	// The takeover has looked each input up separately, so it may have asked different brokers.
	last, secondary := commits[0], commits[1:]
	hasOutdatedSecondary := last == f.cfg.Inherited && !slices.Equal(secondary, f.cfg.InheritedSecondary)
	f.isConfirmed = f.cfg.IsLastCommitter(last) && !hasOutdatedSecondary
	if f.isConfirmed {
		return committed, nil
	}

	_ = txn.Abort(ctx) // if Abort fails, the next InitProducerID aborts the transaction
	if !f.running {
		// A commit after the takeover's lookup would have fenced this producer. So the lookup was wrong, which is a fault of the cluster.
		return notCommitted, f.cfg.Broker.Interrupt(errOutdatedCommit)
	}
	return generationRejected, f.reportNewOwner(member.Generation, last)
}

// reportNewOwner reports that this ownership is fenced because another owner has made the commit last. It
// returns an error that matches ErrFenced.
func (f *fence) reportNewOwner(generation int32, last wire.Commit) error {
	return f.reportFenced(FenceInfo{
		Topic:     f.cfg.Topic,
		Partition: f.cfg.Partition,
		Refused:   generation,
		Current:   generation,
		Err:       fmt.Errorf("%w: another owner has committed offset %d", errdefs.ErrFenced, last.Offset),
	})
}

// fetchLastCommit fetches the group's commit. With a new producer it first waits up to FenceWait for
// a stable offset: InitProducerID has ended any pending transaction, but group coordinators up to
// Kafka 3.9 show the result with a delay, which is long under load.
func (f *fence) fetchLastCommit(ctx context.Context) (wire.Commit, error) {
	hasNewProducer := f.verifiedMember.ID == "" // see onNewProducer
	deadline := time.Now().Add(f.cfg.FenceWait)
	for hasNewProducer && time.Now().Before(deadline) {
		last, err := f.cfg.Broker.StableCommit(ctx)
		if !errors.Is(err, kerr.UnstableOffsetCommit) {
			return last, err
		}
		if !wait.Sleep(ctx, 5*time.Millisecond) {
			break
		}
	}

	// The producer is not new, or the offset has not become stable in time. Ignore pending commits.
	return f.cfg.Broker.LatestCommit(ctx)
}

// IsLastCommitter reports whether last is a commit of this ownership or the one that it inherited,
// which means that no other owner has committed since the takeover.
func (c *Config) IsLastCommitter(last wire.Commit) bool {
	m, _ := format.ParseMetadata(last.Metadata)
	return m.Owner == c.Owner || last == c.Inherited
}

// OwnershipWait returns how long to wait for a new generation after the current one was rejected:
// three heartbeat intervals, by which time a member has learned of a rebalance or of its removal.
// Under KIP-848 (serverSide) the broker sets the interval, 5 s by default.
func OwnershipWait(heartbeat time.Duration, serverSide bool) time.Duration {
	if serverSide {
		heartbeat = max(heartbeat, 5*time.Second)
	}
	return 3 * heartbeat
}

type waitResult int

const (
	generationChanged waitResult = iota // there is a new generation and the partition is still owned
	ownershipEnded                      // the ownership or the context ended
	waitTimedOut                        // no new generation arrived in time
)

// awaitNextGeneration polls until the member has a valid generation other than rejected, the
// ownership or ctx ends, or the timeout expires. Like liveMember, it reads the generation before it
// checks the ownership.
func awaitNextGeneration(ctx context.Context, timeout time.Duration, rejected int32,
	currentGeneration func() int32, checkOwned func() error,
) waitResult {
	deadline := time.NewTimer(timeout)
	defer deadline.Stop()
	tick := time.NewTicker(2 * time.Millisecond)
	defer tick.Stop()

	for {
		generation := currentGeneration()
		if checkOwned() != nil {
			return ownershipEnded
		}
		if generation > 0 && generation != rejected {
			return generationChanged
		}

		select {
		case <-tick.C:
		case <-ctx.Done():
			return ownershipEnded
		case <-deadline.C:
			return waitTimedOut
		}
	}
}
