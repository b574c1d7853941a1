package definition

import (
	"cmp"
	"encoding/json"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/values/codecs"
)

// The values of Step.Kind.
const (
	KindSource    = "source"
	KindFold      = "fold"
	KindCount     = "count"
	KindAggregate = "aggregate"
	KindJoin      = "join"
	KindAsOf      = "as-of join"

	KindUpdatingCount     = "updating-count"
	KindUpdatingAggregate = "updating-aggregate"

	KindLatest     = "latest"
	KindLookup     = "lookup"
	KindRegroup    = "regroup"
	KindTableRows  = "table rows"
	KindTableMatch = "table match"
	KindTableJoin  = "table join"

	KindTotal          = "total"
	KindTop            = "top"
	KindTableOuterJoin = "table outer join"
)

// IsTableKind reports whether a kind of step makes or reads a table without windows. None of them waits for event time.
func IsTableKind(kind string) bool {
	switch kind {
	case KindLatest, KindLookup, KindTotal, KindRegroup, KindTop, KindTableRows, KindTableMatch, KindTableJoin, KindTableOuterJoin:
		return true
	}
	return false
}

// RightSide names a join's second input in its links. For an AsOf, that is the table.
const RightSide = "right"

// Description mirrors stream.Description, which documents the fields.
type Description struct {
	Job             string
	Steps           []Step
	LateTopic       string
	DeadLetterTopic string        `json:",omitempty"`
	Bounded         bool          `json:",omitempty"`
	LinkRetention   time.Duration `json:",omitempty"`
	Partitions      int32         `json:",omitempty"`
	Replication     int16         `json:",omitempty"`
}

// Step mirrors stream.Step, which documents the fields.
type Step struct {
	Name         string
	Kind         string
	Group        string
	StateTopic   string
	Inputs       []Input
	Links        []string             `json:",omitempty"`
	Outputs      []string             `json:",omitempty"`
	Key          string               `json:",omitempty"`
	State        *Encoding            `json:",omitempty"`
	Windows      string               `json:",omitempty"`
	InOrder      bool                 `json:",omitempty"`
	Partitioner  string               `json:",omitempty"`
	Collections  map[string]*Encoding `json:",omitempty"`
	IdleTimeout  *time.Duration       `json:",omitempty"`
	WaitsForTime bool                 `json:",omitempty"`
	PartOf       string               `json:",omitempty"`
	Replaces     string               `json:",omitempty"`
	EmitsRows    bool                 `json:",omitempty"`
	TableOutputs []string             `json:",omitempty"`
	TableKeys    map[string]string    `json:",omitempty"`
	MapTables    map[string]int       `json:",omitempty"`
	Ranking      string               `json:",omitempty"`
	Revision     int                  `json:",omitempty"`

	ComputedOutputs map[string][]string `json:",omitempty"`
	AlsoFixed       []string            `json:",omitempty"`

	tables Tables // see SetTables; empty in a stored description
}

// Input mirrors stream.Input, which documents the fields.
type Input struct {
	Topic  string
	From   string    `json:",omitempty"`
	Values *Encoding `json:",omitempty"`

	IsTable     bool `json:",omitempty"`
	AwaitsTable bool `json:",omitempty"`

	KeyCodec   string `json:",omitempty"`
	IsDebezium bool   `json:",omitempty"`

	rereadRemedy string // see SetRereadRemedy; empty in a stored description
}

// Encoding mirrors stream.Encoding, which documents the fields.
type Encoding struct {
	Codec    string
	Version  int
	Reads    int
	Fields   map[string]string         `json:",omitempty"`
	Upgrades bool                      `json:",omitempty"`
	Earlier  map[int]map[string]string `json:",omitempty"`
	Key      string                    `json:",omitempty"`

	Parts map[string]*Encoding `json:",omitempty"`

	Schema      string          `json:",omitempty"`
	Schemas     []string        `json:",omitempty"`
	schemaCodec codecs.Evolving // the codec with that Schema; nil in a stored description

	// Numbers has the sorted paths in Fields that have a json.Number. A stored description keeps a path until an upgrade converts it.
	Numbers []string `json:",omitempty"`

	isDebezium bool // debezium.Table sets the version; unset in a stored description
}

