package tables

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// These tests read a table from the topic "clicks", and look the events of "visits" up in it.

// waitingForTable returns a partition that waits for a table, or the zero value.
func waitingForTable(m *streamtest.Member) (waiting persistence.PartitionHealth) {
	for _, step := range m.Health().Steps {
		for _, p := range step.Health.Partitions {
			if p.TableWait != nil {
				waiting = p
			}
		}
	}
	return waiting
}

func TestBarrierLoadsAWholeTableWhateverItsTimestamps(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		for key, at := range map[string]time.Time{"a": time.UnixMilli(-1), "b": time.UnixMilli(5), "c": time.Now().AddDate(100, 0, 0)} {
			row := streamtest.ClickRow(0, key, "1")
			row.Timestamp = at
			s.ProduceAll(row)
		}
		s.StartJob(streamtest.ClickLookupJob(stream.Config{}), persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd()))).AwaitReady()
		s.Send("visits", 0, 0, "a", "b", "c")
		s.Expect("a=1", "b=1", "c=1")

		for topic, count := range s.PartitionCounts() {
			for p := range int32(count) {
				for _, r := range s.Read(topic, p) {
					require.WithinDuration(s, time.Now(), r.Timestamp, time.Minute, topic)
				}
			}
		}

		s.GrowTo("clicks", 3)
		s.ProduceAll(streamtest.ClickRow(2, "d", "1"))
		s.Send("visits", 0, 0, "d")
		s.Expect("a=1", "b=1", "c=1", "d=1")
	})
}

func TestBarrierWaitsForARowBehindAnOpenTransaction(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		m := s.StartJob(streamtest.ClickLookupJob(stream.Config{}), persistence.ProgressTimeout(10*time.Second)).AwaitReady()
		open := s.Foreign("open")
		require.NoError(s, open.BeginTransaction())
		require.NoError(s, open.ProduceSync(s.Ctx, streamtest.ClickRow(0, "a", "aborted")).FirstErr())
		s.ProduceAll(streamtest.ClickRow(0, "a", "1"))
		s.Send("visits", 0, 0, "a")

		s.Await("a stall", func() bool {
			s.ProduceAll(streamtest.ClickRow(1, time.Now().String(), "busy")) // other rows must not hide it
			time.Sleep(time.Second)                                           // one row a second
			return waitingForTable(m).Stall != nil
		})
		p := waitingForTable(m)
		require.Contains(s, p.Stall.Reasons, "table")
		require.Equal(s, "clicks", p.TableWait.Topic)
		require.EqualValues(s, 2, p.TableWait.Remaining)
		require.Contains(s, s.Logged(), "events wait for a table that makes no progress")

		require.NoError(s, open.EndTransaction(s.Ctx, kgo.TryAbort))
		s.Expect("a=1")
		m.AwaitReady()
	})
}

func TestBarrierPassesTheEmptiedEndsOfATable(t *testing.T) {
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		s.DeleteTopics("clicks")
		s.CreateTopic("clicks", 2, map[string]string{"cleanup.policy": "compact,delete", "delete.retention.ms": "1"})
		s.ProduceAll(streamtest.ClickRow(1, "b", "1"))
		s.DeleteRecordsBefore(s.Ends("clicks"))

		s.ProduceAll(streamtest.ClickRow(0, "a", "1"))
		s.ProduceAll(streamtest.ClickRow(0, "c", "1"))
		s.ProduceAll(&kgo.Record{Topic: "clicks", Key: []byte("c")})
		time.Sleep(time.Second) // the tombstone expires

		// The fake broker keeps its last batch, so that one holds no committed row.
		writer := s.Foreign("writer")
		require.NoError(s, writer.BeginTransaction())
		require.NoError(s, writer.ProduceSync(s.Ctx, streamtest.ClickRow(0, "d", "aborted")).FirstErr())
		require.NoError(s, writer.EndTransaction(s.Ctx, kgo.TryAbort))
		s.Fake.Compact()
		require.Len(s, s.Read("clicks", 0), 1)

		s.Send("visits", 0, 0, "a", "b", "c")
		s.StartJob(streamtest.ClickLookupJob(stream.Config{}))
		s.Expect("a=1", "b=none", "c=none")
	})
}

