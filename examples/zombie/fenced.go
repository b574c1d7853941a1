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
	variant    *variant
	heartbeats *heartbeatGate
	module     *persistence.Module
	runErr     chan error // receives the result of Run

	recovered chan checkpoint // receives the state after each takeover
	saved     chan checkpoint // receives the state after each committed write
	writeErrs chan error

	// pauseAtBalance is the balance at which the handler pauses between fold and write, or -1 for never.
	pauseAtBalance int
	paused         chan struct{}
	unpaused       chan struct{}
	unpauseHandler func() // closes unpaused; heartbeats stay blocked
}

// checkpoint is a balance and the next input offset to read.
type checkpoint struct {
	balance int
	next    int64
}

// startFencedOwner starts a member that pauses when its balance reaches pauseAtBalance.
func (v *variant) startFencedOwner(ctx context.Context, pauseAtBalance int) (o *fencedOwner, err error) {
	o = &fencedOwner{variant: v, heartbeats: newHeartbeatGate(), runErr: make(chan error, 1), pauseAtBalance: pauseAtBalance,
		recovered: make(chan checkpoint, 100), saved: make(chan checkpoint, 100), writeErrs: make(chan error, 100),
		paused: make(chan struct{}), unpaused: make(chan struct{})}
	o.unpauseHandler = sync.OnceFunc(func() { close(o.unpaused) })
	o.module, err = persistence.New(
		persistence.Kafka(v.groupOptions()...),
		persistence.Kafka(kgo.Dialer(o.heartbeats.dial)),
		persistence.SnapshotTopic(v.snapshots),
		persistence.TransactionalIDPrefix(v.group),
		persistence.Logger(v.env.Log),
	)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, o.resume) // cancellation also ends the pause
	go func() { o.runErr <- o.module.Run(ctx, o.handlePartition) }()
	return o, nil
}

// handlePartition recovers the balance, then folds and persists deposits until the ownership ends.
func (o *fencedOwner) handlePartition(ctx context.Context, p *persistence.Partition) error {
	balance, sourceOffset := 0, int64(-1) // sourceOffset is that of the last deposit folded
	_, err := p.Recover(ctx, func(s persistence.Snapshot) (err error) {
		sourceOffset = s.SourceOffset
		balance, err = parseAmount(s.Value)
		return err
	}, func() { balance, sourceOffset = 0, -1 })
	if err != nil {
		return err
	}
	o.recovered <- checkpoint{balance, p.Resume()}

	for {
		deposits, err := p.Poll(ctx)
		if err != nil {
			return err
		}
		for _, r := range deposits {
			if r.Offset <= sourceOffset {
				continue // replayed deposit
			}
			n, err := parseAmount(r.Value)
			if err != nil {
				return err
			}
			balance, sourceOffset = balance+n, r.Offset
		}

		o.maybePause(ctx, balance)

		// The snapshot and the offset commit in one fenced transaction, so a stale owner can change neither.
		err = p.Apply(ctx, persistence.Batch{
			Snapshots: []persistence.Snapshot{{Key: []byte(account), Value: []byte(strconv.Itoa(balance)), SourceOffset: sourceOffset}},
			Through:   deposits[len(deposits)-1],
		})
		if err != nil {
			o.writeErrs <- err
			return err // discards the in-memory balance
		}
		o.saved <- checkpoint{balance, sourceOffset + 1}
	}
}

// maybePause blocks the handler and the heartbeats if balance equals pauseAtBalance.
func (o *fencedOwner) maybePause(ctx context.Context, balance int) {
	if balance != o.pauseAtBalance {
		return
	}
	o.heartbeats.pause()
	close(o.paused)
	select {
	case <-o.unpaused:
	case <-ctx.Done():
	}
}

// await receives from ch. It fails if the member exits or ctx is canceled first.
func await[T any](ctx context.Context, o *fencedOwner, label string, ch <-chan T) (v T, err error) {
	select {
	case v = <-ch:
		return v, nil
	case err := <-o.runErr:
		o.runErr <- err
		return v, fmt.Errorf("waiting for %s: the member exited: %w", label, err)
	case <-ctx.Done():
		return v, fmt.Errorf("waiting for %s: %w", label, context.Cause(ctx))
	}
}

