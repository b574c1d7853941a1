package consumer

import (
	"cmp"
	"fmt"
	"time"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/kafka/interleave"
)

// Progress is the state of an ownership's inputs, for the detection of stalls.
type Progress struct {
	stall.Sample // its Waits are those for fetches, for the merge and for paused inputs
	// Unfinished is an input with fetched records that the handler has not finished, or nil.
	Unfinished *InputPartition
	// UncommittedSince is when a committable offset began to wait for its commit, or zero if none does.
	UncommittedSince time.Time
}

// Sampler takes the samples of one ownership. The zero value is ready for use by one goroutine.
type Sampler struct {
	last             Progress
	lastCommittedSum int64
	oldest           []oldestRecord // for each input
}

// oldestRecord is an input's oldest record that was polled and is not finished.
type oldestRecord struct {
	offset int64
	polled []int64 // how far each input had been polled when the record was first sampled; nil if there is no record
}

// Sample returns the progress of o's inputs without blocking. A fetch may be delayed by fetchMaxWait. The commits
// of one input are not progress while another is left behind: it is not being fetched, or records that were polled
// after its oldest one have been finished.
func (s *Sampler) Sample(o *Outstanding, fetchMaxWait time.Duration, now time.Time) (p Progress) {
	ins := o.inputs
	committed := ins.CommittedSum()
	if s.oldest == nil { // the first sample
		s.last.Committed = committed
	}

	var uncommitted, leftBehind bool
	committable := make([]int64, len(ins.All))
	for i, in := range ins.All {
		position, unfetched := in.fetchProgress(now.Add(-fetchMaxWait))
		if unfetched != "" {
			leftBehind = true
			p.Waits = append(p.Waits, stall.Wait{Reason: stall.Fetch, For: unfetched, Overdue: true})
		}
		committable[i] = in.Offsets.Committable().Offset
		if p.Unfinished == nil && committable[i] < position {
			p.Unfinished = in
		}
		uncommitted = uncommitted || in.Offsets.Dirty()
	}
	if i := s.overtakenInput(o.polledOffsets(), committable); i >= 0 {
		leftBehind = true
		p.Unfinished = ins.All[i]
	}
	if w := ins.TableWait(); w != nil {
		leftBehind = leftBehind || w.Stuck // the rows of the table's other partitions may still commit
		p.Waits = append(p.Waits, stallWaitOf(w, now))
	}

	p.Committed = committed
	switch {
	case leftBehind:
		p.Committed = s.last.Committed
	case uncommitted && committed == s.lastCommittedSum:
		p.UncommittedSince = cmp.Or(s.last.UncommittedSince, now)
	case uncommitted:
		p.UncommittedSince = now
	}
	p.Pending = leftBehind || uncommitted || p.Unfinished != nil
	s.last = p
	s.lastCommittedSum = committed

	if reason := ins.pauseReason.Load(); reason != nil {
		p.Waits = append(p.Waits, *reason)
	}
	for _, w := range ins.mergeWaits() {
		if now.Sub(w.Since) < time.Second {
			continue // short waits are normal
		}
		info := ins.merge.describe(w)
		wait := stall.Wait{
			Reason: stall.Merge,
			For:    fmt.Sprintf("input %s, which is at offset %d and holds up the other inputs (%s)", info.Topic, info.Position, info.Reason),
		}
		if w.Reason == interleave.Transaction {
			wait.Since = w.Since
			wait.Allowed = min(ins.cfg.MergeWait, maxTransactionWait)
		}
		p.Waits = append(p.Waits, wait)
	}
	return p
}

// overtakenInput returns an input whose oldest unfinished record was polled before finished records of another, or -1.
// polled is nil if the handler tracks its records itself.
func (s *Sampler) overtakenInput(polled, committable []int64) (overtaken int) {
	if s.oldest == nil {
		s.oldest = make([]oldestRecord, len(committable))
	}
	overtaken = -1
	for i := range polled {
		switch oldest := &s.oldest[i]; {
		case committable[i] >= polled[i]:
			oldest.polled = nil
		case oldest.polled == nil || oldest.offset != committable[i]:
			oldest.offset, oldest.polled = committable[i], polled
		default:
			for other, polledThen := range oldest.polled {
				if polled[other] > polledThen && committable[other] > polledThen {
					overtaken = i
				}
			}
		}
	}
	return overtaken
}
