package tableops

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/records/usertopic"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
)

// This file registers the user's topics that hold tables, and adds the steps that read them.

// tableTopic is a table's topic together with its shared reader.
type tableTopic struct {
	usertopic.Table
	sharedReader *graph.Step // for To and Rows; nil until one is called

	deletesOtherRow map[*graph.Step]func(key, value []byte) bool // by reader; see program.WatchReusedKeys
}

// newTableTopic registers a topic that a table is read from or written to. keyCodec may be nil.
func newTableTopic(j *graph.Job, operation, name string, keys *untyped.KeyType, keyCodec, codec *coding.Codec) *tableTopic {
	j.CheckTopic(operation, name)
	codec = j.BindCodec(codec, name, false)
	t := &tableTopic{deletesOtherRow: make(map[*graph.Step]func(key, value []byte) bool)}
	t.Table = usertopic.Table{Name: name, Keys: keys, KeyCodec: j.BindCodec(keyCodec, name, true), Values: coding.NewTopicRowCodec(codec)}
	if keyCodec == nil || keyCodec.IsDefaultKeyCodec { // a table can also inherit the default, from ByDecodedKey
		t.KeyCodec = j.DefaultKeyCodec(keys.GoType, operation+" "+name, "set TableTopic.KeyCodec")
		t.HasDefaultKeyCodec = true
	}

	j.TableTopics = append(j.TableTopics, &t.Table)
	j.KnownCodecs = append(j.KnownCodecs, codec)
	return t
}

// FromTable returns the table in a topic. It adds no step, because the table's consumers add their own readers; see
// senderFor and sharedSender.
func FromTable(j *graph.Job, name string, keys *untyped.KeyType, valueType reflect.Type, keyCodec, codec *coding.Codec, newestWins bool) Table {
	topic := newTableTopic(j, "FromTable", name, keys, keyCodec, cmp.Or(codec, coding.Default(valueType)))
	topic.NewestWins = newestWins
	return Table{usage: j.NewUsage("FromTable"), Keys: keys, keyCodec: keyCodec, values: topic.Values, topic: topic}
}

// addSender adds a step that emits the topic's rows, as a part of an operation, or of none.
func (t *tableTopic) addSender(j *graph.Job, name, operation string) *graph.Step {
	if t.NewestWins {
		return t.addNewestWinsSteps(j, name, operation)
	}

	s := j.NewStep(name, definition.KindSource)
	s.PartOf = operation
	s.SetKey(t.Keys.GoType)
	t.setReader(s)
	return s
}

// setReader completes a step without state that emits the topic's rows.
func (t *tableTopic) setReader(s *graph.Step) {
	t.connectAsInput(s)
	program.SetBuild(s, func(definition.Step) (program.Program, error) {
		p := program.Program{
			Codec:               codecs.Erase(program.NoState),
			KeepsEvent:          true, // the fold only reads its record, so it needs no copy
			FoldsInEventBatches: true, // there is no state, and program.keyOf gives all records one key, so they can share a call
			RowReader: t.rowReader(s, func(k *call.Key, r untyped.Row) error {
				k.Unchanged()
				return publish.Row(s, k, r)
			}),

			Fold: func(_ context.Context, k *call.Key, record *kgo.Record, _ eventtime.Arrival) error {
				k.Unchanged() // there is no state to write

				r, err := t.readOrDeadLetter(s, k, record)
				if err != nil {
					return err
				}
				if r.Key == nil { // the record has become a dead letter, and changes no row; see usertopic.Table.Read
					return nil
				}
				return publish.Row(s, k, r)
			},
		}
		return p, nil
	})
}

func (t *tableTopic) connectAsInput(s *graph.Step) {
	in := definition.Input{Topic: t.Name, IsTable: true, IsDebezium: t.Values.Codec.IsDebezium, KeyCodec: definition.DefaultKeyCodec}
	if !t.HasDefaultKeyCodec {
		in.KeyCodec = codecs.Identity(t.KeyCodec.Info)
	}
	in.SetRereadRemedy(rereadRemedy(t.Values.Codec))
	s.ReadTable(&usertopic.Source{Topic: t.Name, Codec: t.Values.Codec, KeyCodecs: []*coding.Codec{t.KeyCodec}}, in)
	t.deletesOtherRow[s] = program.WatchReusedKeys(s)

	if t.NewestWins {
		s.NewestWinsInputs = []string{t.Name}
	}
}

// errReusedKey is for a deletion of Debezium. The job cannot ignore the deletion instead, because a tombstone follows it.
var errReusedKey = errors.New("stream: the deletion names another row than its key has, so the job would lose a row that the database keeps; " +
	"a transaction has moved a row to a key that was still in use, as a deferrable primary key allows; " +
	"have all rows of the table sent again, with an incremental snapshot or by updating them, even if a restart hides this error, " +
	"and in future move rows only to unused keys")

// readOrDeadLetter returns the change in a record for the step s. With dead letters, a record that cannot be decoded
// becomes a dead letter, and the result is the deletion from usertopic.Table.Read without an error.
func (t *tableTopic) readOrDeadLetter(s *graph.Step, k *call.Key, record *kgo.Record) (untyped.Row, error) {
	r, err := t.Read(record)
	if usertopic.IsNotRecordsFault(err) {
		return r, err
	}
	if watch := t.deletesOtherRow[s]; watch != nil && watch(record.Key, record.Value) {
		err = cmp.Or(err, errReusedKey)
	}
	if err != nil && !s.Job.Config.DeadLetters {
		effect := "delete its row"
		switch {
		case errors.Is(err, errdefs.ErrUnknownSchema): // the row may be valid; see usertopic.Table.Read
			effect = "keep its row"
		case r.Key == nil:
			effect = "change no row"
		}
		return r, fmt.Errorf("%w; a newer record does not get the job past this one, so a fix at the producer or connector needs "+
			"dead letters as well; to set the record aside and %s, set Config.DeadLetters", err, effect)
	}

	if err := t.TrackMissingRow(k, record, err != nil); err != nil {
		return r, err
	}

	// Deliveries count toward persistence.DeadLetterLimit. Successes matter only after a failure, so the
	// first one starts the count.
	if err != nil {
		s.Results.Operation.CompareAndSwap(nil, new("table "+t.Name))
	}
	if operation := s.Results.Operation.Load(); operation != nil {
		missed := func([]string) call.Missed { return call.Missed{Address: publish.RowAddressHeaders(s)} }
		k.Deliver(call.Delivery{Operation: operation, Err: err, Missed: missed})
	}
	return r, nil
}

// stateKey returns the key under which a step stores the row of a record. It cannot return an error, so a key that
// cannot be decoded gets the placeholder, and the step's fold reports the failure.
func (t *tableTopic) stateKey(record *kgo.Record) []byte {
	r, err := t.ReadKey(record)
	if err != nil {
		return program.PlaceholderKey
	}
	return r.Key
}