// Clone returns a copy that shares only the codecs and the Tables with d.
func (d Description) Clone() (copied Description) {
	data, _ := json.Marshal(d) // all of its types survive JSON
	_ = json.Unmarshal(data, &copied)

	copied.visitEncodingPairs(d, func(to, from *Encoding, _ bool) {
		to.schemaCodec = from.schemaCodec
		to.isDebezium = from.isDebezium
	})
	for i, s := range d.Steps {
		copied.Steps[i].tables = s.tables
		for j, in := range s.Inputs {
			copied.Steps[i].Inputs[j].rereadRemedy = in.rereadRemedy
		}
	}
	return copied
}

func (d Description) Step(name string) (Step, bool) {
	if i := slices.IndexFunc(d.Steps, func(s Step) bool { return s.Name == name }); i >= 0 {
		return d.Steps[i], true
	}
	return Step{}, false
}

func (d Description) Has(name string) bool {
	_, found := d.Step(name)
	return found
}

func (s Step) input(topic string) Input {
	if i := slices.IndexFunc(s.Inputs, func(in Input) bool { return in.Topic == topic }); i >= 0 {
		return s.Inputs[i]
	}
	return Input{}
}

func (s Step) InputTopics() (topics []string) {
	for _, input := range s.Inputs {
		topics = append(topics, input.Topic)
	}
	return topics
}

// SourceTopic returns the first of the user's topics that a step reads, or "" if it reads links.
func (s Step) SourceTopic() string {
	if s.Inputs[0].From != "" {
		return ""
	}
	return s.Inputs[0].Topic
}

func (s Step) InputLinks() (links []string) {
	for _, in := range s.Inputs {
		if in.From != "" {
			links = append(links, in.Topic)
		}
	}
	return links
}

// OwnTopics returns the topics that exist only for this step.
func (s Step) OwnTopics() []string { return append(s.InputLinks(), s.StateTopic) }

// CanGrow reports whether the step can read partitions that are added to its source, because it keeps no state by key.
func (s Step) CanGrow() bool { return s.Kind == KindSource && s.Partitioner == "" }

func (s Step) HasLinks() bool { return len(s.Links)+len(s.InputLinks()) > 0 }

// Operation returns the name that the user has given to the step, or to the operation of which it is a part.
func (s Step) Operation() string { return cmp.Or(s.PartOf, s.Name) }

// ReadsOnlyRows reports whether none of the step's inputs has event time.
func (s Step) ReadsOnlyRows() bool {
	return !slices.ContainsFunc(s.Inputs, func(in Input) bool { return !in.IsTable })
}

// ReadsRowsFrom reports whether a topic is an input that carries rows.
func (s Step) ReadsRowsFrom(topic string) bool { return s.input(topic).IsTable }

func (s *Step) SetTableKey(topic, identity string) {
	if s.TableKeys == nil {
		s.TableKeys = make(map[string]string)
	}
	s.TableKeys[topic] = identity
}

// IsReplaced reports whether a step has taken the place of the one with the given name.
func (d Description) IsReplaced(name string) bool {
	return slices.ContainsFunc(d.Steps, func(s Step) bool { return s.Replaces == name })
}

// NeedsFixedKeys reports whether a step reads a table's topic in which each key must stay in one partition.
func (d Description) NeedsFixedKeys(reader Step) bool {
	hasNewestStep := slices.ContainsFunc(d.Steps, func(s Step) bool { return s.Replaces != "" && s.Inputs[0].From == reader.Name })
	return reader.ReadsRowsFrom(reader.SourceTopic()) && !hasNewestStep
}
