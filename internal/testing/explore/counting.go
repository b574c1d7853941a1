package explore

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/probe"
)

// counting is the service of combined histories. It counts each key's events by input or by window, so that
// its outputs do not depend on the order in which the inputs are merged.
type counting struct {
	*runner
	keys [][]string // by partition

	generating sync.Mutex
	random     *rand.Rand
	events     int
}

// counts is the state of a key: its number of events in each input, except for read-only ones.
type counts [maxInputs]int

const (
	windowSize  = 4 * time.Second
	windowGrace = time.Second
	// eventAge is how far timestamps are in the past, so that a last event can close all windows.
	eventAge = 2 * time.Hour
)

// Prefixes of the values of events and outputs.
const (
	addPrefix    = "add"
	readPrefix   = "read"
	windowPrefix = "window"
)

var errInjected = errors.New("injected failure")

func (s *runner) newCounting(r *rand.Rand) *counting {
	return &counting{runner: s, random: r, keys: s.drawKeys(r)}
}

func (s *counting) options() []persistence.Option {
	// With small fetches, even a short backlog takes several polls.
	all := []persistence.Option{persistence.Kafka(kgo.FetchMaxPartitionBytes(256)), persistence.MaxOutstandingRecords(s.Outstanding),
		persistence.InputPartitioner(declared[s.Partitioner]), persistence.ProgressTimeout(progressTimeout)}
	if s.Counting.API == recoverAPI && s.Counting.RecoverEarly {
		all = append(all, persistence.RecoverAtTakeover())
	}
	return all
}

func (s *counting) event(id int32) *kgo.Record { return s.eventOf(id, -1) }

// eventOf returns the next event for a partition of an input, or of any input if that is negative. Timestamps
// are slightly out of order, and some are late.
func (s *counting) eventOf(id int32, input int) *kgo.Record {
	s.generating.Lock()
	defer s.generating.Unlock()
	r, prefix := s.random, addPrefix
	if input < 0 {
		input = r.IntN(len(s.inputs()))
	}
	if r.IntN(100) < s.Counting.ReadOnly[input] {
		prefix = readPrefix
	}
	s.events++
	age := eventAge + faketest.Pick(r, 0, 0, 0, 0, windowGrace/2, windowGrace, windowSize)
	e := &kgo.Record{Topic: s.inputs()[input], Partition: id, Key: []byte(faketest.Pick(r, s.keys[id]...)),
		Value: fmt.Appendf(nil, "%s %d", prefix, s.events), Timestamp: time.Now().Add(-age)}
	if input == s.Counting.Stream {
		e.Timestamp, e.Headers = e.Timestamp.Add(-s.Counting.Lag), padding
	}
	return e
}

// sendBacklog writes a step's events to the first partition, in batches that are fetched one by one.
func (s *counting) sendBacklog(step Step) {
	const batch = 2
	for range step.Times / batch {
		var events []*kgo.Record
		for range batch {
			events = append(events, s.eventOf(0, step.Input))
		}
		if err := s.send(events...); err != nil {
			s.logf("the backlog cannot be produced: %v", err)
		}
	}
}

// sendLastEvents writes an event to each partition of each input that closes all earlier windows.
func (s *counting) sendLastEvents() {
	var events []*kgo.Record
	for input := range s.inputs() {
		for id := range s.Partitions {
			e := s.eventOf(id, input)
			e.Timestamp, events = time.Now(), append(events, e)
		}
	}
	if err := s.send(events...); err != nil {
		s.logf("the last events cannot be produced: %v", err)
	}
}

func (s *counting) drainTime() time.Duration { return 2 * time.Second }

func (s *counting) serve(ctx context.Context, m *persistence.Module, l *member) error {
	switch s.Counting.API {
	case recoverAPI:
		return s.runLoop(ctx, m, l)
	case runAPI:
		return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error { return s.handle(ctx, p, l) })
	case flowAPI:
		return runFlow(ctx, s, m, l, s.countSpec())
	}
	spec, err := s.windowSpec()
	if err != nil {
		return err
	}
	return runFlow(ctx, s, m, l, spec)
}

func isReadOnly(e *kgo.Record) bool { return e.Value[0] == readPrefix[0] }

// output returns an output record, whose timestamp is the time of its computation.
func (s *counting) output(key []byte, format string, args ...any) *kgo.Record {
	return &kgo.Record{Topic: s.topic("out"), Key: key, Value: fmt.Appendf(nil, format, args...), Timestamp: time.Now()}
}