func TestBarrierIsPromptAndCostsLittleWhileIdle(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 3, func(s *streamtest.Cluster) {
		network := s.NewNetwork()
		network.SetRoundTrip(2 * time.Millisecond)
		j := stream.NewJob("j", stream.Config{Persist: flow.Every(time.Hour)})
		looked := make(chan string, 1)
		streamtest.LookUpVisits(j, streamtest.ClickTable(j)).Filter(func(result string) bool {
			looked <- result
			return false
		}).To("out", nil, nil)
		s.StartJob(j, persistence.Kafka(network.Opt())).AwaitReady()
		time.Sleep(5 * time.Second) // the first fetches lack some partitions

		writer := s.Foreign("writer")
		measure := func(name string, write func(i int) (want string)) {
			var delays []time.Duration
			for i := range 5 {
				want := write(i)
				s.Send("visits", 0, 0, "a")
				sent := time.Now()
				require.Equal(s, "a="+want, <-looked)
				delays = append(delays, time.Since(sent))
			}
			slices.Sort(delays)
			s.Logf("%s: %v", name, delays)
			require.Less(s, delays[2], 200*time.Millisecond, name)
		}
		measure("changed", func(i int) string {
			s.ProduceAll(streamtest.ClickRow(0, "a", fmt.Sprint(i)))
			return fmt.Sprint(i)
		})
		measure("unchanged", func(int) string { return "4" })
		measure("aborted", func(int) string {
			require.NoError(s, writer.BeginTransaction())
			require.NoError(s, writer.ProduceSync(s.Ctx, streamtest.ClickRow(0, "a", "aborted")).FirstErr())
			require.NoError(s, writer.EndTransaction(s.Ctx, kgo.TryAbort))
			return "4"
		})

		time.Sleep(10 * time.Second) // the transactions of the start end
		mark := network.Mark()
		time.Sleep(time.Minute) // the measurement
		s.Logf("idle: %d transactions a minute", network.Count(mark, kmsg.EndTxn))
		require.Less(s, network.Count(mark, kmsg.EndTxn), 60)
	})
}

func TestALookupWritesABusyRowRarelyAndStillSeesItsLastChange(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.StartJob(streamtest.ClickLookupJob(stream.Config{})).AwaitReady()
		for i := range 100 {
			s.ProduceAll(streamtest.ClickRow(0, "a", fmt.Sprint(i)))
			time.Sleep(20 * time.Millisecond) // each change could have its own transaction
		}
		s.Send("visits", 0, 0, "a")
		s.Expect("a=99")
		require.Less(s, len(s.Read("j.lookup.state", 0)), 20)
	})
}

func TestBarrierDoesNotTakeALongLoadForAProblem(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		slow := flow.NewCodec("slow", 1, func(v string) ([]byte, error) { return []byte(v), nil }, func(data []byte) (string, error) {
			time.Sleep(5 * time.Second) // makes the load long
			return strings.Trim(string(data), `"`), nil
		})
		j := stream.NewJob("j", stream.Config{})
		table := stream.FromTable(j, "clicks", stream.TableTopic[string, string]{Codec: slow}).WithCodec(flow.JSON[string](1))
		found := stream.By(streamtest.LookUpVisits(j, table), func(result string) string { return result })
		stream.Count("minutes", found, window.Tumbling(time.Minute, 0)).To("out", nil, nil)
		for i := range 28 {
			s.ProduceAll(streamtest.ClickRow(0, "a", fmt.Sprint(i)))
		}
		s.Send("visits", 0, 0, "a")

		s.StartJob(j)
		s.Await("the table", func() bool { return s.End("out", 0) > 0 })
		s.Expect("a=27")
		require.Regexp(s, `events wait for a table to be read.* offsets of clicks left`, s.Logged())
		require.NotRegexp(s, `stalled|no progress|not advancing`, s.Logged())
	})
}

