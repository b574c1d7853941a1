package eventtime

import (
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/eventtime/arrival"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/stream/internal/graph"
)

// LegacyTimeShift returns how far the time of an event in a link was moved forward, or 0 if it has no format.StreamShift.
func LegacyTimeShift(s *graph.Step, record *kgo.Record) (shift int64) {
	if header := format.LastHeader(record.Headers, format.StreamShift); header != nil && s.Source == nil {
		shift, _ = strconv.ParseInt(string(header), 10, 64)
	}
	return shift
}

// RedriveHeader returns the comma-separated groups for which an operator has replayed a record, or nil for an
// ordinary record.
func RedriveHeader(record *kgo.Record) []byte {
	return format.LastHeader(record.Headers, format.StreamRedrive)
}

// IsForOtherSteps reports whether a record was replayed only for other steps.
func IsForOtherSteps(s *graph.Step, record *kgo.Record) bool {
	return format.IsForOtherSteps(record, s.Group)
}

// UserHeaders returns a copy of a record's headers without the job's own, whose contents are in the Arrival.
func UserHeaders(headers []kgo.RecordHeader) []kgo.RecordHeader {
	return slices.DeleteFunc(slices.Clone(headers), func(h kgo.RecordHeader) bool {
		marksReplay := h.Key == format.StreamRedrive || h.Key == format.FlowOriginal
		isAboutTime := h.Key == format.StreamShift || h.Key == arrival.RangeHeader || h.Key == format.StreamMissedWindows
		return marksReplay || isAboutTime || h.Key == format.StreamSequence
	})
}

// AdvanceKey is the key of the records with which a test driver moves a source's time. They carry no event.
const AdvanceKey = "\x00advance\x00"

func IsAdvanceRecord(record *kgo.Record) bool { return string(record.Key) == AdvanceKey }
