package exactjson

import (
	"bytes"
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"fmt"
	"math"
	"math/rand/v2"
	"net/netip"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
)

type ordinaryPart struct {
	E int8
	K string `stream:"key"`
}

type ordinary struct {
	ordinaryPart
	I       int64
	U       uint16 `json:"u_1,omitempty"`
	F       float32
	D       float64
	B       bool
	S       string
	T       time.Time
	P       **int
	L       []ordinary
	M       map[string][]*ordinaryPart
	Omitted int `json:"-"`
	_       int
}

type flat struct {
	O float64 `json:",omitempty"`
	ordinaryPart
	I       int64
	U       uint16 `json:"u_1,omitempty"`
	F       float32
	D       float64
	B       bool
	S       string       `json:",omitempty"`
	T       time.Time    `json:",omitempty"`
	Größe   ordinaryPart `json:",omitempty"`
	Wait    time.Duration
	Empty   struct{}
	Omitted int `json:"-"`
}

type forwardable struct {
	I int64
	U uint8 `json:"u,omitempty"`
	B bool
	N ordinaryPart
}

type nested struct {
	T time.Time
	P *float32       `json:",omitempty"`
	L []float64      `json:",omitempty"`
	M map[string]int `json:",omitempty"`
	N []nested
}

var (
	ordinaryTypes = []any{nested{}, ordinary{}, &ordinary{}, []float64{}, 0.0, map[string]ordinaryPart{}, "", uint64(0), int64(0), flat{}, forwardable{}, time.Time{}}
	unusualTypes  = []any{[]byte{}, json.Number(""), [1]int{}, map[int]int{}, struct{ S any }{}, struct{ S netip.Addr }{}, struct{ *ordinaryPart }{},
		struct{ Ab, AB int }{}, struct{ time.Time }{}, struct {
			I int `json:",string"`
		}{}, struct {
			ordinaryPart
			E int
		}{}}
	ordinaryDocuments = []string{
		`{"E":-128,"K":"k","I":-2147483648,"u_1":65535,"F":3.4e38,"D":-0.0,"B":true,"S":"a\u0026\n\\ü\/"}`,
		` { "s" : "" , "t":"2020-01-02T03:04:05.6+07:00", "P":1, "b":false, "Omitted":1, "other":[{"a":null},-1.5E+3,true,"x",[]] }` + "\n",
		`{"L":[{"I":1,"L":[]},null,{"P":null,"T":null}],"M":{"a":[{"E":1},null],"a":[{"K":"x"}],"b":null},"\u212a":"kelvin"}`,
		`{"a":{"E":1},"b":{"K":""}}`, `{"I":1,"S":"s"}`, `[0,1e2,-0.5]`, `"text"`, `18446744073709551615`,
		`-9223372036854775808`, `9223372036854775807`, `999999999999999999`, `-0`,
		`{"I":0,"u":1,"B":true,"N":{"E":-1,"K":"k"}}`, `{"I":0,"u":0,"B":true,"N":{"E":-1,"K":"k"}}`, `{"I":0,"u":1,"B":true,"N":{"E":-1}}`,
		`{"I":null,"u":1,"B":true,"N":{"E":-1,"K":"k"}}`, `1.0`, `"2020-01-02T03:04:05.0+00:00"`, `"2020-01-02T03:04:05Z"`,
		`{"T":"2020-01-02T03:04:05Z","L":[],"N":null}`, `{"T":"2020-01-02T03:04:05Z","M":{"b":1,"a":2},"N":[]}`, `{"T":"2020-01-02T03:04:05Z","P":null,"N":[]}`,
		`[0.000001,0.0000001,0.00001,100,1.50,-0,0.1000000000000001,123456789012345678,1e21]`, spacedDocument,
	}
)

// requireSameAsComplete compares the results with and without package quickjson, and reports whether that took the document.
func requireSameAsComplete(t *testing.T, data []byte) (wasQuick bool) {
	for _, example := range ordinaryTypes {
		quick := nodeOf(reflect.TypeOf(example))
		got := reflect.New(quick.Type)
		if !quick.quick.Decode(data, got.Interface()) {
			require.True(t, got.Elem().IsZero(), "%q", data)
			continue
		}
		wasQuick = true
		requireSameEncoding(t, got.Elem().Interface())
		requireCanonicalOnlyIfSame(t, quick, data)
		complete := *quick
		complete.quick = nil
		for _, unmarshal := range []func([]byte, any) error{unmarshalAnySpelling, External{root: &complete}.Unmarshal, Stored{root: &complete}.Unmarshal} {
			want := reflect.New(quick.Type)
			require.NoError(t, unmarshal(data, want.Interface()), "%q", data)
			require.Equal(t, want.Interface(), got.Interface(), "%q", data)
			require.Equal(t, encode(want), encode(got), "the sign of a zero in %q", data)
		}
	}
	return wasQuick
}

func unmarshalAnySpelling(data []byte, target any) error {
	if bytes.Contains(data, []byte(`"_`)) { // version 2 would ignore a leading "_" too
		external, _ := For(reflect.TypeOf(target).Elem())
		return external.unmarshalUnusual(data, target)
	}
	return jsonv2.Unmarshal(data, target, json.DefaultOptionsV1(), json.MatchCaseSensitiveDelimiter(false))
}

