package engine

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/codecs"
	"github.com/kafkafence/persistence/flow/internal/owned"
	"github.com/kafkafence/persistence/flow/internal/retention"
	"github.com/kafkafence/persistence/internal/ownerctx"
)

// Flow implements flow.Flow. It holds what the partitions of one member share.
type Flow struct {
	spec  Spec
	slots *slots       // semaphore that limits concurrent folds to Spec.Workers
	load  atomic.Int64 // see loadShare
	statsRegistry
	serving   queryRegistry
	aligned   alignedMembers
	retention *retention.Monitor
	customKey bool  // whether the user supplied Spec.Key
	codecLoss error // names the part of the state that the codec drops; nil if there is none

	keepCommitted atomic.Bool // LastCommitted has been called

	clock     machineClock
	transient transientFailures
}

// New validates spec and applies its defaults. It takes ownership of the spec's maps and slices.
func New(spec Spec) (*Flow, error) {
	var errs []error
	invalid := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if err := codecs.Check(spec.Codec); err != nil {
		errs = append(errs, err)
	}
	codecLoss := codecs.CheckLossless(spec.Codec)
	if codecLoss != nil && codecs.JSONStoresNothing(spec.Codec.Type()) {
		errs = append(errs, codecLoss)
	}
	if spec.Fold == nil && len(spec.Folds)+len(spec.Rekey) == 0 {
		invalid("Fold: required")
	}
	ownKey := spec.Key != nil
	if !ownKey {
		spec.Key = func(e *kgo.Record) []byte { return e.Key }
	}
	if err := spec.Persist.check(); err != nil {
		errs = append(errs, err)
	}
	if err := spec.checkTick(); err != nil {
		errs = append(errs, err)
	}
	if err := spec.Poison.check("Poison"); err != nil {
		errs = append(errs, err)
	}
	if err := spec.TimerPoison.check("TimerPoison"); err != nil {
		errs = append(errs, err)
	}
	spec.checkCollections(invalid)
	spec.checkEventTime(invalid)
	spec.checkInOrder(invalid)
	spec.checkRekey(invalid)
	spec.checkLinks(invalid)
	checkBounds(invalid, &spec.Workers, &spec.MaxInFlight, 10_000)
	if spec.Bounded {
		spec.IdleTimeout = 0 // an input that is fully processed ends instead
	}
	if len(errs) > 0 {
		return nil, fmt.Errorf("%s: %w", spec.Step.Say("flow: invalid Spec", "invalid settings"), errors.Join(errs...))
	}
	if spec.Step != nil {
		spec.Poison.step = &addresser{spec.Step.Address}
		spec.TimerPoison.step = spec.Poison.step
	}
	f := &Flow{spec: spec, slots: newSlots(spec.Workers), customKey: ownKey, codecLoss: codecLoss}
	f.retention = newRetentionMonitor(&spec)
	f.logger.asError = spec.AsError
	f.clock.bounds(time.Now()) // a first reading, so that a step before the first takeover is noticed
	return f, nil
}

// Run verifies that the output topics exist, and runs the module with Handle.
func (f *Flow) Run(ctx context.Context, module *persistence.Module) error {
	group, _ := module.Client().OptValue(kgo.ConsumerGroup).(string)
	defer f.serving.addGroup(group)()
	if err := checkOutputTopics(ctx, module.Client(), f.spec.outputTopics()...); err != nil {
		return err
	}
	return runModule(ctx, module, f.Handle, f.spec.Bounded, f.spec.linkInputs())
}

// Handle recovers and processes one partition, and blocks until its ownership ends.
func (f *Flow) Handle(ctx context.Context, handle *persistence.Partition) error {
	p := owned.Of(handle)
	return f.transient.retake(ctx, p, f.handle(ctx, p))
}

func (f *Flow) handle(ctx context.Context, p partition) error {
	ctx = ownerctx.Managed(ctx)
	d, err := f.restore(ctx, p)
	if err != nil {
		return err
	}
	d.placement = p.Placement()
	if clock := d.dispatcher.clock; clock != nil {
		d.alignment = f.aligned.join(p, f.spec.alignment(), clock.Time)
	}
	work, cancel := context.WithCancel(ctx)
	d.retryTransientErrors(work)
	defer f.statsRegistry.addPartition(d.addStats)()
	defer d.supervisor.running.Wait()
	defer d.alignment.leave()
	defer d.shareCaches()()    // leave before waiting, because a fold may never return
	defer f.serving.serve(d)() // stop queries before waiting, because a fold may never return
	defer func() {
		cancel()
		for _, w := range d.workers {
			w.returnSlot()
		}
	}()
	for _, w := range d.workers {
		d.supervisor.startWorker(work, w)
	}
	d.reportWaits()
	p.Watch(d.supervisor.oldestCall, func(since time.Time) { d.supervisor.detachStuckCall(work, since) })
	d.spawn("Timestamp", func() { poll(work, p, d.polled) })
	if d.end.run != nil {
		d.supervisor.running.Go(func() {
			if err := serveBounded(work, d.end.run, p, f.spec.linkTargets(p.Inputs())); err != nil {
				d.supervisor.fail(err)
			}
		})
	}
	// The loop gets its own goroutine, so that runtime.Goexit in Spec.Key cannot end the module's.
	result := make(chan error, 1)
	d.spawn("Key", func() { result <- d.run(work, p) })
	select {
	case err := <-result:
		return err
	case err := <-d.supervisor.failed:
		return err
	}
}

// Stats implements flow.Flow.Stats.
func (f *Flow) Stats() Stats { return f.statsRegistry.stats() }
