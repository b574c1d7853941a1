package explore

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

var requestActions = map[string]kit.Action{hold: kit.Hold, lose: kit.LoseRequest, loseResponse: kit.LoseReply, holdResponse: kit.HoldReply, delay: kit.Delay}

// do starts a step. It waits for the step to end only if that is an outage.
func (s *runner) do(step Step) {
	slot := s.slots[step.Member]
	s.mu.Lock()
	if s.healed {
		s.mu.Unlock()
		return
	}
	l := slot.current()
	s.logLocked("%v", step)
	s.mu.Unlock()
	if l == nil || l.module == nil {
		switch step.Do {
		case hold, lose, loseResponse, holdResponse, delay, pause, noHeartbeat, stall, fail, disconnect, crash, evict, damageDisk:
			return
		}
	}
	switch step.Do {
	case hold, lose, loseResponse, holdResponse, delay:
		s.requestFaults.Go(func() { s.runRequestFault(step, l.net, l.net.Next(step.Request, requestActions[step.Do])) })
	case brokerError:
		s.injectError(step)
	case pause:
		s.release(step, l.net.All(kit.Anything, kit.Hold))
	case noHeartbeat:
		s.release(step, l.net.All(kmsg.Heartbeat, kit.Hold), l.net.All(kmsg.ConsumerGroupHeartbeat, kit.Hold))
	case stall:
		s.mu.Lock()
		l.stalledUntil = time.Now().Add(step.For)
		s.mu.Unlock()
	case fail:
		s.mu.Lock()
		l.failingUntil = time.Now().Add(step.For)
		s.mu.Unlock()
	case disconnect:
		l.net.Cut()
		time.AfterFunc(step.For, func() {
			if !l.isCrashed() {
				l.net.Reconnect()
			}
		})
	case crash:
		close(l.crashed)
		l.net.Cut()
		l.cancel()
	case damageDisk:
		l.disk.damage()
	case evict:
		if id, _ := sealed.Open(l.module).Client().GroupMetadata(); id != "" {
			s.evictMember(id)
		}
	case join:
		s.start(slot)
	case leave:
		s.leave(slot)
	case newLeaders:
		s.moveLeaders(step)
	case newCoordinators:
		s.c.RehashCoordinators()
	case compact:
		s.removeSnapshots(time.Second, s.c.Compact)
		s.checkMarkers()
	case retention:
		s.deleteProcessed()
	case grow:
		s.grow()
	case rewind:
		s.operators.Go(func() {
			s.whileStopped(func(ctx context.Context) {
				s.rewind(ctx, step.Input)
				if s.Service == combined {
					time.Sleep(downtime)
				}
			})
		})
	case deleteOffsets, rebuild: // the members' choice for a missing offset makes the difference
		s.operators.Go(func() { s.whileStopped(func(ctx context.Context) { s.deleteOffsets(ctx, step, s.inputs()...) }) })
	case deleteInputOffsets:
		s.operators.Go(func() {
			s.whileStopped(func(ctx context.Context) { s.deleteOffsets(ctx, step, s.inputs()[step.Input]) })
		})
	case purgeStopped:
		s.operators.Go(func() { s.whileStopped(func(context.Context) { s.purge(step) }) })
	case purgeRunning:
		s.operators.Go(func() { s.purge(step) })
	case backlog:
		s.operators.Go(func() { s.service.(*counting).sendBacklog(step) })
	case slowRecovery:
		s.operators.Go(func() { s.slowRecovery(step) })
	case emptyFetches:
		s.emptyFetches(step)
	case outage, silentOutage, brokerRefuses, brokerFreezes, brokerUnplugged, tooFewReplicas, noLeader, slowLeader, transactionsLoad, groupLoads:
		s.outage(step)
	case disconnectViews:
		time.AfterFunc(step.For, s.viewNetwork.Disconnect())
	case growTable:
		s.lookup.grow()
	case trimTable:
		s.lookup.trim()
	case openTransaction:
		// If a log has no other records, kfake's compaction advances its start offset, which Kafka's never does. That
		// would look like deleted snapshots.
		id := int32(step.Member) % s.Partitions
		defer s.lockLogs()()
		if l := s.tails(s.w.State)[id]; s.catchUp(l) == nil && len(l.records) > 0 {
			s.operators.Go(func() { s.holdTransaction(step, id) })
		}
	}
}

