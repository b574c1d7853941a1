package coding

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
)

func TestNilPointersAndTombstonesBypassTheUsersCodec(t *testing.T) {
	decode := func([]byte) (*int, error) { return nil, errors.New("refused") }
	encode := func(*int) ([]byte, error) { return nil, errors.New("refused") }
	link := NewLinkCodec(Erase(flow.NewCodec("own", 1, encode, decode)))

	for want, value := range map[string]*int{"\x00": nil, "\x00\x00k": new(7)} {
		data, err := link.EncodeTombstone(value, []byte("k"))
		require.NoError(t, err)
		require.Equal(t, want, string(data))
	}
}

func TestANilPointerInAnInterfaceKeepsItsType(t *testing.T) {
	encode := func(any) ([]byte, error) { return []byte("pointer"), nil }
	decode := func([]byte) (any, error) { return (*int)(nil), nil }

	data, err := NewLinkCodec(Erase(flow.NewCodec("own", 1, encode, decode))).Encode((*int)(nil), nil)
	require.NoError(t, err)
	require.Equal(t, "\x01pointer", string(data))
}
