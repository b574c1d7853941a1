package stream_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// These tests change the form of a table's rows, in both directions.

// amountForm is how one version of a job keeps an amount.
type amountForm[A any] struct {
	codec flow.Codec[A]
	write func(int) A
	read  func(A) int
}

func plainForm(codec flow.Codec[plainAmount], factor int) amountForm[plainAmount] {
	return amountForm[plainAmount]{codec, func(n int) plainAmount { return plainAmount{N: factor * n} }, func(a plainAmount) int { return a.N }}
}

func taxedForm(codec flow.Codec[taxedAmount]) amountForm[taxedAmount] {
	return amountForm[taxedAmount]{codec, func(n int) taxedAmount { return taxedAmount{N: n, Tax: n} }, func(a taxedAmount) int { return a.N + a.Tax }}
}

// job returns a join with each kind of step behind it. Those steps call beforeRead for each row.
func (f amountForm[A]) job(beforeRead func()) func(draft) {
	read := func(a A) int {
		beforeRead()
		return f.read(a)
	}

	return func(d draft) {
		price := func(left string, right *string) (A, bool) { return f.write(len(left + orElse(right, ""))), true }
		prices := stream.JoinTables("join", d.visits(), d.clicks(), byInitial, price, stream.StateCodec(f.codec))
		prices.ToTopic(d.topic("out"))

		stream.Regroup("sum", prices, byParity[A], func(sum int, a A, sign int) int { return sum + sign*read(a) }).ToTopic(d.topic("sums"))
		stream.Top("top", prices, 2, byParity[A], read).ToTopic(d.topic("tops"))
		stream.OuterJoinTables("outer", prices, prices).ToTopic(d.topic("pairs"))
		lookUpQuestions(d, prices)

		toFirst := func(string, A) (string, bool) { return "1", true }
		stream.JoinTables("product", prices, prices, toFirst, func(left A, right *A) (int, bool) {
			if right == nil {
				return 0, false
			}
			return read(left) * read(*right), true
		}).ToTopic(d.topic("products"))
	}
}

func TestThePreviousVersionUndoesADeployOfAnotherForm(t *testing.T) {
	tier.Long(t)
	plain := plainForm(flow.JSON[plainAmount](1), 1).job
	renamed := amountForm[centsAmount]{flow.JSON[centsAmount](1),
		func(n int) centsAmount { return centsAmount{2 * n} }, func(a centsAmount) int { return a.Cents }}
	retyped := amountForm[textAmount]{flow.JSON[textAmount](1),
		func(n int) textAmount { return textAmount{strings.Repeat("xx", n)} }, func(a textAmount) int { return len(a.N) }}

	for name, c := range map[string]struct {
		good, bad     func(beforeRead func()) func(draft)
		isInterrupted bool
	}{
		"a new field":                  {good: plain, bad: taxedForm(flow.JSON[taxedAmount](1)).job},
		"a renamed field":              {good: plain, bad: renamed.job},
		"a retyped field, interrupted": {good: plain, bad: retyped.job, isInterrupted: true},
		"a version, interrupted":       {good: plain, bad: plainForm(flow.JSON[plainAmount](2), 2).job, isInterrupted: true},
		"a schema":                     {good: plainForm(withSchema[plainAmount]("plain"), 1).job, bad: taxedForm(withSchema[taxedAmount]("taxed")).job},
	} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				job := &changingJob{site: s}
				start := func(build func(draft)) *siteMember {
					d := newDraft(deploy{build: build}, stream.Config{}, "")
					s.createOutputs(d)
					job.topics = d.topics
					return s.start(d.Job).ready()
				}
				good := c.good(func() {})
				s.sendFirstInputs()
				start(good).caughtUp().stop()

				if c.isInterrupted { // the slow steps leave rows of the other form in their links
					before := s.rowsOf("out")["7"]
					bad := start(c.bad(func() { time.Sleep(time.Second) }))
					s.await("a row of the other form", func() bool { return s.rowsOf("out")["7"] != before })
					bad.stop()
				} else {
					start(c.bad(func() {})).caughtUp().stop()
				}

				s.sendLaterInputs()
				start(good).caughtUp().stop()
				job.requireTablesOf(good)
			})
		})
	}
}

