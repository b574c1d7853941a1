package stream

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/stream/internal/assemble"
	"github.com/kafkafence/persistence/stream/internal/deploy"
	"github.com/kafkafence/persistence/stream/internal/deploy/definition"
)

// Description lists the steps of a job and the Kafka resources that they use. It can be encoded as JSON.
//
// [Job.Describe] describes the job in your program. [ReadDescription] returns the stored description, which the
// job keeps in Kafka.
type Description struct {
	Job             string
	Steps           []Step // senders come before their receivers
	LateTopic       string
	DeadLetterTopic string `json:",omitempty"` // empty without [Config.DeadLetters]
	Bounded         bool   `json:",omitempty"` // see [Config.Bounded]; in a stored description, whether it was ever set

	// LinkRetention, Partitions and Replication are copied from [Config]. A stored description has only
	// LinkRetention, as set by the member that started most recently.
	LinkRetention time.Duration `json:",omitempty"`
	Partitions    int32         `json:",omitempty"`
	Replication   int16         `json:",omitempty"`
}

// Step describes one step of a job, together with the stateless operations that follow it.
//
// A table operation can consist of several steps. Their names begin with the operation's name, as in NAME-rows.
// [Job.Describe] lists all of the steps.
type Step struct {
	Name       string // for a source, "source-" followed by the topic, with each '.' replaced by '_'
	Kind       string // "source", "fold", "count", "aggregate", "join", "as-of join", or a kind of table step from docs/internals/format.md
	Group      string // the consumer group, and the prefix of the transactional IDs
	StateTopic string
	Inputs     []Input
	Links      []string  `json:",omitempty"` // the internal topics that the step writes for downstream steps
	Outputs    []string  `json:",omitempty"` // the topics of [Stream.To] and [Stream.ToTopics]
	Key        string    `json:",omitempty"` // the structure of the key type
	State      *Encoding `json:",omitempty"` // the encoding of a fold's state or of an aggregate
	Windows    string    `json:",omitempty"` // the windows, or a join's kind and bounds
	InOrder    bool      `json:",omitempty"` // whether the step holds events back to process them in time order

	// Partitioner identifies the partitioner that was passed to [CoPartitioned], and is empty for other steps.
	// It is "Murmur2", "CRC32", "FNV1a", or "custom-" followed by a hash of some of the partitioner's results.
	Partitioner string `json:",omitempty"`

	// Collections describes a fold's maps, by name. A stored description also lists maps that were removed from
	// the job, because their entries are still stored.
	Collections map[string]*Encoding `json:",omitempty"`

	// IdleTimeout and WaitsForTime tell tools what the step waits for. A stored description has the values of
	// the member that started most recently. Releases up to 0.5 store neither field.
	IdleTimeout  *time.Duration `json:",omitempty"` // the sources' IdleTimeout, or 0 if unset; nil if unknown or if the step reads links
	WaitsForTime bool           `json:",omitempty"` // whether some results of new events wait for time to advance on all inputs

	PartOf       string   `json:",omitempty"` // if the step prepares rows for a table operation's last step, that operation's name
	Replaces     string   `json:",omitempty"` // with [TableTopic.NewestWins], the step that this step replaces, and whose links it writes
	EmitsRows    bool     `json:",omitempty"` // whether the step's results are a table, or derive from [Table.Rows]
	TableOutputs []string `json:",omitempty"` // the topics in Outputs that [Table.To] writes

	// TableKeys identifies the KeyCodec of each topic in TableOutputs that has a KeyCodec. A deploy cannot
	// change it.
	TableKeys map[string]string `json:",omitempty"`

	// MapTables is the number of [MapTable] operations before each table input or output. Topics without a
	// MapTable are omitted. A deploy cannot change the numbers.
	MapTables map[string]int `json:",omitempty"`

	// Ranking gives the n of a [Top] and the kind of its scores, as in "top 5 by integer". A deploy cannot
	// change it.
	Ranking string `json:",omitempty"`

	Revision int `json:",omitempty"` // see [Revision]

	// ComputedOutputs has the sorted topics of each [Stream.ToTopics], by its name.
	ComputedOutputs map[string][]string `json:",omitempty"`
	// AlsoFixed has the sorted topics of ComputedOutputs that a [Stream.To] writes too. Releases up to 0.10 do not store it.
	AlsoFixed []string `json:",omitempty"`
}

// Input is a topic that a step consumes.
type Input struct {
	Topic  string
	From   string    `json:",omitempty"` // the step that writes the topic; empty for a source topic
	Values *Encoding `json:",omitempty"` // the encoding of the values; nil for a source topic, or if the step needs only keys

	IsTable     bool `json:",omitempty"` // whether the topic carries the rows of a table, which have no event time
	AwaitsTable bool `json:",omitempty"` // whether each record waits until the step's table has all rows written before it

	// KeyCodec and IsDebezium describe the codecs of a [FromTable] topic. Release 0.6 stores neither field.
	KeyCodec   string `json:",omitempty"` // identifies the KeyCodec, or is "the default". A change is logged
	IsDebezium bool   `json:",omitempty"` // whether the Codec is from package stream/debezium. A deploy cannot change this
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

	// Parts holds the encoding of each field if Codec is "parts", or the encoding of the items if Codec is
	// "list"; see [Stream.WithCodec].
	Parts map[string]*Encoding `json:",omitempty"`

	Schema  string   `json:",omitempty"` // the schema that an Avro or Protobuf codec from the registry module writes
	Schemas []string `json:",omitempty"` // in a stored description, each Schema so far, oldest first

	Numbers []string `json:",omitempty"` // the paths in Fields that have a json.Number; in a stored description, also paths that had a json.Number earlier
}

// Describe validates the job and returns its description, without connecting to Kafka. If the job is invalid,
// the error lists every mistake in its definition.
func (j *Job) Describe() (Description, error) {
	d, err := assemble.Describe(&j.graph)
	if err != nil {
		return Description{}, err
	}
	return mirror[Description](d), nil
}

// ErrNoDescription means that a job has never run in the cluster, or that its topic JOB.definition was deleted.
var ErrNoDescription = errors.New("the cluster has no definition of the job")

// ReadDescription returns the description that a job has stored in Kafka, or [ErrNoDescription] if there is
// none. It blocks until the brokers respond or ctx is canceled. The client needs the Read ACL on the topic
// JOB.definition, and does not have to be a consumer.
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
	// Role is the purpose of the topic. You must create the topics whose role is "source" or "output". The job
	// creates the topics whose role is "link", "state", "late", "dead-letters" or "definition".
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
	Prefixed   bool     // whether the ACL covers all names that start with Name
	Operations []string // as kafka-acls.sh names them, such as "Read"
}

// ACLs returns the permissions that the job needs to run and to manage its internal topics. [Description.Plan]
// says which of these permissions are optional, and recommends a few more.
func (d Description) ACLs() []ACL {
	return mirror[[]ACL](mirror[definition.Description](d).ACLs())
}
