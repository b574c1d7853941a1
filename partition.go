package persistence

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/commit"
	"github.com/kafkafence/persistence/internal/consumer"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/producer"
)

// Partition is one ownership: one stay of one input partition at this member,
// from the takeover until it is given up. A handle that outlives its ownership
// is refused, even if the same member owns the partition again by then.
//
// All methods may be called by any number of goroutines at once, save that the
// records of one partition make sense only to one Poll after another.
type Partition struct {
	m   *Module
	id  int32
	log *slog.Logger

	inputs *consumer.Inputs
	queue  *commit.Queue
	commit *commit.GroupCommit

	recovery atomic.Pointer[RecoveryInfo] // the present or last one
	moved    atomic.Int64                 // when the handler last made progress, in nanoseconds
	writes   atomic.Int32                 // that the handler waits for
	stuck    atomic.Pointer[HandlerStuckError]
	beside   atomic.Pointer[beside]
	found    piece    // of work beside Poll, the last one that stood still; the watchdog's own
	rebuild  [][]byte // keys to delete before the handler starts

	rebuilding atomic.Bool // those keys are being deleted, and nothing else may be written

	// ctx is the ownership's own: its I/O runs under it until it is over.
	// takeoverCtx ends as soon as the ownership is to be given up, and
	// handlerCtx when the handler must not go on.
	ctx         context.Context
	cancel      context.CancelCauseFunc
	takeoverCtx context.Context
	abandon     context.CancelCauseFunc
	handlerCtx  context.Context
	stopHandler context.CancelCauseFunc

	nothingPending chan struct{} // closed: nobody before this owner has an offset pending, or the takeover failed
	handlerDone    chan struct{} // closed: the handler returned, or never will run
	loopDone       chan struct{} // closed: the group commit ended, or never began
	over           chan struct{} // closed: the ownership is over and nothing of it is left

	nothingPendingOnce sync.Once
	activate           sync.Once
	mu                 struct {
		sync.Mutex
		state    state
		reason   error              // why it is given up, from revoking on
		producer *producer.Producer // nil before the takeover
		looping  bool
		polled   bool // the handler has asked for events
	}
}

type state int

const (
	takingOver state = iota
	owned
	revoking // Poll says so, writes still work
	dead
)

func (m *Module) newPartition(id int32) *Partition {
	p := &Partition{
		m: m, id: id,
		log:            m.cfg.logger.With("topic", m.topics.Primary().Name, "partition", id),
		queue:          commit.NewQueue(),
		nothingPending: make(chan struct{}),
		handlerDone:    make(chan struct{}),
		loopDone:       make(chan struct{}),
		over:           make(chan struct{}),
	}
	p.ctx, p.cancel = context.WithCancelCause(context.Background())
	p.takeoverCtx, p.abandon = context.WithCancelCause(p.ctx)
	p.handlerCtx, p.stopHandler = context.WithCancelCause(p.ctx)
	p.inputs = consumer.NewInputs(p.takeoverCtx, m.topics.Inputs(), id, consumer.Config{
		Logger: m.cfg.logger, MergeWait: m.cfg.mergeWait, TieOrder: m.cfg.tieOrder, ReleaseReason: p.giveUpReason, OnProgress: p.moves,
		OnMergeExpiry: func(w consumer.MergeWaitInfo) { m.cfg.trace.MergeWaitExpired(MergeWaitInfo(w)) },
	})
	return p
}

// Topic returns the input topic; of several, the one that the states count their events by: see
// Snapshot.SourceOffset.
func (p *Partition) Topic() string { return p.inputs.Primary.Topic.Name }

// Input is one of a partition's inputs.
type Input struct {
	Topic  string
	Resume int64 // the offset that the ownership resumed from
}

// Inputs returns all inputs, that of Topic first.
func (p *Partition) Inputs() []Input {
	all := make([]Input, len(p.inputs.All))
	for i, in := range p.inputs.All {
		all[i] = Input{in.Topic.Name, in.Resume().Offset}
	}
	return all
}

// String names the topic and the partition.
func (p *Partition) String() string { return p.inputs.Primary.String() }

// ID returns the partition number, of the input and the snapshot topic alike.
func (p *Partition) ID() int32 { return p.id }

// Logger returns the module's logger, which names the topic and the partition in each line.
func (p *Partition) Logger() *slog.Logger { return p.log }

// Revoked returns a channel that is closed when the partition is to be given up,
// for whatever reason, as Poll says. It is for a handler that waits for
// something else than Poll.
func (p *Partition) Revoked() <-chan struct{} { return p.takeoverCtx.Done() }

// Resume returns the input offset that this ownership resumed from, in Topic.
func (p *Partition) Resume() int64 { return p.inputs.Primary.Resume().Offset }

// Advance states that everything of its input up to and including this record is done:
// its effects are persisted, or it has none. The next transaction carries the
// offset, or the next CommitInterval. Advance does not block and does not wait;
// it never goes back, so that an earlier record changes nothing. After the
// ownership is over it returns why, and has no effect.
func (p *Partition) Advance(r *kgo.Record) error {
	in, err := p.inputs.InputOf(r)
	if err != nil {
		return fmt.Errorf("persistence: Advance: %w", err)
	}
	if err := p.open(); err != nil {
		return err
	}
	in.Offsets.Advance(offsets.After(r))
	p.moves()
	return nil
}

