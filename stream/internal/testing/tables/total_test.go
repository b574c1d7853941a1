package tables

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// upperKeys is a key codec whose bytes differ from the default's.
var upperKeys = flow.NewCodec("upper", 1, func(s string) ([]byte, error) { return []byte(strings.ToUpper(s)), nil },
	func(data []byte) (string, error) { return strings.ToLower(string(data)), nil })

func TestATotalTakesEachEventAtOnceUnlessGraceMakesItLate(t *testing.T) {
	streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
		for _, c := range []struct {
			source     stream.Source[string]
			want, late string
		}{
			{want: "a=1 b=1 a=2 a=3"},
			{source: stream.Source[string]{Wait: time.Hour}, want: "a=1 b=1 a=2 a=3"},
			{source: stream.Source[string]{Grace: time.Minute}, want: "a=1 b=1 a=2", late: "n a2"},
		} {
			j := stream.NewJob("j", stream.Config{})
			stream.Total("n", keyed(stream.From(j, "visits", c.source)), streamtest.CountWord).ToTopic("out")
			d := streamtest.DriverOf(t, j)
			streamtest.SendScript(t, d, "visits", "a1 b999000 a998999 a2")
			require.Equal(t, c.want, changeRows[int64](t, d, "visits", ""))
			require.Equal(t, c.late, strings.Join(streamtest.MissedBy(d.Late()), ","))

			description, err := streamtest.Describe(j)
			require.NoError(t, err)
			require.False(t, slices.ContainsFunc(description.Steps, func(s definition.Step) bool { return s.WaitsForTime }))
		}
	})
}

func TestATotalRepeatsNoValueAndUndoesAFailedEvent(t *testing.T) {
	collect := func(all *streamtest.ProtoText, e stream.Event[string]) (*streamtest.ProtoText, error) {
		if all == nil {
			all = new(streamtest.ProtoText)
		}
		if !strings.Contains(all.GetText(), e.Value) {
			all.Append(e.Value)
		}
		if e.Value == "bad" {
			return all, errors.New("a bad word")
		}
		return all, nil
	}

	for _, deadLetters := range []bool{false, true} {
		j := stream.NewJob("j", stream.Config{DeadLetters: deadLetters})
		stream.Total("all", stream.ByRecordKey(streamtest.WordsOf(j, "in", 0)), collect, stream.StateCodec(streamtest.ProtoTexts)).ToTopic("out")
		d := streamtest.DriverOf(t, j)
		require.Equal(t, "k=&{a}", changeRows[*streamtest.ProtoText](t, d, "in", "k=a k=a"))

		err := d.SendRecords(streamtest.RowRecords("in", 0, "k=bad")...)
		if !deadLetters {
			require.ErrorContains(t, err, "a bad word")
			continue
		}
		require.Len(t, d.DeadLetters(), 1)
		require.Equal(t, "k=&{ac}", changeRows[*streamtest.ProtoText](t, d, "in", "k=c"))
	}
}

func TestATotalOfATablesChangesSkipsNone(t *testing.T) {
	j := stream.NewJob("j", stream.Config{DeadLetters: true})
	stream.Total("longest", stream.ByRecordKey(streamtest.WordTableOf(j, "in").Rows()), func(longest int, e stream.Event[streamtest.WordRow]) (int, error) {
		return max(longest, len(*e.Value.Value)), nil
	}).ToTopic("out")
	d := streamtest.DriverOf(t, j)
	require.Equal(t, "k=2", changeRows[int](t, d, "in", "k=aa k=a"))
	require.ErrorContains(t, d.SendRecords(streamtest.RowRecords("in", 0, "k")...), "nil pointer")
	require.Empty(t, d.DeadLetters())
}

