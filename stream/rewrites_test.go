package stream_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"regexp"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// This file tests which results of a backfill reach Table.Rows, and the backfills that another deploy or release interrupts.

type optionalTax struct {
	N   int
	Tax int `json:",omitempty"`
}

// writeChangesOfOptionalTax has rows that keep their type when the prices gain their tax. codec may be nil.
func writeChangesOfOptionalTax[A anyAmount](codec flow.Codec[optionalTax]) func(draft) {
	return func(d draft) {
		prices := stream.MapTable(sumPrices[A](d, priceOf), func(_ string, price A) (optionalTax, bool) { return optionalTax(widen(price)), true })
		if codec != nil {
			prices = prices.WithCodec(codec)
		}
		writeChangedKeys(d, stream.Top("top", prices, 1, byParity, func(optionalTax) int { return 0 }), "out")
	}
}

func textualTax(version int) flow.Codec[optionalTax] {
	encode := func(o optionalTax) ([]byte, error) { return fmt.Append(nil, o.N, o.Tax), nil }
	decode := func(data []byte) (o optionalTax, err error) {
		_, err = fmt.Sscan(string(data), &o.N, &o.Tax)
		return o, err
	}
	return flow.NewCodec("text", version, encode, decode)
}

func TestAFieldThatBecomesOrCeasesToBeEmptyReachesRows(t *testing.T) {
	tier.Long(t)
	for name, codec := range map[string]flow.Codec[optionalTax]{"JSON": nil, "another codec": textualTax(1)} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				plain, taxed := writeChangesOfOptionalTax[plainAmount](codec), writeChangesOfOptionalTax[taxedAmount](codec)
				s.changeTable(0, "k=a")
				for i, version := range []func(draft){plain, taxed, plain} {
					s.load(stream.Config{}, version)
					require.Len(s, s.outputs(), i+1)
				}
			})
		})
	}
}

// writeChangesOfConstant has a step whose results all have the same value, and a step that passes those results on.
func writeChangesOfConstant[V any](value V, options ...stream.StepOption) func(draft) {
	return func(d draft) {
		joined := stream.JoinTables("join", d.visits(), d.clicks(), byInitial, func(string, *string) (V, bool) { return value, true }, options...)
		writeChangedKeys(d, stream.Top("top", joined, 1, byParity, func(V) int { return 0 }), "out")
	}
}

func TestAnOptionalFieldIsNewOnlyInTheDeployThatAddsIt(t *testing.T) {
	tier.Long(t)
	type optionalFee struct {
		N        int
		Tax, Fee int `json:",omitempty"`
	}

	atSite(t, 1, func(s *site) {
		s.changeTable(0, "k=a")
		s.load(stream.Config{}, writeChangesOfConstant(plainAmount{N: 1}))
		s.load(stream.Config{}, writeChangesOfConstant(optionalFee{N: 1, Fee: 2}))
		require.Len(s, s.outputs(), 1)

		s.load(stream.Config{}, writeChangesOfConstant(optionalTax{N: 1, Tax: 2}))
		require.Len(s, s.outputs(), 2)
	})
}

func TestADeployReportsACodecThatHidesItsNewFieldsFromRows(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		s.load(stream.Config{}, writeChangesOfConstant(optionalTax{}, stream.StateCodec(textualTax(1))))
		s.load(stream.Config{}, writeChangesOfConstant(optionalTax{}, stream.StateCodec(textualTax(2))))
		require.Contains(s, s.logged(), "a field that ceases to be zero causes no event for out")
	})
}

// Like Protobuf, these schemas preserve unknown fields, so their comparison shows no new field.
func TestAFieldThatASchemaAddsWithoutALossRepeatsNoEvent(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		s.changeTable(0, "k=a")
		s.load(stream.Config{}, writeChangesOfOptionalTax[plainAmount](withSchema[optionalTax]("first")))
		s.load(stream.Config{}, writeChangesOfOptionalTax[taxedAmount](withSchema[optionalTax]("second")))
		require.Len(s, s.outputs(), 1)
		require.Contains(s, s.logged(), "a field that ceases to be zero causes no event for out")
	})
}

