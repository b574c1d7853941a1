package coding

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
)

func TestOnlyAValueThatItsCodecLosesGetsAMark(t *testing.T) {
	json := flow.JSON[*int](1)
	decode := func(data []byte) (*int, error) { return json.Decode(data, 1) }
	refuse := func(*int) ([]byte, error) { return nil, errors.New("refused") }

	for want, encode := range map[[2]string]func(*int) ([]byte, error){{"\x01null", "\x017"}: json.Encode, {"\x00", "\x00\x00k"}: refuse} {
		link := NewLinkCodec(Erase(flow.NewCodec("own", 1, encode, decode)))
		for i, value := range []*int{nil, new(7)} {
			data, err := link.EncodeTombstone(value, []byte("k"))
			require.NoError(t, err)
			require.Equal(t, want[i], string(data))
		}
	}
}

func TestANilPointerInAnInterfaceKeepsItsType(t *testing.T) {
	encode := func(any) ([]byte, error) { return []byte("pointer"), nil }
	decode := func([]byte) (any, error) { return (*int)(nil), nil }

	data, err := NewLinkCodec(Erase(flow.NewCodec("own", 1, encode, decode))).Encode((*int)(nil), nil)
	require.NoError(t, err)
	require.Equal(t, "\x01pointer", string(data))
}
