package oracle

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/stream"
)

// This file is the model of Source.ArrivalTime. Devices with wrong clocks send heartbeats while the job is obstructed. The job chooses
// the events' times, so the model compares the results with what the devices really did.

var arrivalSeeds = flag.Uint64("arrival-seeds", 1, "the number of jobs with ArrivalTime, for each grouping and obstacle")

const (
	devices        = 6
	beatInterval   = 3 * time.Second
	silenceLimit   = 8 * time.Second
	obstacleLength = 5 * beatInterval
	heldDevice     = "0"
	failingDevice  = "5" // it falls silent before the obstacle
)

type heartbeat struct {
	Device string
	Number int
}

// observation is a call of the fold. Number is 0 for the timer.
type observation struct {
	heartbeat
	KeyTime, EventTime time.Time
}

type beatCount = stream.Windowed[string, int64]

// fleet is one run of the model.
type fleet struct {
	t        *testing.T
	r        *rand.Rand
	c        *persistencetest.Cluster
	grouping string
	sources  []string
	skews    []time.Duration // by device

	member  *persistencetest.Member
	network *faketest.Breaker
	isHeld  atomic.Bool
	sent    map[string]int // by device
	glitch  time.Duration  // is added to the next right timestamp
}

// obstacles keep the job from reading or committing for longer than silenceLimit, while the devices go on.
var obstacles = map[string]func(*fleet){
	"downtime": func(f *fleet) {
		f.glitch = obstacleLength - beatInterval // inside the outage, so that only the order of the log contradicts it
		f.during(func() { require.NoError(f.t, f.member.Stop()) })
		f.start()
	},
	"lost network": func(f *fleet) {
		f.during(func() { f.network.Break(0, errors.New("the network is down")) })
		f.network.Repair()
	},
	"open transaction": func(f *fleet) {
		client, err := kgo.NewClient(append(f.c.Kafka(), kgo.TransactionalID("other"))...)
		require.NoError(f.t, err)
		defer client.Close()

		f.during(func() {
			require.NoError(f.t, client.BeginTransaction())
			require.NoError(f.t, client.ProduceSync(context.Background(), &kgo.Record{Topic: f.sources[0], Key: []byte(heldDevice)}).FirstErr())
		})
		require.NoError(f.t, client.EndTransaction(context.Background(), kgo.TryAbort))
	},
	"held record": func(f *fleet) {
		f.during(func() { f.isHeld.Store(true) })
		f.network.Break(0, errors.New("the member has crashed"))
		f.isHeld.Store(false)
		f.during(f.member.Crash)
		f.start()
	},
}

func TestJobsWithArrivalTimeReportOnlyWhatHappened(t *testing.T) {
	groupings := []string{"ByRecordKey", "By", "CoPartitioned", "AnyOrder"}
	if testing.Short() {
		groupings = groupings[:1]
	}

	for _, grouping := range groupings {
		for obstacle, obstruct := range obstacles {
			for seed := range *arrivalSeeds {
				name := fmt.Sprintf("%s/%s/%d", grouping, obstacle, seed)
				t.Run(name, func(t *testing.T) {
					f := newFleet(t, rand.New(rand.NewPCG(seed, uint64(hash(name)))), grouping)
					f.runAndCheck(obstruct)
				})
			}
		}
	}
}

func newFleet(t *testing.T, r *rand.Rand, grouping string) *fleet {
	f := &fleet{t: t, r: r, grouping: grouping, sources: []string{"a", "b"}, sent: make(map[string]int)}
	if grouping == "ByRecordKey" || grouping == "AnyOrder" { // only the time order merges a device's sources
		f.sources = f.sources[:1]
	}

	for range devices {
		f.skews = append(f.skews, faketest.Pick(r, 0, 0, 9*time.Second, 12*time.Second, -10*time.Second, time.Hour, -time.Hour))
	}
	return f
}

func (f *fleet) runAndCheck(obstruct func(*fleet)) {
	var calls, counts, late []*kgo.Record
	persistencetest.Bubble(f.t, 1+f.r.Int32N(2), func(c *persistencetest.Cluster) {
		f.c = c
		c.SetInputs(f.sources...)
		c.CreateTopic("calls")
		c.CreateTopic("counts")

		f.start()
		f.beat(3 * beatInterval)
		obstruct(f)
		f.beat(3 * beatInterval)
		time.Sleep(2 * silenceLimit) // waiting only for the expected results would miss surplus ones

		calls, counts, late = c.Read("calls"), c.Read("counts"), c.Read(jobName+".late")
	})

	require.Empty(f.t, late)
	f.checkCounts(counts)
	f.checkCalls(calls)
}

