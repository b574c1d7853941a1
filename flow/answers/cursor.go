package answers

import (
	"encoding/base64"
	"strings"
	"unicode/utf8"
)

// cursorPrefix marks a base64-encoded key.
const cursorPrefix = "-base64-"

// encodeCursor returns the pagination cursor for a key. It is the key itself unless that is invalid
// UTF-8, which JSON cannot carry, or looks like an encoded cursor.
func encodeCursor(key string) string {
	if utf8.ValidString(key) && decodeCursor(key) == key {
		return key
	}
	return cursorPrefix + base64.RawURLEncoding.EncodeToString([]byte(key))
}

// decodeCursor reverses encodeCursor. Text that is not an encoded key is returned unchanged.
func decodeCursor(cursor string) string {
	if encoded, ok := strings.CutPrefix(cursor, cursorPrefix); ok {
		if key, err := base64.RawURLEncoding.DecodeString(encoded); err == nil {
			return string(key)
		}
	}
	return cursor
}

// encodeKeys makes a page's keys valid UTF-8.
func (p *Page) encodeKeys() {
	for i := range p.States {
		if s := &p.States[i]; !utf8.ValidString(s.Key) {
			s.Key, s.BinaryKey = encodeCursor(s.Key), []byte(s.Key)
		}
	}
	p.Next = encodeCursor(p.Next)
}

// decodeKeys reverses encodeKeys.
func (p *Page) decodeKeys() {
	for i := range p.States {
		if s := &p.States[i]; s.BinaryKey != nil {
			s.Key, s.BinaryKey = string(s.BinaryKey), nil
		}
	}
	p.Next = decodeCursor(p.Next)
}
