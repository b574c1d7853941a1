package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/cursor"
	"github.com/kafkafence/persistence/internal/wire"
)

// errOriginalGone means that retention or compaction removed the original record, or that its topic
// was deleted or recreated.
var errGone = errors.New("the dead letter references a record that no longer exists")

// originalReader fetches the records that oversized dead letters reference. It is not safe for
// concurrent use.
type originals struct {
	*session
	topics map[string]kadm.TopicDetail // cached metadata; a missing topic has no partitions
	stable map[place]int64             // cached last stable offsets
}

func (s *session) originals() *originals {
	return &originals{session: s, topics: make(map[string]kadm.TopicDetail), stable: make(map[place]int64)}
}

// restoreOmitted returns l with the omitted parts filled in from the original record, or
// errOriginalGone.
func (o *originals) complete(ctx context.Context, l letter) (letter, error) {
	if len(l.omitted) == 0 {
		return l, nil
	}
	event, err := o.read(ctx, l.from, l.offset)
	if err != nil {
		return l, err
	}
	if event == nil || !l.isOf(event) {
		return l, errGone
	}
	whole := *l.Record
	whole.Key, whole.Value, whole.Headers = event.Key, event.Value, event.Headers
	l.Record = &whole
	return l, nil
}

// matches reports whether record is the original of l. A recreated topic can have a different record
// at the same offset.
func (l letter) isOf(event *kgo.Record) bool {
	return event.Timestamp.UnixMilli() == l.at.UnixMilli() &&
		(l.omits(omittedKey) || bytes.Equal(event.Key, l.Key)) &&
		(l.omits(omittedValue) || bytes.Equal(event.Value, l.Value))
}

// read returns the committed record at offset, or nil if there is none.
func (o *originals) read(ctx context.Context, at place, offset int64) (event *kgo.Record, err error) {
	t, known := o.topics[at.topic]
	if !known {
		if t, err = o.topic(ctx, at.topic); err != nil && !errors.Is(err, kerr.UnknownTopicOrPartition) {
			return nil, fmt.Errorf("reading the record that a dead letter references: %w", err)
		}
		o.topics[at.topic] = t
	}
	if int(at.partition) >= len(t.Partitions) {
		return nil, nil
	}
	stable, known := o.stable[at]
	if !known {
		if stable, err = wire.ListOffset(ctx, o.cl, at.topic, at.partition, wire.LogEnd, true); err != nil {
			return nil, readError(at.topic, at.partition, err)
		}
		o.stable[at] = stable
	}
	if offset >= stable { // the original was stable when it was processed, so the log was replaced
		return nil, nil
	}
	c := cursor.New(o.cl, wire.Topic{Name: at.topic, ID: t.ID}, at.partition, 1) // brokers return one batch at least
	err = o.session.read(ctx, c, at.topic, at.partition, offset, offset+1, func(r *kgo.Record) bool {
		event = r
		return false
	})
	if errors.Is(err, kerr.OffsetOutOfRange) || errors.Is(err, cursor.ErrRecreated) {
		return nil, nil
	}
	return event, err
}
