package codecs

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWriteOlderKeepsTheBytesOfARawMessageInAFlowsState(t *testing.T) {
	type state struct{ Signed, Absent json.RawMessage }
	want := state{Signed: json.RawMessage(`{"a": "<b>"}`)}
	codec := ForFlowState(WriteOlder(JSON[state](2), nil))

	for _, storedVersion := range []int{0, 2} {
		data, version, err := Encode(codec, want, storedVersion)
		require.NoError(t, err)
		got, err := codec.Decode(data, version)
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
}
