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

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// SharedCommitter transactions.
//
// What brokers do for a transaction hardly depends on its size. So partitions of a member that have
// something to commit at the same time do it together, with a producer that is the member's own:
//
//	while shares wait
//	  take them all
//	  read the generation, then check their handles
//	  commit their offsets in one request
//	  produce what they have
//	  end the transaction
//
// To its group commit a share is a transaction like any other (see carrier). If anything goes wrong
// with one, all go on alone, each with its own producer, and so find out what is whose fault.
//
// Who takes a partition over gets the epoch of its transactional id, which says nothing about the
// shared one. So that nobody before him commits for the partition any more:
//
//	session   A partition takes part between two InitProducerIDs of the shared id, and only once a
//	          transaction of its own has committed that began in between. Its commits name the
//	          shared id from then on.
//	takeover  Whoever finds an id named ends its session, too, by an InitProducerID. The owner
//	          before would need the partition's own epoch to take part in another.
//	parting   The last commit of an ownership that is given up in order names none. So nobody ends
//	          the session of a member that goes on with its other partitions.
type SharedCommitter struct {
	Name            string // of the transactional id, as commits have it
	policy          Sharing
	Linger          time.Duration
	Init            func(context.Context) (SharedProducer, error)
	Member          func() wire.Member
	KnowsAssignment func(wire.Member) bool // what its generation has left here
	Inputs          func() []wire.Topic
	log             *slog.Logger
	wake            chan struct{}
	stats           sharedStats // the running goroutine's

	mu struct {
		sync.Mutex
		session             *producerSession // nil: none can be used
		txnMayBeOpen        bool             // something may be, of the last one
		gate                chan struct{}    // closed when the next transaction takes shares
		atGate              int              // partitions that wait for it
		waiting             []*participant
		wakeThreshold       int                 // of both, to wake the running goroutine
		activePartitions    int                 // partitions that have something to commit
		avgActivePartitions float64             // how many had lately
		excludedUntil       map[int32]time.Time // partitions that go alone, until when
	}
}

func NewSharedCommitter(policy Sharing, log *slog.Logger) *SharedCommitter {
	s := &SharedCommitter{policy: policy, log: log, wake: make(chan struct{}, 1)}
	s.mu.gate, s.mu.excludedUntil = make(chan struct{}), make(map[int32]time.Time)
	return s
}

// markActive counts a partition that is not idle, until leave.
func (s *SharedCommitter) markActive() { s.addActive(1) }

func (s *SharedCommitter) markIdle() { s.addActive(-1) }

func (s *SharedCommitter) addActive(n int) {
	if s != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.mu.activePartitions += n
	}
}

// Expect has a session begin before so many partitions are taken over at once: their first commits, which
// each makes alone, name it then, and the next ones are shared.
func (s *SharedCommitter) Expect(partitions int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.avgActivePartitions = max(s.mu.avgActivePartitions, float64(partitions))
	if partitions > 0 && s.mu.session == nil && s.policy.applies(s.mu.avgActivePartitions, 0) {
		wait.Notify(s.wake)
	}
}

// shouldShare reports whether a partition's batch is to be a share.
func (s *SharedCommitter) shouldShare(partition int32, batch []*Write) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.avgActivePartitions += (float64(s.mu.activePartitions) - s.mu.avgActivePartitions) / 32
	wanted := s.policy.applies(s.mu.avgActivePartitions, countBytes(batch))
	if wanted && s.mu.session == nil {
		wait.Notify(s.wake)
	}
	if until, excluded := s.mu.excludedUntil[partition]; excluded {
		if time.Now().Before(until) {
			return false
		}
		delete(s.mu.excludedUntil, partition)
	}
	return wanted
}

// waitAtGate waits until the next transaction takes shares. A partition whose last transaction was a
// shared one calls it before it takes its batch, which grows meanwhile.
func (s *SharedCommitter) waitAtGate(ctx context.Context) {
	s.mu.Lock()
	if s.mu.session == nil {
		s.mu.Unlock()
		return
	}
	gate := s.mu.gate
	s.mu.atGate++
	s.wakeIfEnoughLocked()
	s.mu.Unlock()
	select {
	case <-gate:
	case <-ctx.Done():
	}
}

// wakeIfEnoughLocked is called with the lock.
func (s *SharedCommitter) wakeIfEnoughLocked() {
	if s.mu.atGate+len(s.mu.waiting) >= s.mu.wakeThreshold {
		wait.Notify(s.wake)
	}
}

// openGateLocked is called with the lock. It returns how many partitions take their batches now.
func (s *SharedCommitter) openGateLocked() (released int) {
	close(s.mu.gate)
	s.mu.gate = make(chan struct{})
	released, s.mu.atGate = s.mu.atGate, 0
	return released
}

