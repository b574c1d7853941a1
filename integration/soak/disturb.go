package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/explore"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// What the histories of internal/testing/explore do, as far as a real cluster can have it: a member's
// requests are held, lost or late, and the group, the leaders and the logs are changed by hand.

// disturbed makes a member's network, in its own process.
func disturbed(ctx context.Context, seed uint64, pace time.Duration) kgo.Opt {
	n := (&kit.Env{TB: nobody{}}).NewNetwork()
	go explore.Disturb(ctx, seed, n, pace, 2*asleep)
	return n.Opt()
}

// nobody stands for a test where there is none.
type nobody struct{ testing.TB }

func (nobody) Helper()        {}
func (nobody) Cleanup(func()) {}

// meddle does one thing that an operator can do, and says what. Where brokers are down it may fail.
func (w *world) meddle(ctx context.Context, rng *rand.Rand, r *reader) (what string, err error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	switch rng.IntN(3) {
	case 0:
		return "throwing a member out of the group", w.evict(ctx, rng)
	case 1:
		return "giving partitions other leaders", w.moveLeaders(ctx, rng)
	default:
		return "deleting what is processed", w.retain(ctx, r)
	}
}

func (w *world) evict(ctx context.Context, rng *rand.Rand) error {
	groups, err := w.adm.DescribeGroups(ctx, w.group)
	if err != nil || len(groups[w.group].Members) == 0 {
		return err
	}
	all := groups[w.group].Members
	m := kmsg.NewLeaveGroupRequestMember()
	m.MemberID = all[rng.IntN(len(all))].MemberID
	r := kmsg.NewPtrLeaveGroupRequest()
	r.Group, r.Members = w.group, append(r.Members, m)
	_, err = r.RequestWith(ctx, w.client)
	return err
}

// moveLeaders makes another replica the preferred one, and elects it.
func (w *world) moveLeaders(ctx context.Context, rng *rand.Rand) error {
	var to kadm.AlterPartitionAssignmentsReq
	var topics kadm.TopicsSet
	for _, topic := range []string{w.input, w.state, w.output} {
		id, first := rng.Int32N(partitions), rng.Int32N(3)
		to.Assign(topic, id, []int32{first, (first + 1) % 3, (first + 2) % 3})
		topics.Add(topic, id)
	}
	all, err := w.adm.AlterPartitionAssignments(ctx, to)
	if err = errors.Join(err, all.Error()); err != nil {
		return err
	}
	_, err = w.adm.ElectLeaders(ctx, kadm.ElectPreferredReplica, topics) // whose replica is away keeps its leader
	return err
}

func (w *world) retain(ctx context.Context, r *reader) error {
	committed, err := w.committed(ctx)
	if err == nil {
		err = r.catchUp(ctx)
	}
	if err != nil {
		return err
	}
	var to kadm.Offsets
	for id, at := range committed {
		to.AddOffset(w.input, id, at, -1)
	}
	_, err = w.adm.DeleteRecords(ctx, to)
	return err
}

// leave ends a member in order, which is replaced.
func (ms *members) leave(m *member) error {
	ms.signal(m, syscall.SIGTERM, false)
	select {
	case <-m.ended:
	case <-time.After(time.Minute):
		return fmt.Errorf("%s does not end", m.name)
	}
	ms.mu.Lock()
	ms.running = slices.DeleteFunc(ms.running, func(other *member) bool { return other == m })
	ms.mu.Unlock()
	if m.err != nil && m.cmd.ProcessState.ExitCode() != unflushed {
		ms.tell("%s ended: %v: %s", m.name, m.err, m.stderr.last())
	}
	_, err := ms.start(m.store)
	return err
}
