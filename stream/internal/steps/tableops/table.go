package tableops

import (
	"cmp"
	"context"
	"reflect"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/shape"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/fanout"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
	"github.com/kafkafence/persistence/stream/internal/steps/streams"
)

// Table is a stream.Table without its types. WithCodec and MapRows return changed copies, and a table does not change once the
// job is built, so it needs no lock.
type Table struct {
	usage    *graph.Usage     // has the job, and records whether an operation has consumed the table
	Keys     *untyped.KeyType // encodes the keys for links and state
	keyCodec *coding.Codec    // has decoded the keys from a user's topic, and is the default for writing them; may be nil
	values   *coding.RowCodec // encodes the rows for links and state, after mapping

	// The rows come from either topic or step, and the other field is nil.
	topic   *tableTopic // the topic of a FromTable
	step    *graph.Step // the step that computes the rows; the values of its results are of type *untyped.Row
	mapping *mapping    // turns the rows of topic or step into the table's; nil without MapTable
}

// ResultTable returns the table of a step's results. A nil codec stands for JSON.
func ResultTable(s *graph.Step, operation string, keys *untyped.KeyType, t reflect.Type, codec *coding.Codec) Table {
	if codec == nil {
		codec = coding.Default(t)
	}
	s.Job.KnownCodecs = append(s.Job.KnownCodecs, codec)
	return Table{usage: s.Job.NewUsage(operation), Keys: keys, values: coding.NewRowCodec(codec), step: s}
}

func (t Table) WithCodec(codec *coding.Codec) Table {
	j := t.usage.Consume("WithCodec")
	j.Require(codec != nil, "WithCodec", "the codec")
	if codec != nil {
		t.values = coding.NewRowCodec(codec)
		j.KnownCodecs = append(j.KnownCodecs, codec)
	}
	t.usage = j.NewUsage("WithCodec")
	return t
}

// Changes returns the stream of the table's changes, for Table.Rows. typed makes a Row of a change.
func (t Table) Changes(rowType reflect.Type, typed func(*untyped.Row) any) streams.Stream {
	j := t.usage.Consume("Rows")
	s := t.sharedSender()
	changes := t.rowsIn(s).Then(func(c *fanout.FanOut, e untyped.Event, next *fanout.Node) error {
		r := e.Value.(*untyped.Row)
		if r.Kind == rows.Final { // the row keeps its value, so this is no change
			return nil
		}
		if err := cmp.Or(r.EncodeKey(t.Keys), r.DecodeKey(t.Keys)); err != nil {
			return err
		}
		return next.Push(c, untyped.Event{Value: typed(r), Key: r.Key})
	})
	changes.KeyType = t.Keys.GoType
	changes.KeyCodec = t.keyCodec

	s.RowsStreams = append(s.RowsStreams, graph.RowsStream{Branch: changes, MapTables: t.mapping.count()})
	return streams.Stream{Usage: j.NewUsage("Rows"), Branches: []*graph.Branch{changes}, Codec: coding.Composite(rowType, t.values.Codec)}
}

// To registers a topic as an output, and subscribes a writer that turns each change of the table into a record. A nil
// codec stands for the table's own.
func (t Table) To(name string, keyCodec, codec *coding.Codec) {
	j := t.usage.Consume("To")
	codec = cmp.Or(codec, t.values.Codec)
	topic := newTableTopic(j, "To", name, t.Keys, cmp.Or(keyCodec, t.keyCodec), codec)
	topic.IsOutput = true
	j.CheckMessages(name, codec)
	j.CheckWriting("To "+name, topic.KeyCodec)
	j.CheckWriting("To "+name, topic.Values.Codec)
	j.OutputCodecs[name] = append(j.OutputCodecs[name], topic.Values.Codec)

	s := t.sharedSender()
	s.AddTableOutput(name)
	t.mapping.addToDefinition(s, name)

	// A deploy notices changed fields by comparing encodings. If no step stores these rows, the definition needs the output's own encoding.
	if !t.isStoredByStep() {
		s.MappedOutputs[name] = outputEncoding(topic.Values.Codec)
	}
	if !topic.HasDefaultKeyCodec { // a deploy must not change the codec, because new keys would not replace the topic's rows
		s.SetTableKey(name, codecs.Identity(topic.KeyCodec.Info))
	}

	t.rowsIn(s).Subscribe(name, func(c *fanout.FanOut, e untyped.Event, _ *fanout.Node) error {
		r := e.Value.(*untyped.Row)
		if r.Kind == rows.Final { // the row keeps its value, which the topic already has
			return nil
		}
		record, err := topic.Record(r)
		if err == nil {
			c.Records = append(c.Records, record)
		}
		return err
	})
}

func (t Table) isStoredByStep() bool { return t.mapping == nil && t.topic == nil }

