package commit

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// sharedCoordinator simulates the coordinator of a member's shared transactional ID, on top of the fake brokers
// of its partitions.
type sharedCoordinator struct {
	t  testing.TB
	c  *chaos
	of []*fixture
	mu struct {
		sync.Mutex
		last *sharedEpoch // the producer with the current epoch
	}
	committedParts atomic.Int64           // one for each partition of a committed transaction
	shared         atomic.Int64           // transactions that committed
	late           func(*kgo.Record) bool // implements IsSlow; random if nil
	onProduced     func()                 // called before Produce returns; may be nil
}

// sharedEpoch is a producer of the shared id, from its InitProducerID to the next.
type sharedEpoch struct {
	*sharedCoordinator
	busy       atomic.Bool
	in         map[int32]bool // partitions of the open transaction
	unanswered bool
}

// init aborts the previous producer's transaction and returns a new producer.
func (o *sharedCoordinator) init(ctx context.Context) (SharedProducer, error) {
	if err := o.c.delay(ctx); err != nil {
		return nil, err
	}
	if o.c.happens(1) {
		return nil, transientErrors[o.c.pick(len(transientErrors))]
	}
	o.bumpEpoch()
	next := &sharedEpoch{sharedCoordinator: o, in: make(map[int32]bool)}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.mu.last = next
	return next, nil
}

// bumpEpoch simulates an InitProducerID by any client.
func (o *sharedCoordinator) bumpEpoch() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.mu.last = nil
	for _, r := range o.of {
		r.abortShared()
	}
}

func (p *sharedEpoch) live() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.last == p
}

func (p *sharedEpoch) requireSerial() func() {
	if !p.busy.CompareAndSwap(false, true) {
		p.t.Error("concurrent calls of the shared producer")
	}
	return func() { p.busy.Store(false) }
}

func (p *sharedEpoch) CommitOffsets(ctx context.Context, m wire.Member, byInput []wire.Offsets) error {
	defer p.requireSerial()()
	if err := p.c.delay(ctx); err != nil {
		return err
	}
	switch {
	case !p.live():
		return kerr.ProducerFenced
	case m != p.of[0].fakeBroker.member():
		return kerr.IllegalGeneration
	}
	refused := p.c.happens(1)
	if !refused || p.c.pick(2) == 0 { // a rejection can follow an accepted attempt whose response was lost
		for id, pos := range byInput[0].Partitions {
			if p.in[id] && p.of[id].amendShared(pos) {
				continue
			}
			p.of[id].beginShared(&openTxn{pos: &pos, member: m}, sharedName)
			p.in[id] = true
		}
	}
	if refused {
		time.AfterFunc(time.Duration(p.c.pick(50))*time.Millisecond, func() { p.of[0].setMember("member", m.Generation+1) })
		return membershipErrors[p.c.pick(len(membershipErrors))]
	}
	if p.c.happens(1) {
		return transientErrors[p.c.pick(len(transientErrors))]
	}
	return nil
}

func (p *sharedEpoch) Produce(ctx context.Context, records iter.Seq[*kgo.Record], singly bool) (errs []error) {
	defer p.requireSerial()()
	if singly {
		p.t.Error("a shared transaction sent one record per batch")
	}
	for r := range records {
		if p.c.happens(1) {
			p.of[r.Partition].leaveGap()
		}
		at := p.of[r.Partition].produceShared(r)
		switch {
		case isInvalid(r) && p.c.pick(2) == 0:
			errs = append(errs, &producer.RecordError{Record: r, Err: kerr.InvalidRecord})
		case isInvalid(r):
			errs = append(errs, producer.ErrBatchRejected)
		case p.c.happens(0.1):
			errs = append(errs, transientErrors[p.c.pick(len(transientErrors))])
		default:
			r.Offset = at
		}
	}
	if err := p.c.delay(ctx); err != nil {
		return append(errs, err)
	}
	if !p.live() {
		errs = append(errs, kerr.ProducerFenced)
	}
	if p.onProduced != nil {
		p.onProduced()
	}
	return errs
}

func (p *sharedEpoch) End(ctx context.Context) error {
	defer p.requireSerial()()
	if err := p.c.delay(ctx); err != nil {
		return err
	}
	if !p.live() {
		return kerr.ProducerFenced
	}
	var err error
	if p.c.happens(1) {
		err = transientErrors[p.c.pick(len(transientErrors))]
	}
	if err == nil || p.c.pick(2) == 0 {
		for id := range p.in {
			p.of[id].commitShared()
			p.committedParts.Add(1)
		}
		clear(p.in)
		p.shared.Add(1)
	}
	if p.c.happens(0.5) {
		p.unanswered = true
	}
	return err
}

func (p *sharedEpoch) Abort(ctx context.Context) error {
	defer p.requireSerial()()
	if err := p.c.delay(ctx); err != nil {
		return err
	}
	if !p.live() {
		return kerr.ProducerFenced
	}
	if p.c.happens(1) {
		return transientErrors[p.c.pick(len(transientErrors))]
	}
	for id := range p.in {
		p.of[id].abortShared()
	}
	clear(p.in)
	return nil
}

func (p *sharedEpoch) Close() {}

func (p *sharedEpoch) IsSlow(r *kgo.Record) bool {
	if p.late != nil {
		return p.late(r)
	}
	return p.c.happens(0.01)
}

func (p *sharedEpoch) BumpsEpochPerTxn() bool { return true }

func (p *sharedEpoch) HasUnansweredRequest() bool {
	was := p.unanswered
	p.unanswered = false
	return was
}

