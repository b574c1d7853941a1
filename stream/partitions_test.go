package stream_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// This file tests partitions that someone adds to a job's own topics.

var eightKeys = strings.Split("abcdefgh", "")

// growOwnTopics adds partitions to those of the job's topics whose names contain one of the parts.
func (s *site) growOwnTopics(partitions int, parts ...string) {
	for topic, count := range s.partitions() {
		isNamed := slices.ContainsFunc(parts, func(part string) bool { return strings.Contains(topic, part) })
		if isNamed && count < partitions {
			s.grow(topic, partitions)
		}
	}
}

// asRelease10 returns a record of a definition without the partition counts, and with a higher revision.
func (s *site) asRelease10(r *kgo.Record, laterBy int) *kgo.Record {
	var stored map[string]any
	require.NoError(s, json.Unmarshal(r.Value, &stored))
	delete(stored, "Partitions")
	stored["Revision"] = stored["Revision"].(float64) + float64(laterBy)

	value, _ := json.Marshal(stored)
	return &kgo.Record{Topic: r.Topic, Key: fmt.Append(nil, stored["Revision"]), Value: value}
}

// forgetPartitionCounts leaves a job's definition as if release 0.10 had written all of it.
func (s *site) forgetPartitionCounts(job string) {
	topic := job + ".definition"
	records := s.Read(topic, 0)
	s.deleteRecords(s.ends(topic))
	for _, r := range records {
		s.produceAll(s.asRelease10(r, 0))
	}
}

// sumRounds sends each of eightKeys to a siteJob with the step "sum", and expects their running totals.
type sumRounds struct {
	*site
	rounds int
	want   []string
}

func (r *sumRounds) next() {
	r.Helper()
	r.rounds++
	r.send("visits", 0, r.rounds, eightKeys...)
	for _, key := range eightKeys {
		r.want = append(r.want, fmt.Sprint("sum ", key, " ", r.rounds))
	}
	r.expect(r.want...)
}

func ownedPartitions(m *siteMember, step string) (ids []int32) {
	for _, s := range m.Health().Steps {
		for _, p := range s.Health.Partitions {
			if s.Step == step {
				ids = append(ids, p.Partition)
			}
		}
	}
	return ids
}

var noticesPartitionsSoon = persistence.Kafka(kgo.MetadataMaxAge(10 * time.Second))

