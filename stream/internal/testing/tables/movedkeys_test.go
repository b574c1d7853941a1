package tables

import (
	"cmp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// tableUse is a way to read the table in "visits". Each writes a table to "out".
type tableUse struct {
	build func(j *stream.Job, in streamtest.WordTable)
	// want returns the rows of "out", if the table has the rows k and m with the given values. "" is an absent row.
	want func(k, m string) map[string]string
}

// otherRows are the rows of the table in "clicks".
const otherRows = "a=A b=B k=k m=m"

func presentRows(k, m string, result func(key, value string) string) map[string]string {
	rows := make(map[string]string)
	for key, value := range map[string]string{"k": k, "m": m} {
		if value != "" {
			rows[key] = result(key, value)
		}
	}
	return rows
}

var tableUses = map[string]tableUse{
	"copy": {
		func(_ *stream.Job, in streamtest.WordTable) { in.To("out", nil) },
		func(k, m string) map[string]string { return presentRows(k, m, func(_, v string) string { return v }) },
	},
	"regroup": {
		func(_ *stream.Job, in streamtest.WordTable) {
			stream.Regroup("s", in, func(_, _ string) (string, bool) { return "all", true }, streamtest.AddLength).To("out", nil)
		},
		func(k, m string) map[string]string { return map[string]string{"all": strconv.Itoa(len(k + m))} },
	},
	"left side": {
		func(j *stream.Job, in streamtest.WordTable) {
			streamtest.JoinByInitial("s", in, streamtest.WordTableOf(j, "clicks")).To("out", nil)
		},
		func(k, m string) map[string]string {
			return presentRows(k, m, func(_, v string) string { return v + "+" + strings.ToUpper(v[:1]) })
		},
	},
	"outer join": {
		func(j *stream.Job, in streamtest.WordTable) {
			pairs := stream.OuterJoinTables("s", streamtest.WordTableOf(j, "clicks"), stream.MapTable(in, func(_, v string) (string, bool) { return v + "!", true }))
			stream.MapTable(pairs, func(_ string, p stream.Pair[string, string]) (string, bool) {
				return *cmp.Or(p.Right, new(string)), p.Right != nil
			}).To("out", nil)
		},
		func(k, m string) map[string]string {
			return presentRows(k, m, func(_, v string) string { return v + "!" })
		},
	},
	"right side": {
		func(j *stream.Job, in streamtest.WordTable) {
			stream.JoinTables("s", streamtest.WordTableOf(j, "clicks"), in, streamtest.ByInitial, func(_ string, r *string) (string, bool) {
				if r == nil {
					return "", false
				}
				return *r, true
			}).To("out", nil)
		},
		func(k, m string) map[string]string { return presentRows(k, m, func(_, v string) string { return v }) },
	},
}

func (u tableUse) job(config stream.Config, topic stream.TableTopic[string, string]) *stream.Job {
	j := stream.NewJob("j", config)
	u.build(j, stream.FromTable(j, "visits", topic))
	return j
}

func TestAJobGoesOnAfterPartitionsWereAddedToItsTable(t *testing.T) {
	tier.Long(t)
	for name, use := range tableUses {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				s.ProduceAll(streamtest.RowRecords("clicks", 0, otherRows)...)
				s.ChangeTable(0, "k=a1 m=b22")
				before := use.job(stream.Config{}, stream.TableTopic[string, string]{})
				m := s.StartJob(before)
				s.ExpectRows(use.want("a1", "b22"))

				s.GrowTo("visits", 2)
				s.ChangeTable(1, "k=b333 m")
				require.ErrorContains(s, m.Wait(), "set TableTopic.NewestWins")

				after := use.job(stream.Config{}, streamtest.NewestWins)
				m = s.StartJob(after)
				s.ExpectRows(use.want("b333", ""))
				s.ChangeTable(0, "m=a4444")
				s.ExpectRows(use.want("b333", "a4444"))
				m.Stop()

				require.ErrorContains(s, s.StartJob(before).Wait(), "TableTopic.NewestWins; keep that option")
			})
		})
	}
}

