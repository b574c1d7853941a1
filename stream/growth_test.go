package stream_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

var fromTheEnd = persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd()))

// The old partition passes the window at once, long before a consumer would notice the new one.
func TestAddedPartitionsLoseNoEvent(t *testing.T) {
	tier.Long(t)
	for _, when := range []string{"running", "two members", "server-side groups", "restarted", "stopped", "stopped and expired"} {
		t.Run(when, func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				j, opts := siteJob(stream.Config{}, "minutes"), []persistence.Option{fromTheEnd}
				if when == "server-side groups" {
					opts = append(opts, persistence.Kafka(kgo.ServerSideBalancer()))
				}
				s.send("visits", 0, 0, "before the job")
				m := s.start(j, opts...).ready()
				if when == "two members" {
					s.start(j, opts...).ready()
				}
				s.send("visits", 0, 0, "a")
				s.send("visits", 0, 1, "a")
				s.expect("minutes a 1")
				if when == "stopped" || when == "stopped and expired" {
					m.stop()
				}
				if when == "stopped and expired" {
					s.expireOffsets(m.Description().Groups()...)
				}
				s.grow("visits", 3)
				s.send("visits", 1, 1, "a")
				s.send("visits", 1, 9, "a")
				s.send("visits", 0, 9, "a")
				time.Sleep(time.Second)
				if when == "restarted" {
					m.stop()
				}
				if m.Health().Stopped {
					m = s.start(j, opts...).ready()
				}
				time.Sleep(time.Second)
				s.send("visits", 2, 1, "a")
				s.send("visits", 2, 9, "a")
				began := time.Now()
				s.expect("minutes a 1", "minutes a 3")
				require.Less(s, time.Since(began), 30*time.Second)
				m.ready()
				require.NotContains(s, s.logged(), "fencectl repartition")
			})
		})
	}
}

func TestAnAddedPartitionIsFoundWhileTheOthersAreQuiet(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.start(copyJob()).ready()
		s.grow("visits", 2)
		s.send("visits", 1, 0, "a")
		began := time.Now()
		s.expect("a")
		require.Less(s, time.Since(began), 30*time.Second)
	})
}

func TestAnIdlePartitionDoesNotOvertakeAnAddedOne(t *testing.T) {
	atSite(t, 1, func(s *site) {
		j := stream.NewJob("j", stream.Config{})
		visits := stream.By(stream.From(j, "visits", stream.Source[string]{Grace: time.Millisecond, IdleTimeout: time.Second}), func(key string) string { return key })
		stream.Map(stream.Count("seconds", visits, window.Tumbling(time.Second, 0)), func(w stream.Windowed[string, int64]) string { return fmt.Sprint(w.Value) }).To("out", nil, nil)
		s.start(j).ready()
		s.grow("visits", 2)
		s.epoch = time.Now()
		s.send("visits", 1, 0, "a")
		s.expect("1")
	})
}

func TestAStepWhoseStateMustMoveStopsBeforeItsNextEvent(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.send("visits", 0, 0, "a")
		m := s.start(siteJob(stream.Config{}, "direct")).ready()
		s.grow("visits", 2)
		s.send("visits", 0, 5, "a")
		require.ErrorIs(s, m.wait(), persistence.ErrPartitionMismatch)
		require.ErrorContains(s, m.wait(), "fencectl repartition --group j.direct --input visits --snapshots j.direct.state --prefix j.direct")
		require.Empty(s, s.outputs())
	})
}

func TestANewNameFollowsASourceThatAStepOrABoundedRunCannot(t *testing.T) {
	job := func(name, step string, config stream.Config) *stream.Job {
		j := stream.NewJob(name, config)
		stream.Fold(step, stream.ByRecordKey(stream.From(j, "visits", stream.Source[string]{})), func(k *stream.Key[string, bool, string], e stream.Event[string]) error {
			k.Emit(e.Value)
			return nil
		}, nil, stream.AnyOrder()).To("out", nil, nil)
		return j
	}
	for remedy, jobs := range map[string][2]*stream.Job{
		`Config.Removed: ["old"]`:      {job("j", "old", stream.Config{}), job("j", "new", stream.Config{Removed: []string{"old"}})},
		"run the job under a new name": {job("j", "old", stream.Config{Bounded: true}), job("k", "old", stream.Config{Bounded: true})},
	} {
		atSite(t, 1, func(s *site) {
			s.send("visits", 0, 0, "a")
			m := s.start(jobs[0])
			s.expect("a")
			require.NoError(s, m.Close())
			s.grow("visits", 2)
			s.send("visits", 1, 0, "b")
			s.refuses(jobs[0], remedy)
			s.start(jobs[1])
			s.expect("a", "a", "b")
		})
	}
}

func TestTheFirstEventOfAnAddedPartitionMayComeFromASlowClock(t *testing.T) {
	atSite(t, 2, func(s *site) {
		s.epoch = s.epoch.Add(time.Second) // the slow clock stays in the open window
		s.start(siteJob(stream.Config{}, "minutes"))
		for p := range int32(2) {
			s.send("visits", p, 0, "a")
			s.send("visits", p, 1, "a")
		}
		s.expect("minutes a 2")
		s.grow("visits", 3)
		s.epoch = s.epoch.Add(-time.Second)
		s.send("visits", 2, 1, "a")
		for p := range int32(3) {
			s.send("visits", p, 9, "a")
		}
		s.expect("minutes a 2", "minutes a 3")
	})
}
