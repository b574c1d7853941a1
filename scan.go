package persistence

import (
	"context"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/offsets"
)

// scan is what the headers of all snapshots say that were read.
type scan struct {
	records     int64
	committable int64 // noPosition: none has the header
	source      int64 // noPosition: none has the header
	inputID     string
	further     map[string]int64 // the highest committable offsets of further inputs, by topic
	newest      map[string]int64 // the same, of the newest transaction only
	rebuild     bool             // the last one was a tombstone of a rebuild
	partial     bool             // that rebuild needed more transactions
	foreign     int64            // snapshots of another program after the last one of this library, without tombstones
	lastForeign int64            // the log offset of the newest of them
	inputs      format.InputSummary
}

// storedInput holds the header values of one input. Unknown offsets are noPosition.
type storedInput struct {
	committable, source, streamTime int64
	id                              string
}

// ofInput returns the header values of the input with the given index; 0 is the primary input.
func (s *scan) ofInput(index int, topic string) storedInput {
	if index == 0 {
		return storedInput{s.committable, s.source, s.inputs.StreamTimes[format.Primary], s.inputID}
	}
	offset := func(byTopic map[string]int64) int64 {
		if at, ok := byTopic[topic]; ok {
			return at
		}
		return offsets.NoPosition
	}
	return storedInput{offset(s.further), offset(s.inputs.Sources), s.inputs.StreamTimes[topic], s.inputs.IDs[topic]}
}

var unscanned = scan{committable: offsets.NoPosition, source: offsets.NoPosition}

// add takes a snapshot's headers in, and returns what they say of it.
func (s *scan) add(rec *kgo.Record) (user []kgo.RecordHeader, source int64) {
	user, source, committable := format.SplitHeaders(rec.Headers)
	if s.rebuild = format.IsRebuild(rec.Headers); s.rebuild {
		*s = unscanned
		s.rebuild, s.partial = true, format.IsPartialRebuild(rec.Headers)
	}
	switch {
	case committable >= 0:
		s.foreign, s.partial = 0, s.partial && s.rebuild
	case source < 0 && rec.Value != nil:
		s.foreign, s.lastForeign = s.foreign+1, rec.Offset
	}
	s.inputs.Add(rec.Headers)
	id, further := format.InputsOf(rec.Headers)
	if committable >= 0 {
		s.newest = further
	}
	if id != "" {
		s.inputID = id
	}
	for topic, at := range further {
		if s.further == nil {
			s.further = make(map[string]int64)
		}
		s.further[topic] = max(s.further[topic], at)
	}
	s.records++
	s.committable, s.source = max(s.committable, committable), max(s.source, source)
	return user, source
}

// scan reads all snapshots below target for what their headers say.
func (r *recovery) scan(ctx context.Context, target int64) (scan, error) {
	seen := unscanned
	err := r.run(ctx, target, func(rec *kgo.Record) error {
		seen.add(rec)
		return nil
	}, func() { seen = unscanned })
	return seen, err
}

// knownKeys reads which keys the snapshots below target say something of. A tombstone does, too: up to which event
// its key has seen all.
func (r *recovery) knownKeys(ctx context.Context, target int64) ([][]byte, error) {
	known := make(map[string]struct{})
	err := r.run(ctx, target, func(rec *kgo.Record) error {
		if format.IsRebuild(rec.Headers) {
			delete(known, string(rec.Key))
		} else {
			known[string(rec.Key)] = struct{}{}
		}
		return nil
	}, func() { clear(known) })
	keys := make([][]byte, 0, len(known))
	for _, k := range slices.Sorted(maps.Keys(known)) {
		keys = append(keys, []byte(k))
	}
	return keys, err
}
