package oracle

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// conditions are the traffic and the sources' settings under which a job runs.
type conditions struct {
	Name        string
	Outages     bool // some events are delayed by up to minutes
	Wait, Grace int64
	Gates       bool // the first step and all folds are gates; with Outages, only Grace lets a query say which events pass
	Sliding     bool // the first step is a count or an aggregate, and all of those have sliding windows
}

func (c conditions) zeroOptions() bool { return c.Wait == 0 && c.Grace == 0 }

var allConditions = []conditions{
	{Name: "Disorder"},
	{Name: "Outages", Outages: true},
	{Name: "DisorderWithWait", Wait: maxDisorder},
	{Name: "OutagesWithWait", Outages: true, Wait: maxDisorder},
	{Name: "OutagesWithGrace", Outages: true, Grace: maxDisorder},
	{Name: "Gates", Gates: true},
	{Name: "GatesWithGrace", Gates: true, Outages: true, Grace: maxDisorder},
	{Name: "Sliding", Sliding: true},
	{Name: "SlidingWithOutages", Sliding: true, Outages: true},
	{Name: "SlidingWithWait", Sliding: true, Outages: true, Wait: maxDisorder},
	{Name: "SlidingWithGrace", Sliding: true, Outages: true, Grace: maxDisorder},
}

// A plan describes a job, for both the library and the queries.
type plan struct {
	conditions
	Sources     []string
	OwnTime     map[string]bool // the sources that have Source.Time
	IdleTimeout int64
	DeadLetters bool
	LocalStore  bool
	Routes      *routes // nil unless the steps also write to computed topics
	Steps       []step
	Tables      []table
}

func (p plan) step(name string) step {
	return p.Steps[slices.IndexFunc(p.Steps, func(s step) bool { return s.Name == name })]
}

type kind string

const (
	count     kind = "count"
	aggregate kind = "aggregate"
	innerJoin kind = "join"
	leftJoin  kind = "left join"
	outerJoin kind = "outer join"
	asOf      kind = "as-of join"
	total     kind = "total"
	fold      kind = "fold" // its results depend on the order of the events
	gate      kind = "gate" // a fold with two states, whose timer and most of whose events have no result
)

// A step writes its results to the topic of its name.
type step struct {
	Name          string
	Kind          kind
	Inputs        []string // one or two sources or earlier steps
	Keying        keying
	AnyOrder      bool
	Sample        int   // a filter keeps one in so many rows
	Size, Advance int64 // of time windows
	Gap           int64 // of sessions
	Difference    int64 // of sliding windows
	Before, After int64 // of a join
	Timeout       int64 // a fold's timer is due this long after the key's last event, and a gate's after it has opened

	// missedUpTo is set by check. It has the rows that count in only some of their sliding windows, with the last end that they have missed.
	missedUpTo map[string]int64
}

type keying string

const (
	by            keying = "By"
	byRecordKey   keying = "ByRecordKey"
	coPartitioned keying = "CoPartitioned"
)

func (s step) keyOf(r row) string {
	if s.Keying == by {
		return keys[hash("key"+r.ID)%len(keys)]
	}
	return r.Key
}

func (s step) keeps(r row) bool { return hash(r.ID+s.Name)%s.Sample == 0 }

func (s step) isJoin() bool { return s.Kind == innerJoin || s.Kind == leftJoin || s.Kind == outerJoin }

// lookahead is how far after a result's time an event can still change the query's result.
func (s step) lookahead() int64 {
	switch s.Kind {
	case leftJoin:
		return s.After
	case outerJoin:
		return max(s.Before, s.After)
	default:
		return s.Gap
	}
}

var sourceNames = []string{"a", "b", "c"}

func isSource(topic string) bool { return slices.Contains(sourceNames, topic) }

