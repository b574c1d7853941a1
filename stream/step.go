package stream

import (
	"cmp"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/wording"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/misread"
)

// This file connects the steps of a job, and derives the names that it uses in Kafka.

// step is one flow of a job, with the stateless operations that follow it.
type step struct {
	definition.Step
	job            *jobGraph
	direct         []direct              // the user's topics that the step reads; it then reads no link
	source         *source               // the first of those, or nil; see checkReadableTogether for what they share
	partitioner    kgo.PartitionerHasher // not nil after CoPartitioned
	senders        []*step               // of the links in Inputs
	intakes        map[string]*intake    // by input
	receivers      map[string]*intake    // by link in Links
	tableLinks     []string              // those of Links that have the changes of its table under their keys
	topicRows      map[string]string     // the name of a table's topic, by the link in Inputs that has its changes under their keys
	movingRows     []string              // the inputs that are, or directly follow, a table's topic with TableTopic.NewestWins
	replacedSource string                // the topic that the step in Replaces reads
	results        *branch               // before any stateless operation
	resultType     reflect.Type
	stateCodec     *coding.Codec      // of a fold or aggregate
	jsonTypes      []reflect.Type     // of the state and the incoming links, where those are JSON
	windows        *windowing.Windows // of a count or aggregate
	dropPeriod     int64              // of updating windows; see demand.Step.Period
	mapsRows       bool               // the function of a MapTable gets its rows
	hasTimer       bool               // it is a fold with a timer function
	workers        int                // see Workers; 0 without that option
	resultDelay    time.Duration      // how long after its own time a result can come: an unmatched event, or a session
	tiesFixed      bool               // see fixTieOrder

	queriedRow queriedRowFunc // nil unless the step stores its whole table

	// These are for deploys; see definition.Tables.
	storedRow     storedRowFunc // nil unless the step stores its whole table
	rowSources    map[string]definition.RowSource
	mappedOutputs map[string]*definition.Encoding
	rowsStreams   []rowsStream

	origins        origins
	followsFold    bool                  // it is a fold, or one leads to it
	tombstoneTypes map[reflect.Type]bool // of the sources with a Source.Tombstone that lead to the step

	// build returns a new spec. layout is Step, apart from the changes of definition.Description.WithStoredLayout.
	// The format decides only how state is stored. A member adds the ledger and the packs, which the test driver lacks.
	build func(layout definition.Step, format definition.Format) (call.Spec, error)

	groupings map[string]misread.Grouping // by link, if the step computes the link's keys from a topic's records

	exposesLinkBytes bool // user code may see the bytes of a value in an input link; see coding.Codec.HidesBytes
}

// origins sums up the sources that lead to a step.
type origins struct {
	lackGrace       bool            // one has no Grace
	haveWait        bool            // one has a Wait
	haveArrivalTime bool            // one has ArrivalTime
	lackArrivalTime bool            // one has no ArrivalTime
	sources         wording.Origins // each one once
}

func (o *origins) add(more origins) {
	o.lackGrace = o.lackGrace || more.lackGrace
	o.haveWait = o.haveWait || more.haveWait
	o.haveArrivalTime = o.haveArrivalTime || more.haveArrivalTime
	o.lackArrivalTime = o.lackArrivalTime || more.lackArrivalTime
	for _, source := range more.sources {
		if !slices.Contains(o.sources, source) {
			o.sources = append(o.sources, source)
		}
	}
}

// origin returns the settings that messages about a source depend on.
func (s *source) origin() wording.Origin {
	o := wording.Origin{Topic: s.topic, Wait: s.wait, Grace: s.grace, IdleTimeout: s.idleTimeout}
	if s.wait == 0 && s.grace == 0 && !s.hasArrivalTime {
		o.DefaultWait = defaultWait
	}
	return o
}

// originsByInput returns the sources that lead to each input topic.
func (s *step) originsByInput() map[string]wording.Origins {
	all := make(map[string]wording.Origins)
	for i, in := range s.Inputs {
		if s.source != nil { // sources that are read together must keep equal settings, so advice concerns all of them
			all[in.Topic] = s.origins.sources
		} else {
			all[in.Topic] = s.senders[i].origins.sources
		}
	}
	return all
}

// sourcePrefix starts the name of a source's step.
const sourcePrefix = "source-"