func TestDerivedTablesKeepTheCodecOfTheirKeys(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	coded := stream.FromTable(j, "in", stream.TableTopic[string, string]{KeyCodec: upperKeys})
	stream.Total("n", stream.ByDecodedKey(streamtest.WordsOf(j, "in", 0), upperKeys), streamtest.CountWord).ToTopic("total")
	stream.MapTable(coded, streamtest.Shout).ToTopic("mapped")
	stream.OuterJoinTables("both", streamtest.WordTableOf(j, "other"), coded).ToTopic("joined")

	d := streamtest.DriverOf(t, j)
	require.NoError(t, d.SendRecords(streamtest.RowRecords("in", 0, "K=a")...))
	for _, topic := range []string{"total", "mapped", "joined"} {
		require.Equal(t, "K", string(streamtest.UnreadRecords(d, topic)[0].Key), topic)
	}
}

func TestMistakesInTheArgumentsOfTableOperationsAreReported(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	events, table := stream.ByRecordKey(streamtest.WordsOf(j, "events", 0)), streamtest.WordTableOf(j, "in")
	stream.Total[string, string, int]("a", events, nil).ToTopic("a")
	stream.Total("b", events, streamtest.CountWord, stream.StateCodec(streamtest.ProtoTexts), stream.Collections(flow.NewMap[string]("m", flow.Bytes()))).ToTopic("b")
	stream.Total("c", events, func(p streamtest.ProtoText, _ stream.Event[string]) (streamtest.ProtoText, error) { return p, nil }).ToTopic("c")
	stream.MapTable[string, string, int](table, nil).ToTopic("d")
	longestByInitial(table, 0).ToTopic("e")
	stream.Top[string, string, string, int]("f", table, 1, streamtest.ByInitial, nil).ToTopic("f")
	stream.Top("g", table, 1, func(_, _ string) (float64, bool) { return 0, true }, strings.ToLower).ToTopic("g")
	stream.OuterJoinTables("h", table, streamtest.WordTableOf(stream.NewJob("other", stream.Config{}), "in"))

	_, err := j.Describe()
	for _, want := range []string{
		"Total a", `"b": StateCodec`, `"b": Collections`, `"c" cannot store`, "MapTable: the function", "Top top: n is 0; it must be at least 1",
		"Top f", `"g": key type float64`, `belongs to job "other"`, "nothing consumes the result of OuterJoinTables",
	} {
		require.ErrorContains(t, err, want)
	}
}

func TestATotalDeletesItsKeyOnlyWithErrDeleteKey(t *testing.T) {
	j := stream.NewJob("j", stream.Config{DeadLetters: true})
	stream.Total("all", stream.ByRecordKey(streamtest.WordsOf(j, "in", 0)), func(all []string, e stream.Event[string]) ([]string, error) {
		switch e.Value {
		case "delete":
			return all, stream.ErrDeleteKey
		case "nil":
			return nil, nil
		}
		return append(all, e.Value), nil
	}).ToTopic("out")

	d := streamtest.DriverOf(t, j)
	require.Equal(t, "k=[a] k k=[b] k=[] k", changeRows[[]string](t, d, "in", "k=delete k=a k=delete k=delete k=b k=nil k=delete"))
	require.Empty(t, d.DeadLetters())
}

func TestErrDeleteKeyIsAnOrdinaryErrorBeforeATotal(t *testing.T) {
	j := stream.NewJob("j", stream.Config{DeadLetters: true})
	words := stream.TryMap(streamtest.WordsOf(j, "in", 0), func(e stream.Event[string]) (string, error) {
		if e.Value == "delete" {
			return "", stream.ErrDeleteKey
		}
		return e.Value, nil
	})
	stream.Total("n", stream.ByRecordKey(words), func(n int, _ stream.Event[string]) (int, error) { return n + 1, nil }).ToTopic("out")

	d := streamtest.DriverOf(t, j)
	require.Equal(t, "k=1 k=2", changeRows[int](t, d, "in", "k=a k=delete k=b"))
	require.Len(t, d.DeadLetters(), 1)
}
