package stream

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/cdc"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/exactjson"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/rows"
	"github.com/kafkafence/persistence/stream/internal/splitkeys"
)

// This file reads tables from the user's topics, and writes them there.

// tableTopic is a table's topic together with its place in the graph.
type tableTopic struct {
	topicTable
	shared *step // reads it for To and Rows; nil until one is called
}

// topicTable is a topic that holds a table. It converts between the topic's records and the changes of rows.
type topicTable struct {
	name     string
	isOutput bool
	keys     *keyType
	keyCodec *coding.Codec
	values   *coding.Rows

	hasNaturalKeys bool // keyCodec is the default
	newestWins     bool
}

// newTableTopic registers a topic that a table is read from or written to. keyCodec may be nil.
func (j *jobGraph) newTableTopic(operation, name string, keys *keyType, keyCodec, codec *coding.Codec) *tableTopic {
	j.checkTopic(operation, name)
	codec = j.bind(codec, name, false)
	t := new(tableTopic)
	t.topicTable = topicTable{name: name, keys: keys, keyCodec: j.bind(keyCodec, name, true), values: coding.NewTopicRows(codec)}
	if keyCodec == nil || keyCodec.IsNaturalKey { // a table can also inherit the default, from ByDecodedKey
		t.keyCodec = j.naturalKey(keys.goType, operation+" "+name, "set TableTopic.KeyCodec")
		t.hasNaturalKeys = true
	}

	j.tableTopics = append(j.tableTopics, &t.topicTable)
	j.knownCodecs = append(j.knownCodecs, codec)
	return t
}

func (j *jobGraph) fromTable(name string, keys *keyType, valueType reflect.Type, keyCodec, codec *coding.Codec, newestWins bool) table {
	topic := j.newTableTopic("FromTable", name, keys, keyCodec, cmp.Or(codec, coding.Default(valueType)))
	topic.newestWins = newestWins
	return table{usage: j.newUsage("FromTable"), keys: keys, keyCodec: keyCodec, values: topic.values, topic: topic}
}

// senderFor returns the step that emits the table for the named operation, which gets its own reader of a topic.
func (t table) senderFor(operation, suffix string) *step {
	if t.topic == nil {
		return t.step
	}
	return t.topic.addSender(t.usage.job, operation+suffix, operation)
}

// addSender adds a step that emits the topic's rows, as a part of an operation, or of none.
func (t *tableTopic) addSender(j *jobGraph, name, operation string) *step {
	if t.newestWins {
		return t.addNewest(j, name, operation)
	}

	s := j.newStep(name, definition.KindSource)
	s.PartOf = operation
	s.setKey(t.keys.goType)
	t.setReader(s)
	return s
}

// sharedSender returns the step that emits the table for the consumers that have no name.
func (t table) sharedSender() *step {
	if t.topic == nil {
		return t.step
	}
	if t.topic.shared == nil {
		t.topic.shared = t.topic.addSender(t.usage.job, "table-"+strings.ReplaceAll(t.topic.name, ".", "_"), "")
	}
	return t.topic.shared
}

// setReader completes a step without state that emits the topic's rows.
func (t *tableTopic) setReader(s *step) {
	t.connect(s)
	s.build = func(layout definition.Step, _ definition.Format) (call.Spec, error) {
		spec := call.Spec{Codec: codecs.Erase(noState)}
		spec.KeepsEvent = true  // emit only reads its record, so it needs no copy
		spec.FoldsInRuns = true // there is no state, and step.keyOf gives all records one key, so they can share a call
		spec.RowReader = t.rowReader(s, func(k *call.Key, r row) error {
			k.Unchanged()
			return s.emitRow(k, r)
		})

		emit := func(_ context.Context, k *call.Key, record *kgo.Record, _ arrival) error {
			k.Unchanged() // there is no state to write

			r, err := t.take(s, k, record)
			if err != nil {
				return err
			}
			if r.key == nil { // the record has become a dead letter, and changes no row; see read
				return nil
			}
			return s.emitRow(k, r)
		}
		return s.complete(program{spec: spec, fold: emit}, layout)
	}
}

