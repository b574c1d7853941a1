package deploys

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// These tests follow each remedy for a change that no backfill can apply to the stored rows.

// asNewJob runs the previous deploy under a new name.
func asNewJob(newTopics ...string) deploy { return deploy{job: "k", newTopics: newTopics} }

func TestRemediesForASumBehindUpdatingWindows(t *testing.T) {
	tier.Long(t)
	const (
		obstacle       = "because it forgets the rows of windows that take no more events"
		notRecomputed  = "the results are not computed again, so they are right only if the codec's upgrade"
		upgradeTheSums = obstacle + "; if zero is right for the rows so far, give its StateCodec a higher version"
	)
	plain := func(d draft) { sumDays[streamtest.PlainAmount](d, priceOf).ToTopic(d.topic("out")) }
	revised := func(d draft) { sumDays[streamtest.PlainAmount](d, priceOf, stream.Revision(1)).ToTopic(d.topic("out")) }
	taxed := func(price func(string) streamtest.TaxedAmount, options ...stream.StepOption) func(draft) {
		return func(d draft) { sumDays[streamtest.TaxedAmount](d, price, options...).ToTopic(d.topic("out")) }
	}

	testJobChanges(t, map[string]jobChange{
		"a revision": {first: plain, deploys: []deploy{
			{build: revised, refusal: obstacle + "; undo the change"},
			{build: plain, isRolling: true},
			{build: revised, refusal: "has another Revision"},
			asNewJob("out"),
		}},
		"a field": {first: plain, deploys: []deploy{{build: taxed(priceOf), refusal: "gain field $.Tax"}, asNewJob("out")}},
		"a field for which zero is right": {
			first: plain,
			deploys: []deploy{
				{build: taxed(laterPriceOf), refusal: upgradeTheSums},
				{build: taxed(laterPriceOf, stream.StateCodec(zeroTax())), notice: notRecomputed},
			},
			want: map[string]string{"a": `{"N":7,"Tax":10}`, "b": `{"N":2,"Tax":0}`, "c": `{"N":4,"Tax":0}`, "d": `{"N":3,"Tax":0}`, "e": `{"N":2,"Tax":10}`},
		},
	})
}

func TestRemediesForASumOfABoundedRun(t *testing.T) {
	tier.Long(t)
	bounded := stream.Config{Bounded: true}
	taxed := func(options ...stream.StepOption) func(draft) {
		return func(d draft) { sumPrices[streamtest.TaxedAmount](d, priceOf, options...).ToTopic(d.topic("out")) }
	}
	job := func(d deploy) *stream.Job { return newDraft(d, bounded, "").Job }

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.ChangeTable(0, "1=a 2=aa")
		require.NoError(s, s.StartJob(job(deploy{build: writeSummedPrices[streamtest.PlainAmount]})).Wait())

		const replace = `Config.Removed: ["sum"], with new topics instead of ["out"]`
		s.RequireRefusal(job(deploy{build: taxed()}), "because the run is bounded; if zero is right")
		s.RequireRefusal(job(deploy{build: taxed()}), replace)
		require.NoError(s, s.StartJob(job(deploy{build: taxed(stream.StateCodec(zeroTax()))})).Wait())

		revised := taxed(stream.StateCodec(zeroTax()), stream.Revision(1))
		s.RequireRefusal(job(deploy{build: revised}), "because the run is bounded; undo the change")
		s.RequireRefusal(job(deploy{build: revised}), replace)

		s.CreateTopic("new-out", 1, nil)
		require.NoError(s, s.StartJob(job(deploy{build: revised, renamed: []string{"sum"}, newTopics: []string{"out"}})).Wait())
		require.Equal(s, map[string]string{"a": `{"N":3,"Tax":30}`}, s.RowsOf("new-out"))
	})
}

func TestANewFieldOfASumInTwoDeploysIsBackfilledInTheSecond(t *testing.T) {
	tier.Long(t)
	taxed := func(codec flow.Codec[streamtest.TaxedAmount]) func(draft) {
		return func(d draft) {
			sumPrices[streamtest.TaxedAmount](d, priceOf, stream.StateCodec(codec)).ToTopic(d.topic("out"))
		}
	}

	streamtest.Run(t, 1, jobChange{first: writeSummedPrices[streamtest.PlainAmount], deploys: []deploy{
		{build: taxed(flow.WriteOlder(zeroTax(), nil)), isRolling: true},
		{build: taxed(zeroTax())},
		{build: taxed(flow.WriteOlder(zeroTax(), nil))},
		{build: taxed(zeroTax())},
	}}.run)
}