// The names of jobs and steps have no dots, so the derived names cannot collide.
func (j *jobGraph) qualify(parts ...string) string { return j.name + "." + strings.Join(parts, ".") }
func (j *jobGraph) isInternal(topic string) bool   { return definition.IsReserved(j.name, topic) }
func (j *jobGraph) lateTopic() string              { return j.qualify("late") }
func (j *jobGraph) deadLetterTopic() string        { return j.qualify("dead-letters") }

func (j *jobGraph) newStep(name, kind string) *step {
	s := &step{job: j, Step: definition.Step{Name: name, Kind: kind, Group: j.qualify(name), StateTopic: j.qualify(name, "state")}}
	s.intakes = make(map[string]*intake)
	s.groupings = make(map[string]misread.Grouping)
	s.receivers = make(map[string]*intake)
	s.topicRows = make(map[string]string)
	s.rowSources = make(map[string]definition.RowSource)
	s.mappedOutputs = make(map[string]*definition.Encoding)
	s.tombstoneTypes = make(map[reflect.Type]bool)
	s.followsFold = kind == definition.KindFold
	s.results = &branch{step: s}
	j.steps = append(j.steps, s)
	return s
}

// directOf returns the input for one of the user's topics that s reads.
func (s *step) directOf(topic string) direct {
	return s.direct[slices.IndexFunc(s.direct, func(in direct) bool { return in.source.topic == topic })]
}

// readSource adds a source's topic to the inputs of s.
func (s *step) readSource(in direct) {
	source := in.source
	s.direct = append(s.direct, in)
	s.source = s.direct[0].source
	s.Inputs = append(s.Inputs, definition.Input{Topic: source.topic})
	s.intakes[source.topic] = &intake{step: s, cutsOff: source.grace > 0}
	s.origins.add(origins{
		lackGrace: source.grace == 0, haveWait: source.wait > 0,
		haveArrivalTime: source.hasArrivalTime, lackArrivalTime: !source.hasArrivalTime,
		sources: wording.Origins{source.origin()},
	})
	if source.tombstone != nil {
		s.tombstoneTypes[source.codec.ValueType] = true
	}
}

// addLink returns the topic that carries a sender's events to one side of s.
func (s *step) addLink(sender *step, side string, values *definition.Encoding) (topic string) {
	topic = s.job.qualify(s.Name, side, cmp.Or(sender.Replaces, sender.Name))
	if !slices.Contains(sender.Links, topic) { // several branches of one sender share a link
		sender.Links = append(sender.Links, topic)
		s.Inputs = append(s.Inputs, definition.Input{Topic: topic, From: sender.Name, Values: values, IsTable: sender.EmitsRows})
		s.intakes[topic] = &intake{
			step:    s,
			side:    side,
			cutsOff: sender.Kind == definition.KindSource && sender.grace() > 0,
			isTable: s.Kind == definition.KindAsOf && strings.HasPrefix(side, rightSide),
		}
		sender.receivers[topic] = s.intakes[topic]
		s.senders = append(s.senders, sender)

		if sender.EmitsRows { // nothing about time or order passes through a table
			s.EmitsRows = true
			return topic
		}

		s.origins.add(sender.origins)
		s.followsFold = s.followsFold || sender.followsFold
		maps.Copy(s.tombstoneTypes, sender.tombstoneTypes)
		if s.InOrder { // a replay must give it the events of one time in the same order
			sender.fixTieOrder()
		}
	}
	return topic
}

// fixTieOrder makes the step's results of the same time have the same order in every replay. A result takes its place from
// the event that caused it. For a pair that is the event that came second, so a join must then run in time order.
func (s *step) fixTieOrder() {
	inheritsOrder := s.Kind == definition.KindJoin || s.Kind == definition.KindFold || s.Kind == definition.KindLookup
	if s.tiesFixed || s.EmitsRows || !inheritsOrder {
		return
	}

	s.tiesFixed = true
	s.InOrder = s.InOrder || s.Kind == definition.KindJoin
	for _, sender := range s.senders {
		sender.fixTieOrder()
	}
}

// grace returns how far the step's events can be behind its clock. A link has no such events, because its sender holds
// the time back by the source's grace period.
func (s *step) grace() time.Duration {
	if s.source == nil {
		return 0
	}
	return s.source.grace
}

// traits returns what decides whether the step can keep a stored layout.
func (s *step) traits() definition.Traits {
	traits := definition.Traits{HasTimer: s.hasTimer}
	if s.windows != nil {
		traits.Windows = func(grace time.Duration) string { return s.windows.WithGrace(grace).String() }
	}
	return traits
}
