package stream

import (
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/shape"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/definition"
)

// This file lets a step send its stored rows to a consumer, and tells a deploy which steps can.

// storedRowFunc returns the row of a key that has a state, without changing the key.
type storedRowFunc func(*call.Key) (value any, present bool, err error)

// storesRows says that the step of t keeps each row in its key's state, from which encoded returns it.
func (t table) storesRows(encoded func(state codecs.Pointer) string) {
	t.step.keepsRowsInStates(func(state codecs.Pointer) (any, bool, error) {
		stored := encoded(state)
		value, err := t.values.Decode(stored)
		return value, stored != "", err
	})
}

// keepsRowsInStates lets backfills and queries read the step's rows with a function that does not modify the state.
func (s *step) keepsRowsInStates(rowIn func(state codecs.Pointer) (value any, present bool, err error)) {
	s.storedRow = func(k *call.Key) (any, bool, error) { return rowIn(k.State) }
	s.queriedRow = func(_ context.Context, _ *engine.Flow, a engine.Answer) (any, bool, error) { return rowIn(a.State) }
}

// resend implements call.BackfillSettings.Resend.
func (s *step) resend(k *call.Key, topics []string) ([]*kgo.Record, error) {
	value, present, err := s.storedRow(k)
	if err != nil || !present {
		return nil, err
	}

	c := s.newFanOut(arrival{}, time.Time{})
	defer c.recycle()
	c.excluded = without(s.results.consumers, topics)
	c.row = row{key: k.Key(), value: value}

	err = s.results.push(c, event{Value: &c.row})
	if !k.Backfill().IsRevision {
		s.markRewrites(k, c.records)
	}
	return slices.Clone(c.records), err
}

// rowsStream is a call of Table.Rows.
type rowsStream struct {
	branch    *branch
	mapTables int // the number of MapTable operations before it
}

// describeTables returns what a deploy needs to know about the rows that the step gets and sends.
func (s *step) describeTables() definition.Tables {
	tables := definition.Tables{Inputs: s.rowSources, MappedOutputs: s.mappedOutputs, RowsMapTables: make(map[string]int)}

	// A consumer of Table.Rows is left out, because it would count a row that has also come as a change.
	tables.CanResend = s.storedRow != nil && !s.job.config.Bounded
	if tables.CanResend {
		tables.Resendable = slices.Concat(s.tableLinks, s.TableOutputs)
	}
	for _, rows := range s.rowsStreams {
		for _, topic := range rows.branch.consumers {
			tables.RowsMapTables[topic] += rows.mapTables
		}
	}
	return tables
}

// rowSource says what the table's rows are when they reach a link.
func (t table) rowSource() definition.RowSource {
	switch {
	case t.topic != nil && t.values == t.topic.values:
		return definition.TopicRecords
	case t.topic != nil:
		return definition.TopicValues
	case t.mapping != nil:
		return definition.MappedResults
	}
	return definition.StepResults
}

// outputEncoding describes the fields that a codec writes to a table's topic. No step reads them back, so any type is allowed.
func outputEncoding(codec *coding.Codec) *definition.Encoding {
	codec = codec.ForStorage()
	e := &definition.Encoding{Codec: codec.ID(), Version: codec.Version(), Reads: codec.Newest}
	e.SetSchema(codec.Info)

	if e.Codec == coding.PlainJSON.ID() {
		e.Upgrades = e.Reads > 1 && coding.HasUpgrades(codec)
		e.Fields, _ = shape.Of(codec.ValueType) // without fields, a deploy finds no new one
	}
	return e
}
