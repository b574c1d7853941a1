package postgres

import (
	"strings"
	"testing"
)

func TestSchemaRefusesNamesThatWouldChange(t *testing.T) {
	for _, s := range []Schema{Schema(strings.Repeat("é", 32)), "a\x00b", "\xff"} {
		_, err := s.Migrations()
		for _, err := range []error{err, s.Migrate(t.Context(), nil), s.Enqueue(t.Context(), nil)} {
			if err == nil || !strings.Contains(err.Error(), "invalid Schema") {
				t.Errorf("for %q, got %v", s, err)
			}
		}
	}
	if err := Migrate(t.Context(), nil); err == nil || !strings.Contains(err.Error(), "the pool is nil") {
		t.Errorf("without a pool, Migrate returned %v", err)
	}
}

// A name with a line break or an apostrophe would end a comment or a string.
func TestMigrationsNameTheSchemaOnlyAsAnIdentifier(t *testing.T) {
	scripts, err := Schema("other").Migrations()
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(strings.Join(scripts, "\n")) {
		before, _, found := strings.Cut(line, `"other"`)
		if strings.Contains(line, defaultSchema) || found && (strings.Contains(before, "--") || strings.Count(before, "'")%2 == 1) {
			t.Errorf("unsafe line: %s", line)
		}
	}
}
