package engine

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/base/slots"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/dispatch"
	"github.com/kafkafence/persistence/internal/engine/eventtime/retention"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/engine/stats"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
)

// Flow has what the partitions of one member share. It has no lock: each field is final before the first takeover, or is safe for
// concurrent use.
type Flow struct {
	spec      call.Spec            // prepared by New, and final afterwards
	slots     *slots.Pool          // limits concurrent folds to Spec.Workers
	stats     stats.Registry       // sums up the current and past partitions
	notices   dispatch.Notices     // counts late events, and limits the log lines that all partitions would repeat
	serving   queryRegistry        // the drivers that answer queries
	aligned   chain.AlignedMembers // pauses the inputs that are far ahead of others in event time
	retention *retention.Monitor   // finds the outputs that Kafka would soon delete because of their event time
	customKey bool                 // whether the user supplied Spec.Key

	hadTimer atomic.Bool // a key has had a timer; set only with call.NeedSettings

	clock     call.MachineClock // the source of time, which tests can replace
	transient failure.Transient // whether a transient error was seen, after which new ownerships make their calls undoable
}

// New validates spec and applies its defaults. It takes ownership of the spec's maps and slices.
func New(spec call.Spec) (*Flow, error) {
	customKey := spec.Key != nil
	if err := spec.Prepare(); err != nil {
		return nil, err
	}
	f := &Flow{spec: spec, slots: slots.NewPool(spec.Workers), customKey: customKey}
	f.retention = newRetentionMonitor(&spec)
	f.stats.Logger.AsError = spec.AsError
	f.clock.Bounds(time.Now()) // a first reading, so that a step before the first takeover is noticed
	return f, nil
}

// Run verifies that the output topics exist, and runs the module with Handle.
func (f *Flow) Run(ctx context.Context, module *persistence.Module) error {
	return f.RunWith(ctx, module, f.Handle)
}

// RunWith is like Run, with a handler that wraps Handle.
func (f *Flow) RunWith(ctx context.Context, module *persistence.Module, handler persistence.Handler) error {
	group, _ := sealed.Open(module).Client().OptValue(kgo.ConsumerGroup).(string)
	defer f.serving.addGroup(group)()
	if err := call.CheckOutputTopics(ctx, sealed.Open(module).Client(), f.spec.OutputTopics()...); err != nil {
		return err
	}
	return chain.RunModule(ctx, module, handler, f.spec.Bounded, f.spec.AllLinkInputs())
}

// Handle recovers and processes one partition, and blocks until its ownership ends.
func (f *Flow) Handle(ctx context.Context, handle *persistence.Partition) error {
	p := partitionapi.Of(handle)
	return f.transient.Retake(ctx, p, f.handle(ctx, p))
}

func (f *Flow) handle(ctx context.Context, p partitionapi.Partition) error {
	ctx = ownerctx.Managed(ctx)
	d, err := f.takeOver(ctx, p)
	if err != nil {
		return err
	}
	return d.serve(ctx)
}

// DeclaresTimeNeed reports whether the flow's commits can have a format.TimeNeed.
func (f *Flow) DeclaresTimeNeed() bool { return f.spec.NeedSettings != call.NeedSettings{} }

// Stats returns the totals of this member's partitions.
func (f *Flow) Stats() stats.Stats {
	s := f.stats.Stats()
	s.LateEvents = f.notices.LateEvents.Load()
	return s
}

// BackfillStatus is the sum over a flow's partitions with a running backfill. It mirrors stream.BackfillHealth, which documents the fields.
type BackfillStatus struct {
	Recomputes bool
	Topics     []string
	Partitions int
	Keys       int64
	TotalKeys  int64
}

// Backfill sums up the running backfills of this member's partitions, or returns nil if there are none. It does
// not block.
func (f *Flow) Backfill() *BackfillStatus {
	var status BackfillStatus
	for _, d := range f.serving.all() {
		progress := d.p.Metadata().Backfill()
		if !progress.IsRunning() {
			continue
		}

		status.Recomputes = status.Recomputes || d.backfill.Recomputes
		status.Topics = append(status.Topics, d.backfill.topics...)
		status.Partitions++
		status.Keys += progress.Keys
		status.TotalKeys += progress.TotalKeys
	}
	if status.Partitions == 0 {
		return nil
	}

	slices.Sort(status.Topics)
	status.Topics = slices.Compact(status.Topics)
	return &status
}
