package placement

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPrefixesCoverOnlySimilarKeys(t *testing.T) {
	var p Prefixes
	for _, key := range []string{"score/ann", "cart:ann/1", "total"} {
		p.Add([]byte(key))
	}
	for key, want := range map[string]bool{"score/bob": true, "cart:bob": true, "total": true, "score": false, "totals": false, "eu/ann": false, "": false} {
		require.Equal(t, want, p.Covers([]byte(key)), key)
	}

	for i := range 2 * maxPrefixes {
		p.Add(fmt.Append(nil, "user", i, "/cart"))
		p.Add(fmt.Append(nil, "event", i))
	}
	require.Len(t, p.known, maxPrefixes+1)
	require.True(t, p.Covers([]byte("eve/cart")))
	require.False(t, p.Covers([]byte("eve")))
}