// SharedProducer is a *producer.Producer.
type SharedProducer interface {
	CommitOffsets(ctx context.Context, m wire.Member, byInput []wire.Offsets) error
	Produce(ctx context.Context, records iter.Seq[*kgo.Record], isolateRecords bool) []error
	End(ctx context.Context) error
	Abort(ctx context.Context) error
	Close()
	HasUnansweredRequest() bool
	IsSlow(*kgo.Record) bool
	Ordered() bool
}

// producerSession is the time between two InitProducerIDs.
type producerSession struct {
	name                 string
	producer             SharedProducer
	hasUnansweredRequest atomic.Bool // a request got no answer, and could still arrive
}

var (
	errSessionEnded      = errors.New("the shared producer was replaced; falling back to the partition's own producer")
	errAssignmentUnknown = errors.New("assignment for the current generation is not known yet; cannot join the shared transaction")
	errSharedTimeout     = errors.New("shared transaction timed out")
	errOtherParticipant  = errors.New("shared transaction failed because of another partition")
	errUnansweredRequest = errors.New("a request got no response; below transaction.version 2 it could still affect a later transaction")
)

// currentSession returns the session that a partition can take part in; nil: there is none now.
func (s *SharedCommitter) currentSession() *producerSession {
	if s == nil {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.session
}

// Run is the goroutine that runs the shared transactions. It returns when ctx ends, after all
// ownerships.
func (s *SharedCommitter) Run(ctx context.Context) {
	defer s.close()
	for {
		select {
		case <-s.wake:
		case <-ctx.Done():
			return
		}
		session := s.currentSession()
		if session == nil {
			s.mu.Lock()
			wanted := s.mu.txnMayBeOpen || s.policy.applies(s.mu.avgActivePartitions, 0)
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

// gather lets the partitions take their batches, once enough have something, and returns the shares
// of the next transaction.
func (s *SharedCommitter) gather(ctx context.Context) []*participant {
	if s.Linger > 0 {
		wait.Sleep(ctx, s.Linger)
	} else {
		s.awaitPartitions(ctx, s.stats.lastParticipants, s.stats.gatherTimeout())
	}
	s.mu.Lock()
	expected := s.openGateLocked() + len(s.mu.waiting)
	s.mu.Unlock()
	s.awaitPartitions(ctx, expected, max(s.stats.gatherTimeout(), time.Millisecond)) // one may not come: its batch is too large, or a question comes first

	s.mu.Lock()
	defer s.mu.Unlock()
	n, bytes := 0, 0
	for limit := maxSharedOffsets / len(s.Inputs()); n < len(s.mu.waiting) && n < limit && (n == 0 || bytes+s.mu.waiting[n].bytes <= maxSharedBytes); {
		bytes += s.mu.waiting[n].bytes
		n++
	}
	candidates := s.mu.waiting[:n:n]
	if s.mu.waiting = s.mu.waiting[n:]; len(s.mu.waiting)+s.mu.atGate > 0 {
		wait.Notify(s.wake)
	}
	return candidates
}

// awaitPartitions waits until so many partitions have something to commit, or the pause has passed.
func (s *SharedCommitter) awaitPartitions(ctx context.Context, expected int, timeout time.Duration) {
	t := time.NewTimer(timeout)
	defer t.Stop()
	for {
		s.mu.Lock()
		s.mu.wakeThreshold = expected
		reached := s.mu.atGate+len(s.mu.waiting) >= expected
		if reached {
			s.mu.wakeThreshold = 0
		}
		s.mu.Unlock()
		if reached {
			return
		}
		select {
		case <-s.wake:
		case <-t.C:
			expected = 0
		case <-ctx.Done():
			expected = 0
		}
	}
}

// endSession ends the present session for all partitions.
func (s *SharedCommitter) endSession() {
	s.mu.Lock()
	waiting := s.mu.waiting
	s.mu.session, s.mu.waiting, s.mu.txnMayBeOpen = nil, nil, true
	s.openGateLocked()
	s.mu.Unlock()
	participants(waiting).reply(errSessionEnded)
}

func (s *SharedCommitter) close() {
	s.mu.Lock()
	open := s.mu.txnMayBeOpen
	s.mu.Unlock()
	if open {
		bounded, cancel := context.WithTimeout(context.Background(), sharedCloseTimeout)
		s.beginSession(bounded)
		cancel()
	}
	if session := s.currentSession(); session != nil {
		s.endSession()
		session.producer.Close()
	}
}

// beginSession begins a session, which ends whatever the one before has left open.
func (s *SharedCommitter) beginSession(ctx context.Context) {
	for pause := 5 * time.Millisecond; ; pause = wait.Backoff(pause, time.Second) {
		p, err := s.Init(ctx)
		if err == nil {
			s.mu.Lock()
			s.mu.session, s.mu.txnMayBeOpen = &producerSession{name: s.Name, producer: p}, false
			s.mu.Unlock()
			return
		}
		if ctx.Err() != nil {
			return
		}
		s.log.Warn("initializing the shared producer failed; partitions commit separately until it succeeds", "error", err)
		if errdefs.IsNonRetriable(err) {
			pause = time.Minute
		}
		if !wait.Sleep(ctx, pause) {
			return
		}
	}
}

// runTransaction runs one. Its context ends with the first of the shares'.
func (s *SharedCommitter) runTransaction(ctx context.Context, cancel context.CancelFunc, session *producerSession, candidates []*participant) {
	member := s.Member() // first: see fence.go
	if !s.KnowsAssignment(member) {
		participants(candidates).reply(errAssignmentUnknown)
		return
	}
	var byInput []wire.Offsets
	for _, topic := range s.Inputs() {
		byInput = append(byInput, wire.Offsets{Topic: topic, Partitions: make(map[int32]wire.Commit, len(candidates))})
	}
	joined := make(participants, 0, len(candidates))
	for _, p := range candidates {
		err := p.checkOwned()
		if err == nil && (p.member.ID != member.ID || p.member.Generation != member.Generation) {
			err = fmt.Errorf("generation changed to %d before the shared transaction began: %w", member.Generation, kerr.IllegalGeneration)
		}
		if err != nil {
			p.results <- []error{err}
			continue
		}
		for i, offset := range p.offsets {
			byInput[i].Partitions[p.partition] = offset
		}
		defer context.AfterFunc(p.ctx, cancel)()
		joined = append(joined, p)
	}
	if len(joined) == 0 {
		return
	}
	err := session.producer.CommitOffsets(ctx, member, byInput)
	if errdefs.IsMembershipError(err) {
		// A try before may have been accepted whose reply was lost. The next shares must not commit that.
		abortErr := session.producer.Abort(ctx)
		if session.producer.HasUnansweredRequest() { // the request may come a second time, to the next transaction
			session.hasUnansweredRequest.Store(true)
			abortErr = cmp.Or(abortErr, errUnansweredRequest)
		}
		if abortErr != nil {
			s.replaceProducer(ctx, session, abortErr)
		}
		joined.reply(err)
		return
	}
	if err != nil {
		s.replaceProducer(ctx, session, err)
		joined.reply(opaqueSharedError(err))
		return
	}
	joined.reply(nil)

	producing := joined.awaitActions()
	if len(producing) > 0 && !joined.anyAborted() {
		errs := session.producer.Produce(ctx, producing.records, false)
		s.excludeSlow(producing, session.producer.IsSlow)
		if len(errs) > 0 {
			s.replaceProducer(ctx, session, errs[0])
			joined.replyProduceErrors(errs)
			return
		}
		producing.reply(nil)
		producing.awaitActions()
	}
	if joined.anyAborted() {
		s.replaceProducer(ctx, session, errOtherParticipant)
		joined.reply(errOtherParticipant)
		return
	}
	if err := session.producer.End(ctx); err != nil {
		s.replaceProducer(ctx, session, err)
		joined.reply(opaqueSharedError(err))
		return
	}
	unanswered := session.producer.HasUnansweredRequest()
	session.hasUnansweredRequest.Store(unanswered)
	joined.reply(nil)
	if unanswered {
		s.replaceProducer(ctx, session, errUnansweredRequest)
	}
}

// excludeSlow makes partitions that held up the others commit alone for a while.
func (s *SharedCommitter) excludeSlow(ps participants, isSlow func(*kgo.Record) bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range ps {
		if slices.ContainsFunc(p.produced, isSlow) {
			s.mu.excludedUntil[p.partition] = time.Now().Add(slowExclusion)
		}
	}
}

// replaceProducer ends a session. The next one ends what is open. Where a late request could still commit that, the next one
// begins before the shares are answered.
func (s *SharedCommitter) replaceProducer(ctx context.Context, session *producerSession, reason error) {
	s.log.Info("replacing the shared producer; each partition commits its next transaction separately", "reason", reason)
	if session.producer.HasUnansweredRequest() {
		session.hasUnansweredRequest.Store(true)
	}
	s.endSession()
	session.producer.Close()
	if session.producer.Ordered() {
		wait.Notify(s.wake)
		return
	}
	// Also if the transaction was given up for the sake of one share.
	bounded, cancel := context.WithTimeout(context.WithoutCancel(ctx), SharedTimeout)
	defer cancel()
	s.beginSession(bounded)
}

// opaqueSharedError hides a broker's error from the verdict on a partition, whose own producer it is not
// about.
func opaqueSharedError(err error) error { return fmt.Errorf("shared transaction: %v", err) }
