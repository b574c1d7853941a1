package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"syscall"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/explore"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file has the faults of internal/testing/explore that are possible on a real cluster. A member's
// requests are held, lost or delayed, and an operator changes the group, the leaders and the logs.

// faultyNetwork returns an option that injects network faults into a member's requests.
func faultyNetwork(ctx context.Context, seed uint64, pace time.Duration) kgo.Opt {
	n := (&kit.Env{TB: noTest{}}).NewNetwork()
	go explore.Disturb(ctx, seed, n, pace, 2*pauseTime)
	return n.Opt()
}

// noTest is the part of testing.TB that a kit.Network needs outside a test.
type noTest struct{ testing.TB }

func (noTest) Helper()        {}
func (noTest) Cleanup(func()) {}

// operatorAction performs a random operator action and describes it. It may fail while a broker is down.
func (w *env) operatorAction(ctx context.Context, rng *rand.Rand, r *reader) (what string, err error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	groups, topics := []string{w.group}, []string{w.input, w.state, w.output}
	if w.hasLoop {
		loop := w.withLoopNames()
		groups = append(groups, loop.group)
		topics = append(topics, loop.state, loop.output)
	}
	if w.job != nil {
		step := w.job.Steps[rng.IntN(len(w.job.Steps))]
		groups, topics = append(groups, step.Group), append(topics, step.Inputs[0].Topic, step.StateTopic)
	}
	switch rng.IntN(3) {
	case 0:
		for _, group := range groups {
			err = errors.Join(err, w.evict(ctx, rng, group))
		}
		return fmt.Sprint("evicting a member from each of ", groups), err
	case 1:
		return "moving partition leaders", w.moveLeaders(ctx, rng, topics)
	default:
		return "deleting processed inputs", w.deleteProcessed(ctx, r)
	}
}

func (w *env) evict(ctx context.Context, rng *rand.Rand, group string) error {
	groups, err := w.adm.DescribeGroups(ctx, group)
	if err != nil || len(groups[group].Members) == 0 {
		return err
	}
	all := groups[group].Members
	m := kmsg.NewLeaveGroupRequestMember()
	m.MemberID = all[rng.IntN(len(all))].MemberID
	r := kmsg.NewPtrLeaveGroupRequest()
	r.Group, r.Members = group, append(r.Members, m)
	_, err = r.RequestWith(ctx, w.client)
	return err
}

// moveLeaders makes another replica the preferred one, and elects it.
func (w *env) moveLeaders(ctx context.Context, rng *rand.Rand, names []string) error {
	var to kadm.AlterPartitionAssignmentsReq
	var topics kadm.TopicsSet
	for _, topic := range names {
		id := rng.Int32N(partitions)
		if w.isCreatedByJob(topic) {
			id %= jobPartitions // a partition that does not exist would fail the request, and no leader would be elected
		}
		first := rng.Int32N(3)
		to.Assign(topic, id, []int32{first, (first + 1) % 3, (first + 2) % 3})
		topics.Add(topic, id)
	}
	all, err := w.adm.AlterPartitionAssignments(ctx, to)
	if err = errors.Join(err, all.Error()); err != nil {
		return err
	}
	_, err = w.adm.ElectLeaders(ctx, kadm.ElectPreferredReplica, topics) // a partition whose preferred replica is down keeps its leader
	return err
}

// committedByAll returns the lowest committed offset of each input partition for which every group has one.
func (w *env) committedByAll(ctx context.Context) (map[int32]int64, error) {
	lowest, err := w.committed(ctx)
	if err != nil || !w.hasLoop {
		return lowest, err
	}

	byLoop, err := w.withLoopNames().committed(ctx)
	for id := range lowest {
		if at, ok := byLoop[id]; ok {
			lowest[id] = min(lowest[id], at)
		} else {
			delete(lowest, id)
		}
	}
	return lowest, err
}

func (w *env) deleteProcessed(ctx context.Context, r *reader) error {
	committed, err := w.committedByAll(ctx)
	if err == nil {
		err = r.CatchUp(ctx)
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

// leave stops a member gracefully and starts a replacement.
func (ms *members) leave(m *member) error {
	if m.HasEnded() {
		return ms.checkRunning()
	}

	ms.signal(m, syscall.SIGTERM, false)
	select {
	case <-m.Ended():
	case <-time.After(time.Minute):
		return fmt.Errorf("%s did not exit within a minute", m.name)
	}
	ms.forget(m)

	if m.Wait() != nil && !m.isUnflushed() {
		ms.logf("%s stopped with an error after SIGTERM: %v: %s", m.name, m.Wait(), m.LastLine())
	}
	_, err := ms.start(m.store)
	return err
}
