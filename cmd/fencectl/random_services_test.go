package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/stream"
)

// failingAmount is the amount on which a broken service fails.
const failingAmount = 2

// randomService is a job, a flow or a loop with one member.
type randomService struct {
	name    string
	isJob   bool
	input   string   // of a job, only the topic with the visits
	groups  []string // those whose state has the partitions of the visits
	outputs []checkedOutput
	run     func(context.Context, ...persistence.Option) error

	hasGrace bool // the job has Source.Grace instead of Source.Wait, and runs with followsFuture

	network *kit.Network
	broken  atomic.Bool
	stop    func()
}

func (s *randomService) check(f fact) error {
	if s.broken.Load() && f.Amount == failingAmount {
		return errBroken
	}
	return nil
}

func (s *randomService) deadLetters() string { return s.name + ".dead-letters" }

func (r *randomRun) startAll(services []*randomService, more ...persistence.Option) {
	for _, s := range services {
		options := append(r.options(), more...)
		if !s.hasGrace {
			options = append(options, ignoresFuture)
		}
		if r.needs("resolve") {
			s.network = r.NewNetwork()
			options = append(options, persistence.Kafka(s.network.Opt()), persistence.RepairMarkers(false))
		}

		ctx, cancel := context.WithCancel(r.Ctx)
		var running sync.WaitGroup
		running.Go(func() { assert.NoError(r, s.run(ctx, options...), s.name) })
		s.stop = func() {
			cancel()
			running.Wait()
		}
		r.Cleanup(s.stop)
	}
}

func (r *randomRun) stopAll(services []*randomService) {
	for _, s := range services {
		s.stop()
	}
}

func (r *randomRun) jobs() []*randomService {
	return slices.DeleteFunc(slices.Clone(r.services), func(s *randomService) bool { return !s.isJob })
}

// resultKind says what an output contains.
type resultKind string

const (
	runningCounts resultKind = "totals"  // for each visit, the number of its key's visits so far
	windowCounts  resultKind = "windows" // for each key and minute, the final number of visits
	sortedVisits  resultKind = "sorted"  // each visit when its wait is over, with its position in its key's time order
	latestPrices  resultKind = "latest"  // the changes of each key's price
)

func countResult(key string, count int) fact { return fact{fmt.Sprint(key, " #", count), 1} }

func timedResult(key string, at time.Time, amount int) fact {
	return fact{key + " " + at.UTC().Format(time.RFC3339Nano), amount}
}

// checkedOutput is a topic of facts.
type checkedOutput struct {
	topic string
	kind  resultKind

	// sawFuture is set once a wrong time has ended the step's waits. No command can take back the results that the step has emitted
	// then. Results can therefore be early, out of order or in two parts, but each visit must still count once, at its own time.
	sawFuture bool
}

func (r *randomRun) addOutput(s *randomService, step string, kind resultKind) string {
	topic := s.name + "-" + step
	r.CreateTopic(topic, 1, nil)
	s.outputs = append(s.outputs, checkedOutput{topic: topic, kind: kind})
	return topic
}

// isDue reports whether the wait for a result is over.
func (o checkedOutput) isDue(r *randomRun, result fact) bool {
	if o.kind != windowCounts && o.kind != sortedVisits {
		return true
	}

	at, err := time.Parse(time.RFC3339Nano, strings.Fields(result.Key)[1])
	require.NoError(r, err)
	return at.Add(roundWait).Before(r.eventTime)
}

// summarize reduces results to what must be equal in all runs.
func (o checkedOutput) summarize(results []fact) map[string]int {
	summary := make(map[string]int)
	for _, result := range results {
		switch {
		case o.kind == latestPrices:
			summary[result.Key] = result.Amount
		case o.kind == sortedVisits && o.sawFuture:
			summary[result.Key]++
		case o.kind == windowCounts && o.sawFuture:
			summary[result.Key] += result.Amount
		default:
			summary[fmt.Sprint(result)]++
		}
	}
	return summary
}

func (o checkedOutput) read(r *randomRun) map[string]int {
	var results []fact
	for _, record := range r.Read(o.topic, 0) {
		result, err := factOf(record)
		require.NoError(r, err)

		isExcused := o.sawFuture && !o.isDue(r, result)
		if !isExcused && !strings.HasPrefix(result.Key, futureKey) {
			results = append(results, result)
		}
	}
	return o.summarize(results)
}