// fold applies an event to a key's counts, and returns its output. Read-only events of recoverAPI and windows
// do not look at the state.
func (s *counting) fold(c *counts, e *kgo.Record) *kgo.Record {
	input := slices.Index(s.inputs(), e.Topic)
	if !isReadOnly(e) {
		c[input]++
	} else if s.Counting.API == recoverAPI || s.Counting.API == windowAPI {
		c = new(counts)
	}
	return s.output(e.Key, "%s of input %d: %d", e.Value, input, c[input])
}

// foldSnapshot is fold for the APIs without a codec. next is the key's new snapshot, unless the event is read-only.
func (s *counting) foldSnapshot(state persistence.Snapshot, e *kgo.Record) (next []persistence.Snapshot, output *kgo.Record, err error) {
	var c counts
	if state.Value != nil {
		if err := json.Unmarshal(state.Value, &c); err != nil {
			return nil, nil, err
		}
	}

	output = s.fold(&c, e)
	if isReadOnly(e) {
		return nil, output, nil
	}
	value, err := json.Marshal(c)
	return []persistence.Snapshot{state.Update(e, value)}, output, err
}

// disturb applies the steps that stall or fail a member's handlers.
func (s *runner) disturb(ctx context.Context, l *member) error {
	s.waitWhileStalled(ctx, l)
	if s.shouldFail(l) {
		return errInjected
	}
	return nil
}

// handle is the handler of runAPI. It keeps the states in a map, and commits each poll in one batch.
func (s *counting) handle(ctx context.Context, p *persistence.Partition, l *member) error {
	states, err := kit.RecoverStates(ctx, p)
	for err == nil {
		var events []*kgo.Record
		if events, err = p.Poll(ctx); err != nil {
			return err
		}

		var b persistence.Batch
		last := make(map[string]*kgo.Record)
		for _, e := range events {
			if err := s.disturb(ctx, l); err != nil {
				return err
			}
			last[e.Topic] = e

			state, found := states[string(e.Key)]
			if !found {
				state = persistence.NewSnapshot(nil, e.Key, nil)
			}
			if !state.Contains(e) {
				next, output, err := s.foldSnapshot(state, e)
				if err != nil {
					return err
				}
				b.Snapshots = append(b.Snapshots, next...)
				b.Outputs = append(b.Outputs, output)
				if next != nil {
					states[string(e.Key)] = next[0]
				}
			}
		}

		for _, e := range last {
			b.FurtherThrough = append(b.FurtherThrough, e)
		}
		err = p.Apply(ctx, b)
	}
	return err
}

func (s *counting) countSpec() flow.Spec[counts] {
	return flow.Spec[counts]{Codec: flow.JSON[counts](1), Fold: func(_ context.Context, k *flow.Key[counts], e *kgo.Record) error {
		k.Emit(s.fold(&k.State, e))
		if isReadOnly(e) {
			k.Unchanged()
		}
		return nil
	}}
}

func (s *counting) windowOutput(key []byte, start time.Time, n int64) *kgo.Record {
	return s.output(key, "%s %s: %d", windowPrefix, start.UTC().Format(time.TimeOnly), n)
}

func (s *counting) windowSpec() (flow.Spec[window.State], error) {
	spec, err := window.Count(window.Hopping(windowSize, s.Counting.Advance, windowGrace), window.Final, func(r window.Result[int64]) (*kgo.Record, error) {
		return s.windowOutput(r.Key, r.Start, r.Value), nil
	})
	count := spec.Fold
	spec.Fold = func(ctx context.Context, k *flow.Key[window.State], e *kgo.Record) error {
		if !isReadOnly(e) {
			return count(ctx, k, e)
		}
		k.Emit(s.fold(nil, e))
		k.Unchanged()
		return nil
	}
	return spec, err
}

func runFlow[S any](ctx context.Context, s *counting, m *persistence.Module, l *member, spec flow.Spec[S]) error {
	fold := spec.Fold
	spec.Fold = func(ctx context.Context, k *flow.Key[S], e *kgo.Record) error {
		if err := s.disturb(ctx, l); err != nil {
			return err
		}
		return fold(ctx, k, e)
	}
	spec.Workers = s.Counting.Workers
	if s.Counting.PersistEvery > 0 {
		spec.Persist = flow.Every(s.Counting.PersistEvery)
	}

	f, err := flow.New(spec)
	if err != nil {
		return err
	}
	defer probe.Stats(f)()
	return f.Run(ctx, m)
}
