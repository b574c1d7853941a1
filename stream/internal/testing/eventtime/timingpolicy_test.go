package eventtime

import (
	"crypto/sha256"
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/assemble"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

var updateTiming = flag.Bool("timing.update", false, "write testdata/timing.golden")

// Stored timers, snapshots and links depend on how each step treats time, so a change of this file can break a running job. It
// lists each treatment once, and ends with a hash of which step has which.
func TestTheTimeOfEachStepStaysTheSame(t *testing.T) {
	tier.Long(t)
	uses := map[string]int{}
	assignment := sha256.New()
	for _, plan := range allTimingPlans() {
		for _, line := range plan.describeSteps(t) {
			uses[line]++
			fmt.Fprintln(assignment, plan, line)
		}
	}

	var got strings.Builder
	for _, line := range slices.Sorted(maps.Keys(uses)) {
		fmt.Fprintf(&got, "%s (%d)\n", line, uses[line])
	}
	fmt.Fprintf(&got, "%x\n", assignment.Sum(nil))

	const golden = "testdata/timing.golden"
	if *updateTiming {
		require.NoError(t, os.WriteFile(golden, []byte(got.String()), 0o644))
	}
	want, err := os.ReadFile(golden)
	require.NoError(t, err)
	require.Equal(t, string(want), got.String())
}

// timingPlan is a job of one operation, and maybe a second one behind it.
type timingPlan struct {
	source, input, operation, follower string
	isBounded, isAnyOrder              bool
}

var timingSources = map[string]stream.Source[string]{
	"default":       {},
	"idle":          {IdleTimeout: time.Minute},
	"grace":         {Grace: 7 * time.Second},
	"shorter grace": {Grace: 2 * time.Second},
	"wait":          {Wait: 3 * time.Second},
	"wait and idle": {Wait: 3 * time.Second, IdleTimeout: time.Minute},
}

var timingOperations = []string{
	"fold", "timers", "aggregate", "count", "sessions", "updating", "latest", "deletions", "join", "left join", "as of", "lookup", "rows",
}

// The first operations take the option AnyOrder, and some more can read two sources without a link.
const (
	operationsWithOptions   = 3
	coPartitionedOperations = 6
)

func allTimingPlans() (plans []timingPlan) {
	for i, operation := range timingOperations {
		hasOption := i < operationsWithOptions
		for _, source := range slices.Sorted(maps.Keys(timingSources)) {
			for _, input := range []string{"one log", "two logs", "link"} {
				for _, follower := range []string{"", "fold", "count", "updating"} {
					plan := timingPlan{source: source, input: input, operation: operation, follower: follower}
					bounded, anyOrder := plan, plan
					bounded.isBounded = true
					anyOrder.isAnyOrder = true

					plans = append(plans, plan)
					if source == "default" {
						plans = append(plans, bounded)
					}
					if hasOption {
						plans = append(plans, anyOrder)
					}
				}
			}
		}
	}
	return plans
}

func (p timingPlan) job() *stream.Job {
	j := stream.NewJob("j", stream.Config{Bounded: p.isBounded, DeadLetters: true})
	keyed := func(topic string) stream.Keyed[string, string] {
		events := stream.From(j, topic, timingSources[p.source])
		switch p.input {
		case "one log":
			return stream.ByRecordKey(events)
		case "two logs":
			both := stream.ByRecordKey(stream.Merge(events, stream.From(j, topic+"2", timingSources[p.source])))
			if slices.Index(timingOperations, p.operation) >= coPartitionedOperations {
				return both
			}
			return stream.CoPartitioned(both, kgo.SaramaCompatHasher(func([]byte) uint32 { return 0 }))
		}
		return stream.By(events, func(v string) string { return v })
	}

	results, hasTime := p.addOperation(j, keyed)
	next := func() stream.Keyed[string, string] { return stream.By(results, func(v string) string { return v }) }
	switch {
	case p.follower == "fold":
		stream.Fold("next", next(), ignoreEvent, nil).To("out", nil, nil)
	case p.follower == "count" && hasTime:
		stream.Count("next", next(), window.Tumbling(time.Minute, 0)).To("out", nil, nil)
	case p.follower == "updating" && hasTime:
		stream.UpdatingCount("next", next(), window.Tumbling(time.Minute, 0)).To("out", nil)
	default:
		results.To("out", nil, nil)
	}
	return j
}

func ignoreEvent(*stream.Key[string, int, string], stream.Event[string]) error { return nil }

func asText[T any](s stream.Stream[T]) stream.Stream[string] {
	return stream.Map(s, func(T) string { return "" })
}

func (p timingPlan) addOperation(j *stream.Job, keyed func(topic string) stream.Keyed[string, string]) (results stream.Stream[string], hasTime bool) {
	var options []stream.StepOption
	if p.isAnyOrder {
		options = append(options, stream.AnyOrder())
	}
	minutes := window.Tumbling(time.Minute, 0)
	isEmpty := func(v string) bool { return v == "" }
	table := func() stream.Table[string, string] {
		return stream.FromTable(j, "rows", stream.TableTopic[string, string]{})
	}

	switch p.operation {
	case "fold":
		return stream.Fold("s", keyed("a"), ignoreEvent, nil, options...), true
	case "timers":
		return stream.Fold("s", keyed("a"), ignoreEvent, func(*stream.Key[string, int, string], string) error { return nil }, options...), true
	case "aggregate":
		return asText(stream.Aggregate("s", keyed("a"), minutes, func(n int, _ stream.Event[string]) (int, error) { return n, nil }, options...)), true
	case "count":
		return asText(stream.Count("s", keyed("a"), minutes)), true
	case "sessions":
		return asText(stream.Count("s", keyed("a"), window.Sessions(time.Minute, 0))), true
	case "updating":
		return asText(stream.UpdatingCount("s", keyed("a"), minutes).Rows()), false
	case "latest":
		return asText(stream.Latest("s", keyed("a"), nil).Rows()), false
	case "deletions":
		return asText(stream.Latest("s", keyed("a"), isEmpty).Rows()), false
	case "join":
		return asText(stream.Join("s", keyed("a"), keyed("b"), stream.Within{After: time.Minute})), true
	case "left join":
		return asText(stream.LeftJoin("s", keyed("a"), keyed("b"), stream.Within{After: time.Minute})), true
	case "as of":
		return asText(stream.AsOf("s", keyed("a"), keyed("b"), isEmpty)), true
	case "lookup":
		return asText(stream.Lookup("s", keyed("a"), table())), true
	}

	group := func(string, string) (string, bool) { return "", true }
	return asText(stream.Regroup("s", table(), group, func(n int, _ string, sign int) int { return n + sign }).Rows()), false
}

// describeSteps returns a line for each step of the job: when it is new, in a test driver, and after earlier versions have stored their layouts.
func (p timingPlan) describeSteps(t *testing.T) (lines []string) {
	jobGraph := streamtest.GraphOf(p.job())
	description, err := assemble.Describe(jobGraph)
	require.NoError(t, err, p)

	steps := jobGraph.ActiveSteps()
	traits := map[string]definition.Traits{}
	for _, s := range steps {
		traits[s.Name] = assemble.Traits(s)
	}

	otherGrace, otherOrder := p, p
	otherGrace.source = "shorter grace"
	otherOrder.isAnyOrder = !p.isAnyOrder
	otherOrder.follower = "fold" // it makes a join sort its events

	for _, earlier := range []timingPlan{p, otherGrace, otherOrder} {
		stored, err := assemble.Describe(streamtest.GraphOf(earlier.job()))
		require.NoError(t, err, earlier)
		continued, err := description.WithStoredLayout(stored, traits)
		if err != nil {
			lines = append(lines, "refused")
			continue
		}

		for i, s := range steps {
			spec, err := s.Build(continued.Steps[i])
			require.NoError(t, err, p)
			lines = append(lines, describeTime(t, s, spec))
			if earlier == p {
				lines = append(lines, describeTime(t, s, call.ForTestDriver(spec)))
			}
		}
	}
	return lines
}

func describeTime(t *testing.T, s *graph.Step, spec call.Spec) string {
	require.NoError(t, spec.Prepare())
	words := []string{s.Kind + ":"}
	add := func(isPresent bool, format string, args ...any) {
		if isPresent {
			words = append(words, fmt.Sprintf(format, args...))
		}
	}

	add(spec.Time.HasOnlyRows(), "rows")
	add(spec.Time.ReadsOneSource(), "one-log")
	add(!spec.Time.DetectsLateEvents(), "never-late")
	add(spec.Time.InOrder(), "in-order")
	add(spec.Time.InOrder() && !spec.Time.SortsNewEvents(), "draining")
	add(spec.TieOrder != nil, "ties")
	add(spec.Time.StoresDelayed(), "holds")
	add(spec.Time.KeepsClosedState(), "keeps-closed")
	add(spec.Time.Expiry() > 0, "expiry=%v", spec.Time.Expiry())
	add(spec.Wording.DropsWindows, "drops-windows")
	add(spec.TimerPoison.Topic == "", "timers-must-succeed")

	add(spec.Time.Grace() > 0, "grace=%v", spec.Time.Grace())
	add(spec.Time.Wait() > 0, "wait=%v", spec.Time.Wait())
	add(spec.Time.EndsOnWallClock(), "ends-on-wall-clock")
	add(spec.Time.OnlyDelayedLinks() != nil, "only-links=%d", len(spec.Time.OnlyDelayedLinks()))
	add(spec.Time.FollowsLog(), "follows-log")
	add(spec.Time.FiltersJumps(), "doubts-jumps")

	add(spec.Time.TimerDelay() != 0, "timer-delay=%d", spec.Time.TimerDelay())
	add(spec.Time.StoredDelay() != nil, "stored-delay=%s", spec.Time.StoredDelay())
	for _, target := range spec.LinkTargets([]consumer.Input{{Topic: s.Inputs[0].Topic}}) {
		add(true, "link(lag=%d delay=%d untimed=%v)", target.Lag, target.Delay, target.Untimed)
	}
	return strings.Join(words, " ")
}
