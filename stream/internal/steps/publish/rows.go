package publish

import (
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/fanout"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
)

// Row passes a change to all consumers of the step's table. An error must fail the call, so that they all
// have the same rows.
func Row(s *graph.Step, k *call.Key, r untyped.Row) error {
	c := NewFanOut(s, eventtime.Arrival{}, time.Time{})
	defer c.Recycle()
	c.Row = r
	if k.IsRewrite {
		// The consumers of Table.Rows would take a rewrite for a new event.
		c.Excluded = rowsConsumers(s)
	}
	if err := s.Results.Push(c, untyped.Event{Value: &c.Row}); err != nil {
		return err
	}

	if k.IsRewrite {
		markRewrites(s, c.Records)
	}
	if s.Kind == definition.KindSource { // only a step without state shares a call among its records
		c.EmitInEventBatch(k, s.Links, s.Job.Config.DeadLetters)
	}
	k.Emit(c.Records...)
	return nil
}

// Resend returns the records that send a key's stored row to the given outputs and links.
func Resend(s *graph.Step, k *call.Key, topics []string) ([]*kgo.Record, error) {
	value, present, err := s.StoredRow(k)
	if err != nil || !present {
		return nil, err
	}

	c := NewFanOut(s, eventtime.Arrival{}, time.Time{})
	defer c.Recycle()
	c.Excluded = fanout.Without(s.Results.Consumers, topics)
	c.Row = untyped.Row{Key: k.Key(), Value: value}

	err = s.Results.Push(c, untyped.Event{Value: &c.Row})
	// A new Revision can change the values of rows. Any other backfill changes only their schema.
	if !k.Backfill().IsRevision {
		markRewrites(s, c.Records)
	}
	return slices.Clone(c.Records), err
}

// MarkRewrite tells the receiver of a link's record that only a backfill without a new Revision has caused the record.
func MarkRewrite(record *kgo.Record) {
	record.Headers = append(record.Headers, kgo.RecordHeader{Key: format.StreamRewrite})
}

func markRewrites(s *graph.Step, records []*kgo.Record) {
	for _, record := range records {
		if slices.Contains(s.TableLinks, record.Topic) {
			MarkRewrite(record)
		}
	}
}

// rowsConsumers returns the outputs and links after Table.Rows.
func rowsConsumers(s *graph.Step) []string {
	return fanout.Without(s.Results.Consumers, slices.Concat(s.TableLinks, s.TableOutputs))
}
