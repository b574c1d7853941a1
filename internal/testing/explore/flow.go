package explore

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/logcheck"
	"github.com/kafkafence/persistence/internal/testing/model"
	"github.com/kafkafence/persistence/internal/testing/probe"
)

// flowService is a flow or a transform from package model.
type flowService struct {
	*runner
	events       *model.Events
	codec        flow.Codec[model.State]
	view         *flow.View[model.State] // nil for a transform
	observations []observation           // guarded by runner.mu
}

// observation is a key's state as returned by Get or reported by the view.
type observation struct {
	by, key, state string
	at             time.Time
}

// follow starts a view of the flow's states. Each change that it reports is checked like an answer of Get.
func (s *flowService) follow() {
	s.view = follow(s.runner, flow.ViewConfig[model.State]{Topic: s.w.State, Codec: s.codec, Changed: func(key string, state model.State, present bool) {
		if present {
			s.observe("the view", key, state)
		}
	}})
}

// observe records an observation.
func (s *flowService) observe(by, key string, state model.State) {
	text := s.text(state)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.observations = append(s.observations, observation{by, key, text, time.Now()})
}

func (s *flowService) text(state model.State) string {
	text, err := s.codec.Encode(state)
	if err != nil {
		panic(err)
	}
	return string(text)
}

// dueWithin limits how far ahead timers are due. Ticks collect all sums within this time.
const dueWithin = 30 * time.Second

func (s *flowService) options() []persistence.Option {
	all := s.Program.Options()
	if s.Service == transform {
		all = append(all, persistence.SnapshotTopic(""), persistence.Stateless())
	}
	return all
}

func (s *flowService) serve(ctx context.Context, m *persistence.Module, l *member) error {
	service := s.Program.Member(s.topic(""))
	service.Fails = func() bool { return s.shouldFail(l) }
	if s.Service == transform {
		t, err := flow.NewTransform(service.Transform())
		if err != nil {
			return err
		}
		defer probe.Stats(t)()
		return t.Run(ctx, m)
	}
	spec := service.Spec()
	spec.Key = func(e *kgo.Record) []byte { return e.Key } // the events were not placed by a partitioner
	f, err := flow.New(spec)
	if err != nil {
		return err
	}
	querying, stop := context.WithCancel(ctx)
	var queries sync.WaitGroup
	queries.Go(func() { s.query(querying, f, "member "+l.name) })
	defer queries.Wait()
	defer stop()
	defer probe.Stats(f)()
	return f.Run(ctx, m)
}

// query calls Get for each key in turn until ctx ends.
func (s *flowService) query(ctx context.Context, f *flow.Flow[model.State], member string) {
	for i := 0; ctx.Err() == nil; i++ {
		key := fmt.Sprintf("k%d.%d", i%s.Keys, i/s.Keys%int(s.Partitions))
		bounded, cancel := context.WithTimeout(ctx, 3*time.Second)
		a, err := f.Get(bounded, key)
		cancel()
		if err == nil && a.Exists() {
			s.observe(member, key, a.State)
		}
		select {
		case <-time.After(300 * time.Millisecond):
		case <-ctx.Done():
		}
	}
}

// checkObservations checks that each observed state had been committed.
func (s *flowService) checkObservations() {
	since := make(map[string]time.Time) // when each key first had each state
	for _, l := range s.tails(s.w.State) {
		if l.gaps {
			return
		}
		for _, r := range l.records {
			if is := string(r.Key) + " " + string(r.Value); since[is].IsZero() {
				since[is] = r.Timestamp
			}
		}
	}
	for _, a := range s.observations {
		if at := since[a.key+" "+a.state]; at.IsZero() || at.After(a.at) {
			s.reportFault("ANSWER: %s reported at %v that %s is %s, which was committed at %v", a.by, a.at.Sub(s.began), a.key, a.state, at)
		}
	}
}

func (s *flowService) event(id int32) *kgo.Record {
	s.events.Keys = s.events.Keys[:0]
	for key := range s.Keys {
		s.events.Keys = append(s.events.Keys, fmt.Sprintf("k%d.%d", key, id)) // each key belongs to one partition
	}
	e := s.events.Next()
	if s.Program.TickEvery > 0 { // deleting a key would lose the sum that no tick has collected yet
		e.Timers = slices.DeleteFunc(e.Timers, func(t model.Timer) bool { return t.Name == "" || t.Name == "delete" })
	}
	for i := range e.Timers {
		if t := &e.Timers[i]; t.Due != 0 {
			t.Due = time.Now().UnixMilli() + t.Due%dueWithin.Milliseconds()
		}
	}
	value, err := json.Marshal(e)
	if err != nil {
		panic(err)
	}
	r := &kgo.Record{Value: value}
	if n := len(s.w.Secondary); n > 0 && len(e.Key) > 1 && e.Key[1]%2 == 1 { // each key uses one input, so that its events have a defined order
		r.Topic = s.w.Secondary[0]
	}
	if !s.Program.Stream && e.N%7 == 0 { // simulate a producer with a wrong clock
		r.Timestamp = time.Now().Add(time.Duration(e.N%5-2) * time.Hour)
	}
	if e.Key != "" {
		r.Key = []byte(e.Key)
	}
	return r
}

func (s *flowService) drainTime() time.Duration { return dueWithin + 15*time.Second }

func (s *flowService) check() {
	events := make(map[string][]model.SentEvent)
	for _, topic := range s.inputs() {
		for id, l := range s.tails(topic) {
			if l.gaps {
				return // events were removed before they were read
			}
			for _, r := range l.records {
				e := model.SentEvent{Value: r.Value, At: r.Timestamp.UnixMilli(), Settled: s.committed(topic, int32(id), r.Offset).UnixMilli()}
				if err := json.Unmarshal(r.Value, &e.Event); err != nil {
					panic(err)
				}
				events[e.Key] = append(events[e.Key], e)
			}
		}
	}
	s.checkObservations()
	logs := model.Logs{States: logcheck.Latest(s.records(s.w.State)), DeadLetters: s.records(s.topic("dead")), Outputs: s.records(s.topic("out")), Sums: s.records(s.topic("sums"))}
	compare := s.Program.Compare
	if s.Service == transform {
		compare = s.Program.CompareTransform
	} else {
		checkViews(s.runner, s.view, flow.ViewConfig[model.State]{Topic: s.w.State, Codec: s.codec}, s.text, logs.States, nil)
	}
	if err := compare(events, logs); err != nil {
		s.reportFault("MODEL: %v", err)
	}
}

// committed returns when an event's offset was first seen committed after the last offset reset.
func (s *flowService) committed(topic string, id int32, offset int64) time.Time {
	var since time.Duration
	for _, r := range s.offsetResets {
		since = max(since, r.done)
	}
	for _, at := range s.samples {
		if at.topic == topic && at.partition == id && at.offset > offset && at.requested >= since {
			return s.began.Add(at.at)
		}
	}
	return time.Now()
}

// records returns all records that were read from a topic, partition by partition.
func (s *runner) records(topic string) (rs []*kgo.Record) {
	for _, l := range s.tails(topic) {
		rs = append(rs, l.records...)
	}
	return rs
}