// expected computes the results from the input.
func (o checkedOutput) expected(r *randomRun) map[string]int {
	if o.kind == latestPrices {
		return o.summarize(r.sent.prices)
	}

	var results []fact
	perKey, perWindow := make(map[string]int), make(map[string]int)
	for _, visit := range slices.SortedFunc(slices.Values(r.sent.visits), func(a, b timedFact) int { return a.at.Compare(b.at) }) {
		perKey[visit.Key]++
		switch o.kind {
		case runningCounts:
			results = append(results, countResult(visit.Key, perKey[visit.Key]))
		case sortedVisits:
			results = append(results, timedResult(visit.Key, visit.at, perKey[visit.Key]))
		case windowCounts:
			end := visit.at.Truncate(time.Minute).Add(time.Minute)
			perWindow[timedResult(visit.Key, end, 0).Key]++
		}
	}
	for key, count := range perWindow {
		results = append(results, fact{key, count})
	}

	return o.summarize(slices.DeleteFunc(results, func(result fact) bool { return !o.isDue(r, result) }))
}

func (r *randomRun) addServices() {
	hasGrace := r.seed%4 == 1 || r.seed%4 == 2 // each value meets both partition counts
	r.addRandomJob("j", hasGrace, runningCounts, windowCounts, sortedVisits, latestPrices)
	r.addRandomJob("k", !hasGrace, faketest.Pick(r.inputs, runningCounts, windowCounts, sortedVisits), latestPrices)

	r.addFoldFlow("totals", r.visitsFor("totals"), runningCounts)
	r.addFoldFlow("latest", "prices", latestPrices)
	r.addWindowFlow("windows", r.visitsFor("windows"))
	if r.needs("repartition") {
		r.addPointsLoop("points", r.visitsFor("points"))
	}
}

// visitsFor returns the input of a flow or loop that counts visits. As the runbook warns, only jobs can share a topic of events
// that a redrive writes to. Any other reader would get the replayed events twice, so the command refuses.
func (r *randomRun) visitsFor(name string) string {
	if r.needs("redrive") || r.needs("reset-time") {
		return r.copyVisits(name + "-visits")
	}
	return "visits"
}

func (r *randomRun) addJob(name string) (*randomService, *stream.Job) {
	job := stream.NewJob(name, stream.Config{DeadLetters: true, Partitions: faketest.Pick[int32](r.inputs, 1, 2)})
	s := &randomService{name: name, isJob: true, input: "visits", run: job.Run}
	r.services = append(r.services, s)
	return s, job
}

// addRandomJob adds a job with a step of each given kind. A step reads its source either itself or through a link.
func (r *randomRun) addRandomJob(name string, hasGrace bool, kinds ...resultKind) {
	s, job := r.addJob(name)
	source := stream.Source[fact]{Wait: roundWait}
	s.hasGrace = hasGrace
	if hasGrace {
		source = stream.Source[fact]{Grace: roundWait}
	}
	visits := stream.From(job, "visits", source)

	for _, kind := range kinds {
		in := visits
		if kind == latestPrices {
			in = stream.From(job, "prices", stream.Source[fact]{})
		}
		isLinked := r.inputs.IntN(2) == 0 && r.seed > 0 // the first seed has all the steps that a repartition can move
		r.Logf("step %s.%s: linked %t, grace %t", name, kind, isLinked, hasGrace)

		// Without a link, the function runs only when the visit's wait is over. No replay could then restore the order.
		canFail := isLinked || kind != sortedVisits
		if canFail && r.inputs.IntN(4) > 0 {
			in = stream.TryMap(in, func(e stream.Event[fact]) (fact, error) { return e.Value, s.check(e.Value) })
		}

		switch {
		case isLinked && kind == latestPrices && r.seed%3 == 1:
			stream.Latest(string(kind), byFactKey(in), nil).To(r.addOutput(s, string(kind), kind), nil)
		case isLinked:
			r.addStep(s, kind, byFactKey(in))
		case kind == latestPrices:
			r.addStep(s, kind, stream.ByRecordKey(in))
		default:
			r.addStep(s, kind, stream.ByRecordKey(in))
			s.groups = append(s.groups, name+"."+string(kind))
		}
	}
}

func byFactKey(in stream.Stream[fact]) stream.Keyed[string, fact] {
	return stream.By(in, func(f fact) string { return f.Key })
}

