package barrier

import (
	"context"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file sends the requests of a round.

// follower follows the rows through the earlier steps. Its methods fail only when their context ends.
type follower struct {
	plan      Plan
	cluster   Cluster
	topics    []string
	positions []position // for each of Plan.Upstream; they last from round to round
	progress  progress
	publish   func(progress)
}

func newFollower(plan Plan, cluster Cluster, publish func(progress)) *follower {
	f := &follower{plan: plan, cluster: cluster, topics: slices.Clone(plan.Rows), publish: publish}
	for _, s := range plan.Upstream {
		f.topics = append(f.topics, s.Inputs...)
		f.positions = append(f.positions, newPosition(s))
	}

	slices.Sort(f.topics)
	f.topics = slices.Compact(f.topics)
	return f
}

// Await runs one round without a gate. It blocks until the steps have written the outputs of all records that their sources had at
// the call, and fails only when ctx ends.
func Await(ctx context.Context, steps []Step, cluster Cluster) error {
	if len(steps) == 0 {
		return nil
	}
	_, err := newFollower(Plan{Upstream: steps}, cluster, func(progress) {}).follow(ctx)
	return err
}

// catchUp is follow, repeated after a long pass. A row that was replaced during that pass may have been compacted away before it was
// read, and its replacement is beyond the awaited end.
func (f *follower) catchUp(ctx context.Context) (Offsets, error) {
	previous := time.Duration(math.MaxInt64)
	for {
		began := time.Now()
		ends, err := f.follow(ctx)
		took := time.Since(began)
		if err != nil || !needsAnotherPass(took, previous) {
			return ends, err
		}
		previous = took
	}
}

// follow returns end offsets of the topics in Plan.Rows that cover all table rows committed before the call. It
// visits the upstream steps in order: it waits until a step has processed its inputs, and then lists the ends
// of the step's output topics (its links) again, because the step may have added to them.
func (f *follower) follow(ctx context.Context) (Offsets, error) {
	f.report(progress{movedAt: time.Now()})
	ends := make(Offsets)
	if err := f.list(ctx, f.topics, ends); err != nil {
		return nil, err
	}

	for i := range f.positions {
		p := &f.positions[i]
		p.beginRound()
		if len(p.behind(ends)) == 0 {
			continue // an earlier round has seen these commits, so the first listing covers their outputs
		}

		if err := f.await(ctx, p, ends); err != nil {
			return nil, err
		}
		if err := f.list(ctx, p.Links, ends); err != nil {
			return nil, err
		}
	}
	return ends, nil
}

// list stores the present ends of topics in ends.
func (f *follower) list(ctx context.Context, topics []string, ends Offsets) error {
	if len(topics) == 0 { // the last step of an Await may have no links
		return nil
	}

	return f.retry(ctx, func(ctx context.Context) error {
		listed, err := f.cluster.Ends(ctx, topics)
		if err == nil {
			maps.Copy(ends, listed)
		}
		return err
	})
}

// await polls the committed offsets of an upstream step until the step has processed its inputs up to ends. It
// publishes the progress for Gate.Wait, and fails only if ctx ends.
func (f *follower) await(ctx context.Context, p *position, ends Offsets) error {
	began := time.Now()
	movedAt, scannedAt := began, began
	for {
		isTakingOver := p.IsTakingOver != nil && p.IsTakingOver()
		var commits map[Partition]Commit
		err := f.retry(ctx, func(ctx context.Context) (err error) {
			commits, err = f.cluster.Commits(ctx, p.Group)
			return err
		})
		if err != nil {
			return err
		}

		if !isTakingOver && p.hasUnconfirmedOwner(commits) {
			if err := f.confirmOwners(ctx, p); err != nil {
				return err
			}
		}

		moved := p.observe(commits, ends, isTakingOver)
		if moved {
			movedAt = time.Now()
		}

		// A step that seems stalled may have only compacted offsets left, which it will never commit.
		var scanErr error
		if isScanDue(movedAt, scannedAt, time.Now()) {
			scanErr = f.skipEmpty(ctx, p, ends)
			scannedAt = time.Now()
		}

		topic, remaining := p.remaining(ends)
		if remaining == 0 {
			f.report(progress{movedAt: time.Now()})
			return nil
		}
		f.report(progress{step: p.Name, topic: topic, remaining: remaining, movedAt: movedAt, err: scanErr})
		if !wait.Sleep(ctx, pollPause(time.Since(began))) {
			return ctx.Err()
		}
	}
}

// confirmOwners looks up which members of a step's group are running. This member must have joined that group.
func (f *follower) confirmOwners(ctx context.Context, p *position) error {
	return f.retry(ctx, func(ctx context.Context) error {
		memberIDs, err := f.cluster.ActiveMembers(ctx, p.Group)
		p.observeMembers(memberIDs)
		return err
	})
}

// skipEmpty passes the ends of logs that compaction has emptied, which no consumer commits. It stops at the first partition
// that has more to process.
func (f *follower) skipEmpty(ctx context.Context, p *position, ends Offsets) error {
	ctx, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
	defer cancel()

	for _, at := range p.behind(ends) {
		if p.processed[at] >= ends[at] { // only missing rows or a backfill are awaited
			continue
		}

		next, err := f.cluster.SkipEmpty(ctx, at, p.processed[at], ends[at])
		p.processed[at] = max(p.processed[at], next)
		if next < ends[at] {
			return err
		}
	}
	return nil
}

// retry repeats a request until it succeeds.
func (f *follower) retry(ctx context.Context, request func(context.Context) error) error {
	began := time.Now()
	for {
		// The limit grows, so that neither a silent broker nor a slow network stops the round.
		attempt, cancel := context.WithTimeout(ctx, min(wire.LookupTimeout+time.Since(began), Patience))
		err := request(attempt)
		cancel()
		if err == nil {
			return nil
		}

		failed := f.progress
		failed.err = err
		f.report(failed)
		if !wait.Sleep(ctx, 4*pollPause(time.Since(began))) {
			return ctx.Err()
		}
	}
}

func (f *follower) report(p progress) {
	f.progress = p
	f.publish(p)
}
