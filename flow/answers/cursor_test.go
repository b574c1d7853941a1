package answers

import (
	"testing"
	"unicode/utf8"
)

func FuzzCursor(f *testing.F) {
	for _, key := range []string{"", "text", "\xff", cursorPrefix, cursorPrefix + "_w", cursorPrefix + "!"} {
		f.Add(key)
	}
	f.Fuzz(func(t *testing.T, key string) {
		if cursor := encodeCursor(key); !utf8.ValidString(cursor) || decodeCursor(cursor) != key {
			t.Fatalf("key %q has cursor %q", key, cursor)
		}
	})
}
