package commit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// SharedCommitter commits the batches of several partitions of one member in a single transaction,
// under a transactional ID that belongs to the member. This saves broker work, since the cost of a
// transaction hardly depends on its size.
//
//	while participants are waiting
//	  take them, up to the limits
//	  read the generation, then check each ownership
//	  commit their offsets in one request
//	  produce their records
//	  amend the offsets whose log end is too low
//	  end the transaction
//
// A GroupCommit sees its part as an ordinary Txn. If one participant fails, the transaction fails
// for all. Each partition then retries on its own producer, which isolates the failure.
//
// A takeover bumps the epoch of the partition's transactional ID, which does not fence the shared
// ID. Three rules close that gap:
//
//   - A partition may join a producerSession only after committing a transaction on its own producer
//     that began during the session. From that commit on, its commit metadata names the shared ID.
//   - A takeover that finds a shared ID in the metadata calls InitProducerID for it too, which ends
//     the session. The previous owner cannot join the next session without the partition's own
//     epoch.
//   - The final commit of a gracefully released partition names no shared ID, so that the next owner
//     does not disturb the member's remaining partitions.
type SharedCommitter struct {
	Name            string // identifies the shared transactional ID in commit metadata
	Linger          time.Duration
	Init            func(context.Context) (SharedProducer, error) // creates the producer of a new session
	Member          func() wire.Member
	KnowsAssignment func(wire.Member) bool // reports whether the generation's assignment has arrived
	Inputs          func() []wire.Topic

	policy     Sharing
	log        *slog.Logger
	wake       chan struct{} // wakes Run; capacity 1
	replaceDue atomic.Bool   // set by ReplaceProducerSoon
	stats      sharedStats   // used only by Run's goroutine

	mu struct {
		sync.Mutex
		session             *producerSession    // nil while there is no usable producer
		txnMayBeOpen        bool                // the previous session may have left a transaction open
		undecided           []int32             // the partitions for which that transaction may still commit
		gate                chan struct{}       // closed when the next transaction starts to accept participants
		atGate              int                 // number of partitions waiting for gate
		waiting             []*participant      // participants queued for the next transaction
		wakeThreshold       int                 // Run is woken when atGate+len(waiting) reaches this
		activePartitions    int                 // partitions that have something to commit
		avgActivePartitions float64             // exponential moving average of activePartitions
		excludedUntil       map[int32]time.Time // when each slow partition may share again
		wasWanted           bool                // a partition has wanted to share
		rounds              rounds
		rate                commitRate
		pacedUntil          time.Time // see PacedInterval
	}
}

// NewSharedCommitter returns a committer without a session. Set its exported fields before calling
// Run. pace applies to the rounds of steady traffic.
func NewSharedCommitter(policy Sharing, pace Pace, log *slog.Logger) *SharedCommitter {
	s := &SharedCommitter{policy: policy, log: log, wake: make(chan struct{}, 1)}
	s.mu.gate = make(chan struct{})
	s.mu.excludedUntil = make(map[int32]time.Time)
	s.mu.rounds = rounds{pace: pace, interval: pace.Interval}
	return s
}

// SharedProducer is the part of *producer.Producer that SharedCommitter uses.
type SharedProducer interface {
	CommitOffsets(ctx context.Context, m wire.Member, byInput []wire.Offsets) error
	Produce(ctx context.Context, records iter.Seq[*kgo.Record], isolateRecords bool) []error
	End(ctx context.Context) error
	Abort(ctx context.Context) error
	Close()
	HasUnansweredRequest() bool
	IsSlow(*kgo.Record) bool
	BumpsEpochPerTxn() bool
}

// producerSession is the lifetime of one shared producer, from its InitProducerID to the next.
type producerSession struct {
	name                 string
	producer             SharedProducer
	hasCommitted         bool        // used only by Run's goroutine
	hasUnansweredRequest atomic.Bool // a request got no response and could still reach the broker
}

var (
	errSessionEnded       = errors.New("the shared producer was replaced; falling back to the partition's own producer")
	errAssignmentUnknown  = errors.New("assignment for the current generation is not known yet; cannot join the shared transaction")
	errSharedTimeout      = errors.New("shared transaction timed out")
	errOtherParticipant   = errors.New("shared transaction failed because of another partition")
	errUndecided          = errors.New("the member's last shared transaction may still commit, because its producer has not been replaced yet")
	errHangingTransaction = errors.New("a transaction of the producer's epoch is hanging, " +
		"and cannot be completed while the epoch is in use")
	errUnansweredRequest = errors.New("a request got no response; below transaction.version 2 it could still affect a later transaction")
)

