package redrive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/kafka/newtopic"
	"github.com/kafkafence/persistence/internal/state/extension"
)

const (
	// Static membership lets a new run take over from a killed one without waiting for the session
	// timeout, and fences a run that is still alive.
	instanceID     = "fencectl-redrive" // group.instance.id
	sessionTimeout = 10 * time.Second
	// RecordsPerTransaction and bytesPerTransaction limit a transaction, trading throughput against
	// memory.
	RecordsPerTransaction = 100
	bytesPerTransaction   = 1 << 20
	// maxBatchBytes is high, so that the topic's max.message.bytes is the effective limit.
	maxBatchBytes = 64 << 20
)

// replayer is the handler of a stateless persistence.Module that executes a Plan. It is not a
// flow.Transform because it must stop at the last planned offset.
type replayer struct {
	plan  *Plan
	guard *compactionGuard
	run   context.Context    // the context of Module.Run
	stop  context.CancelFunc // cancels run

	notTakenOver map[int32]bool // guarded by duplicateIndex.mu

	mu      sync.Mutex
	pending map[int32]bool // partitions that have not reached their last planned offset
	tally   Tally          // outcomes of committed transactions
	stopErr error          // the error of a batch that the end of the run has interrupted
}

// Replay executes the plan, which must have no Problems, and blocks until it finishes or ctx is
// done. opts are the connection options, and warnings are logged to logOutput. The Tally counts what
// was committed, even if there is an error.
func (p *Plan) Replay(ctx context.Context, opts []kgo.Opt, logOutput io.Writer) (Tally, error) {
	for name, exists := range p.redriveTopics {
		if !exists {
			if err := p.createRedriveTopic(ctx, name); err != nil {
				return newTally(), err
			}
		}
	}
	for _, w := range p.jobs {
		w.startErr = w.noteEndOffsets(ctx)
	}

	guard := &compactionGuard{targets: p.targets, topics: p.topics}
	m, err := persistence.New(
		persistence.Kafka(opts...),
		persistence.Kafka(kgo.ConsumerGroup(p.cfg.Group), kgo.ConsumeTopics(p.cfg.Topic), kgo.RecordPartitioner(kgo.ManualPartitioner()),
			kgo.ProducerBatchMaxBytes(maxBatchBytes), kgo.InstanceID(instanceID), kgo.Balancers(kgo.RangeBalancer()), kgo.SessionTimeout(sessionTimeout)),
		persistence.Stateless(),
		persistence.SharedTransactions(persistence.ShareNever),
		partitionapi.Option(extension.Settings{CheckProduced: guard.checkProduced}),
		persistence.TransactionalIDPrefix(p.cfg.Prefix),
		persistence.OnMismatch(persistence.OffsetBelowInput, persistence.Accept), // retention may have deleted dead letters
		persistence.Logger(slog.New(slog.NewTextHandler(logOutput, &slog.HandlerOptions{Level: slog.LevelWarn}))),
	)
	if err != nil {
		return newTally(), &cli.UsageError{Err: err}
	}
	runCtx, stop := context.WithCancel(ctx)
	defer stop()
	r := &replayer{plan: p, guard: guard, run: runCtx, stop: stop, notTakenOver: make(map[int32]bool), pending: make(map[int32]bool), tally: newTally()}
	for id := range p.lastOffsets {
		r.pending[id] = true
	}
	for id := range p.topic.Partitions {
		r.notTakenOver[id] = true
	}
	err = m.Run(runCtx, r.handlePartition)
	if closeErr := m.Close(context.WithoutCancel(ctx)); err == nil {
		err = closeErr
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if err == nil && len(r.pending) > 0 {
		err = cmp.Or(r.stopErr, context.Cause(ctx))
	}
	return r.tally, err
}

// createRedriveTopic creates a topic with the limits of the dead-letter topic, and waits until it has a leader. Its records
// do not expire, because the job may be stopped.
func (p *Plan) createRedriveTopic(ctx context.Context, name string) error {
	inherited, err := p.client.OptionalTopicConfig(ctx, p.cfg.Topic)
	if err != nil {
		return err
	}

	jobName, _, _ := strings.Cut(name, ".")
	job, err := p.describeJob(ctx, jobName)
	if err != nil {
		return err
	}

	configs := make(map[string]string)
	for _, planned := range job.Plan().Topics {
		if planned.Name == name {
			configs = planned.Required
		}
	}
	for _, setting := range []string{"max.message.bytes", "min.insync.replicas"} {
		if value, found := inherited[setting]; found {
			configs[setting] = value
		}
	}

	spec := newtopic.Spec{Name: name, Partitions: 1, Replication: int16(p.topic.Partitions.NumReplicas()), Configs: configs}
	if _, err := newtopic.Create(ctx, p.client.Admin, spec); err != nil {
		return fmt.Errorf("creating topic %s with one partition: %w", name, err)
	}

	for {
		t, err := p.client.Topic(kadm.WithAuthorizedOps(ctx), name) // bypasses the cache
		if err == nil && len(t.Partitions) > 0 && t.Partitions[0].Leader >= 0 {
			return nil
		}
		if !wait.Sleep(ctx, 50*time.Millisecond) {
			return fmt.Errorf("waiting for topic %s: %w", name, errors.Join(context.Cause(ctx), err))
		}
	}
}

// handlePartition replays a partition up to its last planned offset, and then keeps the ownership
// until the partition is revoked.
func (r *replayer) handlePartition(ctx context.Context, p *persistence.Partition) error {
	r.noteTakeover(p.ID(), p.Resume())

	last, planned := r.plan.lastOffsets[p.ID()]
	originals := newOriginalReader(r.plan.client)
	for done := !planned || p.Resume() > last; !done; {
		records, err := p.Poll(ctx)
		if err != nil {
			return err
		}
		for len(records) > 0 && !done && !wait.IsClosed(p.Revoked()) {
			n, err := r.replayBatch(ctx, p, records, last, originals)
			if err != nil {
				return r.endAfter(p, err)
			}
			done = n == 0 || records[n-1].Offset == last
			records = records[n:]
		}
	}
	r.finishPartition(p.ID())
	<-p.Revoked()
	_, err := p.Poll(ctx) // returns immediately, with the reason that the ownership ended
	return err
}

// noteTakeover records the progress that a partition has once earlier runs are fenced.
func (r *replayer) noteTakeover(partition int32, progress int64) {
	x := r.plan.duplicates
	x.mu.Lock()
	defer x.mu.Unlock()

	x.setProgressLocked(partition, progress)
	delete(r.notTakenOver, partition)
	if len(r.notTakenOver) == 0 && !wait.IsClosed(x.takenOver) {
		close(x.takenOver)
	}
}

// endAfter returns the handler's result after a batch has failed. Module.Run only logs an error during its shutdown, so endAfter
// keeps that error for Replay.
func (r *replayer) endAfter(p *persistence.Partition, err error) error {
	if r.run.Err() == nil {
		return err
	}
	<-p.Revoked()

	r.mu.Lock()
	defer r.mu.Unlock()
	if r.stopErr == nil || errors.Is(err, cluster.ErrOpenTransaction) { // the other partitions have only waited for this partition
		r.stopErr = err
	}
	return persistence.ErrClosed
}

// replayBatch replays a prefix of records, up to offset last, in one transaction. It returns the
// length of that prefix.
func (r *replayer) replayBatch(handlerCtx context.Context, p *persistence.Partition, records []*kgo.Record, last int64, originals *originalReader) (n int, err error) {
	// The handler's context outlasts the run, so that a commit can finish. Reads must end with the run.
	ctx, cancel := context.WithCancel(r.run)
	defer cancel()
	defer context.AfterFunc(handlerCtx, cancel)()

	var batch persistence.Batch
	var sent []DeadLetter // sent[i] is the source of batch.Outputs[i]
	tally := newTally()
	for bytes := 0; n < min(len(records), RecordsPerTransaction) && bytes < bytesPerTransaction && records[n].Offset <= last; n++ {
		batch.Through = records[n]
		l, err := parseDeadLetter(records[n])
		switch {
		case err != nil: // only with SkipMalformed; otherwise the plan has a problem
			tally.Malformed++
			continue
		case !r.plan.cfg.selects(l):
			tally.Skipped++
			continue
		}
		parts, err := r.plan.lettersToWrite(ctx, l, originals, &tally)
		if err != nil {
			return 0, err
		}
		for _, l := range parts {
			sent = append(sent, l)
			bytes += len(l.Key) + len(l.Value)
		}
	}

	apply := func(letters []DeadLetter) error {
		batch.Outputs = nil
		for _, l := range letters {
			batch.Outputs = append(batch.Outputs, r.plan.cfg.recordFor(l, r.destination(l)))
		}
		return p.Apply(handlerCtx, persistence.Batch{Through: batch.Through, Outputs: withReceipts(batch.Outputs, letters)})
	}
	sent, err = r.commitDistinct(ctx, batch.Through, sent, &tally, func(letters []DeadLetter) ([]DeadLetter, error) {
		return r.commitAccepted(ctx, p.ID(), letters, &tally, apply)
	})
	if err != nil {
		return 0, err
	}

	for _, l := range sent {
		tally.Replayed[r.destination(l)]++
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.tally.add(tally)
	for i, l := range sent {
		if l.isFromJob() {
			r.plan.jobs[l.job].expect(l, batch.Outputs[i])
		}
	}
	return n, nil
}

// commitDistinct passes the letters that repeat no replay to commit, which returns those that it has replayed. The other letters
// are counted in tally. through is the last dead letter of the transaction.
func (r *replayer) commitDistinct(ctx context.Context, through *kgo.Record, letters []DeadLetter, tally *Tally,
	commit func([]DeadLetter) ([]DeadLetter, error)) ([]DeadLetter, error) {
	x := r.plan.duplicates
	if !slices.ContainsFunc(letters, x.isRepeated) {
		return commit(letters)
	}

	// An earlier run can still replay the record from a partition that this run has not taken over.
	select {
	case <-x.takenOver:
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
	x.mu.Lock()
	defer x.mu.Unlock()

	var distinct []DeadLetter
	uncommitted := make(replaySet)
	for _, l := range letters {
		l, reason, err := x.withoutReplayed(ctx, l, uncommitted, r.plan.client.ReadStable)
		switch {
		case err != nil:
			return nil, err
		case reason != nil:
			tally.addLeftOut(l, reason)
		default:
			x.note(l, uncommitted)
			distinct = append(distinct, l)
		}
	}

	sent, err := commit(distinct)
	if err != nil { // the transaction may have committed nevertheless
		x.setProgressLocked(through.Partition, through.Offset+1)
		return nil, err
	}
	for _, l := range sent {
		x.note(l, x.replayed)
	}
	return sent, nil
}

// commitAccepted is like compactionGuard.commitSafe, but the letters that the brokers reject become failures too.
func (r *replayer) commitAccepted(ctx context.Context, partition int32, sent []DeadLetter, tally *Tally, apply func([]DeadLetter) error) (_ []DeadLetter, err error) {
	for {
		sent, err = r.guard.commitSafe(ctx, partition, sent, tally, apply)
		refused, ok := errors.AsType[*persistence.RefusedError](err)
		if !ok {
			return sent, err
		}

		for _, record := range slices.Backward(refused.Records) { // retry without the rejected records
			i := record.Output
			if i >= len(sent) { // a receipt
				return nil, err
			}
			tally.addFailure(sent[i], record.Err)
			sent = slices.Delete(sent, i, i+1)
		}
	}
}

// destination returns the partition for l, using the partition counts seen by the plan.
func (r *replayer) destination(l DeadLetter) TopicPartition {
	return r.plan.cfg.destination(l, r.plan.targets.targetOf(l))
}

func (r *replayer) finishPartition(partition int32) {
	r.mu.Lock()
	defer r.mu.Unlock()

	delete(r.pending, partition)
	if len(r.pending) == 0 {
		r.stop()
	}
}