var stringLiteral = regexp.MustCompile(`"(\\.|[^"\\])*"`)

func requireCanonicalOnlyIfSame(t *testing.T, root *node, data []byte) {
	value, canonical, err := External{root: root}.DecodeCanonical(data)
	require.NoError(t, err)
	if !canonical.Exists() {
		return
	}

	withUsualEscapes := stringLiteral.ReplaceAllFunc(canonical.For(value), func(literal []byte) []byte {
		var text string
		require.NoError(t, json.Unmarshal(literal, &text))
		return encode(reflect.ValueOf(text))
	})
	require.Equal(t, string(encode(reflect.ValueOf(value))), string(withUsualEscapes))
}

func FuzzQuickDecoding(f *testing.F) {
	borderline := []string{`null`, `{"I":1,"i":2}`, `{"I":1,}`, `{"E":128}`, `{"F":3.5e38}`, `{"x":01}`, `{"x":"\q"}`, `1e999`, `1 2`, "1\x00",
		`"\ud83d"`, `"\ud83d\ude00"`, "\"\xff\"", "\ufeff{}", `"2020-01-02T03:04:05+24:00"`, `"2020-01-02T03:04:05\u005a"`}
	for _, document := range slices.Concat(ordinaryDocuments, borderline) {
		f.Add([]byte(document))
	}
	f.Fuzz(func(t *testing.T, data []byte) { requireSameAsComplete(t, data) })
}

// FuzzQuickEncoding reaches the values that no document decodes to, such as invalid text, NaN and impossible times.
func FuzzQuickEncoding(f *testing.F) {
	f.Add("a<\u2028\"é", int64(math.MinInt64), 0.1, int64(1746100800), int32(3600))
	f.Add("", int64(0), 1e21, int64(253402300800), int32(-1))
	f.Add("\xff", int64(1), math.NaN(), int64(-1), int32(86400))
	f.Fuzz(func(t *testing.T, text string, i int64, d float64, seconds int64, zone int32) {
		at := time.Unix(seconds, i%1e9).In(time.FixedZone("", int(zone)))
		for _, value := range []any{text, d, float32(d), at, flat{O: d, I: i, U: uint16(i), B: i > 0, S: text, T: at}} {
			requireSameEncoding(t, value)
		}
	})
}

func TestQuickDecodingChangesNoResult(t *testing.T) {
	for _, document := range ordinaryDocuments {
		require.True(t, requireSameAsComplete(t, []byte(document)), document)
	}
	for _, example := range unusualTypes {
		require.Nil(t, nodeOf(reflect.TypeOf(example)).quick, "%T", example)
	}
	requireSameAsComplete(t, []byte("null"))
	requireSameAsComplete(t, fmt.Appendf(nil, `{"x":%s%s}`, strings.Repeat("[", 10_001), strings.Repeat("]", 10_001)))

	pieces := slices.Concat(strings.Split("{}[],:\"\\ \t\n\f\x00\x7f019-+.eEuſ_", ""),
		[]string{"", "\xff", "\xc3", "\ufeff", "null", "true", `\ud83d`, `\ud83d\ude00`, `\ufffd`, `"i":2,`, `,"s":"again"`, `"L":[{"E":1}],`, "9223372036854775808"})
	random, taken := rand.New(rand.NewPCG(1, 1)), 0
	for range 20_000 {
		data := []byte(ordinaryDocuments[random.IntN(len(ordinaryDocuments))])
		for range 1 + random.IntN(2) {
			at := random.IntN(len(data) + 1)
			data = slices.Replace(data, at, min(at+random.IntN(3), len(data)), []byte(pieces[random.IntN(len(pieces))])...)
		}
		if requireSameAsComplete(t, data) {
			taken++
		}
	}
	require.Greater(t, taken, 1000)
}

// requireSameEncoding compares package quickjson with json.Marshal, and reports whether it took the value.
func requireSameEncoding(t *testing.T, value any) (wasQuick bool) {
	got := nodeOf(reflect.TypeOf(value)).quick.Encode(value)
	if got == nil {
		return false
	}

	want, err := json.Marshal(value)
	require.NoError(t, err)
	require.Equal(t, string(want), string(got))
	require.False(t, losesText(reflect.ValueOf(value)), "%q", got)
	return true
}

// Strings are searched in blocks, so each character is tried at each place of a block.
func TestQuickStringsChangeNoResult(t *testing.T) {
	pieces := []string{"é", "é<ü", "😀", "\u2027", "\u2028", "\u2029", "\ufffd", "\xed\xa0\x80", `\"`, `\\`, `\é`, `\u00e9`}
	for c := range 256 {
		pieces = append(pieces, string([]byte{byte(c)}))
	}

	for _, piece := range pieces {
		for before := range 10 {
			for _, after := range []int{0, 1, 8} {
				text := strings.Repeat("a", before) + piece + strings.Repeat("b", after)
				require.Equal(t, utf8.ValidString(text), requireSameEncoding(t, text), "%q", text)

				for _, data := range [][]byte{[]byte(`"` + text + `"`), []byte(`"` + text)} {
					require.Equal(t, json.Valid(data) && utf8.Valid(data), requireSameAsComplete(t, data), "%q", data)
				}
			}
		}
	}
}

