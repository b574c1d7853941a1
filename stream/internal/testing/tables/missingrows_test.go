package tables

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// refusing returns a topic whose codec cannot decode the words that contain one of the given characters.
func refusing(characters string) stream.TableTopic[string, string] {
	encode := func(word string) ([]byte, error) { return json.Marshal(word) }
	decode := func(data []byte) (word string, err error) {
		if strings.ContainsAny(string(data), characters) {
			return "", errors.New("a refused character")
		}
		err = json.Unmarshal(data, &word)
		return word, err
	}
	return stream.TableTopic[string, string]{Codec: flow.NewCodec("words", 1, encode, decode)}
}

func awaitMissingRows(m *streamtest.Member, want int) {
	m.Cluster.Helper()
	m.AwaitReady()
	m.Cluster.Await(fmt.Sprint(want, " missing rows"), func() bool {
		count := 0
		for _, step := range m.Health().Steps {
			for _, p := range step.Health.Partitions {
				count += p.MissingRows
			}
		}
		return count == want
	})
}

// holdTakeovers blocks the takeovers of a step at their first request, which fences the previous owner.
func holdTakeovers(network *kit.Network, step string) *kit.Fault {
	return network.AllThat(kmsg.InitProducerID, kit.Hold, func(r kmsg.Request) bool {
		id := r.(*kmsg.InitProducerIDRequest).TransactionalID
		return id != nil && strings.Contains(*id, step)
	})
}

func TestMissingRowsReturnOnceAMemberCanDecodeThem(t *testing.T) {
	tier.Long(t)
	onDisk := func(string) []persistence.Option {
		return []persistence.Option{persistence.LocalStore(store.Memory(0))}
	}
	for _, c := range []struct {
		use    string
		config stream.Config
	}{
		{"copy", stream.Config{}},
		{"regroup", stream.Config{}},
		{"right side", stream.Config{}},
		{"left side", stream.Config{}},
		{"left side", stream.Config{StepOptions: onDisk}},
	} {
		t.Run(c.use, func(t *testing.T) {
			use := tableUses[c.use]
			c.config.DeadLetters = true
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				s.ProduceAll(streamtest.RowRecords("clicks", 0, otherRows)...)
				s.ChangeTable(0, "k=a1 m=b k=b? m=a! m=a22")
				m := s.StartJob(use.job(c.config, refusing("?!")))
				s.ExpectRows(use.want("", "a22"))
				awaitMissingRows(m, 1)

				s.ChangeTable(0, "m=b!")
				awaitMissingRows(m, 2)
				m.Stop()

				m = s.StartJob(use.job(c.config, refusing("!")))
				s.ExpectRows(use.want("b?", ""))
				awaitMissingRows(m, 1)
				m.Stop()

				s.ChangeTable(0, "m=a333") // newer than the record that can now be read
				m = s.StartJob(use.job(c.config, refusing("")))
				s.ExpectRows(use.want("b?", "a333"))
				awaitMissingRows(m, 0)
				require.Len(s, s.Read("j.dead-letters", 0), 3, "no takeover repeats a dead letter")
			})
		})
	}
}

func TestManyMissingRowsReturnInSeveralTransactions(t *testing.T) {
	tier.Long(t)
	const count = 2500
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		var records []*kgo.Record
		for i := range count {
			records = append(records, streamtest.RowRecords("visits", 0, fmt.Sprintf("good%d=a bad%d=a?", i, i))...)
		}
		s.ProduceAll(records...)

		use := tableUses["regroup"]
		m := s.StartJob(use.job(stream.Config{DeadLetters: true}, refusing("?")), persistence.DeadLetterLimit(0))
		s.ExpectRows(map[string]string{"all": fmt.Sprint(count)})
		awaitMissingRows(m, count)
		m.Stop()

		m = s.StartJob(use.job(stream.Config{}, refusing("")))
		s.ExpectRows(map[string]string{"all": fmt.Sprint(3 * count)})
		awaitMissingRows(m, 0)
	})
}

// countRowsJob counts the rows that Table.Rows has, and calls onRow for each.
func countRowsJob(config stream.Config, topic stream.TableTopic[string, string], onRow func()) *stream.Job {
	config.DeadLetters = true
	j := stream.NewJob("j", config)
	present := stream.FromTable(j, "visits", topic).Rows().Filter(func(r stream.Row[string, string]) bool { return r.Value != nil })
	all := stream.By(present, func(stream.Row[string, string]) string {
		onRow()
		return "all"
	})
	stream.Total("n", all, func(n int, _ stream.Event[stream.Row[string, string]]) (int, error) { return n + 1, nil }).ToTopic("out")
	return j
}

// The rows alternate, so the ranges in the commit metadata cannot tell them apart.
func TestEachMissingRowReturnsOnce(t *testing.T) {
	tier.Long(t)
	const count = 2100 // more than one transaction returns
	configs := map[string]stream.Config{
		"in memory": {},
		"local store": {StepOptions: func(string) []persistence.Option {
			return []persistence.Option{persistence.LocalStore(store.Memory(0))}
		}},
	}
	for name, config := range configs {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				var records []*kgo.Record
				for i := range count {
					records = append(records, streamtest.RowRecords("visits", 0, fmt.Sprintf("good%d=a bad%d=a? worse%d=a!", i, i, i))...)
				}
				s.ProduceAll(records...)

				for range 2 { // a takeover that returns nothing repeats nothing either
					m := s.StartJob(countRowsJob(config, refusing("?!"), func() {}), persistence.DeadLetterLimit(0))
					awaitMissingRows(m, 2*count)
					s.ExpectRows(map[string]string{"all": fmt.Sprint(count)})
					m.Stop()
				}

				// The member stops during its first transaction of rows.
				var isReturning atomic.Bool
				stopped := make(chan struct{})
				m := s.StartJob(countRowsJob(config, refusing("!"), func() {
					isReturning.Store(true)
					<-stopped
				}))
				s.Await("a returning row", isReturning.Load)
				m.Cancel()
				time.AfterFunc(time.Second, func() { close(stopped) })
				require.NoError(s, m.Wait())

				for range 2 {
					m = s.StartJob(countRowsJob(config, refusing("!"), func() {}))
					awaitMissingRows(m, count)
					s.ExpectRows(map[string]string{"all": fmt.Sprint(2 * count)})
					m.Stop()
				}
			})
		})
	}
}

