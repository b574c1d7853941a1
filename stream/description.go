package stream

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/stream/internal/assemble"
	"github.com/kafkafence/persistence/stream/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/deploy"
)

// Description lists the steps of a job and what they use in Kafka. It can be encoded as JSON.
type Description struct {
	Job             string
	Steps           []Step // senders come before their receivers
	LateTopic       string
	DeadLetterTopic string `json:",omitempty"` // empty without [Config.DeadLetters]
	Bounded         bool   `json:",omitempty"` // see [Config.Bounded]; in a stored description, whether it was ever set

	// These are from [Config]. A stored description has only LinkRetention, from the member that has started last.
	LinkRetention time.Duration `json:",omitempty"`
	Partitions    int32         `json:",omitempty"`
	Replication   int16         `json:",omitempty"`
}

// Step describes one step of a job, together with the stateless operations that follow it.
//
// An operation on tables can have several steps, whose names begin with its own, such as NAME-rows. [Job.Describe] lists them.
type Step struct {
	Name       string // for a source, "source-" and its topic, with '_' for '.'
	Kind       string // "source", "fold", "count", "aggregate", "join", "as-of join", or one of those for tables in docs/internals/format.md
	Group      string // the consumer group, and the prefix of the transactional IDs
	StateTopic string
	Inputs     []Input
	Links      []string  `json:",omitempty"` // the internal topics that it writes for later steps
	Outputs    []string  `json:",omitempty"` // the topics of [Stream.To]
	Key        string    `json:",omitempty"` // the structure of the key type
	State      *Encoding `json:",omitempty"` // of a fold's state or an aggregate
	Windows    string    `json:",omitempty"` // the windows, or a join's kind and bounds
	InOrder    bool      `json:",omitempty"` // events wait until their time has come

	// Partitioner is empty without [CoPartitioned]. It is "Murmur2", "CRC32", "FNV1a", or "custom-" and a hash of some results.
	Partitioner string `json:",omitempty"`

	// Collections has a fold's maps by name. A stored description also has removed ones, because their entries remain.
	Collections map[string]*Encoding `json:",omitempty"`

	// These tell tools what the step waits for. In a stored description, they are those of the member that has started last.
	// Releases up to 0.5 store neither.
	IdleTimeout  *time.Duration `json:",omitempty"` // of its sources, or 0 for none; nil if it reads links, or if unknown
	WaitsForTime bool           `json:",omitempty"` // some results of new events come only when the time of all its inputs advances

	PartOf       string   `json:",omitempty"` // the name of the operation on tables for whose last step it prepares the rows
	Replaces     string   `json:",omitempty"` // with [TableTopic.NewestWins], the step whose place it takes, and whose links it writes
	EmitsRows    bool     `json:",omitempty"` // its results are a table, or derive from [Table.Rows]
	TableOutputs []string `json:",omitempty"` // those of the Outputs that [Table.To] writes

	// TableKeys identifies the KeyCodec of each of the TableOutputs that has one. It cannot change.
	TableKeys map[string]string `json:",omitempty"`

	// MapTables has the number of [MapTable] operations before each input or output of a table that has any. It cannot change.
	MapTables map[string]int `json:",omitempty"`

	// Ranking has the n of a [Top] and the kind of its scores, as in "top 5 by integer". It cannot change.
	Ranking string `json:",omitempty"`

	Revision int `json:",omitempty"` // see [Revision]
}

// Input is a topic that a step consumes.
type Input struct {
	Topic  string
	From   string    `json:",omitempty"` // the step that writes it; empty for a source's topic
	Values *Encoding `json:",omitempty"` // nil for a source's topic, and if the step needs only keys

	IsTable     bool `json:",omitempty"` // it carries the rows of a table, which have no event time
	AwaitsTable bool `json:",omitempty"` // its records wait until the step's table has the rows that were written before them

	// These describe the codecs of a [FromTable]'s topic. Release 0.6 stores neither.
	KeyCodec   string `json:",omitempty"` // identifies the KeyCodec, or is "the default". A change is logged
	IsDebezium bool   `json:",omitempty"` // the Codec is from package stream/debezium. It cannot change
}

