package plainloop

import (
	"errors"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/internal/testing/kit"
)

// playReset ends all members while records arrive, resets or loses their offsets, and lets a new member catch up.
func (r *run) playReset() {
	earlier := r.fetchCommits()
	r.produceLive()
	r.crashOrStopAll()

	r.compare()
	for partition := range r.compared {
		r.compared[partition].resets = append(r.compared[partition].resets, len(r.copyCalls()))
	}

	isBelowStates := false
	switch r.random.IntN(4) {
	case 0:
		r.expireOffsets()
	case 1:
		r.loseCommits(earlier)
	default:
		isBelowStates = r.resetOffsets()
	}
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

// fetchCommits returns the group's offsets with their metadata.
func (r *run) fetchCommits() kadm.Offsets {
	fetched, err := kadm.NewClient(r.env.Admin).FetchOffsets(r.env.Ctx, r.env.Group)
	if !errors.Is(err, kerr.GroupIDNotFound) { // the first member may not have joined yet
		require.NoError(r.env, err)
	}
	return fetched.Offsets()
}

func (r *run) expireOffsets() {
	if len(r.fetchCommits()) > 0 {
		r.logf("deleting the group")
		r.env.DeleteGroup()
		r.note(expiredOffsets)
	}
}

// loseCommits puts earlier commits back, as if Kafka had committed the records of the later transactions without their offsets.
func (r *run) loseCommits(earlier kadm.Offsets) {
	if len(earlier) > 0 {
		r.logf("losing the commits after %v", earlier)
		require.NoError(r.env, kadm.NewClient(r.env.Admin).CommitAllOffsets(r.env.Ctx, r.env.Group, earlier))
		r.note(lostCommits)
	}
}

// resetOffsets moves some inputs of each partition back, as an operator's tool does. It follows compare.
func (r *run) resetOffsets() (isBelowStates bool) {
	current := r.fetchCommits()
	var offsets kadm.Offsets
	for partition := range r.partitions {
		part := &r.compared[partition]
		scripts := r.scriptsOf(partition)[:part.records]
		_, effects := plainLoop(scripts)
		covered := coveredBySnapshots(effects)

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
			reset := kadm.Offset{Topic: topic, Partition: partition, At: offset, LeaderEpoch: -1}
			if last, _ := current.Lookup(topic, partition); r.random.IntN(2) == 0 && strings.Contains(last.Metadata, ";offset=") {
				reset.Metadata = last.Metadata // as a program does that changes what it has fetched
			}
			offsets.Add(reset)
			isBelowStates = isBelowStates || offset < highest
		}
	}

	if len(offsets) > 0 {
		require.NoError(r.env, kadm.NewClient(r.env.Admin).CommitAllOffsets(r.env.Ctx, r.env.Group, offsets))
	}
	return isBelowStates
}
