package stream

import (
	"context"
	"encoding/json"
	"fmt"
	"reflect"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/jsontype"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/rows"
)

// This file implements TableTopic.NewestWins. Two steps then take the place of the topic's reader: a new one reads the topic from its
// start, and the second keeps the newest record of each key. It writes the links of the old reader, so the later steps keep their
// state. Once the topic is read, they have had every key again, whatever they had made of its records before.

// addNewest adds those two steps, and returns the second. name and operation are those that the plain reader has.
func (t *tableTopic) addNewest(j *jobGraph, name, operation string) *step {
	newStep := func(suffix, kind string) *step {
		s := j.newStep(name+suffix, kind)
		s.PartOf = operation
		s.setKey(t.keys.goType)
		return s
	}
	reader := newStep("-reader", definition.KindSource)
	t.setReader(reader)

	newest := newStep("-newest", definition.KindTableRows)
	newest.Replaces = name
	newest.replacedSource = t.name
	link := table{keys: t.keys, values: t.values}.link(reader, newest, "in", false)
	delete(newest.rowSources, link) // the operation gets its table from the next link

	spec := call.Spec{Codec: rowState}
	spec.Recompute = computePending(func(k *call.Key) error { return t.emitNewest(newest, k) })
	newest.setRowFold(spec, func(k *call.Key, record *kgo.Record) error { return t.foldNewest(newest, k, record) })
	return newest
}

// rereadRemedy says how to make a codec read the records from before its upgrades, which name no version. It returns "" if the
// codec is known to read them, as those do that convert each record by its schema.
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
func (t *tableTopic) foldNewest(s *step, k *call.Key, record *kgo.Record) error {
	change, err := rows.ParseMessage(record.Value)
	if err != nil {
		return err
	}

	old := k.State.(*rows.Stored).Message
	now := old.Newest(change)
	keepRow(k, now)

	// The first change is emitted even if it is a deletion, because later steps may have the row from the old reader.
	if k.Exists() && now.Value == old.Value {
		return nil
	}
	return t.emitNewest(s, k)
}

func (t *tableTopic) emitNewest(s *step, k *call.Key) error {
	now := k.State.(*rows.Stored).Message
	return computeOrPostpone(k, func() error {
		value, err := t.values.Decode(now.Value)
		if err != nil {
			return err
		}
		return s.emitRow(k, row{kind: now.Kind, key: k.Key(), value: value, encoded: now.Value, encodedBy: t.values})
	})
}

// ignoreOrigins lets a step take the changes that the old reader has left in a link, whichever partitions they are from.
func ignoreOrigins(link string, fold recordFold) recordFold {
	return func(ctx context.Context, k *call.Key, record *kgo.Record, a arrival) error {
		if record.Topic == link {
			record = new(*record)
			record.Value = rows.WithoutOrigin(record.Value)
		}
		return fold(ctx, k, record, a)
	}
}

// replacingIDs is the lowest subscription ID of a join's first step with NewestWins. Those of the step that it replaces are all lower.
const replacingIDs = 1 << 56

// closeReplaced closes the subscriptions that the replaced first step has opened for the left row of a new one. No other step would.
func (t *tableJoin) closeReplaced(k *call.Key, opened rows.Message) error {
	first, _ := rows.SubscriberEntry(rows.Message{Ref: opened.Ref})
	end, _ := rows.SubscriberEntry(rows.Message{Ref: opened.Ref, ID: replacingIDs})

	var replaced []rows.Message
	for entry, value := range subscribers.Of(k).From(first) {
		if entry >= end {
			break
		}
		subscription, err := rows.ParseSubscriber(entry, value)
		if err != nil {
			return err
		}

		// The entries of another row can lie in between, if its key is long or has a zero byte.
		if subscription.Ref == opened.Ref && subscription.ID < replacingIDs {
			replaced = append(replaced, subscription)
		}
	}

	for _, subscription := range replaced {
		subscription.Kind = rows.Deleted
		t.subscribe(k, subscription)
	}
	return nil
}
