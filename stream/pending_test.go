package stream_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// writeChangedKeys writes an event for each change of a table.
func writeChangedKeys[V any](d draft, table stream.Table[string, V], topic string) {
	stream.Map(table.Rows(), func(r stream.Row[string, V]) string { return r.Key }).To(d.topic(topic), nil, nil)
}

func writeChangesOfAllOperations[A anyAmount](d draft) {
	joined := joinPrices[A](d, slowPriceOf)
	writeChangedKeys(d, joined, "joins")
	writeChangedKeys(d, sumAmounts(d, joined), "sums")
	writeChangedKeys(d, topAmounts(joined), "tops")
	writeChangedKeys(d, stream.OuterJoinTables("outer", joined, d.newest()), "pairs")
}

func TestANewFieldRepeatsNoEventBehindRowsAndLosesNone(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		s.CreateTopic("events", 1, nil)
		s.fillVisits()
		s.load(stream.Config{}, writeChangesOfAllOperations[plainAmount])
		before := make(map[string]int)
		for _, topic := range []string{"joins", "sums", "tops", "pairs"} {
			before[topic] = len(s.Read(topic, 0))
		}

		m := s.start(s.jobOf(stream.Config{}, writeChangesOfAllOperations[taxedAmount])).ready()
		m.awaitBackfill("join")
		s.changeTable(0, "19=aaa")
		m.caughtUp()

		for topic, count := range before {
			require.Len(s, s.Read(topic, 0), count+1, topic)
		}
		require.Contains(s, s.logged(), "keep the old form of a row until the row next changes: sums")
	})
}

func TestARevisionSendsChangedRowsThroughRowsAndSaysSo(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.changeTable(0, "k=a")
		s.load(stream.Config{}, func(d draft) { writeChangedKeys(d, sumPrices[taxedAmount](d, laterPriceOf), "out") })
		s.load(stream.Config{}, func(d draft) { writeChangedKeys(d, sumPrices[taxedAmount](d, priceOf, stream.Revision(1)), "out") })
		require.Len(s, s.outputs(), 2)
		require.Contains(s, s.logged(), "sends each changed row through Table.Rows")
	})
}

func TestAValueThatChangesWithANewFieldReachesRows(t *testing.T) {
	atSite(t, 1, func(s *site) {
		doubled := func(word string) taxedAmount { return priceOf(word + word) }
		good := func(d draft) { writeChangedKeys(d, joinPrices[plainAmount](d, priceOf), "out") }
		bad := func(d draft) { writeChangedKeys(d, joinPrices[taxedAmount](d, doubled), "out") }

		s.changeTable(0, "k=a")
		for i, version := range []func(draft){good, bad, good} {
			s.load(stream.Config{}, version)
			require.Len(s, s.outputs(), i+1)
		}
	})
}

// writeClickOfTax joins each price to the click whose key is the price's tax.
func writeClickOfTax[A anyAmount](d draft) {
	type result struct {
		Click *string `json:",omitempty"`
	}
	byTax := func(_ string, price A) (string, bool) { return fmt.Sprint(widen(price).Tax), true }
	join := func(_ A, click *string) (result, bool) { return result{click}, true }
	writeChangedKeys(d, stream.JoinTables("join", sumPrices[A](d, priceOf), d.clicks(), byTax, join), "out")
}

// writeCountsByTax has a map, whose keys change when the prices gain their tax.
func writeCountsByTax[A anyAmount](d draft) {
	add := func(counts map[int]int, price A, sign int) map[int]int {
		if counts == nil {
			counts = make(map[int]int)
		}
		counts[widen(price).Tax] += sign
		return counts
	}
	writeChangedKeys(d, stream.Regroup("counts", sumPrices[A](d, priceOf), byParity[A], add), "out")
}

func TestAChangeThatResemblesANewFieldReachesRows(t *testing.T) {
	tier.Long(t)
	for name, versions := range map[string][]func(draft){
		"another foreign key": {writeClickOfTax[plainAmount], writeClickOfTax[taxedAmount]},
		"other keys of a map": {writeCountsByTax[plainAmount], writeCountsByTax[taxedAmount]},
	} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				s.changeTable(0, "k=a")
				s.produceAll(rowRecords("clicks", 0, "10=x")...)
				for i, version := range versions {
					s.load(stream.Config{}, version)
					require.Len(s, s.outputs(), i+1)
				}
			})
		})
	}
}

