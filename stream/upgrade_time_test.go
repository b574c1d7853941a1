package stream_test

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
)

// This file tests delayed events that meet the state of an owner which did not expect any. A source with Grace leaves such
// state, as do the releases in integration/releases.

var (
	sourceWithGrace = stream.Source[string]{Grace: time.Second}
	sourceWithWait  = stream.Source[string]{Wait: time.Second}
)

// runUntilOutputs runs a member until the job has the given outputs, and its watermarks have reached all steps.
func (s *site) runUntilOutputs(j *stream.Job, want ...string) stream.Description {
	s.Helper()
	m := s.start(j).ready()
	s.expect(want...)
	time.Sleep(10 * time.Second) // the watermarks reach all steps, which no output shows
	m.stop()
	return m.Description()
}

func TestAnEventIsLateIfAnEarlierOwnerMayHaveDeletedItsPartner(t *testing.T) {
	tier.Long(t)
	job := func(source stream.Source[string]) *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		visits := stream.By(stream.From(j, "visits", source), firstLetter)
		clicks := stream.By(stream.From(j, "clicks", source), firstLetter)
		pairs := stream.Join("join", visits, clicks, stream.Within{Before: 10 * time.Minute})
		stream.Map(pairs, func(p stream.Pair[string, string]) string { return *p.Left }).To("out", nil, nil)
		return j
	}

	atSite(t, 1, func(s *site) {
		s.send("clicks", 0, 10, "a")
		s.send("clicks", 0, 22, "x")
		s.send("visits", 0, 22, "x")
		s.runUntilOutputs(job(sourceWithGrace), "x")

		s.send("visits", 0, 15, "a")
		s.send("clicks", 0, 30, "b")
		s.send("clicks", 0, 42, "y")
		s.send("visits", 0, 42, "y")
		s.runUntilOutputs(job(sourceWithWait), "x", "y")
		require.Len(s, s.Read("j.late", 0), 1)

		// The same delay does no harm after an owner that has kept the partner.
		s.send("visits", 0, 35, "b")
		s.runUntilOutputs(job(sourceWithWait), "x", "y", "b")

		keySizes := map[int]bool{}
		for _, r := range s.Read("j.join.state", 0) {
			if bytes.HasPrefix(format.LastHeader(r.Headers, "flow.codec"), []byte("entry left ")) {
				keySizes[len(r.Key)] = true
			}
		}
		require.Len(s, keySizes, 1, "a delayed event is stored without its arrival, by which older releases omit pairs")
	})
}

func TestAnEventIsLateIfAnEarlierOwnerMayHaveClosedItsSession(t *testing.T) {
	tier.Long(t)
	job := func(source stream.Source[string]) *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		visits := stream.By(stream.From(j, "visits", source), firstLetter)
		writeWindowCounts(stream.Count("sessions", visits, window.Sessions(10*time.Minute, 0)))
		return j
	}

	atSite(t, 1, func(s *site) {
		s.send("visits", 0, 10, "a")
		s.send("visits", 0, 22, "x")
		s.runUntilOutputs(job(sourceWithGrace), "a 1")

		s.send("visits", 0, 15, "a")
		s.send("visits", 0, 42, "y")
		s.runUntilOutputs(job(sourceWithWait), "a 1", "x 1")
		require.Len(s, s.Read("j.late", 0), 1)

		// The same delay does no harm after an owner that would remember the session.
		s.send("visits", 0, 35, "b")
		s.send("visits", 0, 50, "z")
		s.runUntilOutputs(job(sourceWithWait), "a 1", "x 1", "b 1")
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

	atSite(t, 1, func(s *site) {
		s.epoch = s.epoch.Truncate(time.Minute).Add(time.Second)
		s.send("visits", 0, 0, "a")
		s.send("visits", 0, 1, "clock")
		s.dropCommittedGrace(s.runUntilOutputs(job(), "a 1"))

		s.send("visits", 0, 0, "a")
		s.send("visits", 0, 2, "clock")
		s.runUntilOutputs(job(), "a 1")
		require.Len(s, s.Read("j.late", 0), 1)
	})
}
