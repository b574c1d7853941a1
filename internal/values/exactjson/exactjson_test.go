package exactjson

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/big"
	"net"
	"net/netip"
	"reflect"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

type cents int

func (c *cents) UnmarshalJSON(data []byte) error {
	amount, err := strconv.ParseFloat(string(data), 64)
	*c = cents(amount * 100)
	return err
}

type lenient int

func (l *lenient) UnmarshalJSON(data []byte) error {
	return json.Unmarshal([]byte(strings.Trim(string(data), `"`)), (*int)(l))
}

type seconds struct{ time.Time }

func (s *seconds) UnmarshalJSON(data []byte) error {
	n, err := strconv.ParseInt(string(data), 10, 64)
	s.Time = time.Unix(n, 0)
	return err
}

type nullTime struct {
	time.Time
	Valid bool
}

func (n nullTime) MarshalJSON() ([]byte, error) {
	if !n.Valid {
		return []byte("null"), nil
	}
	return n.Time.MarshalJSON()
}

func (n *nullTime) UnmarshalJSON(data []byte) error {
	n.Valid = string(data) != "null"
	return n.Time.UnmarshalJSON(data)
}

type rounded float64

func (r rounded) MarshalJSON() ([]byte, error) { return fmt.Appendf(nil, "%.1f", r), nil }

type cached struct {
	text string
	uses int
}

func (c cached) MarshalText() ([]byte, error) { return []byte(c.text), nil }
func (c *cached) UnmarshalText(data []byte) error {
	c.text = string(data)
	return nil
}

type keyed[K any] struct {
	Key  K      `stream:"key"`
	Note string `json:",omitempty"`
}

type (
	order    struct{ ID int }
	customer struct{ ID int }
	reading  struct {
		time.Time
		Watts int
	}
)

func TestAValueIsKeptOrRefused(t *testing.T) {
	now := time.Now()
	for _, c := range []struct {
		value            any
		external, stored string // a part of the error
	}{
		{value: []lenient{0, 7}},
		{value: struct{ Price cents }{}},
		{value: []nullTime{{}, {now, true}}},
		{value: []cached{{"a", 3}}},
		{value: map[time.Time]net.IP{now: {192, 0, 2, 1}}},
		{value: map[netip.Addr]*big.Rat{netip.IPv6Loopback(): big.NewRat(2, 6)}},
		{value: struct{ A, B *big.Int }{new(big.Int), big.NewInt(5)}},
		{value: []big.Int{*big.NewInt(5)}},
		{value: map[string]any{"list": []any{"a", true}, "f": 1e30, "nil": nil}},
		{map[string]any{"n": 1}, "", "$[] (int) would come back as float64"},
		{[]any{order{2}}, "", "would come back as map"},
		{[]any{now}, "", "would come back as string"},
		{value: struct{ time.Time }{now}},
		{value: struct {
			A order
			B customer
		}{order{1}, customer{2}}},
		{value: struct {
			At    time.Time
			Watts int
		}{now, 1}},
		{value: struct {
			N     lenient
			Empty []int `json:",omitempty"`
			Err   error `json:"-"`
			Raw   json.RawMessage
			cache int
		}{1, []int{}, errors.New("x"), json.RawMessage(`"\ufffd"`), 2}},
		{struct{ Price cents }{1250}, "$.Price (exactjson.cents) would change", "would change"},
		{[]any{cents(1)}, "$[] (exactjson.cents)", "would change"},
		{seconds{now}, "", "cannot be read back"},
		{rounded(1.23), "", "would change"},
		{reading{now, 60}, "$.Watts would be lost", "$.Watts would be lost"},
		{&struct{ reading }{reading{now, 60}}, "$.Watts would be lost", "give the embedded field a name"},
		{struct {
			order
			customer
		}{order{1}, customer{2}}, "two fields", "two fields"},
		{struct{ N big.Int }{*big.NewInt(5)}, "use a *big.Int", "use a *big.Int"},
		{struct{ Err error }{errors.New("x")}, "no exported fields", "no exported fields"},
		{[]any{1<<60 + 1}, "", "use a concrete type"},
		{map[string]int{"\xff": 1}, "UTF-8", "UTF-8"},
		{cached{text: "\xff"}, "UTF-8", "UTF-8"},
		{keyed[string]{"\xff", "\xff"}, "UTF-8", "UTF-8"},
	} {
		check := func(marshal func(any) ([]byte, error), want string) {
			data, err := marshal(c.value)
			if want != "" {
				assert.ErrorContains(t, err, want, "%T", c.value)
			} else if assert.NoError(t, err) {
				standard, _ := json.Marshal(c.value)
				assert.Equal(t, standard, data)
			}
		}
		external, stored := For(reflect.TypeOf(c.value))
		check(external.Marshal, c.external)
		check(stored.Marshal, c.stored)
	}
}

func TestAnErrorOfAMethodStaysRecognizable(t *testing.T) {
	_, stored := For(reflect.TypeFor[seconds]())
	_, err := stored.Marshal(seconds{})
	require.ErrorIs(t, err, strconv.ErrSyntax)
}

type document struct {
	order
	Trade  int `json:"t"`
	Name   string
	Own    cached
	Raw    json.RawMessage
	Any    any
	Parts  map[string][]*document
	Window keyed[string]
}