// Encoding describes how stored values are serialized.
type Encoding struct {
	Codec   string
	Version int               // the version that is written; in a stored description, the highest so far
	Reads   int               // the highest version that can be read, which Fields describes; see [flow.WriteOlder]
	Fields  map[string]string `json:",omitempty"` // for JSON, the kind of value at each path, such as "$.Price": "integer"

	Upgrades bool                      `json:",omitempty"` // for JSON, whether earlier versions pass through a [flow.Upgrade]
	Earlier  map[int]map[string]string `json:",omitempty"` // in a stored description, the Fields of earlier versions
	Key      string                    `json:",omitempty"` // for a collection, the kind of its keys: "string", "int" or "uint"

	// Parts has the encoding of each field if Codec is "parts", or of the items of a "list"; see [Stream.WithCodec].
	Parts map[string]*Encoding `json:",omitempty"`

	Schema  string   `json:",omitempty"` // what an Avro or Protobuf codec of the module registry writes
	Schemas []string `json:",omitempty"` // in a stored description, each Schema so far, oldest first

	Numbers []string `json:",omitempty"` // the paths in Fields that have a json.Number; in a stored description, also those that had one
}

// Describe validates the job and describes it, without connecting. The error lists all mistakes in the definition.
func (j *Job) Describe() (Description, error) {
	d, err := assemble.Describe(&j.graph)
	if err != nil {
		return Description{}, err
	}
	return mirror[Description](d), nil
}

// ErrNoDescription means that a job has never run in the cluster, or that its topic JOB.definition was deleted.
var ErrNoDescription = errors.New("the cluster has no definition of the job")

// ReadDescription returns the description that a job has stored, or [ErrNoDescription]. It blocks until the brokers respond
// or ctx is canceled, and needs Read on the topic JOB.definition. The client need not be a consumer.
func ReadDescription(ctx context.Context, client *kgo.Client, job string) (Description, error) {
	stored, err := deploy.ReadDefinition(ctx, client, job)
	if err == nil && stored.Revision == 0 {
		err = ErrNoDescription
	}
	if err != nil {
		return Description{}, fmt.Errorf("stream: job %q: %w", job, err)
	}
	return mirror[Description](stored.Description), nil
}

// mirror converts between a public type and the one with the same fields in package definition, whose methods must not
// become public. The result shares no memory with from.
func mirror[To any](from any) (to To) {
	data, _ := json.Marshal(from) // all of these types survive JSON
	_ = json.Unmarshal(data, &to)
	return to
}

// Topic is a topic that a job uses.
type Topic struct {
	Name string
	// Role is "source" or "output" for a topic that must exist. The job creates the others: "link", "state", "late",
	// "dead-letters" and "definition".
	Role string
}

// Topics returns the topics that the job uses, sorted by name. To create the internal topics yourself, use [Description.Plan].
func (d Description) Topics() []Topic {
	return mirror[[]Topic](mirror[definition.Description](d).Topics())
}

// Groups returns the consumer groups, in the order of the steps.
func (d Description) Groups() (groups []string) {
	for _, s := range d.Steps {
		groups = append(groups, s.Group)
	}
	return groups
}

// ACL is a permission that a job needs.
type ACL struct {
	Resource   string // "topic", "group" or "transactional-id"
	Name       string
	Prefixed   bool     // it covers all names that start with Name
	Operations []string // as kafka-acls.sh names them, such as "Read"
}

// ACLs returns the permissions with which the job runs and manages its own topics. [Description.Plan] says which are optional,
// and recommends some more.
func (d Description) ACLs() []ACL {
	return mirror[[]ACL](mirror[definition.Description](d).ACLs())
}
