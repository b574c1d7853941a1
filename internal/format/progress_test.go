package format

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTheStoredFormOfAProgressList(t *testing.T) {
	list := Progress{Start: 10, UnlistedEnd: 20, Runs: []StatusRun{{11, RecordUnstarted}, {14, RecordFinished}, {15, RecordBegun}}}
	require.Equal(t, "10,20,W8A", list.Encode()) // 01, then 0 1, 1 011 and 1 1

	parsed, ok := ParseProgress("10,20,W8A")
	require.True(t, ok)
	require.Equal(t, list, parsed)
}

func FuzzParseProgress(f *testing.F) {
	for _, seed := range []string{"10,20,W8A", "0,0,", "9223372036854775807,0,W8A", "1,1,AAAAAAAAAAAAAAAA", "1,1,_w"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		list, ok := ParseProgress(text)
		if !ok {
			return
		}
		again, ok := ParseProgress(list.Encode())
		require.True(t, ok)
		require.Equal(t, list, again)
	})
}
