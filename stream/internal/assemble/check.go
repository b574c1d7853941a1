package assemble

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/graph"
)

const (
	maxInputs      = 8 // of a module
	maxTopicLength = 249
)

// checkGraph returns the mistakes that only the complete definition shows.
func checkGraph(j *graph.Job) (mistakes []error) {
	failf := func(format string, args ...any) { mistakes = append(mistakes, fmt.Errorf(format, args...)) }
	if len(j.Steps)+len(j.TableTopics) == 0 {
		failf("it reads no topic; call From")
	}
	for _, u := range j.Usages {
		if !u.Consumed {
			failf("nothing consumes the result of %s; write it with To, pass it to another operation, or remove it", u.CallSite)
		}
	}

	// A second From of a topic also repeats the name of its step, but gets only the more exact message.
	names, sources := make(map[string]bool), make(map[string]bool)
	for _, s := range j.Steps {
		isFrom := s.Kind == definition.KindSource && !s.EmitsRows
		if isFrom && sources[s.Inputs[0].Topic] {
			failf("topic %s is read twice; call From once, and use its stream several times", s.Inputs[0].Topic)
		} else if names[s.Name] {
			failf("two steps are named %q; each needs its own name", s.Name)
		}
		names[s.Name] = true
		if isFrom {
			sources[s.Inputs[0].Topic] = true
		}

		if err := cmp.Or(checkRows(s), checkResultOrder(s)); err != nil {
			mistakes = append(mistakes, err)
		}
		if len(s.Inputs) > maxInputs {
			failf("step %q receives events from %d steps and sources; the limit is %d, so merge some of the inputs in an upstream step", s.Name, len(s.Inputs), maxInputs)
		}
	}

	for _, s := range j.ActiveSteps() {
		if slices.Contains(j.Config.Removed, s.Name) {
			failf("step %q is in Config.Removed, but the job still has it", s.Name)
		}
		for _, topic := range append([]string{s.StateTopic}, s.Links...) {
			if len(topic) > maxTopicLength {
				failf("internal topic %s has %d characters, but the limit is %d; shorten the name of the job, a step or the source", topic, len(topic), maxTopicLength)
			}
		}
	}

	for _, t := range j.TableTopics {
		if t.IsOutput && len(j.OutputCodecs[t.Name]) > 1 {
			failf("topic %s gets a table and another output, which could replace the table's rows; give each its own topic", t.Name)
		}
	}
	return append(mistakes, checkFeedback(j)...)
}

// checkRows returns the mistake of a step that cannot take the changes of a table, but gets them.
func checkRows(s *graph.Step) error {
	i := slices.IndexFunc(s.Inputs, func(in definition.Input) bool { return in.IsTable })
	if i < 0 {
		return nil
	}

	switch {
	case s.Kind == definition.KindSource, definition.IsTableKind(s.Kind):
		// These steps are made for rows.
	case s.Kind != definition.KindFold || s.HasTimer:
		return fmt.Errorf("step %q needs event time, which the rows from step %q lack; use Regroup, JoinTables, Lookup or a Fold "+
			"without timers, or read the events with From", s.Name, s.Inputs[i].From)
	case s.InOrder:
		return fmt.Errorf("step %q cannot sort the rows from step %q among its events, because they have no event time; "+
			"add AnyOrder, or use Lookup", s.Name, s.Inputs[i].From)
	}
	return nil
}

// checkResultOrder returns the mistake of a fold that emits its states out of time order into the table of an AsOf. The AsOf sorts
// its rows by time, so it would keep an earlier state.
func checkResultOrder(s *graph.Step) error {
	if s.Kind != definition.KindFold || s.InOrder || s.EmitsRows {
		return nil
	}

	keepsLogOrder := len(s.DirectInputs) == 1 && s.Source.Grace == 0 && s.Source.Wait == 0 // the AsOf then does not sort
	isStateless := s.StateCodec.ValueType.Size() == 0 && len(s.Collections) == 0
	if keepsLogOrder || isStateless {
		return nil
	}

	for _, link := range s.Links {
		if in := s.Receivers[link]; in.IsAsOfTable {
			return fmt.Errorf("step %q has AnyOrder and is the table of the AsOf %q, which would keep the result with the newest time "+
				"instead of the fold's latest state; remove AnyOrder or, if the fold needs no state, make its state a struct{}", s.Name, in.Step.Name)
		}
	}
	return nil
}
