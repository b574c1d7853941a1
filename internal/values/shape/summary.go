package shape

import (
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"maps"
	"slices"
	"strings"
)

// Summary is a Layout in the size of a commit's metadata. It is stored; see docs/internals/format.md.
//
// It has one entry for each path: the CRC-32 of the path's letters, and the lower half of the CRC-32 of its zero value. If those do not fit,
// it has only a checksum of them all. Any member may then be a field of the type, and any field of a later type may be new.
type Summary struct {
	zeros    map[uint32]uint16 // nil if there is only the checksum
	counts   map[uint32]int    // above 1 for fields that differ only in spelling
	checksum string
}

const (
	entryBytes     = 6
	checksumPrefix = "*"
)

func hash(text string) uint32 { return crc32.ChecksumIEEE([]byte(text)) }

// hashPath lets a path stay the same if a field in it gets another spelling.
func hashPath(path string) uint32 { return hash(withoutDelimiters.Replace(strings.ToLower(path))) }

// withoutDelimiters keeps the "_" at the start of a name, as jsontype.Match does.
var withoutDelimiters = strings.NewReplacer("._", "._", "_", "", "-", "")

// Summary returns the encoded summary, which has the entries if they take at most maxLength bytes.
func (l *Layout) Summary(maxLength int) string {
	var entries []byte
	for _, path := range slices.Sorted(maps.Keys(l.zeros)) {
		entries = binary.BigEndian.AppendUint32(entries, hashPath(path))
		entries = binary.BigEndian.AppendUint16(entries, uint16(hash(l.zeros[path])))
	}

	if encoded := base64.RawURLEncoding.EncodeToString(entries); len(encoded) <= max(maxLength, 0) {
		return encoded
	}
	return fmt.Sprintf("%s%08x", checksumPrefix, crc32.ChecksumIEEE(entries))
}

// ParseSummary is the inverse of Layout.Summary. It ignores a malformed part.
func ParseSummary(encoded string) Summary {
	if strings.HasPrefix(encoded, checksumPrefix) {
		return Summary{checksum: encoded}
	}

	s := Summary{zeros: make(map[uint32]uint16), counts: make(map[uint32]int)}
	entries, _ := base64.RawURLEncoding.DecodeString(encoded)
	for ; len(entries) >= entryBytes; entries = entries[entryBytes:] {
		path := binary.BigEndian.Uint32(entries)
		s.zeros[path] = binary.BigEndian.Uint16(entries[4:])
		s.counts[path]++
	}
	return s
}

func (s Summary) has(path string) bool { return s.counts[hashPath(path)] > 0 }

// commonZeros stand in for the zero values that a checksum does not show.
var commonZeros = []string{`0`, `""`, `false`, `"0001-01-01T00:00:00Z"`}

// holdsData reports whether a member is a field of the summarized type, and has another value than the field's zero value.
func (s Summary) holdsData(m member) bool {
	value := canonical(m.value)
	zero, isField := s.zeros[hashPath(m.parent+"."+m.name)]
	switch {
	case value == "null":
		return false
	case s.zeros == nil:
		return !slices.Contains(commonZeros, value)
	case isField:
		return uint16(hash(value)) != zero
	}
	return s.has(m.parent + anyMember)
}

// MayLack reports whether the layout may lack a path of the summarized type.
func (l *Layout) MayLack(stored Summary) bool {
	if stored.zeros == nil {
		return l.Summary(0) != stored.checksum
	}

	lacking := maps.Clone(stored.counts)
	for path := range l.zeros {
		lacking[hashPath(path)]--
	}
	return slices.ContainsFunc(slices.Collect(maps.Values(lacking)), func(count int) bool { return count > 0 })
}

// Added returns the sorted paths of the fields that the summarized type may lack.
func (l *Layout) Added(stored Summary) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(l.zeros)), func(path string) bool {
		return stored.has(path) || strings.HasSuffix(path, anyMember)
	})
}

// Erased returns the paths at which a document has data of the summarized type that the layout would not write back.
// The members that the summarized type lacks too were given up by an earlier deploy.
func (l *Layout) Erased(stored Summary, data []byte) (paths []string) {
	var document any
	_ = json.Unmarshal(data, &document) // the codec reports an invalid document when it is used

	for _, m := range l.root.appendUnread(nil, document) {
		if !stored.holdsData(m) {
			continue
		}
		if stored.zeros != nil && !stored.has(m.parent+"."+m.name) {
			m.name = "*" // it may be the key of a map, which an error must not quote
		}
		paths = append(paths, m.parent+"."+m.name)
	}
	return paths
}

// RenamedTo returns one of the added paths that may be the new name of a removed path, or "".
// An object that loses one field and gains another looks the same as after a rename.
func RenamedTo(removed string, added []string) string {
	parent := func(path string) string { return path[:strings.LastIndexByte(path, '.')+1] }
	if i := slices.IndexFunc(added, func(path string) bool { return parent(path) == parent(removed) }); i >= 0 {
		return added[i]
	}
	return ""
}
