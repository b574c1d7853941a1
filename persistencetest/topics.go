package persistencetest

import (
	"bytes"
	"encoding/json"
	"slices"
	"sync"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// defaultInput is the name of the first input unless the test names it. It is the same in every
// cluster, because it appears in results such as flow.EventID.
const defaultInput = "sample-input"

var compacted = kit.Compacted()

// primaryInputState tracks the input that Cluster.Input returns, whose name is in Cluster.env.Input. The
// mutex guards that name too, because members read it in their own goroutines.
type primaryInputState struct {
	sync.Mutex
	isNameFinal     bool   // the test or a member has used the name, so it can no longer change
	isFromSetInputs bool   // SetInputs was called
	isNotConsumed   bool   // a member was started with only the topics of CreateInput
	alias           string // the unknown Topic that Produce has mapped to this input, if any
}

// SetInputs creates the input topics under the service's own names. Members consume exactly these
// topics, and any that [Cluster.CreateInput] adds later. Call it once, before any other use of the
// inputs.
func (c *Cluster) SetInputs(names ...string) {
	c.env.Helper()
	c.primaryInput.Lock()
	defer c.primaryInput.Unlock()
	switch {
	case len(names) == 0:
		c.env.Fatalf("SetInputs: at least one topic is required")
	case len(slices.Compact(slices.Sorted(slices.Values(names)))) < len(names) || slices.Contains(names, ""):
		c.env.Fatalf("input topics %q: list each topic once, with a name that is not empty", names)
	case c.primaryInput.isNameFinal || len(c.env.Secondary) > 0:
		c.env.Fatalf("SetInputs(%q): the cluster's inputs are already in use; call it once, before Input, CreateInput, Produce and Start", names)
	}
	for _, name := range names {
		c.createTopicNow(name)
	}
	c.env.Input, c.env.Secondary = names[0], slices.Clone(names[1:])
	c.primaryInput.isNameFinal, c.primaryInput.isFromSetInputs = true, true
}

// Input returns the name of the first input topic, which is the first name passed to [Cluster.SetInputs].
// Without SetInputs, it is the Topic of the first event (see [Cluster.Produce]), or "sample-input" by
// default. Once Input has been called, the name no longer changes. Input may be called from any goroutine.
func (c *Cluster) Input() string {
	c.primaryInput.Lock()
	defer c.primaryInput.Unlock()
	c.primaryInput.isNameFinal = true
	return c.env.Input
}

// CreateInput creates another input topic, which members consume if they are started afterwards. Use
// it to test a deploy that adds an input; otherwise [Cluster.SetInputs] is simpler.
//
// Members normally consume [Cluster.Input] as well. They leave it out if CreateInput has created two or more
// topics and the test has not used Input before starting the members.
func (c *Cluster) CreateInput(name string) {
	c.env.Helper()
	c.CreateTopic(name)
	if name != c.env.Input && !slices.Contains(c.env.Secondary, name) {
		c.env.Secondary = append(c.env.Secondary, name)
	}
}

// subscription returns the topics that a new member consumes. additional has the secondary inputs at its start. If there are
// several, and the test has never used the primary input, they are taken to be all of the service's inputs.
func (c *Cluster) subscription(additional []string) []string {
	c.primaryInput.Lock()
	defer c.primaryInput.Unlock()
	if !c.primaryInput.isNameFinal && len(additional) >= 2 {
		c.primaryInput.isNotConsumed = true
		return additional
	}
	c.primaryInput.isNameFinal, c.primaryInput.isNotConsumed = true, false
	return append([]string{c.env.Input}, additional...)
}

func (c *Cluster) inputsAreNamed() bool {
	c.primaryInput.Lock()
	defer c.primaryInput.Unlock()
	return c.primaryInput.isNameFinal
}

// resolveInput returns the topic that an event with the given Topic is produced to. Without SetInputs, the first unknown name
// becomes the primary input's name, or else its alias. A second one fails the test, because two inputs would silently be merged.
func (c *Cluster) resolveInput(topic string) string {
	c.env.Helper()
	if slices.Contains(c.env.Secondary, topic) {
		return topic
	}
	c.primaryInput.Lock()
	defer c.primaryInput.Unlock()
	switch {
	case c.primaryInput.isNotConsumed:
		c.env.Fatalf("producing an event with Topic %q: the members consume only %q; use one of these topics, or list all inputs in SetInputs", topic, c.env.Secondary)
	case topic == "" || topic == c.env.Input || topic == c.primaryInput.alias: // these mean the primary input
	case c.primaryInput.isFromSetInputs:
		c.env.Fatalf("producing an event with Topic %q: the inputs are %q; use one of them, or add the topic to Service.Inputs or SetInputs", topic, c.inputs())
	case !c.primaryInput.isNameFinal:
		c.createTopicNow(topic)
		c.env.Input, c.primaryInput.alias = topic, topic
	case c.primaryInput.alias == "":
		c.primaryInput.alias = topic
		c.env.Logf("events with Topic %q go to the input %q, which was already in use; to keep their topic, call SetInputs first", topic, c.env.Input)
	default:
		c.env.Fatalf("producing an event with Topic %q: earlier events have Topic %q; if the service has several inputs, call SetInputs(%[2]q, %[1]q) first", topic, c.primaryInput.alias)
	}
	c.primaryInput.isNameFinal = true
	return c.env.Input
}

func (c *Cluster) inputs() []string { return step{env: c.env}.inputs() }

// SetSnapshots creates a snapshot topic under the service's own name. Members that are started
// afterwards use it.
func (c *Cluster) SetSnapshots(name string) {
	c.env.Helper()
	c.env.CreateTopic(name, c.env.Partitions, compacted)
	c.env.State = name
}

// Snapshots returns the name of the snapshot topic. It is generated unless [Cluster.SetSnapshots] was
// called.
func (c *Cluster) Snapshots() string { return c.env.State }

// CreateTopic creates an output topic with as many partitions as the input topic.
func (c *Cluster) CreateTopic(name string) {
	c.env.Helper()
	c.env.CreateTopic(name, c.env.Partitions, nil)
}

// CreateTable creates a compacted topic for a flow.View or a job's table, and writes copies of the rows to
// it. Their Topic and Partition are ignored. If a test changes the rows of a job's table later, make that
// topic an input instead.
func (c *Cluster) CreateTable(name string, rows ...*kgo.Record) {
	c.env.Helper()
	c.env.CreateTopic(name, c.env.Partitions, compacted)
	c.hasTables = true
	for _, row := range rows {
		c.produce(name, row)
	}
}

// createTopicNow creates a topic unless it exists. No virtual time passes, so a member that is about
// to start finds the topic.
func (c *Cluster) createTopicNow(name string) {
	c.env.Helper()
	if c.brokers.TopicInfo(name) == nil {
		require.NoError(c.env, c.brokers.CreateTopic(name, c.env.Partitions, nil), "creating topic %q", name)
	}
}

// compactTables makes those of the outputs compacted to which a job writes a table. Only the job's definition shows them, and the
// job checks them directly after it has stored that, so its request waits meanwhile.
func (c *Cluster) compactTables(outputs []string) {
	c.brokers.ControlKey(kmsg.Produce.Int16(), func(req kmsg.Request) (kmsg.Response, error, bool) {
		tables := tableOutputsIn(req.(*kmsg.ProduceRequest))
		tables = slices.DeleteFunc(tables, func(topic string) bool { return !slices.Contains(outputs, topic) })
		if len(tables) == 0 {
			return nil, nil, false
		}

		c.brokers.SleepControl(func() {
			for _, topic := range tables {
				_ = c.setCompacted(topic) // after a failure, the job warns
			}
		})
		return nil, nil, false
	})
}

// tableOutputsIn returns the topics of a job's tables if a request stores its definition, which is sent alone and uncompressed.
func tableOutputsIn(req *kmsg.ProduceRequest) (topics []string) {
	if len(req.Topics) != 1 || len(req.Topics[0].Partitions) != 1 {
		return nil
	}
	data := req.Topics[0].Partitions[0].Records
	if !bytes.Contains(data, []byte(`"TableOutputs"`)) {
		return nil
	}

	var batch kmsg.RecordBatch
	if err := batch.ReadFrom(data); err != nil {
		return nil
	}
	var record kmsg.Record
	if err := record.ReadFrom(batch.Records); err != nil {
		return nil
	}
	var stored struct{ Description definition.Description }
	if err := json.Unmarshal(record.Value, &stored); err != nil {
		return nil
	}

	for _, s := range stored.Description.Steps {
		topics = append(topics, s.TableOutputs...)
	}
	return topics
}

func (c *Cluster) setCompacted(topic string) error {
	admin, err := kadm.NewOptClient(c.Kafka()...)
	if err != nil {
		return err
	}
	defer admin.Close()

	responses, err := admin.AlterTopicConfigs(c.env.Ctx, []kadm.AlterConfig{{Name: "cleanup.policy", Value: new("compact")}}, topic)
	if err != nil {
		return err
	}
	return responses[0].Err
}