// currentSession returns the active session, or nil if there is none or s is nil.
func (s *SharedCommitter) currentSession() *producerSession {
	if s == nil {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.session
}

// Run runs shared transactions until ctx ends. ctx must outlive all ownerships.
func (s *SharedCommitter) Run(ctx context.Context) {
	defer s.close()
	for {
		select {
		case <-s.wake:
		case <-ctx.Done():
			return
		}

		// Make sure that there is a usable session before gathering participants.
		session := s.currentSession()
		replaceDue := s.replaceDue.Swap(false)
		if replaceDue && session != nil {
			s.replaceProducer(ctx, session, errHangingTransaction)
			session = s.currentSession()
		}
		if session == nil {
			// Even if no partition wants to share, only a new session ends the previous one's transaction.
			s.mu.Lock()
			wanted := s.mu.txnMayBeOpen || s.mu.wasWanted || s.policy.applies(s.mu.avgActivePartitions, 0)
			s.mu.Unlock()
			if wanted {
				s.beginSession(ctx)
			}
			continue
		}

		candidates := s.gather(ctx)
		if len(candidates) == 0 {
			continue
		}

		start := time.Now()
		bounded, cancel := context.WithTimeoutCause(ctx, sharedAttemptTimeout, errSharedTimeout)
		s.runTransaction(bounded, cancel, session, candidates)
		cancel()
		s.stats.record(len(candidates), time.Since(start))
	}
}

// ReplaceProducerSoon asks Run to replace the shared producer between two transactions, so that a hanging
// transaction of its epoch can be completed. It does not block and is safe for concurrent use.
func (s *SharedCommitter) ReplaceProducerSoon() {
	s.replaceDue.Store(true)
	wait.Notify(s.wake)
}

// endSession ends the current session. Waiting partitions fall back to their own producers.
func (s *SharedCommitter) endSession() {
	s.mu.Lock()
	waiting := s.mu.waiting
	s.mu.waiting = nil
	s.mu.session = nil
	s.mu.txnMayBeOpen = true
	s.openGateLocked()
	s.mu.Unlock()

	participants(waiting).reply(errSessionEnded)
}

// close closes the shared producer at shutdown. It first bumps the epoch in two cases. If a failed session may
// have left a transaction open, the bump ends that transaction. If the current epoch has had transactions, the
// bump retires the epoch: no takeover will fence it, and nobody can complete its hanging transactions while it
// may still be in use.
func (s *SharedCommitter) close() {
	session := s.currentSession()
	epochWasUsed := session != nil && session.hasCommitted && !session.producer.BumpsEpochPerTxn()
	if epochWasUsed {
		s.endSession() // sets txnMayBeOpen
		session.producer.Close()
	}

	s.mu.Lock()
	mustBumpEpoch := s.mu.txnMayBeOpen
	s.mu.Unlock()
	if mustBumpEpoch {
		// This session is begun only for its InitProducerID.
		ctx, cancel := context.WithTimeout(context.Background(), sharedCloseTimeout)
		s.beginSession(ctx)
		cancel()
	}

	if last := s.currentSession(); last != nil {
		s.endSession()
		last.producer.Close()
	}
}

// beginSession creates a producer, retrying until ctx ends. Its InitProducerID ends any transaction
// that the previous session left open.
func (s *SharedCommitter) beginSession(ctx context.Context) {
	for range wait.Attempts(ctx, 5*time.Millisecond, time.Second) {
		p, err := s.Init(ctx)
		if err == nil {
			s.mu.Lock()
			s.mu.session = &producerSession{name: s.Name, producer: p}
			s.mu.txnMayBeOpen = false
			s.mu.undecided = nil
			s.mu.Unlock()
			return
		}
		if ctx.Err() != nil {
			return
		}

		s.log.WarnContext(repeats.Limited, "initializing the shared producer failed; partitions commit separately until it succeeds", "error", err)
		if errdefs.IsNonRetriable(err) {
			wait.Sleep(ctx, time.Minute) // an operator has to act, for example by granting an ACL
		}
	}
}

// runTransaction runs one shared transaction and replies to every candidate. cancel ends ctx; it is
// called as soon as the context of any participant ends.
func (s *SharedCommitter) runTransaction(ctx context.Context, cancel context.CancelFunc, session *producerSession, candidates participants) {
	member := s.Member() // read before the ownership checks; see fence.liveMember
	if !s.KnowsAssignment(member) {
		candidates.reply(errAssignmentUnknown)
		return
	}

	joined := candidates.keepEligible(member)
	if len(joined) == 0 {
		return
	}
	for _, p := range joined {
		stop := context.AfterFunc(p.ctx, cancel)
		defer stop()
	}

	err := s.commitOffsets(ctx, session, member, joined)
	joined.reply(err)
	if err != nil {
		return
	}

	// Each participant now hands over its records, agrees to commit without records, or leaves.
	producing := joined.awaitActions()
	if len(producing) > 0 && !joined.anyAborted() {
		errs := session.producer.Produce(ctx, producing.records, false)
		s.excludeSlow(producing, session.producer.IsSlow)
		if len(errs) > 0 {
			s.replaceProducer(ctx, session, errs[0])
			joined.replyProduceErrors(errs)
			return
		}

		// Each participant that has produced now checks its ownership and its snapshot log, and then agrees to
		// the commit, amends its offsets or leaves.
		producing.reply(nil)
		producing.awaitActions()
	}

	amending := producing.amending()
	if len(amending) > 0 && !joined.anyAborted() {
		if err := session.producer.CommitOffsets(ctx, member, amending.offsetsByInput(s.Inputs())); err != nil {
			s.replaceProducer(ctx, session, err)
			joined.reply(opaqueSharedError(err))
			return
		}

		amending.reply(nil)
		amending.awaitActions()
	}

	s.endTransaction(ctx, session, joined)
}

// commitOffsets opens the transaction with the participants' offsets. If that fails, it aborts the transaction or ends the
// session, and returns the error for the participants.
func (s *SharedCommitter) commitOffsets(ctx context.Context, session *producerSession, member wire.Member, joined participants) error {
	err := session.producer.CommitOffsets(ctx, member, joined.offsetsByInput(s.Inputs()))
	if err == nil {
		return nil
	}
	if !errdefs.IsMembershipError(err) {
		s.replaceProducer(ctx, session, err)
		return opaqueSharedError(err)
	}

	// The generation was rejected, which leaves the producer usable. But an earlier try of the request may have been accepted
	// and its response lost. Abort, so that the next transaction does not commit those offsets.
	abortErr := session.producer.Abort(ctx)
	if session.producer.HasUnansweredRequest() { // the request could still arrive during the next transaction
		session.hasUnansweredRequest.Store(true)
		abortErr = cmp.Or(abortErr, errUnansweredRequest)
	}
	if abortErr != nil {
		s.replaceProducer(ctx, session, abortErr)
	}
	return err
}

// endTransaction commits the transaction unless a participant has left, and sends the participants the result.
func (s *SharedCommitter) endTransaction(ctx context.Context, session *producerSession, joined participants) {
	if joined.anyAborted() {
		s.replaceProducer(ctx, session, errOtherParticipant)
		joined.reply(errOtherParticipant)
		return
	}
	if err := session.producer.End(ctx); err != nil {
		s.markUndecided(joined)
		s.replaceProducer(ctx, session, err)
		joined.reply(opaqueSharedError(err))
		return
	}

	session.hasCommitted = true
	unanswered := session.producer.HasUnansweredRequest()
	session.hasUnansweredRequest.Store(unanswered)

	// Count before the reply, after which this transaction's partitions may be waiting too.
	s.stats.missedLast = s.countWaiting()
	joined.reply(nil)

	// The transaction has committed, but a delayed request of it could still affect the next transaction.
	if unanswered {
		s.replaceProducer(ctx, session, errUnansweredRequest)
	}
}

// markUndecided notes that the participants' transaction can commit until the next session has begun.
func (s *SharedCommitter) markUndecided(joined participants) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range joined {
		s.mu.undecided = append(s.mu.undecided, p.partition)
	}
}

