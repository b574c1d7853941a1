package format

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestATimeNeedInTheCommitMetadata(t *testing.T) {
	for field, need := range map[string]TimeNeed{
		"":                           {},
		";needs=none":                {Kind: NeedsNone},
		";needs=none-yet":            {Kind: NeedsNoneYet},
		";needs=17":                  {Kind: NeedsFrom, From: 17},
		";needs=9223372036854775807": {Kind: NeedsFrom, From: math.MaxInt64},
	} {
		encoded := "persistence:1;end=3" + field
		require.Equal(t, encoded, Metadata{End: 3, Needs: need}.String())
		parsed, _ := ParseMetadata(encoded)
		require.Equal(t, need, parsed.Needs)
	}

	for _, unknown := range []string{"", "0", "-5", "later"} {
		parsed, _ := ParseMetadata("persistence:1;end=3;needs=" + unknown)
		require.Zero(t, parsed.Needs, unknown)
	}
}