func TestACopyStopsBeforeItWritesAMovedKey(t *testing.T) {
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		copying := tableUses["copy"]
		s.ChangeTable(0, "k=new")
		m := s.StartJob(copying.job(stream.Config{DeadLetters: true}, stream.TableTopic[string, string]{}))
		s.ExpectRows(map[string]string{"k": "new"})

		s.ProduceAll(&kgo.Record{Topic: "visits", Partition: 1, Key: []byte("k"), Value: []byte(`"old"`), Timestamp: s.Epoch.Add(-time.Hour)})
		s.Await("the stop", func() bool { return m.Health().Err != nil })
		require.Regexp(s, `key "k", partitions \[0 1\]: .* set TableTopic.NewestWins`, m.Wait())
		s.ExpectRows(map[string]string{"k": "new"})
	})
}

func TestACopyRefusesAddedPartitionsWithoutNewestWins(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		copying := tableUses["copy"]
		before := copying.job(stream.Config{}, stream.TableTopic[string, string]{})
		s.ChangeTable(0, "k=a")
		s.RunUntilRows(before, map[string]string{"k": "a"})

		s.ChangeTable(0, "k=b")
		s.GrowTo("visits", 2)
		s.ChangeTable(1, "k=c")
		s.RequireRefusal(before, "topic visits now has 2 partitions, but each key of a table must stay in one partition")
		s.RunUntilRows(copying.job(stream.Config{}, streamtest.NewestWins), map[string]string{"k": "c"})
	})
}

func TestALookupGoesOnAfterAKeyHasMoved(t *testing.T) {
	job := func(topic stream.TableTopic[string, string]) *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		pairs := stream.Lookup("lookup", stream.ByRecordKey(streamtest.WordsOf(j, "clicks", 0)), stream.FromTable(j, "visits", topic))
		stream.Map(pairs, func(p stream.Pair[string, string]) string { return *p.Right }).To("out", nil, nil)
		return j
	}
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		s.ChangeTable(1, "k=old")
		s.Send("clicks", 0, 0, "k")
		m := s.StartJob(job(stream.TableTopic[string, string]{}))
		s.Expect("old")

		s.ChangeTable(0, "k=new")
		require.ErrorContains(s, m.Wait(), "set TableTopic.NewestWins")

		s.Send("clicks", 0, 1, "k") // it must not find one of the values that the table goes through again
		s.StartJob(job(streamtest.NewestWins))
		s.Expect("old", "new")
	})
}

func TestNewestWinsRemembersADeletionAcrossRestarts(t *testing.T) {
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		j := tableUses["copy"].job(stream.Config{}, streamtest.NewestWins)
		s.ChangeTable(0, "k m=b")
		m := s.StartJob(j)
		s.ExpectRows(map[string]string{"m": "b"})
		m.Stop()

		older := &kgo.Record{Topic: "visits", Partition: 1, Key: []byte("k"), Value: []byte(`"a"`), Timestamp: s.Epoch}
		s.ProduceAll(older)
		s.ChangeTable(1, "m=bb")
		s.StartJob(j)
		s.ExpectRows(map[string]string{"m": "bb"})
	})
}

func TestNewestWinsRefusesToStartBesideMembersWithoutIt(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		use := tableUses["regroup"]
		s.StartJob(use.job(stream.Config{}, stream.TableTopic[string, string]{})).AwaitReady()
		require.ErrorContains(s, s.StartJob(use.job(stream.Config{}, streamtest.NewestWins)).Wait(), "stop")
	})
}

func TestABoundedRunCannotGainNewestWins(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		job := func(name string, newestWins bool) *stream.Job {
			j := stream.NewJob(name, stream.Config{Bounded: true})
			visits := stream.FromTable(j, "visits", stream.TableTopic[string, string]{NewestWins: newestWins})
			stream.Regroup("count", visits, streamtest.ByInitial, func(count int, _ string, sign int) int { return count + sign }).ToTopic("out")
			return j
		}

		s.ChangeTable(0, "1=a")
		require.NoError(s, s.StartJob(job("j", false)).Wait())
		s.RequireRefusal(job("j", true), "NewestWins was set after the bounded run began")

		s.ChangeTable(0, "2=a")
		require.NoError(s, s.StartJob(job("other", true)).Wait())
		require.Equal(s, map[string]string{"a": "2"}, s.RowsOf("out"))
	})
}