// markDecided notes that a partition has learned the outcome of its last shared transaction.
func (s *SharedCommitter) markDecided(partition int32) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.undecided = slices.DeleteFunc(s.mu.undecided, func(id int32) bool { return id == partition })
}

// CheckDecided returns a transient error while a failed shared transaction could still commit for the partition. The member does
// not fence its own shared ID, so it must not claim the partition again until then. CheckDecided does not block, and is safe for
// concurrent use.
func (s *SharedCommitter) CheckDecided(partition int32) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if slices.Contains(s.mu.undecided, partition) {
		return errUndecided
	}
	return nil
}

// replaceProducer ends a failed session; the next session ends its open transaction. Below
// transaction.version 2 a delayed request could still commit that transaction, so the next session
// is started here, before the participants get their results. Otherwise Run starts it.
func (s *SharedCommitter) replaceProducer(ctx context.Context, session *producerSession, reason error) {
	s.log.Info("replacing the shared producer; each partition commits its next transaction separately", "reason", reason)
	if session.producer.HasUnansweredRequest() {
		session.hasUnansweredRequest.Store(true)
	}

	s.endSession()
	session.producer.Close()
	if session.producer.BumpsEpochPerTxn() {
		wait.Notify(s.wake)
		return
	}

	// ctx may already have been canceled by a participant.
	bounded, cancel := context.WithTimeout(context.WithoutCancel(ctx), SharedTimeout)
	defer cancel()
	s.beginSession(bounded)
	if s.currentSession() == nil {
		wait.Notify(s.wake) // Run must keep trying, because takeovers may be waiting in CheckDecided
	}
}

// opaqueSharedError keeps the text of a shared producer's error but does not wrap it, so that
// classify does not attribute it to the partition's own producer.
func opaqueSharedError(err error) error { return fmt.Errorf("shared transaction: %v", err) }
