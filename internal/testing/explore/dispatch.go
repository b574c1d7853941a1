package explore

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
)

// recoveringModes are the write modes of handlers that read with Module.Recover, and recognize a replay with Snapshot.Contains.
var recoveringModes = []WriteMode{InOrder, Pool, KeyFlows}

func (mode WriteMode) usesModuleRecover() bool { return slices.Contains(recoveringModes, mode) }

// applyFunc applies some records of one key, and returns when their effects have committed.
type applyFunc func(ctx context.Context, records []*kgo.Record) error

// dispatcher is one ownership's handler in one of the recoveringModes. It passes the polled records to apply, and finishes them.
type dispatcher struct {
	partition *persistence.Partition
	apply     applyFunc
	ended     *endedOwnerships
}

// runDispatchers runs a member in one of the recoveringModes.
func runDispatchers(ctx context.Context, m *persistence.Module, mode WriteMode, ended *endedOwnerships, apply applyFunc) error {
	return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
		d := dispatcher{partition: p, apply: apply, ended: ended}
		switch mode {
		case InOrder:
			return d.eachPoll(ctx, d.applyInOrder)
		case KeyFlows:
			return d.eachPoll(ctx, d.applyByKey)
		}
		return d.runPool(ctx)
	})
}

// eachPoll calls do with the records of each poll, until either fails.
func (d dispatcher) eachPoll(ctx context.Context, do func(context.Context, []*kgo.Record) error) error {
	for {
		records, err := d.partition.Poll(ctx)
		if err != nil {
			return err
		}
		if err := do(ctx, records); err != nil {
			return err
		}
	}
}

func (d dispatcher) applyInOrder(_ context.Context, records []*kgo.Record) error {
	for _, r := range records {
		if err := d.apply(r.Context, []*kgo.Record{r}); err != nil {
			return err
		}
		if err := d.ended.checkFinish("Advance", r, d.partition.Advance); err != nil {
			return err
		}
	}
	return nil
}

// applyByKey runs a flow for each key concurrently, and advances the offsets once all flows have succeeded.
func (d dispatcher) applyByKey(ctx context.Context, records []*kgo.Record) error {
	byKey := make(map[string][]*kgo.Record)
	lastOfInput := make(map[string]*kgo.Record)
	for _, r := range records {
		byKey[string(r.Key)] = append(byKey[string(r.Key)], r)
		lastOfInput[r.Topic] = r
	}

	results := make(chan error)
	for _, ofKey := range byKey {
		go func() { results <- d.apply(ctx, ofKey) }()
	}
	var err error
	for range byKey {
		err = errors.Join(err, <-results)
	}
	if err != nil {
		return err
	}

	for _, last := range lastOfInput {
		if err := d.ended.checkFinish("Advance", last, d.partition.Advance); err != nil {
			return err
		}
	}
	return nil
}

// runPool applies each record as soon as the previous record of its key is done, and polls meanwhile.
func (d dispatcher) runPool(ctx context.Context) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)

	work := func(r *kgo.Record) {
		if ctx.Err() != nil {
			return // a later record must not overtake one that has failed
		}
		err := d.apply(r.Context, []*kgo.Record{r})
		if err == nil {
			err = d.ended.checkFinish("Done", r, d.partition.Done)
		}
		if err != nil {
			fail(err)
		}
	}

	var workers sync.WaitGroup
	newest := make(map[string]chan struct{}) // for each key, closed when the work on its newest record has ended
	pollErr := d.eachPoll(ctx, func(_ context.Context, records []*kgo.Record) error {
		for _, r := range records {
			previous, ended := newest[string(r.Key)], make(chan struct{})
			newest[string(r.Key)] = ended
			workers.Go(func() {
				defer close(ended)
				if previous != nil {
					<-previous
				}
				work(r)
			})
		}
		return nil
	})

	workers.Wait()
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return pollErr
}

// endedOwnerships checks that ErrNotOwned is final for each ownership of a member. It is safe for concurrent use.
type endedOwnerships struct {
	runner *runner
	member *member
	all    sync.Map // the ownerships (*persistence.Partition) for which a call has returned ErrNotOwned
}

func ownershipOf(r *kgo.Record) *persistence.Partition {
	return ownerctx.Handle[persistence.Partition](r.Context)
}

// checkCall runs one call of the module for a record.
func (e *endedOwnerships) checkCall(name string, r *kgo.Record, do func() error) error {
	_, hasEnded := e.all.Load(ownershipOf(r))
	err := do()

	isNotOwned := errors.Is(err, persistence.ErrNotOwned)
	if hasEnded && !isNotOwned {
		e.report(name, r, err)
	}
	if isNotOwned && !hasEnded {
		e.all.Store(ownershipOf(r), nil)

		// The next record may not come in time, so try a call that has no effect.
		_ = e.checkCall("an empty Apply", r, func() error { return e.member.module.Apply(r.Context, persistence.Batch{}) })
	}
	return err
}

// checkFinish passes a record to a method of its partition. Such a method reports the reason for the end, instead of ErrNotOwned.
func (e *endedOwnerships) checkFinish(name string, r *kgo.Record, finish func(*kgo.Record) error) error {
	_, hasEnded := e.all.Load(ownershipOf(r))
	err := finish(r)
	if hasEnded && err == nil {
		e.report(name, r, err)
	}
	return err
}

func (e *endedOwnerships) report(name string, r *kgo.Record, result error) {
	e.runner.reportFault("NOT FINAL: member %s got ErrNotOwned for partition %d, and then %s for offset %d returned %v",
		e.member.name, r.Partition, name, r.Offset, result)
}