func TestARollbackPassesAJoinedRowThatAwaitsItsAnswer(t *testing.T) {
	tier.Long(t)
	job := func(version int) func(draft) {
		return func(d draft) {
			slowClicks := stream.MapTable(d.clicks(), func(_, word string) (string, bool) {
				time.Sleep(time.Second)
				return word, true
			})
			foreignKey := func(_, word string) (string, bool) { return word[:1], word != "d" }
			join := func(left string, right *string) (string, bool) { return left + orElse(right, ""), true }
			codec := stream.StateCodec(flow.JSON[string](version))
			stream.JoinTables("join", d.visits(), slowClicks, foreignKey, join, codec).ToTopic(d.topic("out"))
		}
	}

	atSite(t, 1, func(s *site) {
		s.sendFirstInputs()
		bad := s.start(newDraft(deploy{build: job(2)}, stream.Config{}, "").Job).caughtUp()

		// The row gets its first foreign key, whose answer waits for the backlog of the right table.
		s.produceAll(rowRecords("clicks", 0, strings.Repeat("z=z ", 100))...)
		s.produceAll(rowRecords("visits", 0, "7=a")...)
		time.Sleep(3 * time.Second)
		bad.stop()
		require.Equal(s, `"d"`, s.rowsOf("out")["7"])

		s.load(stream.Config{}, job(1))
		require.Equal(s, `"ax"`, s.rowsOf("out")["7"])
	})
}

func TestAnotherFormReachesTheStoredRows(t *testing.T) {
	tier.Long(t)
	rename := func(data []byte) ([]byte, error) { return []byte(strings.Replace(string(data), "N", "Cents", 1)), nil }
	renaming := flow.JSON[centsAmount](2, rename)
	older := func(a centsAmount) ([]byte, error) { return fmt.Appendf(nil, `{"N":%d}`, a.Cents), nil }
	plainTotal := func(d draft) { totalPrices[plainAmount](d, priceOf).ToTopic(d.topic("out")) }
	renamedTotal := func(codec flow.Codec[centsAmount]) func(draft) {
		add := func(sum centsAmount, e stream.Event[string]) (centsAmount, error) {
			return centsAmount{sum.Cents + len(e.Value)}, nil
		}
		return func(d draft) {
			stream.Total("total", stream.By(d.events(), firstLetter), add, stream.StateCodec(codec)).ToTopic(d.topic("out"))
		}
	}
	decimalSum := func(version int) func(draft) {
		add := func(sum int, word string, sign int) int { return sum + sign*version*len(word) }
		codec := stream.StateCodec(flow.NewCodec("decimal", version, encodeDecimal, decodeDecimal))
		return func(d draft) { stream.Regroup("sum", d.newest(), byInitial, add, codec).ToTopic(d.topic("out")) }
	}

	testJobChanges(t, map[string]jobChange{
		"a renamed field of a Total": {first: plainTotal, deploys: []deploy{
			{build: renamedTotal(renaming)},
			{build: plainTotal, refusal: "version fell from 2 to 1"},
		}, like: renamedTotal(renaming)},
		"a rolling rename": {first: plainTotal, deploys: []deploy{
			{build: renamedTotal(flow.WriteOlder(renaming, older)), isRolling: true},
			{build: renamedTotal(renaming), isRolling: true, notice: "raise the codec's version again"},
			{build: renamedTotal(flow.WriteOlder(renaming, older)), isRolling: true},
			{build: renamedTotal(flow.JSON[centsAmount](3, rename, unchanged))},
		}},
		"the version of a codec without JSON": {first: decimalSum(1), deploys: []deploy{{build: decimalSum(3)}, {build: decimalSum(2)}}},
		"a dropped field of a MapTable":       {first: writeMappedPrices[taxedAmount], deploys: []deploy{{build: writeMappedPrices[plainAmount]}}},
		"a dropped field of a Top":            {first: writeTopAmounts[taxedAmount], deploys: []deploy{{build: writeTopAmounts[plainAmount]}}},
		"a group that is widened with a new field": {
			first:   sumOfLongWords[plainAmount](3),
			deploys: []deploy{{build: sumOfLongWords[taxedAmount](1)}},
		},
	})
}

func sumOfLongWords[A anyAmount](minLength int) func(draft) {
	group := func(_, word string) (string, bool) { return "all", len(word) >= minLength }
	add := func(sum A, word string, sign int) A { return addAmount(sum, priceOf(word), sign) }
	return func(d draft) { stream.Regroup("sum", d.newest(), group, add).ToTopic(d.topic("out")) }
}

func TestARefusalSaysWhichHistoryItsRemedyLoses(t *testing.T) {
	job := func(size time.Duration) *stream.Job {
		return newDraft(deploy{build: func(d draft) {
			visits := stream.ByRecordKey(stream.From(d.Job, "visits", stream.Source[string]{}))
			stream.Count("direct", visits, window.Tumbling(size, 0)).To("out", nil, nil)
			clicks := stream.By(stream.From(d.Job, "clicks", stream.Source[string]{}), firstLetter)
			stream.Count("linked", clicks, window.Tumbling(size, 0)).To("out", nil, nil)
		}}, stream.Config{}, "").Job
	}

	atSite(t, 1, func(s *site) {
		s.start(job(time.Hour)).ready().stop()
		err := s.start(job(time.Minute)).wait()
		require.ErrorContains(s, err, `["direct"] (the windows of "direct" would lose the history that the sources no longer have)`)
		require.ErrorContains(s, err, `["linked"]; the windows of "linked" would then lose all history`)
	})
}
