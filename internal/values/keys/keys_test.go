package keys

import (
	"math"
	"reflect"
	"strconv"
	"testing"
	"time"
	"unicode"

	"github.com/stretchr/testify/require"
)

type name string

type composite struct {
	Names [2]string
	Day   time.Time
	Inner struct {
		On    bool
		Count uint8
	}
	Number int64
}

func requireEncoding[K comparable](t *testing.T, key K, description, want string) {
	t.Helper()
	described, err := Describe(reflect.TypeFor[K]())
	require.NoError(t, err)
	require.Equal(t, description, described)
	data, err := Encode(key)
	require.NoError(t, err)
	require.Equal(t, want, string(data))
	decoded, err := Decode[K](data)
	require.NoError(t, err)
	require.True(t, key == decoded, "%v became %v", key, decoded)
}

// These bytes are stored in Kafka; see docs/internals/format.md.
func TestKeysKeepTheirEncoding(t *testing.T) {
	day := time.Date(2024, time.March, 9, 1, 2, 3, 4_000_000, time.UTC)
	requireEncoding(t, "é,\xff", "string", "é,\xff")
	requireEncoding(t, name(""), "string", "\x00empty\x00")
	requireEncoding(t, int64(math.MinInt64), "int", "-9223372036854775808")
	requireEncoding(t, uint64(math.MaxUint64), "int", "18446744073709551615")
	requireEncoding(t, "", "string", "\x00empty\x00")
	requireEncoding(t, -7, "int", "-7")
	requireEncoding(t, int8(-1), "int", "-1")
	requireEncoding(t, true, "bool", "true")
	requireEncoding(t, day, "time", "2024-03-09T01:02:03.004Z")
	requireEncoding(t, struct{}{}, "[]", "[]")
	requireEncoding(t, composite{Names: [2]string{"é\",]\xff\n", ""}, Day: day, Number: -5},
		"[Names [2 string],Day time,Inner [On bool,Count int],Number int]", `[["\u00e9\",]\xff\n",""],2024-03-09T01:02:03.004Z,[false,0],-5]`)
}

// Stored keys have the quoting of strconv.QuoteToASCII. If a later Go changes that function, the keys must not follow it.
func TestStringsAreQuotedAsInStoredKeys(t *testing.T) {
	requireEncoding(t, [1]string{"\x00\a\v'\\\x7f\x80\u0080\ufffd😀"}, "[1 string]", `["\x00\a\v'\\\x7f\x80\u0080\ufffd\U0001f600"]`)

	for r := rune(0); r <= unicode.MaxRune; r += 1 + r>>12 { // sparser above U+1000
		text := string(r) + string([]byte{byte(r)})
		if got, want := string(appendQuoted(nil, text)), strconv.QuoteToASCII(text); got != want {
			t.Fatalf("got %s, want %s", got, want)
		}
	}
}

func TestOneInstantIsOneKey(t *testing.T) {
	data, err := Encode(time.Unix(0, 0).In(time.FixedZone("east", 3600)))
	require.NoError(t, err)
	require.Equal(t, "1970-01-01T00:00:00Z", string(data))
}

func errorOf[T any](_ T, err error) error { return err }

func TestUnusableKeysAreRefused(t *testing.T) {
	require.ErrorContains(t, errorOf(Describe(reflect.TypeFor[float64]())), "must be a string")
	require.ErrorContains(t, errorOf(Describe(reflect.TypeFor[any]())), "must be a string")
	require.ErrorContains(t, errorOf(Describe(reflect.TypeFor[[1]*int]())), "must be a string")
	require.ErrorContains(t, errorOf(Describe(reflect.TypeFor[struct {
		time.Duration
		_ int
	}]())), "is not exported")
	require.ErrorContains(t, errorOf(Encode(emptyString)), "reserved")
	require.Error(t, errorOf(Encode(time.Date(10000, 1, 1, 0, 0, 0, 0, time.UTC))))
	for _, data := range []string{"", "1", "[1]", "[1,2", "[1,2]]", "[1,2,3]", "[1,128]"} {
		require.ErrorContains(t, errorOf(Decode[[2]int8]([]byte(data))), "is not a [2]int8", data)
	}
}

// A key that survives the round trip shares its bytes with no other key.
func FuzzRoundTrip(f *testing.F) {
	f.Add(`a","b`, `\`, int64(-1), uint32(0))
	f.Add("", "\x00empty\x00\xc3", int64(math.MaxInt64), uint32(math.MaxUint32))
	f.Fuzz(func(t *testing.T, a, b string, number int64, seconds uint32) {
		key := composite{Names: [2]string{a, b}, Number: number, Day: time.Unix(int64(seconds), number%1e9).UTC()}
		data, err := Encode(key)
		require.NoError(t, err)
		decoded, err := Decode[composite](data)
		require.NoError(t, err)
		require.True(t, key == decoded, "%v became %v", key, decoded)
	})
}

// Decode never panics, and what it accepts is a key like any other.
func FuzzDecode(f *testing.F) {
	for _, seed := range []string{`[["a",""],2024-03-09T01:02:03Z,[true,1],-5]`, `[["a",""],2024-03-09T01:02:03+01:00,[T,01],+5]`, `[['a',"`, "[["} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		key, err := Decode[composite](data)
		if err != nil {
			return
		}
		if data, err = Encode(key); err != nil { // an offset can move a time out of the years 0 to 9999
			return
		}
		again, err := Decode[composite](data)
		require.NoError(t, err)
		key.Day = key.Day.UTC()
		require.True(t, key == again, "%v became %v", key, again)
	})
}

func TestKeysLeaveLittleGarbage(t *testing.T) {
	require.Zero(t, testing.AllocsPerRun(10, func() {
		_, _ = Decode[string]("account")
		_, _ = Decode[int64]("123456")
		_, _ = Decode[int]("123456")
	}))

	key := composite{Names: [2]string{"shop", "item"}, Number: 123456}
	require.LessOrEqual(t, testing.AllocsPerRun(10, func() { _, _ = Encode(key) }), 2.0)
}
