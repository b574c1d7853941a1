package persistencetest

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Service describes the service that [Check] tests.
type Service struct {
	// Run runs one instance of the service. For a stream.Job, pass the job's Run method. Required.
	Run Run
	// Events are the input records, in order. At least six are required so that faults can be injected
	// between them. The more transactions they cause, the better the coverage.
	//
	// Each event is produced to its Topic, which may be empty if the service has only one input. See
	// [Cluster.Produce] for how the partition is chosen. Events without a Timestamp get timestamps that are
	// the same in every run: 1 ms apart, beginning in the year 2000.
	//
	// The virtual clock starts in 2000 too, unless the first Timestamp is in the years 2020 to 2049. It then starts at the
	// latest Timestamp in those years. So if an event has its time in its value, also set its Timestamp to that time.
	Events []*kgo.Record
	// Inputs lists the topics that the service consumes. The default is the topics of Events. Set it if
	// an input has no events, such as a topic to which the service itself rekeys or feeds results back.
	Inputs []string
	// SnapshotTopic is the name of the snapshot topic. By default it is generated.
	SnapshotTopic string
	// Outputs lists the topics that the service produces to, including dead-letter topics. Check creates
	// these topics. Do not list a job's topics for late records and dead letters, which the job creates
	// itself.
	//
	// Check fails if the service writes no outputs, snapshots or External entries, because there would be
	// nothing to compare.
	Outputs []string
	// Partitions is the partition count of every topic. The default is 2.
	Partitions int32
	// Stateless marks a service without snapshots. Run then receives [persistence.Stateless] instead of
	// a snapshot topic.
	Stateless bool
	// Rest is how much virtual time to wait after the last event before comparing results. Set it if the
	// service has timers, or a flow.Persist policy that delays writes. Event-time timers need Rest only if
	// they depend on flow.Spec.IdleTimeout or stream.Source.ArrivalTime.
	//
	// Each virtual hour costs about one second of CPU time per run. For a job that uses ArrivalTime, an hour
	// costs about a minute, so test the job with short deadlines.
	//
	// Faults delay events, so a wall-clock timer that is due between two events can fire in a different
	// order. Make all timers due after the last event, or use [Bubble].
	//
	// For a loop with ticks or deadlines, set Rest to the longest deadline or interval that should pass after the last event. It
	// then costs no CPU time; see [Check].
	Rest time.Duration
	// Equal reports whether two output records are equivalent. The default compares keys and values.
	Equal func(a, b *kgo.Record) bool
	// Setup, if not nil, is called before each run, when the topics exist and no member has started. Use
	// it to create the table of a view, or an empty fake of an external system.
	Setup func(c *Cluster)
	// External, if not nil, returns the contents of the external system that the service writes to, such
	// as the rows of a fake database. It is called after each run, and compared like the state. Setup
	// must empty that system.
	External func() map[string]string
	// EmptyStates declares that the states are intentionally empty, as in a set of keys. By default, Check
	// fails if every snapshot is "{}", because this is what encoding/json writes for a struct with only
	// unexported fields.
	EmptyStates bool
	// Skip names the [Scenarios] that do not apply to the service; see Scenario.Doc. [Check] reports them
	// as skipped.
	Skip []string
}

// inputs returns the names of the input topics, or nil if the service leaves its input unnamed.
func (s Service) inputs() []string {
	if len(s.Inputs) > 0 {
		return s.Inputs
	}
	var names []string
	for _, e := range s.Events {
		if e.Topic != "" && !slices.Contains(names, e.Topic) {
			names = append(names, e.Topic)
		}
	}
	return names
}

