package persistencetest

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/extension"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// scenarioRun is one run of a service on a fresh cluster. scenarios.go has the faults that it injects, and targets.go aims them
// at one step of a job.
//
// The members write the atomic fields, tickHasRun and log from their own goroutines. Only the test's goroutine writes the other fields.
type scenarioRun struct {
	*Cluster
	testing.TB
	service Service
	isJob   bool   // a run without faults has shown that the service is a job
	target  target // the step at which the scenario aims

	startedAt      time.Time // the first default timestamp
	createdAt      time.Time // later than startedAt if the clock has moved to the events' date
	nextEvent      int       // index in service.Events of the next event to produce
	lastProducedAt time.Time // when the latest event was produced; the advice about an IdleTimeout depends on it

	tickClock   *extension.TickClock
	allProduced chan struct{} // closed after the last event
	tickHasRun  sync.Map      // a bool for each function of OnTick and OnExpiry

	log         *kit.LogRecorder      // shared by all members
	calledAPI   atomic.Int32          // a value of apiOfMethod, once a member has called that method
	keyOrderErr atomic.Pointer[error] // the first ErrKeyOrder with which a member has exited

	skipComparison bool // set by a scenario that expects the service to fail
}

// newScenarioRun creates the cluster and the topics. snapshotTopic, if not empty, is the snapshot topic
// that the service sets after the options that it receives.
func newScenarioRun(t testing.TB, s Service, snapshotTopic string) *scenarioRun {
	t.Helper()
	start := time.Now() // read before the cluster starts, so that it is the same in every bubble
	if date, found := presentDayOf(s.Events); found {
		time.Sleep(time.Until(date))
	}

	allProduced := make(chan struct{})
	tickClock := newTickClock(s, time.Now(), allProduced)

	c := newCluster(t, cmp.Or(s.Partitions, 2))
	c.hasDate = true
	c.clock.keepCurrentDate()
	c.stateless = s.Stateless
	if inputs := s.inputs(); len(inputs) > 0 {
		c.SetInputs(inputs...)
	}
	if name := cmp.Or(snapshotTopic, s.SnapshotTopic); name != "" {
		c.SetSnapshots(name)
	}
	for _, topic := range s.Outputs {
		c.CreateTopic(topic)
	}
	c.compactTables(s.Outputs)
	if s.Setup != nil {
		s.Setup(c)
	}
	return &scenarioRun{Cluster: c, TB: t, service: s, log: c.env.LogRecorder(), startedAt: start, createdAt: time.Now(),
		tickClock: tickClock, allProduced: allProduced}
}

// start starts a member. It overrides two of the service's settings: RevokeTimeout, which may exceed
// this cluster's session timeout, and RecoveryStallTimeout, which may be shorter than the time for
// which a scenario blocks recovery.
func (r *scenarioRun) start() *Member { return r.startWith(new(callInterceptor)) }

func (r *scenarioRun) startWith(calls *callInterceptor, more ...persistence.Option) *Member {
	wrap := func(fn func(*kgo.Record) error, method string) func(*kgo.Record) error {
		r.calledAPI.Store(int32(apiOfMethod[method]))
		return func(record *kgo.Record) error { return calls.call(fn, record) }
	}
	wrapTick := func(fn func(*kgo.Record) error, index int) func(*kgo.Record) error {
		return r.wrapTick(calls, fn, index)
	}
	wrapExpiry := func(fn func(*kgo.Record, string) error, state string) func(*kgo.Record, string) error {
		return r.wrapExpiry(calls, fn, state)
	}
	settings := extension.Settings{WrapProcess: wrap, WrapTick: wrapTick, WrapExpiry: wrapExpiry, TickClock: r.tickClock}
	overrides := []persistence.Option{
		persistence.Logger(r.log.Logger()),
		persistence.RevokeTimeout(0),
		persistence.RecoveryStallTimeout(3 * time.Minute),
		partitionapi.Option(settings), // a job replaces these settings with its own
	}

	return r.Start(func(ctx context.Context, opts ...persistence.Option) error {
		err := r.service.Run(ctx, slices.Concat(opts, overrides, more)...)
		if errors.Is(err, persistence.ErrKeyOrder) {
			r.keyOrderErr.CompareAndSwap(nil, &err)
		}
		return err
	})
}

// produce writes up to n of the remaining events to the input topic.
func (r *scenarioRun) produce(n int) {
	r.Helper()
	for range min(n, len(r.service.Events)-r.nextEvent) {
		e := *r.service.Events[r.nextEvent]
		if e.Timestamp.IsZero() {
			e.Timestamp = r.startedAt.Add(time.Duration(r.nextEvent) * time.Millisecond)
		}
		r.Produce(&e)
		r.nextEvent++
		r.lastProducedAt = time.Now()
		if r.nextEvent == len(r.service.Events) {
			close(r.allProduced)
		}
	}
}

// produceRemaining writes all events that have not been produced yet. A scenario ends with it, because the number of thirds
// that precede a fault depends on the target step.
func (r *scenarioRun) produceRemaining() {
	r.Helper()
	r.produce(len(r.service.Events))
}

// produceNextThird writes the next third of the events. The third call includes the remainder.
func (r *scenarioRun) produceNextThird() {
	r.Helper()
	n := len(r.service.Events) / 3
	if r.nextEvent == 2*n {
		n = len(r.service.Events) - r.nextEvent
	}
	r.produce(n)
}

