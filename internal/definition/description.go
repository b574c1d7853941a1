package definition

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"
)

// This file has the graph of a job's steps, and answers questions about it. The other files decide with those answers.

// Description lists the steps of a job. Package assemble makes the declared description from the job's graph, and a [Definition] has
// the stored description. It has no lock, so a method that changes it works on a copy.
//
// Its JSON is also that of stream.Description, which fencectl reads with --job-file.
type Description struct {
	Job             string // the job's name, which begins the names of its groups and internal topics
	Steps           []Step // senders come before their receivers, so one pass can follow the graph
	LateTopic       string
	DeadLetterTopic string `json:",omitempty"` // empty without Config.DeadLetters
	Bounded         bool   `json:",omitempty"` // Config.Bounded; in a stored description, whether it was ever set

	LinkRetention time.Duration `json:",omitempty"` // how long the links keep a record; 0 for no limit

	// These apply only to new internal topics, and are not stored.
	Partitions  int32 `json:",omitempty"` // for the steps that read links; 0 for the highest count of the sources
	Replication int16 `json:",omitempty"` // 0 for the brokers' default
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

// IsReplaced reports whether a step has taken the place of the one with the given name.
func (d Description) IsReplaced(name string) bool {
	return slices.ContainsFunc(d.Steps, func(s Step) bool { return s.Replaces == name })
}

func (d Description) WritesTable(topic string) bool {
	return slices.ContainsFunc(d.Steps, func(s Step) bool { return slices.Contains(s.TableOutputs, topic) })
}

// NeedsFixedKeys reports whether a step reads a table's topic in which each key must stay in one partition.
func (d Description) NeedsFixedKeys(reader Step) bool {
	hasNewestStep := slices.ContainsFunc(d.Steps, func(s Step) bool { return s.Replaces != "" && s.Inputs[0].From == reader.Name })
	return reader.ReadsRowsFrom(reader.SourceTopic()) && !hasNewestStep
}

// StepsFeedingTable returns the steps that compute the table of an AsOf or the events of a Latest, directly or not. Other kinds have none.
func (d Description) StepsFeedingTable(s Step) (steps []Step) {
	sends := make(map[string]bool)
	for _, in := range s.Inputs {
		if s.IsAsOfTable(in.Topic) || s.Kind == KindLatest {
			sends[in.From] = true
		}
	}

	// Senders come before their receivers, so one pass backward finds them all.
	for _, earlier := range slices.Backward(d.Steps) {
		if sends[earlier.Name] {
			steps = append(steps, earlier)
			for _, in := range earlier.Inputs {
				sends[in.From] = true
			}
		}
	}
	return steps
}

// latestDownstreamOf returns a Latest that reads a link, directly or not.
func (d Description) latestDownstreamOf(link string) (_ Step, found bool) {
	readsLink := func(s Step) bool { return slices.Contains(s.InputTopics(), link) }
	for _, s := range d.Steps {
		if s.Kind == KindLatest && (readsLink(s) || slices.ContainsFunc(d.StepsFeedingTable(s), readsLink)) {
			return s, true
		}
	}
	return Step{}, false
}

// recomputedTogether returns the steps that must agree on Backfill.Recomputed with s. Both steps of a Regroup compare it with
// the deploy number of each row.
func (d Description) recomputedTogether(s Step) []string {
	if last, _ := d.Step(s.Operation()); last.Kind == KindRegroup {
		return []string{last.Inputs[0].From, last.Name}
	}
	return []string{s.Name}
}

// hasOtherRevision reports whether the operation of a step had another Revision in the previous description.
func (d Description) hasOtherRevision(previous Description, s Step) bool {
	old, isKnown := previous.Step(s.Operation())
	last, _ := d.Step(s.Operation())
	return isKnown && old.Revision != last.Revision
}

// LearnSchemas passes the stored schemas to the codecs of d. In a rolling deploy, a member must not write back a state without the
// fields that a newer one has added, so such a state waits until the member is replaced.
func (d Description) LearnSchemas(stored Description) {
	d.visitEncodingPairs(stored, func(ours, theirs *Encoding, isState bool) {
		if ours.schemaCodec == nil {
			return
		}
		for _, schema := range theirs.Schemas {
			mayDecode := !isState || ours.fieldErasedFrom(theirs, schema) == ""
			ours.schemaCodec.Learn(schema, mayDecode)
		}
	})
}

func (d Description) visitEncodingPairs(other Description, visit pairFunc) {
	for _, s := range d.Steps {
		theirs, _ := other.Step(s.Name)
		s.visitEncodingPairs(theirs, visit)
	}
}

// Step describes one flow of a job, together with the stateless operations that follow it. The operations fill it in while the
// user builds the job, and package assemble completes it.
type Step struct {
	Name       string
	Kind       string // one of the Kind constants
	Group      string // the consumer group, and the prefix of the transactional IDs and of the links that the step reads
	StateTopic string
	Inputs     []Input   // either sources or links, never both
	Links      []string  `json:",omitempty"` // the links that the step writes
	Outputs    []string  `json:",omitempty"` // the user's topics that the step writes
	Key        string    `json:",omitempty"` // the structure of the key type
	State      *Encoding `json:",omitempty"` // the user's values in the state: a fold's state, an aggregate or a result row; may be nil
	Windows    string    `json:",omitempty"` // the windows, a join's kind and bounds, or a fold's grace period
	InOrder    bool      `json:",omitempty"` // the step holds events back to process them in time order

	// Partitioner identifies the argument of CoPartitioned, and is empty for a step without that option.
	Partitioner string `json:",omitempty"`
	// Collections has a fold's maps, by name. A stored description keeps a removed map, because its entries remain.
	Collections map[string]*Encoding `json:",omitempty"`

	// These tell tools what the step waits for.
	IdleTimeout  *time.Duration `json:",omitempty"` // that of the sources, or 0 if unset; nil if unknown, or if the step reads links
	WaitsForTime bool           `json:",omitempty"` // some results of new events wait until time has advanced on all inputs

	// These concern tables.
	PartOf       string            `json:",omitempty"` // the operation for whose last step this step prepares rows
	Replaces     string            `json:",omitempty"` // with NewestWins, the earlier step whose links this step writes
	EmitsRows    bool              `json:",omitempty"` // the results are a table, or derive from Table.Rows
	TableOutputs []string          `json:",omitempty"` // the Outputs that Table.To writes
	TableKeys    map[string]string `json:",omitempty"` // by table output, the identity of its KeyCodec, unless that is the default
	MapTables    map[string]int    `json:",omitempty"` // by input or output, the number of MapTable operations before it
	Ranking      string            `json:",omitempty"` // the n of a Top and the kind of its scores, as in "top 5 by integer"
	Revision     int               `json:",omitempty"` // the user's stream.Revision; another value makes the step compute its rows again

	ComputedOutputs map[string][]string `json:",omitempty"` // the sorted topics of each ToTopics, by its name
	AlsoFixed       []string            `json:",omitempty"` // the sorted topics of ComputedOutputs that a To writes too

	tables Tables // which rows the step gets and can send again; set by SetTables, and empty in a stored description
}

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

// Operation returns the name that the user has given to the step, or to the operation of which it is a part.
func (s Step) Operation() string { return cmp.Or(s.PartOf, s.Name) }

// Title names a step that has a table, for a message.
func (s Step) Title() string {
	if s.Kind == KindAsOf {
		return fmt.Sprintf("AsOf %q", s.Name)
	}
	return fmt.Sprintf("step %q", s.Operation())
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

// InputsBeyond returns the inputs of s that another version of the step lacks.
func (s Step) InputsBeyond(other Step) []Input {
	return slices.DeleteFunc(slices.Clone(s.Inputs), func(in Input) bool { return slices.Contains(other.InputTopics(), in.Topic) })
}

// rankedInputs returns the links of events, in the order in which the step takes events of the same time.
func (s Step) rankedInputs() []string {
	var first, others []string
	for _, in := range s.Inputs {
		if s.IsAsOfTable(in.Topic) {
			first = append(first, in.Topic)
		} else if !in.IsTable {
			others = append(others, in.Topic)
		}
	}
	return append(first, others...)
}

// RightSide names a join's second input in its links. For an AsOf, that is the table.
const RightSide = "right"

// IsAsOfTable reports whether an input of the step has the rows of an AsOf.
func (s Step) IsAsOfTable(topic string) bool {
	return s.Kind == KindAsOf && strings.HasPrefix(topic, s.Group+"."+RightSide)
}

// OwnTopics returns the topics that exist only for this step.
func (s Step) OwnTopics() []string { return append(s.InputLinks(), s.StateTopic) }

func (s Step) HasLinks() bool { return len(s.Links)+len(s.InputLinks()) > 0 }

// CanGrow reports whether the step can read partitions that are added to its source, because it keeps no state by key.
func (s Step) CanGrow() bool { return s.Kind == KindSource && s.Partitioner == "" }

// ReadsOnlyRows reports whether none of the step's inputs has event time.
func (s Step) ReadsOnlyRows() bool {
	return !slices.ContainsFunc(s.Inputs, func(in Input) bool { return !in.IsTable })
}

// ReadsRowsFrom reports whether a topic is an input that carries rows.
func (s Step) ReadsRowsFrom(topic string) bool { return s.input(topic).IsTable }

// DerivesFromTables reports whether a step's results depend only on the present rows of the tables in its links.
func (s Step) DerivesFromTables() bool {
	kinds := []string{KindTableRows, KindTableMatch, KindTableJoin, KindTableOuterJoin, KindRegroup, KindTop}
	return slices.Contains(kinds, s.Kind) && s.SourceTopic() == ""
}

func (s Step) hasUpdatingWindows() bool {
	return s.Kind == KindUpdatingCount || s.Kind == KindUpdatingAggregate
}

// TimerOffset returns the grace period that is built into the windows or timers of a step that reads a source in any order. It is
// that of the step's first version.
func (s Step) TimerOffset() time.Duration {
	if s.Kind == KindJoin {
		return 0
	}

	// The grace period is the last argument, as in "tumbling(1m0s,5s)" or "grace(5s)".
	last := s.Windows[strings.LastIndexAny(s.Windows, "(,")+1:]
	offset, _ := time.ParseDuration(strings.TrimSuffix(last, ")"))
	return offset
}

// visitEncodingPairs visits the encodings that both versions of a step have, with their parts. A collection counts as state.
func (s Step) visitEncodingPairs(other Step, visit pairFunc) {
	s.State.visitPairs(other.State, true, visit)
	for name, e := range s.Collections {
		e.visitPairs(other.Collections[name], true, visit)
	}
	for _, in := range s.Inputs {
		in.Values.visitPairs(other.input(in.Topic).Values, false, visit)
	}
}

func (s *Step) SetTableKey(topic, identity string) {
	if s.TableKeys == nil {
		s.TableKeys = make(map[string]string)
	}
	s.TableKeys[topic] = identity
}

// SetTables completes the description of a step. The step keeps the maps, which must not change afterwards.
func (s *Step) SetTables(tables Tables) { s.tables = tables }

// Tables is what the decisions in rowchanges.go need to know about a step besides its stored description.
type Tables struct {
	CanResend     bool                 // it has all rows of its table, and the run is not bounded
	Resendable    []string             // the links and outputs to which it can then send them
	Inputs        map[string]RowSource // by link, for the links that bring an operation its tables
	MappedOutputs map[string]*Encoding // the table outputs after a MapTable or a FromTable
	RowsMapTables map[string]int       // by link after Table.Rows, the number of MapTable operations before that
}

// RowSource says what the rows in a link are.
type RowSource int

const (
	notATable     RowSource = iota // the link brings the operation no table
	TopicRecords                   // the bytes of a topic's records, which have the fields that the type lacks
	TopicValues                    // a topic's rows after MapTable or WithCodec, with only the fields of their type
	StepResults                    // the results of a step
	MappedResults                  // those after a MapTable
)

// Input is a topic that a step consumes.
type Input struct {
	Topic  string
	From   string    `json:",omitempty"` // the step that writes the topic; empty for a source topic
	Values *Encoding `json:",omitempty"` // nil for a source topic, or if the step needs only keys

	IsTable     bool `json:",omitempty"` // the topic carries the rows of a table, which have no event time
	AwaitsTable bool `json:",omitempty"` // each record waits until the step's table has all rows written before it

	// These describe the codecs of a FromTable's topic. A stored description may lack both.
	KeyCodec   string `json:",omitempty"` // identifies the KeyCodec, or is DefaultKeyCodec; it cannot change once a row was read
	IsDebezium bool   `json:",omitempty"` // the Codec is from package stream/debezium; a deploy cannot change this

	rereadRemedy string // how to make the codec read the topic's older records; empty if it does, and in a stored description
}

// DefaultKeyCodec identifies the encoding of a table's keys without a KeyCodec. No codec has that ID, because it has a space.
const DefaultKeyCodec = "the default"

// SetRereadRemedy says how to change a table's codec so that it reads the older records of its topic. "" means that it already does.
func (in *Input) SetRereadRemedy(remedy string) { in.rereadRemedy = remedy }