func randomPlan(r *rand.Rand, c conditions) plan {
	p := plan{conditions: c, OwnTime: make(map[string]bool), DeadLetters: r.IntN(3) == 0, LocalStore: r.IntN(2) == 0}
	if !c.zeroOptions() {
		p.IdleTimeout = faketest.Pick[int64](r, 0, 10_000)
	}
	for range 1 + r.IntN(3) {
		p.Steps = append(p.Steps, randomStep(r, c, p.Steps))
	}
	for i, s := range p.Steps {
		isTable := func(later step) bool { return later.Kind == asOf && later.Inputs[1] == s.Name }
		p.Steps[i].AnyOrder = s.AnyOrder && !slices.ContainsFunc(p.Steps, isTable) // the job would refuse it
	}

	p.Sources = sourcesOf(p.Steps)
	for _, name := range p.Sources {
		p.OwnTime[name] = r.IntN(2) == 0
	}
	return p
}

func sourcesOf(steps []step) (topics []string) {
	for _, name := range sourceNames {
		if slices.ContainsFunc(steps, func(s step) bool { return slices.Contains(s.Inputs, name) }) {
			topics = append(topics, name)
		}
	}
	return topics
}

func randomStep(r *rand.Rand, c conditions, earlier []step) step {
	s := step{
		Name:   fmt.Sprint("s", len(earlier)+1),
		Kind:   faketest.Pick(r, count, count, aggregate, aggregate, innerJoin, leftJoin, outerJoin, asOf, asOf, total, fold, fold, fold),
		Keying: faketest.Pick(r, by, byRecordKey),
		Sample: 1,
	}
	if c.Gates && (len(earlier) == 0 || s.Kind == fold) {
		s.Kind = gate
	}
	if c.Sliding && len(earlier) == 0 {
		s.Kind = faketest.Pick(r, count, aggregate)
	}

	switch s.Kind {
	case count, aggregate:
		if c.Sliding {
			s.Difference = faketest.Pick[int64](r, 1, 500, 1000, 4000, 30_000)
			break
		}
		if r.IntN(3) == 0 {
			s.Gap = faketest.Pick[int64](r, 1000, 4000, 15_000)
			break
		}
		s.Advance = faketest.Pick[int64](r, 2000, 10_000, 30_000)
		s.Size = faketest.Pick(r, s.Advance, s.Advance, 2*s.Advance, 5*s.Advance/2)
	case innerJoin, leftJoin, outerJoin:
		s.Before = faketest.Pick[int64](r, 0, 1000, 8000)
		s.After = faketest.Pick[int64](r, 500, 2000, 20_000)
	case total:
		s.AnyOrder = r.IntN(2) == 0
	case fold:
		s.Timeout = faketest.Pick[int64](r, 0, 0, 1000, 10_000)
	case gate:
		s.Timeout = faketest.Pick[int64](r, 500, 1000, 3000, 10_000)
	}

	first := "a"
	if len(earlier) > 0 && r.IntN(5) > 0 {
		previous := earlier[len(earlier)-1]
		first = previous.Name
		if previous.isJoin() || previous.Difference > 0 {
			// Otherwise the results multiply from step to step.
			s.Sample = 3
		}
	}
	s.Inputs = []string{first}

	pairs := s.isJoin() || s.Kind == asOf
	if pairs || r.IntN(5) < 2 {
		s.Inputs = slices.Insert(s.Inputs, r.IntN(2), faketest.Pick(r, "b", "c"))
	}
	needsLink := pairs || (s.Kind == aggregate && s.Difference > 0)
	if !needsLink && isSource(first) && r.IntN(3) == 0 {
		s.Keying = coPartitioned
	}
	return s
}

func (p plan) String() string {
	lines := []string{fmt.Sprintf("%+v OwnTime:%v IdleTimeout:%d DeadLetters:%t LocalStore:%t Routes:%t",
		p.conditions, p.OwnTime, p.IdleTimeout, p.DeadLetters, p.LocalStore, p.Routes != nil)}
	for _, s := range p.Steps {
		lines = append(lines, fmt.Sprintf("%+v", s))
	}
	return strings.Join(lines, "\n")
}
