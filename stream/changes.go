package stream

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// This file decides whether a job may continue from what an earlier version has stored. It does no I/O.

// definition is what the topic JOB.definition holds; see docs/reference/format.md.
type definition struct {
	Format      int
	Revision    int // 0 if nothing is stored
	Description Description
	Removed     []string `json:",omitempty"` // the steps whose names cannot be used again

	// TopicIDs has the links and state topics, which existed before their steps first ran. An ID is empty if the brokers have none.
	TopicIDs map[string]string `json:",omitempty"`
	// Readers has the steps that read a source, by name. Release 0.4 drops it when it changes the definition.
	Readers map[string]readerOrigin `json:",omitempty"`
}

func (d Description) step(name string) (Step, bool) {
	if i := slices.IndexFunc(d.Steps, func(s Step) bool { return s.Name == name }); i >= 0 {
		return d.Steps[i], true
	}
	return Step{}, false
}

func (s Step) input(topic string) Input {
	if i := slices.IndexFunc(s.Inputs, func(in Input) bool { return in.Topic == topic }); i >= 0 {
		return s.Inputs[i]
	}
	return Input{}
}

// evolve returns the definition of the job that is described by now, or all reasons why it would misread what is stored.
// removed is Config.Removed. The result has the revision of stored.
func (stored definition) evolve(now Description, removed []string) (definition, error) {
	next := definition{Format: definitionFormat, Revision: stored.Revision, Description: now, Removed: slices.Clone(stored.Removed)}
	next.Description.Steps, next.Description.Bounded = nil, now.Bounded || stored.Description.Bounded
	var errs []error
	for _, s := range now.Steps {
		if slices.Contains(stored.Removed, s.Name) {
			errs = append(errs, fmt.Errorf("step %q was removed earlier, and has missed events since; run the newer version of the job, or %s", s.Name, now.renameRemedy(s.Name)))
		} else if old, ok := stored.Description.step(s.Name); ok {
			for _, topic := range slices.Concat(s.Links, s.Outputs) {
				if now.Bounded && stored.Description.Bounded && !slices.Contains(slices.Concat(old.Links, old.Outputs), topic) {
					errs = append(errs, fmt.Errorf("topic %s was added after the bounded run began, and would miss what step %q has processed; run the job under a new name", topic, s.Name))
				}
			}
			var problems []string
			if s, problems = evolveStep(old, s); len(problems) > 0 {
				errs = append(errs, fmt.Errorf("step %q cannot continue from what it has stored: %s; undo the change, or %s", s.Name, strings.Join(problems, "; "), now.renameRemedy(s.Name)))
			}
		}
		next.Description.Steps = append(next.Description.Steps, s)
	}
	for _, old := range stored.Description.Steps {
		if _, kept := now.step(old.Name); !kept && !slices.Contains(removed, old.Name) {
			errs = append(errs, fmt.Errorf("step %q has run before, but this version of the job lacks it; run the newer version, "+
				"or list the step in Config.Removed to abandon its state and unprocessed events", old.Name))
		} else if !kept && old.Kind != kindSource { // a source has no state, and no other name
			next.Removed = append(next.Removed, old.Name)
		}
	}
	return next, errors.Join(errs...)
}

// evolveStep returns the description to store for a step, and the changes that are not allowed.
func evolveStep(old, now Step) (_ Step, problems []string) {
	same := func(what string, old, now any) bool {
		a, b := fmt.Sprint(old), fmt.Sprint(now)
		if a != b {
			problems = append(problems, fmt.Sprintf("its %s changed from %s to %s", what, a, b))
		}
		return a == b
	}
	encoding := func(what string, old, now *Encoding) *Encoding {
		merged, problem := evolveEncoding(old, now)
		if problem != "" {
			problems = append(problems, "in "+what+", "+problem)
		}
		return merged
	}
	if !same("kind", old.Kind, now.Kind) {
		return now, problems
	}
	same("key type", old.Key, now.Key)
	same("windows", old.Windows, now.Windows)
	same("CoPartitioned", cmp.Or(old.Partitioner, "none"), cmp.Or(now.Partitioner, "none"))
	if now.Partitioner != "" { // unlike the names of links, only the order tells the sides apart
		same("inputs", old.inputTopics(), now.inputTopics())
	} else {
		same("inputs", sorted(old.inputTopics()), sorted(now.inputTopics()))
	}
	if old.InOrder && !now.InOrder {
		problems = append(problems, "it no longer takes events in time order, but stored ones may be waiting for their time")
	}
	if old.State != nil && now.State != nil && old.State.Codec == now.State.Codec { // unlike an event, a state is written back
		if erased := missing(old.State.fieldsOf(now.State.Reads), now.State.Fields); len(erased) > 0 {
			problems = append(problems, fmt.Sprintf("in its state, field %s would be erased (if that is intended, raise the codec's version)", erased[0]))
		}
	}
	now.Collections, problems = evolveCollections(old.Collections, now.Collections, problems)
	now.State, now.Inputs = encoding("its state", old.State, now.State), slices.Clone(now.Inputs)
	for i, in := range now.Inputs {
		now.Inputs[i].Values = encoding("the events from step "+in.From, old.input(in.Topic).Values, in.Values)
	}
	return now, problems
}

