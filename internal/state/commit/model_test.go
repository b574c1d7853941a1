package commit

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// chaos injects random faults.
type chaos struct {
	rng     *rand.Rand
	mu      sync.Mutex
	rate    float64
	stolen  bool   // another member owns the partition, though the handle may be open
	onSteal func() // called when the new owner takes over; may be nil
}

func (c *chaos) happens(share float64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.rng.Float64() < c.rate*share
}

func (c *chaos) pick(n int) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.rng.IntN(n)
}

func (c *chaos) steal() {
	c.mu.Lock()
	c.stolen = true
	c.mu.Unlock()
	if c.onSteal != nil {
		c.onSteal()
	}
}

func (c *chaos) isStolen() bool { c.mu.Lock(); defer c.mu.Unlock(); return c.stolen }

// delay sleeps for a random time, or until ctx ends.
func (c *chaos) delay(ctx context.Context) error {
	if !wait.Sleep(ctx, time.Duration(c.pick(3000))*time.Microsecond) {
		return context.Cause(ctx)
	}
	return nil
}

var transientErrors = []error{kerr.CoordinatorLoadInProgress, kerr.NotCoordinator, kerr.InvalidProducerEpoch, kerr.TransactionAbortable,
	kerr.RequestTimedOut, kerr.UnknownServerError, errors.New("connection reset"), context.DeadlineExceeded}

// isInvalid reports whether the broker always rejects a record.
func isInvalid(r *kgo.Record) bool { return strings.Contains(string(r.Key), "invalid") }

func (c *chaos) injectFaults(r *fixture) {
	r.onMember = func(int) {
		if c.happens(0.02) {
			r.setMember("", -1)
			time.AfterFunc(time.Millisecond, func() { r.setMember("member", int32(c.pick(1000)+1)) })
		}
	}
	r.onOffset = func(ctx context.Context, _ int, m wire.Member) error {
		if c.happens(1) {
			r.leaveGap()
		}
		if err := c.delay(ctx); err != nil {
			return err
		}
		switch {
		case c.isStolen():
			return membershipErrors[c.pick(len(membershipErrors))]
		case c.happens(1):
			// A rebalance, immediate or delayed, that does not move the partition.
			time.AfterFunc(time.Duration(c.pick(50))*time.Millisecond, func() { r.setMember("member", m.Generation+1) })
			return membershipErrors[c.pick(len(membershipErrors))]
		case c.happens(1):
			return transientErrors[c.pick(len(transientErrors))]
		case c.happens(0.1):
			<-ctx.Done()
			return ctx.Err()
		}
		return nil
	}
	r.onAmend = r.onOffset
	r.onProduce = func(ctx context.Context, _ int, rs []*kgo.Record) []error {
		if err := c.delay(ctx); err != nil {
			return []error{err}
		}
		var errs []error
		for _, rec := range rs {
			if isInvalid(rec) {
				if r.singly.Load() || c.pick(2) == 0 {
					errs = append(errs, &producer.RecordError{Record: rec, Err: kerr.InvalidRecord})
				} else {
					errs = append(errs, producer.ErrBatchRejected)
				}
			} else if c.happens(0.3) {
				errs = append(errs, transientErrors[c.pick(len(transientErrors))])
			}
		}
		if c.isStolen() && c.happens(5) {
			errs = append(errs, kerr.ProducerFenced)
		}
		return errs
	}
	r.onEnd = func(ctx context.Context, _ int) (bool, error) {
		if err := c.delay(ctx); err != nil {
			return c.pick(2) == 0, err
		}
		if c.isStolen() {
			return false, kerr.ProducerFenced
		}
		if c.happens(0.5) {
			r.setUnanswered()
		}
		if c.happens(1) {
			didCommit := c.pick(2) == 0
			if !didCommit && c.happens(1) {
				r.abort()
			} else if c.happens(0.3) { // paused until the next owner has taken over
				c.steal()
			}
			if c.happens(0.5) { // the handle closes before or just after the outcome is resolved
				time.AfterFunc(time.Duration(c.pick(6000))*time.Microsecond, func() { r.kill(errdefs.ErrLost) })
			}
			return didCommit, transientErrors[c.pick(len(transientErrors))]
		}
		return true, nil
	}
	r.onRenew = func(ctx context.Context, _ int) error {
		if err := c.delay(ctx); err != nil {
			return err
		}
		if c.happens(1) {
			return transientErrors[c.pick(len(transientErrors))]
		}
		return nil
	}
	r.onLast = func(ctx context.Context, _ int) error {
		if err := c.delay(ctx); err != nil {
			return err
		}
		if c.isStolen() {
			r.abort()
			if c.pick(2) == 0 {
				r.foreignCommit()
			}
		}
		if c.happens(1) {
			return transientErrors[c.pick(len(transientErrors))]
		}
		return nil
	}
}

// callers write to a partition concurrently, and record the results.
type callers struct {
	r        *fixture
	c        *chaos
	results  [10][]writeResult
	advanced sync.Map // offset+1 of each advance
}

// writeResult is one write and the error that it returned.
type writeResult struct {
	keys    []string
	through int64
	err     error
}

const writesEach = 12

