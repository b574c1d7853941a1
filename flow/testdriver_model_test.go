package flow_test

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/model"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// modelDriver returns a driver for a program, with the record size limit of the program's modules.
func modelDriver(t *testing.T, p model.Program, inputs []string, start time.Time) *flow.TestDriver[model.State] {
	d, err := flow.NewTestDriver(p.Member("").Spec(), flow.TestConfig{Inputs: inputs, Start: start, ProducerBatchMaxBytes: model.TooLarge / 2})
	require.NoError(t, err)
	return d
}

// driverLogs returns the results that a driver has committed.
func driverLogs(t *testing.T, p model.Program, d *flow.TestDriver[model.State]) model.Logs {
	logs := model.Logs{DeadLetters: d.Outputs("dead"), Outputs: d.Outputs("out"), Sums: d.Outputs("sums"), States: make(map[string]string)}
	codec := p.Member("").Spec().Codec
	for key, state := range d.States() {
		data, err := codec.Encode(state)
		require.NoError(t, err)
		logs.States[key] = string(data)
	}
	return logs
}

func modelRecord(t *testing.T, e model.Event, inputs []string, at time.Time) *kgo.Record {
	value, err := json.Marshal(e)
	require.NoError(t, err)
	record := &kgo.Record{Topic: inputs[e.Input], Value: value, Timestamp: at}
	if e.Key != "" {
		record.Key = []byte(e.Key)
	}
	return record
}

// The driver runs the programs of TestRandomPrograms, without their real-time delays. Each change of
// membership becomes a restart.
func TestTheDriverAgreesWithTheModel(t *testing.T) {
	for seed := *modelSeed; seed < *modelSeed+faketest.Seeds(15**modelPrograms); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			p := model.Random(seed)
			p.TickSlow = 0
			inputs := []string{"first", "second", "third"}[:max(p.Inputs, 1)]
			d := modelDriver(t, p, inputs, time.Time{})
			events := make(map[string][]model.SentEvent)
			for _, s := range p.Steps {
				now := d.Now().UnixMilli()
				began := model.RoundOf(now)
				switch e := s.Event; s.Do {
				case "event":
					e.Slow = 0
					for i := range e.Timers {
						if e.Timers[i].Due != 0 {
							e.Timers[i].Due += began
						}
					}
					record := modelRecord(t, e, inputs, d.Now())
					events[e.Key] = append(events[e.Key], model.SentEvent{Event: e, Value: record.Value, At: now, Began: began, Settled: now})
					require.NoError(t, d.Send(record))
				case "sleep":
					require.NoError(t, d.Advance(time.Duration(s.For)*time.Millisecond))
				case "round":
					require.NoError(t, d.Advance(time.UnixMilli(began+model.RoundTime).Sub(d.Now())))
				case "replay":
					require.NoError(t, sealed.Open(d).Replay())
				default:
					require.NoError(t, d.Restart())
				}
			}
			require.NoError(t, p.Compare(events, driverLogs(t, p, d)))
		})
	}
}

// The model allows several outcomes where timers race with events. Here events arrive on whole seconds
// and timers are due between them, so that a real service and the driver must give identical results.
// Ticks are left to the model, because a real service's ticks depend on when it joins the group.
func TestTheDriverAgreesWithARealService(t *testing.T) {
	tier.Long(t)
	for seed := *modelSeed; seed < *modelSeed+faketest.Seeds(*modelPrograms); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) { compareWithService(t, c, seed) })
		})
	}
}

func compareWithService(t *testing.T, c *persistencetest.Cluster, seed uint64) {
	random := rand.New(rand.NewPCG(seed, 1))
	p := model.RandomService(random)
	p.Inputs, p.Stream, p.Timeless = 1+random.IntN(2), seed%2 == 0, true
	p.Every, p.TickEvery, p.Timeout, p.Backoff = 0, 0, 0, 1
	service := &modelRun{program: program(p), c: c}
	inputs := []string{c.Input(), "second"}[:p.Inputs]
	for _, topic := range inputs[1:] {
		c.CreateInput(topic)
	}
	c.CreateTopic("out")
	c.CreateTopic("dead")

	d := modelDriver(t, p, inputs, time.Now().Truncate(time.Second).Add(time.Second))
	advance := func(by time.Duration) {
		require.NoError(t, d.Advance(by))
		require.Positive(t, time.Until(d.Now()), "the service's clock must not overtake the driver's")
		time.Sleep(time.Until(d.Now()))
		require.NoError(t, service.failure())
	}
	const joinTime = 8 * time.Second
	service.start()
	advance(joinTime)
	events := p.Events(random, "a", "b", "c")
	events.Replayed = true
	for range 40 {
		switch random.IntN(20) {
		case 0:
			require.NoError(t, service.stop())
			require.NoError(t, d.Restart())
			service.start()
			advance(joinTime)
		case 1:
			require.NoError(t, service.stop())
			c.Rewind()
			require.NoError(t, sealed.Open(d).Replay())
			service.start()
			advance(joinTime)
		default:
			e := events.Next()
			if e.Slow = 0; e.Fault == "large" {
				e.Timers = nil // a due timer could delete the state before the service writes it
			}
			for i, timer := range e.Timers {
				if timer.Due != 0 {
					e.Timers[i].Due = d.Now().UnixMilli() + timer.Due%7*1000 - 500
				}
			}
			record := modelRecord(t, e, inputs, d.Now().Add(-time.Duration(random.IntN(3))*time.Second))
			c.Produce(record)
			require.NoError(t, d.Send(record))
			advance(time.Second)
		}
	}
	require.NoError(t, service.stop())

	got := driverLogs(t, p, d)
	require.NotEmpty(t, got.Outputs)
	require.Equal(t, c.State(), got.States)
	require.Equal(t, describeByKey(c.Read("out")), describeByKey(got.Outputs))
	require.Equal(t, describeByKey(c.Read("dead")), describeByKey(got.DeadLetters))
}

// describeByKey groups records by their key, or by their state's key if they are dead letters. It omits
// the error text, which has stack traces and topic names.
func describeByKey(records []*kgo.Record) map[string][]string {
	byKey := make(map[string][]string)
	for _, r := range records {
		key := r.Key
		headers := slices.DeleteFunc(r.Headers, func(h kgo.RecordHeader) bool {
			if h.Key == "flow.key" {
				key = h.Value
			}
			return h.Key == "kafka_dlt-exception-message"
		})
		byKey[string(key)] = append(byKey[string(key)], fmt.Sprintf("%s %q", r.Value, headers))
	}
	return byKey
}
