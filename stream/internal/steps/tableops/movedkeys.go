package tableops

import (
	"encoding/json"
	"fmt"
	"reflect"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/jsontype"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
)

// This file implements TableTopic.NewestWins. Two steps then take the place of the topic's reader: a new one
// reads the topic from its start, and the second keeps the newest record of each key. It writes the links of
// the old reader, so the later steps keep their state. Once the topic is read, they have had every key again,
// whatever they had made of its records before.

// addNewestWinsSteps adds the new reader and the step that keeps the newest records, and returns the second step. name
// and operation are the ones that the reader would have without NewestWins.
func (t *tableTopic) addNewestWinsSteps(j *graph.Job, name, operation string) *graph.Step {
	newStep := func(suffix, kind string) *graph.Step {
		s := j.NewStep(name+suffix, kind)
		s.PartOf = operation
		s.SetKey(t.Keys.GoType)
		return s
	}
	reader := newStep("-reader", definition.KindSource)
	t.setReader(reader)

	newest := newStep("-newest", definition.KindTableRows)
	newest.Replaces = name
	newest.ReplacedSource = t.Name
	link := Table{Keys: t.Keys, values: t.Values}.link(reader, newest, "in", false)
	delete(newest.RowSources, link) // the operation gets its table from the next link

	emit := func(k *call.Key) error { return t.emitNewest(newest, k) }
	emitIfPending := recomputeIfPending(emit)
	p := program.Program{
		Codec: rowState,
		Recompute: func(k *call.Key) error {
			// The operation's new functions may select or map each row differently.
			if k.Backfill().IsRevision && k.State.(*rows.Stored).Kind == rows.Present {
				return emit(k)
			}
			return emitIfPending(k)
		},
	}
	setRowFold(newest, p, func(k *call.Key, record *kgo.Record) error { return t.foldNewest(newest, k, record) })
	return newest
}

// rereadRemedy says how to make a codec read the records from before its upgrades, which name no version. It
// returns "" if the codec is known to read them, as those do that convert each record by its schema.
func rereadRemedy(codec *coding.Codec) string {
	switch {
	case codec.Newest == 1 || !coding.HasUpgrades(codec):
		return ""
	case codec.ID() != coding.PlainJSON.ID():
		return "make the codec decode every form that the topic has, whatever the version, and remove its upgrades"
	case reflect.PointerTo(jsontype.Indirect(codec.ValueType)).Implements(reflect.TypeFor[json.Unmarshaler]()):
		return ""
	}
	return fmt.Sprintf("give %v an UnmarshalJSON that reads every form that the topic has, "+
		"and raise the codec's version with one more upgrade, which returns its input", codec.ValueType)
}

// foldNewest emits a change if it wins, and differs from the key's row.
func (t *tableTopic) foldNewest(s *graph.Step, k *call.Key, record *kgo.Record) error {
	change, err := rows.ParseMessage(record.Value)
	if err != nil {
		return err
	}

	old := k.State.(*rows.Stored).Message
	updated := old.ApplyIfNewer(change)
	storeMessage(k, updated)

	// The first change is emitted even if it is a deletion, because later steps may have the row from the old reader.
	if k.Exists() && updated.Value == old.Value {
		return nil
	}
	return t.emitNewest(s, k)
}

// emitNewest emits the key's stored row or deletion. It passes the stored bytes along, so that links need not
// encode the value again.
func (t *tableTopic) emitNewest(s *graph.Step, k *call.Key) error {
	updated := k.State.(*rows.Stored).Message
	return computeOrPostpone(k, func() error {
		value, err := t.Values.Decode(updated.Value)
		if err != nil {
			return err
		}
		return publish.Row(s, k, untyped.Row{Kind: updated.Kind, Key: k.Key(), Value: value, Encoded: updated.Value, EncodedBy: t.Values})
	})
}