func (f *fleet) job() *stream.Job {
	job := stream.NewJob(jobName, stream.Config{})
	from := func(topic string) stream.Stream[heartbeat] {
		return stream.From(job, topic, stream.Source[heartbeat]{ArrivalTime: true})
	}

	all := from(f.sources[0])
	for _, topic := range f.sources[1:] {
		all = stream.Merge(all, from(topic))
	}

	var beats stream.Keyed[string, heartbeat]
	if f.grouping == "ByRecordKey" {
		beats = stream.ByRecordKey(all)
	} else {
		beats = stream.By(all, func(b heartbeat) string { return b.Device })
	}

	var options []stream.StepOption
	switch f.grouping {
	case "CoPartitioned":
		beats = stream.CoPartitioned(beats, nil)
	case "AnyOrder":
		options = append(options, stream.AnyOrder())
	}

	type key = *stream.Key[string, int, observation]
	stream.Fold("silence", beats, func(k key, e stream.Event[heartbeat]) error {
		if len(e.Headers) > 0 {
			return fmt.Errorf("the event has the headers %q", e.Headers)
		}
		f.hold(k.Key)
		k.SetTimer("silent", k.Time().Add(silenceLimit))
		k.Emit(observation{e.Value, k.Time(), e.Time})
		return nil
	}, func(k key, _ string) error {
		k.Emit(observation{heartbeat{Device: k.Key}, k.Time(), k.Time()})
		return nil
	}, options...).To("calls", nil, nil)

	stream.Map(stream.Count("count", beats, window.Tumbling(2*beatInterval, 0)), func(count beatCount) beatCount {
		f.hold(count.Key)
		return count
	}).To("counts", nil, nil)
	return job
}

// hold blocks the calls of one device, so that the other devices commit ahead of the offset.
func (f *fleet) hold(device string) {
	for device == heldDevice && f.isHeld.Load() {
		time.Sleep(time.Second)
	}
}

func (f *fleet) start() {
	network := faketest.NewBreaker(f.t, f.c.Kafka())
	f.network = network
	f.member = f.c.Start(func(ctx context.Context, opts ...persistence.Option) error {
		return f.job().Run(ctx, append(opts, persistence.Logger(slog.New(slog.DiscardHandler)), persistence.Kafka(kgo.Dialer(network.Dial)))...)
	})
}

// during lets the devices go on for obstacleLength, while begin runs and afterwards.
func (f *fleet) during(begin func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		f.beat(obstacleLength)
	}()
	begin()
	<-done
}

func (f *fleet) beat(length time.Duration) {
	for range length / beatInterval {
		for i, skew := range f.skews {
			time.Sleep(beatInterval / devices)
			device := fmt.Sprint(i)
			if device == failingDevice && f.sent[device] == 2 {
				continue
			}

			// A wrong clock can fire its own key's timer if a partition has too few of its timestamps to prove it wrong.
			topic := f.sources[i%len(f.sources)]
			if skew == 0 {
				topic = faketest.Pick(f.r, f.sources...)
				skew = f.glitch
				f.glitch = 0
			}

			f.sent[device]++
			value, _ := json.Marshal(heartbeat{device, f.sent[device]})
			f.c.Produce(&kgo.Record{Topic: topic, Key: []byte(device), Value: value, Timestamp: time.Now().Add(skew)})
		}
	}
}

// checkCalls requires that each device is reported once, after its last heartbeat, and that its time never goes back.
func (f *fleet) checkCalls(records []*kgo.Record) {
	byDevice := make(map[string][]observation)
	for _, record := range records {
		var o observation
		require.NoError(f.t, json.Unmarshal(record.Value, &o))
		byDevice[o.Device] = append(byDevice[o.Device], o)
	}

	for device, sent := range f.sent {
		calls := byDevice[device]
		firstAlert := slices.IndexFunc(calls, func(o observation) bool { return o.Number == 0 })
		require.Equal(f.t, sent, firstAlert, "heartbeats before the alert: %v", calls)
		require.Len(f.t, calls, sent+1)

		for i, o := range calls[1:] {
			goesBack := o.KeyTime.Before(calls[i].KeyTime) || o.EventTime.Before(calls[i].EventTime)
			require.False(f.t, goesBack, "the time goes back from %v to %v", calls[i], o)
		}
	}
}

// checkCounts requires that each heartbeat is counted, and that each window has one result.
func (f *fleet) checkCounts(records []*kgo.Record) {
	counted := make(map[string]int)
	closed := make(map[string]time.Time)
	for _, record := range records {
		var count beatCount
		require.NoError(f.t, json.Unmarshal(record.Value, &count))
		require.True(f.t, count.Start.After(closed[count.Key]), "a closed window has reopened: %v", count)

		closed[count.Key] = count.Start
		counted[count.Key] += int(count.Value)
	}
	require.Equal(f.t, f.sent, counted)
}
