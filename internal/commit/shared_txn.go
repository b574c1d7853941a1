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
	choice          Sharing
	Linger          time.Duration
	Init            func(context.Context) (SharedProducer, error)
	Member          func() wire.Member
	KnowsAssignment func(wire.Member) bool // what its generation has left here
	Inputs          func() []wire.Topic
	log             *slog.Logger
	wake            chan struct{}
	pace            pace // the running goroutine's

	mu struct {
		sync.Mutex
		session *session      // nil: none can be used
		open    bool          // something may be, of the last one
		gate    chan struct{} // closed when the next transaction takes shares
		ready   int           // partitions that wait for it
		waiting []*share
		enough  int                 // of both, to wake the running goroutine
		busy    int                 // partitions that have something to commit
		crowd   float64             // how many had lately
		apart   map[int32]time.Time // partitions that go alone, until when
	}
}

func NewSharedCommitter(choice Sharing, log *slog.Logger) *SharedCommitter {
	s := &SharedCommitter{choice: choice, log: log, wake: make(chan struct{}, 1)}
	s.mu.gate, s.mu.apart = make(chan struct{}), make(map[int32]time.Time)
	return s
}

// enter counts a partition that is not idle, until leave.
func (s *SharedCommitter) enter() { s.count(1) }

func (s *SharedCommitter) leave() { s.count(-1) }

func (s *SharedCommitter) count(n int) {
	if s != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.mu.busy += n
	}
}

// Expect has a session begin before so many partitions are taken over at once: their first commits, which
// each makes alone, name it then, and the next ones are shared.
func (s *SharedCommitter) Expect(partitions int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.crowd = max(s.mu.crowd, float64(partitions))
	if partitions > 0 && s.mu.session == nil && s.choice.applies(s.mu.crowd, 0) {
		wait.Notify(s.wake)
	}
}

// wanted reports whether a partition's batch is to be a share.
func (s *SharedCommitter) wanted(partition int32, batch []*Write) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.crowd += (float64(s.mu.busy) - s.mu.crowd) / 32
	wanted := s.choice.applies(s.mu.crowd, countBytes(batch))
	if wanted && s.mu.session == nil {
		wait.Notify(s.wake)
	}
	if until, apart := s.mu.apart[partition]; apart {
		if time.Now().Before(until) {
			return false
		}
		delete(s.mu.apart, partition)
	}
	return wanted
}

// turn waits until the next transaction takes shares. A partition whose last transaction was a
// shared one calls it before it takes its batch, which grows meanwhile.
func (s *SharedCommitter) turn(ctx context.Context) {
	s.mu.Lock()
	if s.mu.session == nil {
		s.mu.Unlock()
		return
	}
	gate := s.mu.gate
	s.mu.ready++
	s.arrived()
	s.mu.Unlock()
	select {
	case <-gate:
	case <-ctx.Done():
	}
}

// arrived is called with the lock.
func (s *SharedCommitter) arrived() {
	if s.mu.ready+len(s.mu.waiting) >= s.mu.enough {
		wait.Notify(s.wake)
	}
}

// openGate is called with the lock. It returns how many partitions take their batches now.
func (s *SharedCommitter) openGate() (ready int) {
	close(s.mu.gate)
	s.mu.gate = make(chan struct{})
	ready, s.mu.ready = s.mu.ready, 0
	return ready
}

// SharedProducer is a *producer.Producer.
type SharedProducer interface {
	CommitOffsets(ctx context.Context, m wire.Member, byInput []wire.Offsets) error
	Produce(ctx context.Context, records iter.Seq[*kgo.Record], singly bool) []error
	End(ctx context.Context) error
	Abort(ctx context.Context) error
	Close()
	HasUnansweredRequest() bool
	IsSlow(*kgo.Record) bool
	Ordered() bool
}

// session is the time between two InitProducerIDs.
type session struct {
	name     string
	producer SharedProducer
	doubtful atomic.Bool // a request got no answer, and could still arrive
}