// evolveEncoding returns the encoding to store, or why now would misread values of old. The result lists every field
// that was ever written in each version, so a change cannot escape by taking two deploys.
func evolveEncoding(old, now *Encoding) (_ *Encoding, problem string) {
	switch {
	case old == nil || now == nil:
		return now, ""
	case old.Codec != now.Codec:
		return now, fmt.Sprintf("the codec changed from %s to %s", old.Codec, now.Codec)
	case now.Reads < old.Version:
		return now, fmt.Sprintf("the codec's version fell from %d to %d", old.Version, now.Reads)
	}
	merged := *now
	merged.Version, merged.Fields, merged.Earlier = max(old.Version, now.Version), map[string]string{}, map[int]map[string]string{}
	for _, version := range append(slices.Sorted(maps.Keys(old.Earlier)), old.Reads) {
		fields := old.fieldsOf(version)
		if version > now.Reads || len(fields) == 0 { // a rollback from flow.WriteOlder, or not JSON
			continue
		}
		if problem := misread(fields, now.Fields); problem != "" && (version == now.Reads || !now.Upgrades) {
			return now, fmt.Sprintf("%s without an upgrade from codec version %d (pass a higher version and an upgrade to flow.JSON)", problem, version)
		}
		if version < now.Reads {
			merged.Earlier[version] = fields
		}
	}
	maps.Copy(merged.Fields, old.fieldsOf(now.Reads))
	maps.Copy(merged.Fields, now.Fields)
	return &merged, ""
}

// fieldsOf returns the JSON fields of a version, if they are known.
func (e *Encoding) fieldsOf(version int) map[string]string {
	if version == e.Reads {
		return e.Fields
	}
	return e.Earlier[version]
}

// misread returns why JSON with the old fields cannot be decoded into the new ones, or "".
func misread(old, now map[string]string) string {
	parent := func(path string) string { return path[:strings.LastIndexByte(path, '.')+1] }
	added := missing(now, old)
	for _, path := range slices.Sorted(maps.Keys(old)) {
		kind, kept := now[path]
		if kept && kind != old[path] {
			return fmt.Sprintf("field %s changed from %s to %s", path, old[path], kind)
		}
		if i := slices.IndexFunc(added, func(p string) bool { return !kept && parent(p) == parent(path) }); i >= 0 {
			return fmt.Sprintf("field %s may have been renamed to %s", path, added[i])
		}
	}
	return ""
}

// missing returns the sorted paths of those fields that others lacks.
func missing(fields, others map[string]string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(fields)), func(path string) bool { return others[path] != "" })
}

// outdatedBy returns the steps of d that must not run beside members of another version: they would leave out a link or
// an output, write one that is gone, fail to read their inputs or state, or erase a field of the state.
func (d Description) outdatedBy(other Description) (outdated []Step) {
	for _, s := range d.Steps {
		o, ok := other.step(s.Name)
		ok = ok && s.InOrder == o.InOrder && slices.Equal(sorted(s.Links), sorted(o.Links)) && slices.Equal(sorted(s.Outputs), sorted(o.Outputs))
		for _, in := range s.Inputs {
			theirs := o.input(in.Topic).Values
			ok = ok && (in.Values == nil || theirs != nil && in.Values.Reads >= theirs.Version)
		}
		if s.State != nil && o.State != nil {
			known := s.State.fieldsOf(o.State.Reads)
			ok = ok && s.State.Reads >= o.State.Version && (len(known) == 0 || len(missing(o.State.Fields, known)) == 0)
		}
		if !ok || !s.keepsCollectionsOf(o) {
			outdated = append(outdated, s)
		}
	}
	return outdated
}

func sorted(names []string) []string { return slices.Sorted(slices.Values(names)) }
