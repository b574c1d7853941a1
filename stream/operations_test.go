package stream_test

import (
	"errors"
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

func TestStatelessOperationsKeepKeysTimesAndHeaders(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	words := streamtest.WordsOf(j, "words", 0).Filter(func(s string) bool { return s != "skip" })
	lengths := stream.Map(words, func(s string) int { return len(s) })
	twice := stream.FlatMap(lengths, func(e stream.Event[int]) ([]int, error) { return []int{e.Value, -e.Value}, nil })
	stream.Merge(twice, lengths, lengths).To("numbers", nil, nil)
	stream.TryMap(words, func(e stream.Event[string]) ([]byte, error) {
		return fmt.Appendf(nil, "%s %s %v", e.Key, e.Headers[0].Value, e.Time), nil
	}).To("text", flow.Bytes(), func(b []byte) []byte { return b[:3] })

	d, e := streamtest.DriverOf(t, j), streamtest.Word("k", "four", 1)
	e.Headers = []kgo.RecordHeader{{Key: "h", Value: []byte("v")}}
	require.NoError(t, stream.SendEvents(d, "words", streamtest.Word("k", "skip", 0), e))
	var numbers []int
	for _, got := range streamtest.ResultsOf[int](t, d, "numbers") {
		require.Equal(t, stream.Event[int]{Value: got.Value, Key: e.Key, Time: e.Time, Headers: e.Headers}, got)
		numbers = append(numbers, got.Value)
	}
	require.Equal(t, []int{4, -4, 4, 4}, numbers)
	require.Equal(t, []stream.Event[[]byte]{{Value: []byte("k v 2024-03-09 00:00:01 +0000 UTC"), Key: []byte("k v"), Time: e.Time, Headers: e.Headers}}, streamtest.ResultsOf[[]byte](t, d, "text"))
	require.Empty(t, streamtest.ResultsOf[int](t, d, "numbers"), "results are returned once")
}

func TestLinksCarryOnlyTheUsersHeaders(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	first := stream.Fold("first", stream.By(streamtest.WordsOf(j, "words", 0), streamtest.FirstLetter), streamtest.Concatenate, nil)
	keyed := stream.By(stream.Fold("second", stream.ByRecordKey(first), streamtest.Concatenate, nil), streamtest.FirstLetter)
	stream.Map(stream.Join("pairs", keyed, keyed, stream.Within{}), func(p stream.Pair[string, string]) string { return *p.Left + *p.Right }).To("out", nil, nil)
	d, e := streamtest.DriverOf(t, j), streamtest.Word("k", "ab", 1)
	e.Headers = []kgo.RecordHeader{{Key: "h", Value: []byte("v")}}
	require.NoError(t, errors.Join(stream.SendEvents(d, "words", e), d.EndInput()))
	require.Equal(t, []stream.Event[string]{{Value: "abab", Key: []byte("a"), Time: e.Time, Headers: e.Headers}}, streamtest.ResultsOf[string](t, d, "out"))
}

func TestEveryWindowType(t *testing.T) {
	const day = 24 * 60 * 60
	zone, err := time.LoadLocation("Europe/Athens")
	require.NoError(t, err)
	for name, c := range map[string]struct {
		windows window.Windows
		want    [][4]int // start, end, count, and the event's time rounded up
	}{
		"tumbling": {window.Tumbling(10*time.Second, 0), [][4]int{{0, 10, 2, 10}, {10, 20, 1, 20}}},
		"hopping":  {window.Hopping(20*time.Second, 10*time.Second, 0), [][4]int{{-10, 10, 2, 10}, {0, 20, 3, 20}, {10, 30, 1, 30}}},
		"sessions": {window.Sessions(3*time.Second, 0), [][4]int{{1, 1, 1, 1}, {7, 10, 2, 10}}},
		"days":     {window.Days(zone, 0), [][4]int{{-7200, day - 7200, 3, day - 7200}}},
		"weeks":    {window.Weeks(time.UTC, time.Monday, 0), [][4]int{{-5 * day, 2 * day, 3, 2 * day}}},
		"months":   {window.Months(time.UTC, 0), [][4]int{{-8 * day, 23 * day, 3, 23 * day}}},
	} {
		t.Run(name, func(t *testing.T) {
			j := stream.NewJob("j", stream.Config{})
			words := streamtest.WordsOf(j, "words", 5*time.Second)
			for how, keyed := range map[string]stream.Keyed[string, string]{"direct": stream.ByRecordKey(words), "linked": stream.By(words, streamtest.FirstLetter)} {
				stream.Count("count-"+how, keyed, c.windows).To("count-"+how, nil, nil)
				stream.Aggregate("sum-"+how, keyed, c.windows, func(n int64, _ stream.Event[string]) (int64, error) { return n + 1, nil }).To("sum-"+how, nil, nil)
			}
			d := streamtest.DriverOf(t, j)
			require.NoError(t, errors.Join(stream.SendEvents(d, "words", streamtest.Word("a", "a", 1), streamtest.Word("a", "a", 10), streamtest.Word("a", "a", 7)), d.AdvanceTo(streamtest.Second(40*day))))
			for _, topic := range []string{"count-direct", "count-linked", "sum-direct", "sum-linked"} {
				var got [][4]int
				seconds := func(at time.Time) int { return int(at.Sub(streamtest.Second(0)).Round(time.Second).Seconds()) }
				for _, e := range streamtest.ResultsOf[streamtest.WordCount](t, d, topic) {
					require.Equal(t, "a a", e.Value.Key+" "+string(e.Key))
					got = append(got, [4]int{seconds(e.Value.Start), seconds(e.Value.End), int(e.Value.Value), seconds(e.Time)})
				}
				require.Equal(t, c.want, got, topic)
			}
			require.Empty(t, d.Late())
		})
	}
}

func TestAWindowWaitsForTheGracePeriod(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	stream.Count("count", stream.By(streamtest.WordsOf(j, "words", 5*time.Second), streamtest.FirstLetter), window.Tumbling(10*time.Second, 0)).To("out", nil, nil)
	d := streamtest.DriverOf(t, j)
	require.NoError(t, errors.Join(stream.SendEvents(d, "words", streamtest.Word("", "a", 1)), d.AdvanceTo(streamtest.Second(15).Add(-time.Millisecond))))
	require.Empty(t, streamtest.ValuesOf[streamtest.WordCount](t, d, "out"))
	require.NoError(t, d.AdvanceTo(streamtest.Second(15)))
	require.Equal(t, []streamtest.WordCount{{Key: "a", Start: streamtest.Second(0), End: streamtest.Second(10), Value: 1}}, streamtest.ValuesOf[streamtest.WordCount](t, d, "out"))
}

// eachKindOfFold runs a test for a fold that reads its source or a link, in time order or not.
func eachKindOfFold(t *testing.T, fold func(*streamtest.WordKey, stream.Event[string]) error, timer func(*streamtest.WordKey, string) error, test func(*testing.T, *stream.TestDriver)) {
	for i, name := range []string{"direct", "linked", "direct in any order", "linked in any order"} {
		t.Run(name, func(t *testing.T) {
			j := stream.NewJob("j", stream.Config{})
			words := streamtest.WordsOf(j, "words", 5*time.Second)
			by := []func(stream.Stream[string]) stream.Keyed[string, string]{stream.ByRecordKey[string],
				func(s stream.Stream[string]) stream.Keyed[string, string] {
					return stream.By(s, streamtest.FirstLetter)
				}}[i%2]
			stream.Fold("fold", by(words), fold, timer, []stream.StepOption{stream.AnyOrder()}[:i/2]...).To("out", nil, nil)
			test(t, streamtest.DriverOf(t, j))
		})
	}
}

func TestATimerFiresAfterAllEarlierEvents(t *testing.T) {
	eachKindOfFold(t, func(k *streamtest.WordKey, e stream.Event[string]) error {
		if e.Time.Before(streamtest.Second(10)) {
			k.State += "x"
			k.SetTimer("report", streamtest.Second(10))
			k.SetTimer("canceled", streamtest.Second(11))
			k.CancelTimer("canceled")
		}
		return nil
	}, func(k *streamtest.WordKey, name string) error {
		k.Emit(name + " " + k.State)
		return nil
	}, func(t *testing.T, d *stream.TestDriver) {
		for _, at := range []int{1, 14, 9, 16} {
			require.NoError(t, stream.SendEvents(d, "words", streamtest.Word("a", "a", at)))
		}
		require.Equal(t, []stream.Event[string]{streamtest.Word("a", "report xx", 10)}, streamtest.ResultsOf[string](t, d, "out"))
	})
}

func TestATimerInThePastHasTheTimeOfItsCall(t *testing.T) {
	eachKindOfFold(t, func(k *streamtest.WordKey, _ stream.Event[string]) error {
		k.SetTimer("past", streamtest.Second(1))
		return nil
	}, func(k *streamtest.WordKey, name string) error {
		k.Emit(name)
		return nil
	}, func(t *testing.T, d *stream.TestDriver) {
		require.NoError(t, errors.Join(d.AdvanceTo(streamtest.Second(10)), stream.SendEvents(d, "words", streamtest.Word("a", "a", 7)), d.EndInput()))
		require.Equal(t, []stream.Event[string]{streamtest.Word("a", "past", 7)}, streamtest.ResultsOf[string](t, d, "out"))
	})
}

func TestExpiryAndLateEventsLeaveNoState(t *testing.T) {
	eachKindOfFold(t, func(k *streamtest.WordKey, e stream.Event[string]) error {
		k.Emit(fmt.Sprint(k.Key, " ", k.Exists()))
		k.ExpireAt(streamtest.Second(10))
		return nil
	}, nil, func(t *testing.T, d *stream.TestDriver) {
		for _, e := range []stream.Event[string]{streamtest.Word("a", "a", 1), streamtest.Word("c", "c", 14), streamtest.Word("a", "a", 9), streamtest.Word("b", "b", 2), streamtest.Word("c", "c", 30), streamtest.Word("a", "a", 31), streamtest.Word("b", "b", 32)} {
			require.NoError(t, stream.SendEvents(d, "words", e))
		}
		require.NoError(t, d.EndInput())
		require.ElementsMatch(t, []string{"a false", "c false", "a true", "c false", "a false", "b false"}, streamtest.ValuesOf[string](t, d, "out"))
		require.Equal(t, []string{`"b"`}, streamtest.RecordValues(d.Late()))
	})
}

func TestSetTimerNeedsATimerFunction(t *testing.T) {
	eachKindOfFold(t, func(k *streamtest.WordKey, _ stream.Event[string]) error {
		k.SetTimer("t", streamtest.Second(1000))
		return nil
	}, nil, func(t *testing.T, d *stream.TestDriver) {
		require.ErrorContains(t, errors.Join(stream.SendEvents(d, "words", streamtest.Word("a", "a", 1)), d.AdvanceTo(streamtest.Second(10))), `SetTimer("t"): the fold has no timer function`)
	})
}

func TestAFoldHasCollectionsAndAStateCodec(t *testing.T) {
	seen := flow.NewMap[string]("seen", flow.JSON[bool](1))
	type total struct{ n int } // JSON would lose it
	codec := flow.NewCodec("total", 1, func(s total) ([]byte, error) { return []byte(strconv.Itoa(s.n)), nil }, func(data []byte) (s total, err error) {
		s.n, err = strconv.Atoi(string(data))
		return s, err
	})
	j := stream.NewJob("j", stream.Config{})
	stream.Fold("distinct", stream.By(streamtest.WordsOf(j, "words", 0), func(string) struct{} { return struct{}{} }), func(k *stream.Key[struct{}, total, [2]int], e stream.Event[string]) error {
		seen.Of(k).Put(e.Value, true)
		k.State.n++
		k.Emit([2]int{k.State.n, seen.Of(k).Len()})
		return nil
	}, nil, stream.Collections(seen), stream.StateCodec(codec)).To("out", nil, nil)
	d := streamtest.DriverOf(t, j)
	require.NoError(t, errors.Join(stream.Send(d, "words", "a", "b", "a"), d.EndInput()))
	require.Equal(t, [][2]int{{1, 1}, {2, 2}, {3, 2}}, streamtest.ValuesOf[[2]int](t, d, "out"))
}

func TestJoinsEmitPairsAndUnmatchedEvents(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	left, right, within := stream.ByRecordKey(streamtest.WordsOf(j, "left", 0)), stream.ByRecordKey(streamtest.WordsOf(j, "right", 0)), stream.Within{Before: time.Second, After: 2 * time.Second}
	stream.Map(stream.Join("inner", left, right, within), streamtest.PairText).To("inner", nil, nil)
	stream.Map(stream.LeftJoin("left", left, right, within), streamtest.PairText).To("lefts", nil, nil)
	stream.Map(stream.OuterJoin("outer", left, right, within), streamtest.PairText).To("outer", nil, nil)
	d := streamtest.DriverOf(t, j)
	require.NoError(t, errors.Join(stream.SendEvents(d, "left", streamtest.Word("k", "l5", 5), streamtest.Word("k", "l20", 20)),
		stream.SendEvents(d, "right", streamtest.Word("k", "r3", 3), streamtest.Word("k", "r4", 4), streamtest.Word("k", "r7", 7), streamtest.Word("other", "r20", 20)), d.EndInput()))
	want := []stream.Event[string]{streamtest.Word("k", `["l5","r4"]`, 5), streamtest.Word("k", `["l5","r7"]`, 7), streamtest.Word("k", `["l20",null]`, 20), streamtest.Word("k", `[null,"r3"]`, 3), streamtest.Word("other", `[null,"r20"]`, 20)}
	require.ElementsMatch(t, want[:2], streamtest.ResultsOf[string](t, d, "inner"))
	require.ElementsMatch(t, want[:3], streamtest.ResultsOf[string](t, d, "lefts"))
	require.ElementsMatch(t, want, streamtest.ResultsOf[string](t, d, "outer"))
}

func TestTheOrderOfPairsDoesNotDependOnWhichSideCameFirst(t *testing.T) {
	var results [2][]string
	for i, topics := range [][]string{{"left", "right"}, {"right", "left"}} {
		j := stream.NewJob("j", stream.Config{})
		pairs := stream.Join("pairs", stream.ByRecordKey(streamtest.WordsOf(j, "left", 0)), stream.ByRecordKey(streamtest.WordsOf(j, "right", 0)), stream.Within{})
		stream.Fold("all", stream.ByRecordKey(stream.Map(pairs, streamtest.PairText)), streamtest.Concatenate, nil).To("out", nil, nil)
		d := streamtest.DriverOf(t, j)
		for _, topic := range topics {
			require.NoError(t, stream.SendEvents(d, topic, streamtest.Word("k", "1", 1), streamtest.Word("k", "2", 1)))
		}
		require.NoError(t, d.EndInput())
		results[i] = streamtest.ValuesOf[string](t, d, "out")
	}
	require.Len(t, results[0], 4)
	require.Equal(t, results[0], results[1])
}

func TestAsOfSeesRowsOfTheSameTimeInTheOrderOfMerge(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	table := stream.Merge(streamtest.WordsOf(j, "rows", 0), streamtest.WordsOf(j, "corrections", 0))
	pairs := stream.AsOf("lookup", stream.ByRecordKey(streamtest.WordsOf(j, "events", 0)), stream.ByRecordKey(table), func(row string) bool { return row == "" })
	stream.Map(pairs, streamtest.PairText).To("out", nil, nil)
	d := streamtest.DriverOf(t, j)
	require.NoError(t, stream.SendEvents(d, "events", streamtest.Word("k", "1", 1), streamtest.Word("k", "2", 2), streamtest.Word("k", "3", 3), streamtest.Word("k", "4", 4), streamtest.Word("k", "5", 5)))
	require.Empty(t, streamtest.ValuesOf[string](t, d, "out"), "the table's time has not passed them")
	require.NoError(t, errors.Join(stream.SendEvents(d, "corrections", streamtest.Word("k", "corrected", 3)),
		stream.SendEvents(d, "rows", streamtest.Word("k", "old", 2), streamtest.Word("k", "new", 2), streamtest.Word("k", "wrong", 3), streamtest.Word("k", "", 4), streamtest.Word("k", "back", 5)), d.EndInput()))
	require.Equal(t, []string{`["1",null]`, `["2","new"]`, `["3","corrected"]`, `["4",null]`, `["5","back"]`}, streamtest.ValuesOf[string](t, d, "out"))
}

func TestALateRecordNamesEachStepOnceAndStillReachesStatelessOutputs(t *testing.T) {
	for _, linked := range []bool{false, true} {
		j := stream.NewJob("j", stream.Config{})
		words := streamtest.WordsOf(j, "words", time.Second)
		words.To("copy", nil, nil)
		direct := stream.ByRecordKey(words.Filter(func(s string) bool { return s != "filtered" }))
		stream.Count("count", direct, window.Tumbling(time.Minute, 0)).To("counts", nil, nil)
		stream.Fold("fold", direct, streamtest.Concatenate, nil).To("out", nil, nil)
		if linked {
			stream.Fold("linked", stream.By(words, streamtest.FirstLetter), streamtest.Concatenate, nil).To("linked", nil, nil)
		}
		d := streamtest.DriverOf(t, j)
		require.NoError(t, errors.Join(stream.SendEvents(d, "words", streamtest.Word("k", "a", 5), streamtest.Word("k", "b", 4), streamtest.Word("k", "late", 3), streamtest.Word("k", "filtered", 3)),
			d.AdvanceTo(streamtest.Second(0)), d.EndInput()))
		want := []string{"count late", "count filtered", "fold late", "fold filtered"}
		if linked {
			want = append(want, "linked late", "linked filtered")
		}
		require.ElementsMatch(t, want, streamtest.MissedBy(d.Late()))
		require.Equal(t, []string{"a", "b", "late", "filtered"}, streamtest.ValuesOf[string](t, d, "copy"))
		require.Equal(t, []string{"b", "ba"}, streamtest.ValuesOf[string](t, d, "out"))
		require.EqualValues(t, 2, streamtest.ValuesOf[streamtest.WordCount](t, d, "counts")[0].Value)
	}
}

func TestBadRecordsStopTheJobOrBecomeDeadLetters(t *testing.T) {
	errBad := errors.New("bad word")
	failOn := func(bad string, e stream.Event[string]) error {
		if e.Value == bad {
			return errBad
		}
		return nil
	}
	for value, want := range map[string]string{
		`{`: "decoding a string", ``: "set Source.Tombstone", `"time"`: "bad word", `"future"`: "in the future", `"map"`: "bad word", `"panic"`: "boom",
		`"zero"`:    "Source.Time returned 0001-01-01T00:00:00Z",
		`"invalid"`: "not valid UTF-8", `"keyless"`: flow.ErrNoKey.Error(), `"fold"`: "bad word", `"after fold"`: "bad word", `"timer"`: "bad word", `"add"`: "bad word",
	} {
		for _, deadLetters := range []bool{false, true} {
			j := stream.NewJob("j", stream.Config{DeadLetters: deadLetters})
			words := stream.From(j, "words", stream.Source[string]{Time: func(e stream.Event[string]) (time.Time, error) {
				if e.Value == "future" {
					return e.Time.Add(time.Minute + time.Millisecond), nil
				}
				if e.Value == "zero" {
					return time.Time{}, nil
				}
				return e.Time, failOn("time", e)
			}})
			mapped := stream.FlatMap(words, func(e stream.Event[string]) ([]string, error) {
				switch e.Value {
				case "panic":
					panic("boom")
				case "invalid":
					return []string{"\xff"}, nil
				}
				return []string{e.Value}, failOn("map", e)
			})
			folded := stream.Fold("fold", stream.ByRecordKey(mapped), func(k *streamtest.WordKey, e stream.Event[string]) error {
				if e.Value == "timer" {
					k.SetTimer("t", e.Time)
					return nil
				}
				k.Emit(e.Value)
				return failOn("fold", e)
			}, func(*streamtest.WordKey, string) error { return errBad })
			folded = stream.TryMap(folded, func(e stream.Event[string]) (string, error) { return e.Value, failOn("after fold", e) })
			stream.Aggregate("all", stream.ByRecordKey(folded), window.Tumbling(time.Minute, 0), func(all string, e stream.Event[string]) (string, error) {
				return all + e.Value, failOn("add", e)
			}).To("out", nil, nil)

			d, bad := streamtest.DriverOf(t, j), &kgo.Record{Topic: "words", Timestamp: streamtest.Second(2)}
			if value != "" {
				bad.Value = []byte(value)
			}
			if value != `"keyless"` {
				bad.Key = []byte("k")
			}
			_ = errors.Join(stream.SendEvents(d, "words", streamtest.Word("k", "a", 1)), d.SendRecords(bad), stream.SendEvents(d, "words", streamtest.Word("k", "b", 3)))
			if err := d.EndInput(); !deadLetters {
				require.ErrorContains(t, err, want, value)
				require.ErrorContains(t, err, `job "j": step "`, value)
				continue
			}
			causes := d.DeadLetters()
			require.Len(t, causes, 1, value)
			require.ErrorContains(t, causes[0], want, value)
			require.Empty(t, d.DeadLetters())
			require.Equal(t, "ab", streamtest.ValuesOf[stream.Windowed[string, string]](t, d, "out")[0].Value, value)
		}
	}
}

func TestASourceDecodesEachRecordOnceAndMapsTombstones(t *testing.T) {
	decoded := 0
	j := stream.NewJob("j", stream.Config{})
	stream.From(j, "numbers", stream.Source[int]{
		Codec: flow.NewCodec("decimal", 1, func(n int) ([]byte, error) { return []byte(strconv.Itoa(n)), nil }, func(data []byte) (int, error) {
			decoded++
			return strconv.Atoi(string(data))
		}),
		Tombstone: func(key []byte) (int, error) { return -len(key), nil },
		Time:      func(e stream.Event[int]) (time.Time, error) { return streamtest.Second(e.Value), nil },
	}).To("out", flow.JSON[int](1), nil)
	d := streamtest.DriverOf(t, j)
	require.NoError(t, errors.Join(stream.Send(d, "numbers", 7), d.SendRecords(&kgo.Record{Topic: "numbers", Key: []byte("ab"), Timestamp: streamtest.Second(0)})))
	require.Equal(t, []stream.Event[int]{{Value: 7, Time: streamtest.Second(7)}, {Value: -2, Key: []byte("ab"), Time: streamtest.Second(-2)}}, streamtest.ResultsOf[int](t, d, "out"))
	require.Equal(t, 1, decoded)
}

func TestTheTestDriverRejectsMisuse(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	streamtest.WordsOf(j, "words", 0).To("out", nil, nil)
	d := streamtest.DriverOf(t, j)
	require.ErrorContains(t, stream.Send(d, "other", "a"), `does not read topic "other"; its sources are ["words"]`)
	require.ErrorContains(t, stream.Send(d, "words", 1), "sending a int to topic words")
	require.ErrorContains(t, d.SendRecords(&kgo.Record{Topic: "words", Value: []byte(`"unsent"`)}, nil), "record 1 is nil")
	require.ErrorContains(t, d.AdvanceTo(time.Time{}), "before 1970")
	_, err := stream.Results[int](d, "out")
	require.ErrorContains(t, err, "writes no int to topic out")

	require.NoError(t, errors.Join(d.AdvanceTo(streamtest.Second(3)), stream.Send(d, "words", "a"), d.EndInput()))
	require.Equal(t, []stream.Event[string]{{Value: "a", Time: streamtest.Second(3)}}, streamtest.ResultsOf[string](t, d, "out"))
	require.ErrorContains(t, stream.Send(d, "words", "b"), "the input has ended")
}

func TestLateRecordsLeaveNoSnapshot(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.SetInputs("words")
		c.CreateTopic("out")
		now := time.Now()
		c.Produce(&kgo.Record{Key: []byte("a"), Value: []byte(`"a"`), Timestamp: now}, &kgo.Record{Key: []byte("b"), Value: []byte(`"b"`), Timestamp: now.Add(-time.Minute)})
		j := stream.NewJob("j", stream.Config{Bounded: true})
		counts := stream.Count("count", stream.ByRecordKey(streamtest.WordsOf(j, "words", time.Second)), window.Tumbling(time.Minute, 0))
		stream.Fold("fold", stream.ByRecordKey(stream.Map(counts, func(c streamtest.WordCount) string { return c.Key })), streamtest.Concatenate, nil).To("out", nil, nil)
		require.NoError(t, c.Start(j.Run).Wait())

		require.Equal(t, []string{`"a"`}, streamtest.RecordValues(c.Read("out")))
		require.Equal(t, []string{`"b"`}, streamtest.RecordValues(c.Read("j.late")))
		for _, r := range c.Read("j.count.state") {
			require.False(t, string(r.Key) == "b" && r.Value != nil, "the late record has a snapshot")
		}
	})
}

