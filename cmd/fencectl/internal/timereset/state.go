package timereset

import (
	"context"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file removes the times from a state topic. A recovery takes the highest time since the last marker of a rebuild, and
// forgets the records before that marker. So the state is written again after such a marker.

// stateIndex describes a partition of a state topic, from its last rebuild on.
type stateIndex struct {
	last          *kgo.Record        // nil if it is empty
	ledger        *kgo.Record        // the newest, or nil
	newestOffsets map[string]int64   // the offset of each key's newest record
	sourceOffsets map[inputKey]int64 // the source offsets that the committed offset has not passed, because it waits for the slowest key
	inputs        format.InputSummary
	waiting       waitingEntries
	rows          storedRows // empty except for an AsOf
	valid         validTime  // of the primary input
}

type inputKey struct{ topic, key string }

func newStateIndex() stateIndex {
	return stateIndex{newestOffsets: make(map[string]int64), sourceOffsets: make(map[inputKey]int64), waiting: make(waitingEntries), rows: make(storedRows)}
}

// add indexes the next record of the state topic. inputs has the primary input first. Times above limit are in the future.
func (s *stateIndex) add(r *kgo.Record, inputs []*input, limit int64) {
	if format.IsRebuild(r.Headers) {
		*s = newStateIndex()
	} else {
		s.newestOffsets[string(r.Key)] = r.Offset
	}
	if format.IsLedger(r.Key) {
		s.ledger = r
	}
	s.last = r
	s.waiting.add(r, limit)
	s.inputs.Add(r.Headers)
	s.valid.add(s.inputs.StreamTimes[format.Primary], limit)
	_, source, _ := format.SplitHeaders(r.Headers)
	for i, in := range inputs {
		if i > 0 {
			source = format.SourceOf(r.Headers, in.topic.Topic)
		}
		if source >= in.commit.Offset {
			s.sourceOffsets[inputKey{in.topic.Topic, string(r.Key)}] = source
		}
	}
}

// hasFolded reports whether an event of a link is in the state already.
func (s *stateIndex) hasFolded(event *kgo.Record) bool {
	source, found := s.sourceOffsets[inputKey{event.Topic, string(event.Key)}]
	return found && event.Offset <= source
}

func anyAbove[K comparable](times map[K]int64, limit int64) bool {
	return slices.ContainsFunc(slices.Collect(maps.Values(times)), func(at int64) bool { return at > limit })
}

// copyBytes limits the state that is held in memory.
const copyBytes = 4 << 20

// copyState writes the marker, and then each key's newest record before the last one, which must follow as the checkpoint.
// The marker has that one's key, so that compaction removes it only together with all old records.
func (p *partition) copyState(ctx context.Context, s *stateIndex, waiting moves) error {
	marker := &kgo.Record{Topic: s.last.Topic, Partition: p.id, Key: s.last.Key, Headers: format.AppendRebuild(nil)}
	if kind := format.KindOf(s.last.Headers); kind != format.KindSnapshot {
		marker.Headers = append(marker.Headers, kind.Header())
	}
	batch, read := []*kgo.Record{marker}, 0
	err := p.Client.ReadStableSnapshots(ctx, p.state, p.id, func(_ format.Identity, r *kgo.Record) error {
		if r.Offset > s.last.Offset {
			return errChanged(r.Topic)
		}
		if newest, found := s.newestOffsets[string(r.Key)]; found && newest == r.Offset && r.Offset < s.last.Offset {
			copied := withoutCheckpoint(r)
			batch = append(batch, waiting.apply(copied)...)
			batch = append(batch, copied)
		}
		if read += len(r.Key) + len(r.Value); read < copyBytes {
			return nil
		}
		full := batch
		batch, read = nil, 0
		return p.produce(ctx, full...)
	})
	if err != nil {
		return err
	}
	s.last = withoutCheckpoint(s.last)
	batch = append(batch, waiting.apply(s.last)...)
	return p.produce(ctx, batch...)
}
