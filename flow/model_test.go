package flow_test

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/model"
	"github.com/kafkafence/persistence/internal/testing/probe"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

var (
	modelSeed     = flag.Uint64("model.seed", 1, "seed of the first random program")
	modelPrograms = flag.Uint64("model.programs", 20, "number of random programs, with consecutive seeds from -model.seed")
	modelShrink   = flag.Duration("model.shrink", 20*time.Second, "time limit for shrinking a random program that fails")
)

type (
	program model.Program
	task    = model.Event
	timer   = model.Timer
	step    = model.Step
)

// modelRun is a running program. It has the same rounds as the model.
type modelRun struct {
	program
	c       *persistencetest.Cluster
	mu      sync.Mutex
	ended   error // the error of a member that exited unexpectedly
	started int
	members []*member
	events  map[string][]model.SentEvent // by key
	end     [][]int64                    // end offsets, by input and partition
	inputs  []string
	verbose bool
	stores  []store.Store // the stores of stopped members, which new members reuse
}

type member struct {
	*persistencetest.Member
	crashed atomic.Bool
	store   store.Store // nil without a local store
}

func (r *modelRun) start() {
	if len(r.members) == 3 {
		return
	}
	spec, m := model.Program(r.program).Member("").Spec(), new(member)
	if len(r.Workers) > 0 {
		spec.Workers = r.Workers[r.started%len(r.Workers)]
	}
	var local store.Store
	if n := len(r.stores); n > 0 {
		local, r.stores = r.stores[n-1], r.stores[:n-1]
	} else if r.Store {
		local = store.Memory(int64(r.CacheBytes))
	}
	m.store = local
	r.started++
	seed := uint64(len(r.Steps) + r.started)
	tinyBudget := seed%3 == 0
	r.members = append(r.members, m)
	m.Member = r.c.Start(func(ctx context.Context, opts ...persistence.Option) error {
		opts = append(opts, model.Program(r.program).Options()...)
		if local != nil {
			opts = append(opts, persistence.LocalStore(local))
		}
		if tinyBudget {
			opts = append(opts, partitionapi.BudgetOption(budget.New(1000)))
		}
		if !r.verbose {
			opts = append(opts, persistence.Logger(slog.New(slog.DiscardHandler)))
		}
		f, err := flow.New(spec)
		if err != nil {
			return err
		}
		module, err := persistence.New(opts...)
		if err != nil {
			return err
		}
		defer module.Close(context.Background())
		defer probe.Module(seed, module)()
		defer probe.Stats(f)()
		err = f.Run(ctx, module)
		if ctx.Err() == nil && !m.crashed.Load() {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.ended = cmp.Or(r.ended, fmt.Errorf("a member exited: %w", err))
		}
		return err
	})
}

func (r *modelRun) failure() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.ended
}

func (r *modelRun) stop() error {
	if len(r.members) == 0 {
		return nil
	}
	m := r.members[0]
	r.members = r.members[1:]
	var slow *persistence.UnflushedError // the flush took longer than the revoke timeout
	if err := m.Stop(); err != nil && !errors.As(err, &slow) {
		return fmt.Errorf("stopping a member: %w", err)
	}
	if m.store != nil {
		r.stores = append(r.stores, m.store)
	}
	return nil
}

// produce writes an event, whose timers are due in this round.
func (r *modelRun) produce(e task) {
	began := model.RoundOf(time.Now().UnixMilli())
	e.Timers = slices.Clone(e.Timers)
	for i := range e.Timers {
		if e.Timers[i].Due != 0 {
			e.Timers[i].Due += began
		}
	}
	value, err := json.Marshal(e)
	if err != nil {
		panic(err)
	}
	now := time.Now()
	record := &kgo.Record{Value: value, Timestamp: now.Add(time.Duration(e.Skew) * time.Millisecond)}
	if e.Key != "" {
		record.Key = []byte(e.Key)
	}
	r.events[e.Key] = append(r.events[e.Key], model.SentEvent{Event: e, Value: value, Began: began, At: now.UnixMilli()})
	record.Topic = r.inputs[e.Input%len(r.inputs)]
	r.c.Produce(record)
	if len(r.inputs) > 1 {
		time.Sleep(time.Millisecond) // inputs are merged by timestamp
	}
}

