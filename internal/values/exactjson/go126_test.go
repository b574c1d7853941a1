package exactjson

import (
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"reflect"
	"testing"

	"github.com/stretchr/testify/require"
)

type coordinates struct{ X, Y int }

type celsius struct {
	T int `json:"°C"`
}

// aliased has a method that leaves the names to encoding/json.
type aliased celsius

func (a *aliased) UnmarshalJSON(data []byte) error { return json.Unmarshal(data, (*celsius)(a)) }

// converted has a method that also reads the former name.
type converted celsius

func (c *converted) UnmarshalJSON(data []byte) error {
	return errors.Join(json.Unmarshal(data, (*struct{ T int })(c)), json.Unmarshal(data, (*celsius)(c)))
}

// appended is written as a string that cannot be read back.
type appended int

func (appended) AppendText(b []byte) ([]byte, error) { return append(b, "text"...), nil }

// twoTexts has two methods that disagree, and reads the results of both.
type twoTexts struct{ N int }

func (t twoTexts) AppendText(b []byte) ([]byte, error) { return fmt.Append(b, "a", t.N), nil }
func (t twoTexts) MarshalText() ([]byte, error)        { return fmt.Append(nil, "m", t.N), nil }

func (t *twoTexts) UnmarshalText(text []byte) error {
	_, err := fmt.Sscan(string(text[1:]), &t.N)
	return err
}

// amount inherits methods that write only the number.
type amount struct {
	json.Number
	Currency string
}

type namedPointer *int

// withTag returns a struct whose only field P has a tag and a value. Linters would reject most of these tags in a declaration.
func withTag(tag string, value any) any {
	field := reflect.StructField{Name: "P", Type: reflect.TypeOf(value), Tag: reflect.StructTag(fmt.Sprintf("json:%q", tag))}
	v := reflect.New(reflect.StructOf([]reflect.StructField{field})).Elem()
	v.Field(0).Set(reflect.ValueOf(value))
	return v.Interface()
}

type storedJSON interface {
	Marshal(value any) ([]byte, error)
	Unmarshal(data []byte, target any) error
}

// storedEncodings returns the encodings of a value's type in views, and in states.
func storedEncodings(value any) []storedJSON {
	_, stored := For(reflect.TypeOf(value))
	return []storedJSON{stored.ForPrograms(), stored}
}

func unmarshalLike(value any, encoding storedJSON, data string) (any, error) {
	target := reflect.New(reflect.TypeOf(value))
	err := encoding.Unmarshal([]byte(data), target.Interface())
	return target.Elem().Interface(), err
}

func TestWhatGo126StoredIsReadWholeOrRefused(t *testing.T) {
	type namedEmbedded struct {
		coordinates `json:"°"`
	}
	const whole, upgrade = "", "pass an Upgrade"

	for _, c := range []struct {
		value   any
		go126   string
		refusal string
	}{
		{celsius{7}, `{"T":7}`, upgrade},
		{map[string][]*celsius{"a": {{7}}}, `{"a":[{"T":7}]}`, upgrade},
		{struct{ celsius }{celsius{7}}, `{"T":7}`, upgrade},
		{withTag("inner", celsius{7}), `{"inner":{"T":7}}`, upgrade},
		{namedEmbedded{coordinates{1, 2}}, `{"X":1,"Y":2}`, upgrade},
		{aliased{7}, `{"T":7}`, upgrade},
		{converted{7}, `{"T":7}`, whole},
		{converted{0}, `{"T":0}`, whole},
		{withTag("it's", 7), `{"P":7}`, upgrade},
		{withTag(`a"b`, 7), `{"P":7}`, upgrade},
		{withTag(`a\b,omitempty`, 7), `{"P":7}`, upgrade},
		{withTag("नाम", 7), `{"P":7}`, upgrade},
		{withTag("p's", 7), `{"P":7}`, whole},
		{withTag("'ab'", 7), `{"P":7}`, whole},
		{withTag("größe (m^2)", 7), `{"größe (m^2)":7}`, whole},

		{withTag(",embed", coordinates{1, 2}), `{"P":{"X":1,"Y":2}}`, upgrade},
		{withTag(",embed", &coordinates{1, 2}), `{"P":{"X":1,"Y":2}}`, upgrade},
		{withTag(",embed", map[string]int{"a": 1}), `{"P":{"a":1}}`, upgrade},
		{withTag("p,embed", coordinates{1, 2}), `{"p":{"X":1,"Y":2}}`, whole},
		{withTag(",embed", 1), `{"P":1}`, whole},
		{withTag(",inline", coordinates{1, 2}), `{"P":{"X":1,"Y":2}}`, whole},
		{withTag(",format:hex", []byte{0xd7, 0x6d, 0xf8}), `{"P":"1234"}`, "unsupported `format` tag option"},

		{amount{"1", "EUR"}, `{"Number":1,"Currency":"EUR"}`, upgrade},
		{struct{ json.Number }{"1"}, `{"Number":1}`, upgrade},
		{appended(7), `7`, whole},
		{map[appended]int{7: 1}, `{"7":1}`, whole},
		{twoTexts{7}, `"m7"`, whole},

		{withTag(",string", namedPointer(new(7))), `{"P":7}`, upgrade},
		{withTag(",string ", 7), `{"P":7}`, upgrade},
		{withTag(",string ", "s"), `{"P":"s"}`, upgrade},
	} {
		for _, encoding := range storedEncodings(c.value) {
			got, err := unmarshalLike(c.value, encoding, c.go126)
			if c.refusal != whole {
				require.ErrorContains(t, err, c.refusal, "%T as %T", c.value, encoding)
				continue
			}
			require.NoError(t, err, "%T as %T", c.value, encoding)
			require.Equal(t, c.value, got)
		}
	}
}

