package graph

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/eventtime/wording"
	"github.com/kafkafence/persistence/stream/internal/records/usertopic"
)

// This file connects a step to its sources and senders.

type StepInput struct {
	Step        *Step
	Side        string // of a link
	HasGrace    bool   // it has the events of a source with Grace
	IsAsOfTable bool   // it has the rows of an AsOf
}

// The sides of a join are part of the names of its links.
const LeftSide, RightSide = "left", definition.RightSide

// UpstreamSources summarizes the sources that lead to a step.
type UpstreamSources struct {
	AnyWithoutGrace       bool
	AnyWithWait           bool
	AnyWithArrivalTime    bool
	AnyWithoutArrivalTime bool
	Settings              wording.UpstreamSources // one entry for each source
}

func (o *UpstreamSources) add(more UpstreamSources) {
	o.AnyWithoutGrace = o.AnyWithoutGrace || more.AnyWithoutGrace
	o.AnyWithWait = o.AnyWithWait || more.AnyWithWait
	o.AnyWithArrivalTime = o.AnyWithArrivalTime || more.AnyWithArrivalTime
	o.AnyWithoutArrivalTime = o.AnyWithoutArrivalTime || more.AnyWithoutArrivalTime
	for _, source := range more.Settings {
		if !slices.Contains(o.Settings, source) {
			o.Settings = append(o.Settings, source)
		}
	}
}

// SourceSettingsByInput returns the settings of the sources that lead to each input topic.
func (s *Step) SourceSettingsByInput() map[string]wording.UpstreamSources {
	all := make(map[string]wording.UpstreamSources)
	for i, in := range s.Inputs {
		if s.Source != nil { // sources that are read together must keep equal settings, so advice concerns all of them
			all[in.Topic] = s.Upstream.Settings
		} else {
			all[in.Topic] = s.Senders[i].Upstream.Settings
		}
	}
	return all
}

// ReadsOneSource reports whether the step's only input is one of the user's topics.
func (s *Step) ReadsOneSource() bool { return s.Source != nil && len(s.Inputs) == 1 }

// DirectInputOf returns the input for one of the user's topics that s reads.
func (s *Step) DirectInputOf(topic string) usertopic.DirectInput {
	return s.DirectInputs[slices.IndexFunc(s.DirectInputs, func(in usertopic.DirectInput) bool { return in.Source.Topic == topic })]
}

// ReadSource adds a source's topic to the inputs of s.
func (s *Step) ReadSource(in usertopic.DirectInput) {
	source := in.Source
	s.DirectInputs = append(s.DirectInputs, in)
	s.Source = s.DirectInputs[0].Source
	s.Inputs = append(s.Inputs, definition.Input{Topic: source.Topic})
	s.InputsByTopic[source.Topic] = &StepInput{Step: s, HasGrace: source.Grace > 0}
	s.Upstream.add(UpstreamSources{
		AnyWithoutGrace: source.Grace == 0, AnyWithWait: source.Wait > 0,
		AnyWithArrivalTime: source.HasArrivalTime, AnyWithoutArrivalTime: !source.HasArrivalTime,
		Settings: wording.UpstreamSources{source.Settings()},
	})
	if source.Tombstone != nil {
		s.TombstoneTypes[source.Codec.ValueType] = true
	}
}

// ReadTable makes a table's topic the only input of s, with the given entry in the definition.
func (s *Step) ReadTable(source *usertopic.Source, described definition.Input) {
	s.ReadSource(usertopic.DirectInput{Source: source})
	s.Inputs[0] = described
	s.EmitsRows = true
}

// AwaitTable makes the inputs that the step has so far wait for those that are added afterwards.
func (s *Step) AwaitTable() {
	for i := range s.Inputs {
		s.Inputs[i].AwaitsTable = true
	}
}

// AddLink connects a sender to one side of s, and returns the link's topic. s inherits what the sender knows
// about the sources upstream.
func (s *Step) AddLink(sender *Step, side string, values *definition.Encoding) (topic string) {
	// A step that replaces another step writes the old step's links, so that the receivers keep their inputs.
	topic = s.Job.qualify(s.Name, side, cmp.Or(sender.Replaces, sender.Name))
	if !slices.Contains(sender.Links, topic) { // several branches of one sender share a link
		sender.Links = append(sender.Links, topic)
		s.Inputs = append(s.Inputs, definition.Input{Topic: topic, From: sender.Name, Values: values, IsTable: sender.EmitsRows})
		s.InputsByTopic[topic] = &StepInput{
			Step:        s,
			Side:        side,
			HasGrace:    sender.Kind == definition.KindSource && sender.Grace() > 0,
			IsAsOfTable: s.Kind == definition.KindAsOf && strings.HasPrefix(side, RightSide),
		}
		sender.Receivers[topic] = s.InputsByTopic[topic]
		s.Senders = append(s.Senders, sender)

		if sender.EmitsRows { // nothing about time or order passes through a table
			isLookupTable := s.Kind == definition.KindLookup && side == RightSide // its changes cause no results
			s.EmitsRows = s.EmitsRows || !isLookupTable
			return topic
		}

		s.Upstream.add(sender.Upstream)
		s.FollowsFold = s.FollowsFold || sender.FollowsFold
		maps.Copy(s.TombstoneTypes, sender.TombstoneTypes)
		if s.InOrder { // a replay must give it the events of one time in the same order
			sender.requireStableTieOrder()
		}
	}
	return topic
}

// requireStableTieOrder makes the step emit results of the same time in the same order in every replay. A result
// inherits its position from the event that caused it, so the requirement spreads upstream. The cause of a
// pair is the event that came second, so a join must then run in time order.
func (s *Step) requireStableTieOrder() {
	inheritsOrder := s.Kind == definition.KindJoin || s.Kind == definition.KindFold || s.Kind == definition.KindLookup
	if s.HasStableTieOrder || s.EmitsRows || !inheritsOrder {
		return
	}

	s.HasStableTieOrder = true
	s.InOrder = s.InOrder || s.Kind == definition.KindJoin
	for _, sender := range s.Senders {
		sender.requireStableTieOrder()
	}
}
