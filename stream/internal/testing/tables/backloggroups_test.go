package tables

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/assemble"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/member"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// This file tests the results of steps that fold a backlog in groups by key. The key of a word is its text up to a dot.

func visitsByKey(j *stream.Job) stream.Keyed[string, string] {
	return stream.By(streamtest.WordsOf(j, "visits", 0), streamtest.KeyOfWord)
}

// inTurns returns the words, repeated so many times.
func inTurns(times int, words ...string) []string { return slices.Repeat(words, times) }

// numbered returns n words that differ in the number after their prefix.
func numbered(prefix string, n int) (words []string) {
	for i := range n {
		words = append(words, prefix+strconv.Itoa(i))
	}
	return words
}

// sendBacklog writes words that are an hour old.
func sendBacklog(s *streamtest.Cluster, words ...string) { s.Send("visits", 0, 0, words...) }

// valuesByKey returns the values in the topic "out", in order.
func valuesByKey(s *streamtest.Cluster) map[string][]string {
	all := make(map[string][]string)
	for _, r := range s.Read("out", 0) {
		all[string(r.Key)] = append(all[string(r.Key)], string(r.Value))
	}
	return all
}

// updateCounter counts the updates that a step emits. The topic of a table does not show them, because a transaction drops most.
type updateCounter struct {
	mu      sync.Mutex
	updates int
}

func (c *updateCounter) add(n int) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.updates += n
	return c.updates
}

func countUpdates[K comparable](c *updateCounter, t stream.Table[K, int64]) stream.Table[K, int64] {
	return stream.MapTable(t, func(_ K, n int64) (int64, bool) {
		c.add(1)
		return n, true
	})
}

func sumOfWindows(counts stream.Table[streamtest.WordWindow, int64]) stream.Table[string, int64] {
	return stream.Regroup("sum", counts, func(w streamtest.WordWindow, _ int64) (string, bool) { return w.Key, true }, streamtest.AddCount)
}

// countingTables count the words of each key in a step "n". A later step adds up the windows.
var countingTables = map[string]func(*stream.Job, *updateCounter) stream.Table[string, int64]{
	"Total": func(j *stream.Job, c *updateCounter) stream.Table[string, int64] {
		return countUpdates(c, stream.Total("n", visitsByKey(j), streamtest.CountWord))
	},
	"UpdatingCount": func(j *stream.Job, c *updateCounter) stream.Table[string, int64] {
		return sumOfWindows(countUpdates(c, stream.UpdatingCount("n", visitsByKey(j), window.Tumbling(time.Minute, 0))))
	},
	"UpdatingAggregate": func(j *stream.Job, c *updateCounter) stream.Table[string, int64] {
		return sumOfWindows(countUpdates(c, stream.UpdatingAggregate("n", visitsByKey(j), window.Tumbling(time.Minute, 0), streamtest.CountWord, nil)))
	},
	"Regroup": func(j *stream.Job, c *updateCounter) stream.Table[string, int64] {
		group := func(_, word string) (string, bool) { return streamtest.KeyOfWord(word), true }
		count := func(sum int64, _ string, sign int) int64 { return sum + int64(sign) }
		return countUpdates(c, stream.Regroup("n", streamtest.WordTableOf(j, "visits"), group, count))
	},
}

func stepHealth(m *streamtest.Member, name string) *member.Step {
	steps := m.Steps()
	return steps[slices.IndexFunc(steps, func(s *member.Step) bool { return s.Name == name })]
}

func callsOf(m *streamtest.Member, step string) (calls uint64) {
	for _, n := range stepHealth(m, step).Stats().Calls.Buckets {
		calls += n
	}
	return calls
}

func TestABacklogIsFoldedInGroupsAndCountedInEvents(t *testing.T) {
	tier.Long(t)
	const perKey = 300 // more than a group takes
	for name, table := range countingTables {
		for _, withExtras := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, dead letters and local stores %t", name, withExtras), func(t *testing.T) {
				streamtest.Run(t, 1, func(s *streamtest.Cluster) {
					for minute := range 2 {
						var words []string
						for i := range perKey / 2 {
							words = append(words, fmt.Sprint("a.", minute, "-", i), fmt.Sprint("b.", minute, "-", i))
						}
						s.Send("visits", 0, minute, words...)
					}

					var counter updateCounter
					j := stream.NewJob("j", streamtest.WithLocalStores(stream.Config{DeadLetters: withExtras}, withExtras))
					table(j, &counter).ToTopic("out")
					m := s.StartJob(j)
					s.ExpectRows(map[string]string{"a": "300", "b": "300"})

					synctest.Wait()
					require.Less(s, counter.add(0), 2*perKey/10, "updates")
					require.EqualValues(s, 2*perKey, callsOf(m, "n"))
					require.Zero(s, stepHealth(m, "n").Stats().InFlight)
				})
			})
		}
	}
}

