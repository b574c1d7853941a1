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
		require.Contains(s, s.logged(), "until the row next changes: sums")
	})
}

func TestARevisionSendsChangedRowsThroughRowsAndSaysSo(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.changeTable(0, "k=a")
		s.load(stream.Config{}, func(d draft) { writeChangedKeys(d, sumPrices[taxedAmount](d, laterPriceOf), "out") })
		s.load(stream.Config{}, func(d draft) { writeChangedKeys(d, sumPrices[taxedAmount](d, priceOf, stream.Revision(1)), "out") })
		require.Len(s, s.outputs(), 2)
		require.Contains(s, s.logged(), "sends each changed row through Table.Rows")
		require.NotContains(s, s.logged(), "does not reach all stored rows")
	})
}

type optionalClick struct {
	Click *string `json:",omitempty"`
}

// writeClickOfTax joins each price to the click whose key is the price's tax.
func writeClickOfTax[A anyAmount](d draft) {
	byTax := func(_ string, price A) (string, bool) { return fmt.Sprint(widen(price).Tax), true }
	join := func(_ A, click *string) (optionalClick, bool) { return optionalClick{click}, true }
	writeChangedKeys(d, stream.JoinTables("join", sumPrices[A](d, priceOf), d.clicks(), byTax, join), "out")
}

// taxedPrices has the price of "a", and the other prices once they have a tax.
func taxedPrices[A anyAmount](d draft) stream.Table[string, A] {
	return stream.MapTable(sumPrices[A](d, priceOf), func(key string, price A) (A, bool) { return price, key == "a" || widen(price).Tax > 0 })
}

func writeUsesOfTaxedPrices[A anyAmount](d draft) {
	prices := taxedPrices[A](d)
	toB := func(string, A) (string, bool) { return "b", true }
	count := func(count int, _ A, sign int) int { return count + sign }
	hasRight := func(_ A, right *A) (bool, bool) { return right != nil, true }

	writeTableAndValues(d, stream.Regroup("count", prices, toB, count), "counts")
	writeTableAndValues(d, stream.JoinTables("join", prices, prices, toB, hasRight), "joins")
	writeTableAndValues(d, stream.Top("top", prices, 2, toB, func(A) int { return 0 }), "tops")
	writeTableAndValues(d, stream.OuterJoinTables("outer", prices, d.clicks()), "pairs")
}

func TestARowThatAppearsInABackfillReachesRows(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		s.changeTable(0, "1=a 2=b")
		s.produceAll(rowRecords("clicks", 0, "b=x")...)
		s.load(stream.Config{}, writeUsesOfTaxedPrices[plainAmount])
		s.load(stream.Config{}, writeUsesOfTaxedPrices[taxedAmount])

		for topic, key := range map[string]string{"counts": "b", "joins": "a", "tops": "b", "pairs": "b"} {
			require.JSONEq(s, s.rowsOf(topic)[key], s.rowsOf(topic + "-events")[key], topic)
		}
	})
}

func TestAMoveToAnotherForeignKeyInABackfillReachesRows(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		s.changeTable(0, "k=a")
		s.produceAll(rowRecords("clicks", 0, "10=x")...)
		s.load(stream.Config{}, writeClickOfTax[plainAmount])
		s.load(stream.Config{}, writeClickOfTax[taxedAmount])
		require.Len(s, s.outputs(), 2)
	})
}

// writeOrderedRatios has a join that panics if its right row has a tax of zero.
func writeOrderedRatios[A anyAmount](d draft) {
	byValue := func(_, value string) (string, bool) { return value, true }
	ratio := func(_ string, price *A) (int, bool) {
		if taxed, _ := any(price).(*taxedAmount); taxed != nil {
			return 10 / taxed.Tax, true
		}
		return 0, true
	}
	stream.JoinTables("ratio", wordTableOf(d.Job, "orders"), joinPrices[A](d, slowPriceOf), byValue, ratio).ToTopic(d.topic("out"))
}

func TestAJoinsBackfillWaitsForARowThatHasLeftAnOldRightRow(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		s.CreateTopic("orders", 1, nil)
		s.fillVisits()
		s.produceAll(rowRecords("orders", 0, "k=19")...)
		s.load(stream.Config{}, writeOrderedRatios[plainAmount])
		m := s.start(s.jobOf(stream.Config{}, writeOrderedRatios[taxedAmount])).ready()
		m.awaitBackfill("join")

		// The open transaction keeps the move from the last step, whose copy of row 19 is then never rewritten.
		open := s.Foreign("open")
		require.NoError(s, open.BeginTransaction())
		require.NoError(s, open.ProduceSync(s.Ctx, &kgo.Record{Topic: "j.ratio.left.ratio-rows"}).FirstErr())
		s.produceAll(rowRecords("orders", 0, "k=00")...)
		s.await("the end of the first backfill", func() bool { return m.backfillOf("join") == nil })
		time.Sleep(5 * time.Second) // a backfill that does not wait for the move fails in this time
		require.NoError(s, open.EndTransaction(s.Ctx, kgo.TryAbort))

		m.caughtUp()
		require.Equal(s, "1", s.rowsOf("out")["k"])
	})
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
