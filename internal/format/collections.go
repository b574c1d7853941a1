package format

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

// This file defines the records of snapshot format 2, which adds collections.

const (
	// KindHeader marks a record that is not a key's snapshot. Tombstones have it too. Unlike the other
	// reserved headers, SplitHeaders returns it.
	KindHeader = "persistence.kind"
	// FlowCollections lists a key's non-empty collections in its snapshot; see AppendCollection.
	FlowCollections = "flow.collections"
	// KeyPrefix starts the key of every record that has a KindHeader. In format 2, no other key may start with it.
	KeyPrefix = "\xffkfence\x00"
	// EntryPrefix and CleanupPrefix start the keys of all records of one kind.
	EntryPrefix   = KeyPrefix + "E"
	CleanupPrefix = KeyPrefix + "G"
)

// Kind says what a record of the snapshot topic holds.
type Kind string

const (
	KindSnapshot Kind = ""        // the state of a key
	KindEntry    Kind = "entry"   // one entry of a collection
	KindCleanup  Kind = "cleanup" // a reminder to delete the entries of a dropped collection
)

// ErrUnknownKind means that a newer release wrote a record, or that its key is malformed.
var ErrUnknownKind = errors.New("unknown record kind")

// KindOf returns the kind in a record's headers, which may be one that this release does not know.
func KindOf(hs []kgo.RecordHeader) Kind {
	for i := range hs {
		if hs[i].Key != KindHeader {
			continue
		}
		switch value := hs[i].Value; string(value) {
		case string(KindEntry):
			return KindEntry
		case string(KindNamed):
			return KindNamed
		case string(KindCleanup), string(kindPosition):
			return KindCleanup
		case "":
			// A header without a value is an unknown kind, and must not be mistaken for KindSnapshot.
			return "(empty)"
		default:
			return Kind(value)
		}
	}
	return KindSnapshot
}

// IsState reports whether a record of this kind has source offsets, and needs no other record.
func (k Kind) IsState() bool { return k == KindSnapshot || k == KindNamed }

func (k Kind) Header() kgo.RecordHeader { return kgo.RecordHeader{Key: KindHeader, Value: []byte(k)} }

func HasKeyPrefix(key []byte) bool {
	return len(key) >= len(KeyPrefix) && string(key[:len(KeyPrefix)]) == KeyPrefix
}

// CollectionID identifies a collection of one key, from its first entry until it is dropped or empty.
type CollectionID struct {
	Key        string
	Name       string
	Generation uint64 // random, so that a recreated collection does not see the entries of a dropped one
}

// EntryKey returns the record key of an entry. With an empty subkey, it is a prefix of the keys of this
// collection's entries, and of no other key.
func (id CollectionID) EntryKey(subkey string) []byte { return id.recordKey(EntryPrefix, subkey) }

// CleanupKey returns the key of the collection's cleanup record.
func (id CollectionID) CleanupKey() []byte { return id.recordKey(CleanupPrefix, "") }

func (id CollectionID) recordKey(prefix, subkey string) []byte {
	b := append(make([]byte, 0, len(prefix)+len(id.Key)+len(id.Name)+len(subkey)+12), prefix...)
	b = append(binary.AppendUvarint(b, uint64(len(id.Key))), id.Key...)
	b = append(binary.AppendUvarint(b, uint64(len(id.Name))), id.Name...)
	return append(binary.BigEndian.AppendUint64(b, id.Generation), subkey...)
}

// ParseKey parses the key of a record whose kind is not KindSnapshot. The value of a named state counts as an entry of a collection
// without a generation. The error matches ErrUnknownKind.
func ParseKey(kind Kind, key []byte) (id CollectionID, subkey string, err error) {
	prefix := EntryPrefix
	switch kind {
	case KindEntry:
	case KindCleanup:
		prefix = CleanupPrefix
	case KindNamed:
		if named, ok := ParseNamedKey(string(key)); ok {
			return CollectionID{Key: named.Owner, Name: named.State}, named.ID, nil
		}
		return id, "", malformedKeyError(kind, key)
	default:
		return id, "", fmt.Errorf("%w %.64q in the record with key %.64q: a newer release wrote it; upgrade the library", ErrUnknownKind, kind, key)
	}

	rest, hasPrefix := strings.CutPrefix(string(key), prefix)
	owner, rest, hasOwner := cutKeyField(rest)
	name, rest, hasName := cutKeyField(rest)

	const generationBytes = 8
	isComplete := hasPrefix && hasOwner && hasName && len(rest) >= generationBytes
	hasStraySubkey := kind == KindCleanup && len(rest) > generationBytes
	if !isComplete || hasStraySubkey {
		return CollectionID{}, "", malformedKeyError(kind, key)
	}

	generation := binary.BigEndian.Uint64([]byte(rest[:generationBytes]))
	return CollectionID{Key: owner, Name: name, Generation: generation}, rest[generationBytes:], nil
}

