package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// fencedOwner is a member that keeps the balance with the library.
type fencedOwner struct {
	scene   *scene
	process *pausable
	module  *persistence.Module
	ended   chan error // receives the result of Run

	recovered chan held // receives the state after each takeover
	saved     chan held // receives the state after each committed write
	refused   chan error

	// pauseAtBalance is the balance at which the handler pauses between fold and write, or -1 for never.
	pauseWith int
	asleep    chan struct{}
	awake     chan struct{}
	wake      func() // closes unpaused; heartbeats stay blocked
}

// checkpoint is a balance and the next input offset to read.
type held struct {
	balance int
	next    int64
}

// startFencedOwner starts a member that pauses when its balance reaches pauseAtBalance.
func (s *scene) join(ctx context.Context, pauseWith int) (o *fencedOwner, err error) {
	o = &fencedOwner{scene: s, process: newPausable(), ended: make(chan error, 1), pauseWith: pauseWith,
		recovered: make(chan held, 100), saved: make(chan held, 100), refused: make(chan error, 100),
		asleep: make(chan struct{}), awake: make(chan struct{})}
	o.wake = sync.OnceFunc(func() { close(o.awake) })
	o.module, err = persistence.New(
		persistence.Kafka(s.member()...),
		persistence.Kafka(kgo.Dialer(o.process.dial)),
		persistence.SnapshotTopic(s.snapshots),
		persistence.TransactionalIDPrefix(s.group),
		persistence.Logger(s.on.Log),
	)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, o.resume) // cancellation also ends the pause
	go func() { o.ended <- o.module.Run(ctx, o.own) }()
	return o, nil
}

// handlePartition recovers the balance, then folds and persists deposits until the ownership ends.
func (o *fencedOwner) own(ctx context.Context, p *persistence.Partition) error {
	balance, through := 0, int64(-1) // sourceOffset is that of the last deposit folded
	_, err := p.Recover(ctx, func(s persistence.Snapshot) (err error) {
		through = s.SourceOffset
		balance, err = amount(s.Value)
		return err
	}, func() { balance, through = 0, -1 })
	if err != nil {
		return err
	}
	o.recovered <- held{balance, p.Resume()}

	for {
		deposits, err := p.Poll(ctx)
		if err != nil {
			return err
		}
		for _, r := range deposits {
			if r.Offset <= through {
				continue // replayed deposit
			}
			n, err := amount(r.Value)
			if err != nil {
				return err
			}
			balance, through = balance+n, r.Offset
		}

		o.perhapsPause(ctx, balance)

		// The snapshot and the offset commit in one fenced transaction, so a stale owner can change neither.
		err = p.Apply(ctx, persistence.Batch{
			Snapshots: []persistence.Snapshot{{Key: []byte(account), Value: []byte(strconv.Itoa(balance)), SourceOffset: through}},
			Through:   deposits[len(deposits)-1],
		})
		if err != nil {
			o.refused <- err
			return err // discards the in-memory balance
		}
		o.saved <- held{balance, through + 1}
	}
}

// maybePause blocks the handler and the heartbeats if balance equals pauseAtBalance.
func (o *fencedOwner) perhapsPause(ctx context.Context, balance int) {
	if balance != o.pauseWith {
		return
	}
	o.process.pause()
	close(o.asleep)
	select {
	case <-o.awake:
	case <-ctx.Done():
	}
}

// await receives from ch. It fails if the member exits or ctx is canceled first.
func await[T any](ctx context.Context, o *fencedOwner, what string, from <-chan T) (v T, err error) {
	select {
	case v = <-from:
		return v, nil
	case err := <-o.ended:
		o.ended <- err
		return v, fmt.Errorf("waiting for %s: the member exited: %w", what, err)
	case <-ctx.Done():
		return v, fmt.Errorf("waiting for %s: %w", what, context.Cause(ctx))
	}
}

// foldUntil produces deposits up to offset and waits until they are persisted.
func (o *fencedOwner) foldUntil(ctx context.Context, offset int) (h held, err error) {
	if err := o.scene.depositUntil(ctx, offset); err != nil {
		return h, err
	}
	for h.next < int64(offset) && err == nil {
		h, err = await(ctx, o, fmt.Sprintf("offset %d to be persisted", offset), o.saved)
	}
	return h, err
}

// resume unblocks both the heartbeats and the handler.
func (o *fencedOwner) resume() {
	o.process.resume()
	o.wake()
}

func (o *fencedOwner) stop() {
	o.resume()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	if err := o.module.Close(ctx); err != nil {
		o.scene.say("closing: %v", err)
	}
}

// runFenced runs the scenario with the library.
func tellFenced(ctx context.Context, s *scene) (out outcome, err error) {
	one, err := s.join(ctx, stale*deposit)
	if err != nil {
		return out, err
	}
	defer one.stop()
	h, err := one.foldUntil(ctx, first)
	if err != nil {
		return out, err
	}
	s.say("owner 1: wrote balance %d, committed offset %d", h.balance, h.next)
	if err := s.depositUntil(ctx, stale); err != nil {
		return out, err
	}
	if _, err := await(ctx, one, "owner 1 to be paused", one.asleep); err != nil {
		return out, err
	}
	out.stale = one.pauseWith
	s.say("owner 1: paused before writing balance %d", out.stale)

	two, err := s.join(ctx, -1)
	if err != nil {
		return out, err
	}
	defer two.stop()
	if h, err = await(ctx, two, "owner 2 to take over", two.recovered); err != nil {
		return out, err
	}
	s.say("owner 2: took over, recovered %d at offset %d", h.balance, h.next)
	if h, err = two.foldUntil(ctx, newer); err != nil {
		return out, err
	}
	out.newer = h.balance
	s.say("owner 2: wrote balance %d, committed offset %d", h.balance, h.next)

	one.wake()
	if out.write, err = wokenWrite(ctx, one); err != nil {
		return out, err
	}
	out.refused, out.byBroker = out.write != nil, refusedByBroker(out.write)
	if out.refused {
		s.say("owner 1: woke up, its snapshot of %d was rejected", out.stale)
	} else {
		s.say("owner 1: woke up, its snapshot of %d was accepted", out.stale)
	}
	if out.committed, err = s.on.Committed(ctx, s.group, s.input, 0); err != nil {
		return out, err
	}
	one.stop()
	two.stop()

	three, err := s.join(ctx, -1)
	if err != nil {
		return out, err
	}
	defer three.stop()
	if h, err = await(ctx, three, "owner 3 to take over", three.recovered); err != nil {
		return out, err
	}
	out.recovered, out.resumed = h.balance, h.next
	s.say("owner 3: recovered %d at offset %d", h.balance, h.next)
	if h, err = three.foldUntil(ctx, ending); err != nil {
		return out, err
	}
	out.final = h.balance
	s.say("owner 3: final balance %d", h.balance)
	return out, nil
}

// awaitStaleWrite waits for the stale owner's write. writeErr is nil if that write committed.
func wokenWrite(ctx context.Context, one *fencedOwner) (answer, err error) {
	select {
	case answer = <-one.refused:
		return answer, nil
	case <-one.saved:
		return nil, nil
	case <-ctx.Done():
		return nil, fmt.Errorf("waiting for the stale write: %w", context.Cause(ctx))
	}
}

// rejectedByBroker reports whether a broker rejected the write for a stale producer epoch, member ID
// or generation. A member that already knows it lost the partition sends nothing and returns ErrLost
// or ErrRevoked instead.
func refusedByBroker(err error) bool {
	var broker *kerr.Error
	return errors.Is(err, persistence.ErrFenced) && errors.As(err, &broker)
}