// runRequestFault waits until a fault has intercepted a request, and ends it after the step's duration.
func (s *runner) runRequestFault(step Step, net *kit.Network, f *kit.Fault) {
	for f.Hits() == 0 {
		if s.isHealed() {
			f.Release()
			return
		}
		time.Sleep(50 * time.Millisecond)
	}
	s.logf("  intercepted: %v", step)
	if step.Then != "" {
		then := step
		then.Do, then.Then = step.Then, ""
		if then.Do == join {
			then.Member = (then.Member + 1) % len(s.Members)
		}
		s.do(then)
	}
	if step.Do == lose || step.Do == loseResponse {
		return
	}
	time.Sleep(step.For)
	if step.Do == delay {
		if step.Times%2 == 0 {
			defer s.splitTransaction(net)()
		}
		err := f.TryDeliver()
		s.logf("  arrived late: %v: %v", step, err)
		return
	}
	f.Release()
}

// splitTransaction waits until a later transaction has written only some of its records, which is when a late
// request can do the most harm. It holds the other records until release is called.
func (s *runner) splitTransaction(net *kit.Network) (release func()) {
	one, other := net.Next(kmsg.Produce, kit.Hold), net.Next(kmsg.Produce, kit.Hold)
	for began := time.Now(); one.Hits() == 0 && time.Since(began) < s.Session && !s.isHealed(); {
		time.Sleep(time.Millisecond)
	}
	time.Sleep(5 * time.Millisecond) // requests to other brokers are sent at the same time
	if other.Hits() > 0 {
		one.Release()
		time.Sleep(5 * time.Millisecond)
	}
	return func() {
		one.Release()
		other.Release()
	}
}

func (s *runner) release(step Step, faults ...*kit.Fault) {
	time.AfterFunc(step.For, func() {
		for _, f := range faults {
			f.Release()
		}
	})
}

func (s *runner) injectError(step Step) {
	f := kfake.Fault{Keys: []kmsg.Key{step.Request}, Err: step.Error, Count: step.Times}
	switch step.Request {
	case kmsg.Produce, kmsg.Fetch, kmsg.ListOffsets, kmsg.Metadata:
		f.Topic = s.w.State
		if step.Times%2 == 0 {
			f.Topic = s.w.Input
		}
	case kmsg.InitProducerID, kmsg.AddPartitionsToTxn, kmsg.EndTxn, kmsg.AddOffsetsToTxn, kmsg.TxnOffsetCommit:
		f.TxnID = s.w.Prefix + "-snapshot-0"
	case kmsg.Heartbeat, kmsg.ConsumerGroupHeartbeat:
		f.TopLevel = true
	default:
		f.Group = s.w.Group
	}
	h := s.c.Fault(f)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.brokerErrors = append(s.brokerErrors, h)
}

// grow adds a partition to each topic that grows, and to the inputs last.
func (s *runner) grow() {
	admin := kadm.NewClient(s.w.Admin)
	ctx, cancel := context.WithTimeout(s.w.Ctx, 5*time.Second)
	defer cancel()
	for _, name := range append([]string{s.topic("out"), s.w.State}, s.inputs()...) {
		if !s.grows(name) {
			continue
		}
		all, err := admin.UpdatePartitions(ctx, int(s.partitions.Load())+1, name)
		if err = errors.Join(err, all.Error()); err != nil {
			s.logf("  adding a partition to %s failed: %v", name, err)
			return
		}
	}
	s.partitions.Add(1)
	s.w.Admin.ForceMetadataRefresh()
}

