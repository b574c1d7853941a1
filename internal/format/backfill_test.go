package format

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTheStoredFormOfABackfill(t *testing.T) {
	m := Metadata{End: 1, Backfill: Backfill{Recomputed: 3, Resent: 2, Done: 1, Keys: 40, TotalKeys: 50, After: "k;\xff"}}
	require.Equal(t, "persistence:1;end=1;backfill=3,2,1,40,50,azv_", m.String())
	parsed, _ := ParseMetadata(m.String())
	require.Equal(t, m, parsed)

	long := Backfill{Resent: 1, After: strings.Repeat("k", 5000)}
	require.Equal(t, long.After[:maxBackfillKey], parseBackfill(long.String()).After)

	for _, malformed := range []string{"", "1,1,1,0,0", "1,1,-1,0,0,", "1,1,x,0,0,", "1,1,1,0,0,!", "1,1,99999999999,0,0,"} {
		require.Zero(t, parseBackfill(malformed), malformed)
	}
}

func TestARevisionLeavesTheFieldOfItsBackfillUnchanged(t *testing.T) {
	m := Metadata{End: 1, Backfill: Backfill{Recomputed: 3, Revised: 2, Done: 1}}
	require.Equal(t, "persistence:1;end=1;backfill=3,0,1,0,0,;revised=2", m.String())

	parsed, _ := ParseMetadata(m.String())
	require.Equal(t, m, parsed)
}