func malformedKeyError(kind Kind, key []byte) error {
	return fmt.Errorf("%w: the key %.64q is not that of a record of kind %q", ErrUnknownKind, key, kind)
}

// cutKeyField splits off a field that begins with its length, as a varint in its shortest encoding.
func cutKeyField(s string) (field, rest string, ok bool) {
	length, size := binary.Uvarint([]byte(s[:min(len(s), binary.MaxVarintLen64)]))
	if size <= 0 || length > uint64(len(s)-size) {
		return "", "", false
	}
	if isPadded := size > 1 && s[size-1] == 0; isPadded {
		return "", "", false
	}

	end := size + int(length)
	return s[size:end], s[end:], true
}

// PrefixEnd returns the lowest key above all keys with the given prefix, which must not consist of 0xFF
// bytes only.
func PrefixEnd(prefix []byte) []byte {
	n := len(prefix)
	for prefix[n-1] == 0xff {
		n--
	}
	return append(prefix[:n-1:n-1], prefix[n-1]+1)
}

// Collection describes one non-empty collection in its key's snapshot.
type Collection struct {
	Name       string
	Generation uint64
	Len        int
	Low        string // no subkey sorts before it, so a scan need not visit the entries that were deleted there
}

// AppendCollection adds NAME=GENERATION,LEN,LOW to the value of a FlowCollections header. Names need no
// escaping. The generation and the lower bound are hexadecimal.
func AppendCollection(value []byte, c Collection) []byte {
	if len(value) > 0 {
		value = append(value, '&')
	}
	value = strconv.AppendUint(append(append(value, c.Name...), '='), c.Generation, 16)
	value = strconv.AppendInt(append(value, ','), int64(c.Len), 10)
	return hex.AppendEncode(append(value, ','), []byte(c.Low))
}

// CollectionsOf parses the FlowCollections header of a snapshot. It returns nil if there is none.
func CollectionsOf(hs []kgo.RecordHeader) (all []Collection, err error) {
	value := LastHeader(hs, FlowCollections)
	if len(value) == 0 {
		return nil, nil
	}
	for item := range strings.SplitSeq(string(value), "&") {
		name, rest, _ := strings.Cut(item, "=")
		generation, rest, _ := strings.Cut(rest, ",")
		length, low, _ := strings.Cut(rest, ",")
		g, generationErr := strconv.ParseUint(generation, 16, 64)
		n, lengthErr := strconv.Atoi(length)
		bound, lowErr := hex.DecodeString(low)
		if name == "" || n < 1 || errors.Join(generationErr, lengthErr, lowErr) != nil {
			return nil, fmt.Errorf("header %s: %.80q is not NAME=GENERATION,LENGTH,LOW", FlowCollections, item)
		}
		all = append(all, Collection{name, g, n, string(bound)})
	}
	return all, nil
}

// EntryTag describes the encoding of an entry. It is stored in the FlowCodec header, in a form that no
// state's codec accepts.
type EntryTag struct {
	Collection string
	KeyType    string // "string", "int" or "uint"
	Codec      string // ID/version
}

// String returns for example "entry items string json/1".
func (t EntryTag) String() string { return "entry " + t.Collection + " " + t.KeyType + " " + t.Codec }

func ParseEntryTag(tag string) (t EntryTag, ok bool) {
	fields := strings.Split(tag, " ")
	if len(fields) != 4 || fields[0] != "entry" {
		return t, false
	}
	return EntryTag{fields[1], fields[2], fields[3]}, true
}

// CleanupTag is the FlowCodec header of a cleanup record, which no state's codec accepts.
const CleanupTag = "cleanup none/1"

// BelongsToPartition reports whether a record describes its partition, although its key has the form of a collection's.
func BelongsToPartition(key []byte) bool {
	_, isMissingRow := ParseMissingRowKey(key)
	return IsPosition(key) || IsLedger(key) || isMissingRow
}
