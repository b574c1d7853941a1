package explore

import (
	"slices"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// This file lets a job's step fold its events in groups by key, and finds out what has happened to those.

// NewGroupedStep is like NewJobStep, for a step whose result is a table.
func NewGroupedStep(seed uint64) History {
	h := NewJobStep(seed)
	h.JobStep.HasLedger = true
	h.JobStep.InOrder = false
	h.JobStep.Groups = true
	return h
}

// drawRecordCount returns the number of events that are sent at once.
func (s *jobStepService) drawRecordCount(arePacked bool) int {
	switch {
	case !s.JobStep.Groups || !arePacked:
		return faketest.Pick(s.random, 1, 3, 10)
	case s.random.IntN(30) == 0: // the step holds such a pack, because all events are decades old
		return limits.BacklogEvents
	}
	return faketest.Pick(s.random, 3, 10, 20)
}

// These are the situations in which groups matter most; see Result.Situations.
const (
	committedGroup  = "a committed group"
	failureInGroup  = "a failure after the first event of a group"
	rejectedInGroup = "a rejected output after the first event of a group"
	crashAfterGroup = "a crash between a group and other events of its pack"
)

// groupedHeader marks the output of an event that was not the first of its call.
const groupedHeader = "grouped"

// groupLog notes what leaves no trace in the topics. It is safe for concurrent use.
type groupLog struct{ hadFailure, hadRejection atomic.Bool }

// sharedCall lasts as long as a call. It implements call.Deferred.
type sharedCall struct{ onlyReads bool }

func (c *sharedCall) Finish(k *call.Key) error {
	if c.onlyReads {
		k.Unchanged()
	}
	return nil
}

// observe takes each event that is folded, with its output.
func (g *groupLog) observe(k *call.Key, does byte, output *kgo.Record) {
	shared, isMember := k.Deferred.(*sharedCall)
	if !isMember {
		k.Deferred = &sharedCall{onlyReads: does == onlyReads}
		return
	}

	shared.onlyReads = shared.onlyReads && does == onlyReads
	output.Headers = append(output.Headers, kgo.RecordHeader{Key: groupedHeader, Value: []byte("true")})
	switch does {
	case failsInFold:
		g.hadFailure.Store(true)
	case isRejected:
		g.hadRejection.Store(true)
	}
}

func (s *jobStepService) noteGroups(byRecord [][]*kgo.Record) {
	s.noteIf(failureInGroup, s.groups.hadFailure.Load())
	s.noteIf(rejectedInGroup, s.groups.hadRejection.Load())

	outputOf := make(map[string]*kgo.Record)
	for _, r := range s.records(s.topic("out")) {
		outputOf[string(eventValue.Find(r.Value))] = r
	}
	writerOf := func(output *kgo.Record) string { return string(format.LastHeader(output.Headers, "member")) }

	for _, events := range byRecord {
		var outputs []*kgo.Record
		for _, e := range events {
			if output := outputOf[string(e.Value)]; output != nil {
				outputs = append(outputs, output)
			}
		}

		for _, output := range outputs {
			if format.LastHeader(output.Headers, groupedHeader) == nil {
				continue
			}
			writer := writerOf(output)
			hasLaterWriter := slices.ContainsFunc(outputs, func(r *kgo.Record) bool { return writerOf(r) != writer && r.Offset > output.Offset })
			s.noteIf(committedGroup, true)
			s.noteIf(crashAfterGroup, hasLaterWriter && s.memberNamed(writer).isCrashed())
		}
	}
}
