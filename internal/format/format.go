// Package format defines what the library stores in Kafka besides the user's data: the headers of
// snapshot records, the metadata of offset commits, and transactional IDs.
//
// The formats are specified in docs/format.md. Stored data must stay readable, and members of
// different releases share a group, so an incompatible change needs a new format version.
package format

import (
	"encoding/base64"
	"fmt"
	"math"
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
	// headers with this key describe the secondary inputs: see AppendInput and AppendInputID.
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

// NewHeaders returns a Headers with capacity for the given number of snapshots.
func NewHeaders(snapshots int) *Headers {
	return &Headers{all: make([]kgo.RecordHeader, 0, snapshots), text: make([]byte, 0, 8*snapshots)}
}

// Of returns the user's headers followed by a SourceOffset header, which is omitted if source is
// negative. It does not modify user.
func (h *Headers) Of(user []kgo.RecordHeader, source int64) []kgo.RecordHeader {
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
// AppendCommittable. It reuses the InputID key because the first release reads only the first such
// header and hides them all from users.
func AppendInput(hs []kgo.RecordHeader, topic string, committable int64) []kgo.RecordHeader {
	if !slices.ContainsFunc(hs, func(h kgo.RecordHeader) bool { return h.Key == InputID }) { // brokers without topic IDs
		hs = append(hs, kgo.RecordHeader{Key: InputID})
	}
	return append(hs, kgo.RecordHeader{Key: InputID, Value: fmt.Appendf(nil, "%s=%d", topic, committable)})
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

// IsPartialRebuild reports whether AppendPartialRebuild marked the record.
func IsPartialRebuild(hs []kgo.RecordHeader) bool {
	return slices.ContainsFunc(hs, func(h kgo.RecordHeader) bool { return h.Key == Rebuild && string(h.Value) == partialRebuild })
}

// IsRebuild reports whether the record is a tombstone of a rebuild.
func IsRebuild(hs []kgo.RecordHeader) bool {
	return slices.ContainsFunc(hs, func(h kgo.RecordHeader) bool { return h.Key == Rebuild })
}

// SplitHeaders returns the headers that are not Reserved, and the source and committable offsets. A
// missing or malformed offset is Unknown. If an offset header is repeated, the last one wins.
func SplitHeaders(hs []kgo.RecordHeader) (user []kgo.RecordHeader, source, committable int64) {
	source, committable = Unknown, Unknown
	for i := range hs {
		switch hs[i].Key {
		case SourceOffset:
			source = parseOffset(hs[i].Value)
		case CommittableOffset:
			committable = parseOffset(hs[i].Value)
		default:
			if !Reserved(hs[i].Key) {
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

// Metadata is the content of the metadata string of an offset commit.
type Metadata struct {
	// End is a lower bound of the snapshot partition's log end once this
	// commit is in effect: a later high watermark below it means that
	// acknowledged snapshots are gone. Unknown where there is no snapshot topic.
	End int64
	// Owner uniquely identifies the ownership that made the commit.
	Owner string
	// Transaction identifies the commit's transaction among those of Owner; empty for a
	// non-transactional commit. It resolves the outcome after a lost EndTxn response.
	Transaction string
	// Input and Snapshots are the IDs of the input and snapshot topics, as encoded by TopicID; empty on
	// brokers without topic IDs.
	Input, Snapshots string
	// Generation is the group generation of the committing member; 0 if unknown.
	Generation int32
	// Since is the time of the takeover in Unix seconds, by the owner's clock; 0 if unknown.
	Since int64
	// Address is the address that the owning member advertises; empty if it has none.
	Address string
	// Shared is the name of the shared transactional ID under which the partition may commit (see
	// SharedTransactionalID), or empty. The next owner must fence that ID too.
	Shared string
	// Secondary lists the secondary input topics, and SecondaryIDs their topic IDs in the same order.
	Secondary, SecondaryIDs []string
	// Former lists the secondary inputs that were removed, each as TOPIC:ID. See RemovedInputs.
	Former []string
	// Primary names the primary input topic. It is set only in the commit of a secondary input: see
	// ForSecondary.
	Primary string
	// PrimaryEnd repeats, in the commit of a secondary input, the End of the primary input's commit. It
	// is 0 if there were no snapshots, or if an earlier release made the commit.
	PrimaryEnd int64
	// StreamTime is the input's stream time at the committed offset, in milliseconds since 1970; 0 if
	// it has none.
	StreamTime int64
	// Rebuilding is set while a rebuild has deleted only some of the snapshots. End is then written as
	// the largest offset, so that releases which do not know this field refuse the partition.
	Rebuilding bool
}

// maxFormer limits Metadata.Former, so that the metadata fits the brokers' default limit of 4,096
// bytes even with the longest topic names.
const maxFormer = 4

// knownInputs returns the current and then the former secondary inputs, as TOPIC:ID. Inputs without
// an ID are omitted.
func (m Metadata) knownInputs() (all []string) {
	for i, id := range m.SecondaryIDs {
		if i < len(m.Secondary) && id != "" {
			all = append(all, m.Secondary[i]+":"+id)
		}
	}
	return append(all, m.Former...)
}

// IDOf returns the ID that a topic had when it was last a secondary input, or "" if unknown.
func (m Metadata) IDOf(topic string) string {
	for _, in := range m.knownInputs() {
		if name, id, _ := strings.Cut(in, ":"); name == topic {
			return id
		}
	}
	return ""
}

// RemovedInputs returns the value of Former for later commits that have the given inputs, most
// recently removed first. Snapshots keep the offsets of a removed input, so its ID is needed to
// detect that the topic was recreated before it is added again.
func (m Metadata) RemovedInputs(inputs []string) (former []string) {
	for _, in := range m.knownInputs() {
		if name, _, _ := strings.Cut(in, ":"); !slices.Contains(inputs, name) && len(former) < maxFormer {
			former = append(former, in)
		}
	}
	return former
}

// OfFurther returns the minimal metadata of a secondary input's commit, without the fields that
// ForSecondary adds.
func OfFurther(primary string, inputID string) string {
	return Metadata{End: math.MaxInt64, Input: inputID, Primary: primary}.String()
}

// ForSecondary returns the metadata of a secondary input's commit, given that of the primary input
// in the same transaction. It repeats enough to check the snapshot log if the primary's offset is
// lost. End is the largest offset, so that no release takes the partition over with this input as
// its primary one: the snapshots' source offsets refer to another topic.
func (m Metadata) ForSecondary(primary, inputID string, streamTime int64) Metadata {
	return Metadata{End: math.MaxInt64, Primary: primary, Input: inputID, Snapshots: m.Snapshots, PrimaryEnd: max(m.End, 0), StreamTime: streamTime}
}

// TopicID encodes a topic ID for metadata and headers. The zero ID yields "".
func TopicID(id [16]byte) string {
	if id == [16]byte{} {
		return ""
	}
	return base64.RawURLEncoding.EncodeToString(id[:])
}

const metadataV1 = "persistence:1"

// String encodes the metadata, for example
// "persistence:1;end=42;own=1h2k9q;txn=7;in=AAAAAAAAQACAAAAAAAAAAQ;snap=AAAAAAAAQACAAAAAAAAAAg".
func (m Metadata) String() string {
	b := make([]byte, 0, 128)
	b = append(b, metadataV1...)
	if m.Rebuilding {
		m.End = math.MaxInt64
	}
	if m.End != Unknown {
		b = append(b, ";end="...)
		b = strconv.AppendInt(b, m.End, 10)
	}
	if m.Owner != "" {
		b = append(b, ";own="...)
		b = append(b, m.Owner...)
	}
	if m.Transaction != "" {
		b = append(b, ";txn="...)
		b = append(b, m.Transaction...)
	}
	if m.Input != "" {
		b = append(b, ";in="...)
		b = append(b, m.Input...)
	}
	if m.Snapshots != "" {
		b = append(b, ";snap="...)
		b = append(b, m.Snapshots...)
	}
	if m.Generation > 0 {
		b = append(b, ";gen="...)
		b = strconv.AppendInt(b, int64(m.Generation), 10)
	}
	if m.Since > 0 {
		b = append(b, ";since="...)
		b = strconv.AppendInt(b, m.Since, 10)
	}
	if m.Address != "" {
		b = append(b, ";addr="...)
		b = append(b, m.Address...)
	}
	if m.Shared != "" {
		b = append(b, ";shared="...)
		b = append(b, m.Shared...)
	}
	if len(m.Secondary) > 0 {
		b = append(b, ";further="...)
		b = append(b, strings.Join(m.Secondary, ",")...)
	}
	if len(m.SecondaryIDs) > 0 {
		b = append(b, ";ids="...)
		b = append(b, strings.Join(m.SecondaryIDs, ",")...)
	}
	if len(m.Former) > 0 {
		b = append(b, ";former="...)
		b = append(b, strings.Join(m.Former, ",")...)
	}
	if m.Primary != "" {
		b = append(b, ";first="...)
		b = append(b, m.Primary...)
	}
	if m.PrimaryEnd > 0 {
		b = append(b, ";firstend="...)
		b = strconv.AppendInt(b, m.PrimaryEnd, 10)
	}
	if m.StreamTime > 0 {
		b = append(b, ";time="...)
		b = strconv.AppendInt(b, m.StreamTime, 10)
	}
	if m.Rebuilding {
		b = append(b, ";rebuilding=1"...)
	}
	return string(b)
}

// ParseMetadata parses the output of Metadata.String, skipping unknown fields. ok is false if the
// metadata records no snapshot log end, as when another program, an operator's tool or a stateless
// service committed the offset. For a stateless service, m still has the other fields.
func ParseMetadata(s string) (m Metadata, ok bool) {
	version, rest, _ := strings.Cut(s, ";")
	if version != metadataV1 {
		return Metadata{}, false
	}
	m.End = Unknown
	for field := range strings.SplitSeq(rest, ";") {
		switch name, value, _ := strings.Cut(field, "="); name {
		case "end":
			m.End = parseOffset([]byte(value))
		case "own":
			m.Owner = value
		case "txn":
			m.Transaction = value
		case "in":
			m.Input = value
		case "snap":
			m.Snapshots = value
		case "addr":
			m.Address = value
		case "shared":
			m.Shared = value
		case "further":
			m.Secondary = strings.Split(value, ",")
		case "ids":
			m.SecondaryIDs = strings.Split(value, ",")
		case "former":
			m.Former = strings.Split(value, ",")
		case "first":
			m.Primary = value
		case "firstend":
			m.PrimaryEnd = max(parseOffset([]byte(value)), 0)
		case "time":
			m.StreamTime = max(parseOffset([]byte(value)), 0)
		case "rebuilding":
			m.Rebuilding = true
		case "since":
			m.Since = max(parseOffset([]byte(value)), 0)
		case "gen":
			if n, err := strconv.ParseInt(value, 10, 32); err == nil {
				m.Generation = max(int32(n), 0)
			}
		}
	}
	if m.Rebuilding {
		m.End = math.MaxInt64
	}
	return m, m.End != Unknown
}
