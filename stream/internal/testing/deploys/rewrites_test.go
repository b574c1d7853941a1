package deploys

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
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// This file tests which results of a backfill reach Table.Rows, and the backfills that another deploy interrupts.

type optionalTax struct {
	N   int
	Tax int `json:",omitempty"`
}

// selfMarshaled writes its own JSON, so a deploy does not see its fields.
type selfMarshaled struct{ amount optionalTax }

func (m selfMarshaled) MarshalJSON() ([]byte, error) { return json.Marshal(m.amount) }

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
func writeChangesOfConverted[A anyAmount, V any](convert func(streamtest.TaxedAmount) V, codec flow.Codec[V]) func(d draft, revision int) {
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
	required := func(a streamtest.TaxedAmount) streamtest.TaxedAmount { return a }
	optional := func(a streamtest.TaxedAmount) optionalTax { return optionalTax(a) }
	marshaled := func(a streamtest.TaxedAmount) []selfMarshaled { return []selfMarshaled{{optionalTax(a)}} }

	for name, c := range map[string]struct{ plain, taxed func(draft, int) }{
		"a type that marshals itself": {
			writeChangesOfConverted[streamtest.PlainAmount](marshaled, nil), writeChangesOfConverted[streamtest.TaxedAmount](marshaled, nil),
		},
		"a codec other than JSON": {
			writeChangesOfConverted[streamtest.PlainAmount](optional, textualTax()), writeChangesOfConverted[streamtest.TaxedAmount](optional, textualTax()),
		},
		"a removed omitempty": {
			writeChangesOfConverted[streamtest.PlainAmount](optional, nil), writeChangesOfConverted[streamtest.TaxedAmount](required, nil),
		},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				s.ChangeTable(0, "k=a")
				load(s, stream.Config{}, func(d draft) { c.plain(d, 0) })
				load(s, stream.Config{}, func(d draft) { c.taxed(d, 0) })
				require.Len(s, s.Outputs(), 1)
				require.Contains(s, s.Logged(), "until the row next changes: out")

				load(s, stream.Config{}, func(d draft) { c.plain(d, 1) })
				require.Len(s, s.Outputs(), 2)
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
	prices, notes := joinPrices[A](d, slowPriceOf), streamtest.WordTableOf(d.Job, "notes")
	byKey := func(key string, _ A) (string, bool) { return key, true }
	addNote := func(price A, note *string) (A, bool) {
		return addAmount(price, priceOf(streamtest.OrElse(note, "")), 1), true
	}

	noted := stream.JoinTables("noted", prices, notes, byKey, addNote)
	writeTableAndValues(d, noted, "joins")
	writeTableAndValues(d, sumAmounts(d, noted), "sums")
	writeTableAndValues(d, stream.OuterJoinTables("outer", prices, notes), "pairs")
	writeTableAndValues(d, topAmounts(prices), "tops")
}

func TestRowsGetsTheFinalResultOfALiveChangeThatMeetsAnOldRow(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CreateTopic("notes", 1, nil)
		fillVisits(s)
		s.ChangeTable(0, "19=aaa")
		load(s, stream.Config{}, writePricesWithNotes[streamtest.PlainAmount])

		// Both changes meet row 19, which the backfill reaches last.
		m := s.StartJob(jobOf(s, stream.Config{}, writePricesWithNotes[streamtest.TaxedAmount])).AwaitReady()
		awaitBackfill(m, "join")
		s.ProduceAll(streamtest.RowRecords("notes", 0, "19=x")...)
		s.ChangeTable(0, "01=aa")
		caughtUp(m).Stop()

		counts := make(map[string]int)
		for topic, key := range map[string]string{"joins": "19", "pairs": "19", "sums": "1", "tops": "1"} {
			assert.JSONEq(s, s.RowsOf(topic)[key], s.RowsOf(topic + "-events")[key], topic)
			counts[topic] = len(s.Read(topic+"-events", 0))
		}

		load(s, stream.Config{}, writePricesWithNotes[streamtest.PlainAmount])
		for topic, count := range counts {
			assert.Equal(s, count, len(s.Read(topic+"-events", 0)), "the events of %s after the next backfill", topic)
		}
	})
}

func writeChangesOfRevisedPairs[A anyAmount](revision int) func(draft) {
	return func(d draft) {
		join := func(left string, _ *string) (A, bool) { return narrow[A](slowPriceOf(left)), true }
		joined := stream.JoinTables("join", d.visits(), d.clicks(), streamtest.ByInitial, join, stream.Revision(revision))
		writeChangedKeys(d, joined, "out")
		writeChangedKeys(d, stream.OuterJoinTables("outer", joined, d.clicks()), "pairs")
	}
}

