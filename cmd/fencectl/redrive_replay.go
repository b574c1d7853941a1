package main

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

const (
	// Static membership lets a new run take over from a killed one without waiting for the session
	// timeout, and fences a run that is still alive.
	redriveMember  = "fencectl-redrive" // group.instance.id
	redriveSession = 10 * time.Second
	// RecordsPerTransaction and bytesPerTransaction limit a transaction, trading throughput against
	// memory.
	lettersPerTransaction = 100
	bytesPerTransaction   = 1 << 20
	// maxBatchBytes is high, so that the topic's max.message.bytes is the effective limit.
	redriveMaxBytes = 64 << 20
)

// replayer is the handler of a stateless persistence.Module that executes a Plan. It is not a
// flow.Transform because it must stop at the last planned offset.
type replaying struct {
	*session
	plan redrivePlan
	stop context.CancelFunc // cancels Module.Run

	mu    sync.Mutex
	todo  map[int32]bool // partitions that have not reached their last planned offset
	tally tally          // outcomes of committed transactions
}

// Replay executes the plan, which must have no Problems, and blocks until it finishes or ctx is
// done. opts are the connection options, and warnings are logged to logOutput. The Tally counts what
// was committed, even if there is an error.
func (s *session) replay(ctx context.Context, p redrivePlan) (tally, error) {
	opts, err := s.clientOptions()
	if err != nil {
		return newTally(), err
	}
	m, err := persistence.New(
		persistence.Kafka(opts...),
		persistence.Kafka(kgo.ConsumerGroup(s.group), kgo.ConsumeTopics(s.redrive.topic), kgo.RecordPartitioner(kgo.ManualPartitioner()),
			kgo.ProducerBatchMaxBytes(redriveMaxBytes), kgo.InstanceID(redriveMember), kgo.Balancers(kgo.RangeBalancer()), kgo.SessionTimeout(redriveSession)),
		persistence.Stateless(),
		persistence.TransactionalIDPrefix(s.prefix),
		persistence.OnMismatch(persistence.OffsetBelowInput, persistence.Accept), // retention may have deleted dead letters
		persistence.Logger(slog.New(slog.NewTextHandler(s.err, &slog.HandlerOptions{Level: slog.LevelWarn}))),
	)
	if err != nil {
		return newTally(), &usageError{err}
	}
	run, stop := context.WithCancel(ctx)
	defer stop()
	r := &replaying{session: s, plan: p, stop: stop, todo: make(map[int32]bool), tally: newTally()}
	for id := range p.last {
		r.todo[id] = true
	}
	err = m.Run(run, r.own)
	if closed := m.Close(context.WithoutCancel(ctx)); err == nil {
		err = closed
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if err == nil && len(r.todo) > 0 {
		err = context.Cause(ctx)
	}
	return r.tally, err
}

// handlePartition replays a partition up to its last planned offset, and then keeps the ownership
// until the partition is revoked.
func (r *replaying) own(ctx context.Context, p *persistence.Partition) error {
	last, planned := r.plan.last[p.ID()]
	originals := r.originals()
	for done := !planned || p.Resume() > last; !done; {
		letters, err := p.Poll(ctx)
		if err != nil {
			return err
		}
		for len(letters) > 0 && !done && !isClosed(p.Revoked()) {
			n, err := r.apply(ctx, p, letters, last, originals)
			if err != nil {
				return err
			}
			done = n == 0 || letters[n-1].Offset == last
			letters = letters[n:]
		}
	}
	r.finish(p.ID())
	<-p.Revoked()
	_, err := p.Poll(ctx) // returns immediately, with the reason that the ownership ended
	return err
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// replayBatch replays a prefix of records, up to offset last, in one transaction. It returns the
// length of that prefix.
func (r *replaying) apply(ctx context.Context, p *persistence.Partition, letters []*kgo.Record, last int64, originals *originals) (n int, err error) {
	var batch persistence.Batch
	var sent []letter // sent[i] is the source of batch.Outputs[i]
	became := newTally()
	for bytes := 0; n < min(len(letters), lettersPerTransaction) && bytes < bytesPerTransaction && letters[n].Offset <= last; n++ {
		batch.Through = letters[n]
		l, err := parseLetter(letters[n])
		switch {
		case err != nil: // only with SkipMalformed; otherwise the plan has a problem
			became.malformed++
			continue
		case !r.redrive.wants(l):
			became.passed++
			continue
		}
		switch l, err = originals.complete(ctx, l); {
		case errors.Is(err, errGone):
			became.fail(l, err)
		case err != nil:
			return 0, err
		default:
			event := l.event(r.place(l))
			if r.redrive.now {
				event.Timestamp = time.Time{}
			}
			sent = append(sent, l)
			batch.Outputs = append(batch.Outputs, event)
			bytes += len(l.Key) + len(l.Value)
		}
	}
	for err = p.Apply(ctx, batch); err != nil; err = p.Apply(ctx, batch) {
		refused, ok := errors.AsType[*persistence.RefusedError](err)
		if !ok {
			return 0, err
		}
		for _, event := range slices.Backward(refused.Records) { // retry without the rejected records
			i := event.Output
			became.fail(sent[i], event.Err)
			sent, batch.Outputs = slices.Delete(sent, i, i+1), slices.Delete(batch.Outputs, i, i+1)
		}
	}
	for _, l := range sent {
		became.replayed[r.place(l)]++
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.tally.add(became)
	return n, nil
}

// destination returns the partition for l, using the partition counts seen by the plan.
func (r *replaying) place(l letter) place {
	return r.redrive.place(l, r.plan.targets[cmp.Or(r.redrive.to, l.from.topic)], r.repartition.partitioner)
}

// finish marks a partition as done, and stops the run after the last one.
func (r *replaying) finish(partition int32) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if delete(r.todo, partition); len(r.todo) == 0 {
		r.stop()
	}
}
