package oracle

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/probe"
	"github.com/kafkafence/persistence/internal/testing/randomrun"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/stream"
)

var (
	driverSeeds  = flag.Uint64("seeds", 15, "the number of jobs in the test driver, for each of the conditions")
	clusterSeeds = flag.Uint64("cluster-seeds", 1, "the number of jobs on a cluster, for each of the conditions")
	exact        = flag.Bool("exact", false, "also fail on the known differences from the queries")
)

// forRandomJobs runs a subtest named CONDITIONS/SEED for each job.
func forRandomJobs(t *testing.T, all []conditions, seeds uint64, test func(*testing.T, *rand.Rand, plan, tally)) {
	for i, c := range all {
		t.Run(c.Name, func(t *testing.T) {
			seen := make(tally)
			for seed := range faketest.Seeds(seeds) {
				t.Run(fmt.Sprint(seed), func(t *testing.T) {
					r := rand.New(rand.NewPCG(seed, uint64(hash(c.Name))))
					p := randomPlan(r, c)
					if (i+int(seed))%2 == 0 {
						p.Routes = new(routes)
					}
					t.Cleanup(func() {
						if t.Failed() {
							t.Log(p)
						}
					})
					test(t, r, p, seen)
				})
			}

			for _, what := range slices.Sorted(maps.Keys(seen)) {
				t.Log(seen[what], what)
			}
		})
	}
}

func TestRandomJobsEqualBatchQueriesInTheTestDriver(t *testing.T) {
	forRandomJobs(t, allConditions, *driverSeeds, func(t *testing.T, r *rand.Rand, p plan, seen tally) {
		driver, err := stream.NewTestDriver(p.job())
		require.NoError(t, err)
		events := randomTraffic(r, p, 8)
		o := newOutcome(events)

		for _, call := range splitIntoCalls(r, p, events) {
			require.NoError(t, driver.SendRecords(records(p, call)...))
		}
		readDriver(t, p, driver, o)
		check(t, p, o, events[len(events)-1].At, make(tally))

		require.NoError(t, driver.EndInput())
		readDriver(t, p, driver, o)
		check(t, p, o, endOfTime, seen)
	})
}

// splitIntoCalls divides the events among calls of a driver. With zero options, the end of a call stands for a pause of
// several seconds, so an older event in the next call would be delayed by more than maxDisorder.
func splitIntoCalls(r *rand.Rand, p plan, events []event) (calls [][]event) {
	var newest int64
	start := 0
	for i, e := range events[:len(events)-1] {
		newest = max(newest, e.At)
		overtaken := func(e event) bool { return e.At <= newest && !isDelayed(e.row) }
		if p.zeroOptions() && slices.ContainsFunc(events[i+1:], overtaken) {
			continue
		}

		if r.IntN(4) == 0 {
			calls = append(calls, events[start:i+1])
			start = i + 1
		}
	}
	return append(calls, events[start:])
}

func readDriver(t *testing.T, p plan, driver *stream.TestDriver, o *outcome) {
	for _, topic := range p.outputs() {
		results, err := stream.Results[row](driver, topic)
		require.NoError(t, err)
		for _, result := range results {
			o.topics[topic] = append(o.topics[topic], result.Value)
		}
	}

	o.late = append(o.late, driver.Late()...)
	for _, cause := range driver.DeadLetters() {
		o.deadLetters = append(o.deadLetters, cause.Error())
	}
}

// resultTimeout is how long results may take without further input, in virtual time. It includes a takeover after a crash.
const resultTimeout = 20 * time.Second

func TestRandomJobsEqualBatchQueriesOnACluster(t *testing.T) {
	all := allConditions
	if testing.Short() {
		all = all[:1]
	}
	forRandomJobs(t, all, *clusterSeeds, func(t *testing.T, r *rand.Rand, p plan, seen tally) {
		events := randomTraffic(r, p, 3)
		o := newOutcome(events)

		var errs []error
		persistencetest.Bubble(t, 2+r.Int32N(2), func(c *persistencetest.Cluster) {
			c.SetInputs(p.Sources...)
			for _, topic := range p.outputs() {
				c.CreateTopic(topic)
			}

			// The producers do not wait for the members.
			produced := make(chan error, 1)
			options := c.Kafka()
			go func() { produced <- produce(options, p, events) }()
			group, err := runWithFaults(r, p, c, events)
			errs = append(errs, err, <-produced)

			time.Sleep(resultTimeout) // waiting only for the expected results would miss surplus ones
			if p.Routes != nil && p.DeadLetters {
				errs = append(errs, redriveRoutes(r, p, c, group))
				o.redriven = true
			}
			errs = append(errs, readCluster(p, c, o))
			errs = append(errs, group.StopAll())
		})

		require.NoError(t, errors.Join(errs...))
		check(t, p, o, events[len(events)-1].At, seen)
	})
}

func (p plan) run(ctx context.Context, opts ...persistence.Option) error {
	return probe.RunJob(ctx, uint64(len(p.Steps)), p.job(), append(opts, persistence.Logger(slog.New(slog.DiscardHandler)))...)
}

// sleepUntil advances the virtual time to a point of the plan, in Unix milliseconds.
func sleepUntil(at int64) { time.Sleep(time.Until(time.UnixMilli(at))) }

// produce writes each event at the time of its arrival.
func produce(options []kgo.Opt, p plan, events []event) error {
	client, err := kgo.NewClient(append(options, kgo.ProducerLinger(0))...)
	if err != nil {
		return err
	}
	defer client.Close()

	for i, record := range records(p, events) {
		sleepUntil(events[i].arrival)
		if err := client.ProduceSync(context.Background(), record).FirstErr(); err != nil {
			return err
		}
	}
	return nil
}

// runWithFaults starts a member when none, half or all of the events have arrived. It then injects two faults, each shortly
// after an event.
func runWithFaults(r *rand.Rand, p plan, c *persistencetest.Cluster, events []event) (*randomrun.Group, error) {
	next := faketest.Pick(r, 0, len(events)/2, len(events)/2, len(events)-1)
	sleepUntil(events[next].arrival)
	group := randomrun.NewGroup(r, func() *persistencetest.Member { return c.Start(p.run) })
	group.Join()

	for range 2 {
		next += r.IntN(len(events) - next)
		sleepUntil(events[next].arrival)
		time.Sleep(millis(r.Int64N(4000))) // varies how far the member gets with the event

		if err := group.InjectFault(); err != nil {
			return group, err
		}
	}
	return group, nil
}

func readCluster(p plan, c *persistencetest.Cluster, o *outcome) error {
	o.late = c.Read(jobName + ".late")
	if p.DeadLetters {
		for _, record := range c.Read(jobName + ".dead-letters") {
			o.deadLetters = append(o.deadLetters, header(record, "kafka_dlt-exception-message"))
		}
	}

	for _, topic := range p.outputs() {
		for _, record := range c.Read(topic) {
			var result row
			if err := json.Unmarshal(record.Value, &result); err != nil {
				return err
			}
			o.topics[topic] = append(o.topics[topic], result)
		}
	}
	return nil
}