// watchSplitKeys adds the checks for a key in two partitions of a table's topic that need no stored row. A reader samples the keys,
// which works however far apart their records are. The step where they meet remembers deletions, whichever members have read them.
func (s *step) watchSplitKeys(fold recordFold) recordFold {
	switch {
	case s.source != nil && s.ReadsOnlyRows() && len(s.movingRows) == 0:
		// A sample is only evidence, so it is logged.
		splits := splitkeys.New(fmt.Sprintf("a key has records in two partitions of topic %s, so its changes have no order; %s",
			s.source.topic, rows.SplitKeyRemedy))
		return func(ctx context.Context, k *call.Key, record *kgo.Record, a arrival) error {
			if record.Key != nil {
				splits.Observe(ctx, record)
			}
			return fold(ctx, k, record, a)
		}

	case len(s.topicRows) > 0:
		// Each message names the partition that it is from. The fold compares that with a stored row, but a deleted row leaves none.
		// A deletion is remembered only once the fold has applied it, and a conflict fails the call because a row would be wrong.
		deletions := make(map[string]*rows.Deletions)
		for link := range s.topicRows {
			if slices.Contains(s.movingRows, link) {
				fold = ignoreOrigins(link, fold)
			} else {
				deletions[link] = rows.NewDeletions()
			}
		}
		return func(ctx context.Context, k *call.Key, record *kgo.Record, a arrival) error {
			err := fold(ctx, k, record, a)
			if err == nil && deletions[record.Topic] != nil {
				err = deletions[record.Topic].Observe(record.Key, record.Value)
			}

			// The record is from a link, so the error would otherwise name only that.
			if _, isSplit := errors.AsType[rows.SplitKeyError](err); isSplit {
				return fmt.Errorf("stream: reading the table in topic %s: %w", s.topicRows[record.Topic], err)
			}
			return err
		}
	}
	return fold
}

// connect makes the topic the only input of a step.
func (t *tableTopic) connect(s *step) {
	s.readSource(direct{source: &source{topic: t.name, codec: t.values.Codec, keyCodecs: []*coding.Codec{t.keyCodec}}})
	s.EmitsRows = true

	in := &s.Inputs[0]
	in.IsTable = true
	in.IsDebezium = t.values.Codec.IsDebezium
	in.KeyCodec = definition.DefaultKeyCodec
	if !t.hasNaturalKeys {
		in.KeyCodec = codecs.Identity(t.keyCodec.Info)
	}
	in.SetRereadRemedy(rereadRemedy(t.values.Codec))

	if t.newestWins {
		s.movingRows = []string{t.name}
	}
}

// take is read for a step. With dead letters, it delivers the error instead of returning it.
func (t *tableTopic) take(s *step, k *call.Key, record *kgo.Record) (row, error) {
	r, err := t.read(record)
	if isNotRecordsFault(err) {
		return r, err
	}
	if err != nil && !s.job.config.DeadLetters {
		effect := "delete"
		if errors.Is(err, errdefs.ErrUnknownSchema) { // the row may be valid; see read
			effect = "keep"
		}
		return r, fmt.Errorf("%w; a newer record does not get the job past this one, so a fix at the producer or connector needs "+
			"dead letters as well; to set the record aside and %s its row, set Config.DeadLetters", err, effect)
	}

	if err := t.noteOutcome(k, record, err != nil); err != nil {
		return r, err
	}

	// Deliveries count toward persistence.DeadLetterLimit. Successes matter only after a failure, so the first one starts the count.
	if err != nil {
		s.results.operation.CompareAndSwap(nil, new("table "+t.name))
	}
	if operation := s.results.operation.Load(); operation != nil {
		missed := func([]string) call.Missed { return call.Missed{Address: s.addressOfRow()} }
		k.Deliver(call.Delivery{Operation: operation, Err: err, Missed: missed})
	}
	return r, nil
}

// read returns the change in a record. With an error, that is a deletion, which has no key if that is at fault,
// or if the row must stay.
func (t *topicTable) read(record *kgo.Record) (row, error) {
	r, err := t.readKey(record)
	if err != nil || record.Value == nil {
		return r, err
	}

	codec := t.values.Codec
	version := codec.Newest

	// Table.To and a flow's snapshots can name the codec's version in a header.
	if tag := codecs.TagIn(record.Headers); tag != "" && strings.HasPrefix(tag, codec.ID()+"/") {
		codec = codec.ForStorage() // a framed record has no tag, so a flow has stored this one
		if version, err = codecs.VersionOf(codec.Info, tag); err != nil {
			return r, fmt.Errorf("stream: %w; add that version to TableTopic.Codec", err)
		}
	}

	var encoded string
	err = usercode.Guard(func() (err error) {
		if encoded, err = t.values.Wrap(codec, record.Value, version); err != nil {
			return err
		}
		r.value, err = codec.Decode(record.Value, version)
		return err
	})
	switch {
	case errors.Is(err, exactjson.ErrNull): // null deletes the row, like a tombstone, if the type cannot hold it
		return r, nil
	case failure.SparesRecord(err):
		return r, err
	case errors.Is(err, errdefs.ErrUnknownSchema): // the registry may be hiding the schema of a valid row
		return row{}, fmt.Errorf("stream: decoding a %v: %w", codec.ValueType, err)
	case err != nil && codec.IsDebezium: // its errors have their own remedies, and another codec is none
		return r, fmt.Errorf("stream: decoding a %v: %w%s", codec.ValueType, err, codec.ExplainRefusal(record.Value))
	case err != nil:
		return r, fmt.Errorf("stream: decoding a %v: %w%s; to accept such rows, change the type or set TableTopic.Codec",
			codec.ValueType, err, codec.ExplainRefusal(record.Value))
	case encoded != "": // the topic's bytes can be passed on, which saves encoding the value again
		r.encoded = encoded
		r.encodedBy = t.values
	}
	r.kind = rows.Present
	return r, nil
}

