package chains

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/probe"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

const (
	faultRounds   = 20
	roundInterval = 500 * time.Millisecond
	finishTimeout = 10 * time.Minute // after the last fault
)

// Check runs the chain live and from a backlog, each with its own faults. Every step of both runs must finish with the
// model's outputs and no late event, and the runs must agree on the order of events with equal times.
func (c Chain) Check(t *testing.T) {
	defer func() {
		if t.Failed() {
			t.Log(c)
		}
	}()
	var live, backlog []string
	if t.Run("live", func(t *testing.T) { live = c.run(t, true) }) && t.Run("backlog", func(t *testing.T) { backlog = c.run(t, false) }) && live != nil && backlog != nil {
		require.Equal(t, live, backlog, "the runs ordered events with equal times differently")
	}
}

// run returns the last step's outputs, sorted.
func (c Chain) run(t *testing.T, live bool) (results []string) {
	persistencetest.Bubble(t, c.partitions, func(cluster *persistencetest.Cluster) {
		j := &job{Chain: c, t: t, cluster: cluster, random: rand.New(rand.NewPCG(c.Seed, 1)), members: make([][]*member, len(c.steps))}
		j.bounded = c.bounded && !live
		j.createTopics()
		unsent := c.records(j.bounded)
		if !live {
			j.random.Uint64() // other faults than in the live run
			cluster.Produce(unsent...)
			unsent = nil
		}
		for i := range c.steps {
			if j.random.IntN(4) > 0 { // otherwise the step starts late
				j.start(i)
			}
		}
		for round := range faultRounds {
			if n := len(unsent) / (faultRounds - round); n > 0 {
				cluster.Produce(unsent[:n]...)
				unsent = unsent[n:]
			}
			time.Sleep(time.Duration(j.random.Int64N(int64(2 * roundInterval))))
			j.injectFault()
		}
		j.finish()
		results = j.checkOutputs()
	})
	return results
}

// records returns the input. Unless the run is bounded, it ends with a much later record in each partition.
func (c Chain) records(bounded bool) (all []*kgo.Record) {
	for _, e := range c.events {
		all = append(all, &kgo.Record{Topic: sourceTopic, Key: []byte(e.key), Value: value{N: e.n}.bytes(), Timestamp: time.UnixMilli(e.time)})
	}
	for i, next := 0, 0; !bounded && next < int(c.partitions); i++ {
		if key := fmt.Append(nil, endValue, i); placement.Murmur2(key, int(c.partitions)) == next {
			all = append(all, &kgo.Record{Topic: sourceTopic, Key: key, Value: []byte(endValue), Timestamp: time.UnixMilli(firstTime).Add(time.Hour)})
			next++
		}
	}
	return all
}

// job is one run of a chain.
type job struct {
	Chain
	t          *testing.T
	cluster    *persistencetest.Cluster
	random     *rand.Rand
	members    [][]*member        // by step: those that have not been stopped or crashed
	freeStores []chan store.Store // by step: the stores of members that have exited
	history    faketest.Log       // the members' logs and the faults, for the message of a failure
}

type member struct {
	*persistencetest.Member
	cancel context.CancelFunc
	exited chan struct{}
}

func (m *member) hasExited() bool {
	select {
	case <-m.exited:
		return true
	default:
		return false
	}
}

func (j *job) createTopics() {
	j.cluster.SetInputs(sourceTopic)
	j.cluster.CreateTopic(lateTopic)
	for _, s := range j.steps {
		j.cluster.CreateTopic(s.outputTopic())
		if s.rekey {
			j.cluster.CreateTopic(s.rekeyedTopic())
		}
		j.freeStores = append(j.freeStores, make(chan store.Store, faultRounds+2))
	}
}

func (j *job) logger(i int) *slog.Logger {
	return j.history.Logger().With("step", i)
}

// start adds a member to a step.
func (j *job) start(i int) {
	s := j.steps[i]
	j.logger(i).Info("starting a member")
	run, err := s.build(j.bounded)
	require.NoError(j.t, err)

	own := []persistence.Option{persistence.Logger(j.logger(i)), persistence.TransactionalIDPrefix(s.name()),
		persistence.Kafka(kgo.ConsumerGroup(s.name()), kgo.ConsumeTopics(s.inputTopics()...))}
	var local store.Store
	if s.operation == transform {
		own = append(own, persistence.SnapshotTopic(""), persistence.Stateless())
	} else {
		own = append(own, persistence.SnapshotTopic(s.name()+"-state"), persistence.CreateSnapshotTopic(-1, nil))
		if s.stored {
			local = j.takeStore(i)
			own = append(own, persistence.LocalStore(local))
		}
	}

	killed, cancel := context.WithCancel(context.Background())
	m := &member{cancel: cancel, exited: make(chan struct{})}
	m.Member = j.cluster.Start(func(ctx context.Context, opts ...persistence.Option) error {
		defer close(m.exited)
		defer cancel()
		defer context.AfterFunc(ctx, cancel)()

		module, err := persistence.New(append(opts, own...)...)
		if err != nil {
			return err
		}
		defer probe.Module(j.Seed+uint64(i), module)()
		err = errors.Join(run(killed, module), module.Close(context.Background()))
		if local != nil {
			j.freeStores[i] <- local
		}
		return err
	})
	j.members[i] = append(j.members[i], m)
}

