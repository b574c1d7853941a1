package deploys

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// This file tests partitions that someone adds to a job's own topics.

var eightKeys = strings.Split("abcdefgh", "")

// sumRounds sends each of eightKeys to a VisitJob with the step "sum", and expects their running totals.
type sumRounds struct {
	*streamtest.Cluster
	rounds int
	want   []string
}

func (r *sumRounds) next() {
	r.Helper()
	r.rounds++
	r.Send("visits", 0, r.rounds, eightKeys...)
	for _, key := range eightKeys {
		r.want = append(r.want, fmt.Sprint("sum ", key, " ", r.rounds))
	}
	r.Expect(r.want...)
}

var noticesPartitionsSoon = persistence.Kafka(kgo.MetadataMaxAge(10 * time.Second))

func TestTotalsContinueAfterAJobsTopicsHaveGrown(t *testing.T) {
	tier.Long(t)
	for _, parts := range [][]string{{".in."}, {".state"}, {"j."}} {
		t.Run(fmt.Sprint(parts), func(t *testing.T) {
			streamtest.Run(t, 2, func(s *streamtest.Cluster) {
				j, sums := streamtest.VisitJob(stream.Config{}, "sum"), sumRounds{Cluster: s}
				m := s.StartJob(j, noticesPartitionsSoon)
				sums.next()

				s.GrowOwnTopics(3, parts...)
				time.Sleep(time.Minute)
				sums.next()
				m.AwaitReady().Stop()

				s.GrowOwnTopics(5, parts...)
				m = s.StartJob(j).AwaitReady()
				sums.next()
				require.ElementsMatch(s, []int32{0, 1}, streamtest.OwnedPartitions(m, "sum"))
				for _, topic := range []string{streamtest.SumLink, "j.sum.state", "j.source-visits.state"} {
					for p, end := range s.Ends(topic)[topic] {
						require.Equal(s, p < 2, end.At > 0, "whether partition %d of %s has records", p, topic)
					}
				}
			})
		})
	}
}

func TestMembersShareOnlyTheUsedPartitions(t *testing.T) {
	tier.Long(t)
	for name, c := range map[string]struct {
		option persistence.Option
		isEven bool
	}{
		"default":     {persistence.Kafka(), true},
		"standbys":    {persistence.Standbys(1), true},
		"range":       {persistence.Kafka(kgo.Balancers(kgo.RangeBalancer())), false},
		"server-side": {persistence.Kafka(kgo.ServerSideBalancer()), false},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 2, func(s *streamtest.Cluster) {
				j := streamtest.VisitJob(stream.Config{}, "both")
				s.StartJob(j, c.option).AwaitReady().Stop()
				s.GrowOwnTopics(6, ".in.source-visits", ".state")
				s.GrowOwnTopics(4, ".in.source-clicks")

				first, second := s.StartJob(j, c.option).AwaitReady(), s.StartJob(j, c.option).AwaitReady()
				var want []string
				s.Send("visits", 0, 0, eightKeys...)
				s.Send("clicks", 1, 0, eightKeys...)
				for _, key := range eightKeys {
					want = append(want, "both "+key+" 2")
				}
				for p := range s.Partitions {
					s.Send("visits", p, 5, "later")
					s.Send("clicks", p, 5, "later")
				}
				s.Expect(want...)

				s.Await("the shares", func() bool {
					a, b := len(streamtest.OwnedPartitions(first, "both")), len(streamtest.OwnedPartitions(second, "both"))
					return a+b == 2 && (a == b || !c.isEven)
				})
				first.AwaitReady().Stop()
				second.AwaitReady().Stop()
				require.NotContains(s, s.Logged(), "level=ERROR")
			})
		})
	}
}

func TestABoundedRunKeepsItsPartitionCounts(t *testing.T) {
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		j := streamtest.VisitJob(stream.Config{Bounded: true}, "minutes")
		s.Send("visits", 0, 0, "a")
		require.NoError(s, s.StartJob(j).Wait())

		s.GrowOwnTopics(4, "j.")
		require.NoError(s, s.StartJob(j).Wait())
		s.Expect("minutes a 1")
		s.GrowTo("visits", 4)
		s.RequireRefusal(j, "partitions were added to topic visits after the bounded run began")
	})
}