func (s Service) validate() error {
	switch {
	case s.Run == nil:
		return errors.New("Service.Run is required")
	case len(s.Events) < 6:
		return fmt.Errorf("Service.Events: got %d; at least six are required so that faults can be injected between them", len(s.Events))
	case s.Stateless && s.SnapshotTopic != "":
		return fmt.Errorf("Service.SnapshotTopic %q: not allowed together with Stateless", s.SnapshotTopic)
	case s.External != nil && s.Setup == nil:
		return errors.New("Service.External: Setup is required too, to empty the external system before each run")
	}
	inputs := s.inputs()
	for i, e := range s.Events {
		if !slices.Contains(inputs, e.Topic) && (e.Topic != "" || len(inputs) > 1) {
			return fmt.Errorf("Service.Events[%d] has Topic %q; it must be one of the inputs %q", i, e.Topic, inputs)
		}
	}
	var names []string
	for _, scenario := range Scenarios() {
		names = append(names, scenario.Name)
	}
	for _, name := range s.Skip {
		if !slices.Contains(names, name) {
			return fmt.Errorf("Service.Skip: there is no scenario %q; the scenarios are %q", name, names)
		}
	}
	return nil
}

// Check verifies that a service processes its events exactly once. It runs the service twice without
// faults, and then once per scenario as a subtest. After each scenario, every event must be
// committed, and state, collections and outputs must match the runs without faults, with no output lost or
// duplicated. Output order is ignored, because it is not defined across keys.
//
// When a scenario resets the group's offsets, a handler under [persistence.Module.Run] can repeat its dead letters. Check
// accepts these repeats.
//
// # Functions that are called for each record
//
// If the service uses [persistence.Module.ProcessSequentially] or [persistence.Module.ProcessAtomically], Check also
// crashes a member before each call returns, up to 100 times. It verifies that no redelivered record takes effect twice.
//
// If record keys share a state, ProcessAtomically can also repeat a call without a fault. Only the last call takes effect in Kafka, but
// Service.External shows the effects of all.
//
// # Ticks and deadlines
//
// Every run of a loop has the same ticks and expiries, however long its faults take. Until the last event is produced,
// only the timestamps of the events advance a partition's time. That time then jumps to the latest timestamp, or to the start of
// the virtual clock if that is later. With Service.Rest, it jumps further, by Rest plus an hour. The hour covers the scenario's own
// duration, in case a call counts a deadline from time.Now. A partition without events has no ticks.
//
// Check crashes a member before each tick or expiry returns, as for a record. It logs a function that never runs. It skips the
// offset reset, after which a partition's time is that of its last result.
//
// # Jobs
//
// For a job of package stream, Check compares the state of all steps, as well as the late records and dead
// letters. Events that are still waiting for event time to advance are not compared. Check fails if the job
// is bounded, or if the events never reach one of its steps.
//
// A scenario that injects a fault into a single transaction or topic runs one subtest per step. The subtest
// waits until its step has work. If the fault cannot apply to the step, the subtest is skipped with a reason.
//
// # Tables
//
// For a job's table, Check makes the table's topic compacted and compares its final rows. Records that feed
// the table of a Lookup are produced first, because an event may or may not find a row that is written after
// the event.
//
// Some results still depend on timing: the updates from Table.Rows, lookups in a table that is derived from
// the same events, and lookups in a table that waits for event time. Check does not compare these results or
// anything downstream of them, and logs which outputs it left out.
func Check(t *testing.T, s Service) {
	t.Helper()
	want, ok := expectedOutcome(t, s)
	if !ok {
		return
	}
	for _, scenario := range Scenarios() {
		if scenario.needsCalls && !want.api.hasCalls() {
			continue
		}
		t.Run(scenario.Name, func(t *testing.T) {
			if slices.Contains(s.Skip, scenario.Name) {
				t.Skip("listed in Service.Skip")
			}
			if reason := scenario.skipReason(s, want); reason != "" {
				t.Skip(reason)
			}
			scenario.checkSteps(t, s, want)
		})
	}
}