func TestTotalsContinueAfterAJobsTopicsHaveGrown(t *testing.T) {
	tier.Long(t)
	for _, parts := range [][]string{{".in."}, {".state"}, {"j."}} {
		t.Run(fmt.Sprint(parts), func(t *testing.T) {
			atSiteWithEachFormat(t, 2, func(s *site, jobFormat int) {
				j, sums := siteJob(stream.Config{Format: jobFormat}, "sum"), sumRounds{site: s}
				m := s.start(j, noticesPartitionsSoon)
				sums.next()

				s.growOwnTopics(3, parts...)
				time.Sleep(time.Minute)
				sums.next()
				m.ready().stop()

				s.growOwnTopics(5, parts...)
				m = s.start(j).ready()
				sums.next()
				require.ElementsMatch(s, []int32{0, 1}, ownedPartitions(m, "sum"))
				for _, topic := range []string{siteLink, "j.sum.state", "j.source-visits.state"} {
					for p, end := range s.ends(topic)[topic] {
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
			atSite(t, 2, func(s *site) {
				j := siteJob(stream.Config{}, "both")
				s.start(j, c.option).ready().stop()
				s.growOwnTopics(6, ".in.source-visits", ".state")
				s.growOwnTopics(4, ".in.source-clicks")

				first, second := s.start(j, c.option).ready(), s.start(j, c.option).ready()
				var want []string
				s.send("visits", 0, 0, eightKeys...)
				s.send("clicks", 1, 0, eightKeys...)
				for _, key := range eightKeys {
					want = append(want, "both "+key+" 2")
				}
				for p := range s.Partitions {
					s.send("visits", p, 5, "later")
					s.send("clicks", p, 5, "later")
				}
				s.expect(want...)

				s.await("the shares", func() bool {
					a, b := len(ownedPartitions(first, "both")), len(ownedPartitions(second, "both"))
					return a+b == 2 && (a == b || !c.isEven)
				})
				first.ready().stop()
				second.ready().stop()
				require.NotContains(s, s.logged(), "level=ERROR")
			})
		})
	}
}

func TestABoundedRunKeepsItsPartitionCounts(t *testing.T) {
	atSite(t, 2, func(s *site) {
		j := siteJob(stream.Config{Bounded: true}, "minutes")
		s.send("visits", 0, 0, "a")
		require.NoError(s, s.start(j).wait())

		s.growOwnTopics(4, "j.")
		require.NoError(s, s.start(j).wait())
		s.expect("minutes a 1")
		s.grow("visits", 4)
		s.refuses(j, "partitions were added to topic visits after the bounded run began")
	})
}

func TestLaterDeploysAndSourcesFitAStepWithUnusedPartitions(t *testing.T) {
	tier.Long(t)
	atSite(t, 2, func(s *site) {
		sums := sumRounds{site: s}
		m := s.start(siteJob(stream.Config{}, "sum"))
		sums.next()
		s.growOwnTopics(4, "j.")

		// The source grows into the unused partitions of its state topic, and then beyond them.
		for _, partitions := range []int{3, 5} {
			s.grow("visits", partitions)
			key := fmt.Sprint("new", partitions)
			s.send("visits", int32(partitions-1), 1, key)
			sums.want = append(sums.want, "sum "+key+" 1")
			sums.next()
		}
		m.stop()

		m = s.start(siteJob(stream.Config{}, "sum", "minutes")).ready()
		sums.next()
		require.Len(s, ownedPartitions(m, "sum"), 2)
		require.Len(s, ownedPartitions(m, "minutes"), 5)
	})
}

func TestReplaysContinueAfterTheirTopicHasGrown(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.CreateTopic(format.RedriveTopic("j"), 1, nil)
		j, sums := siteJob(stream.Config{}, "sum"), sumRounds{site: s}
		m := s.start(j)
		s.await("the state topic", func() bool { return s.partitions()["j.redrive-state"] == 1 })
		m.ready().stop()

		s.grow(format.RedriveTopic("j"), 2)
		m = s.start(j)
		sums.next()
		time.Sleep(time.Minute)
		m.ready().stop()
	})
}

func TestThePartitionCountsSurviveTheirDefinition(t *testing.T) {
	tier.Long(t)
	for name, lose := range map[string]func(*site) stream.Config{
		"a revision of release 0.10": func(s *site) stream.Config {
			records := s.Read("j.definition", 0)
			s.produceAll(s.asRelease10(records[len(records)-1], 1))
			return stream.Config{}
		},
		"a lost topic": func(s *site) stream.Config {
			s.deleteTopics("j.definition")
			return stream.Config{RestoreDefinition: true}
		},
	} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 2, func(s *site) {
				sums := sumRounds{site: s}
				m := s.start(siteJob(stream.Config{}, "sum"))
				sums.next()
				m.stop()

				s.growOwnTopics(4, "j.sum")
				s.start(siteJob(lose(s), "sum"))
				sums.next()
			})
		})
	}
}

func TestAnExistingJobRecordsItsPartitionCounts(t *testing.T) {
	atSiteWithEachFormat(t, 2, func(s *site, jobFormat int) {
		j, sums := siteJob(stream.Config{Format: jobFormat}, "sum"), sumRounds{site: s}
		m := s.start(j)
		sums.next()
		m.stop()
		s.forgetPartitionCounts("j")

		s.start(j).ready().stop()
		require.Equal(s, []int{jobFormat, jobFormat}, s.storedFormats(), "release 0.10 can read the new revision")
		s.growOwnTopics(4, "j.sum")
		s.start(j)
		sums.next()
	})
}

func TestAnExistingJobKeepsThePartitionsThatItHasUsed(t *testing.T) {
	tier.Long(t)
	for _, part := range []string{siteLink, "j.sum.state", "j.sum"} {
		t.Run(part, func(t *testing.T) {
			atSiteWithEachFormat(t, 2, func(s *site, jobFormat int) {
				j, sums := siteJob(stream.Config{Format: jobFormat}, "sum"), sumRounds{site: s}
				m := s.start(j)
				sums.next()
				m.stop()
				s.forgetPartitionCounts("j")

				s.growOwnTopics(4, part)
				m = s.start(j).ready()
				sums.next()
				require.ElementsMatch(s, []int32{0, 1}, ownedPartitions(m, "sum"))
			})
		})
	}
}

