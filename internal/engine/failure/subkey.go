package failure

import (
	"encoding/binary"
	"fmt"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/kafkafence/persistence/internal/format"
)

// FormatSubkey returns a readable form of an entry's subkey for an error message, and truncates a long subkey.
// keyType is the entry's format.EntryTag.KeyType, or empty if that is unknown.
func FormatSubkey(keyType, subkey string) string {
	if decimal, ok := (format.Entry{Subkey: subkey, Tag: format.EntryTag{KeyType: keyType}}).IntegerSubkey(); ok {
		return decimal
	}

	var parts []string
	for len(parts) < 3 && len(subkey) >= 8 && subkey[0] == 0 { // the subkeys of sessions and joins start with big-endian times
		parts = append(parts, strconv.FormatUint(binary.BigEndian.Uint64([]byte(subkey[:8])), 10))
		subkey = subkey[8:]
	}

	if !utf8.ValidString(subkey) {
		parts = append(parts, fmt.Sprintf("%#.32x", subkey))
	} else if subkey != "" || parts == nil {
		parts = append(parts, fmt.Sprintf("%.64q", subkey))
	}
	return strings.Join(parts, "/")
}
