package format

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Header keys of a snapshot record. The values are text, so that any Kafka tool can display them.
const (
	// SourceOffset is the offset of the last input event folded into the
	// snapshot.
	SourceOffset = "persistence.source-offset"
	// CommittableOffset is the input offset that the snapshot's transaction committed, from which the
	// partition can safely resume. Only the last snapshot of a transaction has it. Compaction never
	// removes a log's newest record, so the highest value always survives.
	CommittableOffset = "persistence.committable-offset"
	// Rebuild marks the tombstones of a rebuild. It invalidates the offsets in the headers of all
	// earlier records.
	Rebuild = "persistence.rebuild"
	// InputID is the topic ID of the primary input, on the record that has CommittableOffset. Additional
	// headers with this key describe the secondary inputs: see AppendInput and AppendInputID. Another has the
	// partition count: see AppendPartitions.
	InputID = "persistence.input-id"
)

const reservedPrefix = "persistence."

// Unknown stands for an offset that a record does not carry.
const Unknown int64 = -1

// Headers builds the headers of many snapshots in shared buffers, to save allocations.
type Headers struct {
	all  []kgo.RecordHeader
	text []byte
}

func NewHeaders(snapshots int) *Headers {
	return &Headers{all: make([]kgo.RecordHeader, 0, snapshots), text: make([]byte, 0, 8*snapshots)}
}

// Reset invalidates all results, and keeps the buffers.
func (h *Headers) Reset() {
	clear(h.all)
	h.all, h.text = h.all[:0], h.text[:0]
}

// WithSource returns the user's headers followed by a SourceOffset header, which is omitted if source is
// negative. It does not modify user.
func (h *Headers) WithSource(user []kgo.RecordHeader, source int64) []kgo.RecordHeader {
	if source < 0 {
		return slices.Clip(user)
	}
	headerStart, textStart := len(h.all), len(h.text)
	h.text = strconv.AppendInt(h.text, source, 10)
	h.all = append(h.all, user...)
	h.all = append(h.all, kgo.RecordHeader{Key: SourceOffset, Value: h.text[textStart:]})
	return slices.Clip(h.all[headerStart:])
}

// AppendCommittable adds the headers of a transaction's last snapshot: the primary input's committed
// offset, and its topic ID as encoded by TopicID.
func AppendCommittable(hs []kgo.RecordHeader, committable int64, inputID string) []kgo.RecordHeader {
	hs = append(hs, kgo.RecordHeader{Key: CommittableOffset, Value: strconv.AppendInt(nil, committable, 10)})
	if inputID != "" {
		hs = append(hs, kgo.RecordHeader{Key: InputID, Value: []byte(inputID)})
	}
	return hs
}

// AppendInput adds the committed offset of a secondary input, as TOPIC=OFFSET. Call it after
// AppendCommittable. The header has the key InputID too, and only the first header with that key is the topic ID.
func AppendInput(hs []kgo.RecordHeader, topic string, committable int64) []kgo.RecordHeader {
	return appendAfterInputID(hs, fmt.Appendf(nil, "%s=%d", topic, committable))
}

func appendAfterInputID(hs []kgo.RecordHeader, value []byte) []kgo.RecordHeader {
	if !slices.ContainsFunc(hs, func(h kgo.RecordHeader) bool { return h.Key == InputID }) { // brokers without topic IDs
		hs = append(hs, kgo.RecordHeader{Key: InputID})
	}
	return append(hs, kgo.RecordHeader{Key: InputID, Value: value})
}

// partitionsPrefix begins the InputID header with the partition count. Readers of the inputs skip that header, because the part after the
// equals sign is neither an offset nor a topic ID.
const partitionsPrefix = "=partitions:"

// MaxPartitionsHeaderBytes is an upper bound on what AppendPartitions adds.
const MaxPartitionsHeaderBytes = 72

// AppendPartitions repeats Metadata.Partitions in a checkpoint, in case the commits are lost. A count of 0 is left out. Call it after
// AppendCommittable. It reuses the InputID key for the same reason as AppendInput.
func AppendPartitions(hs []kgo.RecordHeader, count int) []kgo.RecordHeader {
	if count == 0 {
		return hs
	}
	return appendAfterInputID(hs, strconv.AppendInt([]byte(partitionsPrefix), int64(count), 10))
}

// PartitionsOf returns the count of AppendPartitions, or 0 if that is missing or malformed.
func PartitionsOf(hs []kgo.RecordHeader) int {
	for _, h := range hs {
		text, hasCount := strings.CutPrefix(string(h.Value), partitionsPrefix)
		if h.Key != InputID || !hasCount {
			continue
		}
		if count, err := strconv.ParseInt(text, 10, 32); err == nil {
			return max(int(count), 0)
		}
	}
	return 0
}

// InputsOf returns the primary input's topic ID, or "", and the committed offsets of the secondary
// inputs by topic.
func InputsOf(hs []kgo.RecordHeader) (id string, secondary map[string]int64) {
	for _, h := range hs {
		if h.Key != InputID {
			continue
		}
		topic, value, hasValue := strings.Cut(string(h.Value), "=")
		if n := parseOffset([]byte(value)); hasValue && n != Unknown {
			if secondary == nil {
				secondary = make(map[string]int64)
			}
			secondary[topic] = n
		} else if !hasValue && id == "" {
			id = topic
		}
	}
	return id, secondary
}

// AppendRebuild marks a tombstone of a rebuild.
func AppendRebuild(hs []kgo.RecordHeader) []kgo.RecordHeader {
	return append(hs, kgo.RecordHeader{Key: Rebuild, Value: []byte("1")})
}

const partialRebuild = "partial"

// AppendPartialRebuild marks a tombstone of a rebuild that needs more transactions after this one.
func AppendPartialRebuild(hs []kgo.RecordHeader) []kgo.RecordHeader {
	return append(hs, kgo.RecordHeader{Key: Rebuild, Value: []byte(partialRebuild)})
}

func IsPartialRebuild(hs []kgo.RecordHeader) bool {
	return slices.ContainsFunc(hs, func(h kgo.RecordHeader) bool { return h.Key == Rebuild && string(h.Value) == partialRebuild })
}

// IsRebuild reports whether the record is a tombstone of a rebuild.
func IsRebuild(hs []kgo.RecordHeader) bool {
	return slices.ContainsFunc(hs, func(h kgo.RecordHeader) bool { return h.Key == Rebuild })
}

// SplitHeaders returns the headers that are not Reserved, any KindHeader, and the source and committable
// offsets. A missing or malformed offset is Unknown. If an offset header is repeated, the last one wins.
func SplitHeaders(hs []kgo.RecordHeader) (user []kgo.RecordHeader, source, committable int64) {
	source, committable = Unknown, Unknown
	for i := range hs {
		switch hs[i].Key {
		case SourceOffset:
			source = parseOffset(hs[i].Value)
		case CommittableOffset:
			committable = parseOffset(hs[i].Value)
		default:
			if !Reserved(hs[i].Key) || hs[i].Key == KindHeader {
				user = append(user, hs[i])
			}
		}
	}
	return user, source, committable
}

// Reserved reports whether a header name belongs to the library.
func Reserved(name string) bool { return strings.HasPrefix(name, reservedPrefix) }

// parseOffset parses a non-negative decimal number, or returns Unknown.
func parseOffset(text []byte) int64 {
	n, err := strconv.ParseInt(string(text), 10, 64)
	if err != nil || n < 0 {
		return Unknown
	}
	return n
}