// defaultingCodec is like a codec of the schema registry, whose schema gives a new field a default.
type defaultingCodec[A any] struct {
	flow.Codec[A]
	schema string
}

func (c defaultingCodec[A]) Schema() string { return c.schema }

func (defaultingCodec[A]) Learn(string, bool) {}

func (defaultingCodec[A]) Compare(writer, reader string) (lost string, _ error) {
	if writer == "taxed" && reader == "plain" {
		return "field Tax", nil
	}
	return "", nil
}

func withSchema[A any](schema string) flow.Codec[A] {
	encode := func(a A) ([]byte, error) { return json.Marshal(a) }
	decode := func(data []byte) (a A, err error) {
		err = json.Unmarshal(data, &a)
		return a, err
	}
	return defaultingCodec[A]{Codec: flow.NewCodec("defaulting", 1, encode, decode), schema: schema}
}

// grossOfMappedVisits sums rows that only its own step has stored. codec may be nil.
func grossOfMappedVisits[A anyAmount](price func(string) streamtest.TaxedAmount, codec flow.Codec[A], options ...stream.StepOption) func(draft) {
	return func(d draft) {
		prices := mapPrices[A](d.visits(), price)
		if codec != nil {
			prices = prices.WithCodec(codec)
		}
		sumGross(d, prices, options...).ToTopic(d.topic("out"))
	}
}

func grossOfMappedDays[A anyAmount](d draft) {
	prices := stream.MapTable(d.days(), func(w stream.WindowKey[string], _ int64) (A, bool) { return narrow[A](priceOf(w.Key)), true })
	writeGrossOfDays(d, prices)
}

func writeGrossOfDays[A anyAmount](d draft, prices stream.Table[stream.WindowKey[string], A]) {
	group := func(stream.WindowKey[string], A) (string, bool) { return "all", true }
	add := func(sum int, row A, sign int) int { return sum + sign*(widen(row).N+widen(row).Tax) }
	stream.Regroup("gross", prices, group, add).ToTopic(d.topic("out"))
}

func TestRemediesForAFieldThatTheStoredRowsLack(t *testing.T) {
	tier.Long(t)
	const (
		lacking = "the rows that the step has stored lack the field; if its functions use it"
		lost    = `the rows that step "gross" reads have gained field $.Tax, but it has stored only the fields that they had`
	)
	revised := stream.Revision(1)
	plain := grossOfMappedVisits[streamtest.PlainAmount](priceOf, nil)
	otherSums := stream.StateCodec(flow.JSON[int](2, unchanged)) // changes the results without a Revision
	remapped := deploy{build: grossOfMappedVisits[streamtest.TaxedAmount](priceOf, nil, revised)}
	taxedSchema := withSchema[streamtest.TaxedAmount]("taxed")

	testJobChanges(t, map[string]jobChange{
		"a revision after a notice": {first: plain, deploys: []deploy{
			{build: grossOfMappedVisits[streamtest.TaxedAmount](priceOf, nil), isRolling: true, notice: lacking + ", raise its stream.Revision"},
			remapped,
		}},
		"a revision after a refusal": {first: plain, deploys: []deploy{
			{build: grossOfMappedVisits[streamtest.TaxedAmount](priceOf, nil, otherSums), refusal: "otherwise raise its stream.Revision"},
			remapped,
		}},
		"zero is right": {first: plain, deploys: []deploy{
			{build: grossOfMappedVisits[streamtest.TaxedAmount](laterPriceOf, nil, otherSums), refusal: "give Table.WithCodec a higher version"},
			{build: grossOfMappedVisits(laterPriceOf, zeroTax(), otherSums), notice: "get the field only from the codec's upgrade"},
		}},
		"zero is right, and a later deploy uses the field": {first: plain, deploys: []deploy{
			{build: grossOfMappedVisits[streamtest.TaxedAmount](laterPriceOf, nil), isRolling: true, notice: lacking},
			{build: grossOfMappedVisits[streamtest.TaxedAmount](laterPriceOf, nil, otherSums), refusal: lost},
			{build: grossOfMappedVisits(laterPriceOf, zeroTax(), otherSums)},
		}},
		"behind updating windows": {first: grossOfMappedDays[streamtest.PlainAmount], deploys: []deploy{
			{build: grossOfMappedDays[streamtest.TaxedAmount], isRolling: true, notice: lacking},
			asNewJob("out"),
		}},
		"the schema has a default": {first: grossOfMappedVisits(laterPriceOf, withSchema[streamtest.PlainAmount]("plain")), deploys: []deploy{
			{build: grossOfMappedVisits(laterPriceOf, taxedSchema, otherSums), refusal: "deploy that field first, and then the change of the results"},
			{build: grossOfMappedVisits(laterPriceOf, taxedSchema), isRolling: true, notice: "get the field's default"},
			{build: grossOfMappedVisits(laterPriceOf, taxedSchema, otherSums)},
		}},
	})
}