var (
	errSessionOver = errors.New("the shared producer was replaced; falling back to the partition's own producer")
	errUnsettled   = errors.New("assignment for the current generation is not known yet; cannot join the shared transaction")
	errSlow        = errors.New("shared transaction timed out")
	errNotAlone    = errors.New("shared transaction failed because of another partition")
	errDoubtful    = errors.New("a request got no response; below transaction.version 2 it could still affect a later transaction")
)

// current returns the session that a partition can take part in; nil: there is none now.
func (s *SharedCommitter) current() *session {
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
		se := s.current()
		if se == nil {
			s.mu.Lock()
			wanted := s.mu.open || s.choice.applies(s.mu.crowd, 0)
			s.mu.Unlock()
			if wanted {
				s.begin(ctx)
			}
			continue
		}
		shares := s.gather(ctx)
		if len(shares) == 0 {
			continue
		}
		began := time.Now()
		bounded, cancel := context.WithTimeoutCause(ctx, sharedPatience, errSlow)
		s.transaction(bounded, cancel, se, shares)
		cancel()
		s.pace.note(len(shares), time.Since(began))
	}
}

// gather lets the partitions take their batches, once enough have something, and returns the shares
// of the next transaction.
func (s *SharedCommitter) gather(ctx context.Context) []*share {
	if s.Linger > 0 {
		wait.Sleep(ctx, s.Linger)
	} else {
		s.await(ctx, s.pace.shares, s.pace.pause())
	}
	s.mu.Lock()
	enough := s.openGate() + len(s.mu.waiting)
	s.mu.Unlock()
	s.await(ctx, enough, max(s.pace.pause(), time.Millisecond)) // one may not come: its batch is too large, or a question comes first

	s.mu.Lock()
	defer s.mu.Unlock()
	n, bytes := 0, 0
	for most := maxShares / len(s.Inputs()); n < len(s.mu.waiting) && n < most && (n == 0 || bytes+s.mu.waiting[n].bytes <= maxSharedBytes); {
		bytes += s.mu.waiting[n].bytes
		n++
	}
	shares := s.mu.waiting[:n:n]
	if s.mu.waiting = s.mu.waiting[n:]; len(s.mu.waiting)+s.mu.ready > 0 {
		wait.Notify(s.wake)
	}
	return shares
}

// await waits until so many partitions have something to commit, or the pause has passed.
func (s *SharedCommitter) await(ctx context.Context, enough int, pause time.Duration) {
	t := time.NewTimer(pause)
	defer t.Stop()
	for {
		s.mu.Lock()
		s.mu.enough = enough
		come := s.mu.ready+len(s.mu.waiting) >= enough
		if come {
			s.mu.enough = 0
		}
		s.mu.Unlock()
		if come {
			return
		}
		select {
		case <-s.wake:
		case <-t.C:
			enough = 0
		case <-ctx.Done():
			enough = 0
		}
	}
}

// over ends the present session for all partitions.
func (s *SharedCommitter) over() {
	s.mu.Lock()
	waiting := s.mu.waiting
	s.mu.session, s.mu.waiting, s.mu.open = nil, nil, true
	s.openGate()
	s.mu.Unlock()
	company(waiting).tell(errSessionOver)
}

func (s *SharedCommitter) close() {
	s.mu.Lock()
	open := s.mu.open
	s.mu.Unlock()
	if open {
		bounded, cancel := context.WithTimeout(context.Background(), partingPatience)
		s.begin(bounded)
		cancel()
	}
	if se := s.current(); se != nil {
		s.over()
		se.producer.Close()
	}
}

