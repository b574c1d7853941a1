package placement

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestKeyShapesCoverOnlySimilarKeys(t *testing.T) {
	for added, want := range map[string]map[string]bool{
		"score/ann cart:ann total": {"score/bob": true, "cart:bob": true, "total": true, "score": false, "totals": false, "eu/ann": false, "": false},
		"user-17/cart":             {"user-18/cart": true, "user-18": false},
		"seen7":                    {"seen8": true, "ann": false},

		"a/cart b/cart c/cart d/cart e/cart f/cart g/cart h/cart": {"eve/cart": true, "eve": false},
	} {
		var shapes KeyShapes
		for key := range strings.FieldsSeq(added) {
			shapes.Add([]byte(key))
		}
		for key, isCovered := range want {
			require.Equal(t, isCovered, shapes.Covers([]byte(key)), "%s after %s", key, added)
		}
	}
}

func TestKeyShapesHaveALimitedSize(t *testing.T) {
	var shapes KeyShapes
	for i := range 4 * maxSeparators {
		shapes.Add([]byte(strings.NewReplacer("0", "/", "1", ":", "2", "-", "3", "_", "4", ".", "5", "+", "6", "=", "7", "#").Replace(fmt.Sprintf("%o", i))))
	}
	require.Len(t, shapes.letters, maxSeparators)
	require.True(t, shapes.Covers([]byte("any|key")))
}
