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

// Service is a service under test. It has one input: test one that joins several in a [Bubble], which has
// CreateInput.
type Service struct {
	// Run runs one member of it. Required.
	Run Run
	// Events are its input, in order. At least six are required, so that something
	// can happen in their middle; the more transactions they make, the better. Those
	// without a Timestamp get one that is the same in each run: they are a millisecond
	// apart, from the clock's start on.
	Events []*kgo.Record
	// Outputs are the topics that it writes to, dead letters included. A service that leaves
	// neither records there nor snapshots is refused, since there is nothing to compare.
	Outputs []string
	// Partitions is how many the topics have; the default is 2.
	Partitions int32
	// Stateless is for a service that has no snapshots. The options have
	// persistence.Stateless then, and no snapshot topic.
	Stateless bool
	// Rest is how long the service has something to do after its last event, such as timers, or
	// state to write where a flow.Persist waits. Outcomes are compared when this time has passed.
	// An hour of it takes about a second of processor time in each run. A timer that is due
	// between events comes at another place among them when something goes wrong: let all be due
	// after them, or use [Bubble].
	Rest time.Duration
	// Equal says whether two outputs are the same, where key and value do not.
	Equal func(a, b *kgo.Record) bool
}

// Check runs the service twice without faults, and then in each scenario, as
// subtests. In the end of each, every event must be committed, and state and
// outputs must be those of the runs without faults, each output once. Outputs are
// compared without regard to their order, since that of different keys is open.
//
// Where the Doc of a scenario says that it is to be left out for a service, call the
// Check of each of the other [Scenarios] instead.
func Check(t *testing.T, s Service) {
	t.Helper()
	want, ok := expected(t, s)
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

// Scenario is one thing that can go wrong.
type Scenario struct {
	Name string
	Doc  string // what happens

	needsState bool   // it is about snapshots, or about what only they can prevent
	surplus    string // why there may be outputs too many, if not since they went past the transaction
	tell       func(k *story)
}

// Check runs the service in the scenario.
func (s Scenario) Check(t *testing.T, service Service) {
	t.Helper()
	if s.needsState && service.Stateless {
		t.Fatalf("scenario %q needs a stateful service, but Service.Stateless is set", s.Name)
	}
	if want, ok := expected(t, service); ok {
		bubble(t, func(t *testing.T) { s.check(t, service, want) })
	}
}

// expected is what two runs without faults leave, which must be the same.
func expected(t *testing.T, s Service) (want outcome, ok bool) {
	t.Helper()
	var runs [2]outcome
	for i := range runs {
		bubble(t, func(t *testing.T) { runs[i] = reference(t, s) })
		if t.Failed() {
			return want, false
		}
	}
	return runs[0], sameTwice(t, s, runs)
}

func sameTwice(t testing.TB, s Service, runs [2]outcome) bool {
	t.Helper()
	different := s.compare(runs[0], runs[1], "")
	for _, difference := range different {
		t.Errorf("the service is not deterministic: two runs without faults differ: %s", difference)
	}
	return len(different) == 0
}

// check is apart from Check so that it can be given something else than a test.
func (s Scenario) check(t testing.TB, service Service, want outcome) {
	t.Helper()
	k := newStory(t, service)
	if want.snapshots != "" {
		k.w.CreateTopic(want.snapshots, k.w.Partitions, map[string]string{"cleanup.policy": "compact"})
		k.w.State = want.snapshots
	}
	s.tell(k)
	if k.over {
		return
	}
	for _, difference := range service.compare(want, k.outcome(), s.surplus) {
		t.Errorf("%s: %s", s.Name, difference)
	}
}

// reference runs the service without faults.
func reference(t testing.TB, s Service) outcome {
	t.Helper()
	require.NotNil(t, s.Run, "Service.Run is required")
	if len(s.Events) < 6 {
		t.Fatalf("Service.Events: got %d; at least six are required so that faults can be injected between them", len(s.Events))
	}
	k := newStory(t, s)
	m := k.start()
	k.produce(len(s.Events))
	k.Settle(m)
	require.NoError(t, m.Stop())
	if k.empty(s.Outputs...) && (s.Stateless || k.empty(k.snapshots())) {
		t.Fatalf("the service wrote neither snapshots nor outputs, so there is nothing to compare; list its topics in Service.Outputs, or test it with Bubble")
	}
	return k.outcome()
}

// empty reports whether nothing was ever written to any of these topics. That a key was deleted is something.
func (k *story) empty(topics ...string) bool {
	k.Helper()
	for _, topic := range topics {
		for id := range k.w.Partitions {
			if k.w.End(topic, id) > 0 {
				return false
			}
		}
	}
	return true
}

// story is a scenario under way.
type story struct {
	*Cluster
	testing.TB
	s     Service
	began time.Time
	next  int  // event
	over  bool // there is nothing to compare
}

func newStory(t testing.TB, s Service) *story {
	began := time.Now() // the same in every bubble, before anything takes time
	c := newCluster(t, cmp.Or(s.Partitions, 2))
	c.stateless = s.Stateless
	for _, topic := range s.Outputs {
		c.CreateTopic(topic)
	}
	return &story{Cluster: c, TB: t, s: s, began: began}
}

// Eventually waits as long as the service may take. It looks less and less often, since each look
// takes processor time, and the waiting none.
func (k *story) Eventually(what string, condition func() bool) {
	k.Helper()
	bound := time.Minute + k.s.Rest
	for began := time.Now(); !condition(); time.Sleep(max(20*time.Millisecond, time.Since(began)/20)) {
		if time.Since(began) > bound {
			k.Fatalf("waiting for %s: timed out after %v of virtual time (one minute plus Service.Rest); if the service needs longer, increase Service.Rest", what, bound)
		}
	}
}

// Settle has the service rest after its last event.
func (k *story) Settle(members ...*Member) {
	k.Helper()
	k.Eventually(toSettle, func() bool { return k.settled(members) })
	if k.next == len(k.s.Events) {
		time.Sleep(k.s.Rest)
	}
}

// start starts a member. What the service sets for a group with longer timeouts does not fit here, nor what it sets
// for snapshots that are hidden for a shorter time than here.
func (k *story) start() *Member {
	return k.Start(func(ctx context.Context, opts ...persistence.Option) error {
		return k.s.Run(ctx, append(opts, persistence.RevokeTimeout(0), persistence.RecoveryStallTimeout(3*time.Minute))...)
	})
}

// produce gives the service its next events, up to n.
func (k *story) produce(n int) {
	k.Helper()
	for range min(n, len(k.s.Events)-k.next) {
		e := *k.s.Events[k.next]
		if e.Timestamp.IsZero() {
			e.Timestamp = k.began.Add(time.Duration(k.next) * time.Millisecond)
		}
		k.Produce(&e)
		k.next++
	}
}

// third is a third of the events, and the last one is what is left.
func (k *story) third() {
	k.Helper()
	n := len(k.s.Events) / 3
	if k.next == 2*n {
		n = len(k.s.Events) - k.next
	}
	k.produce(n)
}

// outcome is what a read_committed reader finds in the end.
type outcome struct {
	snapshots string // the service's own topic of them, if it has one
	state     map[string]string
	outputs   map[string][]*kgo.Record
}

func (k *story) outcome() outcome {
	k.Helper()
	o := outcome{outputs: make(map[string][]*kgo.Record)}
	if !k.s.Stateless {
		k.w.Settle()
		o.state = k.State()
		if own := k.snapshots(); own != k.w.State {
			o.snapshots = own
		}
	}
	for _, topic := range k.s.Outputs {
		o.outputs[topic] = k.Read(topic)
	}
	return o
}

// compare says what differs, for a person. surplus is why there may be outputs too many, if that is known.
func (s Service) compare(want, got outcome, surplus string) (found []string) {
	for _, key := range slices.Sorted(maps.Keys(want.state)) {
		switch value, ok := got.state[key]; {
		case !ok:
			found = append(found, fmt.Sprintf("key %q has no state, want %.200q", key, want.state[key]))
		case value != want.state[key]:
			found = append(found, fmt.Sprintf("key %q has state %.200q, want %.200q: an event was folded twice, was skipped, or saw uncommitted state", key, value, want.state[key]))
		}
	}
	for _, key := range slices.Sorted(maps.Keys(got.state)) {
		if _, ok := want.state[key]; !ok {
			found = append(found, fmt.Sprintf("key %q has state %.200q, want none", key, got.state[key]))
		}
	}
	for _, topic := range slices.Sorted(maps.Keys(want.outputs)) {
		left := slices.Clone(got.outputs[topic])
		for _, w := range want.outputs[topic] {
			i := slices.IndexFunc(left, func(g *kgo.Record) bool { return s.equal(w, g) })
			if i < 0 {
				found = append(found, fmt.Sprintf("topic %s is missing the record %q=%.200q: it was lost or has different content", topic, w.Key, w.Value))
				continue
			}
			left = slices.Delete(left, i, i+1)
		}
		for _, g := range left {
			again := slices.ContainsFunc(want.outputs[topic], func(w *kgo.Record) bool { return s.equal(w, g) })
			what, why := "which a run without faults does not produce", surplus
			if again {
				what, why = "which is a duplicate", cmp.Or(surplus, "it was produced outside its event's transaction")
			}
			if why != "" {
				what += ": " + why
			}
			found = append(found, fmt.Sprintf("topic %s has the record %q=%.200q, %s", topic, g.Key, g.Value, what))
		}
	}
	return found
}

func (s Service) equal(a, b *kgo.Record) bool {
	if s.Equal != nil {
		return s.Equal(a, b)
	}
	return bytes.Equal(a.Key, b.Key) && bytes.Equal(a.Value, b.Value)
}
