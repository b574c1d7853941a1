package model

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

// Service is the flow of one member. It writes to the topics "out", "dead" and "sums", each with
// the prefix.
type Service struct {
	Program
	Fails  func() bool // if not nil, reports whether to fail the current event regardless of its instructions
	prefix string
	mu     sync.Mutex
	tries  map[int]int    // by event
	calls  map[string]int // attempts of "fails once" timers, by key
	ticks  int
}

// Member returns the flow of one member.
func (p Program) Member(prefix string) *Service {
	return &Service{Program: p, prefix: prefix, tries: make(map[int]int), calls: make(map[string]int)}
}

func (p Program) timeless() bool { return p.Stream || p.Timeless }

// Options returns the module options that the program needs.
func (p Program) Options() (all []persistence.Option) {
	if p.Timeout > 0 {
		all = append(all, persistence.HandlerTimeout(millis(p.Timeout), persistence.Report))
	}
	if p.Inputs > 1 {
		all = append(all, persistence.MergeWait(time.Minute)) // keeps events in the order in which they were sent, however slow the fetches are
	}
	return append(all, persistence.Kafka(kgo.ProducerBatchMaxBytes(TooLarge/2)))
}

// Spec returns the flow's definition.
func (r *Service) Spec() flow.Spec[State] {
	p := r.Program
	s := flow.Spec[State]{Codec: codec{p.CodecAliases}, Fold: r.fold, Timer: r.timer, MaxInFlight: p.MaxInFlight}
	s.Persist = flow.Every(millis(p.Every))
	if p.DeadLetters {
		s.Poison = flow.DeadLetters(r.prefix + "dead")
	}
	if p.Retries > 0 {
		s.Poison = flow.Retry(p.Retries, millis(p.Backoff), s.Poison)
	}
	if p.TimerDeadLetters {
		s.TimerPoison = flow.DeadLetters(r.prefix + "dead")
	}
	if p.TimerRetry {
		s.TimerPoison = flow.Retry(1, millis(p.Backoff), s.TimerPoison)
	}
	if p.Stream {
		s.Clock = flow.WatermarkClock
	}
	if p.TickEvery > 0 {
		s.Tick, s.TickEvery = r.tick, millis(p.TickEvery)
	}
	return s
}

// codec writes a state as text.
type codec struct{ aliases bool }

func (codec) ID() string   { return "model" }
func (codec) Version() int { return 1 }
func (codec) Encode(s State) ([]byte, error) {
	if s.fault == "unencodable" {
		return nil, errors.New("injected encoding failure")
	}
	return s.encode(), nil
}

func (c codec) Decode(data []byte, _ int) (State, error) {
	if !c.aliases {
		data = bytes.Clone(data)
	}
	return decode(data)
}

func corrupt(data []byte) {
	for i := range data {
		data[i] = '#'
	}
}

// begin decodes an event, applies its delay, and reports whether this attempt must fail.
func (r *Service) begin(ctx context.Context, record *kgo.Record) (e Event, fails bool, err error) {
	if err := json.Unmarshal(record.Value, &e); err != nil {
		return e, false, fmt.Errorf("%q: %w", record.Value, err)
	}

	r.mu.Lock()
	r.tries[e.N]++
	tries := r.tries[e.N]
	r.mu.Unlock()

	if e.Slow > 0 && tries == 1 {
		select {
		case <-time.After(millis(e.Slow)):
		case <-ctx.Done():
			return e, false, context.Cause(ctx)
		}
	}
	if e.Forward {
		corrupt(record.Value)
		corrupt(record.Key)
		record.Topic, record.Partition, record.Offset, record.Headers = "elsewhere", 7, 7, nil
	}

	if e.Fail < 0 || tries <= e.Fail {
		return e, true, nil
	}
	return e, r.Fails != nil && r.Fails(), nil
}

// fail returns an error or panics, as the event specifies.
func (e Event) fail() error {
	if e.Panic {
		panic("injected failure")
	}
	return errors.New("injected failure")
}

func (r *Service) fold(ctx context.Context, k *flow.Key[State], record *kgo.Record) error {
	e, fails, err := r.begin(ctx, record)
	if err != nil {
		return err
	}
	if fails {
		corrupt(k.State.log)
		k.State.sum = 1000
		k.Emit(&kgo.Record{Topic: r.prefix + "out", Key: k.Key(), Value: []byte("output of a fold that failed")})
		k.SetTimer("timer of a fold that failed", k.Now())
		return e.fail()
	}
	r.apply(k, e.effect(k.State, k.Exists()))
	return nil
}

