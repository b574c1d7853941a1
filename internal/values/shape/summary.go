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
// It has one entry for each path: the CRC-32 of the path, and the lower half of the CRC-32 of its zero value. If those do not fit, it has
// only a checksum of them all. Any member then counts as a field of the type, and any value except null as data.
type Summary struct {
	zeros    map[uint32]uint16 // nil if there is only the checksum
	checksum string
}

const (
	entryBytes     = 6
	checksumPrefix = "*"
)

func hash(text string) uint32 { return crc32.ChecksumIEEE([]byte(text)) }

// Summary returns the encoded summary, which has the entries if they take at most maxLength bytes.
func (l *Layout) Summary(maxLength int) string {
	var entries []byte
	for _, path := range slices.Sorted(maps.Keys(l.zeros)) {
		entries = binary.BigEndian.AppendUint32(entries, hash(path))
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

	s := Summary{zeros: make(map[uint32]uint16)}
	entries, _ := base64.RawURLEncoding.DecodeString(encoded)
	for ; len(entries) >= entryBytes; entries = entries[entryBytes:] {
		s.zeros[binary.BigEndian.Uint32(entries)] = binary.BigEndian.Uint16(entries[4:])
	}
	return s
}

func (s Summary) has(path string) bool {
	_, found := s.zeros[hash(path)]
	return found || s.zeros == nil
}

// holdsData reports whether a member is a field of the summarized type, and has another value than the field's zero value.
func (s Summary) holdsData(m member) bool {
	value := canonical(m.value)
	if zero, isField := s.zeros[hash(m.parent+"."+m.name)]; isField {
		return value != "null" && uint16(hash(value)) != zero
	}
	return value != "null" && s.has(m.parent+anyMember)
}

// MayLack reports whether the layout may lack a path of the summarized type.
func (l *Layout) MayLack(stored Summary) bool {
	if stored.zeros == nil {
		return l.Summary(0) != stored.checksum
	}

	kept := 0
	for path := range l.zeros {
		if stored.has(path) {
			kept++
		}
	}
	return kept < len(stored.zeros)
}

// Added returns the sorted paths of the fields that the summarized type lacks.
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
		if _, isField := stored.zeros[hash(m.parent+"."+m.name)]; !isField && stored.zeros != nil {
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
