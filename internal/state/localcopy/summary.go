package localcopy

import (
	"bytes"
	"cmp"
	"hash/crc32"
	"maps"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/follow"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
)

// checkpoint is stored, as JSON, with every change of a copy.
type checkpoint struct {
	follow.Checkpoint
	Summary Summary
}

// Summary contains the facts for which a takeover would otherwise have to visit every row. It covers all
// records read since the load began, the state was rebuilt or the log was emptied, including those that the log
// no longer has.
type Summary struct {
	Headers snapshotlog.Summary
	// Codecs lists the values of the flow.codec header of live rows, with "" for a row without one. If
	// ManyCodecs is set, there were more than it lists.
	Codecs     []string
	ManyCodecs bool
	// CommittedSources has a lower bound on the committed offset of each secondary input, current or
	// former: the highest source offset that consecutive records of different keys have shared.
	CommittedSources map[string]int64
	// Dropped has the highest source offset in each input, including format.Primary, of the tombstones that the
	// copy does not store.
	Dropped   map[string]int64 `json:",omitempty"`
	HasTimers bool
	// HasCollections is set by the first entry or cleanup record. UnknownKind is the error for the first record
	// that this release cannot interpret.
	HasCollections bool   `json:",omitempty"`
	UnknownKind    string `json:",omitempty"`
	// HasNamed is set by the first record of a named state; see unknownNamedKind.
	HasNamed bool `json:",omitempty"`
	// LiveKeys counts the keys with a value, until Estimated is set. SampledKeys counts those in the sample.
	LiveKeys, SampledKeys int64
	Estimated             bool
	Unreadable            int64 `json:",omitempty"` // the number of rows that Config.Inspect has marked
}

// Counting keys costs a read for each write, so from maxExactKeys on only one key in sampleRate is counted.
const (
	maxExactKeys = 20_000
	sampleRate   = 64
	maxCodecs    = 16
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// isSampled selects one key in sampleRate by its hash. Stored counts depend on the selection, so it must not change.
func isSampled(key []byte) bool {
	hash := crc32.Checksum(key, castagnoli) * 0x9E3779B1
	return (hash>>16)%sampleRate == 0
}

func newSummary() Summary { return Summary{Headers: snapshotlog.EmptySummary} }

// Keys returns the number of keys with a value. Above 20,000 it is an estimate.
func (s *Summary) Keys() int64 {
	if s.Estimated {
		return s.SampledKeys * sampleRate
	}
	return s.LiveKeys
}

func (s *Summary) count(key []byte, delta int64) {
	if isSampled(key) {
		s.SampledKeys += delta
	}
	if !s.Estimated {
		s.LiveKeys += delta
		s.Estimated = s.LiveKeys > maxExactKeys
	}
}

// unknownNamedKind is the UnknownKind of a copy with named states, so that a reader which does not know them refuses it. It is also
// how that reader's own error begins. Such a reader drops HasNamed, and stores the values as entries, where no lookup finds them.
const unknownNamedKind = `unknown record kind "named"`

// HasUnknownKind reports whether this release cannot interpret some record.
func (s *Summary) HasUnknownKind() bool {
	return s.UnknownKind != "" && s.UnknownKind != unknownNamedKind
}

func (s *Summary) hasMisplacedValues() bool {
	return !s.HasNamed && strings.HasPrefix(s.UnknownKind, unknownNamedKind)
}

// addKind notes a row that is not a snapshot in HasCollections, HasNamed or UnknownKind.
func (s *Summary) addKind(row *Row) {
	kind := format.KindOf(row.Headers)
	if kind == format.KindSnapshot {
		return
	}

	switch _, _, err := format.ParseKey(kind, row.Key); {
	case err == nil && kind == format.KindNamed:
		s.HasNamed = true
		s.UnknownKind = cmp.Or(s.UnknownKind, unknownNamedKind)
	case err == nil:
		s.HasCollections = true
	case !s.HasUnknownKind():
		s.UnknownKind = err.Error()
	}
}

// addCodec adds a live row's codec to Codecs, or sets ManyCodecs if it does not fit.
func (s *Summary) addCodec(headers []kgo.RecordHeader) {
	tag := format.LastHeader(headers, format.FlowCodec)
	switch {
	case slices.ContainsFunc(s.Codecs, func(known string) bool { return known == string(tag) }):
		// It is listed already.
	case len(s.Codecs) == maxCodecs || len(tag) > 256:
		s.ManyCodecs = true
	default:
		s.Codecs = append(s.Codecs, string(tag))
	}
}

// addSharedSources raises CommittedSources to the source offsets that the headers of two different keys have in
// common. An event has only one key, so an offset that both keys have came from a commit.
func (s *Summary) addSharedSources(one, other []byte) {
	for topic, offset := range format.Sources(one) {
		for otherTopic, otherOffset := range format.Sources(other) {
			shared := offset == otherOffset && bytes.Equal(topic, otherTopic)
			if shared && offset >= s.CommittedSources[string(topic)] {
				if s.CommittedSources == nil {
					s.CommittedSources = make(map[string]int64)
				}
				s.CommittedSources[string(topic)] = offset
			}
		}
	}
}

func (s Summary) clone() Summary {
	s.Headers = s.Headers.Clone()
	s.Codecs = slices.Clone(s.Codecs)
	s.CommittedSources = maps.Clone(s.CommittedSources)
	s.Dropped = maps.Clone(s.Dropped)
	return s
}