func TestBarrierCoversThePagesOfAJoinThroughATakeover(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		const orders = 60
		padding := strings.Repeat(" ", 450<<10) // so that a page has few rows
		s.CreateTopic("orders", 1, nil)
		var keys []string
		for i := range orders {
			keys = append(keys, fmt.Sprintf("%02d", i))
		}
		s.Send("orders", 0, 0, keys...)

		var joined atomic.Int64
		j := stream.NewJob("j", stream.Config{})
		streamtest.LookUpVisits(j, stream.JoinTables("join", stream.FromTable(j, "orders", stream.TableTopic[string, string]{}),
			stream.FromTable(j, "clicks", stream.TableTopic[string, []byte]{Codec: flow.Bytes()}),
			func(string, string) (string, bool) { return "hot", true },
			func(_ string, row *[]byte) (string, bool) {
				if row == nil {
					return "", false
				}
				joined.Add(1)
				return string((*row)[1]), true
			}))
		network := s.NewNetwork()
		network.SetRoundTrip(200 * time.Millisecond)
		small := partitionapi.BudgetOption(budget.New(4 << 20))
		first := s.StartJob(j, small, persistence.Kafka(network.Opt()))
		s.Send("visits", 0, 0, "59")
		s.Expect("59=none")

		s.ProduceAll(streamtest.ClickRow(0, "hot", "1"+padding))
		s.Send("visits", 0, 0, "59")
		s.Await("the first page", func() bool { return joined.Load() > 0 })
		first.Stop()
		require.Less(s, joined.Load(), int64(orders))

		const progressTimeout = 4 * time.Second
		s.StartJob(j, small, persistence.Kafka(network.Opt()), persistence.ProgressTimeout(progressTimeout))
		s.Expect("59=none", "59=1")

		// Without a takeover, the barrier sees each commit between two pages. They are progress, although no offset moves.
		earlier := len(s.Read("j.join-match.state", 0))
		s.ProduceAll(streamtest.ClickRow(0, "hot", "2"+padding))
		s.Send("visits", 0, 0, "59")
		s.Expect("59=none", "59=1", "59=2")

		pages := s.Read("j.join-match.state", 0)[earlier:]
		require.Greater(s, pages[len(pages)-1].Timestamp.Sub(pages[0].Timestamp), progressTimeout)
		require.NotRegexp(s, `stalled|no progress`, s.Logged())
	})
}

func TestBarrierEndsWithABoundedTableThatHasGrown(t *testing.T) {
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		config := stream.Config{Bounded: true}
		j := stream.NewJob("j", config)
		resume := make(chan struct{})
		visits := stream.By(stream.From(j, "visits", stream.Source[string]{}), func(key string) string {
			<-resume
			return key
		})
		stream.Map(stream.Lookup("lookup", visits, streamtest.ClickTable(j)), func(p stream.Pair[string, string]) *string { return p.Right }).To("out", nil, nil)
		s.ProduceAll(streamtest.ClickRow(0, "a", "1"))
		s.Send("visits", 0, 0, "a")

		m := s.StartJob(j)
		s.Await("the table's end", func() bool {
			return slices.ContainsFunc(m.Health().Steps, func(h stream.StepHealth) bool { return h.Finished })
		})
		s.ProduceAll(streamtest.ClickRow(0, "a", "2"), streamtest.ClickRow(1, "b", "2"))
		close(resume)
		require.NoError(s, m.Wait())
		s.Expect("1")
	})
}

func TestBarrierAllowsChainedLookupsOfOneSourceInTwoMembers(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{})
		never := func(string) bool { return false }
		self := func(key string) string { return key }
		visits := stream.From(j, "visits", stream.Source[string]{})
		found := visits
		for _, name := range []string{"first", "second"} {
			table := stream.Latest(name+"-table", stream.By(found, self), never)
			found = stream.Map(stream.Lookup(name, stream.By(visits, self), table), func(p stream.Pair[string, string]) string {
				if p.Right == nil {
					return "none"
				}
				return *p.Right
			})
		}
		found.To("out", nil, nil)

		keys := strings.Split("abcdefgh", "")
		s.Send("visits", 0, 0, keys[:4]...)
		s.StartJob(j).AwaitReady()
		s.StartJob(j).AwaitReady()
		s.Send("visits", 0, 0, keys[4:]...)
		s.Expect(keys...)
	})
}