func TestATypeThatGo126StoredDifferentlyStillRoundTrips(t *testing.T) {
	type takesFormerName struct {
		T     int `json:"°C,omitempty"`
		Other int `json:"T"`
	}
	for _, value := range []any{
		celsius{7},
		takesFormerName{Other: 1},
		withTag("it's", 7),
		withTag(",embed", coordinates{1, 2}),
		withTag(",embed", struct{ P coordinates }{coordinates{1, 2}}),
		withTag(",embed", map[string]int{"P": 1}),
		withTag(",embed", map[string]any{"P": nil}),
		withTag(",embed", map[string]any{"P": map[string]any{"a": 1.0}}),
		withTag(",string ", "s"),
		struct{ json.Number }{"1"},
		twoTexts{7},
		map[float64]int{0.5: 1},
	} {
		for _, encoding := range storedEncodings(value) {
			data, err := encoding.Marshal(value)
			require.NoError(t, err, "%T as %T", value, encoding)
			got, err := unmarshalLike(value, encoding, string(data))
			require.NoError(t, err, "%T as %T", value, encoding)
			require.Equal(t, value, got)
		}
	}
}

// A table keeps the bytes of its topic, which a job that was built with Go 1.26 may have written.
func TestARecordOfATopicIsNotReadAsZero(t *testing.T) {
	external, _ := For(reflect.TypeFor[celsius]())

	_, err := external.Decode([]byte(`{"T":7}`))
	require.ErrorContains(t, err, `has the member "T"`)

	_, _, err = external.DecodeCanonical([]byte(`{"T":7}`))
	require.ErrorContains(t, err, `has the member "T"`)

	var got celsius
	require.NoError(t, external.Unmarshal([]byte(`{"°C":7,"T":1}`), &got))
	require.Equal(t, celsius{7}, got)
}

func TestOtherUnknownMembersAreStillSkipped(t *testing.T) {
	for _, encoding := range storedEncodings(celsius{}) {
		got, err := unmarshalLike(celsius{}, encoding, `{"°C":7,"T":1,"Removed":{"T":2}}`)
		require.NoError(t, err)
		require.Equal(t, celsius{7}, got)
	}
}

func TestAMethodThatGo126IgnoredLosesNoValue(t *testing.T) {
	for _, value := range []any{appended(1), map[appended]int{7: 1}, amount{"1", "EUR"}, []amount{{"1", "EUR"}}} {
		for _, encoding := range storedEncodings(value) {
			_, err := encoding.Marshal(value)
			require.ErrorIs(t, err, ErrChanged, "%T as %T", value, encoding)
		}
	}
}

// streamed has only a method that Go 1.26 ignored, and is read back without one.
type streamed int

func (s streamed) MarshalJSONTo(e *jsontext.Encoder) error {
	return e.WriteToken(jsontext.Int(int64(s)))
}

func TestAMethodThatGo126IgnoredIsAcceptedIfItsResultIsReadBack(t *testing.T) {
	type state struct{ Sum streamed }
	_, stored := For(reflect.TypeFor[state]())
	data, err := stored.Marshal(state{7})
	require.NoError(t, err)
	require.JSONEq(t, `{"Sum":7}`, string(data))
}
