package stream_test

import (
	"cmp"
	"fmt"
	"maps"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// tableUse is a way to read the table in "visits". Each writes a table to "out".
type tableUse struct {
	build func(j *stream.Job, in wordTable)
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
		func(_ *stream.Job, in wordTable) { in.To("out", nil) },
		func(k, m string) map[string]string { return presentRows(k, m, func(_, v string) string { return v }) },
	},
	"regroup": {
		func(_ *stream.Job, in wordTable) {
			stream.Regroup("s", in, func(_, _ string) (string, bool) { return "all", true }, addLength).To("out", nil)
		},
		func(k, m string) map[string]string { return map[string]string{"all": strconv.Itoa(len(k + m))} },
	},
	"left side": {
		func(j *stream.Job, in wordTable) { joinByInitial("s", in, wordTableOf(j, "clicks")).To("out", nil) },
		func(k, m string) map[string]string {
			return presentRows(k, m, func(_, v string) string { return v + "+" + strings.ToUpper(v[:1]) })
		},
	},
	"outer join": {
		func(j *stream.Job, in wordTable) {
			pairs := stream.OuterJoinTables("s", wordTableOf(j, "clicks"), stream.MapTable(in, func(_, v string) (string, bool) { return v + "!", true }))
			stream.MapTable(pairs, func(_ string, p stream.Pair[string, string]) (string, bool) {
				return *cmp.Or(p.Right, new(string)), p.Right != nil
			}).To("out", nil)
		},
		func(k, m string) map[string]string {
			return presentRows(k, m, func(_, v string) string { return v + "!" })
		},
	},
	"right side": {
		func(j *stream.Job, in wordTable) {
			stream.JoinTables("s", wordTableOf(j, "clicks"), in, byInitial, func(_ string, r *string) (string, bool) {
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

// outputRows returns what compaction would leave of the topic "out".
func (s *site) outputRows() map[string]string {
	rows := make(map[string]string)
	for p := range s.Partitions {
		for _, r := range s.Read("out", p) {
			rows[string(r.Key)] = strings.Trim(string(r.Value), `"`)
		}
	}
	maps.DeleteFunc(rows, func(_, value string) bool { return value == "" })
	return rows
}

// expectRows waits until "out" has the given rows, and requires that they stay.
func (s *site) expectRows(want map[string]string) {
	s.Helper()
	s.await(fmt.Sprint(want), func() bool { return maps.Equal(want, s.outputRows()) })

	// A table can pass through these rows on its way to others, so they must also stay. The time is virtual.
	time.Sleep(2 * time.Second)
	require.Equal(s, want, s.outputRows())
}

// changeTable writes rowRecords to "visits", with a later timestamp than before.
func (s *site) changeTable(partition int32, changes string) {
	time.Sleep(time.Millisecond)
	s.produceAll(rowRecords("visits", partition, changes)...)
}

var newestWins = stream.TableTopic[string, string]{NewestWins: true}

func TestAJobGoesOnAfterPartitionsWereAddedToItsTable(t *testing.T) {
	tier.Long(t)
	for name, use := range tableUses {
		t.Run(name, func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				s.produceAll(rowRecords("clicks", 0, otherRows)...)
				s.changeTable(0, "k=a1 m=b22")
				before := use.job(stream.Config{}, stream.TableTopic[string, string]{})
				m := s.start(before)
				s.expectRows(use.want("a1", "b22"))

				s.grow("visits", 2)
				s.changeTable(1, "k=b333 m")
				s.await("the remedy", func() bool { return strings.Contains(s.logged(), "set TableTopic.NewestWins") })
				m.cancel()
				_ = m.wait() // most uses have stopped the job

				after := use.job(stream.Config{}, newestWins)
				m = s.start(after)
				s.expectRows(use.want("b333", ""))
				s.changeTable(0, "m=a4444")
				s.expectRows(use.want("b333", "a4444"))
				m.stop()

				require.ErrorContains(s, s.start(before).wait(), "TableTopic.NewestWins; keep that option")
			})
		})
	}
}

func TestALookupGoesOnAfterAKeyHasMoved(t *testing.T) {
	job := func(topic stream.TableTopic[string, string]) *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		pairs := stream.Lookup("lookup", stream.ByRecordKey(wordsOf(j, "clicks", 0)), stream.FromTable(j, "visits", topic))
		stream.Map(pairs, func(p stream.Pair[string, string]) string { return *p.Right }).To("out", nil, nil)
		return j
	}
	atSite(t, 2, func(s *site) {
		s.changeTable(1, "k=old")
		s.send("clicks", 0, 0, "k")
		m := s.start(job(stream.TableTopic[string, string]{}))
		s.expect("old")

		s.changeTable(0, "k=new")
		require.ErrorContains(s, m.wait(), "set TableTopic.NewestWins")

		s.send("clicks", 0, 1, "k") // it must not find one of the values that the table goes through again
		s.start(job(newestWins))
		s.expect("old", "new")
	})
}

func TestNewestWinsRemembersADeletionAcrossRestarts(t *testing.T) {
	atSite(t, 2, func(s *site) {
		j := tableUses["copy"].job(stream.Config{}, newestWins)
		s.changeTable(0, "k m=b")
		m := s.start(j)
		s.expectRows(map[string]string{"m": "b"})
		m.stop()

		older := &kgo.Record{Topic: "visits", Partition: 1, Key: []byte("k"), Value: []byte(`"a"`), Timestamp: s.epoch}
		s.produceAll(older)
		s.changeTable(1, "m=bb")
		s.start(j)
		s.expectRows(map[string]string{"m": "bb"})
	})
}

func TestNewestWinsRefusesToStartBesideMembersWithoutIt(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		use := tableUses["regroup"]
		s.start(use.job(stream.Config{}, stream.TableTopic[string, string]{})).ready()
		require.ErrorContains(s, s.start(use.job(stream.Config{}, newestWins)).wait(), "stop")
	})
}

func TestABoundedRunCannotGainNewestWins(t *testing.T) {
	atSite(t, 1, func(s *site) {
		job := func(name string, newestWins bool) *stream.Job {
			j := stream.NewJob(name, stream.Config{Bounded: true})
			visits := stream.FromTable(j, "visits", stream.TableTopic[string, string]{NewestWins: newestWins})
			stream.Regroup("count", visits, byInitial, func(count int, _ string, sign int) int { return count + sign }).ToTopic("out")
			return j
		}

		s.changeTable(0, "1=a")
		require.NoError(s, s.start(job("j", false)).wait())
		s.refuses(job("j", true), "NewestWins was set after the bounded run began")

		s.changeTable(0, "2=a")
		require.NoError(s, s.start(job("other", true)).wait())
		require.Equal(s, map[string]string{"a": "2"}, s.rowsOf("out"))
	})
}