// writeRatios has functions that panic if a row has a tax of zero.
func writeRatios[A anyAmount](d draft, price func(string) taxedAmount) {
	ratio := func(row A) int {
		if taxed, isTaxed := any(row).(taxedAmount); isTaxed {
			return 10 * taxed.N / taxed.Tax
		}
		return 1
	}

	joined := joinPrices[A](d, price)
	ranked := stream.Top("top", joined, 2, byParity[A], ratio)
	stream.MapTable(ranked, func(_ string, list []stream.Row[string, A]) (int, bool) {
		return ratio(*list[len(list)-1].Value), true
	}).ToTopic(d.topic("tops"))

	stream.Regroup("sum", ranked, byParity, func(sum int, list []stream.Row[string, A], sign int) int {
		return sum + sign*ratio(*list[len(list)-1].Value)
	}).ToTopic(d.topic("sums"))

	last := func(string, A) (string, bool) { return "19", true }
	stream.JoinTables("again", joined, joined, last, func(left A, right *A) (int, bool) {
		if right == nil {
			return 0, false
		}
		return ratio(left) + ratio(*right), true
	}).ToTopic(d.topic("out"))
}

func TestOnlyARowInItsNewFormCanFailANewFunction(t *testing.T) {
	tier.Long(t)
	for name, price := range map[string]func(string) taxedAmount{"taxed": slowPriceOf, "a bug leaves the tax out": laterPriceOf} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				s.fillVisits()
				s.load(stream.Config{}, func(d draft) { writeRatios[plainAmount](d, priceOf) })

				job := s.jobOf(stream.Config{}, func(d draft) { writeRatios[taxedAmount](d, price) })
				m := s.start(job)
				if name != "taxed" {
					require.ErrorContains(s, m.wait(), "divide by zero")
					return
				}

				m.ready().awaitBackfill("join")
				s.changeTable(0, "20=a")
				time.Sleep(time.Second)
				m.stop()

				s.start(job).ready().caughtUp()
				require.Equal(s, "2", s.rowsOf("out")["20"])
				require.Equal(s, map[string]string{"0": "1", "1": "1"}, s.rowsOf("sums"))
			})
		})
	}
}

func writeUsesOfAmounts[A anyAmount](d draft) {
	amounts := amountsOf[A](d)
	sumAmounts(d, amounts).ToTopic(d.topic("sums"))
	topAmounts(amounts).ToTopic(d.topic("tops"))
	stream.JoinTables("join", amounts, d.visits(), byParity[A], func(row A, _ *string) (A, bool) { return row, true }).ToTopic(d.topic("out"))
}

func TestAStoredRowWithABadNewColumnBecomesAMissingRow(t *testing.T) {
	tier.Long(t)
	for _, config := range []stream.Config{{DeadLetters: true}, {}} {
		atSite(t, 1, func(s *site) {
			write := func(key, tax string) {
				s.produceAll(&kgo.Record{Topic: "amounts", Key: []byte(key), Value: fmt.Appendf(nil, `{"N":1,"Tax":%s}`, tax)})
			}
			s.CreateTopic("amounts", 1, nil)
			write("0", "5")
			write("2", `"n/a"`)
			s.load(config, writeUsesOfAmounts[plainAmount])

			m := s.start(s.jobOf(config, writeUsesOfAmounts[taxedAmount]))
			if config.DeadLetters {
				m.ready().caughtUp().stop()
				require.Equal(s, `{"N":1,"Tax":5}`, s.rowsOf("sums")["0"])
				require.Len(s, s.rowsOf("out"), 1)
				require.Len(s, s.Read("j.dead-letters", 0), 3)
				require.Contains(s, s.logged(), "rows of a table are missing")
			} else {
				require.ErrorContains(s, m.wait(), "write the row again")
			}

			write("2", "7")
			s.load(config, writeUsesOfAmounts[taxedAmount])
			require.Equal(s, `{"N":2,"Tax":12}`, s.rowsOf("sums")["0"])
			require.Len(s, s.rowsOf("out"), 2)
		})
	}
}

func TestARetryingEventDoesNotHoldUpALaterBackfill(t *testing.T) {
	tier.Long(t)
	write := func(revision int) func(draft) {
		return func(d draft) {
			words := stream.By(stream.From(d.Job, "visits", stream.Source[string]{}), firstLetter)
			checked := stream.Fold("check", words, func(k *stream.Key[string, int, string], e stream.Event[string]) error {
				if e.Value == "unreachable" {
					return persistence.ErrTransient
				}
				k.Emit(e.Value)
				return nil
			}, nil, stream.AnyOrder(), stream.Workers(4))

			add := func(sum int, word string, sign int) int { return sum + sign*revision*len(word) }
			stream.Regroup("sum", newestOf(checked), byInitial, add, stream.Revision(revision)).ToTopic(d.topic("out"))
		}
	}

	atSite(t, 1, func(s *site) {
		s.visitNow("aa")
		s.load(stream.Config{}, write(1))
		s.visitNow("unreachable")
		m := s.start(s.jobOf(stream.Config{}, write(2)))
		s.await("the revised sum", func() bool { return s.rowsOf("out")["a"] == "4" })
		s.await("the end of the backfill", func() bool { return m.backfillOf("sum-rows") == nil })
	})
}