func TestRemediesInTheNoticesOfADeploy(t *testing.T) {
	tier.Long(t)
	testJobChanges(t, map[string]jobChange{
		"a function uses a field that the topic has always had": {
			first: func(d draft) { sumGross(d, amountsOf[streamtest.PlainAmount](d)).ToTopic(d.topic("out")) },
			deploys: []deploy{{
				build:     func(d draft) { sumGross(d, amountsOf[streamtest.TaxedAmount](d)).ToTopic(d.topic("out")) },
				isRolling: true,
				notice:    "if its functions now use the field, raise its stream.Revision",
			}, {
				build: func(d draft) {
					sumGross(d, amountsOf[streamtest.TaxedAmount](d), stream.Revision(1)).ToTopic(d.topic("out"))
				},
			}},
		},
		"a new Total": {first: writeNewest, deploys: []deploy{{
			build: func(d draft) {
				events := d.events()
				newestOf(events).ToTopic(d.topic("out"))
				d.total(events).ToTopic(d.topic("totals"))
			},
			notice: "the new Total counts only the events from now on",
		}, asNewJob("out", "totals")}},
		"a copy of a topic gains a field": {
			first: func(d draft) { amountsOf[streamtest.PlainAmount](d).ToTopic(d.topic("out")) },
			deploys: []deploy{{
				build:     func(d draft) { amountsOf[streamtest.TaxedAmount](d).ToTopic(d.topic("out")) },
				isRolling: true,
				notice:    "the rows in topic out lack the field until they next change",
			}, asNewJob("out")},
		},
		"a mapped copy of a topic gains a field": {
			first: func(d draft) { mapPrices[streamtest.PlainAmount](d.visits(), priceOf).ToTopic(d.topic("out")) },
			deploys: []deploy{{
				build:     func(d draft) { mapPrices[streamtest.TaxedAmount](d.visits(), priceOf).ToTopic(d.topic("out")) },
				isRolling: true,
				notice:    "the rows in topic out lack the field until they next change",
			}, asNewJob("out")},
		},
	})
}

// latestOfRows writes the table that the changes of another one give.
func (d draft) latestOfRows(changes stream.Stream[streamtest.WordRow], topic string) {
	isDeleted := func(r streamtest.WordRow) bool { return r.Value == nil }
	stream.Latest(d.step("latest"), stream.By(changes, func(r streamtest.WordRow) string { return r.Key }), isDeleted).ToTopic(d.topic(topic))
}

func TestRemediesForAMapTableBeforeRowsAndLatest(t *testing.T) {
	tier.Long(t)
	plain := func(d draft) { d.latestOfRows(d.newest().Rows(), "out") }
	mapped := deploy{
		build:   func(d draft) { d.latestOfRows(stream.MapTable(d.newest(), onlyLong).Rows(), "out") },
		refusal: `before Table.Rows changed from 0 to 1, but step "latest" would keep the rows that it has; to affect only later changes, use Map or Filter`,
	}
	filtered := func(d draft) {
		d.latestOfRows(d.newest().Rows().Filter(func(r streamtest.WordRow) bool { return r.Key != "e" }), "out")
	}

	testJobChanges(t, map[string]jobChange{
		"a new job": {first: plain, deploys: []deploy{mapped, asNewJob("out")}},
		"a Filter":  {first: plain, deploys: []deploy{mapped, {build: filtered, isRolling: true}}},
	})
}