// readKey returns the deletion of a record's row.
func (t *topicTable) readKey(record *kgo.Record) (row, error) {
	r := row{kind: rows.Deleted, origin: rows.OriginOf(record.Partition)}
	if t.newestWins {
		r.written = uint64(max(record.Timestamp.UnixMilli(), 0))
	}
	if record.Key == nil {
		return r, t.keylessError(record)
	}

	err := usercode.Guard(func() (err error) {
		r.typedKey, err = t.keyCodec.Decode(record.Key, t.keyCodec.Newest)
		return err
	})

	// Only the last error advises a change: a transient or fatal error, or an unknown schema ID, does not show that the type is wrong.
	if failure.SparesRecord(err) {
		return r, err
	}
	if errors.Is(err, errdefs.ErrUnknownSchema) {
		return r, fmt.Errorf("stream: decoding the key %.100q: %w", record.Key, err)
	}
	if err != nil {
		return r, fmt.Errorf("stream: decoding the key %.100q as a %v: %w%s; change the type or set TableTopic.KeyCodec",
			cdc.WithoutSchema(record.Key), t.keys.goType, err, t.keyCodec.ExplainRefusal(record.Key))
	}

	err = r.encodeKey(t.keys)
	r.typedKey = nil // equal keys must also be written alike, but a time has kept its zone
	return r, err
}

// stateKey implements call.Spec.Key for a step with state. Its fold reports a key that cannot be decoded.
func (t *tableTopic) stateKey(record *kgo.Record) []byte {
	r, err := t.readKey(record)
	if err != nil {
		return placeholderKey
	}
	return r.key
}

// to is ToWith without its types. Both codecs may be nil.
func (t table) to(name string, keyCodec, codec *coding.Codec) {
	j := t.usage.consume("To")
	codec = cmp.Or(codec, t.values.Codec)
	topic := j.newTableTopic("To", name, t.keys, cmp.Or(keyCodec, t.keyCodec), codec)
	topic.isOutput = true
	j.checkMessages(name, codec)
	j.watchOutput(name, topic.keyCodec)
	j.watchOutput(name, topic.values.Codec)
	j.codecs[name] = append(j.codecs[name], topic.values.Codec)

	s := t.sharedSender()
	s.Outputs = append(s.Outputs, name)
	s.TableOutputs = append(s.TableOutputs, name)
	t.mapping.describe(s, name)
	if t.mapping != nil || t.topic != nil { // no state has the encoding of these rows
		s.mappedOutputs[name] = outputEncoding(topic.values.Codec)
	}
	if !topic.hasNaturalKeys { // a deploy must not change the codec, because new keys would not replace the topic's rows
		s.SetTableKey(name, codecs.Identity(topic.keyCodec.Info))
	}

	t.rowsIn(s).subscribe(name, func(c *fanOut, e event, _ *node) error {
		r := e.Value.(*row)
		if r.kind == rows.Final { // the row keeps its value, which the topic already has
			return nil
		}
		record, err := topic.record(r)
		if err == nil {
			c.records = append(c.records, record)
		}
		return err
	})
}

// record returns the record for a change. An empty encoding is not nil there, because that would mean no key or a tombstone.
func (t *topicTable) record(r *row) (*kgo.Record, error) {
	if err := r.decodeKey(t.keys); err != nil {
		return nil, err
	}
	key, err := t.keyCodec.Encode(r.typedKey)
	if err != nil {
		return nil, fmt.Errorf("stream: encoding the key %v for topic %s: %w", r.typedKey, t.name, err)
	}

	// The record outlives this call, so it gets copies of the bytes that a user's codec may still refer to.
	if key == nil || !t.hasNaturalKeys {
		key = append([]byte{}, key...)
	}
	record := &kgo.Record{Topic: t.name, Key: key}
	if r.kind == rows.Deleted {
		return record, nil
	}

	codec := t.values.Codec
	record.Value = r.encodedBy.Unwrap(codec, r.encoded)
	if record.Value == nil {
		record.Value, err = codec.Encode(r.value)
	}
	if err != nil {
		return nil, fmt.Errorf("stream: encoding a %v for topic %s: %w", codec.ValueType, t.name, err)
	}
	if !codec.OwnsEncoded() {
		record.Value = append([]byte{}, record.Value...)
	}
	if codec.Newest > 1 { // without the header, a view assumes version 1, and FromTable the newest
		record.Headers = []kgo.RecordHeader{{Key: format.FlowCodec, Value: codecs.Tag(codec, codec.Version())}}
	}
	return record, nil
}
