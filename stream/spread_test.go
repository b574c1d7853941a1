package stream_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// jobOfSteps returns a job with the given number of steps: the source "visits", and a chain of folds that pass each event on.
func jobOfSteps(config stream.Config, steps int) *stream.Job {
	j := stream.NewJob("j", config)
	events := stream.From(j, "visits", stream.Source[string]{})
	for i := 1; i < steps; i++ {
		keyed := stream.By(events, func(key string) string { return key })
		events = stream.Fold(fmt.Sprint("step", i), keyed, func(k *stream.Key[string, int, string], _ stream.Event[string]) error {
			k.State++
			k.Emit(k.Key)
			return nil
		}, nil, stream.AnyOrder())
	}
	events.To("out", nil, nil)
	return j
}

// served returns the partitions that the member serves, as STEP/PARTITION.
func (m *siteMember) served() (partitions []string) {
	for _, step := range m.Steps() {
		for _, p := range step.Module.Health().Partitions {
			if p.Stage == persistence.StageServing {
				partitions = append(partitions, fmt.Sprint(step.Name, "/", p.Partition))
			}
		}
	}
	return partitions
}

// expectShares waits until the members serve the given numbers of partitions, in ascending order.
func (s *site) expectShares(members []*siteMember, want ...int) {
	s.Helper()
	shares := func() (counts []int) {
		for _, m := range members {
			counts = append(counts, len(m.served()))
		}
		slices.Sort(counts)
		return counts
	}

	for began := time.Now(); !slices.Equal(want, shares()) && time.Since(began) < time.Minute; {
		time.Sleep(250 * time.Millisecond)
	}
	require.Equal(s, want, shares())
}

func TestTheStepsOfAJobSpreadOverItsMembers(t *testing.T) {
	tier.Long(t)
	for name, c := range map[string]struct {
		steps                int
		sources, others      int32 // the partitions of the source, and of each other step
		ofThree, ofRemaining []int
	}{
		"one partition":    {12, 1, 1, []int{4, 4, 4}, []int{6, 6}},
		"different counts": {5, 7, 2, []int{5, 5, 5}, []int{7, 8}},
	} {
		for standbys := range 2 {
			t.Run(fmt.Sprint(name, ", standbys ", standbys), func(t *testing.T) {
				atSite(t, c.sources, func(s *site) {
					network := s.NewNetwork()
					opts := []persistence.Option{persistence.Kafka(network.Opt())}
					if standbys > 0 {
						opts = append(opts, persistence.Standbys(standbys))
					}

					s.send("visits", 0, 0, "a")
					var members []*siteMember
					for range 3 {
						members = append(members, s.start(jobOfSteps(stream.Config{Partitions: c.others}, c.steps), opts...).ready())
					}
					s.expectShares(members, c.ofThree...)

					time.Sleep(10 * time.Second)
					settled := network.Mark()
					time.Sleep(10 * time.Second)
					require.Zero(s, network.Count(settled, kmsg.JoinGroup), "the groups have settled")
					s.expectShares(members, c.ofThree...)

					members[0].stop() // the leader of all groups
					s.expectShares(members[1:], c.ofRemaining...)
					s.send("visits", 0, 0, "b")
					s.expect("a", "b")
				})
			})
		}
	}
}

func TestARestartedStaticMemberKeepsItsSteps(t *testing.T) {
	tier.Long(t)
	// Each step has an instance ID of its own, so the leaders cannot recognize a member by that.
	job := func(instance int) *stream.Job {
		return jobOfSteps(stream.Config{StepOptions: func(step string) []persistence.Option {
			return []persistence.Option{persistence.Kafka(kgo.InstanceID(fmt.Sprint(instance, step)))}
		}}, 6)
	}

	atSite(t, 1, func(s *site) {
		var members []*siteMember
		for i := range 3 {
			members = append(members, s.start(job(i)).ready())
		}
		s.expectShares(members, 2, 2, 2)

		for i, old := range members {
			before := old.served()
			old.stop()
			members[i] = s.start(job(i)).ready()
			for _, step := range members[i].Steps() {
				step.Module.Client().ForceRebalance()
			}

			time.Sleep(10 * time.Second)
			require.Equal(s, before, members[i].served())
		}
	})
}

func TestTheStepsSpreadAfterADeployThatAddsAStepAndPartitions(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		extended := func() *stream.Job {
			j := jobOfSteps(stream.Config{}, 5)
			stream.From(j, "clicks", stream.Source[string]{}).To("out", nil, nil)
			return j
		}

		old := s.start(jobOfSteps(stream.Config{}, 5)).ready()
		members := []*siteMember{s.start(extended()).ready(), s.start(extended()).ready()}
		s.await("an owner for each step", func() bool {
			return len(old.served()) > 0 && len(slices.Concat(old.served(), members[0].served(), members[1].served())) == 6
		})

		// The running members must plan with the new count, as the one that starts afterward does.
		s.grow("visits", 4)
		time.Sleep(30 * time.Second)
		old.stop()
		members = append(members, s.start(extended()).ready())
		s.expectShares(members, 3, 3, 3)
	})
}

func TestAnUnevenJobIsReportedUnderServerSideAssignment(t *testing.T) {
	tier.Long(t)
	const warning = "the job's partitions are spread unevenly"
	serverSide := persistence.Kafka(kgo.ServerSideBalancer())

	atSite(t, 1, func(s *site) {
		start := func() *siteMember { return s.start(jobOfSteps(stream.Config{}, 3), serverSide).ready() }
		first := start()

		// A second member that stays only briefly, as in a deploy, is no reason to warn.
		second := start()
		time.Sleep(70 * time.Second)
		second.stop()
		time.Sleep(2 * time.Minute)
		require.NotContains(s, s.logged(), warning)

		s.expectShares([]*siteMember{first, start()}, 0, 3)
		s.await("the warning", func() bool { return strings.Contains(s.logged(), warning) })
		require.Contains(s, s.logged(), "remove kgo.ServerSideBalancer")
		require.Contains(s, s.logged(), "job=j owned=3 partitions=3 members=2")

		time.Sleep(3 * time.Minute)
		require.Equal(s, 1, strings.Count(s.logged(), warning))
	})
}