// settle waits until all events are committed, and then until the next round.
func (r *modelRun) settle() error {
	if len(r.members) == 0 {
		r.start()
	}
	now := time.Now().UnixMilli()
	began := model.RoundOf(now)
	for in, topic := range r.inputs {
		for _, e := range r.c.Read(topic) {
			r.end[in][e.Partition] = e.Offset + 1
		}
		for id := int32(0); id < r.Partitions; {
			if err := r.failure(); err != nil {
				return err
			}
			at, end := r.c.CommittedOf(topic, id), r.end[in][id]
			if at > end {
				return fmt.Errorf("offset %d of partition %d of %s is committed, where events end at %d", at, id, topic, end)
			}
			if max(at, 0) == end {
				id++
				continue
			}
			if now = time.Now().UnixMilli(); now > began+model.SettleIn {
				return fmt.Errorf("offset %d of partition %d of %s is committed after %d s, where events end at %d", at, id, topic, (now-began)/1000, end)
			}
			time.Sleep(100 * time.Millisecond)
		}
	}
	now = time.Now().UnixMilli()
	for _, events := range r.events {
		for i := range events {
			events[i].Settled = cmp.Or(events[i].Settled, now)
		}
	}
	time.Sleep(time.Duration(began+model.RoundTime-now) * time.Millisecond)
	return r.failure()
}

// replay resets the group's offsets to the start of the inputs.
func (r *modelRun) replay() error {
	if err := r.settle(); err != nil {
		return err
	}
	for len(r.members) > 0 {
		if err := r.stop(); err != nil {
			return err
		}
	}
	r.c.Rewind()
	return nil
}

func (r *modelRun) play() error {
	for _, s := range append(slices.Clone(r.Steps), step{Do: "round"}) {
		var err error
		switch s.Do {
		case "event":
			r.produce(s.Event)
		case "sleep":
			time.Sleep(time.Duration(s.For) * time.Millisecond)
		case "start":
			r.start()
		case "stop":
			err = r.stop()
		case "crash":
			if len(r.members) > 0 {
				r.members[0].crashed.Store(true)
				r.members[0].Crash()
				r.members = r.members[1:]
			}
		case "replay":
			err = r.replay()
		case "round":
			err = r.settle()
		}
		if err = cmp.Or(err, r.failure()); err != nil {
			return err
		}
	}
	for len(r.members) > 0 {
		if err := r.stop(); err != nil {
			return err
		}
	}
	return model.Program(r.program).Compare(r.events, model.Logs{DeadLetters: r.c.Read("dead"), Outputs: r.c.Read("out"), Sums: r.c.Read("sums"), States: r.c.State()})
}

// run runs the program in its own cluster and in virtual time.
func (p program) run(t *testing.T, verbose bool) (err error) {
	// A goroutine that is blocked on a mutex stops virtual time permanently.
	stuck := time.AfterFunc(3*time.Minute, func() {
		fmt.Fprintf(os.Stderr, "virtual time is stalled in\n%s\n", goLiteral(reflect.ValueOf(p), ""))
		panic("virtual time is stalled")
	})
	defer stuck.Stop()
	persistencetest.Bubble(t, p.Partitions, func(c *persistencetest.Cluster) {
		for _, topic := range []string{"out", "dead", "sums"} {
			c.CreateTopic(topic)
		}
		r := &modelRun{program: p, c: c, events: make(map[string][]model.SentEvent), inputs: []string{c.Input()}, verbose: verbose}
		for i := 1; i < p.Inputs; i++ {
			r.inputs = append(r.inputs, fmt.Sprint("another-", i))
			c.CreateInput(r.inputs[i])
		}
		for range r.inputs {
			r.end = append(r.end, make([]int64, p.Partitions))
		}
		err = r.play()
	})
	return err
}

