package explore

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// addRecoveringMembers gives some members of a core service one of the recoveringModes.
func (h *History) addRecoveringMembers(r *rand.Rand) {
	if h.Service != onCore || r.IntN(2) == 0 {
		return
	}
	h.Outstanding, h.WriteTimeout = faketest.Pick(r, 1, 3, 5000), faketest.Pick(r, time.Millisecond, 50*time.Millisecond, time.Second, time.Hour)

	modes := rand.New(rand.NewPCG(h.Seed, 8)) // a source of its own keeps the other draws of a seed
	for i := range h.Members {
		if i == 0 || r.IntN(3) > 0 {
			h.Members[i] = faketest.Pick(modes, recoveringModes...)
		}
	}
}

// coreLoop is a member of a core service that keeps no state but Module.Recover's.
type coreLoop struct {
	*core
	module   *persistence.Module
	member   *member
	counters sync.Map // the *lazyCounter of each *persistence.Partition
}

// lazyCounter is the counter of an ownership, which its first record recovers.
type lazyCounter struct {
	recovered chan struct{} // closed when counter and err are set
	counter   *counter
	err       error
}

// runLoop runs a member in an atomic loop, or else in one of the recoveringModes.
func (s *core) runLoop(ctx context.Context, m *persistence.Module, l *member) error {
	loop := &coreLoop{core: s, module: m, member: l}
	apply := func(callCtx context.Context, records []*kgo.Record) error {
		for range records {
			if err := s.disturb(ctx, l); err != nil {
				return err
			}
		}
		return loop.count(callCtx, records)
	}

	if l.processing == nil {
		return runDispatchers(ctx, m, l.writeMode, &endedOwnerships{runner: s.runner, member: l}, apply)
	}
	return s.runAtomicLoop(ctx, m, l, func(r *kgo.Record) error { return apply(r.Context, []*kgo.Record{r}) })
}

func (loop *coreLoop) counterOf(ctx context.Context, p *persistence.Partition) (*counter, error) {
	stored, isKnown := loop.counters.LoadOrStore(p, &lazyCounter{recovered: make(chan struct{})})
	lazy := stored.(*lazyCounter)
	if !isKnown {
		lazy.counter, lazy.err = loop.recoverAll(ctx, p)
		close(lazy.recovered)
	}

	<-lazy.recovered
	return lazy.counter, lazy.err
}

func (loop *coreLoop) recoverAll(ctx context.Context, p *persistence.Partition) (*counter, error) {
	g, err := loop.recoverCounter(p, loop.member, func(each func(persistence.Snapshot) error, _ func()) error {
		for key := range loop.Keys {
			snapshot, found, err := loop.module.Recover(ctx, fmt.Append(nil, "k", key))
			if found {
				err = each(snapshot)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	if err == nil {
		g.apply = loop.module.Apply
	}
	return g, err
}

// count counts some records of one key in one write. It starts again at Recover after a blocking or a failed write, because
// Recover must know whether the write has committed.
func (loop *coreLoop) count(ctx context.Context, records []*kgo.Record) error {
	first := records[0]
	g, err := loop.counterOf(ctx, ownershipOf(first))
	if err != nil {
		return err
	}

	asksContains := !g.isAtomic
	for timeout := loop.WriteTimeout; ; timeout = time.Hour {
		snapshot, found, err := loop.module.Recover(ctx, first.Key)
		if _, isWrite := errors.AsType[*persistence.WriteError](err); isWrite && !errors.Is(err, persistence.ErrNotOwned) {
			time.Sleep(100 * time.Millisecond)
			continue
		}
		var c count
		if found {
			c, err = parseCount(snapshot)
		}
		if err != nil {
			return err
		}

		if asksContains {
			records = slices.DeleteFunc(slices.Clone(records), snapshot.Contains)
		}
		if len(records) == 0 {
			return nil
		}
		asksContains = true // a retry must ask in any loop

		g.prepareWrite(c, records, found && records[0].Offset <= c.source)
		writeCtx, cancel := context.WithTimeout(ctx, timeout)
		err = g.write(writeCtx, []string{string(first.Key)}, nil)
		cancel()

		switch {
		case err == nil && g.isAtomic:
			return nil
		case errors.Is(err, persistence.ErrRevoked) && loop.finishesInTime():
			loop.noteRejected(loop.member, first.Partition, err)
			return err
		case errors.Is(err, persistence.ErrNotOwned) || errors.Is(err, persistence.SnapshotsTruncated):
			return err
		case err != nil && timeout != loop.WriteTimeout:
			time.Sleep(100 * time.Millisecond)
		}
	}
}

// prepareWrite makes the next write of the records' key add them to the count c.
func (g *counter) prepareWrite(c count, records []*kgo.Record, isReplay bool) {
	var outputs []int
	for _, r := range records {
		c = count{c.n + 1, r.Offset}
		outputs = append(outputs, c.n)
	}

	key := string(records[0].Key)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.counts[key] = c
	g.dirty[key] = outputs
	g.replays[key] = isReplay
}

// finishesInTime reports whether the member's writes must end within RevokeTimeout. A handler's backlog may outlast that if each
// record needs a transaction, whereas an atomic loop starts no call that late.
func (loop *coreLoop) finishesInTime() bool {
	mode := loop.member.writeMode
	hasFewTransactions := mode == KeyFlows || (mode == Pool && loop.Outstanding < 10)
	return loop.member.processing != nil || hasFewTransactions || loop.Linger < 10*time.Millisecond
}