// takeStore returns the store of an earlier member, or a new one.
func (j *job) takeStore(i int) store.Store {
	select {
	case s := <-j.freeStores[i]:
		return s
	default:
	}
	if j.NewStore != nil {
		return j.NewStore(j.t)
	}
	return store.Memory(64 << 10)
}

// injectFault starts, stops or crashes a member of a random step, or does nothing. A step without members is down.
func (j *job) injectFault() {
	i := j.random.IntN(len(j.steps))
	action := j.random.IntN(6)

	switch members := j.members[i]; {
	case action <= 1 && len(members) < 2:
		j.start(i)
	case action == 2 && len(members) > 0:
		j.logger(i).Info("stopping a member")
		j.members[i] = members[1:]
		j.requireNoError(i, members[0].Stop())
	case action == 3 && len(members) > 0:
		j.logger(i).Info("crashing a member")
		j.members[i] = members[1:]
		if members[0].hasExited() {
			j.requireNoError(i, members[0].Stop())
		}
		members[0].Crash()
		members[0].cancel()
	}
}

// requireNoError checks the result of a member. A bounded run that is stopped early reports that.
func (j *job) requireNoError(i int, err error) {
	if j.bounded && errors.Is(err, context.Canceled) {
		return
	}
	require.NoError(j.t, err, "step %d\n%v", i, &j.history)
}

// finish starts the steps that are down, waits until the job has finished, and stops it.
func (j *job) finish() {
	for i, members := range j.members {
		if len(members) == 0 {
			j.start(i)
		}
	}
	for deadline := time.Now().Add(finishTimeout); !j.hasFinished(); time.Sleep(2 * time.Second) {
		if time.Now().After(deadline) {
			j.checkOutputs()
			require.FailNow(j.t, "the bounded run has all its outputs, but did not return", "%v", &j.history)
		}
	}
	time.Sleep(2 * time.Second) // for outputs beyond the expected ones
	for i, members := range j.members {
		for _, m := range members {
			j.requireNoError(i, m.Stop())
		}
	}
}

// hasFinished reports whether all members of a bounded run have returned, or else whether all outputs are committed.
func (j *job) hasFinished() bool {
	running := false
	for i, members := range j.members {
		for _, m := range members {
			running = running || !m.hasExited()
			if m.hasExited() {
				j.requireNoError(i, m.Stop())
				require.True(j.t, j.bounded, "a member of step %d returned", i)
			}
		}
	}
	if j.bounded {
		return !running
	}

	for i, want := range slices.Backward(j.expected()) {
		if len(j.cluster.Read(j.steps[i].outputTopic())) < len(want) {
			return len(j.cluster.Read(lateTopic)) > 0
		}
	}
	return true
}

// checkOutputs compares each step with the model, and returns the last step's outputs.
func (j *job) checkOutputs() (results []string) {
	var late []string
	for _, r := range j.cluster.Read(lateTopic) {
		late = append(late, fmt.Sprintf("%s of %s", r.Value, format.LastHeader(r.Headers, "kafka_dlt-original-topic")))
	}
	require.Empty(j.t, late, "late events\n%v", &j.history)
	for i, events := range j.expected() {
		var want, got []string
		for _, e := range events {
			want = append(want, e.describe())
		}
		results = []string{}
		for _, r := range j.cluster.Read(j.steps[i].outputTopic()) {
			times, err := format.ParseRekeyed(format.LastHeader(r.Headers, format.FlowRekeyed))
			require.NoError(j.t, err)
			e := event{string(r.Key), times.EventTime, valueOf(r).N}
			got, results = append(got, e.describe()), append(results, fmt.Sprint(e.describe(), " trace ", valueOf(r).Trace))
		}
		slices.Sort(want)
		slices.Sort(got)
		require.Equal(j.t, want, got, "the outputs of step %d\n%v", i, &j.history)
	}
	slices.Sort(results)
	return results
}

func (e event) describe() string { return fmt.Sprintf("%07d ms %s=%d", e.time-firstTime, e.key, e.n) }
