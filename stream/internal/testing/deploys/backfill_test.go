package deploys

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
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// In these tests, a function sleeps for each row. A page of a backfill ends after 200 ms, so few rows make many pages.
const (
	backfillRows = 20
	timePerRow   = 200 * time.Millisecond
)

// fillVisits writes the rows "00" to "19", which all have the value "a".
func fillVisits(s *streamtest.Cluster) {
	var rows []string
	for i := range backfillRows {
		rows = append(rows, fmt.Sprintf("%02d=a", i))
	}
	s.ChangeTable(0, strings.Join(rows, " "))
}

func slowly(in streamtest.WordTable) streamtest.WordTable {
	return stream.MapTable(in, func(_, word string) (string, bool) {
		time.Sleep(timePerRow)
		return word, true
	})
}

func slowPriceOf(word string) streamtest.TaxedAmount {
	time.Sleep(timePerRow)
	return priceOf(word)
}

// jobOf creates the outputs of a job, and returns it.
func jobOf(s *streamtest.Cluster, config stream.Config, build func(draft)) *stream.Job {
	d := newDraft(deploy{build: build}, config, "")
	createOutputs(s, d)
	return d.Job
}

// load runs a job until it has processed its sources.
func load(s *streamtest.Cluster, config stream.Config, build func(draft)) {
	s.Helper()
	caughtUp(s.StartJob(jobOf(s, config, build)).AwaitReady()).Stop()
}

// writeSlowCopy is writeJoined with a further output.
func writeSlowCopy(d draft) {
	joined := d.joined()
	joined.ToTopic(d.topic("out"))
	slowly(joined).ToTopic(d.topic("copy"))
}

// backfillOf returns nil unless the step has a backfill in this member.
func backfillOf(m *streamtest.Member, step string) *stream.BackfillHealth {
	for _, h := range m.Health().Steps {
		if h.Step == step {
			return h.Backfill
		}
	}
	return nil
}

// awaitBackfill waits until a step is in the middle of its backfill.
func awaitBackfill(m *streamtest.Member, step string) (progress *stream.BackfillHealth) {
	m.Cluster.Helper()
	m.Cluster.Await("the first pages", func() bool {
		progress = backfillOf(m, step)
		return progress != nil && progress.Keys >= 3
	})
	return progress
}

func TestABackfillRepeatsNoRowAfterAStopOrACrash(t *testing.T) {
	tier.Long(t)
	for name, c := range map[string]struct {
		crashes bool
		grows   bool
	}{
		"after a stop":           {},
		"after a crash":          {crashes: true},
		"with unused partitions": {grows: true},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				config := stream.Config{}
				fillVisits(s)
				load(s, config, writeJoined)
				if c.grows {
					s.GrowOwnTopics(3, "j.")
				}

				network := s.NewNetwork()
				m := s.StartJob(jobOf(s, config, writeSlowCopy), persistence.Kafka(network.Opt()))
				awaitBackfill(m, "join")
				if c.crashes {
					network.Cut()
					m.Cancel()
					_ = m.Wait() // it cannot leave its groups
				} else {
					m.Stop()
				}
				require.Less(s, s.End("copy", 0), int64(2*backfillRows), "each page has a row and a commit marker")

				load(s, config, writeSlowCopy)
				require.Equal(s, s.RowsOf("out"), s.RowsOf("copy"))
				require.Len(s, s.Read("copy", 0), backfillRows)
				require.Len(s, s.Read("out", 0), backfillRows)

				load(s, config, writeSlowCopy)
				require.Len(s, s.Read("copy", 0), backfillRows, "after the backfill")
			})
		})
	}
}

