package stream_test

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// In these tests, a function sleeps for each row. A page of a backfill ends after 200 ms, so few rows make many pages.
const (
	backfillRows = 20
	timePerRow   = 200 * time.Millisecond
)

// fillVisits writes the rows "00" to "19", which all have the value "a".
func (s *site) fillVisits() {
	var rows []string
	for i := range backfillRows {
		rows = append(rows, fmt.Sprintf("%02d=a", i))
	}
	s.changeTable(0, strings.Join(rows, " "))
}

func slowly(in wordTable) wordTable {
	return stream.MapTable(in, func(_, word string) (string, bool) {
		time.Sleep(timePerRow)
		return word, true
	})
}

func slowPriceOf(word string) taxedAmount {
	time.Sleep(timePerRow)
	return priceOf(word)
}

// jobOf creates the outputs of a job, and returns it.
func (s *site) jobOf(config stream.Config, build func(draft)) *stream.Job {
	d := newDraft(deploy{build: build}, config, "")
	s.createOutputs(d)
	return d.Job
}

// load runs a job until it has processed its sources.
func (s *site) load(config stream.Config, build func(draft)) {
	s.Helper()
	s.start(s.jobOf(config, build)).ready().caughtUp().stop()
}

// writeSlowCopy is writeJoined with a further output.
func writeSlowCopy(d draft) {
	joined := d.joined()
	joined.ToTopic(d.topic("out"))
	slowly(joined).ToTopic(d.topic("copy"))
}

// backfillOf returns nil unless the step has a backfill in this member.
func (m *siteMember) backfillOf(step string) *stream.BackfillHealth {
	for _, h := range m.Health().Steps {
		if h.Step == step {
			return h.Backfill
		}
	}
	return nil
}

// awaitBackfill waits until a step is in the middle of its backfill.
func (m *siteMember) awaitBackfill(step string) (progress *stream.BackfillHealth) {
	m.site.Helper()
	m.site.await("the first pages", func() bool {
		progress = m.backfillOf(step)
		return progress != nil && progress.Keys >= 3
	})
	return progress
}

func TestABackfillRepeatsNoRowAfterAStopOrACrash(t *testing.T) {
	tier.Long(t)
	for name, c := range map[string]struct {
		crashes bool
		format  int
		grows   bool
	}{
		"after a stop":              {format: 2},
		"after a crash":             {format: 2, crashes: true},
		"after a crash in format 1": {format: 1, crashes: true},
		"with unused partitions":    {format: 2, grows: true},
	} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				config := stream.Config{Format: c.format}
				s.fillVisits()
				s.load(config, writeJoined)
				if c.grows {
					s.growOwnTopics(3, "j.")
				}

				network := s.NewNetwork()
				m := s.start(s.jobOf(config, writeSlowCopy), persistence.Kafka(network.Opt()))
				m.awaitBackfill("join")
				if c.crashes {
					network.Cut()
					m.cancel()
					_ = m.wait() // it cannot leave its groups
				} else {
					m.stop()
				}
				require.Less(s, s.End("copy", 0), int64(2*backfillRows), "each page has a row and a commit marker")

				s.load(config, writeSlowCopy)
				require.Equal(s, s.rowsOf("out"), s.rowsOf("copy"))
				require.Len(s, s.Read("copy", 0), backfillRows)
				require.Len(s, s.Read("out", 0), backfillRows)

				s.load(config, writeSlowCopy)
				require.Len(s, s.Read("copy", 0), backfillRows, "after the backfill")
			})
		})
	}
}

