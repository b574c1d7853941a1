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

// selfMarshaled writes its own JSON, so a deploy does not see its fields.
type selfMarshaled struct{ amount optionalTax }

func (m selfMarshaled) MarshalJSON() ([]byte, error)     { return json.Marshal(m.amount) }
func (m *selfMarshaled) UnmarshalJSON(data []byte) error { return json.Unmarshal(data, &m.amount) }

func textualTax() flow.Codec[optionalTax] {
	encode := func(o optionalTax) ([]byte, error) { return fmt.Append(nil, o.N, o.Tax), nil }
	decode := func(data []byte) (o optionalTax, err error) {
		_, err = fmt.Sscan(string(data), &o.N, &o.Tax)
		return o, err
	}
	return flow.NewCodec("text", 1, encode, decode)
}

// writeChangesOfConverted ranks sums of the type A as rows of the type V. codec may be nil.
func writeChangesOfConverted[A anyAmount, V any](convert func(taxedAmount) V, codec flow.Codec[V]) func(d draft, revision int) {
	return func(d draft, revision int) {
		sums := sumPrices[A](d, priceOf, stream.Revision(revision))
		converted := stream.MapTable(sums, func(_ string, sum A) (V, bool) { return convert(widen(sum)), true })
		if codec != nil {
			converted = converted.WithCodec(codec)
		}
		writeChangedKeys(d, stream.Top("top", converted, 1, byParity, func(V) int { return 0 }), "out")
	}
}

func TestOnlyARevisionSendsNewValuesThroughRows(t *testing.T) {
	tier.Long(t)
	required := func(a taxedAmount) taxedAmount { return a }
	optional := func(a taxedAmount) optionalTax { return optionalTax(a) }
	marshaled := func(a taxedAmount) []selfMarshaled { return []selfMarshaled{{optionalTax(a)}} }

	for name, c := range map[string]struct{ plain, taxed func(draft, int) }{
		"a type that marshals itself": {
			writeChangesOfConverted[plainAmount](marshaled, nil), writeChangesOfConverted[taxedAmount](marshaled, nil),
		},
		"a codec other than JSON": {
			writeChangesOfConverted[plainAmount](optional, textualTax()), writeChangesOfConverted[taxedAmount](optional, textualTax()),
		},
		"a removed omitempty": {
			writeChangesOfConverted[plainAmount](optional, nil), writeChangesOfConverted[taxedAmount](required, nil),
		},
	} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				s.changeTable(0, "k=a")
				s.load(stream.Config{}, func(d draft) { c.plain(d, 0) })
				s.load(stream.Config{}, func(d draft) { c.taxed(d, 0) })
				require.Len(s, s.outputs(), 1)
				require.Contains(s, s.logged(), "until the row next changes: out")

				s.load(stream.Config{}, func(d draft) { c.plain(d, 1) })
				require.Len(s, s.outputs(), 2)
			})
		})
	}
}

// writeTableAndValues writes a table to a topic, and the values from its Rows to that topic with the suffix "-events".
func writeTableAndValues[V any](d draft, table stream.Table[string, V], topic string) {
	table.ToTopic(d.topic(topic))
	stream.Map(table.Rows(), func(r stream.Row[string, V]) *V { return r.Value }).To(d.topic(topic+"-events"), nil, nil)
}

func writePricesWithNotes[A anyAmount](d draft) {
	prices, notes := joinPrices[A](d, slowPriceOf), wordTableOf(d.Job, "notes")
	byKey := func(key string, _ A) (string, bool) { return key, true }
	addNote := func(price A, note *string) (A, bool) { return addAmount(price, priceOf(orElse(note, "")), 1), true }

	noted := stream.JoinTables("noted", prices, notes, byKey, addNote)
	writeTableAndValues(d, noted, "joins")
	writeTableAndValues(d, sumAmounts(d, noted), "sums")
	writeTableAndValues(d, stream.OuterJoinTables("outer", prices, notes), "pairs")
	writeTableAndValues(d, topAmounts(prices), "tops")
}

func TestRowsGetsTheFinalResultOfALiveChangeThatMeetsAnOldRow(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		s.CreateTopic("notes", 1, nil)
		s.fillVisits()
		s.changeTable(0, "19=aaa")
		s.load(stream.Config{}, writePricesWithNotes[plainAmount])

		// Both changes meet row 19, which the backfill reaches last.
		m := s.start(s.jobOf(stream.Config{}, writePricesWithNotes[taxedAmount])).ready()
		m.awaitBackfill("join")
		s.produceAll(rowRecords("notes", 0, "19=x")...)
		s.changeTable(0, "01=aa")
		m.caughtUp().stop()

		counts := make(map[string]int)
		for topic, key := range map[string]string{"joins": "19", "pairs": "19", "sums": "1", "tops": "1"} {
			assert.JSONEq(s, s.rowsOf(topic)[key], s.rowsOf(topic + "-events")[key], topic)
			counts[topic] = len(s.Read(topic+"-events", 0))
		}

		s.load(stream.Config{}, writePricesWithNotes[plainAmount])
		for topic, count := range counts {
			assert.Equal(s, count, len(s.Read(topic+"-events", 0)), "the events of %s after the next backfill", topic)
		}
	})
}

func writeChangesOfRevisedPairs[A anyAmount](revision int) func(draft) {
	return func(d draft) {
		join := func(left string, _ *string) (A, bool) { return narrow[A](slowPriceOf(left)), true }
		joined := stream.JoinTables("join", d.visits(), d.clicks(), byInitial, join, stream.Revision(revision))
		writeChangedKeys(d, joined, "out")
		writeChangedKeys(d, stream.OuterJoinTables("outer", joined, d.clicks()), "pairs")
	}
}

func TestARestoredDefinitionKnowsWhetherItsBackfillIsARevision(t *testing.T) {
	tier.Long(t)
	for revision, want := range []int{backfillRows, 2 * backfillRows} {
		t.Run(fmt.Sprint(revision), func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				s.fillVisits()
				s.load(stream.Config{}, writeChangesOfRevisedPairs[plainAmount](0))

				taxed := writeChangesOfRevisedPairs[taxedAmount](revision)
				m := s.start(s.jobOf(stream.Config{}, taxed))
				m.awaitBackfill("join")
				m.stop()

				s.deleteTopics("j.definition")
				m = s.start(s.jobOf(stream.Config{RestoreDefinition: true}, taxed))
				m.awaitBackfill("join")
				m.stop()
				s.load(stream.Config{}, taxed) // this member reads the restored definition from its topic

				assert.Len(s, s.outputs(), want)
				assert.Equal(s, want, len(s.Read("pairs", 0)))
			})
		})
	}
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

// Release 0.8 does not store which results also contain a live change, so any of them may.
func TestABackfillOfRelease08SendsItsRemainingResultsThroughRows(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		s.fillVisits()
		s.load(stream.Config{}, writeRevisedPrices[plainAmount](0))
		m := s.start(s.jobOf(stream.Config{}, writeRevisedPrices[taxedAmount](0)))
		m.awaitBackfill("join")
		m.stop()
		require.Len(s, s.outputs(), backfillRows)

		s.rewriteDefinitionAsRelease08()
		s.load(stream.Config{}, writeRevisedPrices[taxedAmount](0))
		require.Greater(s, len(s.outputs()), backfillRows)
	})
}