func TestOutputsStayLiveAndHealthShowsTheProgressOfABackfill(t *testing.T) {
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		fillVisits(s)
		load(s, stream.Config{}, writeJoined)
		m := s.StartJob(jobOf(s, stream.Config{}, writeSlowCopy))

		early := awaitBackfill(m, "join")
		require.Equal(s, &stream.BackfillHealth{Topics: []string{"copy"}, Partitions: 1, Keys: early.Keys, TotalKeys: backfillRows}, early)
		require.NoError(s, m.Health().Ready())

		// The backfill has passed the first of these rows, and has yet to reach the others.
		changed := time.Now()
		s.ChangeTable(0, "00=ab 18 19=ac")
		s.Await("the live changes", func() bool { return s.RowsOf("out")["19"] == `"ac"` })
		require.LessOrEqual(s, time.Since(changed), 2*time.Second)

		later := backfillOf(m, "join")
		require.NotNil(s, later)
		require.Greater(s, later.Keys, early.Keys)

		caughtUp(m)
		require.Nil(s, backfillOf(m, "join"))
		require.Len(s, s.RowsOf("copy"), backfillRows-1)
		require.Equal(s, s.RowsOf("out"), s.RowsOf("copy"))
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
		lookUpQuestions(d, stream.Regroup("sum", d.visits(), streamtest.ByInitial, add, stream.Revision(1)))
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
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				s.CreateTopic("questions", 1, nil)
				fillVisits(s)
				load(s, stream.Config{}, c.first)

				s.Send("questions", 0, 0, c.question)
				m := s.StartJob(jobOf(s, stream.Config{}, c.next), persistence.ProgressTimeout(progressTimeout)).AwaitReady()
				began := time.Now()
				s.Await("the answer", func() bool {
					require.NoError(s, m.Health().Ready())
					return len(s.Read("answers", 0)) > 0
				})

				require.Equal(s, map[string]string{c.question: c.answer}, s.RowsOf("answers"))
				require.Greater(s, time.Since(began), progressTimeout)
				require.NotRegexp(s, `stalled|stuck|no progress`, s.Logged())
			})
		})
	}
}

func TestABackfillEmitsNoPartialSum(t *testing.T) {
	tier.Long(t)
	for name, c := range map[string]struct {
		plain, taxed func(draft)
	}{
		"a sum gains a field": {
			plain: writeSummedPrices[streamtest.PlainAmount],
			taxed: func(d draft) { sumPrices[streamtest.TaxedAmount](d, slowPriceOf).ToTopic(d.topic("out")) },
		},
		"a join and its sum gain a field": {
			plain: func(d draft) { sumAll(d, joinPrices[streamtest.PlainAmount](d, priceOf)) },
			taxed: func(d draft) { sumAll(d, joinPrices[streamtest.TaxedAmount](d, slowPriceOf)) },
		},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 2, func(s *streamtest.Cluster) {
				fillVisits(s)
				load(s, stream.Config{}, c.plain)
				earlier := len(s.Outputs())

				m := s.StartJob(jobOf(s, stream.Config{}, c.taxed)).AwaitReady()
				time.Sleep(2 * timePerRow)
				s.ChangeTable(0, "19")
				caughtUp(m)

				sums := s.Outputs()[earlier:] // all have the same key
				require.Subset(s, []string{`{"N":20,"Tax":200}`, `{"N":19,"Tax":190}`}, sums)
				require.Equal(s, `{"N":19,"Tax":190}`, s.RowsOf("out")["a"])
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
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		fillVisits(s)
		load(s, stream.Config{}, writeJoined)
		m, err := jobOf(s, stream.Config{}, writeSlowCopy).NewMember(s.MemberOptions()...)
		require.NoError(s, err)

		ran := make(chan error)
		time.AfterFunc(time.Second, func() { ran <- m.Run(s.Ctx) })
		err = m.CatchUp(s.Ctx)
		copied := s.RowsOf("copy")

		require.NoError(s, m.Close())
		require.NoError(s, <-ran)
		require.NoError(s, err)
		require.Len(s, copied, backfillRows)
	})
}

func TestCatchUpEndsWithItsContextOrItsMember(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		fillVisits(s)
		load(s, stream.Config{}, writeJoined)
		m := s.StartJob(jobOf(s, stream.Config{}, writeSlowCopy))
		awaitBackfill(m, "join")

		ctx, cancel := context.WithTimeout(s.Ctx, timePerRow)
		defer cancel()
		require.ErrorIs(s, m.CatchUp(ctx), context.DeadlineExceeded)

		time.AfterFunc(timePerRow, m.Cancel)
		require.ErrorIs(s, m.CatchUp(s.Ctx), persistence.ErrClosed)
		require.NoError(s, m.Wait())
		require.ErrorIs(s, m.CatchUp(s.Ctx), persistence.ErrClosed)

		unused, err := jobOf(s, stream.Config{}, writeSlowCopy).NewMember(s.MemberOptions()...)
		require.NoError(s, err)
		require.NoError(s, unused.Close())
		require.ErrorIs(s, unused.CatchUp(s.Ctx), persistence.ErrClosed)

		err = s.StartJob(jobOf(s, stream.Config{}, writeTotal)).CatchUp(s.Ctx)
		require.ErrorIs(s, err, persistence.ErrClosed)
		require.ErrorContains(s, err, "events", "the reason why Run has failed")
	})
}