// evictMember removes a member from the group. The member finds out from its next request.
func (s *runner) evictMember(member string) error {
	ctx, cancel := context.WithTimeout(s.w.Ctx, 5*time.Second)
	defer cancel()
	var err error
	if s.Protocol == "KIP-848" {
		r := kmsg.NewPtrConsumerGroupHeartbeatRequest()
		r.Group, r.MemberID, r.MemberEpoch = s.w.Group, member, -1
		var resp *kmsg.ConsumerGroupHeartbeatResponse
		if resp, err = r.RequestWith(ctx, s.w.Admin); err == nil {
			err = kerr.ErrorForCode(resp.ErrorCode)
		}
	} else {
		r := kmsg.NewPtrLeaveGroupRequest()
		r.Group = s.w.Group
		m := kmsg.NewLeaveGroupRequestMember()
		m.MemberID = member
		r.Members = append(r.Members, m)
		var resp *kmsg.LeaveGroupResponse
		if resp, err = r.RequestWith(ctx, s.w.Admin); err == nil {
			err = kerr.ErrorForCode(resp.ErrorCode)
		}
		if err == nil && len(resp.Members) > 0 {
			err = kerr.ErrorForCode(resp.Members[0].ErrorCode)
		}
	}
	s.logf("  evicting %s: %v", member, err)
	return err
}

// moveLeaders moves each partition's leader forward by step.Times brokers.
func (s *runner) moveLeaders(step Step) {
	if s.Brokers == 1 {
		return
	}
	for name := range s.logs {
		for id := range int32(len(s.tails(name))) {
			to := (s.c.LeaderFor(name, id) + int32(step.Times)) % int32(s.Brokers)
			if err := s.c.MoveTopicPartition(name, id, to); err != nil {
				s.logf("  moving a leader failed: %v", err)
			}
		}
	}
}

// readThenRemove reads the logs, and then calls remove, which deletes records from them unless it returns an
// error.
func (s *runner) readThenRemove(remove func() error) (err error) {
	defer s.lockLogs()()
	defer func() {
		if err != nil {
			s.logf("  nothing was removed: %v", err)
		}
	}()
	ends := make(map[*tail]int64)
	for name := range s.logs {
		for _, l := range s.tails(name) {
			if err := s.catchUp(l); err != nil {
				return err
			}
			ends[l] = l.next
		}
	}
	if err := remove(); err != nil {
		return err
	}
	for l, end := range ends { // records written in the meantime may have been removed
		end = max(end, l.next)
		err := s.catchUp(l)
		l.gaps = l.gaps || err != nil || l.next != end
	}
	return nil
}

// lockLogs gives a step exclusive use of the tails. A mutex would stop virtual time while the holder waits.
func (s *runner) lockLogs() (unlock func()) {
	s.logsInUse <- struct{}{}
	return func() { <-s.logsInUse }
}

func (s *runner) catchUp(l *tail) error {
	ctx, cancel := context.WithTimeout(s.w.Ctx, 5*time.Second)
	defer cancel()
	_, _, err := l.read(ctx)
	return err
}

// holdTransaction keeps a transaction open on a snapshot partition and then aborts it, like an interrupted
// tool. Meanwhile the last stable offset stays below the new snapshots.
func (s *runner) holdTransaction(step Step, id int32) {
	limit := s.Session * 3 // recoveries wait for the transaction
	cl, err := kgo.NewClient(append([]kgo.Opt{kgo.SeedBrokers(s.w.Brokers...), kgo.TransactionalID(fmt.Sprint("tool at ", step.At)), kgo.TransactionTimeout(2 * limit),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(10 * time.Millisecond), kgo.DisableClientMetrics()}, s.w.Opts...)...)
	if err != nil {
		panic(err)
	}
	defer cl.Close()
	ctx, cancel := context.WithTimeout(s.w.Ctx, limit)
	defer cancel()
	if err = cl.BeginTransaction(); err == nil {
		err = cl.ProduceSync(ctx, &kgo.Record{Topic: s.w.State, Partition: id, Key: []byte("never"), Value: []byte("to be seen")}).FirstErr()
	}
	time.Sleep(min(step.For, limit))
	ctx, cancel = context.WithTimeout(s.w.Ctx, limit)
	defer cancel()
	s.logf("  the transaction on partition %d of the snapshots ends: %v", id, errors.Join(err, cl.EndTransaction(ctx, kgo.TryAbort)))
}