// valid reports whether the program's retries and dead letters handle every failure that it injects.
func (p program) valid() bool {
	for _, s := range p.Steps {
		e := s.Event
		if e.Fail > p.Retries || !p.DeadLetters && (e.Fail < 0 || e.Fault != "" || s.Do == "event" && e.Key == "") {
			return false
		}
	}
	return true
}

// shrink removes the steps and settings that the program does not need in order to fail.
func (p program) shrink(t *testing.T, err error) (program, error) {
	began := time.Now()
	try := func(q program) bool {
		if time.Since(began) > *modelShrink || !q.valid() {
			return false
		}
		again := q.run(t, false)
		if again != nil {
			p, err = q, again
		}
		return again != nil
	}
	for size := max(len(p.Steps)/2, 1); size > 0; size /= 2 {
		for at := 0; at < len(p.Steps); {
			q := p
			q.Steps = slices.Delete(slices.Clone(p.Steps), at, min(at+size, len(p.Steps)))
			if !try(q) {
				at += size
			}
		}
	}
	for i := range p.Steps {
		zeroUnneededFields(reflect.ValueOf(&p.Steps[i].Event).Elem(), func() bool { q := p; return try(q) })
	}
	zeroUnneededFields(reflect.ValueOf(&p).Elem(), func() bool { q := p; return try(q) })
	return p, err
}

// zeroUnneededFields sets each field to zero if the program still fails without it.
func zeroUnneededFields(v reflect.Value, fails func() bool) {
	for i := range v.NumField() {
		f := v.Field(i)
		name := v.Type().Field(i).Name
		if f.IsZero() || slices.Contains([]string{"N", "Key", "Steps", "Partitions"}, name) {
			continue
		}
		old := reflect.New(f.Type()).Elem()
		old.Set(f)
		f.SetZero()
		if !fails() {
			f.Set(old)
		}
	}
}

// goLiteral formats a value as a Go literal, omitting zero fields.
func goLiteral(v reflect.Value, indent string) string {
	switch v.Kind() {
	case reflect.Struct:
		var fields []string
		for i := range v.NumField() {
			if f := v.Field(i); !f.IsZero() {
				fields = append(fields, v.Type().Field(i).Name+": "+goLiteral(f, indent))
			}
		}
		return "{" + strings.Join(fields, ", ") + "}"
	case reflect.Slice:
		lines := v.Type().String() + "{"
		inner := v.Type().Elem() == reflect.TypeFor[step]()
		for i := range v.Len() {
			if inner {
				lines += "\n\t"
			} else if i > 0 {
				lines += ", "
			}
			lines += goLiteral(v.Index(i), indent)
			if inner {
				lines += ","
			}
		}
		return lines + "}"
	default:
		return fmt.Sprintf("%#v", v.Interface())
	}
}