func TestLaterDeploysAndSourcesFitAStepWithUnusedPartitions(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		sums := sumRounds{Cluster: s}
		m := s.StartJob(streamtest.VisitJob(stream.Config{}, "sum"))
		sums.next()
		s.GrowOwnTopics(4, "j.")

		// The source grows into the unused partitions of its state topic, and then beyond them.
		for _, partitions := range []int{3, 5} {
			s.GrowTo("visits", partitions)
			key := fmt.Sprint("new", partitions)
			s.Send("visits", int32(partitions-1), 1, key)
			sums.want = append(sums.want, "sum "+key+" 1")
			sums.next()
		}
		m.Stop()

		m = s.StartJob(streamtest.VisitJob(stream.Config{}, "sum", "minutes")).AwaitReady()
		sums.next()
		require.Len(s, streamtest.OwnedPartitions(m, "sum"), 2)
		require.Len(s, streamtest.OwnedPartitions(m, "minutes"), 5)
	})
}

func TestReplaysContinueAfterTheirTopicHasGrown(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CreateTopic(format.RedriveTopic("j"), 1, nil)
		j, sums := streamtest.VisitJob(stream.Config{}, "sum"), sumRounds{Cluster: s}
		m := s.StartJob(j)
		s.Await("the state topic", func() bool { return s.PartitionCounts()["j.redrive-state"] == 1 })
		m.AwaitReady().Stop()

		s.GrowTo(format.RedriveTopic("j"), 2)
		m = s.StartJob(j)
		sums.next()
		time.Sleep(time.Minute)
		m.AwaitReady().Stop()
	})
}

func TestThePartitionCountsSurviveTheirDefinition(t *testing.T) {
	tier.Long(t)
	for name, lose := range map[string]func(*streamtest.Cluster) stream.Config{
		"a revision without the counts": func(s *streamtest.Cluster) stream.Config {
			records := s.Read("j.definition", 0)
			s.ProduceAll(s.WithoutPartitionCounts(records[len(records)-1], 1))
			return stream.Config{}
		},
		"a lost topic": func(s *streamtest.Cluster) stream.Config {
			s.DeleteTopics("j.definition")
			return stream.Config{RestoreDefinition: true}
		},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 2, func(s *streamtest.Cluster) {
				sums := sumRounds{Cluster: s}
				m := s.StartJob(streamtest.VisitJob(stream.Config{}, "sum"))
				sums.next()
				m.Stop()

				s.GrowOwnTopics(4, "j.sum")
				s.StartJob(streamtest.VisitJob(lose(s), "sum"))
				sums.next()
			})
		})
	}
}

func TestAnExistingJobRecordsItsPartitionCounts(t *testing.T) {
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		j, sums := streamtest.VisitJob(stream.Config{}, "sum"), sumRounds{Cluster: s}
		m := s.StartJob(j)
		sums.next()
		m.Stop()
		s.ForgetPartitionCounts("j")

		s.StartJob(j).AwaitReady().Stop()
		require.Equal(s, []int{2, 2}, storedFormats(s))
		s.GrowOwnTopics(4, "j.sum")
		s.StartJob(j)
		sums.next()
	})
}

func TestAnExistingJobKeepsThePartitionsThatItHasUsed(t *testing.T) {
	tier.Long(t)
	for _, part := range []string{streamtest.SumLink, "j.sum.state", "j.sum"} {
		t.Run(part, func(t *testing.T) {
			streamtest.Run(t, 2, func(s *streamtest.Cluster) {
				j, sums := streamtest.VisitJob(stream.Config{}, "sum"), sumRounds{Cluster: s}
				m := s.StartJob(j)
				sums.next()
				m.Stop()
				s.ForgetPartitionCounts("j")

				s.GrowOwnTopics(4, part)
				m = s.StartJob(j).AwaitReady()
				sums.next()
				require.ElementsMatch(s, []int32{0, 1}, streamtest.OwnedPartitions(m, "sum"))
			})
		})
	}
}

func TestAnExistingJobThatHasUsedAddedPartitionsIsRefused(t *testing.T) {
	tier.Long(t)
	for part, want := range map[string]string{
		streamtest.SumLink: "have 2 and 4 partitions, but need the same count",
		"j.sum":            "of topic j.sum.state has the key",
	} {
		streamtest.Run(t, 2, func(s *streamtest.Cluster) {
			j, sums := streamtest.VisitJob(stream.Config{}, "sum"), sumRounds{Cluster: s}
			m := s.StartJob(j)
			sums.next()
			m.Stop()
			s.ForgetPartitionCounts("j")

			s.GrowOwnTopics(4, part)
			s.ProduceAll(&kgo.Record{Topic: streamtest.SumLink, Partition: 3}) // like an announcement to an added partition
			s.RequireRefusal(j, want)
			require.Len(s, storedFormats(s), 1)
		})
	}
}