// Eventually waits for a condition for up to one minute plus Service.Rest. It polls at growing
// intervals, because polling costs CPU time and virtual sleeping does not.
func (r *scenarioRun) Eventually(what string, condition func() bool) {
	r.Helper()
	timeout := time.Minute + r.service.Rest
	for start := time.Now(); !condition(); time.Sleep(max(20*time.Millisecond, time.Since(start)/20)) {
		if time.Since(start) <= timeout {
			continue
		}

		if err := r.keyOrderErr.Load(); err != nil {
			r.Fatalf("waiting for %s: a member exited: %v", what, *err)
		}
		r.Fatalf("waiting for %s: timed out after %v of virtual time (one minute plus Service.Rest); if the service needs longer, increase Service.Rest", what, timeout)
	}
}

// Settle waits until all produced events are committed. After the last event it also waits for
// Service.Rest, which for a service with ticks passes only on their clock.
func (r *scenarioRun) Settle(members ...*Member) {
	r.Helper()
	defer r.awaitAllTimes()()
	r.Eventually(settleDescription+" (a handler must pass each event to Done, Advance or Batch.Through)", r.settledCondition(members))
	if r.nextEvent == len(r.service.Events) && !r.hasTicks() {
		time.Sleep(r.service.Rest)
		if r.service.Rest > 0 && r.hasJob() { // an idle timeout may have set the first steps in motion
			r.Eventually(settleDescription, r.settledCondition(members))
		}
	}
}

// settledCondition is that of the cluster, by the clock that the ticks have under Check.
func (r *scenarioRun) settledCondition(members []*Member) func() bool {
	var tickTime time.Time
	if r.nextEvent == len(r.service.Events) {
		tickTime = r.tickClock.PastUntil
	}
	return r.Cluster.settledCondition(members, tickTime)
}

// stop shuts a member down, and fails the test if it returns an error other than a report of that
// shutdown, such as the error of its context.
func (r *scenarioRun) stop(m *Member) {
	r.Helper()
	if err := m.Stop(); !isShutdown(err) {
		r.Fatalf("a member exited: %v", err)
	}
}

// isShutdown reports whether err is nil, or each error joined in it reports an orderly shutdown.
func isShutdown(err error) bool {
	switch err := err.(type) {
	case nil:
		return true
	case *persistence.UnflushedError:
		return false
	case interface{ Unwrap() []error }:
		return !slices.ContainsFunc(err.Unwrap(), func(err error) bool { return !isShutdown(err) })
	}
	if cause := errors.Unwrap(err); cause != nil {
		return isShutdown(cause)
	}
	return errors.Is(err, context.Canceled) || errors.Is(err, persistence.ErrClosed)
}

// stopAllowingFenced stops the members. ErrFenced and ErrLost are not failures, because the scenario
// may have fenced one of them.
func (r *scenarioRun) stopAllowingFenced(members ...*Member) {
	r.Helper()
	for _, m := range members {
		if err := m.Stop(); !isShutdown(err) && !errors.Is(err, persistence.ErrFenced) && !errors.Is(err, persistence.ErrLost) {
			r.Errorf("a member exited: %v", err)
		}
	}
}

func (r *scenarioRun) outcome() outcome {
	r.Helper()
	if r.nextEvent < len(r.service.Events) {
		r.Fatalf("the scenario has produced only %d of the %d events; this is a bug in persistencetest, not in the service", r.nextEvent, len(r.service.Events))
	}

	steps := graph(r.steps())
	o := outcome{outputs: make(map[string][]*kgo.Record), isJob: steps[0].inJob(), lookupSources: steps.lookupSources(), unrepeatable: steps.unrepeatableOutputs()}
	outputs := slices.Clone(r.service.Outputs)
	for _, s := range steps {
		o.rejectTopics, outputs = append(o.rejectTopics, s.rejectTopics...), slices.Concat(outputs, s.outputs, s.rejectTopics)
	}
	if !r.service.Stateless {
		r.env.Settle()
		repeatable := slices.DeleteFunc(slices.Clone(steps), func(s step) bool { return !steps.hasRepeatableState(s) })
		state, entries := r.readState(repeatable)
		o.state, o.entries = state, entriesByName(entries)
		if topic := r.snapshotTopic(steps[0]); topic != steps[0].env.State {
			o.snapshotTopic = topic
		}
	}
	for _, topic := range slices.Compact(slices.Sorted(slices.Values(outputs))) {
		switch {
		case slices.Contains(o.unrepeatable, topic):
		case slices.ContainsFunc(steps, func(s step) bool { return slices.Contains(s.tableOutputs, topic) }):
			o.outputs[topic] = finalRows(r.Read(topic))
		default:
			o.outputs[topic] = r.Read(topic)
		}
	}
	if r.service.External != nil {
		o.external = maps.Clone(r.service.External())
	}
	o.api = r.findAPI(steps[0])
	o.hasTicks = r.hasTicks()
	if o.api.hasCalls() && !r.service.Stateless {
		o.state = r.readStateByPartition(steps[0]) // each partition may have a shared state with the same key, such as a total
	}
	o.lateWarnings = r.log.Lines(lateEventMessage)
	return o
}

func (r *scenarioRun) findAPI(first step) api {
	r.Helper()
	called := api(r.calledAPI.Load())
	isOfFlow := func(snapshot *kgo.Record) bool { return format.LastHeader(snapshot.Headers, format.FlowCodec) != nil }

	switch {
	case first.inJob():
		return flowAPI
	case called != handlerAPI || r.service.Stateless:
		return called
	case slices.ContainsFunc(r.Read(r.snapshotTopic(first)), isOfFlow):
		return flowAPI
	}
	return handlerAPI
}