func TestADeployReportsAMapTableThatRowsDoesNotApplyAgain(t *testing.T) {
	tier.Long(t)
	scaled := func(factor int) func(draft) {
		return func(d draft) {
			sums := stream.MapTable(d.lengths(d.visits(), stream.Revision(factor)), func(_ string, sum int) (int, bool) { return factor * sum, true })
			stream.Map(sums.Rows(), func(r stream.Row[string, int]) int { return *r.Value }).To(d.topic("out"), nil, nil)
		}
	}

	atSite(t, 1, func(s *site) {
		s.changeTable(0, "k=a")
		s.load(stream.Config{}, scaled(1))
		s.load(stream.Config{}, scaled(2))
		require.Contains(s, s.logged(), "a MapTable before Table.Rows now gives other results")

		s.start(newDraft(deploy{build: scaled(2), renamed: []string{"sum"}}, stream.Config{}, "").Job).caughtUp()
		require.Equal(s, []string{"1", "2"}, s.outputs())
	})
}

func pairsOfPrices[A anyAmount](d draft) stream.Table[string, stream.Pair[A, string]] {
	pairs := stream.OuterJoinTables("outer", joinPrices[A](d, slowPriceOf), d.clicks())
	pairs.ToTopic(d.topic("pairs"))
	return pairs
}

func TestAStepThatIsAddedDuringABackfillPostponesOldRows(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		s.fillVisits()
		s.load(stream.Config{}, func(d draft) { pairsOfPrices[plainAmount](d) })
		m := s.start(s.jobOf(stream.Config{}, func(d draft) { pairsOfPrices[taxedAmount](d) }))
		m.awaitBackfill("join")
		m.stop()

		s.produceAll(rowRecords("clicks", 0, "19=x")...)
		s.load(stream.Config{}, func(d draft) {
			add := func(sum int, p stream.Pair[taxedAmount, string], sign int) int { return sum + sign*10/p.Left.Tax }
			all := func(string, stream.Pair[taxedAmount, string]) (string, bool) { return "all", true }
			stream.Regroup("sum", pairsOfPrices[taxedAmount](d), all, add).ToTopic(d.topic("out"))
		})
		require.Equal(s, fmt.Sprint(backfillRows), s.rowsOf("out")["all"])
	})
}

// rewriteDefinitionAsRelease08 stores the definition again, without the fields for backfills that release 0.8 lacks.
func (s *site) rewriteDefinitionAsRelease08() {
	records := s.Read("j.definition", 0)
	newest := regexp.MustCompile(`,"Revised":\d+`).ReplaceAll(records[len(records)-1].Value, nil)

	var fields map[string]any
	require.NoError(s, json.Unmarshal(newest, &fields))
	delete(fields, "NewFields")
	delete(fields, "Postpones")
	fields["Revision"] = fields["Revision"].(float64) + 1

	value, err := json.Marshal(fields)
	require.NoError(s, err)
	s.produceAll(&kgo.Record{Topic: "j.definition", Key: []byte("0.8"), Value: value})
}

func writeRevisedPrices[A anyAmount](revision int) func(draft) {
	return func(d draft) {
		join := func(left string, _ *string) (A, bool) { return narrow[A](slowPriceOf(left)), true }
		joined := stream.JoinTables("join", d.visits(), d.clicks(), byInitial, join, stream.Revision(revision))
		writeChangedKeys(d, joined, "out")
		sumAmounts(d, joined).ToTopic(d.topic("sums"))
	}
}

func TestABackfillOfRelease08KeepsItsRevisionAndPostponesNothing(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		s.fillVisits()
		s.load(stream.Config{}, writeRevisedPrices[plainAmount](0))
		m := s.start(s.jobOf(stream.Config{}, writeRevisedPrices[taxedAmount](1)))
		m.awaitBackfill("join")
		m.stop()

		s.rewriteDefinitionAsRelease08()
		job := s.jobOf(stream.Config{}, writeRevisedPrices[taxedAmount](1))
		description, err := job.Describe()
		require.NoError(s, err)
		stateTopic := description.Steps[len(description.Steps)-2].StateTopic // of the first step of the sum
		earlier := len(s.Read(stateTopic, 0))
		s.start(job).caughtUp()

		assert.Len(s, s.outputs(), 2*backfillRows)
		for _, snapshot := range s.Read(stateTopic, 0)[earlier:] {
			require.LessOrEqual(s, bytes.Count(snapshot.Value, []byte(`"N"`)), 1, "release 0.8 cannot read a pending row")
		}
	})
}