// foldUntil produces deposits up to offset and waits until they are persisted.
func (o *fencedOwner) foldUntil(ctx context.Context, offset int) (state checkpoint, err error) {
	if err := o.variant.depositUntil(ctx, offset); err != nil {
		return state, err
	}
	for state.next < int64(offset) && err == nil {
		state, err = await(ctx, o, fmt.Sprintf("offset %d to be persisted", offset), o.saved)
	}
	return state, err
}

// resume unblocks both the heartbeats and the handler.
func (o *fencedOwner) resume() {
	o.heartbeats.resume()
	o.unpauseHandler()
}

func (o *fencedOwner) stop() {
	o.resume()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	if err := o.module.Close(ctx); err != nil {
		o.variant.logf("closing: %v", err)
	}
}

// runFenced runs the scenario with the library.
func runFenced(ctx context.Context, v *variant) (out outcome, err error) {
	owner1, err := v.startFencedOwner(ctx, staleOffset*deposit)
	if err != nil {
		return out, err
	}
	defer owner1.stop()
	state, err := owner1.foldUntil(ctx, firstOffset)
	if err != nil {
		return out, err
	}
	v.logf("owner 1: wrote balance %d, committed offset %d", state.balance, state.next)
	if err := v.depositUntil(ctx, staleOffset); err != nil {
		return out, err
	}
	if _, err := await(ctx, owner1, "owner 1 to be paused", owner1.paused); err != nil {
		return out, err
	}
	out.stale = owner1.pauseAtBalance
	v.logf("owner 1: paused before writing balance %d", out.stale)

	owner2, err := v.startFencedOwner(ctx, -1)
	if err != nil {
		return out, err
	}
	defer owner2.stop()
	if state, err = await(ctx, owner2, "owner 2 to take over", owner2.recovered); err != nil {
		return out, err
	}
	v.logf("owner 2: took over, recovered %d at offset %d", state.balance, state.next)
	if state, err = owner2.foldUntil(ctx, newerOffset); err != nil {
		return out, err
	}
	out.newer = state.balance
	v.logf("owner 2: wrote balance %d, committed offset %d", state.balance, state.next)

	owner1.unpauseHandler()
	if out.writeErr, err = awaitStaleWrite(ctx, owner1); err != nil {
		return out, err
	}
	out.rejected, out.byBroker = out.writeErr != nil, rejectedByBroker(out.writeErr)
	if out.rejected {
		v.logf("owner 1: woke up, its snapshot of %d was rejected", out.stale)
	} else {
		v.logf("owner 1: woke up, its snapshot of %d was accepted", out.stale)
	}
	if out.committed, err = v.env.CommittedOffset(ctx, v.group, v.input, 0); err != nil {
		return out, err
	}
	owner1.stop()
	owner2.stop()

	owner3, err := v.startFencedOwner(ctx, -1)
	if err != nil {
		return out, err
	}
	defer owner3.stop()
	if state, err = await(ctx, owner3, "owner 3 to take over", owner3.recovered); err != nil {
		return out, err
	}
	out.recovered, out.resumed = state.balance, state.next
	v.logf("owner 3: recovered %d at offset %d", state.balance, state.next)
	if state, err = owner3.foldUntil(ctx, finalOffset); err != nil {
		return out, err
	}
	out.final = state.balance
	v.logf("owner 3: final balance %d", state.balance)
	return out, nil
}

// awaitStaleWrite waits for the stale owner's write. writeErr is nil if that write committed.
func awaitStaleWrite(ctx context.Context, owner *fencedOwner) (writeErr, err error) {
	select {
	case writeErr = <-owner.writeErrs:
		return writeErr, nil
	case <-owner.saved:
		return nil, nil
	case <-ctx.Done():
		return nil, fmt.Errorf("waiting for the stale write: %w", context.Cause(ctx))
	}
}

// rejectedByBroker reports whether a broker rejected the write for a stale producer epoch, member ID
// or generation. A member that already knows it lost the partition sends nothing and returns ErrLost
// or ErrRevoked instead.
func rejectedByBroker(err error) bool {
	var broker *kerr.Error
	return errors.Is(err, persistence.ErrFenced) && errors.As(err, &broker)
}
