package persistencetest

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// Service describes the service that [Check] tests.
//
// Check supports one input topic and generates its name, so a flow must use Spec.Fold rather than
// Spec.Folds. To test a join, use [Bubble] and see [Cluster.CreateInput].
type Service struct {
	// Run runs one instance of the service. Required.
	Run Run
	// Events are the input records, in order. At least six are required so that faults can be injected
	// between them; the more transactions they cause, the better the coverage. Events without a
	// Timestamp get the same one in every run, 1 ms apart from the start of the virtual clock.
	// [Cluster.Produce] describes how Topic and Partition are replaced.
	Events []*kgo.Record
	// Outputs lists the topics that the service produces to, including dead-letter topics. Check creates
	// them. It fails if the service writes neither outputs nor snapshots, since there is nothing to
	// compare.
	Outputs []string
	// Partitions is the partition count of every topic. The default is 2.
	Partitions int32
	// Stateless marks a service without snapshots. Run then receives [persistence.Stateless] instead of
	// a snapshot topic.
	Stateless bool
	// Rest is how much virtual time to wait after the last event before comparing results. Set it if the
	// service has timers, or a flow.Persist policy that delays writes. Each hour costs about one second
	// of CPU time per run.
	//
	// Faults delay events, so a wall-clock timer that is due between two events can fire in a different
	// order. Make all timers due after the last event, or use [Bubble].
	Rest time.Duration
	// Equal reports whether two output records are equivalent. The default compares keys and values.
	Equal func(a, b *kgo.Record) bool
}

// Check verifies that a service processes its events exactly once. It runs the service twice without
// faults, and then once per scenario as a subtest. After each scenario, every event must be
// committed, and state and outputs must match the runs without faults, with no output lost or
// duplicated. Output order is ignored, because it is not defined across keys.
//
// To skip a scenario that does not apply to the service (see Scenario.Doc), call [Scenario.Check]
// for each of the other [Scenarios] instead.
func Check(t *testing.T, s Service) {
	t.Helper()
	want, ok := expectedOutcome(t, s)
	if !ok {
		return
	}
	for _, scenario := range Scenarios() {
		if s.Stateless && scenario.needsState {
			continue
		}
		t.Run(scenario.Name, func(t *testing.T) {
			bubble(t, func(t *testing.T) { scenario.check(t, s, want) })
		})
	}
}

// Scenario is one fault-injection test, such as a crash or a rebalance during a transaction.
type Scenario struct {
	Name string
	Doc  string // describes the fault, and which services should skip the scenario

	needsState      bool   // the scenario does not apply to stateless services
	extraOutputHint string // explains unexpected outputs in a failure message; optional
	run             func(r *scenarioRun)
}

// Check is like the function [Check], but runs only this scenario.
func (s Scenario) Check(t *testing.T, service Service) {
	t.Helper()
	if s.needsState && service.Stateless {
		t.Fatalf("scenario %q needs a stateful service, but Service.Stateless is set", s.Name)
	}
	if want, ok := expectedOutcome(t, service); ok {
		bubble(t, func(t *testing.T) { s.check(t, service, want) })
	}
}

// expectedOutcome runs the service twice without faults and returns the outcome. It fails the test
// if the two runs differ.
func expectedOutcome(t *testing.T, s Service) (want outcome, ok bool) {
	t.Helper()
	var runs [2]outcome
	for i := range runs {
		bubble(t, func(t *testing.T) { runs[i] = runWithoutFaults(t, s) })
		if t.Failed() {
			return want, false
		}
	}
	return runs[0], checkDeterministic(t, s, runs)
}

func checkDeterministic(t testing.TB, s Service, runs [2]outcome) bool {
	t.Helper()
	differences := s.compare(runs[0], runs[1], "")
	for _, difference := range differences {
		t.Errorf("the service is not deterministic: two runs without faults differ: %s", difference)
	}
	return len(differences) == 0
}

// check runs the scenario and compares its outcome with want. It takes a testing.TB so that this
// package's tests can capture its failures.
func (s Scenario) check(t testing.TB, service Service, want outcome) {
	t.Helper()
	r := newScenarioRun(t, service)
	if want.snapshotTopic != "" {
		r.env.CreateTopic(want.snapshotTopic, r.env.Partitions, map[string]string{"cleanup.policy": "compact"})
		r.env.State = want.snapshotTopic
	}
	s.run(r)
	if r.skipComparison {
		return
	}
	for _, difference := range service.compare(want, r.outcome(), s.extraOutputHint) {
		t.Errorf("%s: %s", s.Name, difference)
	}
}

// runWithoutFaults validates s, runs it on all events and returns the outcome.
func runWithoutFaults(t testing.TB, s Service) outcome {
	t.Helper()
	require.NotNil(t, s.Run, "Service.Run is required")
	if len(s.Events) < 6 {
		t.Fatalf("Service.Events: got %d; at least six are required so that faults can be injected between them", len(s.Events))
	}
	r := newScenarioRun(t, s)
	m := r.start()
	r.produce(len(s.Events))
	r.Settle(m)
	require.NoError(t, m.Stop())
	if r.neverWritten(s.Outputs...) && (s.Stateless || r.neverWritten(r.snapshotTopic())) {
		t.Fatalf("the service wrote neither snapshots nor outputs, so there is nothing to compare; list its topics in Service.Outputs, or test it with Bubble")
	}
	return r.outcome()
}

// neverWritten reports whether no record, not even a tombstone, was ever written to any of the
// topics.
func (r *scenarioRun) neverWritten(topics ...string) bool {
	r.Helper()
	for _, topic := range topics {
		for id := range r.env.Partitions {
			if r.env.End(topic, id) > 0 {
				return false
			}
		}
	}
	return true
}

