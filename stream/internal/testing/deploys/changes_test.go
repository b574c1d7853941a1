package deploys

import (
	"maps"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// These tests follow the table in docs/jobs/changes.md. Its other rows are in definition_test.go (steps behind events),
// remedies_tables_test.go (numbers, Debezium, KeyCodec), remedies_changes_test.go (renamed fields), ../tables/missingrows_test.go,
// ../eventtime/lateness_test.go (AnyOrder) and ../eventtime/copartition_test.go.

func writeTotal(d draft) { d.total(d.events()).ToTopic(d.topic("out")) }

func writeJoined(d draft) { d.joined().ToTopic(d.topic("out")) }

func writeNewest(d draft) { d.newest().ToTopic(d.topic("out")) }

func writeLengths(d draft) { d.lengths(d.newest()).ToTopic(d.topic("out")) }

func writeJoinedLengths(d draft) { d.lengths(d.joined()).ToTopic(d.topic("out")) }

func totalOfEvents[A anyAmount](d draft) {
	amounts := stream.Map(d.events(), func(word string) A { return narrow[A](priceOf(word)) })
	add := func(sum int, e stream.Event[A]) (int, error) { return sum + widen(e.Value).N, nil }
	stream.Total("total", stream.By(amounts, func(A) string { return "all" }), add).ToTopic(d.topic("out"))
}

func TestChangesThatNeedOnlyARollingRestart(t *testing.T) {
	tier.Long(t)
	rolling := func(build func(draft)) []deploy { return []deploy{{build: build, isRolling: true}} }

	testJobChanges(t, map[string]jobChange{
		"a function of events and a wait": {first: writeTotal, deploys: rolling(func(d draft) {
			events := stream.From(d.Job, "events", stream.Source[string]{Wait: time.Second})
			d.total(stream.Map(events, func(word string) string { return strings.TrimSuffix(word, "!") })).ToTopic(d.topic("out"))
		})},
		"a field of an event": {first: totalOfEvents[streamtest.PlainAmount], deploys: rolling(totalOfEvents[streamtest.TaxedAmount])},
		"a step that reads a table's topic": {first: writeTotal, deploys: rolling(func(d draft) {
			writeTotal(d)
			d.lengths(d.visits()).ToTopic(d.topic("sums"))
		})},
	})
}

func TestNewConsumersOfAComputedTableGetAllRows(t *testing.T) {
	tier.Long(t)
	senders := map[string]func(draft) streamtest.WordTable{
		"Total":      func(d draft) streamtest.WordTable { return asWords(d.total(d.events())) },
		"Latest":     draft.newest,
		"Regroup":    func(d draft) streamtest.WordTable { return asWords(d.lengths(d.visits())) },
		"JoinTables": draft.joined,
		"OuterJoinTables": func(d draft) streamtest.WordTable {
			return asWords(stream.OuterJoinTables("outer", d.visits(), d.clicks()))
		},
		"Top": func(d draft) streamtest.WordTable {
			return asWords(stream.Top("top", d.visits(), 2, streamtest.ByInitial, func(word string) int { return len(word) }))
		},
	}

	changes := make(map[string]jobChange)
	for name, sender := range senders {
		withConsumers := func(d draft) {
			table := sender(d)
			table.ToTopic(d.topic("out"))
			table.ToTopic(d.topic("copy"))
			stream.Regroup("lengths", table, byParity[string], streamtest.AddLength).ToTopic(d.topic("lengths"))
			questions := stream.ByRecordKey(stream.From(d.Job, "questions", stream.Source[string]{}))
			stream.Lookup("lookup", questions, table).To(d.topic("answers"), nil, nil)
		}
		changes[name] = jobChange{first: func(d draft) { sender(d).ToTopic(d.topic("out")) }, deploys: []deploy{{build: withConsumers}}}
	}
	testJobChanges(t, changes)
}

func TestRemovingAnOutputAndAStepAndRestoringTheOutput(t *testing.T) {
	tier.Long(t)
	job := func(hasCopy, hasSum bool) func(draft) {
		return func(d draft) {
			words := d.newest()
			words.ToTopic(d.topic("out"))
			if hasCopy {
				words.ToTopic(d.topic("copy"))
			}
			if hasSum {
				d.lengths(words).ToTopic(d.topic("sums"))
			}
		}
	}

	streamtest.Run(t, 1, jobChange{first: job(true, true), deploys: []deploy{
		{build: job(false, true)},
		{build: job(false, false), refusal: "list the step in Config.Removed"},
		{removed: []string{"sum"}},
		{build: job(true, false), refusal: "would begin to write its table to topic copy"},
		{newTopics: []string{"copy"}},
	}}.run)
}

func TestARevisionComputesTheResultsAgain(t *testing.T) {
	tier.Long(t)
	addSquare := func(sum int, word string, sign int) int { return sum + sign*len(word)*len(word) }
	byLength := func(_, word string) (string, bool) { return strings.Repeat("a", len(word)%3), len(word) > 1 }
	revised := stream.Revision(1)

	// joinByLetter joins a computed table with itself.
	joinByLetter := func(letter func(string) string, options ...stream.StepOption) func(draft) {
		return func(d draft) {
			words := d.newest()
			foreignKey := func(_, word string) (string, bool) { return letter(word), true }
			join := func(left string, right *string) (string, bool) {
				if right == nil {
					return "", false
				}
				return left + *right, true
			}
			stream.JoinTables("pairs", words, words, foreignKey, join, options...).ToTopic(d.topic("out"))
		}
	}

	mapSums := func(format func(int) string, options ...stream.StepOption) func(draft) {
		return func(d draft) {
			sums := stream.Regroup("sum", d.newest(), streamtest.ByInitial, streamtest.AddLength, options...)
			words := stream.MapTable(sums, func(_ string, sum int) (string, bool) { return format(sum), true })
			words.ToTopic(d.topic("out"))
			stream.Regroup("lengths", words, byParity[string], streamtest.AddLength).ToTopic(d.topic("sums"))
		}
	}

	testJobChanges(t, map[string]jobChange{
		"add": {partitions: 2, first: func(d draft) { d.lengths(d.visits()).ToTopic(d.topic("out")) }, deploys: []deploy{{
			build: func(d draft) {
				stream.Regroup("sum", d.visits(), streamtest.ByInitial, addSquare, revised).ToTopic(d.topic("out"))
			},
		}}},
		"join, with a later step": {first: writeJoinedLengths, deploys: []deploy{{
			build: func(d draft) {
				join := func(left string, _ *string) (string, bool) { return left + left, left != "c" }
				d.lengths(stream.JoinTables("join", d.visits(), d.clicks(), streamtest.ByInitial, join, revised)).ToTopic(d.topic("out"))
			},
		}}},
		"group and a MapTable of a computed table": {
			first: func(d draft) { d.lengths(stream.MapTable(d.newest(), onlyLong)).ToTopic(d.topic("out")) },
			deploys: []deploy{{build: func(d draft) {
				stream.Regroup("sum", stream.MapTable(d.newest(), streamtest.Shout), byLength, streamtest.AddLength, revised).ToTopic(d.topic("out"))
			}}},
		},
		"a MapTable behind the step": {
			first:   mapSums(func(sum int) string { return strconv.Itoa(sum) }),
			deploys: []deploy{{build: mapSums(func(sum int) string { return strings.Repeat("x", sum) }, revised)}},
		},
		"foreignKey of a computed table": {
			first:   joinByLetter(streamtest.FirstLetter),
			deploys: []deploy{{build: joinByLetter(func(word string) string { return string("abc"[len(word)%3]) }, revised)}},
		},
	})
}

func writeSummedPrices[A anyAmount](d draft) { sumPrices[A](d, priceOf).ToTopic(d.topic("out")) }

func writeJoinedPrices[A anyAmount](d draft) {
	joined := joinPrices[A](d, priceOf)
	joined.ToTopic(d.topic("out"))
	sumAmounts(d, joined).ToTopic(d.topic("sums"))
	topAmounts(joined).ToTopic(d.topic("tops"))
}

func writeTopAmounts[A anyAmount](d draft) {
	top := topAmounts(amountsOf[A](d))
	top.ToTopic(d.topic("out"))
	highest := stream.MapTable(top, func(_ string, rows []stream.Row[string, A]) (A, bool) { return *rows[0].Value, true })
	sumAmounts(d, highest).ToTopic(d.topic("sums"))
}

func writeAmountPairs[A anyAmount](d draft) {
	pairs := stream.OuterJoinTables("outer", amountsOf[A](d), d.visits())
	pairs.ToTopic(d.topic("out"))
	stream.Regroup("sum", pairs, byParity, func(sum int, p stream.Pair[A, string], sign int) int {
		if p.Left == nil {
			return sum
		}
		return sum + sign*(widen(*p.Left).N+widen(*p.Left).Tax)
	}).ToTopic(d.topic("sums"))
}

func writeMappedPrices[A anyAmount](d draft) {
	prices := mapPrices[A](d.newest(), priceOf)
	prices.ToTopic(d.topic("out"))
	sumAmounts(d, prices).ToTopic(d.topic("sums"))
	lookUpQuestions(d, prices)
}

func TestABackfillFillsInANewField(t *testing.T) {
	tier.Long(t)
	change := func(plain, taxed func(draft)) jobChange {
		return jobChange{first: plain, deploys: []deploy{{build: taxed}}}
	}

	testJobChanges(t, map[string]jobChange{
		"Regroup":         change(writeSummedPrices[streamtest.PlainAmount], writeSummedPrices[streamtest.TaxedAmount]),
		"JoinTables":      change(writeJoinedPrices[streamtest.PlainAmount], writeJoinedPrices[streamtest.TaxedAmount]),
		"Top":             change(writeTopAmounts[streamtest.PlainAmount], writeTopAmounts[streamtest.TaxedAmount]),
		"OuterJoinTables": change(writeAmountPairs[streamtest.PlainAmount], writeAmountPairs[streamtest.TaxedAmount]),
		"MapTable":        change(writeMappedPrices[streamtest.PlainAmount], writeMappedPrices[streamtest.TaxedAmount]),

		"a new consumer that divides by the field": change(writeSummedPrices[streamtest.PlainAmount], func(d draft) {
			sums := sumPrices[streamtest.TaxedAmount](d, priceOf)
			sums.ToTopic(d.topic("out"))
			stream.MapTable(sums, func(_ string, sum streamtest.TaxedAmount) (int, bool) { return 1000 * sum.N / sum.Tax, true }).ToTopic(d.topic("ratios"))
		}),
	})
}

func TestANewFieldOfATotalStartsFromZero(t *testing.T) {
	tier.Long(t)
	plain := func(d draft) { totalPrices[streamtest.PlainAmount](d, priceOf).ToTopic(d.topic("out")) }
	taxed := func(codec flow.Codec[streamtest.TaxedAmount]) func(draft) {
		return func(d draft) {
			totalPrices[streamtest.TaxedAmount](d, priceOf, stream.StateCodec(codec)).ToTopic(d.topic("out"))
		}
	}
	want := map[string]string{"a": `{"N":7,"Tax":40}`, "b": `{"N":2}`, "c": `{"N":4}`, "d": `{"N":3,"Tax":20}`, "e": `{"N":2,"Tax":20}`}
	rewritten := maps.Clone(want)
	rewritten["b"] = `{"N":2,"Tax":0}`
	rewritten["c"] = `{"N":4,"Tax":0}`

	testJobChanges(t, map[string]jobChange{
		"after a stop": {first: plain, want: rewritten, deploys: []deploy{
			{build: taxed(flow.JSON[streamtest.TaxedAmount](1)), notice: "the field starts from zero in the existing rows"},
		}},
		"in two deploys": {first: plain, want: want, deploys: []deploy{
			{build: taxed(flow.WriteOlder(zeroTax(), nil)), isRolling: true},
			{build: taxed(zeroTax()), isRolling: true},
		}},
	})
}

func sumOfTotals[A anyAmount](d draft) {
	sumAmounts(d, totalPrices[A](d, laterPriceOf)).ToTopic(d.topic("out"))
}

func grossOfDailyPrices[A anyAmount](d draft) {
	add := func(sum A, e stream.Event[string]) (A, error) { return addAmount(sum, laterPriceOf(e.Value), 1), nil }
	merge := func(a, b A) A { return addAmount(a, widen(b), 1) }
	days := stream.UpdatingAggregate("days", stream.By(d.events(), streamtest.FirstLetter), window.Tumbling(24*time.Hour, 0), add, merge)
	writeGrossOfDays(d, stream.MapTable(days, func(_ stream.WindowKey[string], sum A) (A, bool) { return sum, true }))
}

func TestLaterStepsFollowAFieldThatStartsFromZero(t *testing.T) {
	tier.Long(t)
	change := func(plain, taxed func(draft)) jobChange {
		return jobChange{first: plain, deploys: []deploy{{build: taxed, notice: "the field starts from zero"}}}
	}

	testJobChanges(t, map[string]jobChange{
		"Total":             change(sumOfTotals[streamtest.PlainAmount], sumOfTotals[streamtest.TaxedAmount]),
		"UpdatingAggregate": change(grossOfDailyPrices[streamtest.PlainAmount], grossOfDailyPrices[streamtest.TaxedAmount]),
	})
}

func TestAReplacedStepGetsAllRows(t *testing.T) {
	tier.Long(t)
	sum, out := []string{"sum"}, []string{"out"}
	refusedAndReplaced := func(first func(draft), refusal string, build func(draft)) jobChange {
		return jobChange{first: first, deploys: []deploy{{build: build, refusal: refusal}, {renamed: sum, newTopics: out}}}
	}
	writeLongLengths := func(d draft) { d.lengths(stream.MapTable(d.newest(), onlyLong)).ToTopic(d.topic("out")) }

	testJobChanges(t, map[string]jobChange{
		"its kind": refusedAndReplaced(writeLengths, "its kind changed", func(d draft) {
			stream.Top(d.step("sum"), d.newest(), 1, streamtest.ByInitial, strings.ToLower).ToTopic(d.topic("out"))
		}),
		"its key type and codec ID": refusedAndReplaced(writeLengths, "its key type changed", func(d draft) {
			byLength := func(_, word string) (int, bool) { return len(word), true }
			codec := stream.StateCodec(flow.NewCodec("decimal", 1, encodeDecimal, decodeDecimal))
			stream.Regroup(d.step("sum"), d.newest(), byLength, streamtest.AddLength, codec).ToTopic(d.topic("out"))
		}),
		"its inputs": refusedAndReplaced(func(d draft) {
			d.newest().ToTopic(d.topic("words"))
			d.lengths(d.visits()).ToTopic(d.topic("out"))
		}, "its inputs changed", func(d draft) {
			words := d.newest()
			words.ToTopic(d.topic("words"))
			d.lengths(words).ToTopic(d.topic("out"))
		}),
		"an added MapTable":  refusedAndReplaced(writeLengths, "changed from 0 to 1", writeLongLengths),
		"a removed MapTable": refusedAndReplaced(writeLongLengths, "changed from 1 to 0", writeLengths),

		// The job cannot check these.
		"the functions of MapTable and Top": {
			first: func(d draft) {
				stream.Top("top", stream.MapTable(d.newest(), onlyLong), 1, streamtest.ByInitial, strings.ToLower).ToTopic(d.topic("out"))
			},
			deploys: []deploy{{renamed: []string{"top"}, newTopics: out, build: func(d draft) {
				stream.Top(d.step("top"), stream.MapTable(d.newest(), streamtest.Shout), 1, byParity[string], strings.ToLower).ToTopic(d.topic("out"))
			}}},
		},
		"foreignKey and group": {first: writeJoinedLengths, deploys: []deploy{{renamed: []string{"join", "sum"}, newTopics: out, build: func(d draft) {
			toB := func(_, _ string) (string, bool) { return "b", true }
			joined := stream.JoinTables(d.step("join"), d.visits(), d.clicks(), toB, func(left string, right *string) (string, bool) {
				return left + streamtest.OrElse(right, ""), true
			})
			stream.Regroup(d.step("sum"), joined, byParity[string], streamtest.AddLength).ToTopic(d.topic("out"))
		}}}},
	})
}

func encodeDecimal(n int) ([]byte, error) { return []byte(strconv.Itoa(n)), nil }

func decodeDecimal(data []byte) (int, error) { return strconv.Atoi(string(data)) }

func TestAReplacedStepBehindEventsGetsOnlyTheLaterOnes(t *testing.T) {
	tier.Long(t)
	counts := func(key func(string) string, size time.Duration) func(draft) {
		return func(d draft) {
			windows := stream.UpdatingCount(d.step("count"), stream.By(d.events(), key), window.Tumbling(size, 0))
			group := func(w stream.WindowKey[string], _ int64) (string, bool) { return w.Key, true }
			add := func(sum int, count int64, sign int) int { return sum + sign*int(count) }
			stream.Regroup(d.step("sum"), windows, group, add).ToTopic(d.topic("out"))
		}
	}

	streamtest.Run(t, 1, jobChange{first: counts(streamtest.FirstLetter, time.Hour), want: map[string]string{"AAA!": "1", "D-": "1", "E!": "1"}, deploys: []deploy{
		{build: counts(strings.ToUpper, time.Minute), refusal: "its windows changed"},
		{renamed: []string{"count", "sum"}, newTopics: []string{"out"}},
	}}.run)
}