var documents = map[string]any{ // a document, or a part of the error
	"\ufeff" + `{"NAME":"é\ud83d\ude00\\ud800\ufffd"}`:           document{Name: "é😀\\ud800\ufffd"},
	`{"t":1,"T":2,"ID":3,"id":"x"}`:                              document{Trade: 1, order: order{3}},
	` { "T" : [ ] , "\u0074" : null } `:                          document{},
	`{"parts":{"a":[null,{"t":1,"T":2}]},"any":1}`:               document{Parts: map[string][]*document{"a": {nil, {Trade: 1}}}, Any: 1.0},
	"{\"other\":\"\xfc\",\"\xfc\":1,\"raw\":\"\xfc\"}":           document{Raw: json.RawMessage("\"\xfc\"")},
	"{\"Name\":\"a\",\"name\":\"\xfc\"}":                         document{Name: "a"},
	`{"any":[1,1e30,9007199254740992,{"id":-9007199254740993}]}`: document{Any: []any{1.0, 1e30, float64(1 << 53), map[string]any{"id": json.Number("-9007199254740993")}}},
	`{"Window":{"Key":{"base64":"/w=="}}}`:                       document{Window: keyed[string]{Key: "\xff"}},
	`{"Name":{"base64":"/w=="}}`:                                 "cannot unmarshal",
	"{\"name\":\"M\xfcller\"}":                                   document{Name: "M\xfcller"},
	"{\"own\":\"\xfc\"}":                                         "UTF-8",
	"{\"parts\":{\"\xfc\":[]}}":                                  document{Parts: map[string][]*document{"\xfc": {}}},
	`{"any":["\ud83d"]}`:                                         document{Any: []any{"\xed\xa0\xbd"}},
	`{"name":"\ude00\ud83d"}`:                                    document{Name: "\xed\xb8\x80\xed\xa0\xbd"},
	"null\n":                                                     "read a *exactjson.document",
	`{"t":1,"T":}`:                                               "invalid character",
	"":                                                           "unexpected end",
}

func TestDocumentsOfOtherProducers(t *testing.T) {
	external, _ := For(reflect.TypeFor[document]())
	for data, want := range documents {
		var got document
		err := external.Unmarshal([]byte(data), &got)
		if message, ok := want.(string); ok {
			assert.ErrorContains(t, err, message, data)
		} else if assert.NoError(t, err, data) {
			assert.Equal(t, want, got, data)
		}
	}
}

func TestTwoFieldsMayDifferOnlyInLetterCase(t *testing.T) {
	var got struct {
		Trade int `json:"t"`
		Time  int `json:"T"`
	}
	external, _ := For(reflect.TypeOf(got))
	require.NoError(t, external.Unmarshal([]byte(`{"T":2,"t":1}`), &got))
	require.Equal(t, []int{1, 2}, []int{got.Trade, got.Time})
}

func FuzzUnmarshal(f *testing.F) {
	for data := range documents {
		f.Add([]byte(data))
	}
	external, stored := For(reflect.TypeFor[document]())
	f.Fuzz(func(t *testing.T, data []byte) {
		var first, second document
		if external.Unmarshal(data, &first) != nil {
			return
		}
		if forwarded := normalize(data, external.root); forwarded != nil {
			require.NoError(t, stored.Unmarshal(forwarded, &second))
			require.Equal(t, first, second)
		}
		_, err := external.Marshal(first)
		if !errors.Is(err, ErrInvalidUTF8) || !HasInvalidText(data) {
			require.NoError(t, err)
		}
	})
}

func FuzzText(f *testing.F) {
	f.Add("\xfc\"\\\n\x00\\")
	f.Add(`"\ud83d\ude00\u00e4\u0000\"\\\/\b\f\n\r\t"`)
	type texts struct {
		Map map[string][]string
		Raw json.RawMessage
	}
	_, stored := For(reflect.TypeFor[texts]())
	f.Fuzz(func(t *testing.T, text string) {
		var standard string
		if data := []byte(text); !HasInvalidText(data) && json.Unmarshal(data, &standard) == nil && standard != "" {
			require.Equal(t, standard, string(unquote([]byte(strings.TrimSpace(text)))))
		}
		value := texts{map[string][]string{text: {text}}, json.RawMessage(`"\ufffd"`)}
		data, err := stored.MarshalVerbatim(value)
		require.NoError(t, err)
		var got texts
		require.NoError(t, stored.Unmarshal(data, &got))
		require.Equal(t, value, got)
	})
}

// These bytes are stored in Kafka; see docs/internals/format.md.
func TestBinaryKeysKeepTheirEncoding(t *testing.T) {
	type nested = map[int][]*keyed[[2]string]
	value := nested{1: {{Key: [2]string{"a", "\x00\x80"}}}}
	_, stored := For(reflect.TypeOf(value))
	data, err := stored.Marshal(value)
	require.NoError(t, err)
	require.Equal(t, `{"1":[{"Key":["a",{"base64":"AIA="}]}]}`, string(data))
	require.Error(t, json.Unmarshal(data, new(nested)), "a reader that knows no binary keys must not misread it")
	var got nested
	require.NoError(t, stored.Unmarshal(data, &got))
	require.Equal(t, value, got)
}

func BenchmarkPlainType(b *testing.B) {
	type sale struct {
		ID, Price     int64
		Shop, Product string
		At            time.Time
	}
	data := []byte(`{"id":123456789,"price":1250,"shop":"north","product":"green tea, loose, 250 g","at":"2025-05-01T12:00:00Z"}`)
	external, _ := For(reflect.TypeFor[sale]())
	for name, unmarshal := range map[string]func([]byte, any) error{"standard": json.Unmarshal, "exact": external.Unmarshal} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				_ = unmarshal(data, new(sale))
			}
		})
	}
}
