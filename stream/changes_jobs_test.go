package stream_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream"
)

// This file has the parts of the jobs that the tests of changes deploy.

type anyAmount interface{ plainAmount | taxedAmount }

func widen[A anyAmount](a A) taxedAmount {
	if plain, isPlain := any(a).(plainAmount); isPlain {
		return taxedAmount{N: plain.N}
	}
	return any(a).(taxedAmount)
}

func narrow[A anyAmount](a taxedAmount) A {
	if plain, isPlain := any(plainAmount{N: a.N}).(A); isPlain {
		return plain
	}
	return any(a).(A)
}

func addAmount[A anyAmount](sum A, row taxedAmount, sign int) A {
	before := widen(sum)
	return narrow[A](taxedAmount{N: before.N + sign*row.N, Tax: before.Tax + sign*row.Tax})
}

// priceOf taxes every word.
func priceOf(word string) taxedAmount { return taxedAmount{N: len(word), Tax: 10 * len(word)} }

// laterPriceOf taxes only words of the later inputs, so zero is right for the rows before them.
func laterPriceOf(word string) taxedAmount {
	return taxedAmount{N: len(word), Tax: 10 * strings.Count(word, "!")}
}

// zeroTax is the codec for a deploy after which the stored amounts have no tax.
func zeroTax() flow.Codec[taxedAmount] { return flow.JSON[taxedAmount](2, unchanged) }

func (d draft) visits() wordTable { return wordTableOf(d.Job, "visits") }
func (d draft) clicks() wordTable { return wordTableOf(d.Job, "clicks") }

func (d draft) events() stream.Stream[string] {
	return stream.From(d.Job, "events", stream.Source[string]{})
}

// newest returns the computed table that needs the fewest steps.
func (d draft) newest() wordTable { return newestOf(d.events()) }

func newestOf(events stream.Stream[string]) wordTable {
	return stream.Latest("newest", stream.By(events, firstLetter), func(word string) bool { return word == "d-" })
}

func (d draft) joined() wordTable { return joinByInitial(d.step("join"), d.visits(), d.clicks()) }

func (d draft) lengths(in wordTable, options ...stream.StepOption) stream.Table[string, int] {
	return stream.Regroup(d.step("sum"), in, byInitial, addLength, options...)
}

func (d draft) total(events stream.Stream[string]) stream.Table[string, int] {
	return stream.Total(d.step("total"), stream.By(events, firstLetter), func(sum int, e stream.Event[string]) (int, error) {
		return sum + len(e.Value), nil
	})
}

// days returns the number of events of each word and day.
func (d draft) days() stream.Table[stream.WindowKey[string], int64] {
	return stream.UpdatingCount("days", stream.ByRecordKey(d.events()), window.Tumbling(24*time.Hour, 0))
}

func amountsOf[A anyAmount](d draft) stream.Table[string, A] {
	return stream.FromTable(d.Job, "amounts", stream.TableTopic[string, A]{})
}

func mapPrices[A anyAmount](in wordTable, price func(string) taxedAmount) stream.Table[string, A] {
	return stream.MapTable(in, func(_, word string) (A, bool) { return narrow[A](price(word)), true })
}

func joinPrices[A anyAmount](d draft, price func(string) taxedAmount) stream.Table[string, A] {
	return stream.JoinTables(d.step("join"), d.visits(), d.clicks(), byInitial, func(left string, right *string) (A, bool) {
		if right != nil {
			left += *right
		}
		return narrow[A](price(left)), true
	})
}

func sumPrices[A anyAmount](d draft, price func(string) taxedAmount, options ...stream.StepOption) stream.Table[string, A] {
	add := func(sum A, word string, sign int) A { return addAmount(sum, price(word), sign) }
	return stream.Regroup(d.step("sum"), d.visits(), byInitial, add, options...)
}

func totalPrices[A anyAmount](d draft, price func(string) taxedAmount, options ...stream.StepOption) stream.Table[string, A] {
	add := func(sum A, e stream.Event[string]) (A, error) { return addAmount(sum, price(e.Value), 1), nil }
	return stream.Total("total", stream.By(d.events(), firstLetter), add, options...)
}

// sumDays adds up the prices of the words in updating windows.
func sumDays[A anyAmount](d draft, price func(string) taxedAmount, options ...stream.StepOption) stream.Table[string, A] {
	words := stream.MapTable(d.days(), func(w stream.WindowKey[string], _ int64) (string, bool) { return w.Key, true })
	group := func(_ stream.WindowKey[string], word string) (string, bool) { return word[:1], true }
	add := func(sum A, word string, sign int) A { return addAmount(sum, price(word), sign) }
	return stream.Regroup("sum", words, group, add, options...)
}

func byParity[V any](key string, _ V) (string, bool) { return fmt.Sprint(key[len(key)-1] % 2), true }

func sumAmounts[A anyAmount](d draft, in stream.Table[string, A]) stream.Table[string, A] {
	return stream.Regroup(d.step("sum"), in, byParity[A], func(sum, row A, sign int) A { return addAmount(sum, widen(row), sign) })
}

// sumGross has results that keep their type when the rows gain a tax.
func sumGross[A anyAmount](d draft, in stream.Table[string, A], options ...stream.StepOption) stream.Table[string, int] {
	add := func(sum int, row A, sign int) int { return sum + sign*(widen(row).N+widen(row).Tax) }
	return stream.Regroup(d.step("gross"), in, byParity[A], add, options...)
}

func topAmounts[A anyAmount](in stream.Table[string, A]) stream.Table[string, []stream.Row[string, A]] {
	return stream.Top("top", in, 2, byParity[A], func(row A) int { return widen(row).N })
}

func onlyLong(_, word string) (string, bool) { return word, len(word) > 2 }

// asWords returns the rows as JSON.
func asWords[V any](in stream.Table[string, V]) wordTable {
	return stream.MapTable(in, func(_ string, value V) (string, bool) {
		text, err := json.Marshal(value)
		return string(text), err == nil
	})
}
