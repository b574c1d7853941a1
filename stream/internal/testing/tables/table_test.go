package tables

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/randomrun"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// changeRows sends RowRecords, and returns the changes of the table in "out" in the same notation.
func changeRows[V any](t *testing.T, d *stream.TestDriver, topic, changes string) string {
	t.Helper()
	require.NoError(t, d.SendRecords(streamtest.RowRecords(topic, 0, changes)...))
	results, err := stream.ResultRows[string, V](d, "out")
	require.NoError(t, err)

	var texts []string
	for _, r := range results {
		if r.Value != nil {
			r.Key += fmt.Sprint("=", *r.Value)
		}
		texts = append(texts, r.Key)
	}
	return strings.Join(texts, " ")
}

func TestRegroupRetractsRowsAndRepeatsNothing(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	stream.Regroup("sum", streamtest.WordTableOf(j, "in"), streamtest.ByInitial, streamtest.AddLength).To("out", nil)
	d := streamtest.DriverOf(t, j)
	for _, step := range [][2]string{
		{"1=a 2=aa", "a=1 a=3"}, {"2=aa 2=ab 3 4=-", ""}, {"2=aaa", "a=4"}, {"1=b", "a=3 b=1"}, {"1=bb", "b=2"}, {"1=-", "b"}, {"2", "a"},
	} {
		require.Equal(t, step[1], changeRows[int](t, d, "in", step[0]), step[0])
	}
}

func TestJoinTablesFollowsBothSides(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	streamtest.JoinByInitial("join", streamtest.WordTableOf(j, "left"), streamtest.WordTableOf(j, "right")).To("out", nil)
	d := streamtest.DriverOf(t, j)
	long := strings.Repeat("k", 2000)
	for _, step := range [][3]string{
		{"left", "1=a", "1=a"}, {"right", "a=x b=y", "1=a+x"}, {"right", "a=x c", ""}, {"left", "1=a 2", ""}, {"left", "1=b", "1=b+y"},
		{"right", "a=z", ""}, {"right", "b=hide", "1"}, {"right", "b", "1=b"}, {"left", "1=-", "1=-"}, {"left", "1", "1"},
		{"left", "=a", "=a+z"}, {"left", long + "=c", long + "=c"}, {"right", "c=x", long + "=c+x"},
	} {
		require.Equal(t, step[2], changeRows[string](t, d, step[0], step[1]), step[1])
	}
}

func TestATableJoinsItself(t *testing.T) {
	for _, derived := range []bool{false, true} {
		j := stream.NewJob("j", stream.Config{})
		staff := streamtest.WordTableOf(j, "in")
		if derived {
			staff.To("copy", nil)
			staff = stream.Latest("latest", stream.ByRecordKey(streamtest.WordsOf(j, "in", 0)), nil)
		}
		streamtest.JoinByInitial("join", staff, staff).To("out", nil)
		d := streamtest.DriverOf(t, j)
		require.Equal(t, "a=a1+a1", changeRows[string](t, d, "in", "a=a1"))
		require.Equal(t, "b=a2+a1", changeRows[string](t, d, "in", "b=a2"))
	}
}

func TestAChangedRightRowReachesAllPagesOfItsLeftRows(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	stream.JoinTables("join", streamtest.WordTableOf(j, "left"), streamtest.WordTableOf(j, "right"), streamtest.ByInitial, func(_ string, r *string) (int, bool) {
		return len(*r), true
	}).To("out", nil)
	d := streamtest.DriverOf(t, j)
	changeRows[int](t, d, "right", "a=x")
	for i := range 25 {
		changeRows[int](t, d, "left", fmt.Sprint(i, "=a"))
	}

	changes := changeRows[int](t, d, "right", "a="+strings.Repeat("x", 100_000)+" a=xx") // 11 answers fill a page
	require.Equal(t, 25, strings.Count(changes, "=100000"))
	require.Equal(t, 25, strings.Count(changes, "=2"))
}