// Each of these programs tests one guarantee.
func TestSmallPrograms(t *testing.T) {
	tier.Long(t)
	for name, p := range map[string]program{
		"a member stops in the backoff of a retry": {Retries: 3, Backoff: 1500, Steps: []step{
			model.Do("start"), model.Send(task{N: 1, Key: "a", Fail: 1, Emit: 1}), model.Send(task{N: 2, Key: "a", Emit: 1}), model.Pause(1000), model.Do("stop")}},
		"deleted keys are replayed behind a slow key": {Workers: []int{8, 1}, Steps: []step{
			model.Do("start"), model.Send(task{N: 1, Key: "a", Slow: 12_000}), model.Send(task{N: 2, Key: "a", Slow: 2000}), model.Send(task{N: 9, Key: "a", Slow: 2000}),
			model.Send(task{N: 3, Key: "b", Emit: 1}), model.Send(task{N: 4, Key: "b", Emit: 1, Do: "delete"}), model.Send(task{N: 5, Key: "c", Emit: 1}), model.Send(task{N: 6, Key: "c", Emit: 1, Do: "delete"}),
			model.Send(task{N: 7, Key: "d", Emit: 1}), model.Send(task{N: 8, Key: "d", Emit: 1, Do: "delete"}), model.Pause(3000), model.Do("crash")}},
		"an expiry is due before its key's events are replayed": {Workers: []int{8}, Steps: []step{
			model.Do("start"), model.Send(task{N: 1, Key: "a", Slow: 12_000}),
			model.Send(task{N: 2, Key: "b", Emit: 1}), model.Send(task{N: 3, Key: "b", Emit: 1, Timers: []timer{{Due: 15_000}}}),
			model.Send(task{N: 4, Key: "c", Emit: 1}), model.Send(task{N: 5, Key: "c", Emit: 1, Timers: []timer{{Due: 15_000}}}), model.Pause(3000), model.Do("crash"), model.Pause(20_000)}},
		"a timer deletes the key of another due timer": {Steps: []step{
			model.Send(task{N: 1, Key: "a", Slow: 3000, Timers: []timer{{Name: "delete", Due: 1000}, {Name: "emit", Due: 1001}}})}},
		"a timer cancels another that is due": {Steps: []step{
			model.Send(task{N: 1, Key: "a", Slow: 3000, Timers: []timer{{Name: "cancel", Due: 1000}, {Name: "emit", Due: 1001}}})}},
		"a timer postpones another that is due": {Steps: []step{
			model.Send(task{N: 1, Key: "a", Slow: 3000, Timers: []timer{{Name: "move", Due: 1000}, {Name: "emit", Due: 1001}}})}},
		"a tick's sum is committed while a key is folded": {Workers: []int{8}, TickEvery: 3000, TickSlow: 200, Steps: []step{
			model.Do("start"), model.Send(task{N: 1, Key: "a", Add: 1}), model.Send(task{N: 2, Key: "b", Add: 1}), model.Send(task{N: 3, Key: "c", Add: 1}), model.Pause(3050),
			model.Send(task{N: 4, Key: "a", Add: 1, Slow: 12_000}), model.Send(task{N: 5, Key: "b", Add: 1, Slow: 12_000}), model.Pause(400), model.Do("crash")}},
		"a skipped event is replayed after its key has expired": {Steps: []step{
			model.Send(task{N: 1, Key: "a", Do: "once", Emit: 1, Timers: []timer{{Due: model.Late}}}), model.Send(task{N: 2, Key: "a", Do: "once", Emit: 1}), model.Do("round"), model.Do("replay")}},
		"a failed fold has modified bytes that the codec retains": {CodecAliases: true, DeadLetters: true, Retries: 1, Steps: []step{
			model.Send(task{N: 1, Key: "a"}), model.Send(task{N: 2, Key: "a", Fail: -1}), model.Send(task{N: 3, Key: "a"})}},
		"a visit that fails has changed the state": {TickEvery: 3000, AbortedTicks: 2, Steps: []step{
			model.Do("start"), model.Send(task{N: 1, Key: "a"}), model.Pause(7000), model.Send(task{N: 2, Key: "a"})}},
		"the first fold of a key is stuck": {Timeout: 1000, Steps: []step{
			model.Do("start"), model.Send(task{N: 1, Key: "a", Emit: 1, Slow: 12_000, Timers: []timer{{Name: "emit", Due: model.Late}}}), model.Send(task{N: 2, Key: "a", Emit: 1}), model.Send(task{N: 3, Key: "a", Emit: 1})}},
		"the first fold of a key is stuck, and then skips": {Timeout: 1000, Steps: []step{
			model.Do("start"), model.Send(task{N: 1, Key: "a", Do: "skip", Slow: 12_000}), model.Send(task{N: 2, Key: "a", Do: "once", Emit: 1}), model.Send(task{N: 3, Key: "b", Do: "skip", Slow: 5000})}},
		"a fold forwards the event that it was given": {Steps: []step{model.Send(task{N: 1, Key: "a", Forward: true, Emit: 1})}},
		"a state cannot be encoded":                   {DeadLetters: true, Every: 1000, Steps: []step{model.Send(task{N: 1, Key: "a", Emit: 1}), model.Send(task{N: 2, Key: "a", Fault: "unencodable"}), model.Send(task{N: 3, Key: "a", Emit: 1})}},
		"a state is too large":                        {DeadLetters: true, Every: 1000, Steps: []step{model.Send(task{N: 1, Key: "a", Emit: 1}), model.Send(task{N: 2, Key: "a", Fault: "large"}), model.Send(task{N: 3, Key: "a", Emit: 1})}},
		"an output is too large":                      {DeadLetters: true, Steps: []step{model.Send(task{N: 1, Key: "a", Emit: 1}), model.Send(task{N: 2, Key: "a", Fault: "large output"}), model.Send(task{N: 3, Key: "a", Emit: 1})}},
		"a dead letter follows a state that is too large": {DeadLetters: true, Steps: []step{
			model.Send(task{N: 1, Key: "a", Do: "delete", Emit: 1}), model.Send(task{N: 2, Key: "a", Fault: "large"}), model.Send(task{N: 3, Key: "a", Fail: -1})}},
		"a tick visits a state that is too large": {DeadLetters: true, Every: 1000, TickEvery: 500, Steps: []step{
			model.Do("start"), model.Send(task{N: 1, Key: "a", Add: 5}), model.Send(task{N: 2, Key: "a", Fault: "large"})}},
		"a dead letter waits for another key's event": {DeadLetters: true, Workers: []int{4}, Steps: []step{
			model.Send(task{N: 1}), model.Send(task{N: 2, Key: "d", Do: "skip"}), model.Send(task{N: 3}), model.Send(task{N: 4})}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p.Partitions = 1
			for _, p.Store = range []bool{false, true} {
				if err := p.run(t, testing.Verbose()); err != nil {
					t.Errorf("with a store: %v: %v", p.Store, err)
				}
			}
		})
	}
}