// outputEncoding describes the fields that a codec writes to a table's topic. No step reads them back, so any
// type is allowed.
func outputEncoding(codec *coding.Codec) *definition.Encoding {
	codec = codec.Unframed()
	e := &definition.Encoding{Codec: codec.ID(), Version: codec.Version(), Reads: codec.Newest}
	e.SetSchema(codec.Info)

	if e.Codec == coding.PlainJSON.ID() {
		e.Upgrades = e.Reads > 1 && coding.HasUpgrades(codec)
		e.Fields, _ = shape.Of(codec.ValueType) // without fields, a deploy finds no new one
	}
	return e
}

// senderFor returns the step that emits the table for the named operation, which gets its own reader of a topic.
func (t Table) senderFor(operation, suffix string) *graph.Step {
	if t.topic == nil {
		return t.step
	}
	return t.topic.addSender(t.usage.Job, operation+suffix, operation)
}

// sharedSender returns the step that emits the table for the consumers that have no name.
func (t Table) sharedSender() *graph.Step {
	if t.topic == nil {
		return t.step
	}
	if t.topic.sharedReader == nil {
		t.topic.sharedReader = t.topic.addSender(t.usage.Job, "table-"+strings.ReplaceAll(t.topic.Name, ".", "_"), "")
	}
	return t.topic.sharedReader
}

// rowsIn returns the branch that has the table's changes in one of its senders.
func (t Table) rowsIn(sender *graph.Step) *graph.Branch { return t.mapping.branchIn(sender) }

// addLink returns a new link for messages that have the table's values.
func (t Table) addLink(sender, to *graph.Step, side string) (topic string) {
	return to.AddLink(sender, side, graph.LinkEncoding(to, t.values.Codec, "see Table.WithCodec"))
}

// addRowLink is addLink for the table's own changes, under their keys.
func (t Table) addRowLink(sender, to *graph.Step, side string) (topic string) {
	topic = t.addLink(sender, to, side)
	if t.topic != nil { // the receiver checks such rows for a key in two partitions of the topic
		to.TableTopicByLink[topic] = t.topic.Name
		if t.topic.NewestWins {
			to.NewestWinsInputs = append(to.NewestWinsInputs, topic)
		}
	}
	return topic
}

// link makes a sender write the table's changes to one side of a step, and returns the link. With withFinal,
// the link also announces each row that will never change again, so that the step can forget the row.
func (t Table) link(sender, to *graph.Step, side string, withFinal bool) (topic string) {
	topic = t.addRowLink(sender, to, side)
	t.mapping.addToDefinition(to, topic)
	to.RowSources[topic] = t.rowSource()
	sender.TableLinks = append(sender.TableLinks, topic)
	t.rowsIn(sender).Subscribe(topic, func(c *fanout.FanOut, e untyped.Event, _ *fanout.Node) error {
		r := e.Value.(*untyped.Row)
		if r.Kind == rows.Final && !withFinal {
			return nil
		}
		if err := r.EncodeKey(t.Keys); err != nil {
			return err
		}
		m, err := r.Message(t.values)
		if err != nil {
			return err
		}

		record := c.NewLinkRecord()
		*record = kgo.Record{Topic: topic, Key: r.Key, Value: m.Encode()}
		c.Records = append(c.Records, record)
		return nil
	})
	return topic
}

// rowSource says what the table's rows are when they reach a link.
func (t Table) rowSource() definition.RowSource {
	switch {
	case t.topic != nil && t.values == t.topic.Values:
		return definition.TopicRecords
	case t.topic != nil:
		return definition.TopicValues
	case t.mapping != nil:
		return definition.MappedResults
	}
	return definition.StepResults
}

// emitIfChanged emits the row of the call's key, unless it is the same as last. It returns the encoded row that the
// consumers now have.
func (t Table) emitIfChanged(k *call.Key, last string, value any, present bool) (string, error) {
	r := untyped.Row{Kind: rows.Deleted}
	if present {
		r = untyped.Row{Value: value}
	}
	m, err := r.Message(t.values)
	if err != nil || t.values.Same(last, m.Value) {
		return last, err
	}

	cancelRewriteIfAddedOrDeleted(k, last, m.Value)
	r.Key = k.Key()
	return m.Value, publish.Row(t.step, k, r)
}

// declareStoredRows declares that the step of t keeps each row in its key's state, where backfills and queries can
// read it. encoded extracts the row from a state, and returns "" if there is no row.
func (t Table) declareStoredRows(encoded func(state codecs.Pointer) string) {
	setRowLookups(t.step, func(state codecs.Pointer) (any, bool, error) {
		stored := encoded(state)
		value, err := t.values.Decode(stored)
		return value, stored != "", err
	})
}

// setRowLookups lets backfills and queries read the step's rows with a function that does not modify the state.
func setRowLookups(s *graph.Step, rowIn func(state codecs.Pointer) (value any, present bool, err error)) {
	s.StoredRow = func(k *call.Key) (any, bool, error) { return rowIn(k.State) }
	s.QueriedRow = func(_ context.Context, _ *engine.Flow, a engine.Answer) (any, bool, error) { return rowIn(a.State) }
}
