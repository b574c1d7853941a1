package transform

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/base/slots"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/engine/stats"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
)

// Spec is the internal copy of flow.Transform, which documents the fields that both have.
type Spec struct {
	Each         func(ctx context.Context, event *kgo.Record) (outputs []*kgo.Record, err error)
	Poison       failure.Policy
	DeadLettered func(why *failure.Failure)
	Links        []string
	Bounded      bool
	LinkInputs   []string
	Workers      int
	MaxInFlight  int

	AsError func(*failure.Failure) error // see call.Spec.AsError
}

// Transformer has what the partitions of one member share.
type Transformer struct {
	spec      Spec
	slots     *slots.Pool
	pool      pool
	stats     stats.Registry
	links     *link.Outputs // nil without Transform.Links
	machine   call.MachineClock
	aligned   chain.AlignedMembers
	transient failure.Transient
}

// New validates spec and applies its defaults.
func New(spec Spec) (*Transformer, error) {
	var errs []error
	invalid := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if spec.Each == nil {
		invalid("Each: required")
	}
	if err := spec.Poison.Check("Poison"); err != nil {
		errs = append(errs, err)
	}
	call.CheckLinkNames(invalid, spec.Links, spec.Poison.Topic)
	call.CheckBounds(invalid, &spec.Workers, &spec.MaxInFlight, 250_000)
	if len(errs) > 0 {
		return nil, fmt.Errorf("flow: invalid Transform:\n%w", errors.Join(errs...))
	}

	t := &Transformer{spec: spec, slots: slots.NewPool(spec.Workers), pool: pool{maxIdle: spec.Workers}}
	t.stats.Logger.AsError = spec.AsError
	if len(spec.Links) > 0 {
		t.links = &link.Outputs{Links: spec.Links}
	}
	return t, nil
}

// Run verifies that the dead-letter topic and the links exist, and runs the module with Handle.
func (t *Transformer) Run(ctx context.Context, module *persistence.Module) error {
	if err := call.CheckOutputTopics(ctx, sealed.Open(module).Client(), append(call.LinkTopics(t.spec.Links), call.DeadLetterTopic(t.spec.Poison))...); err != nil {
		return err
	}
	return chain.RunModule(ctx, module, t.Handle, t.spec.Bounded, t.spec.LinkInputs)
}

// Handle processes one partition, and blocks until its ownership ends.
func (t *Transformer) Handle(ctx context.Context, handle *persistence.Partition) error {
	p := partitionapi.Of(handle)
	return t.transient.Retake(ctx, p, t.handle(ctx, p))
}

// handle sets up the driver of one ownership with its workers and its polling goroutine, and runs it. It
// returns the error that has ended the ownership, after the workers and the polling have stopped.
func (t *Transformer) handle(ctx context.Context, p partitionapi.Partition) error {
	ctx = ownerctx.Managed(ctx)
	if err := failure.CheckDeadLettersNotConsumed(p, t.spec.Poison); err != nil {
		return err
	}

	// failed has room for each worker and for ServeBounded, so that none of them blocks.
	d := &driver{t: t, p: p, inputs: &keystate.Inputs{All: p.Inputs()}, wakeup: make(chan struct{}, 1), failed: make(chan error, t.spec.Workers+1)}

	// A retry needs a copy of each event. Unless the policy needs that anyway, copying begins after the first transient error.
	d.onTransient = t.transient.Reporter(p.Logger(), t.spec.Poison.NeedsRollback() || t.transient.Seen.Load())
	if t.spec.Poison.Topic != "" {
		d.failing = p.Failing()
	}

	if err := d.startLinks(ctx); err != nil {
		return err
	}
	if d.clock != nil {
		d.alignment = t.aligned.Join(p, chain.TransformAlignment(t.spec.MaxInFlight), d.clock.Time)
	}
	var err error
	d.bounded, err = chain.BoundedPartition(p, t.spec.Bounded, t.spec.LinkInputs)
	if err != nil {
		return err
	}

	for range t.spec.Workers {
		d.lanes = append(d.lanes, new(lane))
	}
	d.eventAccount = p.OpenAccount()

	work, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	defer t.stats.AddPartition(d.addStats)()
	defer running.Wait()
	defer d.alignment.Leave()
	d.slots = t.slots.Join(p.Assigned())
	defer d.slots.Leave() // before the wait for the calls, which may never return
	defer cancel()

	worker := poolWork{done: work.Done(), run: func() {
		defer running.Done()
		d.work(work)
	}}
	d.scheduler = laneScheduler{revoked: p.Revoked(), waits: &d.waits, outputAccount: p.OpenAccount(), startWorker: func() {
		running.Add(1)
		t.pool.start(worker)
	}}

	polls := make(chan partitionapi.PollResult)
	p.Watch(d.oldestCall, nil)
	p.ReportWaits(func() stall.Flow {
		allowance := p.HandlerAllowance()
		return stall.Flow{Waits: d.waits.List(allowance, d.slots.Wait(&d.waits, allowance))}
	})

	running.Go(func() { partitionapi.Poll(work, p, polls) })
	if d.bounded != nil {
		running.Go(func() {
			if err := chain.ServeBounded(work, d.bounded, p, call.TargetsOf(t.links, p.Inputs(), 0)); err != nil {
				d.failed <- err
			}
		})
	}
	return d.run(work, polls)
}

// Stats sums the statistics of the member's partitions.
func (t *Transformer) Stats() stats.Stats { return t.stats.Stats() }
