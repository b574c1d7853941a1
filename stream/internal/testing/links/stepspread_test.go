package links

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
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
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
func served(m *streamtest.Member) (partitions []string) {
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
func expectShares(s *streamtest.Cluster, members []*streamtest.Member, want ...int) {
	s.Helper()
	shares := func() (counts []int) {
		for _, m := range members {
			counts = append(counts, len(served(m)))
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
				streamtest.Run(t, c.sources, func(s *streamtest.Cluster) {
					network := s.NewNetwork()
					opts := []persistence.Option{persistence.Kafka(network.Opt())}
					if standbys > 0 {
						opts = append(opts, persistence.Standbys(standbys))
					}

					s.Send("visits", 0, 0, "a")
					var members []*streamtest.Member
					for range 3 {
						members = append(members, s.StartJob(jobOfSteps(stream.Config{Partitions: c.others}, c.steps), opts...).AwaitReady())
					}
					expectShares(s, members, c.ofThree...)

					time.Sleep(10 * time.Second)
					settled := network.Mark()
					time.Sleep(10 * time.Second)
					require.Zero(s, network.Count(settled, kmsg.JoinGroup), "the groups have settled")
					expectShares(s, members, c.ofThree...)

					members[0].Stop() // the leader of all groups
					expectShares(s, members[1:], c.ofRemaining...)
					s.Send("visits", 0, 0, "b")
					s.Expect("a", "b")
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

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		var members []*streamtest.Member
		for i := range 3 {
			members = append(members, s.StartJob(job(i)).AwaitReady())
		}
		expectShares(s, members, 2, 2, 2)

		for i, old := range members {
			before := served(old)
			old.Stop()
			members[i] = s.StartJob(job(i)).AwaitReady()
			for _, step := range members[i].Steps() {
				sealed.Open(step.Module).Client().ForceRebalance()
			}

			time.Sleep(10 * time.Second)
			require.Equal(s, before, served(members[i]))
		}
	})
}

func TestTheStepsSpreadAfterADeployThatAddsAStepAndPartitions(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		extended := func() *stream.Job {
			j := jobOfSteps(stream.Config{}, 5)
			stream.From(j, "clicks", stream.Source[string]{}).To("out", nil, nil)
			return j
		}

		old := s.StartJob(jobOfSteps(stream.Config{}, 5)).AwaitReady()
		members := []*streamtest.Member{s.StartJob(extended()).AwaitReady(), s.StartJob(extended()).AwaitReady()}
		s.Await("an owner for each step", func() bool {
			return len(served(old)) > 0 && len(slices.Concat(served(old), served(members[0]), served(members[1]))) == 6
		})

		// The running members must plan with the new count, as the one that starts afterward does.
		s.GrowTo("visits", 4)
		time.Sleep(30 * time.Second)
		old.Stop()
		members = append(members, s.StartJob(extended()).AwaitReady())
		expectShares(s, members, 3, 3, 3)
	})
}

func TestAnUnevenJobIsReportedUnderServerSideAssignment(t *testing.T) {
	tier.Long(t)
	const warning = "the job's partitions are spread unevenly"
	serverSide := persistence.Kafka(kgo.ServerSideBalancer())

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		start := func() *streamtest.Member { return s.StartJob(jobOfSteps(stream.Config{}, 3), serverSide).AwaitReady() }
		first := start()

		// A second member that stays only briefly, as in a deploy, is no reason to warn.
		second := start()
		time.Sleep(70 * time.Second)
		second.Stop()
		time.Sleep(2 * time.Minute)
		require.NotContains(s, s.Logged(), warning)

		expectShares(s, []*streamtest.Member{first, start()}, 0, 3)
		s.Await("the warning", func() bool { return strings.Contains(s.Logged(), warning) })
		require.Contains(s, s.Logged(), "remove kgo.ServerSideBalancer")
		require.Contains(s, s.Logged(), "job=j owned=3 partitions=3 members=2")

		time.Sleep(3 * time.Minute)
		require.Equal(s, 1, strings.Count(s.Logged(), warning))
	})
}
