package plainloop

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// This file checks that queries return only committed states, even while calls are changing them. settle.go checks that they return
// the newest ones.

// answer is a state that Partition.Get has returned.
type answer struct {
	partition  int32
	key, value string
	logEnd     int64 // of the snapshot topic, after the query
}

// query gets the committed version of the state that a call has read last.
func (r *run) query(c *moduleCall) {
	partition := c.call.script.partition
	p, err := c.module.Partition(partition)
	if err != nil || c.lastRead.Key == nil {
		return
	}

	ctx, cancel := context.WithTimeout(r.env.Ctx, time.Millisecond)
	defer cancel()
	state, found, err := p.Get(ctx, c.lastRead.Key)
	if err != nil || !found { // the ownership may have ended, and each state was missing once
		return
	}

	if string(state.Value) != string(c.lastRead.Value) {
		r.note(hiddenVersion.under(c.call.loop))
	}
	logEnd := r.cluster.PartitionInfo(r.env.State, partition).HighWatermark

	r.mu.Lock()
	defer r.mu.Unlock()
	r.answers = append(r.answers, answer{partition, string(state.Key), string(state.Value), logEnd})
}

// compareAnswers requires a committed snapshot for each answer. The log must have had it by then, with room for a commit marker after it.
func (r *run) compareAnswers() {
	var snapshots []*kgo.Record
	for partition := range r.partitions {
		snapshots = append(snapshots, r.env.Read(r.env.State, partition)...)
	}

	for _, a := range r.answers {
		isSource := func(s *kgo.Record) bool {
			return s.Partition == a.partition && string(s.Key) == a.key && string(s.Value) == a.value && s.Offset+1 < a.logEnd
		}
		if !slices.ContainsFunc(snapshots, isSource) {
			r.difference = cmp.Or(r.difference, fmt.Errorf("a query has returned a state that was not committed: %+v", a))
		}
	}
}