func TestAConsumerOfRowsGetsEachChangeInABacklog(t *testing.T) {
	const perKey = 120
	want := numbered("", perKey+1)[1:]
	for name, write := range map[string]func(*stream.Job){
		"Total": func(j *stream.Job) {
			writeChanges(stream.Total("n", visitsByKey(j), streamtest.CountWord), strings.Clone)
		},
		"UpdatingCount": func(j *stream.Job) {
			writeChanges(stream.UpdatingCount("n", visitsByKey(j), window.Tumbling(time.Minute, 0)), func(w streamtest.WordWindow) string { return w.Key })
		},
		"Regroup and MapTable": func(j *stream.Job) { writeChanges(countingTables["Regroup"](j, new(updateCounter)), strings.Clone) },
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				for _, key := range []string{"a.", "b."} {
					sendBacklog(s, numbered(key, perKey)...)
				}
				j := stream.NewJob("j", stream.Config{})
				write(j)
				s.StartJob(j)
				s.AwaitRecords("out", 2*perKey)

				changes := make(map[string][]string)
				for _, change := range s.Outputs() {
					key, count, _ := strings.Cut(change, "=")
					changes[key] = append(changes[key], count)
				}
				require.Equal(s, map[string][]string{"a": want, "b": want}, changes)
			})
		})
	}
}

func writeChanges[K comparable](t stream.Table[K, int64], text func(K) string) {
	stream.Map(t.Rows(), func(r stream.Row[K, int64]) string { return fmt.Sprint(text(r.Key), "=", *r.Value) }).To("out", nil, nil)
}

func TestAGroupThatRestoresItsRowCausesNoUpdate(t *testing.T) {
	last := func(_ string, e stream.Event[string]) (string, error) { return e.Value, nil }
	for name, write := range map[string]func(*stream.Job){
		"Total": func(j *stream.Job) { stream.Total("n", visitsByKey(j), last).ToTopic("out") },
		"UpdatingAggregate": func(j *stream.Job) {
			stream.UpdatingAggregate("n", visitsByKey(j), window.Tumbling(time.Minute, 0), last, nil).ToTopic("out")
		},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				j := stream.NewJob("j", stream.Config{})
				write(j)
				s.StartJob(j).AwaitReady()
				sendBacklog(s, "a.A")
				s.Expect("a.A")

				sendBacklog(s, "a.B", "a.A", "a.A", "b.end")
				s.Expect("a.A", "b.end")

				// The last event changes nothing, but the group does.
				sendBacklog(s, "a.B", "a.B")
				s.Expect("a.A", "b.end", "a.B")
			})
		})
	}
}

// The events of "a" cancel out. Those of the first half fill whole packs, which an offset alone could pass.
func TestEventsThatCancelOutCommitTogether(t *testing.T) {
	job := func(onOtherKey func() error) *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		stream.Total("n", visitsByKey(j), func(n int, e stream.Event[string]) (int, error) {
			switch {
			case streamtest.KeyOfWord(e.Value) == "b":
				return n + 1, onOtherKey()
			case strings.HasPrefix(e.Value, "a.down"):
				return n - 1, nil
			}
			return n + 1, nil
		}).ToTopic("out")
		return j
	}

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		var isRetrying atomic.Bool
		m := s.StartJob(job(func() error {
			isRetrying.Store(true)
			return persistence.ErrTransient
		}))
		sendBacklog(s, "a.up")
		s.Expect("1")

		padding := strings.Repeat("x", 4000)
		sendBacklog(s, slices.Concat(inTurns(20, "a.up"+padding), []string{"b"}, inTurns(20, "a.down"+padding))...)
		s.Await("a retry", isRetrying.Load)
		time.Sleep(10 * time.Second) // in virtual time, until the offset has moved as far as it can
		m.Stop()

		s.StartJob(job(func() error { return nil }))
		s.ExpectRows(map[string]string{"a": "1", "b": "1"})
	})
}

func TestARegroupCanEmptyAndRefillAGroupInOneCall(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{})
		collect := func(lengths map[int]int, word string, sign int) map[int]int {
			if lengths == nil {
				lengths = make(map[int]int)
			}
			lengths[len(word)] += sign
			return lengths
		}
		stream.Regroup("n", streamtest.WordTableOf(j, "visits"), streamtest.ByInitial, collect).ToTopic("out")
		s.StartJob(j).AwaitReady()
		s.ChangeTable(0, "k=a l=b m=c")
		s.ExpectRows(map[string]string{"a": `{"1":1}`, "b": `{"1":1}`, "c": `{"1":1}`})

		// A sum that starts over has no entry with a count of zero.
		s.ChangeTable(0, "k l m n=aa o=c p=d p")
		s.ExpectRows(map[string]string{"a": `{"2":1}`, "c": `{"1":1}`})
		require.Len(s, valuesByKey(s)["c"], 1)
		require.Empty(s, valuesByKey(s)["d"])
	})
}

