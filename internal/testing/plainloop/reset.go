package plainloop

import (
	"slices"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence/internal/testing/kit"
)

// reset is an offset reset of one input of a partition.
type reset struct {
	input    int
	nextCall int // the ID of the first call after it
}

// playReset ends all members while records arrive, resets the offsets, and lets a new member catch up.
func (r *run) playReset() {
	r.produceLive()
	r.crashOrStopAll()

	r.compare()
	isBelowStates := r.resetOffsets()
	r.produceRandom(r.random.IntN(4))
	r.start()
	if isBelowStates {
		r.note(resetBelowStates.under(r.members[0].loop))
	}
	if r.random.IntN(2) == 0 { // before, during or after the takeover that finds the reset
		r.sleepUpTo(sessionTimeout)
		r.crash(r.members[0])
		r.start()
	}
	r.catchUp()
}

// awaitEmptyGroup waits until the sessions of crashed members have expired.
func (r *run) awaitEmptyGroup() {
	admin := kadm.NewClient(r.env.Admin)
	deadline := time.Now().Add(kit.Timeout)
	for {
		groups, err := admin.ListGroups(r.env.Ctx)
		require.NoError(r.env, err)
		if group, exists := groups[r.env.Group]; !exists || group.State == "Empty" { // a member can stop before it has joined
			return
		}

		require.True(r.env, time.Now().Before(deadline), "the group still has members after %v", kit.Timeout)
		time.Sleep(time.Second)
	}
}

// resetOffsets moves some inputs of each partition back, as an operator's tool does. It follows compare.
func (r *run) resetOffsets() (isBelowStates bool) {
	var offsets kadm.Offsets
	for partition := range r.partitions {
		part := &r.compared[partition]
		scripts := r.scriptsOf(partition)[:part.records]
		_, effects := plainLoop(scripts)
		covered := coveredBySnapshots(effects)

		isReset := make([]bool, r.inputs)
		for input, topic := range r.topics {
			if r.random.IntN(4) == 0 {
				continue
			}

			highest := countOf(scripts[:covered], input) // a higher offset could be an OffsetAhead
			if len(r.ticks) > 0 || r.hasNamedStates {
				highest = part.covered[input]
			}

			offset := r.random.Int64N(highest + 1)
			r.logf("resetting input %d of partition %d to offset %d", input, partition, offset)
			offsets.AddOffset(topic, partition, offset, -1)
			isReset[input] = true
			part.resets = append(part.resets, reset{input: input, nextCall: len(r.copyCalls())})
			isBelowStates = isBelowStates || offset < highest
		}

		part.mayRepeat = slices.DeleteFunc(effects[covered:], func(e *effect) bool { return !isReset[e.script.input] })
	}

	if len(offsets) > 0 {
		require.NoError(r.env, kadm.NewClient(r.env.Admin).CommitAllOffsets(r.env.Ctx, r.env.Group, offsets))
	}
	return isBelowStates
}