func TestOutputsStayLiveAndHealthShowsTheProgressOfABackfill(t *testing.T) {
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		s.fillVisits()
		s.load(stream.Config{}, writeJoined)
		m := s.start(s.jobOf(stream.Config{}, writeSlowCopy))

		early := m.awaitBackfill("join")
		require.Equal(s, &stream.BackfillHealth{Topics: []string{"copy"}, Partitions: 1, Keys: early.Keys, TotalKeys: backfillRows}, early)
		require.NoError(s, m.Health().Ready())

		// The backfill has passed the first of these rows, and has yet to reach the others.
		changed := time.Now()
		s.changeTable(0, "00=ab 18 19=ac")
		s.await("the live changes", func() bool { return s.rowsOf("out")["19"] == `"ac"` })
		require.LessOrEqual(s, time.Since(changed), 2*time.Second)

		later := m.backfillOf("join")
		require.NotNil(s, later)
		require.Greater(s, later.Keys, early.Keys)

		m.caughtUp()
		require.Nil(s, m.backfillOf("join"))
		require.Len(s, s.rowsOf("copy"), backfillRows-1)
		require.Equal(s, s.rowsOf("out"), s.rowsOf("copy"))
	})
}

func lookUpQuestions[V any](d draft, table stream.Table[string, V]) {
	questions := stream.ByRecordKey(stream.From(d.Job, "questions", stream.Source[string]{}))
	pairs := stream.Lookup("lookup", questions, table)
	stream.Map(pairs, func(p stream.Pair[string, V]) *V { return p.Right }).To(d.topic("answers"), nil, nil)
}

func TestALookupWaitsForABackfillAndIsNotStuck(t *testing.T) {
	tier.Long(t)
	const progressTimeout = 2 * time.Second
	slowLengths := func(d draft) {
		add := func(sum int, word string, sign int) int { return sum + sign*slowPriceOf(word).Tax }
		lookUpQuestions(d, stream.Regroup("sum", d.visits(), byInitial, add, stream.Revision(1)))
	}

	for name, c := range map[string]struct {
		first, next      func(draft)
		question, answer string
	}{
		"that sends it the rows": {first: writeJoined, question: "19", answer: `"a"`, next: func(d draft) {
			joined := d.joined()
			joined.ToTopic(d.topic("out"))
			lookUpQuestions(d, slowly(joined))
		}},
		"that computes them again": {
			first: func(d draft) { lookUpQuestions(d, d.lengths(d.visits())) },
			next:  slowLengths, question: "a", answer: fmt.Sprint(10 * backfillRows),
		},
	} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				s.CreateTopic("questions", 1, nil)
				s.fillVisits()
				s.load(stream.Config{}, c.first)

				s.send("questions", 0, 0, c.question)
				m := s.start(s.jobOf(stream.Config{}, c.next), persistence.ProgressTimeout(progressTimeout)).ready()
				began := time.Now()
				s.await("the answer", func() bool {
					require.NoError(s, m.Health().Ready())
					return len(s.Read("answers", 0)) > 0
				})

				require.Equal(s, map[string]string{c.question: c.answer}, s.rowsOf("answers"))
				require.Greater(s, time.Since(began), progressTimeout)
				require.NotRegexp(s, `stalled|stuck|no progress`, s.logged())
			})
		})
	}
}

func TestABackfillEmitsNoPartialSum(t *testing.T) {
	tier.Long(t)
	for name, c := range map[string]struct {
		plain, taxed func(draft)
		config       stream.Config
	}{
		"a sum gains a field, in format 1": {
			config: stream.Config{Format: 1},
			plain:  writeSummedPrices[plainAmount],
			taxed:  func(d draft) { sumPrices[taxedAmount](d, slowPriceOf).ToTopic(d.topic("out")) },
		},
		"a join and its sum gain a field": {
			plain: func(d draft) { sumAll(d, joinPrices[plainAmount](d, priceOf)) },
			taxed: func(d draft) { sumAll(d, joinPrices[taxedAmount](d, slowPriceOf)) },
		},
	} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 2, func(s *site) {
				s.fillVisits()
				s.load(c.config, c.plain)
				earlier := len(s.outputs())

				m := s.start(s.jobOf(c.config, c.taxed)).ready()
				time.Sleep(2 * timePerRow)
				s.changeTable(0, "19")
				m.caughtUp()

				sums := s.outputs()[earlier:] // all have the same key
				require.Subset(s, []string{`{"N":20,"Tax":200}`, `{"N":19,"Tax":190}`}, sums)
				require.Equal(s, `{"N":19,"Tax":190}`, s.rowsOf("out")["a"])
			})
		})
	}
}

