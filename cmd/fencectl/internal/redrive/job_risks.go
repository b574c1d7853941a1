package redrive

import (
	"fmt"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/format"
)

// This file follows a replayed record through the steps of a job. It finds the addressees that the record would not reach, and the
// outputs and steps that could mistake the record for the newest of its key. It does no I/O.

// unreachableIn returns those of l's addressees that a replay would not reach in a version of its job.
func (l DeadLetter) unreachableIn(job definition.Description) []string {
	sender := l.senderIn(job)
	reachable := slices.Concat(sender.Links, sender.Outputs)
	for _, step := range job.Steps {
		if reads(step, l.Original.Topic) {
			reachable = append(reachable, step.Group)
		}
	}
	return slices.DeleteFunc(l.addressees(), func(addressee string) bool {
		return slices.Contains(reachable, addressee) || computedTopics(sender, addressee) != nil
	})
}

// senderIn returns the step that has written l, or the zero Step if this version of the job lacks it.
func (l DeadLetter) senderIn(job definition.Description) definition.Step {
	group := string(format.LastHeader(l.Headers, format.StreamStep))
	if i := slices.IndexFunc(job.Steps, func(step definition.Step) bool { return step.Group == group }); i >= 0 {
		return job.Steps[i]
	}
	return definition.Step{}
}

// computedTopics returns the topics of the step's ToTopics that is the given addressee, or nil if there is none.
func computedTopics(step definition.Step, addressee string) []string {
	if name, isComputed := strings.CutPrefix(addressee, format.ComputedOutputPrefix); isComputed {
		return step.ComputedOutputs[name]
	}
	return nil
}

func reads(step definition.Step, topic string) bool {
	return slices.ContainsFunc(step.Inputs, func(in definition.Input) bool { return in.Topic == topic })
}

// compactionRisk is a reason to withhold a delivery if a topic is compacted.
type compactionRisk struct {
	topic  string
	reason error
}

// compactionRisks returns the risks of a replay to one of l's addressees. The compactionGuard cannot check them, because only the job
// knows the keys of its outputs and links, and a newer record can overtake the copy inside the job.
func (l DeadLetter) compactionRisks(job definition.Description, addressee string) (risks []compactionRisk) {
	// Only the job knows which of its topics a ToTopics will choose.
	for _, output := range slices.Concat(outputsReached(job, addressee), computedTopics(l.senderIn(job), addressee)) {
		risks = append(risks, compactionRisk{output, fmt.Errorf("output %s is compacted, so the result for key %.100q could replace a newer one; %s",
			output, l.Key, overwriteAdvice)})
	}

	fold := foldReached(job, addressee)
	if fold == "" {
		return risks
	}

	link := addressee
	if slices.Contains(l.stepGroups, addressee) {
		link = l.Original.Topic
	}
	for _, source := range sourcesOf(job, link) {
		risks = append(risks, compactionRisk{source, fmt.Errorf("source %s is compacted, so fold %s could get an old value of key %.100q after a newer one; "+
			"write the key's current record to the source again, or, if the fold needs every event and accepts any order, "+
			"pass --overwrite and an unused --group", source, fold, l.Key)})
	}
	return risks
}

// foldReached returns a fold that gets an event which is replayed to a link or a step's group, directly or through lookups.
// It returns "" if there is none.
func foldReached(job definition.Description, addressee string) string {
	for _, step := range job.Steps {
		if !receives(step, addressee) {
			continue
		}

		switch step.Kind {
		case definition.KindFold:
			return step.Name
		case definition.KindLookup:
			for _, link := range step.Links {
				if fold := foldReached(job, link); fold != "" {
					return fold
				}
			}
		}
	}
	return ""
}

// sourcesOf returns the sources whose events a link carries, directly or through lookups. It returns nil for any other topic.
func sourcesOf(job definition.Description, link string) (sources []string) {
	for _, step := range job.Steps {
		passesOn := step.Kind == definition.KindSource || step.Kind == definition.KindLookup
		if !passesOn || !slices.Contains(step.Links, link) {
			continue
		}

		for _, in := range step.Inputs {
			switch {
			case in.IsTable && step.Kind == definition.KindLookup: // a lookup passes on only its events
			case in.From == "": // not a link
				sources = append(sources, in.Topic)
			default:
				sources = append(sources, sourcesOf(job, in.Topic)...)
			}
		}
	}
	return sources
}

