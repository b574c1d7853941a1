package format

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestTheStoredFormOfANamedValue(t *testing.T) {
	key := AppendNamedKey(nil, StatePrefix("hold"), []byte("tea"), "r17")
	require.Equal(t, "\xffkfence\x00N\x04hold\x03tear17", string(key))
	require.Equal(t, "tea", string(OwnerOf(key)))
	require.Equal(t, "8tj85j", StateHash("hold"))

	codec := []kgo.RecordHeader{{Key: FlowCodec, Value: []byte("json/2")}}
	headers := AppendNamedHeaders(codec, 1796812800000)
	require.Equal(t, []kgo.RecordHeader{
		codec[0], {Key: "persistence.kind", Value: []byte("named")}, {Key: "flow.timers", Value: []byte("=1796812800000")},
	}, headers)

	others, deadline := CutNamedHeaders(headers)
	require.Equal(t, codec, others)
	require.EqualValues(t, 1796812800000, deadline)

	id, err := Identify(&kgo.Record{Key: key, Headers: headers})
	require.NoError(t, err)
	require.Equal(t, Identity{Kind: KindNamed, Key: "tea", Name: "hold", Subkey: "r17"}, id)
	_, err = Identify(&kgo.Record{Key: key[:len(NamedPrefix)+6], Headers: headers})
	require.ErrorIs(t, err, ErrUnknownKind)
}

func FuzzTheKeysOfNamedValuesDoNotOverlap(f *testing.F) {
	f.Add("a", "b", "c", "a", "bc")
	f.Add("a", "\x01b", "", "a\x02", "b")
	f.Fuzz(func(t *testing.T, state, owner, id, otherState, otherOwner string) {
		key := AppendNamedKey(nil, StatePrefix(state), []byte(owner), id)
		parsed, ok := ParseNamedKey(string(key))
		require.Equal(t, state != "" && owner != "", ok)
		if ok {
			require.Equal(t, NamedKey{state, owner, id}, parsed)
		}

		otherPrefix := AppendNamedKey(nil, StatePrefix(otherState), []byte(otherOwner), "")
		require.Equal(t, state == otherState && owner == otherOwner, bytes.HasPrefix(key, otherPrefix))

		if parsed, ok := ParseNamedKey(NamedPrefix + id); ok {
			require.Equal(t, NamedPrefix+id, string(AppendNamedKey(nil, StatePrefix(parsed.State), []byte(parsed.Owner), parsed.ID)))
		}
	})
}
