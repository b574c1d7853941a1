package exactjson

import (
	"encoding/json"
	"net/netip"
	"reflect"
	"testing"

	"github.com/stretchr/testify/assert"
)

// textBytes is written as a string.
type textBytes []byte

func (b textBytes) MarshalJSON() ([]byte, error) { return json.Marshal(string(b)) }
func (b *textBytes) UnmarshalJSON(data []byte) error {
	var text string
	err := json.Unmarshal(data, &text)
	*b = textBytes(text)
	return err
}

// labeled has binary data beside its text, and a method that writes both.
type labeled struct {
	ID    [1]byte
	Label string
}

func (l labeled) MarshalJSON() ([]byte, error) {
	type fields labeled
	return json.Marshal(fields(l))
}

// writeOnly cannot be read back.
type writeOnly labeled

func (w writeOnly) MarshalJSON() ([]byte, error) { return json.Marshal(w.Label) }

func TestInvalidTextIsToldFromARealReplacementCharacter(t *testing.T) {
	type sanitized struct {
		Text     string
		Original string `json:"-"`
		Bytes    []byte
		Missing  *string
		Hosts    map[netip.Addr]any
	}
	type quoted struct {
		Text string `json:",string"`
	}

	for text, want := range map[string]error{"\ufffd": nil, `\ufffd`: nil, "\xff": ErrInvalidUTF8, "\ufffd\xff": ErrInvalidUTF8} {
		for _, value := range []any{
			text,
			[]any{nil, &text},
			map[string]int{text: 1},
			map[cached]int{{text: text}: 1},
			struct{ *quoted }{&quoted{text}},
			sanitized{Text: text, Original: "\xff", Bytes: []byte{0xff}, Hosts: map[netip.Addr]any{{}: nil}},
			keyed[string]{Key: "\xff", Note: text},
			cached{text: text},
			textBytes(text),
			labeled{[1]byte{0xff}, text},
			writeOnly{[1]byte{0xff}, text},
			[]any{text, json.RawMessage("\"\xff\\ufffd\"")},
		} {
			external, _ := For(reflect.TypeOf(value))
			_, err := external.Marshal(value)
			assert.ErrorIs(t, err, want, "%+q in a %T", text, value)
		}
	}
}
