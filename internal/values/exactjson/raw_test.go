package exactjson

import (
	"encoding/json"
	"math/rand/v2"
	"net/netip"
	"reflect"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

type raw = json.RawMessage

type RawPart struct{ Inner raw }

// rawPlaces has a json.RawMessage in each kind of place.
type rawPlaces struct {
	First raw
	*RawPart
	Optional raw `json:"o<,omitempty"`
	Zero     raw `json:",omitzero"`
	Text     string
	Pointer  *raw
	Sparse   *raw `json:",omitempty"`
	List     []raw
	Array    [2]raw
	ByName   map[string]raw
	ByNumber map[int]*raw
	ByHost   map[netip.Addr]RawPart
	Window   keyed[string]
	Next     *rawPlaces `json:",omitempty"`
	Last     raw
}

type rawGenerator struct{ *rand.Rand }

func (g rawGenerator) pick(choices ...string) string { return choices[g.IntN(len(choices))] }

func (g rawGenerator) space() string { return g.pick("", "", "", "", " ", "\n", "\r\n\t", rawMark) }

func (g rawGenerator) document(depth int) string {
	switch kind := g.IntN(4); {
	case depth > 0 && kind == 0:
		return "[" + g.padded(depth-1) + "," + g.padded(depth-1) + "]"
	case depth > 0 && kind == 1:
		return "{" + g.space() + `"Last"` + g.space() + ":" + g.padded(depth-1) + "}"
	}
	return g.pick("null", "true", "1.50", "1E400", "[]", "{ }", `""`, `"a&b<c>"`, `"\u0026\/\"\\"`, "\"\u2028é\"", `"\ud83d"`, "\"\xff\"", `"\ufffd"`)
}

func (g rawGenerator) padded(depth int) string { return g.space() + g.document(depth) + g.space() }

func (g rawGenerator) raw() raw {
	if g.IntN(3) == 0 {
		return nil
	}
	return raw(g.padded(2))
}

func (g rawGenerator) pointer() *raw {
	if g.IntN(3) == 0 {
		return nil
	}
	return new(g.raw())
}

func (g rawGenerator) places() *rawPlaces {
	p := &rawPlaces{
		First: g.raw(), Optional: g.raw(), Zero: g.raw(), Last: g.raw(), Pointer: g.pointer(), Sparse: g.pointer(),
		Text:     g.pick("", "<", strings.Repeat("&", g.IntN(2)*g.IntN(2)*maxGrowth/4)),
		List:     []raw{g.raw(), g.raw()},
		Array:    [2]raw{g.raw(), g.raw()},
		ByName:   map[string]raw{"": g.raw(), `<"é`: g.raw()},
		ByNumber: map[int]*raw{-1: g.pointer(), 10: g.pointer()},
		ByHost:   map[netip.Addr]RawPart{netip.IPv6Loopback(): {g.raw()}},
	}
	if g.IntN(2) == 0 {
		p.RawPart = &RawPart{raw(g.padded(1))}
	}
	if g.IntN(4) == 0 {
		p.Next = g.places()
	}
	return p
}

// requireSameMeaning compares what another program reads from two documents.
func requireSameMeaning(t *testing.T, value any, data []byte) {
	decoded := reflect.New(reflect.TypeOf(value))
	require.NoError(t, json.Unmarshal(data, decoded.Interface()), "%q", data)

	standard := reflect.New(reflect.TypeOf(value))
	require.NoError(t, json.Unmarshal(encode(reflect.ValueOf(value)), standard.Interface()))
	require.Equal(t, string(encode(standard)), string(encode(decoded)))
}

func TestRandomRawMessagesKeepTheirBytes(t *testing.T) {
	g := rawGenerator{rand.New(rand.NewPCG(1, 1))}
	for range 150 {
		for _, value := range []any{g.raw(), new(g.raw()), []raw{g.raw()}, RawPart{g.raw()}, *g.places()} {
			external, stored := For(reflect.TypeOf(value))
			data, err := stored.Marshal(value)
			require.NoError(t, err)
			got := reflect.New(reflect.TypeOf(value))
			require.NoError(t, stored.Unmarshal(data, got.Interface()))
			require.Equal(t, value, got.Elem().Interface(), "%q", data)
			requireSameMeaning(t, value, data)

			output, err := external.Marshal(value)
			require.NoError(t, err)
			requireSameMeaning(t, value, output)

			key, err := external.ForKeys().Marshal(value)
			require.NoError(t, err)
			require.Equal(t, encode(reflect.ValueOf(value)), key)
		}
	}
}

func TestARawMessageSurvivesBesideBinaryKeysAndInvalidText(t *testing.T) {
	g := rawGenerator{rand.New(rand.NewPCG(2, 2))}
	_, stored := For(reflect.TypeFor[rawPlaces]())
	for i := range 40 {
		value := *g.places()
		value.Window.Key = "\xff"
		marshal := stored.Marshal
		if i%2 == 0 {
			value.ByName["\xfc"] = g.raw()
			marshal = stored.MarshalVerbatim
		}

		data, err := marshal(value)
		require.NoError(t, err)
		var got rawPlaces
		require.NoError(t, stored.Unmarshal(data, &got))
		require.Equal(t, value, got)
	}
}

// The stored bytes are in Kafka; see docs/internals/format.md.
func TestRawMessagesHaveTheseEncodings(t *testing.T) {
	type three struct{ A, B, C raw }
	type embedding struct{ json.RawMessage }
	signed := raw(`{"q": "a&b"}`)

	for _, c := range []struct {
		value            any
		external, stored string // with | for a mark
	}{
		{signed, `{"q": "a&b"}`, `{"q": "a&b"}`},
		{three{A: signed, B: raw("null")}, `{"A":{"q": "a&b"},"B":null,"C":null}`, `{"A":{"q": "a&b"},"B":null,"C":|null}`},
		{[]raw{nil, raw("null"), raw("1\n")}, "[null,null,1\n]", "[|null,null,|1\n|]"},
		{[]*raw{nil, new(raw("null"))}, `[null,null]`, `[null,|null|]`},
		{embedding{signed}, `{"q": "a&b"}`, `{"q": "a&b"}`},
		{map[string]any{"<": signed}, `{"\u003c":{"q": "a&b"}}`, ""}, // it would come back as a map
	} {
		external, stored := For(reflect.TypeOf(c.value))
		data, err := external.Marshal(c.value)
		require.NoError(t, err)
		assert.Equal(t, c.external, string(data))

		data, err = stored.Marshal(c.value)
		require.Equal(t, c.stored == "", err != nil, err)
		assert.Equal(t, strings.ReplaceAll(c.stored, "|", "\r\t\r\r \t\t\r"), string(data))
	}
}

func TestARawMessageThatIsNotJSONIsRefused(t *testing.T) {
	external, stored := For(reflect.TypeFor[RawPart]())
	for _, text := range []string{"", "{", `1,"Other":2`} {
		_, err := external.Marshal(RawPart{raw(text)})
		assert.Error(t, err, text)
		_, err = stored.Marshal(RawPart{raw(text)})
		assert.Error(t, err, text)
	}
}

// An upgrade or another producer can put marks anywhere.
func FuzzFences(f *testing.F) {
	f.Add(`|{"List":[|null,|1|],"List":[],"Array":[1,2,|null],"Pointer":|null,"ByNumber":{"01":|null|},"Next":|null,"ByName":|{"a":|1}}|`)
	f.Add(`{"Inner":|null,"Next":{"first":| 1|},"Next":null,"Text":|"","ByHost":{"::1":|null}}`)
	_, stored := For(reflect.TypeFor[rawPlaces]())
	f.Fuzz(func(t *testing.T, text string) {
		data := []byte(strings.ReplaceAll(text, "|", rawMark))
		var got, standard rawPlaces
		if !isValidText(data) || json.Unmarshal(data, &standard) != nil {
			return
		}
		require.NoError(t, stored.Unmarshal(data, &got))
		require.Equal(t, standard.Next == nil, got.Next == nil)
		require.Len(t, got.ByName, len(standard.ByName))
	})
}

func BenchmarkRawMessage(b *testing.B) {
	type call struct {
		ID   int
		Body raw
	}
	_, stored := For(reflect.TypeFor[call]())
	for name, body := range map[string]string{"compact": `{"shop":"north","lines":[1,2,3],"note":"none"}`, "spaced": `{"shop": "north", "lines": [1, 2, 3], "note": "none"}`} {
		for encoder, marshal := range map[string]func(any) ([]byte, error){"standard": json.Marshal, "exact": stored.Marshal} {
			b.Run(name+"/"+encoder, func(b *testing.B) {
				for b.Loop() {
					_, _ = marshal(call{1, raw(body)})
				}
			})
		}
	}
}