// begin begins a session, which ends whatever the one before has left open.
func (s *SharedCommitter) begin(ctx context.Context) {
	for pause := 5 * time.Millisecond; ; pause = wait.Backoff(pause, time.Second) {
		p, err := s.Init(ctx)
		if err == nil {
			s.mu.Lock()
			s.mu.session, s.mu.open = &session{name: s.Name, producer: p}, false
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

// transaction runs one. Its context ends with the first of the shares'.
func (s *SharedCommitter) transaction(ctx context.Context, cancel context.CancelFunc, se *session, shares []*share) {
	member := s.Member() // first: see fence.go
	if !s.KnowsAssignment(member) {
		company(shares).tell(errUnsettled)
		return
	}
	var byInput []wire.Offsets
	for _, in := range s.Inputs() {
		byInput = append(byInput, wire.Offsets{Topic: in, Partitions: make(map[int32]wire.Commit, len(shares))})
	}
	in := make(company, 0, len(shares))
	for _, sh := range shares {
		err := sh.open()
		if err == nil && (sh.member.ID != member.ID || sh.member.Generation != member.Generation) {
			err = fmt.Errorf("generation changed to %d before the shared transaction began: %w", member.Generation, kerr.IllegalGeneration)
		}
		if err != nil {
			sh.answer <- []error{err}
			continue
		}
		for i, at := range sh.offsets {
			byInput[i].Partitions[sh.partition] = at
		}
		defer context.AfterFunc(sh.ctx, cancel)()
		in = append(in, sh)
	}
	if len(in) == 0 {
		return
	}
	err := se.producer.CommitOffsets(ctx, member, byInput)
	if errdefs.IsMembershipError(err) {
		// A try before may have been accepted whose reply was lost. The next shares must not commit that.
		failed := se.producer.Abort(ctx)
		if se.producer.HasUnansweredRequest() { // the request may come a second time, to the next transaction
			se.doubtful.Store(true)
			failed = cmp.Or(failed, errDoubtful)
		}
		if failed != nil {
			s.renew(ctx, se, failed)
		}
		in.tell(err)
		return
	}
	if err != nil {
		s.renew(ctx, se, err)
		in.tell(together(err))
		return
	}
	in.tell(nil)

	producing := in.next()
	if len(producing) > 0 && !in.incomplete() {
		errs := se.producer.Produce(ctx, producing.records, false)
		s.setApart(producing, se.producer.IsSlow)
		if len(errs) > 0 {
			s.renew(ctx, se, errs[0])
			in.blame(errs)
			return
		}
		producing.tell(nil)
		producing.next()
	}
	if in.incomplete() {
		s.renew(ctx, se, errNotAlone)
		in.tell(errNotAlone)
		return
	}
	if err := se.producer.End(ctx); err != nil {
		s.renew(ctx, se, err)
		in.tell(together(err))
		return
	}
	doubtful := se.producer.HasUnansweredRequest()
	se.doubtful.Store(doubtful)
	in.tell(nil)
	if doubtful {
		s.renew(ctx, se, errDoubtful)
	}
}

// setApart makes partitions that held up the others commit alone for a while.
func (s *SharedCommitter) setApart(c company, late func(*kgo.Record) bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, sh := range c {
		if slices.ContainsFunc(sh.made, late) {
			s.mu.apart[sh.partition] = time.Now().Add(apartFor)
		}
	}
}

// renew ends a session. The next one ends what is open. Where a late request could still commit that, the next one
// begins before the shares are answered.
func (s *SharedCommitter) renew(ctx context.Context, se *session, why error) {
	s.log.Info("replacing the shared producer; each partition commits its next transaction separately", "reason", why)
	if se.producer.HasUnansweredRequest() {
		se.doubtful.Store(true)
	}
	s.over()
	se.producer.Close()
	if se.producer.Ordered() {
		wait.Notify(s.wake)
		return
	}
	// Also if the transaction was given up for the sake of one share.
	bounded, cancel := context.WithTimeout(context.WithoutCancel(ctx), SharedTimeout)
	defer cancel()
	s.begin(bounded)
}

// together hides a broker's error from the verdict on a partition, whose own producer it is not
// about.
func together(err error) error { return fmt.Errorf("shared transaction: %v", err) }
