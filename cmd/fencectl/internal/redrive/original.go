package redrive

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// errOriginalGone means that retention or compaction removed the original record, or that its topic
// was deleted or recreated.
var errOriginalGone = errors.New("the dead letter references a record that no longer exists")

// originalReader fetches the records that oversized dead letters reference. It is not safe for
// concurrent use.
type originalReader struct {
	client *cluster.Client
	topics map[string]kadm.TopicDetail // cached metadata; a missing topic has no partitions
	stable map[TopicPartition]int64    // cached last stable offsets
}

func newOriginalReader(client *cluster.Client) *originalReader {
	return &originalReader{client: client, topics: make(map[string]kadm.TopicDetail), stable: make(map[TopicPartition]int64)}
}

// restoreOmitted returns l with the omitted parts filled in from the original record, or
// errOriginalGone.
func (o *originalReader) restoreOmitted(ctx context.Context, l DeadLetter) (DeadLetter, error) {
	if len(l.omitted) == 0 {
		return l, nil
	}
	if l.OriginalOffset < 0 {
		return l, errOriginalGone
	}
	original, err := o.read(ctx, l.Original, l.OriginalOffset)
	if err == nil && original != nil && l.isFromLink() && pack.Is(original) {
		original, err = l.findIn(original)
	}
	if err != nil {
		return l, err
	}
	if original == nil || !l.matches(original) {
		return l, errOriginalGone
	}
	restored := *l.Record
	restored.Key, restored.Value, restored.Headers = original.Key, original.Value, original.Headers
	if l.isFromJob() {
		restored.Headers = slices.DeleteFunc(slices.Clone(original.Headers), isJobHeader)
		for _, h := range l.Headers {
			if isJobHeader(h) {
				restored.Headers = append(restored.Headers, h)
			}
		}
	}
	l.Record = &restored
	return l, nil
}

// read returns the committed record at offset, or nil if there is none.
func (o *originalReader) read(ctx context.Context, at TopicPartition, offset int64) (record *kgo.Record, err error) {
	t, known := o.topics[at.Topic]
	if !known {
		if t, err = o.client.Topic(ctx, at.Topic); err != nil && !errors.Is(err, kerr.UnknownTopicOrPartition) {
			return nil, fmt.Errorf("reading the record that a dead letter references: %w", err)
		}
		o.topics[at.Topic] = t
	}
	if int(at.Partition) >= len(t.Partitions) {
		return nil, nil
	}
	stable, known := o.stable[at]
	if !known {
		if stable, err = wire.ListOffset(ctx, o.client.Kafka, at.Topic, at.Partition, wire.LogEnd, true); err != nil {
			return nil, cluster.ReadError(at.Topic, at.Partition, err)
		}
		o.stable[at] = stable
	}
	if offset >= stable { // the original was stable when it was processed, so the log was replaced
		return nil, nil
	}
	return o.client.ReadAt(ctx, t, at.Partition, offset)
}