func TestALookupKeepsItsEventsAndItsRows(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	raw := flow.NewCodec("raw", 1, func(b []byte) ([]byte, error) { return b, nil }, func(b []byte) ([]byte, error) { return b, nil })
	table := stream.FromTable(j, "table", stream.TableTopic[string, []byte]{Codec: raw})
	texts := stream.Map(stream.Lookup("lookup", stream.By(streamtest.WordsOf(j, "in", 0), streamtest.FirstLetter), table), func(p stream.Pair[string, []byte]) string {
		if p.Right == nil {
			return *p.Left
		}
		defer clear(*p.Right)
		return *p.Left + "+" + string(*p.Right)
	})
	texts.To("out", nil, nil)
	stream.Fold("all", stream.By(texts, func(string) string { return "" }), streamtest.Concatenate, nil).To("all", nil, nil)
	d := streamtest.DriverOf(t, j)

	type row = stream.Row[string, []byte]
	rows := []row{{Key: "a", Value: new([]byte("x"))}, {Key: "b", Value: new([]byte)}, {Key: "c", Value: new([]byte)}, {Key: "c"}}
	require.NoError(t, stream.SendRows(d, "table", rows...))
	first := streamtest.Word("k", "c", 1)
	first.Headers = []kgo.RecordHeader{{Key: "h", Value: []byte("v")}}
	require.NoError(t, stream.SendEvents(d, "in", first, streamtest.Word("k", "a", 1), streamtest.Word("k", "b", 1), streamtest.Word("k", "a", 1)))
	first.Key = []byte("c")
	require.Equal(t, first, streamtest.ResultsOf[string](t, d, "out")[0])
	require.NoError(t, d.AdvanceTo(streamtest.Second(10)))
	require.Equal(t, []string{"c", "ca+x", "ca+xb+", "ca+xb+a+x"}, streamtest.ValuesOf[string](t, d, "all"))
}

func TestLatestRepeatsNoValueWhoseEncodingVaries(t *testing.T) {
	var calls byte
	varying := flow.NewCodec("varying", 1, func(s string) ([]byte, error) {
		calls++
		return append([]byte{calls}, s...), nil
	}, func(b []byte) (string, error) { return string(b[1:]), nil })

	j := stream.NewJob("j", stream.Config{})
	stream.Latest("latest", stream.By(streamtest.WordsOf(j, "in", 0).WithCodec(varying), streamtest.FirstLetter), func(s string) bool { return s == "a" }).To("out", nil)
	require.Equal(t, "a=a1 a=a2 a", changeRows[string](t, streamtest.DriverOf(t, j), "in", "k=a k=a1 k=a1 k=a2 k=a k=a"))
}

// copyKey returns the key under which a copy of a table has a record.
func copyKey[K comparable](t *testing.T, key string) string {
	j := stream.NewJob("j", stream.Config{})
	stream.FromTable(j, "in", stream.TableTopic[K, int]{}).To("out", nil)
	d, err := stream.NewTestDriver(j)
	if err == nil {
		err = d.SendRecords(&kgo.Record{Topic: "in", Key: []byte(key)})
	}
	if err != nil {
		return err.Error()
	}
	return string(streamtest.ResultsOf[int](t, d, "out")[0].Key)
}

func TestTheKeysOfATablesTopicAreNaturalText(t *testing.T) {
	type id struct {
		ID int `json:"id"`
	}
	type dated struct {
		time.Time
		ID int
	}
	require.Equal(t, "\xff", copyKey[string](t, "\xff"))
	require.Equal(t, "7", copyKey[uint8](t, "007"))
	require.Equal(t, "2024-03-09T00:00:00Z", copyKey[time.Time](t, "2024-03-09T01:00:00+01:00"))
	require.Equal(t, `{"id":1}`, copyKey[id](t, `{ "id": 1 }`))
	require.Contains(t, copyKey[id](t, `{"payload":{"id":1}}`), "set TableTopic.KeyCodec")
	require.Contains(t, copyKey[int](t, "\x00\x00\x00\x07"), "set TableTopic.KeyCodec")
	require.Contains(t, copyKey[dated](t, ""), "only its embedded field")
}

func TestARecordWithoutAKeyIsNotSaidToDeleteARow(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	streamtest.WordTableOf(j, "in").To("out", nil)
	err := streamtest.DriverOf(t, j).SendRecords(&kgo.Record{Topic: "in", Value: []byte(`"a"`)})
	require.ErrorContains(t, err, "change no row, set Config.DeadLetters")
}