func TestCatchUpWaitsForTheLastPageOfAJoinsAnswers(t *testing.T) {
	tier.Long(t)
	const size = 300 << 10 // so that a page has few answers
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.ChangeTable(0, "1=a 2=a 3=a 4=a 5=a 6=a 7=a 8=a 9=a")
		network := s.NewNetwork()
		network.SetRoundTrip(100 * time.Millisecond)
		m := caughtUp(s.StartJob(jobOf(s, stream.Config{}, func(d draft) {
			stream.JoinTables("join", d.visits(), d.clicks(), streamtest.ByInitial, func(_ string, right *string) (int, bool) {
				return len(streamtest.OrElse(right, "")), true
			}).ToTopic(d.topic("out"))
		}), persistence.Kafka(network.Opt())))

		s.ProduceAll(streamtest.RowRecords("clicks", 0, "a="+strings.Repeat("x", size))...)
		caughtUp(m)

		rows := s.RowsOf("out")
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
			sums := stream.Regroup("sum", d.visits(), streamtest.ByInitial, add, stream.Revision(factor))
			for _, topic := range topics {
				sums.ToTopic(d.topic(topic))
			}
		}
	}

	for name, offsetsExpire := range map[string]bool{"with offsets": false, "without offsets": true} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				s.ChangeTable(0, "1=a 2=aa 3=b")
				load(s, stream.Config{}, sums(1, "out"))
				load(s, stream.Config{}, sums(10, "out"))

				s.DeleteTopics("j.definition")
				if offsetsExpire {
					description, err := jobOf(s, stream.Config{}, sums(10, "out")).Describe()
					require.NoError(s, err)
					s.ExpireOffsets(description.Groups()...)
				}
				s.ChangeTable(0, "1 4=aaaa")
				load(s, stream.Config{RestoreDefinition: true}, sums(10, "out"))
				require.Equal(s, map[string]string{"a": "60", "b": "10"}, s.RowsOf("out"))

				load(s, stream.Config{}, sums(100, "out", "copy"))
				require.Equal(s, map[string]string{"a": "600", "b": "100"}, s.RowsOf("out"))
				require.Equal(s, s.RowsOf("out"), s.RowsOf("copy"))
			})
		})
	}
}

func TestARestoredDefinitionFinishesARunningBackfill(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		fillVisits(s)
		load(s, stream.Config{}, writeJoined)
		m := s.StartJob(jobOf(s, stream.Config{}, writeSlowCopy))
		awaitBackfill(m, "join")
		m.Stop()

		s.DeleteTopics("j.definition")
		load(s, stream.Config{RestoreDefinition: true}, writeSlowCopy)
		require.Len(s, s.RowsOf("copy"), backfillRows)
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
	plain := func(d draft) { asWords(totalPrices[streamtest.PlainAmount](d, priceOf)).ToTopic(d.topic("totals")) }
	taxed := func(d draft) { asWords(totalPrices[streamtest.TaxedAmount](d, priceOf)).ToTopic(d.topic("totals")) }

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		newest := func() (stored formats) {
			records := s.Read("j.definition", 0)
			require.NoError(s, json.Unmarshal(records[len(records)-1].Value, &stored))
			return stored
		}

		sendFirstInputs(s)
		load(s, stream.Config{}, job(7, plain))
		require.Equal(s, formats{Format: 2}, newest(), "a new job with a revision")

		load(s, stream.Config{}, job(7, taxed))
		require.Equal(s, formats{Format: 2}, newest(), "a new field of a Total whose topic keeps its form")

		load(s, stream.Config{}, job(8, taxed))
		require.Equal(s, formats{Format: 3, JobFormat: 2}, newest())
	})
}

func TestARevisionOfAnotherKindOfStepIsAMistake(t *testing.T) {
	revised := stream.Revision(0)
	for kind, build := range map[string]func(draft){
		"Total": func(d draft) { totalPrices[streamtest.PlainAmount](d, priceOf, revised).ToTopic("out") },
		"Fold": func(d draft) {
			stream.Fold("f", stream.ByRecordKey(d.events()), streamtest.Concatenate, nil, revised).To("out", nil, nil)
		},
	} {
		_, err := newDraft(deploy{build: build}, stream.Config{}, "").Describe()
		require.ErrorContains(t, err, "Revision: only a Regroup or JoinTables", kind)
	}
}
