package main

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This file has a service on Module.ProcessAtomically or ProcessSequentially. It computes the same as the flow, so that the same
// checks apply. Each partition also has a total, which all its keys share.

// withLoopNames returns the group and the topics of that service. It shares the flow's input.
func (w *env) withLoopNames() *env {
	p := *w
	p.group = w.group + "-loop"
	p.state = p.group + "-state"
	p.output = p.group + "-out"
	p.dead = p.group + "-dead"
	p.hasTotals = true
	return &p
}

// readersOfInput returns the environment of each group that reads the input.
func (w *env) readersOfInput() []*env {
	if !w.hasLoop {
		return []*env{w}
	}
	return []*env{w, w.withLoopNames()}
}

// runLoop runs a member of the service. w is a result of withLoopNames.
func runLoop(ctx context.Context, w *env, kafka kgo.Opt) error {
	module, err := persistence.New(append(moduleOptions(append(groupOptions(*w), kafka)),
		persistence.SnapshotTopic(w.state),
		persistence.TransactionalIDPrefix(w.group),
	)...)
	if err != nil {
		return err
	}
	defer module.Close(context.Background())

	loop := module.ProcessAtomically
	if w.sequential {
		loop = module.ProcessSequentially
	}
	return loop(ctx, func(r *kgo.Record) error { return w.processInput(module, r) })
}

// One input in slowEvery takes slowCall, so that later calls return before it. The slow inputs are rare, because the service
// must catch up after the faults.
const (
	slowEvery = 29
	slowCall  = 20 * time.Millisecond
)

func (w *env) processInput(module *persistence.Module, r *kgo.Record) error {
	number := numberOf(r.Value)
	if isPoison(number) {
		return module.Emit(r.Context, &kgo.Record{Topic: w.dead, Key: r.Key, Value: r.Value})
	}
	if number%slowEvery == 0 {
		time.Sleep(slowCall)
	}

	if key, isCounted := totalOf(number); isCounted {
		if _, err := update(module, r, []byte(key), state.mix); err != nil {
			return err
		}
	}
	after, err := update(module, r, r.Key, state.fold)
	if err != nil {
		return err
	}
	return module.Emit(r.Context, w.outputRecord(r.Key, number, after))
}

// update applies an input to the state of a key, and returns the new state.
func update(module *persistence.Module, r *kgo.Record, key []byte, apply func(state, int) state) (s state, err error) {
	snapshot, found, err := module.Recover(r.Context, key)
	if found {
		err = json.Unmarshal(snapshot.Value, &s)
	}
	if err != nil {
		return s, err
	}

	s = apply(s, numberOf(r.Value))
	value, err := json.Marshal(s)
	if err != nil {
		return s, err
	}
	return s, module.Write(r.Context, snapshot.Update(r, value))
}

// totalOf returns the key of the total in an input's partition, and whether the input adds to it.
func totalOf(number int) (key string, isCounted bool) {
	return fmt.Sprint("total/", number%partitions), number%7 == 0 && !isPoison(number)
}

// mix is like fold, but its Sum also depends on the order of the inputs.
func (s state) mix(number int) state {
	s.Sum = s.Sum * 31 % 1_000_003
	return s.fold(number)
}

// loopCounts describes the results of the service.
type loopCounts struct{ outputs, deadLetters int }

func (c loopCounts) String() string {
	return fmt.Sprintf("loop_outputs=%d loop_dead=%d", c.outputs, c.deadLetters)
}

// addLoop adds the counts and the violations of the service.
func (v *result) addLoop(p result) {
	add := func(list *[]string, found []string) {
		for _, line := range found {
			*list = append(*list, "loop: "+line)
		}
	}

	v.loop = &loopCounts{p.outputs, p.deadLetters}
	add(&v.lost, p.lost)
	add(&v.duplicated, p.duplicated)
	add(&v.wrong, p.wrong)
	add(&v.ahead, p.ahead)
}