func TestABadRowIsDeletedOrStopsTheJob(t *testing.T) {
	for _, deadLetters := range []bool{false, true} {
		j := stream.NewJob("j", stream.Config{DeadLetters: deadLetters})
		table := streamtest.WordTableOf(j, "in")
		streamtest.JoinByInitial("join", table, table).To("out", nil)
		d := streamtest.DriverOf(t, j)
		changeRows[string](t, d, "in", "1=a")

		err := d.SendRecords(&kgo.Record{Topic: "in", Key: []byte("1"), Value: []byte("{")}, &kgo.Record{Topic: "in", Value: []byte(`"a"`)})
		if !deadLetters {
			require.ErrorContains(t, err, "delete its row, set Config.DeadLetters")
			continue
		}
		require.Len(t, d.DeadLetters(), 4, "two of each reader")
		require.Equal(t, "1 1=b", changeRows[string](t, d, "in", "1=b"))
	}
}

func TestAFailureBehindATablesReaderIsNoDeadLetter(t *testing.T) {
	fail := func(stream.Event[streamtest.WordRow]) (int, error) { return 0, errors.New("in a map") }
	for want, build := range map[string]func(streamtest.WordTable){
		"in a map": func(in streamtest.WordTable) { stream.TryMap(in.Rows(), fail).To("out", nil, nil) },
		"in add": func(in streamtest.WordTable) {
			stream.Regroup("s", in, streamtest.ByInitial, func(int, string, int) int { panic("in add") }).To("out", nil)
		},
		"not reversible": func(in streamtest.WordTable) {
			stream.Regroup("s", in, streamtest.ByInitial, func(sum int, s string, _ int) int { return max(sum, len(s)) }).To("out", nil)
		},
		"in foreignKey": func(in streamtest.WordTable) {
			stream.JoinTables("s", in, in, func(_, _ string) (string, bool) { panic("in foreignKey") }, func(string, *string) (int, bool) { return 0, true }).To("out", nil)
		},
		"ExpireAt: the fold takes the rows of a table": func(in streamtest.WordTable) {
			stream.Fold("s", stream.ByRecordKey(in.Rows()), func(k *streamtest.WordKey, _ stream.Event[streamtest.WordRow]) error {
				k.ExpireAt(streamtest.Second(0))
				return nil
			}, nil).To("out", nil, nil)
		},
	} {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		build(streamtest.WordTableOf(j, "in"))
		d := streamtest.DriverOf(t, j)
		require.ErrorContains(t, d.SendRecords(streamtest.RowRecords("in", 0, "1=aaa 2=a 1")...), want)
		require.Empty(t, d.DeadLetters())
	}
}

func TestRowsFeedOnlyStepsThatNeedNoTime(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	table := streamtest.WordTableOf(j, "in")
	values := stream.Map(table.Rows(), func(r streamtest.WordRow) string { return *r.Value })
	found := stream.Map(stream.Lookup("lookup", stream.By(values, streamtest.FirstLetter), table), func(p stream.Pair[string, string]) string { return *p.Right })
	folded := stream.Fold("fold", stream.ByRecordKey(found), streamtest.Concatenate, nil)
	stream.Latest("latest", stream.ByRecordKey(folded), nil).To("out", nil)
	require.Equal(t, "a=a1 a=a1a1", changeRows[string](t, streamtest.DriverOf(t, j), "in", "a=a1 b=a2"))

	stream.Count("count", stream.ByRecordKey(folded), window.Tumbling(time.Minute, 0)).To("x", nil, nil)
	stream.Fold("timers", stream.ByRecordKey(found), streamtest.Concatenate, func(*streamtest.WordKey, string) error { return nil }).To("out", nil, nil)
	stream.Fold("mixed", stream.ByRecordKey(stream.Merge(values, streamtest.WordsOf(j, "events", 0))), streamtest.Concatenate, nil).To("in", nil, nil)
	_, err := j.Describe()
	for _, want := range []string{`"count" needs event time`, `"timers" needs event time`, `"mixed" cannot sort`, "gets a table and another", "also reads as a table"} {
		require.ErrorContains(t, err, want)
	}
}