// Scenario is one fault-injection test, such as a crash or a rebalance during a transaction.
type Scenario struct {
	Name string
	Doc  string // describes the fault, and which services should skip the scenario

	needsState bool // the scenario does not apply to stateless services
	needsCalls bool // the scenario applies only to the methods in apiOfMethod
	run        func(r *scenarioRun)
	// hints is optional.
	hints func(api) hints
	// resetsOffsets is set if the scenario redelivers events below the committed offset.
	resetsOffsets bool
	// skipStep is set if the scenario aims at one step of a job. It returns why that step is skipped, or "".
	skipStep func(target) string
	// reference, if not nil, replaces the usual run without faults. A scenario needs it if its events get
	// other offsets, on which results such as flow.EventID depend.
	reference func(r *scenarioRun)
}

// Check is like the function [Check], but runs only this scenario. A scenario that is only for certain methods of
// [persistence.Module] passes if the service uses none of them, and logs that it does not apply.
func (s Scenario) Check(t *testing.T, service Service) {
	t.Helper()
	if s.needsState && service.Stateless {
		t.Fatalf("scenario %q needs a stateful service, but Service.Stateless is set", s.Name)
	}
	want, ok := expectedOutcome(t, service)
	if !ok {
		return
	}

	if reason := s.skipReason(service, want); reason != "" {
		t.Logf("scenario %q does not apply: %s", s.Name, reason) // Skip would end the caller's test
		return
	}
	s.checkSteps(t, service, want)
}

// skipReason returns why the scenario does not apply to a service, or "".
func (s Scenario) skipReason(service Service, want outcome) string {
	switch {
	case s.needsState && service.Stateless:
		return "a stateless service has no snapshots"
	case s.needsCalls && !want.api.hasCalls():
		return "the service uses neither ProcessSequentially nor ProcessAtomically"
	case s.resetsOffsets && want.hasTicks:
		return "an offset reset returns each partition's time to that of its last result, so the ticks can differ"
	}
	return ""
}

// checkSteps runs the scenario: in a subtest for each step if it aims at one of a job's, and otherwise once.
func (s Scenario) checkSteps(t *testing.T, service Service, want outcome) {
	t.Helper()
	service.Events = lookupRowsFirst(service.Events, want.lookupSources)
	if !want.isJob || s.skipStep == nil {
		s.checkIn(bubbles(t), service, want, target{})
		return
	}
	for _, faultTarget := range want.targets {
		t.Run(faultTarget.name, func(t *testing.T) {
			if reason := s.skipStep(faultTarget); reason != "" {
				t.Skip(reason)
			}
			if faultTarget.onlyFixedTables {
				t.Skip("the step reads only tables that Service.Events does not change")
			}
			s.checkIn(bubbles(t), service, want, faultTarget)
		})
	}
}

// runner runs a function in a new bubble, and reports whether the test has not failed. This package's
// tests replace it to capture failures.
type runner func(func(t testing.TB)) (ok bool)

func bubbles(t *testing.T) runner {
	return func(f func(testing.TB)) bool {
		t.Helper()
		bubble(t, func(t *testing.T) { f(t) })
		return !t.Failed()
	}
}

func (s Scenario) checkIn(inBubble runner, service Service, want outcome, faultTarget target) {
	if s.skipReason(service, want) != "" {
		return
	}

	if s.reference != nil && !inBubble(func(t testing.TB) {
		r := newScenarioRun(t, service, want.snapshotTopic)
		r.isJob = want.isJob
		s.reference(r)
		want = r.outcome()
	}) {
		return
	}
	inBubble(func(t testing.TB) { s.check(t, service, want, faultTarget) })
}

