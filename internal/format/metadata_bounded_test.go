package format

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestMetadataOfABoundedRun(t *testing.T) {
	const first, rest = "persistence:1;first=(bounded run: upgrade the library)", ";end=9223372036854775807;in=none"
	for text, m := range map[string]Metadata{
		first + rest + ";own=a;bounded=0": {End: Unknown, Owner: "a", Bounded: &BoundedRun{Ends: []InputEnd{{Offset: 0}}}},
		first + ";format=2" + rest + ";logend=7;input=I;further=b,c;bounded=120,L7,L;newest=5;stage=1": {End: 7, Input: "I", Format: 2, Secondary: []string{"b", "c"},
			Bounded: &BoundedRun{Ends: []InputEnd{{120, false}, {7, true}, {Unknown, true}}, Newest: 5, Stage: Finished}},
	} {
		require.Equal(t, text, m.String())
		got, _ := ParseMetadata(text)
		require.Equal(t, m, got)

		// A reader that does not know the sentinel takes it for a primary input that it does not consume.
		unknown, _ := ParseMetadata(strings.Replace(text, "bounded run", "other", 1))
		require.Equal(t, "(other: upgrade the library)", unknown.Primary)
	}
}
