package stream_test

import (
	"bytes"
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/debezium"
)

// This file tests which rows a backfill removes after the rows of a FromTable have gained a field.

const (
	goodTax = `{"N":1,"Tax":5}`
	badTax  = `{"N":1,"Tax":"n/a"}`
)

func amountRow(key, value string) *kgo.Record {
	return &kgo.Record{Topic: "amounts", Key: []byte(key), Value: []byte(value)}
}

func TestARecheckKeepsARowThatAnUpgradeConverts(t *testing.T) {
	unquote := func(data []byte) ([]byte, error) { return bytes.ReplaceAll(data, []byte(`"1"`), []byte("1")), nil }

	atSite(t, 1, func(s *site) {
		config := stream.Config{DeadLetters: true}
		s.CreateTopic("amounts", 1, nil)
		s.produceAll(amountRow("0", `{"N":"1","Tax":5}`), amountRow("2", `{"N":"1","Tax":"n/a"}`))
		s.load(config, func(d draft) {
			amounts := stream.FromTable(d.Job, "amounts", stream.TableTopic[string, textAmount]{})
			count := func(sum plainAmount, _ textAmount, sign int) plainAmount { return plainAmount{sum.N + sign} }
			stream.Regroup("sum", amounts, byParity, count).ToTopic(d.topic("sums"))
		})

		s.load(config, func(d draft) {
			topic := stream.TableTopic[string, taxedAmount]{Codec: flow.JSON[taxedAmount](2, unquote)}
			sumAmounts(d, stream.FromTable(d.Job, "amounts", topic)).ToTopic(d.topic("sums"))
		})
		require.Equal(s, goodTax, s.rowsOf("sums")["0"])
	})
}

func TestAFieldThatReturnsAfterARollbackIsCheckedAgain(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		config := stream.Config{DeadLetters: true}
		s.CreateTopic("amounts", 1, nil)
		s.produceAll(amountRow("0", goodTax), amountRow("2", badTax))
		s.load(config, writeUsesOfAmounts[taxedAmount])
		s.load(config, writeUsesOfAmounts[plainAmount])
		require.Equal(s, `{"N":2}`, s.rowsOf("sums")["0"])

		s.load(config, writeUsesOfAmounts[taxedAmount])
		require.Equal(s, goodTax, s.rowsOf("sums")["0"])
	})
}

func TestARecheckRemovesARowBehindNewestWins(t *testing.T) {
	atSite(t, 1, func(s *site) {
		config := stream.Config{DeadLetters: true}
		s.CreateTopic("amounts", 1, nil)
		s.produceAll(amountRow("0", goodTax), amountRow("2", badTax))
		s.load(config, writeSumOfNewestAmounts[plainAmount])
		s.load(config, writeSumOfNewestAmounts[taxedAmount])
		require.Equal(s, goodTax, s.rowsOf("sums")["0"])
	})
}

func writeSumOfNewestAmounts[A anyAmount](d draft) {
	sumAmounts(d, stream.FromTable(d.Job, "amounts", stream.TableTopic[string, A]{NewestWins: true})).ToTopic(d.topic("sums"))
}

func writeLookupOfAmounts[A anyAmount](d draft) {
	stream.Lookup("lookup", stream.By(d.events(), firstLetter), amountsOf[A](d)).To(d.topic("out"), nil, nil)
}

func TestALookupContinuesOnceABadStoredRowIsWrittenAgain(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.CreateTopic("amounts", 1, nil)
		s.CreateTopic("events", 1, nil)
		s.produceAll(amountRow("a", badTax))
		s.load(stream.Config{}, writeLookupOfAmounts[plainAmount])

		s.send("events", 0, 0, "a")
		require.ErrorContains(s, s.start(s.jobOf(stream.Config{}, writeLookupOfAmounts[taxedAmount])).wait(), "write the row again")

		s.produceAll(amountRow("a", goodTax))
		s.start(s.jobOf(stream.Config{}, writeLookupOfAmounts[taxedAmount]))
		s.awaitOutputWith(goodTax)
	})
}

func TestALookupWithDeadLettersTreatsABadStoredRowAsMissing(t *testing.T) {
	atSite(t, 1, func(s *site) {
		config := stream.Config{DeadLetters: true}
		s.CreateTopic("amounts", 1, nil)
		s.CreateTopic("events", 1, nil)
		s.produceAll(amountRow("a", badTax))
		s.load(config, writeLookupOfAmounts[plainAmount])

		s.send("events", 0, 0, "a")
		s.start(s.jobOf(config, writeLookupOfAmounts[taxedAmount]))
		s.awaitOutputWith(`"Right":null`)
		require.Contains(s, s.logged(), "treats a stored row as missing")
	})
}

func TestARevisionRemovesABadRowThatADeployWithoutABackfillHasMet(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		config := stream.Config{DeadLetters: true}
		taxed := func(revision int) func(draft) {
			return func(d draft) {
				sumGross(d, amountsOf[taxedAmount](d), stream.Revision(revision)).ToTopic(d.topic("out"))
			}
		}
		s.CreateTopic("amounts", 1, nil)
		s.produceAll(amountRow("0", badTax))
		s.load(config, func(d draft) { sumGross(d, amountsOf[plainAmount](d)).ToTopic(d.topic("out")) })

		s.produceAll(amountRow("2", `{"N":3,"Tax":4}`))
		require.ErrorContains(s, s.start(s.jobOf(config, taxed(0))).wait(), "raise the step's stream.Revision")

		s.load(config, taxed(1))
		require.Equal(s, "7", s.rowsOf("out")["0"])
	})
}

