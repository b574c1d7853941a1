package persistencetest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

type (
	pageCount = stream.Windowed[string, int64]
	totalKey  = stream.Key[string, int64, int64]
	totalFold = func(*totalKey, stream.Event[pageCount]) error
)

func addToTotal(k *totalKey, e stream.Event[pageCount]) error {
	k.State += e.Value.Value
	k.Emit(k.State)
	return nil
}

// visitsJob counts the visits of each page and minute, and folds the counts of all pages into one total.
func visitsJob(config stream.Config, total totalFold) *stream.Job {
	config.DeadLetters = true
	job := stream.NewJob("pages", config)
	visits := stream.From(job, "visits", stream.Source[string]{Grace: time.Second})
	counts := stream.Count("counts", stream.By(visits, func(page string) string { return page }), window.Tumbling(time.Minute, 0))
	stream.Fold("total", stream.By(counts, func(pageCount) string { return "all" }), total, nil).To("totals", nil, nil)
	return job
}

// visitsStart is long after the start of the virtual clock, like the dates in most tests.
var visitsStart = time.Date(2024, 12, 31, 23, 0, 0, 0, time.UTC)

// visitsIn returns two visits in the given minute, one in each of two partitions.
func visitsIn(minute int) (all []*kgo.Record) {
	for i, user := range []string{"a", "d"} {
		all = append(all, &kgo.Record{Topic: "visits", Key: []byte(user), Value: fmt.Appendf(nil, `"page%d"`, i),
			Timestamp: visitsStart.Add(time.Duration(minute)*time.Minute + 30*time.Second)})
	}
	return all
}

// visitsService has visits in six minutes, with a late one and one that cannot be decoded.
func visitsService(run Run) Service {
	undecodable := visitsIn(3)[0]
	undecodable.Value = []byte("{")
	events := slices.Concat(visitsIn(0), visitsIn(1), visitsIn(2), visitsIn(3), visitsIn(0)[:1], []*kgo.Record{undecodable}, visitsIn(4), visitsIn(5))
	return Service{Run: run, Events: events, Outputs: []string{"totals"}}
}

func withStepStores(config stream.Config) stream.Config {
	config.StepOptions = func(string) []persistence.Option {
		return []persistence.Option{persistence.LocalStore(productionStore{})}
	}
	return config
}

// checkOneStepEach is like Check, but saves time by aiming each scenario at only one step, in rotation.
func checkOneStepEach(t *testing.T, s Service) {
	want, ok := expectedOutcome(t, s)
	require.True(t, ok)
	all := want.targets
	for i, scenario := range Scenarios() {
		if scenario.skipStep != nil {
			apply := slices.DeleteFunc(slices.Clone(all), func(faultTarget target) bool { return scenario.skipStep(faultTarget) != "" })
			want.targets = apply[i%len(apply):][:1]
		}
		t.Run(scenario.Name, func(t *testing.T) { scenario.checkSteps(t, s, want) })
	}
}

func TestACorrectJobPasses(t *testing.T) {
	if testing.Short() {
		t.Skip("runs all scenarios")
	}
	t.Parallel()
	checkOneStepEach(t, visitsService(visitsJob(stream.Config{}, addToTotal).Run))
}

// jobFailures runs a job without faults, and then in one scenario that aims at the named step.
func jobFailures(t *testing.T, name, step string, s Service) []string {
	t.Helper()
	var want outcome
	require.Empty(t, failures(t, func(t testing.TB) { want = runWithoutFaults(t, s, true) }))
	scenario := Scenarios()[slices.IndexFunc(Scenarios(), func(s Scenario) bool { return s.Name == name })]
	faultTarget := want.targets[slices.IndexFunc(want.targets, func(t target) bool { return t.name == step })]
	return failures(t, func(t testing.TB) { scenario.check(t, s, want, faultTarget) })
}

func TestMistakesInTheLastStepOfAJobAreFound(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	t.Run("state in a variable", func(t *testing.T) {
		messages := jobFailures(t, "crash after the end", "total", visitsService(func(ctx context.Context, opts ...persistence.Option) error {
			var total atomic.Int64
			return visitsJob(stream.Config{}, func(k *totalKey, e stream.Event[pageCount]) error {
				k.State = total.Add(e.Value.Value)
				return nil
			}).Run(ctx, opts...)
		}))
		require.Contains(t, strings.Join(messages, "\n"), `key "pages.total/all" has state`)
	})
	t.Run("a separate producer", func(t *testing.T) {
		var cluster *Cluster
		s := visitsService(visitsJob(stream.Config{}, func(k *totalKey, e stream.Event[pageCount]) error {
			k.State += e.Value.Value
			return cluster.env.Admin.ProduceSync(context.Background(), &kgo.Record{Topic: "totals", Value: fmt.Append(nil, k.State)}).FirstErr()
		}).Run)
		s.Setup = func(c *Cluster) { cluster = c }
		require.Contains(t, strings.Join(jobFailures(t, "crash before the end", "total", s), "\n"), "which is a duplicate")
	})
}

// The table's rows all come first, so its steps have no work after the first third.
func TestAFaultReachesAStepThatWorksOnlyAtFirst(t *testing.T) {
	t.Parallel()
	job := stream.NewJob("two", stream.Config{})
	var calls atomic.Int64
	stream.Fold("rows", stream.ByRecordKey(stream.From(job, "table", stream.Source[int]{})), func(k *stream.Key[string, int, int], e stream.Event[int]) error {
		k.State = int(calls.Add(1))
		k.Emit(k.State)
		return nil
	}, nil, stream.AnyOrder()).To("out", nil, nil)
	stream.From(job, "other", stream.Source[int]{}).To("out", nil, nil)
	s := Service{Run: job.Run, Events: events(6), Outputs: []string{"out"}, Setup: func(*Cluster) { calls.Store(0) }}
	for _, e := range s.Events {
		e.Topic = "other"
	}
	s.Events[0].Topic = "table"
	require.Contains(t, strings.Join(jobFailures(t, "crash before the end", "rows", s), "\n"), `key "two.rows/k0" has state "2", want "1"`)
}