type writtenAsText int

func (writtenAsText) MarshalText() ([]byte, error) { return []byte("text"), nil }

func TestQuickEncodingChangesNoResult(t *testing.T) {
	type omitsZero struct {
		T time.Time `json:",omitzero"`
	}
	for _, value := range slices.Concat(ordinaryTypes, unusualTypes, []any{writtenAsText(1), struct{ W writtenAsText }{}, omitsZero{}}) {
		requireSameEncoding(t, value)
	}
	for _, f := range []float64{0, math.Copysign(0, -1), 1e-7, 1e-6, 1e-5, 1e20, 1e21, math.NaN(), math.Inf(-1)} {
		requireSameEncoding(t, flat{O: f, F: float32(f), D: f})
	}

	random, taken := rand.New(rand.NewPCG(1, 1)), 0
	float := func() float64 { return random.NormFloat64() * math.Pow10(random.IntN(32)-9) }
	for range 3000 {
		zone := time.FixedZone("", random.IntN(180_000)-90_000) // some zones and years are invalid
		at := time.Unix(random.Int64N(4e11)-1e11, random.Int64N(1e9)).In(zone)
		value := flat{I: int64(random.Uint64()), U: uint16(random.IntN(2)), F: float32(float()), D: float(), B: random.IntN(2) == 0, T: at}
		if requireSameEncoding(t, value) {
			taken++
		}
	}
	require.Greater(t, taken, 1000)
}

func TestTypicalValuesAreEncodedWithoutGarbage(t *testing.T) {
	for _, value := range typicalValues {
		require.True(t, requireSameEncoding(t, value), "%T", value)

		_, stored := For(reflect.TypeOf(value))
		require.Equal(t, 1.0, testing.AllocsPerRun(10, func() { _, _ = stored.Marshal(value) }), "%T", value)
	}
}

const spacedDocument = `{ "T": "2020-01-02T03:04:05.100+00:00", "P" : 1.0, "L": [1e2, 0.25], "M": {"a": 1, "b": 2},
	"N": [{"T": "2020-01-02T03:04:05+02:00", "N": null}] }
`

func TestSpacesAndSpellingsDoNotPreventACanonicalForm(t *testing.T) {
	external, _ := For(reflect.TypeFor[nested]())
	value, canonical, err := external.DecodeCanonical([]byte(spacedDocument))
	require.NoError(t, err)
	require.Equal(t, `{"T":"2020-01-02T03:04:05.1Z","P":1,"L":[100,0.25],"M":{"a":1,"b":2},"N":[{"T":"2020-01-02T03:04:05+02:00","N":null}]}`, string(canonical.For(value)))
}

func TestAModifiedValueHasNoCanonicalForm(t *testing.T) {
	external, _ := For(reflect.TypeFor[nested]())
	for i, modify := range []func(nested){
		func(n nested) { *n.P = 2 },
		func(n nested) { slices.Reverse(n.L) },
		func(n nested) { n.M["a"], n.M["b"] = n.M["b"], n.M["a"] },
		func(n nested) { delete(n.M, "a") },
		func(n nested) { n.N[0].T = n.N[0].T.UTC() },
		func(n nested) { n.N[0].N = []nested{} },
		func(n nested) { n.N[0].N = n.N },
	} {
		value, canonical, err := external.DecodeCanonical([]byte(spacedDocument))
		require.NoError(t, err)
		modify(value.(nested))
		require.Nil(t, canonical.For(value), "case %d", i)
	}
}

// The checksum of a map is a sum over its entries. A weak hash lets two changes cancel out, for some names of the keys.
func TestSwappingTwoValuesOfAMapIsNoticedForAnyKeys(t *testing.T) {
	external, _ := For(reflect.TypeFor[map[string]int]())
	for i := range 2000 {
		first, second := fmt.Sprint("a", i), fmt.Sprint("b", i)
		document := fmt.Appendf(nil, `{%q:1,%q:2}`, first, second)
		value, canonical, err := external.DecodeCanonical(document)
		require.NoError(t, err)
		require.NotNil(t, canonical.For(value))

		entries := value.(map[string]int)
		entries[first], entries[second] = entries[second], entries[first]
		require.Nil(t, canonical.For(value), "%s", document)
	}
}

func TestChangesOfTwoElementsDoNotCancelOut(t *testing.T) {
	external, _ := For(reflect.TypeFor[[]int64]())
	for firstBit := range 64 {
		for secondBit := range 64 {
			value, canonical, err := external.DecodeCanonical([]byte(`[1,2]`))
			require.NoError(t, err)
			require.NotNil(t, canonical.For(value))

			elements := value.([]int64)
			elements[0] ^= 1 << firstBit
			elements[1] ^= 1 << secondBit
			require.Nil(t, canonical.For(value), "%d", elements)
		}
	}
}