// sumAll writes the sum of all rows under the key "a".
func sumAll[A anyAmount](d draft, in stream.Table[string, A]) {
	group := func(string, A) (string, bool) { return "a", true }
	stream.Regroup("sum", in, group, func(sum, row A, sign int) A { return addAmount(sum, widen(row), sign) }).ToTopic(d.topic("out"))
}

func TestCatchUpCanBeCalledBeforeRun(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		s.fillVisits()
		s.load(stream.Config{}, writeJoined)
		m, err := s.jobOf(stream.Config{}, writeSlowCopy).NewMember(s.options()...)
		require.NoError(s, err)

		ran := make(chan error)
		time.AfterFunc(time.Second, func() { ran <- m.Run(s.Ctx) })
		err = m.CatchUp(s.Ctx)
		copied := s.rowsOf("copy")

		require.NoError(s, m.Close())
		require.NoError(s, <-ran)
		require.NoError(s, err)
		require.Len(s, copied, backfillRows)
	})
}

func TestCatchUpEndsWithItsContextOrItsMember(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	atSite(t, 1, func(s *site) {
		s.fillVisits()
		s.load(stream.Config{}, writeJoined)
		m := s.start(s.jobOf(stream.Config{}, writeSlowCopy))
		m.awaitBackfill("join")

		ctx, cancel := context.WithTimeout(s.Ctx, timePerRow)
		defer cancel()
		require.ErrorIs(s, m.CatchUp(ctx), context.DeadlineExceeded)

		time.AfterFunc(timePerRow, m.cancel)
		require.ErrorIs(s, m.CatchUp(s.Ctx), persistence.ErrClosed)
		require.NoError(s, m.wait())
		require.ErrorIs(s, m.CatchUp(s.Ctx), persistence.ErrClosed)

		unused, err := s.jobOf(stream.Config{}, writeSlowCopy).NewMember(s.options()...)
		require.NoError(s, err)
		require.NoError(s, unused.Close())
		require.ErrorIs(s, unused.CatchUp(s.Ctx), persistence.ErrClosed)

		err = s.start(s.jobOf(stream.Config{}, writeTotal)).CatchUp(s.Ctx)
		require.ErrorIs(s, err, persistence.ErrClosed)
		require.ErrorContains(s, err, "events", "the reason why Run has failed")
	})
}

func TestCatchUpWaitsForTheLastPageOfAJoinsAnswers(t *testing.T) {
	tier.Long(t)
	const size = 300 << 10 // so that a page has few answers
	atSite(t, 1, func(s *site) {
		s.changeTable(0, "1=a 2=a 3=a 4=a 5=a 6=a 7=a 8=a 9=a")
		network := s.NewNetwork()
		network.SetRoundTrip(100 * time.Millisecond)
		m := s.start(s.jobOf(stream.Config{}, func(d draft) {
			stream.JoinTables("join", d.visits(), d.clicks(), byInitial, func(_ string, right *string) (int, bool) {
				return len(orElse(right, "")), true
			}).ToTopic(d.topic("out"))
		}), persistence.Kafka(network.Opt())).caughtUp()

		s.produceAll(rowRecords("clicks", 0, "a="+strings.Repeat("x", size))...)
		m.caughtUp()

		rows := s.rowsOf("out")
		require.Len(s, rows, 9)
		for key, value := range rows {
			require.Equal(s, fmt.Sprint(size), value, key)
		}
	})
}

