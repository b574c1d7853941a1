package codecs

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWriteOlderKeepsTheBytesOfARawMessageInAFlowsState(t *testing.T) {
	type state struct{ Signed, Absent json.RawMessage }
	want := state{Signed: json.RawMessage(`{"a": "<b>"}`)}
	newer := JSON[state](2)

	for _, older := range []func(state) ([]byte, error){nil, newer.Encode} {
		codec := ForFlowState(WriteOlder(newer, older))
		for _, storedVersion := range []int{0, 2} {
			data, version, err := Encode(codec, want, storedVersion)
			require.NoError(t, err)
			got, err := codec.Decode(data, version)
			require.NoError(t, err)
			require.Equal(t, want, got)
		}
	}
}
