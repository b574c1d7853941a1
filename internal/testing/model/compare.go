package model

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Logs are what a service has left.
type Logs struct {
	Letters, Outputs, Sums []*kgo.Record
	States                 map[string]string // by key
}

// Compare says what of the logs cannot have come of the events, by key.
func (p Program) Compare(all map[string][]Placed, logs Logs) error {
	return p.compare(all, logs, false)
}

// CompareTransform does so for a transform.
func (p Program) CompareTransform(all map[string][]Placed, logs Logs) error {
	return p.compare(all, logs, true)
}

func (p Program) compare(all map[string][]Placed, logs Logs, transform bool) error {
	var found []error
	fault := func(format string, args ...any) { found = append(found, fmt.Errorf(format, args...)) }
	sent := make(map[int][]byte)
	for _, events := range all {
		for _, e := range events {
			sent[e.N] = e.Value
		}
	}
	letters, calls, outputs := make(map[int]bool), make(map[string]int), make(map[string][]string)
	for _, l := range logs.Letters {
		if l.Value == nil { // of a timer or a tick
			for _, h := range l.Headers {
				if h.Key == "flow.key" {
					calls[string(h.Value)]++
				}
			}
			continue
		}
		var e Event
		if err := json.Unmarshal(l.Value, &e); err != nil || !bytes.Equal(l.Value, sent[e.N]) || string(l.Key) != e.Key {
			fault("the dead letter %q=%q is not an event as it came", l.Key, l.Value)
			continue
		}
		if letters[e.N] {
			fault("event %d is a dead letter twice", e.N)
		}
		letters[e.N] = true
	}
	for _, o := range logs.Outputs {
		outputs[string(o.Key)] = append(outputs[string(o.Key)], string(o.Value))
	}
	sum, want, states := 0, 0, maps.Clone(logs.States)
	for _, s := range logs.Sums {
		n := 0
		fmt.Sscan(string(s.Value), &n)
		sum += n
	}
	for key, events := range all {
		for _, e := range events {
			must := e.Fail < 0 || key == "" && !transform || e.Fault == "large output"
			if must && !letters[e.N] {
				fault("event %d is no dead letter, and must be", e.N)
			}
			if !must && e.Fault == "" && letters[e.N] {
				fault("event %d is a dead letter, and must not be", e.N)
			}
			if !letters[e.N] {
				want += e.Add
			}
		}
		if transform {
			var becomes []string
			for _, e := range events {
				if !letters[e.N] {
					becomes = append(becomes, e.becomes()...)
				}
			}
			if key != "" && !slices.Equal(becomes, outputs[key]) { // those without a key have no order
				fault("key %s has the outputs %q, and should have %q", key, outputs[key], becomes)
			}
			continue
		}
		if key == "" {
			continue
		}
		h := told{timeless: p.timeless(), events: events, letters: letters, calls: calls[key], outputs: outputs[key], state: states[key], ticks: p.TickEvery > 0, stream: p.Stream}
		if !h.explains(moment{}) {
			fault("key %s has %s\n  for example, it should have %s", key, fmt.Sprintf("state %q, outputs %q, and %d timers that failed", h.state, h.outputs, h.calls), h.expected())
		}
		delete(states, key)
	}
	for key, s := range states {
		fault("key %q has the state %q, and no events", key, s)
	}
	if p.TickEvery > 0 && !transform && sum != want {
		fault("the ticks' sums are %d altogether, and should be %d", sum, want)
	}
	return errors.Join(found...)
}
