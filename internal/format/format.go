// Package format is what this library writes into Kafka besides the user's own
// bytes: the headers of a snapshot record and the metadata of an offset commit.
// docs/format.md promises both; nothing here may change without a new version.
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

// Headers of a snapshot record. Their values are decimal text, so that any
// tool shows them.
const (
	// SourceOffset is the offset of the last input event folded into the
	// snapshot.
	SourceOffset = "persistence.source-offset"
	// CommittableOffset is the input offset that the snapshot's own
	// transaction committed: where its partition can safely resume. Only the last
	// snapshot of a transaction has it: the newest record of a log is never compacted
	// away, so the highest of all is always there.
	CommittableOffset = "persistence.committable-offset"
	// Rebuild marks the tombstones of a rebuild: the offsets in the headers of
	// earlier records count no more.
	Rebuild = "persistence.rebuild"
	// InputID is the id of the input topic whose offsets the headers name. It is
	// where CommittableOffset is. With several inputs there is one more for each of the others: see
	// AppendInput.
	InputID = "persistence.input-id"
)

const reserved = "persistence."

// Unknown stands for an offset that a record does not carry.
const Unknown int64 = -1

// Headers makes the headers of several snapshots, in memory that they share.
type Headers struct {
	all  []kgo.RecordHeader
	text []byte
}

// NewHeaders has room for so many snapshots.
func NewHeaders(snapshots int) *Headers {
	return &Headers{all: make([]kgo.RecordHeader, 0, snapshots), text: make([]byte, 0, 8*snapshots)}
}

// Of returns the user's headers followed by the library's own. A negative source
// is left out. The given slice is not changed.
func (h *Headers) Of(user []kgo.RecordHeader, source int64) []kgo.RecordHeader {
	if source < 0 {
		return slices.Clip(user)
	}
	first, digits := len(h.all), len(h.text)
	h.text = strconv.AppendInt(h.text, source, 10)
	h.all = append(h.all, user...)
	h.all = append(h.all, kgo.RecordHeader{Key: SourceOffset, Value: h.text[digits:]})
	return slices.Clip(h.all[first:])
}

// AppendCommittable adds what only the last snapshot of a transaction has: the offset that
// the transaction commits, and the input topic's id as TopicID writes it.
func AppendCommittable(hs []kgo.RecordHeader, committable int64, inputID string) []kgo.RecordHeader {
	hs = append(hs, kgo.RecordHeader{Key: CommittableOffset, Value: strconv.AppendInt(nil, committable, 10)})
	if inputID != "" {
		hs = append(hs, kgo.RecordHeader{Key: InputID, Value: []byte(inputID)})
	}
	return hs
}

// AppendInput adds the offset that the transaction commits of a further input, after AppendLast. The first
// release looks at the first InputID alone, and shows users none.
func AppendInput(hs []kgo.RecordHeader, topic string, committable int64) []kgo.RecordHeader {
	if !slices.ContainsFunc(hs, func(h kgo.RecordHeader) bool { return h.Key == InputID }) { // brokers without topic ids
		hs = append(hs, kgo.RecordHeader{Key: InputID})
	}
	return append(hs, kgo.RecordHeader{Key: InputID, Value: fmt.Appendf(nil, "%s=%d", topic, committable)})
}

// InputsOf returns the id that a record carries, or "", and the offsets of further inputs by their topics.
func InputsOf(hs []kgo.RecordHeader) (id string, further map[string]int64) {
	for _, h := range hs {
		if h.Key != InputID {
			continue
		}
		topic, at, is := strings.Cut(string(h.Value), "=")
		if n := offset([]byte(at)); is && n != Unknown {
			if further == nil {
				further = make(map[string]int64)
			}
			further[topic] = n
		} else if !is && id == "" {
			id = topic
		}
	}
	return id, further
}

// AppendRebuild marks a tombstone of a rebuild.
func AppendRebuild(hs []kgo.RecordHeader) []kgo.RecordHeader {
	return append(hs, kgo.RecordHeader{Key: Rebuild, Value: []byte("1")})
}

const partial = "partial"

// AppendPartialRebuild marks a tombstone of a rebuild that needs more transactions after this one.
func AppendPartialRebuild(hs []kgo.RecordHeader) []kgo.RecordHeader {
	return append(hs, kgo.RecordHeader{Key: Rebuild, Value: []byte(partial)})
}

// IsPartialRebuild reports whether AppendPartialRebuild marked the record.
func IsPartialRebuild(hs []kgo.RecordHeader) bool {
	return slices.ContainsFunc(hs, func(h kgo.RecordHeader) bool { return h.Key == Rebuild && string(h.Value) == partial })
}

// IsRebuild reports whether the record is a tombstone of a rebuild.
func IsRebuild(hs []kgo.RecordHeader) bool {
	return slices.ContainsFunc(hs, func(h kgo.RecordHeader) bool { return h.Key == Rebuild })
}

