package main

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This file has a service on Module.ProcessAtomically that computes the same as the flow, so that the same checks apply.

// withLoopNames returns the group and the topics of that service. It shares the flow's input.
func (w *env) withLoopNames() *env {
	p := *w
	p.group = w.group + "-loop"
	p.state = p.group + "-state"
	p.output = p.group + "-out"
	p.dead = p.group + "-dead"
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

	return module.ProcessAtomically(ctx, func(r *kgo.Record) error { return w.processInput(module, r) })
}

// One input in slowEvery takes slowCall, so that those of other keys overtake it. The slow inputs are rare, because the service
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

	snapshot, found, err := module.Recover(r.Context, r.Key)
	if err != nil {
		return err
	}

	var s state
	if found {
		if err := json.Unmarshal(snapshot.Value, &s); err != nil {
			return err
		}
	}
	s = s.fold(number)
	value, err := json.Marshal(s)
	if err != nil {
		return err
	}

	return module.Apply(r.Context, persistence.Batch{
		Snapshots: []persistence.Snapshot{snapshot.Update(r, value)},
		Outputs:   []*kgo.Record{w.outputRecord(r.Key, number, s)},
	})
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
