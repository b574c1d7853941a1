package graph

import (
	"context"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/misread"
	"github.com/kafkafence/persistence/stream/internal/records/usertopic"
)

// Step is one flow of a job, with the stateless operations that follow it.
//
// Each field has one writing package, which is graph unless a comment names another. What concerns the step's inputs is final when
// the operation that adds the step returns. Later operations add receivers and outputs, and can make a join run in time order. No
// field changes once package assemble has the job.
type Step struct {
	// Package assemble sets IdleTimeout, WaitsForTime and the Tables only in a copy.
	definition.Step
	Job *Job

	// These describe the inputs.
	DirectInputs  []usertopic.DirectInput // the user's topics that the step reads; it then reads no link
	Source        *usertopic.Source       // the first of DirectInputs, or nil; see streams.checkReadableTogether for what they share
	Senders       []*Step                 // of the links in Inputs
	InputsByTopic map[string]*StepInput   // by input

	// These sum up what lies upstream; see AddLink.
	Upstream       UpstreamSources
	FollowsFold    bool                  // it is a fold, or one leads to it
	TombstoneTypes map[reflect.Type]bool // of the sources with a Source.Tombstone that lead to the step

	// Later operations change these.
	Results           *Branch                     // before any stateless operation
	Receivers         map[string]*StepInput       // by link in Links
	Groupings         map[string]misread.Grouping // by link, if the step computes the link's keys from a topic's records
	HasStableTieOrder bool                        // see requireStableTieOrder

	OptionFacts
	StreamFacts
	EventFacts
	TableFacts

	// Build returns a new spec. layout is Step, apart from the changes of
	// definition.Description.WithStoredLayout. A member adds the ledger and the packs, which the test driver lacks.
	// Package program sets it, before the operation returns.
	Build func(layout definition.Step) (call.Spec, error)
}

// OptionFacts are set by package stepopts, as are State, Collections and Revision. They are final when the operation returns.
type OptionFacts struct {
	StateCodec *coding.Codec // of a fold or aggregate
	Workers    int           // see stream.Workers; 0 without that option
}

// StreamFacts are set by package streams, as is Partitioner, and are final when the operation returns. That package also adds each
// later ToTopics to ComputedOutputs.
type StreamFacts struct {
	PartitionerFunc  kgo.PartitionerHasher // not nil after CoPartitioned
	ExposesLinkBytes bool                  // user code may see the bytes of a value in an input link; see coding.Codec.HidesBytes
	ResultType       reflect.Type
}

// EventFacts are set by package eventops. They are final when the operation returns.
type EventFacts struct {
	FinalWindows *windowing.Windows // of a count or aggregate
	HasTimer     bool               // it is a fold with a timer function
	ResultDelay  time.Duration      // how long after its event time a result can come: an unmatched event, or a session
}

// TableFacts are set by package tableops, as are PartOf, Replaces, Ranking, TableKeys and MapTables.
type TableFacts struct {
	// These are final when the operation returns.
	TableTopicByLink map[string]string               // the name of a table's topic, by the link in Inputs that has its changes under their keys
	NewestWinsInputs []string                        // the inputs that are, or directly follow, a table's topic with TableTopic.NewestWins
	ReplacedSource   string                          // the topic that the step in Replaces reads
	DropPeriod       int64                           // of updating windows; see demand.Step.Period
	RowSources       map[string]definition.RowSource // see definition.Tables
	StoredRow        StoredRowFunc                   // nil unless the step stores its whole table
	QueriedRow       QueriedRowFunc                  // this or Expiring is set if the step stores its whole table
	Expiring         *ExpiringWindows

	// These change with each consumer of the table, as do TableKeys and MapTables.
	TableLinks    []string // those of Links that have the changes of its table under their keys
	MapsRows      bool     // the function of a MapTable gets its rows
	MappedOutputs map[string]*definition.Encoding
	RowsStreams   []RowsStream
}

// StoredRowFunc returns the row of a key that has a state, without changing the key.
type StoredRowFunc func(*call.Key) (value any, present bool, err error)

// QueriedRowFunc returns the row of a key whose committed state a query has found.
type QueriedRowFunc func(context.Context, *engine.Flow, engine.Answer) (value any, present bool, err error)

// ExpiringWindows reads the rows of updating windows that expire.
type ExpiringWindows struct {
	windowing.TableQuery
	RowKey func(groupingKey string, start, end time.Time) (any, error)
}