func TestAMembersClockDoesNotHoldALinkBack(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.SetInputs("words")
		c.CreateTopic("out")
		future := time.Now().AddDate(10, 0, 0).Truncate(time.Minute) // not one of today's dates, which would move the clock
		c.Produce(&kgo.Record{Value: []byte(`"a"`), Timestamp: future}, &kgo.Record{Value: []byte(`"b"`), Timestamp: future.Add(time.Minute)})
		j := stream.NewJob("j", stream.Config{})
		stream.Count("count", stream.By(streamtest.WordsOf(j, "words", 0), streamtest.FirstLetter), window.Tumbling(time.Minute, 0)).To("out", nil, nil)
		c.Start(j.Run)
		c.Eventually("the window closes", func() bool { return len(c.Read("out")) == 1 })
	})
}

func TestARecordWithoutAKeyMovesTheTimeOfEveryStep(t *testing.T) {
	for _, options := range [][]stream.StepOption{nil, {stream.AnyOrder()}} {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		words := streamtest.WordsOf(j, "words", time.Second).Filter(func(s string) bool { return s != "filtered" })
		add := func(all string, e stream.Event[string]) (string, error) { return all + e.Value, nil }
		stream.Aggregate("direct", stream.ByRecordKey(words), window.Tumbling(time.Minute, 0), add, options...).To("out", nil, nil)
		d := streamtest.DriverOf(t, j)
		require.NoError(t, stream.SendEvents(d, "words", streamtest.Word("k", "a", 0), streamtest.Word("", "keyless", 20), streamtest.Word("k", "late", 5), streamtest.Word("", "filtered", 21)))
		require.NoError(t, d.EndInput())

		results := streamtest.ValuesOf[stream.Windowed[string, string]](t, d, "out")
		require.Len(t, results, 1)
		require.Equal(t, "a", results[0].Value)
		require.Equal(t, []string{`"late"`}, streamtest.RecordValues(d.Late()))
		failures := d.DeadLetters()
		require.Len(t, failures, 1)
		require.ErrorIs(t, failures[0], flow.ErrNoKey)
	}
}