func TestASumPassesItsCodecBetweenTheEventsOfAGroup(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{})
		cents := flow.NewCodec("cents", 1, func(f float64) ([]byte, error) { return fmt.Appendf(nil, "%.2f", f), nil },
			func(data []byte) (float64, error) { return strconv.ParseFloat(string(data), 64) })
		add := func(sum float64, _ stream.Event[string]) (float64, error) { return sum + 0.014, nil }
		stream.Total("n", visitsByKey(j), add, stream.StateCodec(cents)).ToTopic("out")
		sendBacklog(s, inTurns(10, "a")...)
		s.StartJob(j)
		s.Expect("0.10")
	})
}

func TestAFoldKeepsTheOrderOfItsOutputsAcrossKeysInABacklog(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		var want []string
		for i := range 150 {
			want = append(want, fmt.Sprint("sum a ", i+1), fmt.Sprint("sum b ", i+1))
		}
		sendBacklog(s, inTurns(150, "a", "b")...)
		s.StartJob(streamtest.VisitJob(stream.Config{}, "sum"))
		s.AwaitRecords("out", len(want))
		require.Equal(s, want, s.Outputs())
	})
}

func TestASlowFunctionLeavesTheRestOfItsGroupToLaterCalls(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		var counter updateCounter
		j := stream.NewJob("j", stream.Config{})
		countUpdates(&counter, stream.Total("n", visitsByKey(j), func(n int64, e stream.Event[string]) (int64, error) {
			time.Sleep(time.Millisecond)
			if e.Value != fmt.Sprint(streamtest.KeyOfWord(e.Value), ".", n) {
				return 0, fmt.Errorf("%s follows %d events", e.Value, n)
			}
			return n + 1, nil
		})).ToTopic("out")

		sendBacklog(s, slices.Concat(numbered("a.", 100), numbered("b.", 100))...)
		m := s.StartJob(j)
		s.ExpectRows(map[string]string{"a": "100", "b": "100"})
		require.GreaterOrEqual(s, counter.add(0), 200/3, "updates")
		require.EqualValues(s, 200, callsOf(m, "n"))
	})
}

// wordRecords returns a record of "visits" for each word.
func wordRecords(at time.Time, words ...string) (records []*kgo.Record) {
	for _, word := range words {
		records = append(records, &kgo.Record{Topic: "visits", Key: []byte(streamtest.KeyOfWord(word)), Value: fmt.Appendf(nil, "%q", word), Timestamp: at})
	}
	return records
}

func TestAnInfiniteSumFailsItsEventAlsoInAGroup(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		stream.Total("n", visitsByKey(j), func(sum float64, _ stream.Event[string]) (float64, error) {
			if sum == 2 {
				return math.Inf(1), nil
			}
			return min(sum, 100) + 1, nil // the next event would repair it
		}).ToTopic("out")
		sendBacklog(s, inTurns(6, "k")...)
		s.StartJob(j)

		s.AwaitRecords("j.dead-letters", 4)
		s.ExpectRows(map[string]string{"k": "2"})
	})
}

func TestAJoinMatchesInGroupsAndStillSendsEveryPage(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	lengthOfRight := func(_ string, right *string) (int, bool) { return len(*right), true }
	stream.JoinTables("join", streamtest.WordTableOf(j, "visits"), streamtest.WordTableOf(j, "clicks"), streamtest.ByInitial, lengthOfRight).ToTopic("out")

	steps, specs, err := assemble.Specs(streamtest.GraphOf(j))
	require.NoError(t, err)
	match := slices.IndexFunc(steps, func(s *graph.Step) bool { return s.Name == "join-match" })
	require.True(t, specs[match].FoldsInKeyBatches)

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		keys := numbered("k", 300)
		rowsOf := func(value string) map[string]string {
			rows := make(map[string]string)
			for _, key := range keys {
				rows[key] = value
			}
			return rows
		}
		s.ProduceAll(streamtest.RowRecords("clicks", 0, "a=x")...)
		s.ProduceAll(streamtest.RowRecords("visits", 0, strings.Join(keys, "=a ")+"=a")...)
		s.StartJob(j)
		s.ExpectRows(rowsOf("1"))

		// Both changes are in one key batch, and the answers to the first need two pages.
		s.ProduceAll(streamtest.RowRecords("clicks", 0, "a="+strings.Repeat("x", 4000)+" a=xx")...)
		s.ExpectRows(rowsOf("2"))
		for key, values := range valuesByKey(s) {
			require.Equal(s, []string{"1", "4000", "2"}, values, key)
		}
	})
}
