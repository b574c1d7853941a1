package serde

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func FuzzFraming(f *testing.F) {
	for _, index := range []string{"", "\x00", "\x02\x00", "\x04\x02\x06rest", "\x01", "\x02\x01", "\x80\x00", "\xfe\xff\xff\xff\x0f"} {
		f.Add([]byte("\x00\x00\x00\x01\x02" + index))
	}
	f.Add([]byte("{}"))
	f.Fuzz(func(t *testing.T, data []byte) {
		id, payload, err := cutID(data)
		if err != nil {
			return
		}
		require.Equal(t, data, append(header(id), payload...))

		index, message, err := CutIndex(payload)
		if err != nil {
			return
		}
		again, rest, err := CutIndex(slices.Concat(index, message))
		require.NoError(t, err)
		require.Equal(t, index, again)
		require.Equal(t, string(message), string(rest))
	})
}