// expectedOutcome runs the service twice without faults and returns the outcome. It fails the test
// if the two runs differ.
func expectedOutcome(t *testing.T, s Service) (want outcome, ok bool) {
	t.Helper()
	var runs [2]outcome
	for i := range runs {
		bubble(t, func(t *testing.T) { runs[i] = runWithoutFaults(t, s, runs[0].isJob) })
		if t.Failed() {
			return want, false
		}

		// Only a run shows which topics a job looks up.
		if ordered := lookupRowsFirst(s.Events, runs[i].lookupSources); !slices.Equal(ordered, s.Events) {
			s.Events = ordered
			return expectedOutcome(t, s)
		}
	}

	if topics := runs[1].unrepeatable; len(topics) > 0 {
		t.Logf("the outputs %q are NOT compared, because they depend on when the rows of a table change; test them with a stream.TestDriver", topics)
	}
	return runs[1], checkDeterministic(t, s, runs)
}

func checkDeterministic(t testing.TB, s Service, runs [2]outcome) bool {
	t.Helper()
	differences := s.compare(runs[0], runs[1], hints{}.forService(runs[0]))
	for _, difference := range differences {
		t.Errorf("the service is not deterministic: two runs without faults differ: %s", difference)
	}
	return len(differences) == 0
}

func (s Scenario) check(t testing.TB, service Service, want outcome, faultTarget target) {
	t.Helper()
	r := newScenarioRun(t, service, want.snapshotTopic)
	r.isJob, r.target = want.isJob, faultTarget
	s.run(r)
	if r.skipComparison {
		return
	}

	got := r.outcome()
	if s.resetsOffsets && want.api == handlerAPI { // no snapshot records the dead letter of a handler
		for topic, records := range got.outputs {
			got.outputs[topic] = withoutRepeatedDeadLetters(records, want.outputs[topic])
		}
	}

	var explanations hints
	if s.hints != nil {
		explanations = s.hints(want.api)
	}
	explanations = explanations.forService(want)

	// After an offset reset, the redelivered events can be late without any pause.
	pauseMadeEventLate := len(got.lateWarnings) > 0 && len(want.lateWarnings) == 0 && !s.resetsOffsets
	if pauseMadeEventLate {
		explanations = explanations.afterLateEvent()
	}

	differences := service.compare(want, got, explanations)
	if pauseMadeEventLate && len(differences) > 0 {
		t.Errorf("%s: %s", s.Name, explainLateEvent(got.lateWarnings[0], r.lastProducedAt.Sub(r.createdAt)))
	}
	for _, difference := range differences {
		t.Errorf("%s: %s", s.Name, difference)
	}
}

// runWithoutFaults validates s, runs it on all events and returns the outcome. That has targets if s is known to be a job.
func runWithoutFaults(t testing.TB, s Service, isJob bool) outcome {
	t.Helper()
	if err := s.validate(); err != nil {
		t.Fatalf("%v", err)
	}

	r := newScenarioRun(t, s, "")
	m := r.start()
	r.isJob = isJob
	var targets []target
	if isJob {
		targets = r.findTargets(m)
	} else {
		r.produceRemaining()
		r.Settle(m)
	}
	r.stop(m)

	if slices.ContainsFunc(r.steps(), r.isBounded) {
		t.Fatalf("%s", boundedJobMessage)
	}
	if letters := r.describeDeadLetters(); strings.Contains(letters, "in the future") { // a test may intend that
		t.Logf("%s%s", letters, dateAdvice)
	}
	if name, found := r.idleStep(); found {
		t.Fatalf("step %q has neither state nor results, so injecting faults cannot reveal bugs in it. %sAdd events that reach the step. "+
			"Steps wait for the time of the slowest partition, so end Service.Events with a later event in every partition of every source, or set Service.Partitions to 1", name, r.describeDeadLetters())
	}

	r.logUntestedTicks()

	o := r.outcome()
	o.targets = targets
	var snapshots []*kgo.Record
	if !s.Stateless {
		for _, step := range r.steps() {
			snapshots = append(snapshots, r.Read(r.snapshotTopic(step))...)
		}
	}
	if err := s.checkComparable(o, snapshots); err != nil {
		t.Fatalf("%v", err)
	}
	return o
}