// The member that runs stands for one of release 0.10 that has not noticed the partitions yet, or has just created the step.
func TestAnExistingJobLeavesNoPartitionsUnusedThatARunningMemberCouldUse(t *testing.T) {
	tier.Long(t)
	atSite(t, 2, func(s *site) {
		j, sums := siteJob(stream.Config{}, "sum"), sumRounds{site: s}
		old := s.start(j)
		sums.next()
		s.forgetPartitionCounts("j")
		s.growOwnTopics(4, "j.sum")
		s.refuses(j, "group j.sum still has members")

		old.stop()
		s.start(j)
		sums.next()
	})
}

func TestAnExistingJobThatHasUsedAddedPartitionsIsRefused(t *testing.T) {
	tier.Long(t)
	for part, want := range map[string]string{
		siteLink: "have 2 and 4 partitions, but need the same count",
		"j.sum":  "of topic j.sum.state has the key",
	} {
		atSite(t, 2, func(s *site) {
			j, sums := siteJob(stream.Config{}, "sum"), sumRounds{site: s}
			m := s.start(j)
			sums.next()
			m.stop()
			s.forgetPartitionCounts("j")

			s.growOwnTopics(4, part)
			s.produceAll(&kgo.Record{Topic: siteLink, Partition: 3}) // like an announcement of release 0.10
			s.refuses(j, want)
			require.Len(s, s.storedFormats(), 1)
		})
	}
}

func TestDeletedStatesDoNotHideAMisplacedState(t *testing.T) {
	tier.Long(t)
	for name, values := range map[string][][]byte{"before compaction": {[]byte("1"), nil}, "after compaction": {nil}} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 2, func(s *site) {
				j := siteJob(stream.Config{}, "sum")
				s.start(j).ready().stop()
				s.forgetPartitionCounts("j")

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
				s.produceAll(states...)
				s.refuses(j, "partition 0 of topic j.sum.state has the key")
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
		"an event in an unused partition": {siteLink, 3, false},
		"a state in an unused partition":  {"j.sum.state", 2, false},
		"an unprocessed event":            {siteLink, other, false},
		"a deleted state":                 {"j.sum.state", other, true},
	} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 2, func(s *site) {
				j := siteJob(stream.Config{}, "sum")
				s.start(j).ready().stop()
				if c.partition < 2 {
					s.forgetPartitionCounts("j")
				} else {
					s.growOwnTopics(4, "j.sum")
				}

				s.produceAll(&kgo.Record{Topic: c.topic, Partition: c.partition, Key: key, Value: []byte("1")})
				if !c.isDeleted {
					s.refuses(j, fmt.Sprintf(`partition %d of topic %s has the key "a"`, c.partition, c.topic))
					return
				}
				s.produceAll(&kgo.Record{Topic: c.topic, Partition: c.partition, Key: key})
				s.start(j, persistence.OnMismatch(persistence.ForeignSnapshots, persistence.Accept)).ready() // the test has written them
			})
		})
	}
}

func TestAGrownStateTopicDoesNotPassForMovedState(t *testing.T) {
	tier.Long(t)
	for _, isRecorded := range []bool{true, false} {
		atSite(t, 2, func(s *site) {
			j := siteJob(stream.Config{}, "direct")
			s.start(j).ready().stop()
			s.grow("j.direct.state", 4)
			s.start(j).ready().stop()
			if !isRecorded {
				s.forgetPartitionCounts("j")
			}

			s.grow("visits", 4)
			s.refuses(j, "--prefix j.direct --from 2,")
		})
	}
}

// An existing job is refused unless its states are stored under the keys by which its links are partitioned.
func TestTheKeysOfEachKindOfTableFitTheirPartitions(t *testing.T) {
	tier.Long(t)
	atSite(t, 3, func(s *site) {
		for table := range servedKinds().tables {
			s.CreateTopic(table, s.Partitions, nil)
		}
		for i := range 24 {
			key := fmt.Sprint("k", i/2)
			s.produceAll(s.number([]string{"visits", "clicks"}[i%2], persistence.Murmur2, key, 1+i%5))
		}
		s.start(servedKinds().Job).ready().caughtUp().stop()

		s.forgetPartitionCounts("j")
		s.start(servedKinds().Job).ready()
	})
}
