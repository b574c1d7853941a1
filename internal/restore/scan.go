package restore

import (
	"context"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/offsets"
)

// Summary is what the headers of all snapshots say that were read.
type Summary struct {
	Records         int64
	Committable     int64 // noPosition: none has the header
	Source          int64 // noPosition: none has the header
	InputID         string
	Secondary       map[string]int64 // the highest committable offsets of further inputs, by topic
	NewestSecondary map[string]int64 // the same, of the newest transaction only
	Rebuild         bool             // the last one was a tombstone of a rebuild
	Partial         bool             // that rebuild needed more transactions
	Foreign         int64            // snapshots of another program after the last one of this library, without tombstones
	LastForeign     int64            // the log offset of the newest of them
	inputs          format.InputSummary
}

// storedInput holds the header values of one input. Unknown offsets are noPosition.
type storedInput struct {
	Committable, Source, StreamTime int64
	ID                              string
}

// OfInput returns the header values of the input with the given index; 0 is the primary input.
func (s *Summary) OfInput(index int, topic string) storedInput {
	if index == 0 {
		return storedInput{s.Committable, s.Source, s.inputs.StreamTimes[format.Primary], s.InputID}
	}
	offset := func(byTopic map[string]int64) int64 {
		if at, ok := byTopic[topic]; ok {
			return at
		}
		return offsets.NoPosition
	}
	return storedInput{offset(s.Secondary), offset(s.inputs.Sources), s.inputs.StreamTimes[topic], s.inputs.IDs[topic]}
}

var Unscanned = Summary{Committable: offsets.NoPosition, Source: offsets.NoPosition}

// Add takes a snapshot's headers in, and returns what they say of it.
func (s *Summary) Add(rec *kgo.Record) (user []kgo.RecordHeader, source int64) {
	user, source, committable := format.SplitHeaders(rec.Headers)
	if s.Rebuild = format.IsRebuild(rec.Headers); s.Rebuild {
		*s = Unscanned
		s.Rebuild, s.Partial = true, format.IsPartialRebuild(rec.Headers)
	}
	switch {
	case committable >= 0:
		s.Foreign, s.Partial = 0, s.Partial && s.Rebuild
	case source < 0 && rec.Value != nil:
		s.Foreign, s.LastForeign = s.Foreign+1, rec.Offset
	}
	s.inputs.Add(rec.Headers)
	id, further := format.InputsOf(rec.Headers)
	if committable >= 0 {
		s.NewestSecondary = further
	}
	if id != "" {
		s.InputID = id
	}
	for topic, at := range further {
		if s.Secondary == nil {
			s.Secondary = make(map[string]int64)
		}
		s.Secondary[topic] = max(s.Secondary[topic], at)
	}
	s.Records++
	s.Committable, s.Source = max(s.Committable, committable), max(s.Source, source)
	return user, source
}

// Scan reads all snapshots below target for what their headers say.
func (r *Reader) Scan(ctx context.Context, target int64) (Summary, error) {
	seen := Unscanned
	err := r.run(ctx, target, func(rec *kgo.Record) error {
		seen.Add(rec)
		return nil
	}, func() { seen = Unscanned })
	return seen, err
}

// KnownKeys reads which keys the snapshots below target say something of. A tombstone does, too: up to which event
// its key has seen all.
func (r *Reader) KnownKeys(ctx context.Context, target int64) ([][]byte, error) {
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

// HasPrimaryOffsets reports whether the snapshots depend on which input is the primary one.
func (s *Summary) HasPrimaryOffsets() bool { return s.Committable >= 0 || s.Source > 0 }