func TestALookupWaitsForTheRowsThatReturn(t *testing.T) {
	tier.Long(t)
	lookup := func(codec flow.Codec[string]) *stream.Job {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		table := stream.FromTable(j, "visits", stream.TableTopic[string, string]{Codec: codec})
		pairs := stream.Lookup("lookup", stream.ByRecordKey(streamtest.WordsOf(j, "clicks", 0)), table)
		stream.Map(pairs, func(p stream.Pair[string, string]) bool { return p.Right != nil }).To("out", nil, nil)
		return j
	}
	strict := refusing("?").Codec
	slow := flow.NewCodec("words", 1, strict.Encode, func(data []byte) (word string, err error) {
		time.Sleep(3 * time.Second) // in virtual time, so that the lookup's step is ready first
		err = json.Unmarshal(data, &word)
		return word, err
	})

	for name, crashes := range map[string]bool{"after a stop": false, "after a crash": true} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				s.ChangeTable(0, "k=a?")
				s.Send("clicks", 0, 0, "k")
				network := s.NewNetwork()
				m := s.StartJob(lookup(strict), persistence.Kafka(network.Opt()))
				s.Expect("false")
				if crashes {
					network.Cut()
				}
				m.Cancel()
				_ = m.Wait() // after a crash, it cannot leave its groups

				// The table's step is slow to take over, so the lookup first sees the commit of its previous owner.
				s.Send("clicks", 0, 1, "k")
				network = s.NewNetwork()
				takeover := holdTakeovers(network, "lookup-table")
				s.StartJob(lookup(slow), persistence.Kafka(network.Opt()))
				s.Await("the takeover", func() bool { return takeover.Hits() > 0 })
				time.AfterFunc(5*time.Second, takeover.Release)
				s.Expect("false", "true")
			})
		})
	}
}

func TestAnIntegerOfStoredRowsBecomesAFloatWithoutAnUpgrade(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.ProduceAll(&kgo.Record{Topic: "visits", Key: []byte("k"), Value: []byte(`{"N":4}`)})
		s.Send("clicks", 0, 0, "k")
		m := s.StartJob(lookupAs[streamtest.PlainAmount](nil))
		s.Expect("{4}")
		s.ProduceAll(&kgo.Record{Topic: "visits", Key: []byte("m"), Value: []byte(`{"N":4.5}`)})
		require.ErrorContains(s, m.Wait(), "$.N is a number")

		s.Send("clicks", 0, 1, "k", "m")
		m = s.StartJob(lookupAs[struct{ N float64 }](nil))
		s.Expect("{4}", "{4}", "{4.5}")
		m.Stop()

		require.ErrorContains(s, s.StartJob(lookupAs[streamtest.PlainAmount](nil)).Wait(), "changed from float to integer")
	})
}

func TestAfterACrashLookupsWaitForTheMissingRowsOfAnotherMember(t *testing.T) {
	tier.Long(t)
	const keys = 12
	lookupJob := func(refused string) *stream.Job {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		events := stream.By(stream.From(j, "visits", stream.Source[string]{}), func(key string) string { return key })
		stream.Lookup("found", events, stream.FromTable(j, "clicks", refusing(refused))).To("out", nil, nil)
		return j
	}

	for name, protocol := range map[string][]kgo.Opt{"classic": nil, "KIP-848": {kgo.ServerSideBalancer()}} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 2, func(s *streamtest.Cluster) {
				for i := range int32(keys) {
					s.ProduceAll(streamtest.RowRecords("clicks", i%2, fmt.Sprint(i, "=row?"))...)
				}
				for partition := range int32(2) { // these stay missing, which must not hold the lookups for ever
					s.ProduceAll(streamtest.RowRecords("clicks", partition, fmt.Sprint("bad", partition, "=row!"))...)
				}

				network := s.NewNetwork()
				crashing := s.StartJob(lookupJob("?!"), persistence.Kafka(protocol...), persistence.Kafka(network.Opt()))
				awaitMissingRows(crashing, keys+2)
				s.Await("the commits", func() bool { return len(s.Read("j.dead-letters", 0))+len(s.Read("j.dead-letters", 1)) == keys+2 })
				network.Cut()
				crashing.Cancel()

				// The two members get their partitions when the session of the crashed one expires.
				s.StartJob(lookupJob("!"), persistence.Kafka(protocol...))
				slow := s.NewNetwork()
				takeover := holdTakeovers(slow, "found-table")
				s.StartJob(lookupJob("!"), persistence.Kafka(protocol...), persistence.Kafka(slow.Opt()))

				var want []string
				for i := range int32(keys) {
					s.ProduceAll(&kgo.Record{Topic: "visits", Partition: i / 2 % 2, Value: fmt.Appendf(nil, `"%d"`, i)})
					want = append(want, fmt.Sprintf(`{"Left":"%d","Right":"row?"}`, i))
				}

				s.Await("the second member's takeover", func() bool { return takeover.Hits() > 0 })
				time.AfterFunc(10*time.Second, takeover.Release) // meanwhile the first member could answer without its rows
				s.Expect(want...)
			})
		})
	}
}