func (r *randomRun) addStep(s *randomService, kind resultKind, in stream.Keyed[string, fact]) {
	name := string(kind)
	output := r.addOutput(s, name, kind)
	fold := func(k *stream.Key[string, int, fact], e stream.Event[fact]) error {
		k.State++
		if kind == sortedVisits {
			k.Emit(timedResult(k.Key, e.Time, k.State))
			return nil
		}
		k.Emit(foldResult(kind, e.Value, k.State))
		return s.check(e.Value)
	}

	switch kind {
	case windowCounts:
		counts := stream.Count(name, in, window.Tumbling(time.Minute, 0))
		stream.Map(counts, func(w stream.Windowed[string, int64]) fact { return timedResult(w.Key, w.End, int(w.Value)) }).To(output, nil, nil)
	case sortedVisits:
		stream.Fold(name, in, fold, nil).To(output, nil, nil)
	default:
		stream.Fold(name, in, fold, nil, stream.AnyOrder()).To(output, nil, nil)
	}
}

func foldResult(kind resultKind, event fact, count int) fact {
	if kind == latestPrices {
		return event
	}
	return countResult(event.Key, count)
}

// addNewcomer adds a job that reads both sources from their start.
func (r *randomRun) addNewcomer() {
	s, job := r.addJob("newcomer")
	stream.FromTable(job, "prices", stream.TableTopic[string, fact]{}).To(r.addOutput(s, "table", latestPrices), nil)

	visits := stream.From(job, "visits", stream.Source[fact]{Wait: roundWait})
	r.addStep(s, runningCounts, byFactKey(visits))
}

// addModule adds a service that is not a job.
func (r *randomRun) addModule(s *randomService, run func(context.Context, *persistence.Module) error) {
	if s.input != "prices" {
		s.groups = []string{s.name}
	}
	s.run = func(ctx context.Context, options ...persistence.Option) error {
		m, err := persistence.New(append(options, persistence.Kafka(kgo.ConsumerGroup(s.name), kgo.ConsumeTopics(s.input)),
			persistence.SnapshotTopic(s.name+".state"), persistence.CreateSnapshotTopic(-1, nil), persistence.TransactionalIDPrefix(s.name))...)
		if err != nil {
			return err
		}
		return errors.Join(run(ctx, m), m.Close(r.Ctx))
	}
	r.services = append(r.services, s)
}

func flowRunner[S any](spec flow.Spec[S]) func(context.Context, *persistence.Module) error {
	return func(ctx context.Context, m *persistence.Module) error {
		f, err := flow.New(spec)
		if err != nil {
			return err
		}
		return f.Run(ctx, m)
	}
}

func (r *randomRun) addFoldFlow(name, input string, kind resultKind) {
	s := &randomService{name: name, input: input}
	output := r.addOutput(s, "out", kind)
	r.CreateTopic(s.deadLetters(), 1, nil)

	r.addModule(s, flowRunner(flow.Spec[int]{Codec: flow.JSON[int](1), Poison: flow.DeadLetters(s.deadLetters()), Workers: faketest.Pick(r.inputs, 1, 4),
		Fold: func(_ context.Context, k *flow.Key[int], record *kgo.Record) error {
			event, err := factOf(record)
			if err != nil {
				return err
			}
			k.State++
			k.Emit(foldResult(kind, event, k.State).record(output))
			return s.check(event)
		}}))
}

func (r *randomRun) addWindowFlow(name, input string) {
	s := &randomService{name: name, input: input}
	output := r.addOutput(s, "out", windowCounts)

	spec, err := window.Count(window.Tumbling(time.Minute, roundWait), window.Final, func(w window.Result[int64]) (*kgo.Record, error) {
		return timedResult(string(w.Key), w.End, int(w.Value)).record(output), nil
	})
	require.NoError(r, err)
	r.addModule(s, flowRunner(spec))
}

// addPointsLoop adds a loop with two states for each record key: KEY, and KEY/points, which has a byte for each visit.
func (r *randomRun) addPointsLoop(name, input string) {
	s := &randomService{name: name, input: input}
	output := r.addOutput(s, "out", runningCounts)

	r.addModule(s, func(ctx context.Context, m *persistence.Module) error {
		return m.ProcessAtomically(ctx, func(record *kgo.Record) error {
			last, _, err := m.Recover(record.Context, record.Key)
			if err != nil || last.Contains(record) {
				return err
			}
			pointsKey := fmt.Appendf(nil, "%s/points", record.Key)
			points, _, err := m.Recover(record.Context, pointsKey)
			if err != nil {
				return err
			}

			last = persistence.Snapshot{Key: record.Key, Value: record.Value, SourceOffset: record.Offset}
			points = persistence.Snapshot{Key: pointsKey, Value: fmt.Appendf(nil, "%s.", points.Value), SourceOffset: record.Offset}
			result := countResult(string(record.Key), len(points.Value)).record(output)
			return m.Apply(record.Context, persistence.Batch{Snapshots: []persistence.Snapshot{last, points}, Outputs: []*kgo.Record{result}})
		})
	})
}
