package chain

import (
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/align"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
)

// This file connects flows and transforms to package align, which keeps backlogs small.

// leadLimit returns how far an input may lead. It is enough to keep the partition busy while the laggard's progress
// commits.
func leadLimit(maxInFlight int) align.Size {
	return align.Size{Records: 2 * min(max(maxInFlight, 500), 25_000), Bytes: limits.MaxBytesInFlight}
}

// AlignmentSpec is what alignment needs to know about a flow or transform that follows a watermark.
type AlignmentSpec struct {
	rekeys      []call.Rekey
	hasLinks    bool
	inOrder     bool
	maxInFlight int
	persist     call.Persist
	untimed     []string // the inputs that have no time to align
}

func AlignmentOf(s *call.Spec) AlignmentSpec {
	return AlignmentSpec{
		rekeys: s.Rekey, hasLinks: s.HasTimedLinks(), inOrder: s.Time.InOrder(),
		maxInFlight: s.MaxInFlight, persist: s.Persist, untimed: s.UntimedInputs,
	}
}

// TransformAlignment describes a transform with links.
func TransformAlignment(maxInFlight int) AlignmentSpec {
	return AlignmentSpec{hasLinks: true, maxInFlight: maxInFlight}
}

// rules returns what each of the inputs is aligned with. An input without a rule is never paused.
func (s AlignmentSpec) rules(inputs []string) (rules []align.Rule) {
	var all []int
	for i, topic := range inputs {
		if !slices.Contains(s.untimed, topic) {
			all = append(all, i)
		}
	}

	for _, i := range all {
		to := s.rekeyedTo(inputs[i])
		if to == "" {
			// A link's time is that of its slowest source partition, so a sender also waits for the member's other partitions.
			if len(all) > 1 || s.hasLinks {
				rules = append(rules, align.Rule{Input: i, With: all, AllPartitions: s.hasLinks})
			}
			continue
		}

		// A rekeyed input leaves no state in this partition, and the other inputs may depend on it through later steps.
		// So it waits only for the other sources of its topic, and for that topic itself.
		sources := slices.DeleteFunc(slices.Clone(all), func(other int) bool { return s.rekeyedTo(inputs[other]) != to })
		rules = append(rules, align.Rule{Input: i, With: sources, AllPartitions: true})

		// If commits are delayed, the topic's time does not advance although it has no work.
		if own := slices.Index(inputs, to); own >= 0 && s.persist == call.EveryEvent() {
			rules = append(rules, align.Rule{Input: i, With: []int{own}, WithOwnOutput: true})
		}
	}
	return rules
}

// rekeyedTo returns the topic that an input is rekeyed to, or "".
func (s AlignmentSpec) rekeyedTo(input string) string {
	if i := slices.IndexFunc(s.rekeys, func(r call.Rekey) bool { return r.From == input }); i >= 0 {
		return s.rekeys[i].To
	}
	return ""
}

// AlignedMembers has the aligned partitions of each module that runs a flow or transform. The zero value is ready
// for concurrent use.
type AlignedMembers struct {
	mu       sync.Mutex
	byModule map[*placement.Locator]*align.Member
}

// Alignment reports one ownership's progress to its member. Only the driver's loop calls Count and Report.
// A nil Alignment does nothing.
type Alignment struct {
	partition *align.Partition
	inputs    []string
	timeOf    func(input int) int64
	delivered []align.Size // for each input, since the last report
	times     []int64      // for each input, at the last report
	members   *AlignedMembers
	module    *placement.Locator
}

// Join makes a partition's polls pause any input that is too far ahead in event time, until Alignment.Leave
// is called. The partitions of one module are compared through a shared align.Member. Join returns nil if there
// is nothing to align. timeOf returns the time of one of p.Inputs after the dispatched events.
func (a *AlignedMembers) Join(p partitionapi.Partition, spec AlignmentSpec, timeOf func(input int) int64) *Alignment {
	var inputs []string
	for _, in := range p.Inputs() {
		inputs = append(inputs, in.Topic)
	}

	rules := spec.rules(inputs)
	limit := leadLimit(spec.maxInFlight)
	if len(rules) == 0 {
		if len(inputs) > 1 {
			// A merge would otherwise return all that is buffered in one poll.
			p.Pace(align.SegmentSize(limit).Records, func(string, time.Time) ownerctx.PollPause { return ownerctx.PollPause{} })
		}
		return nil
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	module := p.Placement()
	if a.byModule == nil {
		a.byModule = make(map[*placement.Locator]*align.Member)
	}
	if a.byModule[module] == nil {
		a.byModule[module] = align.NewMember(len(inputs), rules, limit, p.Assigned)
	}
	partition := a.byModule[module].Join(align.Callbacks{
		Committed: func(input int) int64 { return max(p.StreamTime(inputs[input]).UnixMilli(), 0) },
		Wake:      p.WakePoll,
	})

	p.Pace(align.SegmentSize(limit).Records, func(topic string, now time.Time) ownerctx.PollPause {
		if !partition.ShouldPause(slices.Index(inputs, topic), now) {
			return ownerctx.PollPause{}
		}
		// Other folds can see the order of the merge, so it must not change.
		anyMergeOrder := spec.inOrder || spec.rekeyedTo(topic) != "" || len(spec.untimed) > 0
		return ownerctx.PollPause{Wait: alignmentWait(topic, now), Overtake: anyMergeOrder}
	})

	return &Alignment{partition: partition, inputs: inputs, timeOf: timeOf, members: a, module: module,
		delivered: make([]align.Size, len(inputs)), times: make([]int64, len(inputs))}
}

func (a *Alignment) Leave() {
	if a == nil {
		return
	}
	a.members.mu.Lock()
	defer a.members.mu.Unlock()
	if a.partition.Leave() {
		delete(a.members.byModule, a.module)
	}
}

// Count notes a polled record that stands for the given number of events. Call it before user code may modify the record.
func (a *Alignment) Count(r *kgo.Record, events int) {
	if a == nil {
		return
	}
	size := &a.delivered[slices.Index(a.inputs, r.Topic)]
	size.Records += events
	size.Bytes += limits.SizeOf(r)
}

// Report passes the counted records and the inputs' times to the member, if anything has changed.
func (a *Alignment) Report() {
	if a == nil {
		return
	}

	changed := false
	for i, before := range a.times {
		a.times[i] = a.timeOf(i)
		changed = changed || a.times[i] != before || a.delivered[i].Records > 0
	}
	if changed {
		a.partition.Report(a.delivered, a.times)
		clear(a.delivered)
	}
}

// alignmentWait returns the intended wait of an input that is paused now. Unlike those of stall.Waits, it depends on the
// polls of other inputs, so it ends by itself when they stop making progress.
func alignmentWait(input string, now time.Time) *stall.Wait {
	return &stall.Wait{Reason: stall.Backpressure, For: "other inputs or partitions to catch up with the event time of " + input, Allowed: align.ProgressTimeout, Since: now}
}
