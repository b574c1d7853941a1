package stream_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// shout appends "!" to a word, and leaves out "-".
func shout(_, word string) (string, bool) { return word + "!", word != "-" }

func TestMapTableConvertsAndDeletesWithoutState(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	shouted := stream.MapTable(wordTableOf(j, "in"), shout)
	stream.MapTable(shouted, func(key, word string) (int, bool) { return len(key + word), true }).ToTopic("out")
	d := driverOf(t, j)

	require.Equal(t, "k=3 k=3 k kk=5 kk", changeRows[int](t, d, "in", "k=a k=b k=- kk=aa kk"))
	require.Zero(t, stream.StoredRecords(d))

	require.NoError(t, d.SendRecords(rowRecords("in", 0, "k")...))
	require.Nil(t, stream.UnreadRecords(d, "out")[0].Value, "a deletion is a tombstone")
}

// The input's rows have the same type, so their bytes could be passed on by mistake.
func TestEveryConsumerGetsTheMappedRows(t *testing.T) {
	for want, consume := range map[string]func(plain, mapped wordTable) wordTable{
		"a=a! a":     func(_, mapped wordTable) wordTable { return mapped.WithCodec(upperKeys) },
		"a=a!+a a":   func(plain, mapped wordTable) wordTable { return joinByInitial("join", mapped, plain) },
		"a=a+a! a=-": func(plain, mapped wordTable) wordTable { return joinByInitial("join", plain, mapped) },
		"a=2 a": func(_, mapped wordTable) wordTable {
			sums := stream.Regroup("sum", mapped, byInitial, addLength)
			return stream.MapTable(sums, func(_ string, n int) (string, bool) { return fmt.Sprint(n), true })
		},
		"a=a! a=deleted": func(_, mapped wordTable) wordTable {
			changes := stream.Map(mapped.Rows(), func(r wordRow) string { return orElse(r.Value, "deleted") })
			return stream.Latest("latest", stream.ByRecordKey(changes), nil)
		},
	} {
		for _, isComputed := range []bool{false, true} {
			j := stream.NewJob("j", stream.Config{})
			var plain wordTable
			if isComputed {
				plain = stream.Latest("in", stream.ByRecordKey(wordsOf(j, "in", 0)), nil)
			} else {
				plain = wordTableOf(j, "in")
			}
			consume(plain, stream.MapTable(plain, shout)).ToTopic("out")

			d := driverOf(t, j)
			first := changeRows[string](t, d, "in", "a=a")
			second := strings.Fields(changeRows[string](t, d, "in", "a=-"))
			require.Equal(t, want, first+" "+second[len(second)-1], "computed: %t", isComputed)
		}
	}
}

func orElse(value *string, absent string) string {
	if value == nil {
		return absent
	}
	return *value
}

func TestTheEndOfAWindowPassesThroughMapTable(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	words := stream.UpdatingAggregate("words", stream.ByRecordKey(stream.From(j, "visits", noSettings)), byMinute,
		func(all []string, e stream.Event[string]) ([]string, error) { return append(all, e.Value), nil }, nil)
	counts := stream.MapTable(words, func(_ wordWindow, all []string) (int, bool) { return len(all), true })
	counts.ToTopic("out")
	stream.Regroup("sum", counts, func(w wordWindow, _ int) (string, bool) { return w.Key, true },
		func(sum, n, sign int) int { return sum + sign*n }).ToTopic("sums")

	d := driverOf(t, j)
	sendScript(t, d, "visits", "a1 a2 a61")
	require.NoError(t, d.AdvanceTo(second(0).AddDate(0, 0, 3)))
	require.Equal(t, "a:0:60=1 a:0:60=2 a:60:120=1", windowUpdates[int](t, d))
	sums := valuesOf[int](t, d, "sums")
	require.Equal(t, 3, sums[len(sums)-1])
	require.Equal(t, 1, stream.StoredRecords(d), "only the sum remains")
}

// A step keeps an aggregate decoded between the events of a transaction, which the test driver does not.
func TestMapTableCannotChangeAWindowsAggregate(t *testing.T) {
	atSite(t, 1, func(s *site) {
		j := stream.NewJob("j", stream.Config{Bounded: true})
		words := stream.UpdatingAggregate("words", stream.ByRecordKey(stream.From(j, "visits", noSettings)), byMinute,
			func(all []string, e stream.Event[string]) ([]string, error) { return append(all, e.Value), nil }, nil)
		stream.MapTable(words, func(_ wordWindow, all []string) (string, bool) {
			defer slices.Reverse(all)
			return strings.Join(all, ""), true
		}).ToTopic("out")

		s.produceAll(rowRecords("visits", 0, "k=1 k=2 k=3 k=4 k=5 k=6")...)
		require.NoError(s, s.start(j).wait())
		outputs := s.outputs()
		require.Equal(s, "123456", outputs[len(outputs)-1])
	})
}

func TestAFailureOfMapTableIsADeadLetterOnlyForAnEvent(t *testing.T) {
	j := stream.NewJob("j", stream.Config{DeadLetters: true})
	stream.MapTable(wordTableOf(j, "in"), func(_, _ string) (int, bool) { panic("in f") }).ToTopic("rows")
	counts := stream.Total("n", stream.ByRecordKey(wordsOf(j, "events", 0)), func(sum int, e stream.Event[string]) (int, error) {
		return sum + len(e.Value), nil
	})
	counts.ToTopic("out")
	stream.MapTable(counts, func(_ string, n int) (int, bool) { return 1 / (n - 2), true }).ToTopic("mapped")

	d := driverOf(t, j)
	require.Equal(t, "k=1 k=3", changeRows[int](t, d, "events", "k=a k=a k=aa"))
	require.Len(t, d.DeadLetters(), 1)

	require.ErrorContains(t, d.SendRecords(rowRecords("in", 0, "k=a")...), "in f")
	require.Empty(t, d.DeadLetters())
}

func TestADeployCannotAddAMapTable(t *testing.T) {
	tier.Long(t)
	for _, name := range []string{"copy", "regroup", "left side"} {
		atSite(t, 1, func(s *site) {
			use := tableUses[name]
			m := s.start(use.job(stream.Config{}, stream.TableTopic[string, string]{})).ready()
			m.stop()

			j := stream.NewJob("j", stream.Config{})
			use.build(j, stream.MapTable(wordTableOf(j, "visits"), func(_, value string) (string, bool) { return value, value != "" }))
			require.Regexp(s, "number of MapTable operations for topic .* changed from 0 to 1", s.start(j).wait())
		})
	}
}