func TestALaterConsumerOfATableGetsAllRowsOrIsRefused(t *testing.T) {
	tier.Long(t)
	job := func(more func(topic, joined streamtest.WordTable), removed ...string) *stream.Job {
		j := stream.NewJob("j", stream.Config{Removed: removed})
		topic := streamtest.WordTableOf(j, "visits")
		joined := streamtest.JoinByInitial("join", topic, topic)
		joined.To("out", nil)
		more(topic, joined)
		return j
	}
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		atEnd := persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd()))
		s.ProduceAll(streamtest.RowRecords("visits", 0, "a=abc")...)
		m := s.StartJob(job(func(_, _ streamtest.WordTable) {}), atEnd)
		s.Expect("abc+abc")
		require.WithinDuration(s, time.Now(), s.Read("out", 0)[0].Timestamp, time.Minute)
		require.Contains(s, s.Logged(), "a topic that is not compacted")
		m.Stop()

		s.CreateTopic("copy", 1, nil)
		m = s.StartJob(job(func(_, joined streamtest.WordTable) { joined.To("copy", nil) }), atEnd)
		require.Equal(s, `"abc+abc"`, string(s.AwaitRecords("copy", 1)[0].Value))
		m.Stop()

		const missed = `would miss the rows that step "join" has already emitted`
		require.ErrorContains(s, s.StartJob(job(func(_, joined streamtest.WordTable) { joined.Rows().To("clicks", nil, nil) })).Wait(), missed)
		require.ErrorContains(s, s.StartJob(streamtest.VisitJob(stream.Config{}, "direct")).Wait(), `step "join" has run before`)

		m = s.StartJob(job(func(topic, _ streamtest.WordTable) {
			stream.Regroup("sum", topic, streamtest.ByInitial, streamtest.AddLength).To("clicks", nil)
		}), atEnd)
		require.Equal(s, "3", string(s.AwaitRecords("clicks", 1)[0].Value))
		m.Stop()

		err := s.StartJob(job(func(topic, _ streamtest.WordTable) {
			stream.Regroup("sum", topic, func(_, _ string) (int, bool) { return 0, true }, func(string, string, int) string { return "" }).To("clicks", nil)
		})).Wait()
		require.ErrorContains(s, err, "key type changed from string to int")
		s.StartJob(job(func(_, _ streamtest.WordTable) {}, "sum")).AwaitReady()
	})
}

func TestAKeyInTwoPartitionsOfATableStopsTheJob(t *testing.T) {
	tier.Long(t)
	for _, build := range []func(*stream.Job, streamtest.WordTable){
		func(j *stream.Job, in streamtest.WordTable) {
			stream.Lookup("s", stream.ByRecordKey(streamtest.WordsOf(j, "clicks", 0)), in).To("out", nil, nil)
		},
		func(_ *stream.Job, in streamtest.WordTable) {
			stream.Regroup("s", in, streamtest.ByInitial, streamtest.AddLength).To("out", nil)
		},
		func(j *stream.Job, in streamtest.WordTable) {
			streamtest.JoinByInitial("s", in, streamtest.WordTableOf(j, "clicks")).To("out", nil)
		},
		func(j *stream.Job, in streamtest.WordTable) {
			streamtest.JoinByInitial("s", streamtest.WordTableOf(j, "clicks"), in).To("out", nil)
		},
		func(_ *stream.Job, in streamtest.WordTable) {
			longestByInitial(stream.MapTable(in, streamtest.Shout), 1).ToTopic("out")
		},
		func(j *stream.Job, in streamtest.WordTable) {
			stream.OuterJoinTables("s", in, streamtest.WordTableOf(j, "clicks")).ToTopic("out")
		},
	} {
		streamtest.Run(t, 2, func(s *streamtest.Cluster) {
			s.ProduceAll(append(streamtest.RowRecords("visits", 0, "k=a"), streamtest.RowRecords("visits", 1, "k=-")...)...)
			j := stream.NewJob("j", stream.Config{DeadLetters: true})
			build(j, streamtest.WordTableOf(j, "visits"))
			require.ErrorContains(s, s.StartJob(j).Wait(), "topic visits: the key has records in partitions 0 and 1")
		})

		for _, deletion := range []string{"k", "k=b k"} { // neither leaves a state
			streamtest.Run(t, 2, func(s *streamtest.Cluster) {
				s.ProduceAll(streamtest.RowRecords("visits", 1, deletion)...)
				j := stream.NewJob("j", stream.Config{DeadLetters: true})
				build(j, streamtest.WordTableOf(j, "visits"))
				m := s.StartJob(j)
				m.AwaitReady()
				s.AwaitCommitted(j) // the deletion must arrive first

				s.ProduceAll(streamtest.RowRecords("visits", 0, "k=a")...)
				require.Regexp(s, "topic visits: the key has records .* keep a deleted row", m.Wait())
				require.Contains(s, s.Logged(), "topic visits, so its changes have no order")
			})
		}
	}
}

