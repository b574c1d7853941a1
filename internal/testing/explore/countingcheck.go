package explore

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/logcheck"
)

// check compares the outputs and the final states with a sequential model. The model knows the events and the
// operator's actions, and nothing about stores, standbys or faults.
func (s *counting) check() {
	outputs := make(map[string][]*kgo.Record)
	for _, o := range s.records(s.topic("out")) {
		outputs[string(o.Key)] = append(outputs[string(o.Key)], o)
	}
	for id, keys := range s.keys {
		want, states := s.model(int32(id))
		var all []*kgo.Record
		for _, key := range keys {
			all = append(all, outputs[key]...)
		}
		s.checkOutputs(int32(id), bySequence(all), bySequence(want))
		if s.Counting.API == windowAPI {
			continue // the last events have closed all other windows
		}
		if diff := difference(s.w.Values(int32(id)), states); diff != "" {
			s.reportFault("STATE: in partition %d, %s", id, diff)
		}
	}
	s.checkMismatches()
}

// model returns the outputs and the encoded states that result from a partition's events.
func (s *counting) model(id int32) (outputs []*kgo.Record, states map[string]string) {
	state, windows := make(map[string]counts), make(map[time.Time]map[string]int64)
	var clocks []time.Time
	for _, topic := range s.inputs() {
		var clock time.Time
		for _, e := range s.logs[topic][id].records {
			key, at := string(e.Key), e.Timestamp.UTC()
			if at.After(clock) {
				clock = at
			}
			if c := state[key]; isReadOnly(e) || s.Counting.API != windowAPI {
				outputs, state[key] = append(outputs, s.fold(&c, e)), c
				continue
			}
			for start := at.Truncate(s.Counting.Advance); start.Add(windowSize).After(at) && isOpen(start, clock); start = start.Add(-s.Counting.Advance) {
				if windows[start] == nil {
					windows[start] = make(map[string]int64)
				}
				windows[start][key]++
			}
		}
		clocks = append(clocks, clock)
	}
	watermark := slices.MinFunc(clocks, time.Time.Compare)
	for _, start := range slices.SortedFunc(maps.Keys(windows), time.Time.Compare) {
		for key, n := range windows[start] {
			if !isOpen(start, watermark) {
				outputs = append(outputs, s.windowOutput([]byte(key), start, n))
			}
		}
	}
	states = make(map[string]string)
	for key, c := range state {
		if value, _ := json.Marshal(c); c != (counts{}) { // an array of integers cannot fail
			states[key] = string(value)
		}
	}
	return outputs, states
}

func isOpen(start, clock time.Time) bool { return clock.Before(start.Add(windowSize + windowGrace)) }

// sequence identifies outputs that have a fixed order: a key's windows, a key's counts of one input, or the
// output of one read-only event.
type sequence struct {
	key, name string
	readOnly  bool
}

func bySequence(outputs []*kgo.Record) map[sequence][]*kgo.Record {
	all := make(map[sequence][]*kgo.Record)
	for _, o := range outputs {
		name, _, _ := strings.Cut(string(o.Value), ":")
		switch {
		case strings.HasPrefix(name, windowPrefix):
			name = "windows"
		case strings.HasPrefix(name, addPrefix):
			_, name, _ = strings.Cut(name, " of ")
		}
		id := sequence{string(o.Key), name, strings.HasPrefix(name, readPrefix)}
		all[id] = append(all[id], o)
	}
	return all
}

func (s *counting) checkOutputs(id int32, got, want map[sequence][]*kgo.Record) {
	restarts, since := s.restartsOf(id)
	// Without a snapshot, only the committed offset prevents a second output. Done and Advance commit it later than the output.
	offsetTrails := s.Counting.API == recoverAPI && s.Counting.Mode != InOrder
	readsRepeat := offsetTrails || s.has(rewind, deleteOffsets, deleteInputOffsets)

	var problems []string
	for seq := range got {
		if want[seq] == nil {
			problems = append(problems, fmt.Sprintf("key %s, %s: unexpected outputs %q", seq.key, seq.name, logcheck.Values(got[seq])))
		}
	}
	for seq := range want {
		allowed := restarts
		if seq.readOnly && readsRepeat {
			allowed = len(got[seq])
		}
		if err := checkSequence(got[seq], logcheck.Values(want[seq]), allowed, since); err != nil {
			problems = append(problems, fmt.Sprintf("key %s, %s: %v: got %q, want %q", seq.key, seq.name, err, logcheck.Values(got[seq]), logcheck.Values(want[seq])))
		}
	}

	slices.Sort(problems)
	if len(problems) > 0 {
		s.reportFault("OUTPUT: %d sequences of partition %d are wrong; %s", len(problems), id, problems[0])
	}
}

// checkSequence checks that the outputs are want, each once and in order. They may start again from the first one
// up to restarts times. The last pass must be complete, and must not have begun before since.
func checkSequence(got []*kgo.Record, want []string, restarts int, since time.Time) error {
	next := 0           // the index in want
	var began time.Time // of the current pass
	for i, o := range got {
		switch value := string(o.Value); {
		case value == want[0] && (i == 0 || restarts > 0):
			next = 1
			began = o.Timestamp
			if i > 0 {
				restarts--
			}
		case next < len(want) && value == want[next]:
			next++
		default:
			return fmt.Errorf("output %q is wrong, repeated or out of order", value)
		}
	}

	switch {
	case next < len(want):
		return fmt.Errorf("output %q is missing", want[next])
	case began.Before(since.Truncate(time.Millisecond)):
		return fmt.Errorf("the outputs were not produced again after the state was deleted")
	}
	return nil
}
