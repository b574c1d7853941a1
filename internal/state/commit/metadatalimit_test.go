package commit

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestEveryMetadataLimitIsFoundInFewRequests(t *testing.T) {
	for limit := 150; limit < 4200; limit++ {
		for _, accepted := range []int{150, limit} {
			requests := 0
			found, err := largestAccepted(accepted, 4096, func(size int) (bool, error) {
				requests++
				return size <= limit, nil
			})

			require.NoError(t, err)
			require.Equal(t, min(limit, 4096), found)
			require.LessOrEqual(t, requests, 13)
			if limit >= 4096 {
				require.LessOrEqual(t, requests, 1)
			}
		}
	}
}