// scenarioRun is one run of a service on a fresh cluster.
type scenarioRun struct {
	*Cluster
	testing.TB
	service        Service
	startedAt      time.Time
	nextEvent      int  // index in service.Events of the next event to produce
	skipComparison bool // set by a scenario that expects the service to fail
}

func newScenarioRun(t testing.TB, s Service) *scenarioRun {
	start := time.Now() // read before the cluster starts, so that it is the same in every bubble
	c := newCluster(t, cmp.Or(s.Partitions, 2))
	c.stateless = s.Stateless
	for _, topic := range s.Outputs {
		c.CreateTopic(topic)
	}
	return &scenarioRun{Cluster: c, TB: t, service: s, startedAt: start}
}

// Eventually waits for a condition for up to one minute plus Service.Rest. It polls at growing
// intervals, because polling costs CPU time and virtual sleeping does not.
func (r *scenarioRun) Eventually(what string, condition func() bool) {
	r.Helper()
	timeout := time.Minute + r.service.Rest
	for start := time.Now(); !condition(); time.Sleep(max(20*time.Millisecond, time.Since(start)/20)) {
		if time.Since(start) > timeout {
			r.Fatalf("waiting for %s: timed out after %v of virtual time (one minute plus Service.Rest); if the service needs longer, increase Service.Rest", what, timeout)
		}
	}
}

// Settle waits until all produced events are committed. After the last event it also waits for
// Service.Rest.
func (r *scenarioRun) Settle(members ...*Member) {
	r.Helper()
	r.Eventually(settleDescription, func() bool { return r.settled(members) })
	if r.nextEvent == len(r.service.Events) {
		time.Sleep(r.service.Rest)
	}
}

// start starts a member. It overrides two of the service's settings: RevokeTimeout, which may exceed
// this cluster's session timeout, and RecoveryStallTimeout, which may be shorter than the time for
// which a scenario blocks recovery.
func (r *scenarioRun) start() *Member {
	return r.Start(func(ctx context.Context, opts ...persistence.Option) error {
		return r.service.Run(ctx, append(opts, persistence.RevokeTimeout(0), persistence.RecoveryStallTimeout(3*time.Minute))...)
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
	}
}

// produceThird writes the next third of the events. The third call includes the remainder.
func (r *scenarioRun) produceThird() {
	r.Helper()
	n := len(r.service.Events) / 3
	if r.nextEvent == 2*n {
		n = len(r.service.Events) - r.nextEvent
	}
	r.produce(n)
}

// outcome is the state and output that a read_committed consumer sees after a run.
type outcome struct {
	snapshotTopic string // set only if the service overrides the cluster's snapshot topic
	state         map[string]string
	outputs       map[string][]*kgo.Record
}

func (r *scenarioRun) outcome() outcome {
	r.Helper()
	o := outcome{outputs: make(map[string][]*kgo.Record)}
	if !r.service.Stateless {
		r.env.Settle()
		o.state = r.State()
		if topic := r.snapshotTopic(); topic != r.env.State {
			o.snapshotTopic = topic
		}
	}
	for _, topic := range r.service.Outputs {
		o.outputs[topic] = r.Read(topic)
	}
	return o
}

// compare returns a failure message for each difference between two outcomes. extraOutputHint, if
// not empty, is appended to messages about unexpected outputs.
func (s Service) compare(want, got outcome, extraOutputHint string) (differences []string) {
	for _, key := range slices.Sorted(maps.Keys(want.state)) {
		switch value, ok := got.state[key]; {
		case !ok:
			differences = append(differences, fmt.Sprintf("key %q has no state, want %.200q", key, want.state[key]))
		case value != want.state[key]:
			differences = append(differences, fmt.Sprintf("key %q has state %.200q, want %.200q: an event was folded twice, was skipped, or saw uncommitted state", key, value, want.state[key]))
		}
	}
	for _, key := range slices.Sorted(maps.Keys(got.state)) {
		if _, ok := want.state[key]; !ok {
			differences = append(differences, fmt.Sprintf("key %q has state %.200q, want none", key, got.state[key]))
		}
	}
	for _, topic := range slices.Sorted(maps.Keys(want.outputs)) {
		unmatched := slices.Clone(got.outputs[topic])
		for _, w := range want.outputs[topic] {
			i := slices.IndexFunc(unmatched, func(g *kgo.Record) bool { return s.equal(w, g) })
			if i < 0 {
				differences = append(differences, fmt.Sprintf("topic %s is missing the record %q=%.200q: it was lost or has different content", topic, w.Key, w.Value))
				continue
			}
			unmatched = slices.Delete(unmatched, i, i+1)
		}
		for _, g := range unmatched {
			duplicate := slices.ContainsFunc(want.outputs[topic], func(w *kgo.Record) bool { return s.equal(w, g) })
			detail, hint := "which a run without faults does not produce", extraOutputHint
			if duplicate {
				detail, hint = "which is a duplicate", cmp.Or(extraOutputHint, "it was produced outside its event's transaction")
			}
			if hint != "" {
				detail += ": " + hint
			}
			differences = append(differences, fmt.Sprintf("topic %s has the record %q=%.200q, %s", topic, g.Key, g.Value, detail))
		}
	}
	return differences
}

func (s Service) equal(a, b *kgo.Record) bool {
	if s.Equal != nil {
		return s.Equal(a, b)
	}
	return bytes.Equal(a.Key, b.Key) && bytes.Equal(a.Value, b.Value)
}