func TestDeletedStatesDoNotHideAMisplacedState(t *testing.T) {
	tier.Long(t)
	for name, values := range map[string][][]byte{"before compaction": {[]byte("1"), nil}, "after compaction": {nil}} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 2, func(s *streamtest.Cluster) {
				j := streamtest.VisitJob(stream.Config{}, "sum")
				s.StartJob(j).AwaitReady().Stop()
				s.ForgetPartitionCounts("j")

				// All keys are in partition 0, as if the step had once had a single partition.
				var states []*kgo.Record
				for _, value := range values {
					for i := range 6000 {
						states = append(states, &kgo.Record{Topic: "j.sum.state", Key: fmt.Append(nil, "old", i), Value: value})
					}
				}
				for _, key := range eightKeys {
					states = append(states, &kgo.Record{Topic: "j.sum.state", Key: []byte(key), Value: []byte("1")})
				}
				s.ProduceAll(states...)
				s.RequireRefusal(j, "partition 0 of topic j.sum.state has the key")
			})
		})
	}
}

func TestKeysInTheWrongPartitionAreRefused(t *testing.T) {
	tier.Long(t)
	key := []byte("a")
	other := int32(1 - persistence.Murmur2(key, 2))
	for name, c := range map[string]struct {
		topic     string
		partition int32
		isDeleted bool
	}{
		"an event in an unused partition": {streamtest.SumLink, 3, false},
		"a state in an unused partition":  {"j.sum.state", 2, false},
		"an unprocessed event":            {streamtest.SumLink, other, false},
		"a deleted state":                 {"j.sum.state", other, true},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 2, func(s *streamtest.Cluster) {
				j := streamtest.VisitJob(stream.Config{}, "sum")
				s.StartJob(j).AwaitReady().Stop()
				if c.partition < 2 {
					s.ForgetPartitionCounts("j")
				} else {
					s.GrowOwnTopics(4, "j.sum")
				}

				s.ProduceAll(&kgo.Record{Topic: c.topic, Partition: c.partition, Key: key, Value: []byte("1")})
				if !c.isDeleted {
					s.RequireRefusal(j, fmt.Sprintf(`partition %d of topic %s has the key "a"`, c.partition, c.topic))
					return
				}
				s.ProduceAll(&kgo.Record{Topic: c.topic, Partition: c.partition, Key: key})
				s.StartJob(j, persistence.OnMismatch(persistence.ForeignSnapshots, persistence.Accept)).AwaitReady() // the test has written them
			})
		})
	}
}

func TestAGrownStateTopicDoesNotPassForMovedState(t *testing.T) {
	tier.Long(t)
	for _, isRecorded := range []bool{true, false} {
		streamtest.Run(t, 2, func(s *streamtest.Cluster) {
			j := streamtest.VisitJob(stream.Config{}, "direct")
			s.StartJob(j).AwaitReady().Stop()
			s.GrowTo("j.direct.state", 4)
			s.StartJob(j).AwaitReady().Stop()
			if !isRecorded {
				s.ForgetPartitionCounts("j")
			}

			s.GrowTo("visits", 4)
			s.RequireRefusal(j, "--prefix j.direct --from 2,")
		})
	}
}

// An existing job is refused unless its states are stored under the keys by which its links are partitioned.
func TestTheKeysOfEachKindOfTableFitTheirPartitions(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 3, func(s *streamtest.Cluster) {
		for table := range streamtest.ServedKinds().Tables {
			s.CreateTopic(table, s.Partitions, nil)
		}
		for i := range 24 {
			key := fmt.Sprint("k", i/2)
			s.ProduceAll(s.NumberRecord([]string{"visits", "clicks"}[i%2], persistence.Murmur2, key, 1+i%5))
		}
		caughtUp(s.StartJob(streamtest.ServedKinds().Job).AwaitReady()).Stop()

		s.ForgetPartitionCounts("j")
		s.StartJob(streamtest.ServedKinds().Job).AwaitReady()
	})
}
