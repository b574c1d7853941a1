package eventtime

import (
	"bytes"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// This file tests delayed events that meet the state of an owner which did not expect any. A source with Grace leaves such
// state, and the archives in integration/releases have it too.

var (
	sourceWithGrace = stream.Source[string]{Grace: time.Second}
	sourceWithWait  = stream.Source[string]{Wait: time.Second}
)

// runUntilOutputs runs a member until the job has the given outputs, and its watermarks have reached all steps.
func runUntilOutputs(s *streamtest.Cluster, j *stream.Job, want ...string) stream.Description {
	s.Helper()
	m := s.StartJob(j).AwaitReady()
	s.Expect(want...)
	time.Sleep(10 * time.Second) // the watermarks reach all steps, which no output shows
	m.Stop()
	return m.Description()
}

func TestAnEventIsLateIfAnEarlierOwnerMayHaveDeletedItsPartner(t *testing.T) {
	tier.Long(t)
	job := func(source stream.Source[string]) *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		visits := stream.By(stream.From(j, "visits", source), streamtest.FirstLetter)
		clicks := stream.By(stream.From(j, "clicks", source), streamtest.FirstLetter)
		pairs := stream.Join("join", visits, clicks, stream.Within{Before: 10 * time.Minute})
		stream.Map(pairs, func(p stream.Pair[string, string]) string { return *p.Left }).To("out", nil, nil)
		return j
	}

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("clicks", 0, 10, "a")
		s.Send("clicks", 0, 22, "x")
		s.Send("visits", 0, 22, "x")
		runUntilOutputs(s, job(sourceWithGrace), "x")

		s.Send("visits", 0, 15, "a")
		s.Send("clicks", 0, 30, "b")
		s.Send("clicks", 0, 42, "y")
		s.Send("visits", 0, 42, "y")
		runUntilOutputs(s, job(sourceWithWait), "x", "y")
		require.Len(s, s.Read("j.late", 0), 1)

		// The same delay does no harm after an owner that has kept the partner.
		s.Send("visits", 0, 35, "b")
		runUntilOutputs(s, job(sourceWithWait), "x", "y", "b")

		keySizes := map[int]bool{}
		for _, r := range s.Read("j.join.state", 0) {
			if bytes.HasPrefix(format.LastHeader(r.Headers, "flow.codec"), []byte("entry left ")) {
				keySizes[len(r.Key)] = true
			}
		}
		require.Len(s, keySizes, 1, "a delayed event is stored without its arrival")
	})
}

func TestAnEventIsLateIfAnEarlierOwnerMayHaveClosedItsSession(t *testing.T) {
	tier.Long(t)
	job := func(source stream.Source[string]) *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		visits := stream.By(stream.From(j, "visits", source), streamtest.FirstLetter)
		streamtest.WriteWindowCounts(stream.Count("sessions", visits, window.Sessions(10*time.Minute, 0)))
		return j
	}

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 10, "a")
		s.Send("visits", 0, 22, "x")
		runUntilOutputs(s, job(sourceWithGrace), "a 1")

		s.Send("visits", 0, 15, "a")
		s.Send("visits", 0, 42, "y")
		runUntilOutputs(s, job(sourceWithWait), "a 1", "x 1")
		require.Len(s, s.Read("j.late", 0), 1)

		// The same delay does no harm after an owner that would remember the session.
		s.Send("visits", 0, 35, "b")
		s.Send("visits", 0, 50, "z")
		runUntilOutputs(s, job(sourceWithWait), "a 1", "x 1", "b 1")
	})
}

func TestTheDefaultWaitReopensNoWindowOfACommitWithoutGrace(t *testing.T) {
	// A local store drops the deleted keys, whose snapshots would show the earlier grace period.
	stored := func(string) []persistence.Option {
		return []persistence.Option{persistence.LocalStore(store.Memory(1 << 20))}
	}
	job := func() *stream.Job {
		j := stream.NewJob("j", stream.Config{StepOptions: stored})
		visits := stream.From(j, "visits", stream.Source[string]{}).Filter(func(v string) bool { return v != "clock" })
		minuteSteps["aggregate"](stream.ByRecordKey(visits))
		return j
	}

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Epoch = s.Epoch.Truncate(time.Minute).Add(time.Second)
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 1, "clock")
		dropCommittedGrace(s, runUntilOutputs(s, job(), "a 1"))

		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 2, "clock")
		runUntilOutputs(s, job(), "a 1")
		require.Len(s, s.Read("j.late", 0), 1)
	})
}
