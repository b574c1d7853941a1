package engine

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/link"
	"github.com/kafkafence/persistence/flow/internal/owned"
	"github.com/kafkafence/persistence/internal/ownerctx"
	"github.com/kafkafence/persistence/internal/stall"
	"github.com/kafkafence/persistence/internal/wait"
)

// Transform is the engine's copy of flow.Transform, which documents the fields that both have.
type Transform struct {
	Each         func(ctx context.Context, event *kgo.Record) (outputs []*kgo.Record, err error)
	Poison       ErrorPolicy
	DeadLettered func(why *Failure)
	Links        []string
	Bounded      bool
	LinkInputs   []string
	Workers      int
	MaxInFlight  int

	AsError func(*Failure) error // see Spec.AsError
}

// Transformer implements flow.Transformer. It holds what the partitions of one member share.
type Transformer struct {
	spec  Transform
	slots *slots
	load  atomic.Int64 // see loadShare
	statsRegistry

	links     *link.Outputs // nil without Transform.Links
	machine   machineClock
	aligned   alignedMembers
	transient transientFailures
}

// NewTransform validates spec and applies its defaults.
func NewTransform(spec Transform) (*Transformer, error) {
	var errs []error
	invalid := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if spec.Each == nil {
		invalid("Each: required")
	}
	if err := spec.Poison.check("Poison"); err != nil {
		errs = append(errs, err)
	}
	checkLinkNames(invalid, spec.Links, spec.Poison.topic)
	checkBounds(invalid, &spec.Workers, &spec.MaxInFlight, 250_000)
	if len(errs) > 0 {
		return nil, fmt.Errorf("flow: invalid Transform:\n%w", errors.Join(errs...))
	}
	t := &Transformer{spec: spec, slots: newSlots(spec.Workers)}
	t.logger.asError = spec.AsError
	if len(spec.Links) > 0 {
		t.links = &link.Outputs{Links: spec.Links}
	}
	return t, nil
}

// Run verifies that the dead-letter topic and the links exist, and runs the module with Handle.
func (t *Transformer) Run(ctx context.Context, module *persistence.Module) error {
	if err := checkOutputTopics(ctx, module.Client(), append(linkTopics(t.spec.Links), t.spec.Poison.outputTopic())...); err != nil {
		return err
	}
	return runModule(ctx, module, t.Handle, t.spec.Bounded, t.spec.LinkInputs)
}

// Handle processes one partition, and blocks until its ownership ends.
func (t *Transformer) Handle(ctx context.Context, handle *persistence.Partition) error {
	p := owned.Of(handle)
	return t.transient.retake(ctx, p, t.handle(ctx, p))
}

func (t *Transformer) handle(ctx context.Context, p partition) error {
	ctx = ownerctx.Managed(ctx)
	if err := checkDeadLettersNotConsumed(p, t.spec.Poison); err != nil {
		return err
	}
	d := &transformDriver{t: t, p: p, sequencer: newSequencer(p.Inputs()), progress: make(chan struct{}, 1), laneErr: make(chan error, t.spec.Workers+1)}
	d.onTransient = t.transient.reporter(p.Logger(), t.spec.Poison.needsRollback() || t.transient.seen.Load())
	if t.spec.Poison.topic != "" {
		d.failing = p.Failing()
	}
	if err := d.startLinks(ctx); err != nil {
		return err
	}
	if d.clock != nil {
		d.alignment = t.aligned.join(p, alignmentSpec{hasLinks: true, maxInFlight: t.spec.MaxInFlight}, d.clock.Time)
	}
	var err error
	if d.bounded, err = boundedPartition(p, t.spec.Bounded, t.spec.LinkInputs); err != nil {
		return err
	}
	d.load.member = &t.load
	defer d.load.set(0)
	work, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	defer t.addPartition(d.addStats)()
	defer running.Wait()
	defer d.alignment.leave()
	defer func() {
		cancel()
		for _, l := range d.lanes { // free the slots now, because a call may never return
			d.returnSlot(l)
		}
	}()
	for range t.spec.Workers {
		l := &lane{wake: make(chan struct{}, 1)}
		d.lanes = append(d.lanes, l)
		running.Go(func() { wait.OnGoexit(func() { d.work(work, l) }, func() { d.onGoexit(l) }) })
	}
	polls := make(chan pollResult)
	p.Watch(d.oldestCall, nil)
	p.ReportWaits(func() stall.Flow { return stall.Flow{Waits: d.waits.list(p.HandlerAllowance(), t.slots)} })
	running.Go(func() { poll(work, p, polls) })
	if d.bounded != nil {
		running.Go(func() {
			if err := serveBounded(work, d.bounded, p, targetsOf(t.links, p.Inputs(), 0)); err != nil {
				d.laneErr <- err
			}
		})
	}
	return d.run(work, polls)
}

// Stats implements flow.Transformer.Stats.
func (t *Transformer) Stats() Stats { return t.statsRegistry.stats() }
