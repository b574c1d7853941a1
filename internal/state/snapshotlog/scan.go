package snapshotlog

import (
	"context"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
)

// Summary accumulates the headers of a partition's snapshots. Start from EmptySummary, not from the
// zero value.
type Summary struct {
	Records         int64
	Committable     int64 // the primary input's highest committable offset since its topic ID last changed, or offsets.NoPosition
	Source          int64 // the primary input's highest source offset, or offsets.NoPosition
	InputID         string
	Secondary       map[string]int64 // the highest committable offset of each secondary input
	NewestSecondary map[string]int64 // the secondary inputs' committable offsets in the newest transaction
	Rebuild         bool             // the last record was a tombstone of a rebuild
	Partial         bool             // the last rebuild is incomplete
	Foreign         int64            // number of snapshots by another program after this library's last, excluding tombstones
	LastForeign     int64            // the log offset of the newest foreign snapshot
	Inputs          format.InputSummary
	Origins         Origins `json:",omitempty"`
	Kinds           Kinds   `json:"-"` // set by Scan, not by Add
	Position        string  `json:"-"` // the commit metadata in the last record, if that is a position record; set by Scan
	Deleted         string  `json:"-"` // the format.DeletedHeader of the last record; set by Scan

	Ticks           format.TickClock `json:"-"` // that of the last record; set by Scan
	LastOffset      int64            `json:"-"` // the log offset of the last record; set by Scan
	LastCommittable int64            `json:"-"` // the primary input's committable offset in the last record; set by Scan

	// EndsInsideTransaction says that the log lacks the end of this library's last transaction, as a copy can; set by Scan.
	EndsInsideTransaction bool `json:"-"`
}

// StoredInput contains the header values of one input. Unknown offsets are offsets.NoPosition.
type StoredInput struct {
	Committable, Source, StreamTime int64
	ID                              string
}

// Input returns the header values of the input with the given index; 0 is the primary input.
func (s *Summary) Input(index int, topic string) StoredInput {
	if index == 0 {
		return StoredInput{
			Committable: s.Committable,
			Source:      s.Source,
			StreamTime:  s.Inputs.StreamTimes[format.Primary],
			ID:          s.InputID,
		}
	}

	offset := func(byTopic map[string]int64) int64 {
		if at, ok := byTopic[topic]; ok {
			return at
		}
		return offsets.NoPosition
	}
	return StoredInput{
		Committable: offset(s.Secondary),
		Source:      offset(s.Inputs.Sources),
		StreamTime:  s.Inputs.StreamTimes[topic],
		ID:          s.Inputs.IDs[topic],
	}
}

// LastOffsetOf returns an input's offset in the checkpoint that ends a scan, or offsets.NoPosition. After a rewind, it
// is below the highest committable offset. The arguments are those of Input.
func (s *Summary) LastOffsetOf(index int, topic string) int64 {
	at, isStored := s.LastCommittable, s.Records > 0
	if index > 0 {
		at, isStored = s.NewestSecondary[topic]
	}
	if !isStored || s.LastCommittable < 0 {
		return offsets.NoPosition
	}
	return at
}

// Clone returns a copy that later calls of Add do not change.
func (s Summary) Clone() Summary {
	s.Secondary = maps.Clone(s.Secondary)
	s.Origins = slices.Clone(s.Origins)
	s.Inputs = format.InputSummary{
		IDs:         maps.Clone(s.Inputs.IDs),
		Sources:     maps.Clone(s.Inputs.Sources),
		StreamTimes: maps.Clone(s.Inputs.StreamTimes),
	}
	return s
}

// EmptySummary is the Summary of no records.
var EmptySummary = Summary{Committable: offsets.NoPosition, Source: offsets.NoPosition}