func TestAReplayReplacesNoRow(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		streamtest.WordTableOf(j, "visits").To("out", nil)
		s.CreateTopic("latest", 1, nil)
		stream.Latest("latest", stream.ByRecordKey(streamtest.WordsOf(j, "clicks", 0)), func(s string) bool { return s[1] == '-' }).To("latest", nil)
		s.ProduceAll(&kgo.Record{Topic: "visits", Key: []byte("k"), Value: []byte("{")})
		s.ProduceAll(append(streamtest.RowRecords("visits", 0, "k=new"), streamtest.RowRecords("clicks", 0, "k=a k=new")...)...)
		s.StartJob(j)

		letters := s.AwaitRecords("j.dead-letters", 2)
		require.ElementsMatch(s, []string{"row", ""}, []string{streamtest.HeaderOf(letters[0], "stream.no-replay"), streamtest.HeaderOf(letters[1], "stream.no-replay")})
		s.Redrive(letters) // although fencectl refuses them
		require.Contains(s, streamtest.HeaderOf(s.AwaitRecords("j.dead-letters", 3)[2], "kafka_dlt-exception-message"), "cannot be replayed")
		s.AwaitRecords("j.late", 1)
		outputs := s.Outputs()
		require.Equal(s, "new", outputs[len(outputs)-1])
	})
}

func TestARowThatTheBrokersRejectStopsTheJob(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		stream.Map(streamtest.WordTableOf(j, "visits").Rows(), func(streamtest.WordRow) string { return strings.Repeat("x", 2<<20) }).To("out", nil, nil)
		s.ProduceAll(streamtest.RowRecords("visits", 0, "k=a")...)
		require.ErrorContains(s, s.StartJob(j).Wait(), `step "table-visits"`)
		require.Empty(s, s.Read("j.dead-letters", 0))
	})
}

func TestARejectedRowAmongManyIsReportedWithItsRecord(t *testing.T) {
	for _, limited := range []string{"j.join.left.join-rows", "out"} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			j := stream.NewJob("j", stream.Config{})
			streamtest.JoinByInitial("join", streamtest.WordTableOf(j, "visits"), streamtest.WordTableOf(j, "clicks")).ToTopic("out")
			m := s.StartJob(j).AwaitReady() // a start would raise the limit of a link again
			require.NoError(s, randomrun.RejectOversized(s.Admin, limited))
			s.ProduceAll(streamtest.RowRecords("visits", 0, "1=a 2=a 3=a"+randomrun.Oversized()+" 4=a")...)

			failure, ok := errors.AsType[*flow.FoldError](m.Wait())
			require.True(s, ok)
			require.ErrorContains(s, failure, fmt.Sprintf("for topic %q cannot be written", limited))
			require.Equal(s, "3", string(failure.Key))
			if limited != "out" { // the last step gets its events from links
				require.Equal(s, "visits", failure.Topic)
				require.EqualValues(s, 2, failure.Offset)
			}
		})
	}
}

func lookupAs[V any](codec flow.Codec[V]) *stream.Job {
	j := stream.NewJob("j", stream.Config{})
	pairs := stream.Lookup("lookup", stream.ByRecordKey(streamtest.WordsOf(j, "clicks", 0)), stream.FromTable(j, "visits", stream.TableTopic[string, V]{Codec: codec}))
	stream.Map(pairs, func(p stream.Pair[string, V]) string { return fmt.Sprint(*p.Right) }).To("out", nil, nil)
	return j
}