// SplitHeaders returns the user's own headers, without any that are Reserved, and
// the two offsets, each Unknown where it is missing or not a number. The last
// header of a name counts.
func SplitHeaders(hs []kgo.RecordHeader) (user []kgo.RecordHeader, source, committable int64) {
	source, committable = Unknown, Unknown
	for i := range hs {
		switch hs[i].Key {
		case SourceOffset:
			source = offset(hs[i].Value)
		case CommittableOffset:
			committable = offset(hs[i].Value)
		default:
			if !Reserved(hs[i].Key) {
				user = append(user, hs[i])
			}
		}
	}
	return user, source, committable
}

// Reserved reports whether a header name belongs to the library.
func Reserved(name string) bool { return strings.HasPrefix(name, reserved) }

func offset(text []byte) int64 {
	n, err := strconv.ParseInt(string(text), 10, 64)
	if err != nil || n < 0 {
		return Unknown
	}
	return n
}

// Metadata travels in the metadata string of every offset commit.
type Metadata struct {
	// End is a lower bound of the snapshot partition's log end once this
	// commit is in effect: a later high watermark below it means that
	// acknowledged snapshots are gone. Unknown where there is no snapshot topic.
	End int64
	// Owner names the ownership that committed, uniquely.
	Owner string
	// Transaction names the transaction that carried the commit, uniquely
	// for its owner; empty for a commit outside of one. It is how a lost
	// EndTxn reply is settled.
	Transaction string
	// Input and Snapshots are the ids of the input topic and of the snapshot topic
	// as TopicID writes them; empty where the brokers have none.
	Input, Snapshots string
	// Generation is the one that the owner's member had; 0 where it is not known.
	Generation int32
	// Since is when the owner took the partition over, in seconds since 1970 by its own clock; 0
	// where it is not known.
	Since int64
	// Address is what the owner's member can be reached by; empty if it has none.
	Address string
	// Shared names the transactional id of the transactions that the partition shares with others;
	// empty if there are none. Whoever takes over must end that, too.
	Shared string
	// Secondary are the topics of all inputs but this, and FurtherIDs their ids, in the same order.
	Secondary, SecondaryIDs []string
	// Former are topics that were further inputs and are none now, each as TOPIC:ID: see FormerBeside.
	Former []string
	// Primary is the topic of the first input, in a commit of a further one: see OfFurther.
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

// maxFormer keeps the metadata within the 4,096 bytes that brokers allow by default, with the longest names.
const maxFormer = 4

// remembered are the further inputs and then the former ones, as TOPIC:ID. Those without an id are left out.
func (m Metadata) remembered() (all []string) {
	for i, id := range m.SecondaryIDs {
		if i < len(m.Secondary) && id != "" {
			all = append(all, m.Secondary[i]+":"+id)
		}
	}
	return append(all, m.Former...)
}

// IDOf is the id that a topic had when it last was a further input; empty if that is not known.
func (m Metadata) IDOf(topic string) string {
	for _, in := range m.remembered() {
		if name, id, _ := strings.Cut(in, ":"); name == topic {
			return id
		}
	}
	return ""
}

// RemovedInputs is Former for the commits that follow this one and have these inputs: what was taken away last comes
// first. States go on naming offsets of such a topic, which are other events if it is made anew before it comes back.
func (m Metadata) RemovedInputs(inputs []string) (former []string) {
	for _, in := range m.remembered() {
		if name, _, _ := strings.Cut(in, ":"); !slices.Contains(inputs, name) && len(former) < maxFormer {
			former = append(former, in)
		}
	}
	return former
}

// OfFurther is the metadata for the commits of further inputs, which have the facts of the ownership beside them in
// that of the first one. No release takes a partition over that consumes a further input and not the first, since the
// offsets of states are the first one's.
func OfFurther(first string, inputID string) string {
	return Metadata{End: math.MaxInt64, Input: inputID, Primary: first}.String()
}

// ForSecondary returns the metadata of a secondary input's commit, given that of the primary input in
// the same transaction. It repeats enough to check the snapshot log if the primary's offset is lost.
func (m Metadata) ForSecondary(primary, inputID string, streamTime int64) Metadata {
	return Metadata{End: math.MaxInt64, Primary: primary, Input: inputID, Snapshots: m.Snapshots, PrimaryEnd: max(m.End, 0), StreamTime: streamTime}
}

// TopicID writes a topic id in metadata; empty for none.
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

// ParseMetadata reads what String wrote. ok is false if it vouches for no
// snapshots, as when another program, an operator's tool or a service without
// state committed the offset. Fields that this version does not know are skipped.
func ParseMetadata(s string) (m Metadata, ok bool) {
	version, rest, _ := strings.Cut(s, ";")
	if version != metadataV1 {
		return Metadata{}, false
	}
	m.End = Unknown
	for field := range strings.SplitSeq(rest, ";") {
		switch name, value, _ := strings.Cut(field, "="); name {
		case "end":
			m.End = offset([]byte(value))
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
			m.PrimaryEnd = max(offset([]byte(value)), 0)
		case "time":
			m.StreamTime = max(offset([]byte(value)), 0)
		case "rebuilding":
			m.Rebuilding = true
		case "since":
			m.Since = max(offset([]byte(value)), 0)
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