// Add adds the next record to the summary, and returns its user headers and source offset. A
// rebuild's tombstone resets the summary.
func (s *Summary) Add(rec *kgo.Record) (user []kgo.RecordHeader, source int64) {
	user, source, committable := format.SplitHeaders(rec.Headers)
	endsTransaction := committable >= 0 // this library stores that offset in the last snapshot of each transaction

	isRebuild := format.IsRebuild(rec.Headers)
	if isRebuild {
		*s = EmptySummary
		s.Partial = format.IsPartialRebuild(rec.Headers)
	}
	s.Rebuild = isRebuild

	switch {
	case endsTransaction:
		s.Foreign = 0
		if !isRebuild {
			s.Partial = false // ordinary writes have resumed
		}
	case source < 0 && rec.Value != nil && format.KindOf(user) == format.KindSnapshot:
		// The snapshot has neither of this library's offsets.
		s.Foreign++
		s.LastForeign = rec.Offset
	}

	s.Inputs.Add(rec.Headers)
	id, secondary := format.InputsOf(rec.Headers)
	if endsTransaction {
		s.NewestSecondary = secondary
		if hasChanged := s.Origins.add(format.Primary, id, rec.Offset); hasChanged {
			s.Committable = committable // the earlier offsets belong to another topic
		}
	}
	if id != "" {
		s.InputID = id
	}
	for topic, offset := range secondary {
		if s.Secondary == nil {
			s.Secondary = make(map[string]int64)
		}
		s.Secondary[topic] = max(s.Secondary[topic], offset)
		if hasChanged := s.Origins.add(topic, s.Inputs.IDs[topic], rec.Offset); hasChanged {
			s.Secondary[topic] = offset
		}
	}

	s.Records++
	s.Committable = max(s.Committable, committable)
	s.Source = max(s.Source, source)
	if header := format.WritersHeaderOf(source, user); header != nil {
		s.addWriters(header, source, user)
	}
	return user, source
}

// addWriters counts the offsets in a snapshot's WritersHeader as source offsets. An atomic loop skips the records up to these
// offsets, which can be above the snapshot's source offsets. Like that loop, addWriters ignores a section of the header
// that was written for another source offset.
func (s *Summary) addWriters(header []byte, source int64, user []kgo.RecordHeader) {
	for topic, writers := range format.AllWriters(header) {
		highest := writers.Highest()
		isPrimary := topic == format.Primary

		switch {
		case isPrimary && writers.Source == source:
			s.Source = max(s.Source, highest)
		case !isPrimary && writers.Source == format.SourceOf(user, topic) && highest != format.Unknown:
			if s.Inputs.Sources == nil {
				s.Inputs.Sources = make(map[string]int64)
			}
			s.Inputs.Sources[topic] = max(s.Inputs.Sources[topic], highest)
		}
	}
}

// Scan summarizes the snapshots below target, or below the high watermark if target is
// offsets.NoPosition.
func (r *Reader) Scan(ctx context.Context, target int64) (Summary, error) {
	summary := EmptySummary
	err := r.run(ctx, target, func(rec *kgo.Record) error {
		summary.Add(rec)
		summary.Kinds.Add(rec)
		summary.EndsInsideTransaction = summary.ContinuesTransaction(rec)
		summary.Position = format.PositionOf(rec)
		summary.LastOffset = rec.Offset
		_, _, summary.LastCommittable = format.SplitHeaders(rec.Headers)
		summary.Ticks = format.TicksOf(rec.Headers)
		summary.Deleted = string(format.LastHeader(rec.Headers, format.DeletedHeader))
		return nil
	}, func() { summary = EmptySummary })
	return summary, err
}

// ContinuesTransaction reports whether this library has written further records in the transaction of the newest record.
func (s *Summary) ContinuesTransaction(rec *kgo.Record) bool {
	_, source, committable := format.SplitHeaders(rec.Headers)

	// State that was moved to another input has entries too, but no offsets at all.
	isOwnEntry := !format.KindOf(rec.Headers).IsState() && s.Committable >= 0
	return committable < 0 && (source >= 0 || isOwnEntry)
}

// KnownKey is a record key, and the kind of its newest record.
type KnownKey struct {
	Key  []byte
	Kind format.Kind
}

// KnownKeys returns the sorted keys that have a record below target. Deleted keys are included,
// because their tombstones still carry source offsets; keys that a rebuild deleted are not.
func (r *Reader) KnownKeys(ctx context.Context, target int64) ([]KnownKey, error) {
	known := make(map[string]format.Kind)
	err := r.run(ctx, target, func(rec *kgo.Record) error {
		if format.IsRebuild(rec.Headers) {
			delete(known, string(rec.Key))
		} else {
			known[string(rec.Key)] = format.KindOf(rec.Headers)
		}
		return nil
	}, func() { clear(known) })

	keys := make([]KnownKey, 0, len(known))
	for _, k := range slices.Sorted(maps.Keys(known)) {
		keys = append(keys, KnownKey{[]byte(k), known[k]})
	}
	return keys, err
}

// HasPrimaryOffsets reports whether the snapshots depend on which input is the primary one.
func (s *Summary) HasPrimaryOffsets() bool { return s.Committable >= 0 || s.Source > 0 }
