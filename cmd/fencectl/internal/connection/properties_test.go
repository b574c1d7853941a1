package connection

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Lines end and go on as in Java.
func TestPropertiesGoOnInTheNextLine(t *testing.T) {
	for text, want := range map[string]map[string]string{
		"# C:\\kafka\\\nsecurity.protocol=SSL": {"security.protocol": "SSL"},
		"  ! off: \\\r\na=b":                   {"a": "b"},
		"a=b\\\n  #c\nd=e":                     {"a": "b#c", "d": "e"},
		"a=b\\\n\nc=d":                         {"a": "b", "c": "d"},
		"a=C:\\\\kafka\\\\\nb=c":               {"a": `C:\kafka\`, "b": "c"},
		"a=b\\\\\\\nc":                         {"a": `b\c`},
		"a=b\\":                                {"a": "b"},
	} {
		require.Equal(t, want, parseProperties(text), "%q", text)
	}
}

func FuzzProperties(f *testing.F) {
	f.Add("a=b\nc : d\\\n  e\n#f\n\\")
	f.Fuzz(func(t *testing.T, text string) {
		for key := range parseProperties(text) {
			require.NotContains(t, key, "\n")
		}
	})
}
