package queries

import (
	"testing"

	"github.com/stretchr/testify/require"
)

type nested struct {
	Name   *string
	Bids   []shortBid
	Counts counts
}

func TestTextRejectsBadColumns(t *testing.T) {
	for data, message := range map[string]string{
		"0|0|1|2|3":     "too few columns",
		"0|0|1|2|3|4|5": "too many columns",
		"0|0|1|2|3|x":   `parsing "x"`,
		"2|0|1|2|3|4":   "length 2",
		"0|-1|1|2|3|4":  "length -1",
		"0|999999999|1": "length 999999999",
	} {
		_, err := text[nested]().Decode([]byte(data), 1)
		require.ErrorContains(t, err, message, data)
	}
	_, err := text[Bid]().Encode(Bid{Extra: "a|b"})
	require.ErrorContains(t, err, `"a|b": must not contain '|'`)
}

func TestTextRestoresEveryColumnOfTheEvents(t *testing.T) {
	requireRestored(t, Person{1, "a", "b", "c", "d", "e", 1 << 62, "f"})
	requireRestored(t, Auction{1, "a", "b", 2, 3, 4, 5, 6, 7, "c"})
	requireRestored(t, Bid{1, 2, -3, "a", "b", 4, "c"})
}

func requireRestored[T any](t *testing.T, event T) {
	t.Helper()
	got, err := text[T]().Decode([]byte(row(event)), 1)
	require.NoError(t, err)
	require.Equal(t, event, got)

	_, err = text[T]().Decode([]byte(row(event, "more")), 1)
	require.ErrorContains(t, err, "too many columns")
}

func FuzzTextRestoresWhatItAccepts(f *testing.F) {
	f.Add("0|0|1|2|3|4")
	f.Add("1||2|1|2|3|4|a|5|6|7|-8||1|2|3|4")
	f.Fuzz(func(t *testing.T, data string) {
		codec := text[nested]()
		value, err := codec.Decode([]byte(data), 1)
		if err != nil {
			return
		}
		encoded, err := codec.Encode(value)
		require.NoError(t, err)
		again, err := codec.Decode(encoded, 1)
		require.NoError(t, err)
		require.Equal(t, value, again)
	})
}