func TestStoredRowsFollowTheirType(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.ProduceAll(&kgo.Record{Topic: "visits", Key: []byte("k"), Value: []byte(`{"N":1,"Tax":2}`)})
		rename := func(data []byte) ([]byte, error) {
			return []byte(strings.ReplaceAll(string(data), "Tax", "Cents")), nil
		}
		want := []string{"{1}", "{1 2}", "{2}"}
		for i, j := range []*stream.Job{lookupAs[streamtest.PlainAmount](nil), lookupAs[streamtest.TaxedAmount](nil), lookupAs(flow.JSON[streamtest.CentsAmount](2, rename))} {
			s.Send("clicks", 0, i, "k")
			m := s.StartJob(j)
			s.Expect(want[:i+1]...)
			m.Stop()
		}
		require.ErrorContains(s, s.StartJob(lookupAs[streamtest.PlainAmount](nil)).Wait(), "version fell from 2 to 1")
	})
}

func TestATablesCodecsMayFailBrieflyOrBeOutdated(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		var calls atomic.Int32
		flaky := flow.NewCodec("text", 2, func(s string) ([]byte, error) { return []byte(s), nil }, func(b []byte) (string, error) {
			if n := calls.Add(1); n == 1 || n == 3 {
				return "", persistence.ErrTransient
			}
			return string(b), nil
		})
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		topic := stream.TableTopic[string, string]{Codec: flaky, KeyCodec: flaky}
		streamtest.JoinByInitial("join", stream.FromTable(j, "visits", topic), streamtest.WordTableOf(j, "clicks")).ToWith("out", topic)
		s.ProduceAll(streamtest.RowRecords("visits", 0, "k=a")...)
		m := s.StartJob(j)
		s.Expect("a")
		require.Equal(s, "text/2", streamtest.HeaderOf(s.Read("out", 0)[0], "flow.codec"))

		s.ProduceAll(&kgo.Record{Topic: "visits", Key: []byte("k"), Value: []byte("b"), Headers: []kgo.RecordHeader{{Key: "flow.codec", Value: []byte("text/3")}}})
		require.ErrorContains(s, m.Wait(), "add that version to TableTopic.Codec")
		require.Empty(s, s.Read("j.dead-letters", 0))
	})
}

// The events share times, and some are delayed beyond the wait.
func TestLaterStepsCannotTellALookupFromAMap(t *testing.T) {
	run := func(source stream.Source[string], topics []string, looksUp bool) (folded []string, counts []stream.Windowed[string, int64]) {
		j := stream.NewJob("j", stream.Config{})
		words := stream.From(j, topics[0], source)
		for _, topic := range topics[1:] {
			words = stream.Merge(words, stream.From(j, topic, source))
		}
		if looksUp {
			pairs := stream.Lookup("lookup", stream.By(words, streamtest.FirstLetter), streamtest.WordTableOf(j, "table"))
			words = stream.Map(pairs, func(p stream.Pair[string, string]) string { return *p.Left })
		}
		all := stream.By(words, func(string) string { return "" })
		stream.Fold("fold", all, streamtest.Concatenate, nil).To("folded", nil, nil)
		stream.Count("count", all, window.Tumbling(10*time.Second, 0)).To("counts", nil, nil)

		d := streamtest.DriverOf(t, j)
		for _, topic := range topics {
			var events []stream.Event[string]
			for i, at := range []int{1, 1, 3, 2, 28, 21, 4, 28, 40} {
				events = append(events, streamtest.Word("k", fmt.Sprint(9-i, topic), at))
			}
			require.NoError(t, stream.SendEvents(d, topic, events...))
		}
		require.NoError(t, d.EndInput())
		folded = streamtest.ValuesOf[string](t, d, "folded")
		return folded[len(folded)-1:], streamtest.ValuesOf[stream.Windowed[string, int64]](t, d, "counts")
	}

	for _, topics := range [][]string{{"a"}, {"a", "b"}, {"b", "a"}} {
		for _, source := range []stream.Source[string]{{Wait: 2 * time.Second}, {Grace: 2 * time.Second}} {
			wantFolded, wantCounts := run(source, topics, false)
			folded, counts := run(source, topics, true)
			require.Equal(t, wantFolded, folded, topics)
			require.Equal(t, wantCounts, counts, topics)
		}
	}
}
