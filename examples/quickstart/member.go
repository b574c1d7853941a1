package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/examples/internal/demo"
)

// service holds the settings for running a member.
type service struct {
	env           *demo.Env
	snapshotTopic string
	fold          func(*account, *kgo.Record) (bool, error)
	onWrite       func() // called after each write; may be nil

	*counters
}

// counters are shared by all members.
type counters struct {
	takeovers atomic.Int64 // number of takeovers
	replays   atomic.Int64 // number of replayed events that were skipped
}

// run runs one member of the service until ctx is canceled.
func (s *service) run(ctx context.Context, opts ...persistence.Option) error {
	module, err := persistence.New(append(opts,
		persistence.SnapshotTopic(s.snapshotTopic),
		persistence.CreateSnapshotTopic(-1, nil), // or create it yourself: compacted, with as many partitions as the input
		persistence.CommitInterval(time.Second),
	)...)
	if err != nil {
		return err
	}
	return errors.Join(module.Run(ctx, s.handlePartition), module.Close(context.Background()))
}

// handlePartition is called after each takeover and returns when the partition is revoked or lost.
// The state is local to this call: the next ownership recovers it again, even on the same member.
func (s *service) handlePartition(ctx context.Context, p *persistence.Partition) error {
	s.takeovers.Add(1)
	accounts, err := recoverAll(ctx, p)
	if err != nil {
		return err
	}
	s.env.Logf("partition %d: recovered %d accounts", p.ID(), len(accounts))
	for {
		events, err := p.Poll(ctx)
		if err != nil {
			// The ownership is ending. All polled events are written, so there is nothing to flush.
			return err
		}
		changed := make(map[string]*account)
		for _, r := range events {
			key := string(r.Key)
			if accounts[key] == nil {
				accounts[key] = newAccount()
			}
			switch ok, err := s.fold(accounts[key], r); {
			case err != nil:
				return err
			case ok:
				changed[key] = accounts[key]
			default:
				s.replays.Add(1)
			}
		}
		if err := write(ctx, p, changed); err != nil {
			// The write failed or its outcome is unknown. Returning discards the in-memory state, which may be
			// ahead of the snapshots.
			return err
		}
		// Mark the events as processed only after their snapshots have committed. The next transaction
		// commits the offset. Apply with Batch.Through would commit both together.
		if err := p.Advance(events[len(events)-1]); err != nil {
			return err
		}
		if s.onWrite != nil {
			s.onWrite()
		}
	}
}

func recoverAll(ctx context.Context, p *persistence.Partition) (map[string]*account, error) {
	accounts := make(map[string]*account)
	_, err := p.Recover(ctx,
		func(s persistence.Snapshot) error { return load(accounts, s) },
		func() { clear(accounts) })
	return accounts, err
}

// write snapshots the accounts that changed, in one transaction.
func write(ctx context.Context, p *persistence.Partition, changed map[string]*account) error {
	snapshots := make([]persistence.Snapshot, 0, len(changed))
	for key, a := range changed {
		s, err := a.snapshot(key)
		if err != nil {
			return err
		}
		snapshots = append(snapshots, s)
	}
	return p.Write(ctx, snapshots...)
}

// readBack starts a new member that recovers all partitions, and returns the accounts that it finds.
// All other members must have stopped.
func (s *service) readBack(ctx context.Context, group, input string) (map[string]*account, error) {
	type recovered struct {
		resume   int64
		id       int32
		accounts map[string]*account
	}
	results := make(chan recovered, s.env.Partitions)
	reader := s.env.Start(ctx, "D", group, input, func(ctx context.Context, opts ...persistence.Option) error {
		module, err := persistence.New(append(opts, persistence.SnapshotTopic(s.snapshotTopic))...)
		if err != nil {
			return err
		}
		return errors.Join(module.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
			accounts, err := recoverAll(ctx, p)
			if err != nil {
				return err
			}
			results <- recovered{p.Resume(), p.ID(), accounts}
			_, err = p.Poll(ctx) // no events remain, so this blocks until shutdown
			return err
		}), module.Close(context.Background()))
	})
	all := make(map[string]*account)
	for range s.env.Partitions {
		select {
		case p := <-results:
			if end, err := s.env.EndOffset(ctx, input, p.id); err != nil || p.resume != end {
				return nil, fmt.Errorf("partition %d resumes at %d, but its input ends at %d and all of it was persisted (%v)", p.id, p.resume, end, err)
			}
			for key, a := range p.accounts {
				if all[key] != nil {
					return nil, fmt.Errorf("%s has snapshots in two partitions", key)
				}
				all[key] = a
			}
		case <-ctx.Done():
			return nil, fmt.Errorf("recovering the final state: %w", context.Cause(ctx))
		}
	}
	s.env.Logf("read back %d accounts in a fresh recovery", len(all))
	return all, reader.Stop()
}