const sharedName = "shared"

// beginShared puts the partition's offset into a shared transaction.
func (l *fakeBroker) beginShared(tx *openTxn, name string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.mu.shared != nil {
		l.t.Error("a shared transaction was begun over an open one")
	}
	if before, _ := format.ParseMetadata(l.mu.metadata); before.Owner != "owner" || before.Shared != name {
		l.t.Errorf("a participant's last commit (%q) does not name the shared transactional ID", l.mu.metadata)
	}
	l.mu.shared = tx
}

// amendShared replaces the commit of the open shared transaction, and reports whether pos belongs to that transaction.
func (l *fakeBroker) amendShared(pos wire.Commit) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.mu.shared == nil || len(l.mu.shared.records) == 0 {
		return false
	}

	before, _ := format.ParseMetadata(l.mu.shared.pos.Metadata)
	after, _ := format.ParseMetadata(pos.Metadata)
	l.mu.shared.pos = &pos
	return before.Transaction == after.Transaction
}

func (l *fakeBroker) produceShared(r *kgo.Record) (offset int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.produced[string(r.Key)]++
	if l.mu.shared != nil { // else it was ended meanwhile
		l.mu.shared.records = append(l.mu.shared.records, r)
	}
	l.mu.end++
	return l.mu.end - 1
}

func (l *fakeBroker) commitShared() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.commitTxn(l.mu.shared)
	l.mu.shared = nil
}

func (l *fakeBroker) abortShared() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.mu.shared != nil && len(l.mu.shared.records) > 0 {
		l.mu.end++ // the marker
	}
	l.mu.shared = nil
}

// newSharedFixtures returns partitions of one member that share transactions whenever they can.
func newSharedFixtures(t *testing.T, c *chaos, partitions int, tweak func(id int32) func(*GroupCommit)) *sharedCoordinator {
	o := &sharedCoordinator{t: t, c: c}
	s := NewSharedCommitter(ShareAlways, Pace{}, slog.New(slog.DiscardHandler))
	s.Name, s.Init, s.KnowsAssignment = sharedName, o.init, func(wire.Member) bool { return true }
	s.Inputs = func() []wire.Topic { return []wire.Topic{{Name: "in"}} }
	s.Linger = time.Duration(c.pick(3)) * time.Millisecond
	for id := range int32(partitions) {
		r := newFixture(t, tweak(id), func(g *GroupCommit) { g.Partition, g.Shared = id, s })
		if id > 0 {
			r.members = o.of[0].members
		}
		o.of = append(o.of, r)
	}
	s.Member = o.of[0].fakeBroker.member
	ctx, cancel := context.WithCancel(context.Background())
	var loop sync.WaitGroup
	loop.Go(func() { s.Run(ctx) })
	t.Cleanup(func() { // runs before the fixtures' cleanups
		for _, r := range o.of {
			r.kill(errdefs.ErrClosed)
			<-r.over
		}
		cancel()
		loop.Wait()
	})
	return o
}

// Partitions that share transactions keep the guarantees of a single partition.
func TestSharedWriteResultsAgreeWithTheLogUnderRandomFaults(t *testing.T) {
	var counts resultCounts
	var parts atomic.Int64
	for seed := range faketest.Seeds(100) {
		t.Run(fmt.Sprintf("seed %d", seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := &chaos{rng: rand.New(rand.NewPCG(seed, 8))}
				c.rate = rates[c.pick(len(rates))]
				own := make([]*chaos, 1+c.pick(6))
				for id := range own {
					own[id] = &chaos{rng: rand.New(rand.NewPCG(seed, uint64(id)+100)), rate: c.rate}
				}
				o := newSharedFixtures(t, c, len(own), func(id int32) func(*GroupCommit) { return withChaos(own[id]) })
				var all []*callers
				var busy sync.WaitGroup
				for id, r := range o.of {
					own[id].injectFaults(r)
					own[id].onSteal = o.bumpEpoch
					cs := &callers{r: r, c: own[id]}
					all = append(all, cs)
					if c.pick(3) == 0 {
						busy.Go(cs.end)
					}
					busy.Go(cs.write)
				}
				busy.Wait()
				for _, cs := range all {
					cs.r.kill(errdefs.ErrClosed)
					<-cs.r.over
				}
				for _, cs := range all {
					cs.check(t, &counts)
				}
				parts.Add(o.committedParts.Load())
			})
		})
	}
	counts.require(t)
	t.Logf("%d parts of shared transactions", parts.Load())
	require.NotZero(t, parts.Load())
}

func TestParticipantGetsOnlyItsOwnProduceErrors(t *testing.T) {
	var in participants
	for _, listed := range [][]string{{"out", "out", "out"}, {"gone", "out"}, {"out"}, {}} {
		p := &participant{results: make(chan []error, 1)}
		for _, topic := range listed {
			p.produced = append(p.produced, &kgo.Record{Topic: topic})
		}
		in = append(in, p)
	}
	refused := func(index, record int) error {
		return &producer.RecordError{Record: in[index].produced[record], Err: kerr.InvalidRecord}
	}
	first, last, other := refused(0, 0), refused(0, 2), refused(1, 1)
	gone := fmt.Errorf("looking it up: %w", &producer.TopicError{Topic: "gone", Err: kerr.UnknownTopicOrPartition})
	in.replyProduceErrors([]error{first, errors.New("another"), gone, last, other})
	for i, want := range [][]error{{first, last}, {gone, other}, {errOtherParticipant}, {errOtherParticipant}} {
		require.Equal(t, want, <-in[i].results, "participant %d", i)
	}
}