// Transform returns the stateless form of the service, which emits Event.Emit outputs for each event.
func (r *Service) Transform() flow.Transform {
	s := r.Spec()
	return flow.Transform{Each: r.each, Poison: s.Poison, MaxInFlight: s.MaxInFlight}
}

func (r *Service) each(ctx context.Context, record *kgo.Record) (outputs []*kgo.Record, err error) {
	e, fails, err := r.begin(ctx, record)
	if err != nil {
		return nil, err
	}
	for _, text := range e.transformOutputs() {
		outputs = append(outputs, &kgo.Record{Topic: r.prefix + "out", Key: []byte(e.Key), Value: []byte(text)})
	}
	if e.Fault == "large output" {
		outputs = append(outputs, &kgo.Record{Topic: r.prefix + "out", Value: make([]byte, TooLarge)})
	}
	if fails {
		return outputs, e.fail()
	}
	return outputs, nil
}

func (r *Service) timer(_ context.Context, k *flow.Key[State], name string) error {
	if name == switchOff {
		time.Sleep(millis(switchOffTime))
	}

	fails := name == "fails"
	if name == "fails once" {
		r.mu.Lock()
		r.calls[string(k.Key())]++
		fails = r.calls[string(k.Key())]%2 == 1
		r.mu.Unlock()
	}
	if fails {
		corrupt(k.State.log)
		k.State.sum = 1000
		k.Emit(&kgo.Record{Topic: r.prefix + "out", Key: k.Key(), Value: []byte("output of a timer that failed")})
		return errors.New("injected failure")
	}
	if name == "large" {
		k.State = k.State.with("state of a timer that was refused")
		k.Emit(&kgo.Record{Topic: r.prefix + "out", Key: k.Key(), Value: make([]byte, TooLarge)})
		return nil
	}
	at := k.Now().UnixMilli()
	if r.timeless() {
		at = 0 // the time depends on other keys' events
	}
	r.apply(k, timerEffect(name, k.State, at))
	return nil
}

// apply applies an effect to a key.
func (r *Service) apply(k *flow.Key[State], f effect) {
	if f.skipped {
		k.Skip()
		return
	}
	if f.readOnly {
		k.Unchanged()
	}
	k.State = f.state
	for _, o := range f.outputs {
		k.Emit(&kgo.Record{Topic: r.prefix + "out", Key: k.Key(), Value: []byte(o)})
	}
	if f.tooLarge {
		k.Emit(&kgo.Record{Topic: r.prefix + "out", Key: k.Key(), Value: make([]byte, TooLarge)})
	}
	for _, t := range f.timers {
		switch {
		case t.Name == "" && t.Due == 0:
			k.ExpireAt(time.Time{})
		case t.Name == "":
			k.ExpireAt(time.UnixMilli(t.Due))
		case t.Due == 0:
			k.CancelTimer(t.Name)
		default:
			k.SetTimer(t.Name, time.UnixMilli(t.Due))
		}
	}
	if f.deleted {
		if r.TickEvery > 0 && f.state.sum > 0 {
			k.Emit(&kgo.Record{Topic: r.prefix + "sums", Value: fmt.Append(nil, f.state.sum)})
		}
		k.Delete()
	}
}

// tick resets the sums of all keys, and emits their total.
func (r *Service) tick(_ context.Context, t *flow.Tick[State]) error {
	r.mu.Lock()
	r.ticks++
	aborts := r.ticks <= r.AbortedTicks
	r.mu.Unlock()
	errAborted := errors.New("tick aborted")
	sum := 0
	time.Sleep(millis(r.TickSlow))
	err := t.Each(func(k *flow.Key[State]) error {
		if aborts {
			corrupt(k.State.log)
			k.State.sum = 1000
			return errAborted
		}
		if k.State.sum == 0 {
			k.Skip()
			return nil
		}
		sum += k.State.sum
		k.State.sum = 0
		return nil
	})
	if sum > 0 {
		t.Emit(&kgo.Record{Topic: r.prefix + "sums", Value: fmt.Append(nil, sum)})
	}
	if errors.Is(err, errAborted) && !r.TimerDeadLetters {
		return nil
	}
	return err
}