// RowsStream is a call of Table.Rows.
type RowsStream struct {
	Branch    *Branch
	MapTables int // the number of MapTable operations before it
}

const SourcePrefix = "source-"

// NewStep adds a step without inputs. The caller must have added the step's senders before, and must call
// program.SetBuild.
func (j *Job) NewStep(name, kind string) *Step {
	s := &Step{Job: j, Name: name, Kind: kind, Group: j.qualify(name), StateTopic: j.qualify(name, "state")}
	s.InputsByTopic = make(map[string]*StepInput)
	s.Groupings = make(map[string]misread.Grouping)
	s.Receivers = make(map[string]*StepInput)
	s.TableTopicByLink = make(map[string]string)
	s.RowSources = make(map[string]definition.RowSource)
	s.MappedOutputs = make(map[string]*definition.Encoding)
	s.TombstoneTypes = make(map[reflect.Type]bool)
	s.FollowsFold = kind == definition.KindFold
	s.InOrder = kind == definition.KindFold || kind == definition.KindAggregate || kind == definition.KindAsOf
	s.EmitsRows = s.HasUpdatingWindows() || (definition.IsTableKind(kind) && kind != definition.KindLookup)
	s.Results = &Branch{Step: s}
	j.Steps = append(j.Steps, s)
	return s
}

// NewKeyedStep adds a step with state.
func NewKeyedStep(j *Job, name, kind string, key reflect.Type) *Step {
	j.CheckName("step", name)
	if strings.HasPrefix(name, SourcePrefix) {
		j.Failf("step name %q: names that start with %q are reserved for sources; choose another", name, SourcePrefix)
	}
	s := j.NewStep(name, kind)
	s.SetKey(key)
	return s
}

// SetKey notes the type of the step's keys, and records a mistake if that type cannot be a key.
func (s *Step) SetKey(t reflect.Type) {
	s.Results.KeyType = t
	var err error
	if s.Key, err = keys.Describe(t); err != nil {
		s.Job.Failf("step %q: %v", s.Operation(), err)
	}
}

// AllowAnyOrder lets the step fold its events on arrival, instead of in time order.
func (s *Step) AllowAnyOrder() { s.InOrder = false }

func (s *Step) SetWindows(description string) { s.Windows = description }

func (s *Step) AddGrouping(link string, g misread.Grouping) { s.Groupings[link] = g }

func (s *Step) AddTableOutput(topic string) {
	s.Outputs = append(s.Outputs, topic)
	s.TableOutputs = append(s.TableOutputs, topic)
}

func (s *Step) AddOutput(topic string) {
	if !slices.Contains(s.Outputs, topic) {
		s.Outputs = append(s.Outputs, topic)
	}
}

// TopicsOf returns the topics that one of the step's consumers can write.
func (s *Step) TopicsOf(consumer string) []string {
	if name, isComputed := strings.CutPrefix(consumer, format.ComputedOutputPrefix); isComputed {
		return s.ComputedOutputs[name]
	}
	return []string{consumer}
}

// IsInnerJoin reports whether the step is a join of events that emits only complete pairs.
func (s *Step) IsInnerJoin() bool {
	return s.Kind == definition.KindJoin && strings.HasPrefix(s.Windows, "inner")
}

func (s *Step) HasUpdatingWindows() bool {
	return s.Kind == definition.KindUpdatingCount || s.Kind == definition.KindUpdatingAggregate
}

// HasRowsStream reports whether a consumer of the step's table reads Table.Rows. Every other consumer is in
// TableOutputs or TableLinks, so comparing the counts is enough.
func (s *Step) HasRowsStream() bool {
	return len(s.Results.Consumers) != len(s.TableOutputs)+len(s.TableLinks)
}

// TakesSequences reports whether the events in the step's input links say which key of a fold has emitted
// them. A Latest needs this to keep the results of one key in their order. A Lookup only passes it on.
func (s *Step) TakesSequences() bool {
	return s.FollowsFold && (s.Kind == definition.KindLatest || s.Kind == definition.KindLookup)
}

// Grace returns how far the step's events can be behind its clock. A link has no such events, because its
// sender holds the time back by the source's grace period.
func (s *Step) Grace() time.Duration {
	if s.Source == nil {
		return 0
	}
	return s.Source.Grace
}
