package format

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestAPositionRecordDoesNotIdentifyItsOwner(t *testing.T) {
	anonymous := Metadata{Missing: MissingRows{Count: 1, Ranges: []OffsetRange{{First: 7, Last: 7}}}}
	owned := anonymous
	owned.Owner = "1h2k9q"
	owned.Generation = 3
	owned.Member = MemberHash("member")

	written := time.Unix(1, 0)
	require.Equal(t, PositionHeaders(anonymous, written), PositionHeaders(owned, written))
}
