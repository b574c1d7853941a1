package stream

import (
	"context"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/stream/internal/admin"
)

// This file lets the internal topics take the record sizes that the sources take.

const (
	// eventOverhead is the room for the key and the headers that a job adds to an event.
	eventOverhead = 32 << 10
	// maxEventBytes keeps a batch within a segment of an internal topic.
	maxEventBytes = 60 << 20
)

// neededSizes returns the max.message.bytes that each internal topic needs for events of the given size.
func (d Description) neededSizes(event int32) map[string]int32 {
	sizes := make(map[string]int32)
	for _, t := range d.Topics() {
		if t.Role != roleSource && t.Role != roleOutput && t.Name != definitionTopic(d.Job) {
			sizes[t.Name] = event + eventOverhead
		}
	}
	for _, s := range d.Steps {
		switch s.Kind {
		case kindSource:
			delete(sizes, s.StateTopic)
		case kindFold, kindCount: // they store events only in small pieces
			sizes[s.StateTopic] = event
		}
	}
	return sizes
}

// largestEvent returns the highest max.message.bytes of the sources. Where the ACLs hide it, kgo.ProducerBatchMaxBytes stands in.
func (m *Member) largestEvent(ctx context.Context) (largest int32, _ error) {
	for _, t := range m.description.Topics() {
		if t.Role != roleSource {
			continue
		}
		size, err := admin.MaxMessageBytes(ctx, m.client, t.Name)
		if err != nil {
			return 0, err
		}
		if ofClient, ok := m.client.OptValue(kgo.ProducerBatchMaxBytesFn).(func(string) int32); ok && size[t.Name] == 0 {
			size[t.Name] = ofClient(t.Name)
		}
		largest = max(largest, size[t.Name])
	}
	return min(largest, maxEventBytes), nil
}

// raiseSizes raises the limits of existing topics to the needed ones as far as the brokers allow, and returns the limits.
func (m *Member) raiseSizes(ctx context.Context, needed map[string]int32) (map[string]int32, error) {
	topics := slices.Sorted(maps.Keys(needed))
	sizes, err := admin.MaxMessageBytes(ctx, m.client, topics...)
	if err != nil {
		return nil, err
	}
	for _, topic := range topics {
		if size := sizes[topic]; size > 0 && size < needed[topic] {
			if err := admin.SetMaxMessageBytes(ctx, m.client, topic, needed[topic]); err != nil {
				m.log.Warn("an internal topic does not take the largest records that the sources take; raise its max.message.bytes or allow AlterConfigs on it, and restart",
					"topic", topic, "max_message_bytes", size, "needed", needed[topic], "error", err)
				continue
			}
		}
		sizes[topic] = max(sizes[topic], needed[topic])
	}
	return sizes, nil
}