func TestJobsThatCannotBeCheckedAreRefused(t *testing.T) {
	t.Parallel()
	oneMinute := visitsService(visitsJob(stream.Config{}, addToTotal).Run)
	oneMinute.Events = slices.Repeat(visitsIn(0), 3)
	for want, s := range map[string]Service{
		"the job is bounded":                         visitsService(visitsJob(stream.Config{Bounded: true}, addToTotal).Run),
		`step "total" has neither state nor results`: oneMinute,
	} {
		messages := failures(t, func(t testing.TB) { runWithoutFaults(t, s, false) })
		require.Len(t, messages, 1)
		require.Contains(t, messages[0], want)
	}
}

func TestAJobsOutcomeHasAllStepsAndReports(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T) {
		o := runWithoutFaults(t, visitsService(visitsJob(stream.Config{}, addToTotal).Run), false)
		require.Equal(t, "10", o.state["pages.total/all"])
		require.Contains(t, o.state, "pages.counts/page0")
		for topic, want := range map[string]int{"totals": 10, "pages.late": 1, "pages.dead-letters": 1} {
			require.Len(t, o.outputs[topic], want, topic)
		}
	})
}

// Each Settle must wait for the watermarks and timers of all steps, also while a crash delays them.
func TestAJobSettlesAndKeepsItsStoresThroughACrash(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	Bubble(t, 2, func(c *Cluster) {
		c.SetInputs("visits")
		c.CreateTopic("totals")
		var restored atomic.Int64
		run := withOptions(visitsJob(withStepStores(stream.Config{Partitions: 3}), addToTotal).Run,
			persistence.WithTrace(persistence.Trace{RecoveryDone: func(i persistence.RecoveryInfo) { restored.Add(max(i.Records-1, 0)) }})) // a takeover writes its position
		m := c.Start(run)
		for minute := range 4 {
			if minute == 3 {
				time.Sleep(2 * time.Second)
				m.Crash()
				m = c.Start(run)
			}
			c.Produce(visitsIn(minute)...)
			c.Settle(m)
			require.Len(c.env, c.Read("totals"), 2*minute)
			require.EqualValues(c.env, minute+1, c.Committed(0))
		}
		require.Equal(c.env, "6", c.State()["pages.total/all"])
		require.Zero(c.env, restored.Load())
	})
}

func TestSettleWaitsForTheEndOfABoundedJob(t *testing.T) {
	t.Parallel()
	Bubble(t, 2, func(c *Cluster) {
		c.CreateTopic("totals")
		c.Produce(visitsIn(0)...)
		m := c.Start(visitsJob(stream.Config{Bounded: true}, addToTotal).Run)
		c.Settle(m)
		require.Len(c.env, c.Read("totals"), 2)
		require.NoError(c.env, m.Wait())
	})
}

func TestSettleReportsTheStepThatFailed(t *testing.T) {
	t.Parallel()
	messages := failures(t, func(t testing.TB) {
		job := stream.NewJob("failing", stream.Config{})
		stream.Fold("last", stream.By(stream.From(job, "visits", stream.Source[string]{}), func(page string) string { return page }),
			func(*stream.Key[string, int, int], stream.Event[string]) error { return errors.New("no such page") }, nil, stream.AnyOrder()).To("out", nil, nil)
		c := newCluster(t, 1)
		c.CreateTopic("out")
		c.Produce(visitsIn(0)...)
		c.Settle(c.Start(job.Run))
	})
	require.Contains(t, strings.Join(messages, "\n"), "no such page")
}

// The idle timeout keeps the step's clock moving, so the events stay in its queue for as long as they can.
func TestSettleOutlastsQueuedEventsAndReadUnpacksThem(t *testing.T) {
	Bubble(t, 1, func(c *Cluster) {
		c.SetInputs("visits")
		job := stream.NewJob("j", stream.Config{})
		visits := stream.From(job, "visits", stream.Source[string]{Wait: time.Hour, IdleTimeout: time.Second})
		stream.Fold("f", stream.By(visits, func(page string) string { return page }), func(*totalKey, stream.Event[string]) error { return nil }, nil).
			To("out", nil, nil)
		c.CreateTopic("out")
		events := slices.Repeat([]*kgo.Record{{Value: []byte(`"page"`)}}, 1100)
		c.Produce(events...)

		began := time.Now()
		c.Settle(c.Start(job.Run))
		require.Greater(t, time.Since(began), 10*time.Second, "the queue of a quiet link is stored after ten seconds")
		require.Len(t, c.Read("j.f.in.source-visits"), len(events))
	})
}

// The table's rows are all in the first third, so a fault in its step strikes while two thirds of the events remain.
func TestAllEventsAreProducedAfterAnEarlyFault(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	s := lookupService(visitsPerRegion(regionOrNone).Run)
	s.Events = tableRecords("customers:ann=north visits:ann=a visits:ann=b visits:ann=c visits:ann=d visits:ann=e")
	s.Partitions = 1

	for _, name := range []string{"stale owner", "generation moves", "failed writes"} {
		t.Run(name, func(t *testing.T) { require.Empty(t, jobFailures(t, name, "regions-table", s)) })
	}
}