// write runs all callers, and returns when their writes have returned.
func (cs *callers) write() {
	r, c := cs.r, cs.c
	var all sync.WaitGroup
	for w := range cs.results {
		all.Go(func() {
			for i := range writesEach {
				time.Sleep(time.Duration(c.pick(4000)) * time.Microsecond)
				var keys []string
				for j := range 1 + c.pick(3) {
					k := fmt.Sprintf("%d/%d/%d", w, i, j)
					if c.happens(0.2) {
						k += "/invalid"
					}
					keys = append(keys, k)
				}
				// A number that only this write can have committed.
				through := int64(-1)
				if c.pick(3) == 0 {
					through = int64(1000 + i*1000 + w)
				}
				ctx, cancel := context.Background(), context.CancelFunc(func() {})
				if c.happens(2) {
					ctx, cancel = context.WithTimeout(ctx, time.Duration(c.pick(10_000))*time.Microsecond)
				}
				err := r.put(ctx, through, keys...)
				cancel()
				cs.results[w] = append(cs.results[w], writeResult{keys, through, err})
				if c.pick(4) == 0 {
					at := int64(500 + i*1000 + w)
					cs.advanced.Store(at+1, true)
					_ = r.Advance(input(at))
				}
			}
		})
	}
	all.Wait()
}

// end revokes the partition, loses it, or lets another member take it over.
func (cs *callers) end() {
	r, c := cs.r, cs.c
	time.Sleep(time.Duration(c.pick(200)) * time.Millisecond)
	switch c.pick(3) {
	case 0:
		r.queue.Drain(errdefs.ErrRevoked)
	case 1:
		r.kill(errdefs.ErrLost)
	case 2:
		c.steal() // detected by a rejected commit, or later by the group consumer
		time.AfterFunc(time.Duration(c.pick(4000))*time.Millisecond, func() { r.kill(errdefs.ErrLost) })
	}
}

// resultCounts counts the results of writes by kind.
type resultCounts struct{ nils, refusals, named, unknowns atomic.Int64 }

func (a *resultCounts) require(t *testing.T) {
	t.Logf("%d acknowledged, %d refused, %d unknown", a.nils.Load(), a.refusals.Load(), a.unknowns.Load())
	require.NotZero(t, a.nils.Load())
	require.NotZero(t, a.refusals.Load())
	require.NotZero(t, a.named.Load())
	require.NotZero(t, a.unknowns.Load())
}

// check compares the results of the writes with the log.
func (cs *callers) check(t *testing.T, counts *resultCounts) {
	r := cs.r
	times := make(map[string]int)
	for _, k := range r.committed() {
		times[k]++
		require.Equal(t, 1, times[k], "%s is in the log twice", k)
	}
	byInput := map[int64]bool{0: true}
	place, transaction := make(map[string]int), make(map[string]int)
	for i, k := range r.committed() {
		place[k] = i
	}
	for i, b := range r.batches() {
		for _, k := range b {
			transaction[k] = i
		}
	}
	for _, results := range cs.results {
		require.Len(t, results, writesEach)
		last := -1
		for _, res := range results {
			in := 0
			for _, k := range res.keys {
				in += times[k]
			}
			require.Contains(t, []int{0, len(res.keys)}, in, "%v is only partly in the log", res.keys)
			switch {
			case res.err == nil:
				counts.nils.Add(1)
				require.NotZero(t, in, "%v was acknowledged and is not in the log", res.keys)
			case errors.Is(res.err, errdefs.ErrUnknownOutcome):
				counts.unknowns.Add(1)
			default:
				counts.refusals.Add(1)
				if listed, ok := errors.AsType[*refusedError](res.err); ok {
					counts.named.Add(1)
					for _, rec := range listed.Records {
						require.Equal(t, res.keys[rec.Snapshot], string(rec.Key))
						require.Contains(t, string(rec.Key), "invalid", "nothing else is refused")
					}
				}
				require.Zero(t, in, "%v was refused and is in the log: %v", res.keys, res.err)
			}
			if in > 0 {
				byInput[res.through+1] = true
				for _, k := range res.keys {
					require.Greater(t, place[k], last, "a caller's writes are out of order")
					last = place[k]
					require.Equal(t, transaction[res.keys[0]], transaction[k], "%v is in two transactions", res.keys)
				}
			}
		}
	}
	before := int64(0)
	for _, tx := range r.commits() {
		at := tx.pos.Offset
		_, ok := cs.advanced.Load(at)
		require.True(t, ok || byInput[at], "offset %d was committed, but no committed write or Advance had that offset", at)
		require.GreaterOrEqual(t, at, before, "the committed offset went back")
		before = at
	}
}

var rates = []float64{0, 0.02, 0.1, 0.3}

// withChaos gives a group commit random size limits and a short timeout.
func withChaos(c *chaos) func(*GroupCommit) {
	return func(g *GroupCommit) {
		g.MaxRecords = 1 + c.pick(30)
		g.MaxBytes = 200 + c.pick(3000)
		g.Timeout = time.Second
	}
}

// The result of every write must agree with the log. Each seed is one ownership with random limits, a random
// fault rate and a random end.
func TestWriteResultsAgreeWithTheLogUnderRandomFaults(t *testing.T) {
	var counts resultCounts
	for seed := range faketest.Seeds(100) {
		t.Run(fmt.Sprintf("seed %d", seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := &chaos{rng: rand.New(rand.NewPCG(seed, 7))}
				c.rate = rates[c.pick(len(rates))]
				cs := &callers{r: newFixture(t, withChaos(c)), c: c}
				c.injectFaults(cs.r)
				var all sync.WaitGroup
				if c.pick(2) == 0 { // the ownership ends during the writes, or after them
					all.Go(cs.end)
				}
				all.Go(cs.write)
				all.Wait()
				cs.r.kill(errdefs.ErrClosed)
				<-cs.r.over
				cs.check(t, &counts)
			})
		})
	}
	counts.require(t)
}