func TestRandomPrograms(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	tier.Explore(t)
	runRandomPrograms(t, model.Random)
}

// The cache holds at most a few keys and one timer per partition, so nearly every step loads or evicts.
func TestRandomProgramsOverAStore(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	tier.Explore(t)
	runRandomPrograms(t, func(seed uint64) model.Program {
		p := model.Random(seed)
		p.Store, p.CacheBytes = true, []int{0, 0, 1200, 4000}[seed%4]
		if seed%2 == 1 {
			p.Workers = []int{1, 2} // so that running calls pin few keys
		}
		return p
	})
}

func TestRandomProgramsWhoseStatesRecur(t *testing.T) {
	tier.Long(t)
	tier.Explore(t)
	runRandomPrograms(t, model.Recurring)
}

func TestRandomProgramsWithDowntime(t *testing.T) {
	tier.Long(t)
	tier.Explore(t)
	runRandomPrograms(t, model.Downtime)
}

func TestRandomProgramsWithALongCatchUp(t *testing.T) {
	tier.Long(t)
	tier.Explore(t)
	runRandomPrograms(t, model.LongCatchUp)
}

func runRandomPrograms(t *testing.T, random func(seed uint64) model.Program) {
	name := t.Name()
	for seed := *modelSeed; seed < *modelSeed+faketest.Seeds(*modelPrograms); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			p := program(random(seed))
			err := p.run(t, *modelPrograms == 1 && testing.Verbose())
			if err == nil {
				return
			}
			small, why := p.shrink(t, err)
			t.Errorf("%v\n\nthe shrunk program fails with: %v\nin %s\n\nto reproduce: go test ./flow -run '%s$' -model.seed=%d -model.programs=1", err, why, goLiteral(reflect.ValueOf(small), ""), name, seed)
		})
	}
}