// withBadTax runs a test on the table "amounts", whose row "2" can be decoded only as a plainAmount.
func withBadTax(t *testing.T, test func(s *site, config stream.Config)) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		s.CreateTopic("amounts", 1, nil)
		s.produceAll(amountRow("0", goodTax), amountRow("2", badTax))
		test(s, stream.Config{DeadLetters: true})
	})
}

func writeGrossWith[A anyAmount](codec flow.Codec[A], revision int) func(draft) {
	return func(d draft) {
		amounts := stream.FromTable(d.Job, "amounts", stream.TableTopic[string, A]{Codec: codec})
		sumGross(d, amounts, stream.Revision(revision)).ToTopic(d.topic("out"))
	}
}

func clearBadTax(data []byte) ([]byte, error) {
	return bytes.ReplaceAll(data, []byte(`"n/a"`), []byte("0")), nil
}

func TestARecheckKeepsARowThatAnUpgradeOfDebeziumConverts(t *testing.T) {
	withBadTax(t, func(s *site, config stream.Config) {
		s.load(config, writeGrossWith(debezium.Table[string, plainAmount]().Codec, 0))
		s.load(config, writeGrossWith(debezium.Table[string, taxedAmount](clearBadTax).Codec, 1))
		require.Equal(s, "7", s.rowsOf("out")["0"])
	})
}

// fieldlessCodec hides the fields of A from the job's definition.
func fieldlessCodec[A anyAmount]() flow.Codec[A] {
	return flow.NewCodec("opaque", 1, func(a A) ([]byte, error) { return json.Marshal(a) }, func(data []byte) (a A, err error) {
		err = json.Unmarshal(data, &a)
		return a, err
	})
}

func TestARevisionRechecksAFieldThatTheDefinitionDoesNotShow(t *testing.T) {
	withBadTax(t, func(s *site, config stream.Config) {
		s.load(config, writeGrossWith(fieldlessCodec[plainAmount](), 0))
		s.load(config, writeGrossWith(fieldlessCodec[taxedAmount](), 1))
		require.Equal(s, "6", s.rowsOf("out")["0"])
	})
}

func TestARowThatARecheckMustKeepCanBeWrittenAgain(t *testing.T) {
	withBadTax(t, func(s *site, config stream.Config) {
		s.load(config, writeGrossWith(flow.JSON[plainAmount](2, clearBadTax), 0))
		taxed := flow.JSON[taxedAmount](2, clearBadTax)
		require.ErrorContains(s, s.start(s.jobOf(config, writeGrossWith(taxed, 1))).wait(), "write the row again")

		s.produceAll(amountRow("2", goodTax))
		s.load(config, writeGrossWith(taxed, 2))
		require.Equal(s, "12", s.rowsOf("out")["0"])
	})
}

func writeChangesOfAmounts[A anyAmount](d draft) {
	amounts := amountsOf[A](d)
	writeChangedKeys(d, topAmounts(amounts), "tops")
	writeChangedKeys(d, stream.OuterJoinTables("outer", amounts, d.visits()), "pairs")
}

func TestARecheckCoversStepsWithoutARevisionOrATopic(t *testing.T) {
	withBadTax(t, func(s *site, config stream.Config) {
		s.load(config, writeChangesOfAmounts[plainAmount])
		s.produceAll(amountRow("0", `{"N":2}`))
		s.changeTable(0, "2=a")
		s.load(config, writeChangesOfAmounts[taxedAmount])
		require.Len(s, s.Read("j.dead-letters", 0), 2)
	})
}

func writeFollowerOfAmounts[A anyAmount](d draft) {
	toBadRow := func(string, int) (string, bool) { return "2", true }
	hasRight := func(_ int, right *A) (bool, bool) { return right != nil, true }
	stream.JoinTables("follower", sumGross(d, mapPrices[A](d.newest(), priceOf)), amountsOf[A](d), toBadRow, hasRight).ToTopic(d.topic("out"))
}

func TestARecheckCoversAJoinThatOnlyFollowsAnotherBackfill(t *testing.T) {
	withBadTax(t, func(s *site, config stream.Config) {
		s.CreateTopic("events", 1, nil)
		s.send("events", 0, 0, "b")
		s.load(config, writeFollowerOfAmounts[plainAmount])
		s.load(config, writeFollowerOfAmounts[taxedAmount])
		require.Equal(s, map[string]string{"0": "false"}, s.rowsOf("out"))
	})
}

func TestARecheckForANewConsumerSubtractsNoBadRow(t *testing.T) {
	withBadTax(t, func(s *site, config stream.Config) {
		s.load(config, writeGrossWith[plainAmount](nil, 0))
		s.load(config, writeGrossWith[taxedAmount](nil, 0))
		s.load(config, func(d draft) {
			sums := sumGross(d, amountsOf[taxedAmount](d))
			sums.ToTopic(d.topic("out"))
			sums.ToTopic(d.topic("copy"))
		})
		require.Equal(s, "6", s.rowsOf("copy")["0"])
	})
}

func TestARecheckCountsOnlyCurrentRowsTowardTheDeadLetterLimit(t *testing.T) {
	withBadTax(t, func(s *site, config stream.Config) {
		s.produceAll(amountRow("4", badTax))
		s.load(config, writeGrossWith[plainAmount](nil, 0))
		taxed := s.jobOf(config, writeGrossWith[taxedAmount](nil, 1))
		require.ErrorContains(s, s.start(taxed, persistence.DeadLetterLimit(1)).wait(), "exceed the DeadLetterLimit")

		s.produceAll(amountRow("2", goodTax), amountRow("4", goodTax))
		s.start(taxed, persistence.DeadLetterLimit(1)).caughtUp()
		require.Equal(s, "18", s.rowsOf("out")["0"])
		require.Empty(s, s.Read("j.dead-letters", 0))
	})
}