// SetStreamTime declares the stream time of r's input once everything up to and including r is done:
// normally the highest timestamp of those records. The time is stored, in milliseconds, by every
// commit of an offset past r, so call it before Advance or Apply. Stream time never goes back. The
// call does not block, and fails only for a record of another partition.
func (p *Partition) SetStreamTime(r *kgo.Record, t time.Time) error {
	in, err := p.inputs.InputOf(r)
	if err != nil {
		return fmt.Errorf("persistence: SetStreamTime: %w", err)
	}
	in.Offsets.StreamTime.Raise(r.Offset+1, t.UnixMilli())
	return nil
}

// StreamTime returns an input's stream time at its committable offset, as this owner or an earlier
// one declared it with SetStreamTime. Call it after Recover, which restores the time from the
// snapshots if the last commit had none. It is zero if no time is known, after a Rebuild, and for a
// topic that is not an input. It does not block.
func (p *Partition) StreamTime(topic string) time.Time {
	if in, err := p.inputs.InputOf(&kgo.Record{Topic: topic, Partition: p.id}); err == nil {
		if millis := in.Offsets.StreamTime.At(in.Offsets.Committable().Offset); millis > 0 {
			return time.UnixMilli(millis)
		}
	}
	return time.Time{}
}

// Poll returns the partition's next input records, in order, and blocks until
// there are some. Those of several inputs are merged by their timestamps: see MergeWait. When the partition is to be given up it returns ErrRevoked at
// once: flush what must be flushed (writes still work, for RevokeTimeout at
// most) and return from the handler. Other errors: ErrLost, ErrFenced and
// ErrClosed when the ownership is over, ErrInput when the position is not in the
// input any more, ErrInputUnreadable when only an operator can make it readable,
// and ctx's. Trouble that may pass is ridden out: see StageInterrupted.
//
// The first Poll starts the fetching: before it, nothing is fetched. The
// records are the caller's.
func (p *Partition) Poll(ctx context.Context) ([]*kgo.Record, error) {
	p.activate.Do(func() {
		p.mu.Lock()
		p.mu.polled = true
		p.mu.Unlock()
		p.m.poller.Start(p.inputs)
	})
	records, err := p.inputs.Poll(ctx)
	p.m.placement.monitor.ObserveRecords(records)
	return records, err
}

// open is nil while the ownership may write, and why not otherwise.
func (p *Partition) open() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mu.state == dead {
		return p.mu.reason
	}
	return nil
}

// giveUpReason is nil until the ownership is to be given up.
func (p *Partition) giveUpReason() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.reason
}

func (p *Partition) producer() *producer.Producer {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.producer
}

// setProducer installs a producer, unless the ownership is over.
func (p *Partition) setProducer(next *producer.Producer) bool {
	p.mu.Lock()
	if p.mu.state != dead {
		p.mu.producer = next
		p.mu.Unlock()
		return true
	}
	p.mu.Unlock()
	next.Close()
	return false
}

// endProducer closes the producer of an ownership, or of a takeover, that is over. What it has open
// is left to the next owner, if there is to be one.
func (p *Partition) endProducer() {
	pr := p.producer()
	if pr == nil {
		return
	}
	if why := p.giveUpReason(); why == nil || errors.Is(why, ErrClosed) {
		pr.AbortLast()
	}
	pr.Close()
}

// beginRevoke makes Poll say that the partition is to be given up, and ends a
// takeover or recovery at once.
func (p *Partition) beginRevoke(why error) {
	p.mu.Lock()
	if p.mu.state == dead || p.mu.state == revoking {
		p.mu.Unlock()
		return
	}
	p.mu.state, p.mu.reason = revoking, why
	p.abandon(why)
	p.mu.Unlock()
}

// kill ends the ownership: every later call is refused, and whatever waits is
// answered. Nothing more is written. It may be called by any goroutine and any
// number of times; the first reason stays. over is closed when nothing of it is
// left.
func (p *Partition) kill(why error) {
	p.mu.Lock()
	if p.mu.state == dead {
		p.mu.Unlock()
		return
	}
	p.mu.state, p.mu.reason = dead, why
	looping := p.mu.looping
	p.cancel(why) // before anybody is told the reason
	p.mu.Unlock()

	p.queue.Fail(why, p.writeError)
	if !looping {
		close(p.loopDone)
	}
	for _, in := range p.inputs.All {
		in.Drop()
	}
	go func() {
		<-p.loopDone
		if looping {
			p.endProducer()
		}
		close(p.over)
	}()
}

// startLoop starts the group commit, unless the ownership is over or to be
// given up.
func (p *Partition) startLoop() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mu.state != takingOver {
		return false
	}
	p.mu.state, p.mu.looping = owned, true
	go func() {
		defer close(p.loopDone)
		p.commit.Run(p.ctx)
	}()
	return true
}

// served reports whether the takeover was completed.
func (p *Partition) served() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.looping
}

// unanswered is how many writes are queued or in flight.
func (p *Partition) unanswered() int {
	if !p.served() {
		return p.queue.Len()
	}
	return p.queue.Len() + p.commit.InFlight()
}

// isOwned reports whether the takeover is done and the ownership not over.
func (p *Partition) isOwned() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.state == owned || p.mu.state == revoking && p.mu.looping
}

func (p *Partition) markNothingPending() { p.nothingPendingOnce.Do(func() { close(p.nothingPending) }) }