// deleteProcessed deletes the processed events, except for the last record. Unlike Kafka, kfake forgets the
// leader epochs of an empty log, which a consumer would mistake for truncation.
func (s *runner) deleteProcessed() {
	_ = s.readThenRemove(func() error { // the trace has the error
		for _, topic := range s.inputs() {
			for id := range s.partitions.Load() {
				ctx, cancel := context.WithTimeout(s.w.Ctx, 5*time.Second)
				at, err := s.offsets[topic].Latest(ctx, id)
				cancel()
				if to := min(at.Offset, s.logs[topic][id].next-1); err == nil && to > 0 {
					err = fakekafka.DeleteRecords(s.c, topic, id, to)
					s.logf("  partition %d of %s begins at %d: %v", id, topic, to, err)
				}
			}
		}
		return nil
	})
}

// whileStopped stops the service, calls do once the group is idle, and restarts the service.
func (s *runner) whileStopped(do func(context.Context)) {
	s.mu.Lock()
	for s.halted { // by another operator
		s.mu.Unlock()
		time.Sleep(time.Second)
		s.mu.Lock()
	}
	s.halted = true // members that should start now start afterwards
	selected := make(map[*slot]bool)
	for _, slot := range s.slots {
		selected[slot] = slot.wanted
	}
	s.mu.Unlock()

	for _, slot := range s.slots {
		s.leave(slot)
		if slot.idle != nil {
			s.await("a member to stop", slot.idle)
		}
	}

	ctx, cancel := context.WithTimeout(s.w.Ctx, time.Minute)
	began := s.since()
	if err := s.awaitIdleGroup(ctx); err != nil {
		s.logf("  the operator gives up: %v", err)
	} else {
		do(ctx)
	}
	cancel()

	s.mu.Lock()
	s.offsetResets = append(s.offsetResets, offsetReset{began, s.since()})
	s.halted = false
	for _, slot := range s.slots {
		selected[slot] = selected[slot] || slot.wanted
	}
	s.mu.Unlock()
	for _, slot := range s.slots {
		if selected[slot] {
			s.start(slot)
		}
	}
}

// downtime is how long a combined service stays stopped after a rewind, so that new events are waiting during
// the replay.
const downtime = 4 * time.Second

// rewind sets the offsets of an input, or of allInputs, back by half.
func (s *runner) rewind(ctx context.Context, input int) {
	topics := s.inputs()
	if input != allInputs {
		topics = topics[input : input+1]
	}
	for id := range s.partitions.Load() {
		moved := false
		for _, topic := range topics {
			at, err := s.offsets[topic].Latest(ctx, id)
			first, err2 := wire.ListOffset(ctx, s.w.Admin, topic, id, wire.LogStart, false)
			to := first + (at.Offset-first)/2
			if err = errors.Join(err, err2); err == nil && at.Offset > to {
				var back kadm.Offsets
				back.AddOffset(topic, id, to, -1)
				err = kadm.NewClient(s.w.Admin).CommitAllOffsets(ctx, s.w.Group, back)
				moved = moved || err == nil
			}
			s.logf("  partition %d of %s from %d back to %d: %v", id, topic, at.Offset, to, err)
		}
		if moved {
			s.noteAction(rewind, id)
		}
	}
}

func (s *runner) deleteOffsets(ctx context.Context, step Step, topics ...string) {
	var selected kadm.TopicsSet
	for _, topic := range topics {
		for id := range s.partitions.Load() {
			selected.Add(topic, id)
		}
	}

	all, err := kadm.NewClient(s.w.Admin).DeleteOffsets(ctx, s.w.Group, selected)
	err = errors.Join(err, all.Error())
	s.logf("  the offsets are deleted: %v", err)
	if err == nil {
		for id := range s.partitions.Load() {
			s.noteAction(step.Do, id)
		}
	}
}