func TestARestoredDefinitionKnowsWhetherItsBackfillIsARevision(t *testing.T) {
	tier.Long(t)
	for revision, want := range []int{backfillRows, 2 * backfillRows} {
		t.Run(fmt.Sprint(revision), func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				fillVisits(s)
				load(s, stream.Config{}, writeChangesOfRevisedPairs[streamtest.PlainAmount](0))

				taxed := writeChangesOfRevisedPairs[streamtest.TaxedAmount](revision)
				m := s.StartJob(jobOf(s, stream.Config{}, taxed))
				awaitBackfill(m, "join")
				m.Stop()

				s.DeleteTopics("j.definition")
				m = s.StartJob(jobOf(s, stream.Config{RestoreDefinition: true}, taxed))
				awaitBackfill(m, "join")
				m.Stop()
				load(s, stream.Config{}, taxed) // this member reads the restored definition from its topic

				assert.Len(s, s.Outputs(), want)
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

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.ChangeTable(0, "k=a")
		load(s, stream.Config{}, scaled(1))
		load(s, stream.Config{}, scaled(2))
		require.Contains(s, s.Logged(), "a MapTable before Table.Rows now gives other results")

		caughtUp(s.StartJob(newDraft(deploy{build: scaled(2), renamed: []string{"sum"}}, stream.Config{}, "").Job))
		require.Equal(s, []string{"1", "2"}, s.Outputs())
	})
}

func pairsOfPrices[A anyAmount](d draft) stream.Table[string, stream.Pair[A, string]] {
	pairs := stream.OuterJoinTables("outer", joinPrices[A](d, slowPriceOf), d.clicks())
	pairs.ToTopic(d.topic("pairs"))
	return pairs
}

func TestAStepThatIsAddedDuringABackfillPostponesOldRows(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		fillVisits(s)
		load(s, stream.Config{}, func(d draft) { pairsOfPrices[streamtest.PlainAmount](d) })
		m := s.StartJob(jobOf(s, stream.Config{}, func(d draft) { pairsOfPrices[streamtest.TaxedAmount](d) }))
		awaitBackfill(m, "join")
		m.Stop()

		s.ProduceAll(streamtest.RowRecords("clicks", 0, "19=x")...)
		load(s, stream.Config{}, func(d draft) {
			add := func(sum int, p stream.Pair[streamtest.TaxedAmount, string], sign int) int {
				return sum + sign*10/p.Left.Tax
			}
			all := func(string, stream.Pair[streamtest.TaxedAmount, string]) (string, bool) { return "all", true }
			stream.Regroup("sum", pairsOfPrices[streamtest.TaxedAmount](d), all, add).ToTopic(d.topic("out"))
		})
		require.Equal(s, fmt.Sprint(backfillRows), s.RowsOf("out")["all"])
	})
}

// forgetPostpones stores the definition again, without Postpones and the marks of revisions.
func forgetPostpones(s *streamtest.Cluster) {
	records := s.Read("j.definition", 0)
	newest := regexp.MustCompile(`,"Revised":\d+`).ReplaceAll(records[len(records)-1].Value, nil)

	var fields map[string]any
	require.NoError(s, json.Unmarshal(newest, &fields))
	delete(fields, "Postpones")
	fields["Revision"] = fields["Revision"].(float64) + 1

	value, err := json.Marshal(fields)
	require.NoError(s, err)
	s.ProduceAll(&kgo.Record{Topic: "j.definition", Key: []byte("0.8"), Value: value})
}

func writeRevisedPrices[A anyAmount](revision int) func(draft) {
	return func(d draft) {
		join := func(left string, _ *string) (A, bool) { return narrow[A](slowPriceOf(left)), true }
		joined := stream.JoinTables("join", d.visits(), d.clicks(), streamtest.ByInitial, join, stream.Revision(revision))
		writeChangedKeys(d, joined, "out")
		sumAmounts(d, joined).ToTopic(d.topic("sums"))
	}
}

func TestABackfillWithoutPostponesKeepsItsRevisionAndPostponesNothing(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		fillVisits(s)
		load(s, stream.Config{}, writeRevisedPrices[streamtest.PlainAmount](0))
		m := s.StartJob(jobOf(s, stream.Config{}, writeRevisedPrices[streamtest.TaxedAmount](1)))
		awaitBackfill(m, "join")
		m.Stop()

		forgetPostpones(s)
		job := jobOf(s, stream.Config{}, writeRevisedPrices[streamtest.TaxedAmount](1))
		description, err := job.Describe()
		require.NoError(s, err)
		stateTopic := description.Steps[len(description.Steps)-2].StateTopic // of the first step of the sum
		earlier := len(s.Read(stateTopic, 0))
		caughtUp(s.StartJob(job))

		assert.Len(s, s.Outputs(), 2*backfillRows)
		for _, snapshot := range s.Read(stateTopic, 0)[earlier:] {
			require.LessOrEqual(s, bytes.Count(snapshot.Value, []byte(`"N"`)), 1, "no row is pending")
		}
	})
}

// A backfill without Postpones has not stored which results also contain a live change, so any of them may.
func TestABackfillWithoutPostponesSendsItsRemainingResultsThroughRows(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		fillVisits(s)
		load(s, stream.Config{}, writeRevisedPrices[streamtest.PlainAmount](0))
		m := s.StartJob(jobOf(s, stream.Config{}, writeRevisedPrices[streamtest.TaxedAmount](0)))
		awaitBackfill(m, "join")
		m.Stop()
		require.Len(s, s.Outputs(), backfillRows)

		forgetPostpones(s)
		load(s, stream.Config{}, writeRevisedPrices[streamtest.TaxedAmount](0))
		require.Greater(s, len(s.Outputs()), backfillRows)
	})
}
