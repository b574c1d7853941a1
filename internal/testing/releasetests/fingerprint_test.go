package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestOnlyNamesMessagesAndTiersAreLeftOutOfAFingerprint(t *testing.T) {
	const original = `package p
import ("flow"; "window"; "require")
func TestA(t *testing.T) {
	for name, limit := range map[string]int{"small": 1} {
		got, err := start(flow.Spec{Key: "k", Strict: true}) // a comment
		w.Eventually("it is done", done)
		require.ErrorContains(t, err, "refused", "a message")
		require.Equal(t, limit, got)
	}
}`
	fingerprint := func(source string) string {
		f, err := parseTestFile("a_test.go", []byte(source))
		require.NoError(t, err)
		return f.fingerprint(f.functions[0])
	}
	for _, c := range []struct {
		from, to string
		same     bool
	}{
		{"TestA", "TestB", true},
		{"got", "result", true},
		{"start", "launch", true},
		{"a comment", "another", true},
		{"small", "tiny", true},
		{"it is done", "it has ended", true},
		{`, "a message"`, "", true},
		{"\tfor name", "\ttier.Long(t)\n\tfor name", true},
		{"true}", "true,\n}", true},
		{"refused", "rejected", false},
		{`"k"`, `"other"`, false},
		{": 1}", ": 2}", false},
		{"true", "false", false},
		{"Strict", "Exact", false},
		{"flow.", "window.", false},
		{"Equal", "NotEqual", false},
		{"limit, got", "got, got", false},
	} {
		require.Contains(t, original, c.from)
		require.Equal(t, c.same, fingerprint(original) == fingerprint(strings.ReplaceAll(original, c.from, c.to)), "%+v", c)
	}
}
