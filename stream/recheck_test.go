package stream_test

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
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
	type textAmount struct{ N string }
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
