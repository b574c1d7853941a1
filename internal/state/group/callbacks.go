package group

import (
	"context"
	"slices"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
)

// Callbacks calls the user's rebalance callbacks. Its methods must be called from kgo's callbacks, which never overlap.
//
// Under KIP-848, kgo stores a new assignment as soon as a heartbeat returns it, and calls the callbacks later. If the member
// leaves in between, kgo can report the new assignment as lost, although the callbacks know only the old one. So while the member
// leaves, the user's callback receives the partitions that it knows instead of those that kgo names. The module has released
// all of them by then.
type Callbacks struct {
	user    *kafkaopts.User
	known   map[string][]int32 // the partitions that were reported as assigned, and not yet as revoked or lost
	leaving atomic.Bool        // set when Member.Leave begins
	running atomic.Int32       // number of the user's callbacks in progress
}

func newCallbacks(user *kafkaopts.User) *Callbacks {
	return &Callbacks{user: user, known: make(map[string][]int32)}
}

func (c *Callbacks) Assigned(ctx context.Context, cl *kgo.Client, assigned map[string][]int32) {
	for topic, ids := range assigned {
		c.known[topic] = append(c.known[topic], ids...)
	}
	c.run(ctx, c.user.OnAssigned, cl, assigned)
}

func (c *Callbacks) Revoked(ctx context.Context, cl *kgo.Client, revoked map[string][]int32) {
	c.run(ctx, c.user.OnRevoked, cl, c.forget(revoked))
}

func (c *Callbacks) Lost(ctx context.Context, cl *kgo.Client, lost map[string][]int32) {
	c.run(ctx, c.user.OnLost, cl, c.forget(lost))
}

// forget removes partitions from known, and returns those to report to the user.
func (c *Callbacks) forget(removed map[string][]int32) map[string][]int32 {
	// Under KIP-848, kgo may report a leaving member's assignment as lost, which the callbacks have not seen yet.
	// Report the partitions that the user knows instead.
	if c.leaving.Load() {
		all := c.known
		c.known = make(map[string][]int32)
		return all
	}

	for topic, ids := range removed {
		c.known[topic] = slices.DeleteFunc(c.known[topic], func(id int32) bool { return slices.Contains(ids, id) })
		if len(c.known[topic]) == 0 {
			delete(c.known, topic)
		}
	}
	return removed
}

func (c *Callbacks) run(ctx context.Context, callback kafkaopts.PartitionsFunc, cl *kgo.Client, partitions map[string][]int32) {
	if callback == nil {
		return
	}

	c.running.Add(1)
	defer c.running.Add(-1)
	callback(ctx, cl, partitions)
}
