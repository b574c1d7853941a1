package relational

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/stream"
)

// The jobs in this file get traffic for which final results and AsOf need time settings. They have none.

// resultDelay is how long a running job may take for a result, in virtual time. It is less than a source's default wait.
const resultDelay = 2 * time.Second

// everyday is a cluster with the sources "in" and "table", and the outputs "pairs", "counts" and "totals".
type everyday struct {
	*persistencetest.Cluster
	t        *testing.T
	producer *producer
	history  history
	log      faketest.Log
}

// runEveryday runs a test, and requires that its job has reported nothing.
func runEveryday(t *testing.T, inputPartitions int32, test func(*everyday)) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		e := &everyday{Cluster: c, t: t, producer: newProducer(c)}
		defer e.producer.Close()
		e.producer.createTopic("in", inputPartitions, "delete")
		e.producer.createTopic("table", 3, "compact")
		c.CreateTopic("pairs")
		c.CreateTable("counts")
		c.CreateTable("totals")

		test(e)
		assert.Empty(t, values(c.Read(jobName+".late")))
		assert.Empty(t, e.log.Lines("level=WARN"))
	})
}

func (e *everyday) start(build func(*stream.Job, stream.Keyed[string, row])) {
	job := stream.NewJob(jobName, stream.Config{})
	build(job, stream.By(stream.From(job, "in", stream.Source[row]{}), func(r row) string { return r.Key }))
	e.Settle(e.Start(func(ctx context.Context, opts ...persistence.Option) error {
		return job.Run(ctx, append(opts, persistence.Logger(e.log.Logger()))...)
	}))
}

// write sends a record whose timestamp has the given age.
func (e *everyday) write(topic, key string, age time.Duration) {
	w := written{Key: key, Version: len(e.history) + 1, topic: topic, at: time.Now().Add(-age).Truncate(time.Millisecond).UTC()}
	w.position = w.Version
	e.history = append(e.history, w)
	e.producer.send(&kgo.Record{Topic: topic, Key: []byte(key), Value: []byte(text(w.row)), Timestamp: w.at})
}

func lookUpRows(job *stream.Job, events stream.Keyed[string, row]) {
	stream.Lookup("lookup", events, stream.FromTable(job, "table", stream.TableTopic[string, row]{})).To("pairs", nil, nil)
}

// checkPairs requires each event to have the row from when it was written, or from the job's start if that was later.
func (e *everyday) checkPairs(recordsAtStart int) {
	time.Sleep(resultDelay)

	var want []string
	for _, event := range e.history.of("in") {
		current := e.history[:max(event.Version, recordsAtStart)].query(&table{kind: fromTable, topic: "table"})
		want = append(want, text(pair{Left: &event.row, Right: find(current, event.Key)}))
	}
	assert.ElementsMatch(e.t, want, values(e.Read("pairs")))
}

func countPerMinute(_ *stream.Job, events stream.Keyed[string, row]) {
	stream.UpdatingCount("count", events, window.Tumbling(time.Minute, 0)).To("counts", nil)
}

func (e *everyday) checkCounts() {
	time.Sleep(resultDelay)

	want := make(map[string]string)
	for w, sum := range e.history.windows(&table{topic: "in", size: time.Minute, advance: time.Minute}) {
		want[text(w)] = text(sum.Count)
	}
	assert.Equal(e.t, want, lastValues(e.Read("counts")))
}

func TestEventsDoNotWaitForATableThatRarelyChanges(t *testing.T) {
	runEveryday(t, 6, func(e *everyday) {
		e.write("table", "a", 30*day)
		e.write("table", "b", 80*day)
		e.start(lookUpRows)

		for _, key := range keys {
			e.write("in", key, 0)
		}
		e.checkPairs(0)

		time.Sleep(3 * time.Minute)   // both topics are quiet
		e.write("table", "a", 90*day) // the last record counts, although it has the oldest timestamp
		e.write("in", "a", 0)
		e.checkPairs(0)
	})
}

func TestABacklogFindsRowsThatWereLoadedAfterIt(t *testing.T) {
	runEveryday(t, 1, func(e *everyday) {
		for _, key := range keys {
			e.write("in", key, time.Hour)
		}
		for _, key := range keys {
			e.write("table", key, 0)
		}

		e.start(lookUpRows)
		e.checkPairs(len(e.history))
	})
}

func TestCountsDoNotWaitForQuietPartitions(t *testing.T) {
	runEveryday(t, 12, func(e *everyday) {
		e.start(countPerMinute)
		for i := range 6 {
			e.write("in", keys[i%2], 0)
			e.checkCounts()
			time.Sleep(20 * time.Second) // three events for each window
		}
	})
}

func TestDelayedEventsCountInTheirOwnWindows(t *testing.T) {
	runEveryday(t, 2, func(e *everyday) {
		random := rand.New(rand.NewPCG(1, 0))
		e.start(countPerMinute)
		for range 4 {
			for range 30 {
				e.write("in", faketest.Pick(random, keys...), faketest.Pick(random, 0, 0, time.Minute, 4*time.Minute, 23*time.Hour))
			}
			e.checkCounts()
			time.Sleep(20 * time.Second) // the load spans several windows
		}
	})
}

func TestViewsReadATableOfWindowsAndItsRollUp(t *testing.T) {
	runEveryday(t, 2, func(e *everyday) {
		e.start(func(_ *stream.Job, events stream.Keyed[string, row]) {
			sessions := stream.UpdatingCount("sessions", events, window.Sessions(time.Hour, 0))
			sessions.To("counts", nil)
			stream.Regroup("by-length", sessions,
				func(_ windowKey, length int64) (int64, bool) { return length, true },
				func(sum, _ int64, sign int) int64 { return sum + int64(sign) }).To("totals", nil)
		})
		ctx, cancel := context.WithCancel(context.Background())
		defer cancel()
		sessions := e.startView(ctx, "counts")
		byLength := e.startView(ctx, "totals")

		visitAt := func(hour int) {
			e.write("in", "ann", time.Since(time.Date(1999, time.December, 31, hour, 0, 0, 0, time.UTC)))
			time.Sleep(resultDelay)
		}
		session := func(start, end int) string {
			return fmt.Sprintf(`{"Key":"ann","Start":"1999-12-31T%d:00:00Z","End":"1999-12-31T%d:00:00Z"}`, start, end)
		}

		visitAt(10)
		visitAt(12)
		assert.Equal(t, map[string]int64{session(10, 10): 1, session(12, 12): 1}, maps.Collect(sessions.All()))
		assert.Equal(t, map[string]int64{"1": 2}, maps.Collect(byLength.All()))

		visitAt(11)
		assert.Equal(t, map[string]int64{session(10, 12): 3}, maps.Collect(sessions.All()))
		assert.Equal(t, map[string]int64{"3": 1}, maps.Collect(byLength.All()))
	})
}

func (e *everyday) startView(ctx context.Context, topic string) *flow.View[int64] {
	view := must(flow.NewView(flow.ViewConfig[int64]{Topic: topic, Codec: flow.JSON[int64](1), Logger: e.log.Logger()}))
	go view.Run(ctx, e.Kafka()...)
	assert.NoError(e.t, view.Ready(ctx))
	return view
}