func TestALinkKeepsNilAndEmptyValuesApart(t *testing.T) {
	same := func(data []byte) ([]byte, error) { return data, nil }
	j := stream.NewJob("j", stream.Config{})
	rows := stream.From(j, "rows", stream.Source[[]byte]{Codec: flow.NewCodec("raw", 1, same, same)})
	stream.Fold("nil", stream.By(rows, func([]byte) int { return 0 }), func(k *stream.Key[int, bool, bool], e stream.Event[[]byte]) error {
		k.Emit(e.Value == nil)
		return nil
	}, nil).To("out", nil, nil)
	d := streamtest.DriverOf(t, j)
	require.NoError(t, d.SendRecords(&kgo.Record{Topic: "rows"}, &kgo.Record{Topic: "rows", Value: []byte{}}))
	require.NoError(t, d.EndInput())
	require.Equal(t, []bool{true, false}, streamtest.ValuesOf[bool](t, d, "out"))
}

func TestTheDriverAcceptsTodaysDateInARecordWithoutATimestamp(t *testing.T) {
	for date, isAccepted := range map[string]bool{"1999-05-01": true, "2001-05-01": false, "2031-05-01": true, "2100-05-01": false} {
		j := stream.NewJob("dates", stream.Config{DeadLetters: true})
		timeOf := func(e stream.Event[string]) (time.Time, error) { return time.Parse(time.DateOnly, e.Value) }
		stream.From(j, "in", stream.Source[string]{Time: timeOf}).To("out", nil, nil)
		d := streamtest.DriverOf(t, j)

		require.NoError(t, d.SendRecords(&kgo.Record{Topic: "in", Value: fmt.Appendf(nil, "%q", date)}))
		require.Equal(t, isAccepted, len(d.DeadLetters()) == 0, date)
	}
}