func TestRemediesForAConsumerThatWouldMissRows(t *testing.T) {
	tier.Long(t)
	const missed = "would miss the rows that step"
	withRows := func(d draft) {
		words := d.newest()
		words.ToTopic(d.topic("out"))
		d.latestOfRows(words.Rows(), "latest")
	}
	withCopy := func(d draft) {
		words := d.newest()
		words.ToTopic(d.topic("out"))
		words.ToTopic(d.topic("copy"))
	}
	oneCopy := func(d draft) { d.visits().ToTopic(d.topic("out")) }
	twoCopies := func(d draft) {
		visits := d.visits()
		visits.ToTopic(d.topic("out"))
		visits.ToTopic(d.topic("copy"))
	}
	copyOfDays := func(d draft) {
		days := d.days()
		days.ToTopic(d.topic("out"))
		days.ToTopic(d.topic("copy"))
	}

	testJobChanges(t, map[string]jobChange{
		"Rows, in a second job": {first: writeNewest, like: withRows, deploys: []deploy{
			{build: withRows, refusal: "write the table to a new topic with To, and read that in a second job"},
			{build: withCopy},
			{job: "k", isSecond: true, build: func(d draft) { d.latestOfRows(streamtest.WordTableOf(d.Job, "copy").Rows(), "latest") }},
		}},
		"Rows, in a new job": {first: writeNewest, deploys: []deploy{{build: withRows, refusal: missed}, asNewJob("latest", "out")}},
		"a copy of a topic, in a second job": {first: oneCopy, like: twoCopies, deploys: []deploy{
			{build: twoCopies, refusal: missed},
			{job: "k", isSecond: true, build: func(d draft) { d.visits().ToTopic(d.topic("copy")) }},
		}},
		"a copy of a topic, in a new job": {first: oneCopy, deploys: []deploy{{build: twoCopies, refusal: missed}, asNewJob("copy", "out")}},
		"updating windows": {
			first:   func(d draft) { d.days().ToTopic(d.topic("out")) },
			deploys: []deploy{{build: copyOfDays, refusal: missed}, asNewJob("copy", "out")},
		},
	})
}

func TestRemediesForAChangedOutput(t *testing.T) {
	tier.Long(t)
	const newTopic = "undo the change, or write the table to a new topic, which gets all of its rows"
	out := []string{"out"}
	quotedKeys := stream.TableTopic[string, string]{KeyCodec: flow.JSON[string](1)}

	testJobChanges(t, map[string]jobChange{
		"a MapTable": {first: writeNewest, deploys: []deploy{
			{build: func(d draft) { stream.MapTable(d.newest(), onlyLong).ToTopic(d.topic("out")) }, refusal: newTopic},
			{newTopics: out},
		}},
		"a KeyCodec": {first: writeNewest, deploys: []deploy{
			{build: func(d draft) { d.newest().ToWith(d.topic("out"), quotedKeys) }, refusal: newTopic},
			{newTopics: out},
		}},
		"a MapTable of a topic": {first: func(d draft) { d.visits().ToTopic(d.topic("out")) }, deploys: []deploy{
			{build: func(d draft) { stream.MapTable(d.visits(), onlyLong).ToTopic(d.topic("out")) }, refusal: "changed from 0 to 1"},
			asNewJob("out"),
		}},
	})
}

func TestRemediesForAReusedTableTopic(t *testing.T) {
	tier.Long(t)
	sum := []string{"sum"}
	addDouble := func(sum int, word string, sign int) int { return sum + 2*sign*len(word) }
	doubled := func(options ...stream.StepOption) func(draft) {
		return func(d draft) {
			words := d.newest()
			words.ToTopic(d.topic("words"))
			stream.Regroup(d.step("sum"), words, streamtest.ByInitial, addDouble, options...).ToTopic(d.topic("out"))
		}
	}
	first := func(d draft) {
		words := d.newest()
		words.ToTopic(d.topic("words"))
		d.lengths(words).ToTopic(d.topic("out"))
	}
	reuse := func(remedy string) deploy { return deploy{build: doubled(), renamed: sum, refusal: remedy} }

	testJobChanges(t, map[string]jobChange{
		"a new topic": {first: first, deploys: []deploy{
			reuse("whose present rows could stay for good; use a new topic"),
			{renamed: sum, newTopics: []string{"out"}},
		}},
		"a revision": {first: first, deploys: []deploy{
			reuse("keep its name, and raise its stream.Revision"),
			{build: doubled(stream.Revision(1))},
		}},
		"two deploys": {first: first, deploys: []deploy{
			reuse("remove the old writer in one deploy, and add the step in the next"),
			{build: func(d draft) { d.newest().ToTopic(d.topic("words")) }, removed: sum},
			{build: doubled(), renamed: sum, notice: "never deletes a row that it has not written"},
		}},
	})
}