func TestARestoredDefinitionKeepsItsBackfills(t *testing.T) {
	tier.Long(t)
	sums := func(factor int, topics ...string) func(draft) {
		return func(d draft) {
			add := func(sum int, word string, sign int) int { return sum + sign*factor*len(word) }
			sums := stream.Regroup("sum", d.visits(), byInitial, add, stream.Revision(factor))
			for _, topic := range topics {
				sums.ToTopic(d.topic(topic))
			}
		}
	}

	for name, offsetsExpire := range map[string]bool{"with offsets": false, "without offsets": true} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				s.changeTable(0, "1=a 2=aa 3=b")
				s.load(stream.Config{}, sums(1, "out"))
				s.load(stream.Config{}, sums(10, "out"))

				s.deleteTopics("j.definition")
				if offsetsExpire {
					description, err := s.jobOf(stream.Config{}, sums(10, "out")).Describe()
					require.NoError(s, err)
					s.expireOffsets(description.Groups()...)
				}
				s.changeTable(0, "1 4=aaaa")
				s.load(stream.Config{RestoreDefinition: true}, sums(10, "out"))
				require.Equal(s, map[string]string{"a": "60", "b": "10"}, s.rowsOf("out"))

				s.load(stream.Config{}, sums(100, "out", "copy"))
				require.Equal(s, map[string]string{"a": "600", "b": "100"}, s.rowsOf("out"))
				require.Equal(s, s.rowsOf("out"), s.rowsOf("copy"))
			})
		})
	}
}

func TestARestoredDefinitionFinishesARunningBackfill(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		s.fillVisits()
		s.load(stream.Config{}, writeJoined)
		m := s.start(s.jobOf(stream.Config{}, writeSlowCopy))
		m.awaitBackfill("join")
		m.stop()

		s.deleteTopics("j.definition")
		s.load(stream.Config{RestoreDefinition: true}, writeSlowCopy)
		require.Len(s, s.rowsOf("copy"), backfillRows)
	})
}

func TestOnlyABackfillGivesTheDefinitionFormat3(t *testing.T) {
	tier.Long(t)
	type formats struct{ Format, JobFormat int }
	job := func(revision int, total func(draft)) func(draft) {
		return func(d draft) {
			d.lengths(d.visits(), stream.Revision(revision)).ToTopic(d.topic("out"))
			total(d)
		}
	}
	plain := func(d draft) { asWords(totalPrices[plainAmount](d, priceOf)).ToTopic(d.topic("totals")) }
	taxed := func(d draft) { asWords(totalPrices[taxedAmount](d, priceOf)).ToTopic(d.topic("totals")) }

	inEachJobFormat(t, 1, func(s *site, config stream.Config) {
		newest := func() (stored formats) {
			records := s.Read("j.definition", 0)
			require.NoError(s, json.Unmarshal(records[len(records)-1].Value, &stored))
			return stored
		}

		s.sendFirstInputs()
		s.load(config, job(7, plain))
		require.Equal(s, formats{Format: config.Format}, newest(), "a new job with a revision")

		s.load(stream.Config{}, job(7, taxed))
		require.Equal(s, formats{Format: config.Format}, newest(), "a new field of a Total whose topic keeps its form")

		s.load(stream.Config{}, job(8, taxed))
		require.Equal(s, formats{Format: 3, JobFormat: config.Format}, newest())

		s.load(stream.Config{Format: 2}, job(8, taxed))
		require.Equal(s, formats{Format: 3, JobFormat: 2}, newest())
	})
}

func TestARevisionOfAnotherKindOfStepIsAMistake(t *testing.T) {
	revised := stream.Revision(0)
	for kind, build := range map[string]func(draft){
		"Total": func(d draft) { totalPrices[plainAmount](d, priceOf, revised).ToTopic("out") },
		"Fold": func(d draft) {
			stream.Fold("f", stream.ByRecordKey(d.events()), concatenate, nil, revised).To("out", nil, nil)
		},
	} {
		_, err := newDraft(deploy{build: build}, stream.Config{}, "").Describe()
		require.ErrorContains(t, err, "Revision: only a Regroup or JoinTables", kind)
	}
}