// receives reports whether a step gets what is replayed to a link or a group.
func receives(step definition.Step, name string) bool { return step.Group == name || reads(step, name) }

// outputsReached returns the outputs that get the event itself if it is replayed to an output, a link or a step's group.
// Lookups and joins pass the event on, whereas other steps emit a new result from their current state.
func outputsReached(job definition.Description, addressee string) (outputs []string) {
	for _, step := range job.Steps {
		if slices.Contains(step.Outputs, addressee) {
			return []string{addressee}
		}
	}

	for _, step := range job.Steps {
		passesOn := slices.Contains([]string{"lookup", "join", "as-of join"}, step.Kind)
		if !receives(step, addressee) || !passesOn {
			continue
		}

		outputs = append(outputs, step.Outputs...)
		for _, link := range step.Links {
			outputs = append(outputs, outputsReached(job, link)...)
		}
	}
	return outputs
}

// recipient is a step that gets a replayed event, or a pair that contains the event.
type recipient struct {
	definition.Step
	input    string
	isJoined bool // the event has passed a Join, LeftJoin or OuterJoin
}

// recipientsOf returns the recipients of a replay to one of l's addressees.
func (l DeadLetter) recipientsOf(job definition.Description, addressee string) []recipient {
	input := addressee
	if slices.Contains(l.stepGroups, addressee) {
		input = l.Original.Topic
	}
	return recipientsFrom(job, addressee, input, false)
}

func recipientsFrom(job definition.Description, addressee, input string, isJoined bool) (all []recipient) {
	for _, step := range job.Steps {
		if !receives(step, addressee) {
			continue
		}
		r := recipient{step, input, isJoined}
		all = append(all, r)

		isJoin := step.Kind == definition.KindJoin
		isEventOfAsOf := step.Kind == definition.KindAsOf && !r.keepsNewest()
		passesOn := isJoin || isEventOfAsOf || step.Kind == definition.KindLookup || step.Kind == definition.KindSource
		if !passesOn {
			continue
		}
		for _, link := range step.Links {
			all = append(all, recipientsFrom(job, link, link, isJoined || isJoin)...)
		}
	}
	return all
}

// keepsNewest reports whether the event replaces a row if its time is later.
func (r recipient) keepsNewest() bool {
	return r.Kind == definition.KindLatest || r.IsAsOfTable(r.input)
}

// checkJoins returns the reason not to replay l to one of its addressees, or nil. A join does not store that an event was
// replayed, so the event's later pairs and its unmatched result look like new results.
func (l DeadLetter) checkJoins(job definition.Description, addressee string) error {
	for _, r := range l.recipientsOf(job, addressee) {
		if r.isJoined && r.keepsNewest() {
			return fmt.Errorf("through a join, the old event of key %.100q could replace a newer row of step %s; "+
				"write the key's current record to the source again, or, %s", l.Key, r.Name, overwriteAdvice)
		}
	}
	return nil
}

// checkCurrentTime returns the reason not to replay l with the current time to one of its addressees, or nil.
func (l DeadLetter) checkCurrentTime(job definition.Description, addressee string) error {
	_, isResult := lastHeader(l.Record, format.StreamResult)
	returnsToLink := l.isFromLink() && slices.Contains(l.stepGroups, addressee)
	if isResult || returnsToLink { // a header keeps the event time
		return nil
	}

	for _, r := range l.recipientsOf(job, addressee) {
		if r.keepsNewest() {
			return fmt.Errorf("with --now, the old event of key %.100q could replace a newer row of step %s; write the key's current record to the source again, "+
				"or repeat the command with an unused --group: without --now, or with --overwrite if Source.Time reads the time from the value", l.Key, r.Name)
		}
	}
	return nil
}
