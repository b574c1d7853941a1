package explore

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/probe"
)

// slot is a position in the group. A supervisor restarts its member whenever that exits.
type slot struct {
	number    int
	writeMode WriteMode

	// Guarded by runner.mu.
	wanted  bool
	idle    chan struct{} // closed when the supervisor has stopped; nil if it never started
	members []*member
}

// member is one run of a module in a slot.
type member struct {
	name         string
	writeMode    WriteMode
	processing   *Processing // nil unless it calls an atomic loop
	net          *kit.Network
	disk         *disk // nil without a local store
	module       *persistence.Module
	cancel       context.CancelFunc
	serving      sync.Map  // the partitions (int32) whose takeover is complete
	handles      sync.Map  // in a core service, the *persistence.Partition that last recovered each partition (int32)
	stalledUntil time.Time // its handlers stall until then
	failingUntil time.Time // its handlers fail until then
	lastFold     time.Time // time of its last fold
	stopped      bool
	exited       bool          // Run returned before its context ended
	err          error         // of Run
	crashed      chan struct{} // closed when it crashes

	// See checkExit.
	handlerFailed          bool
	startedInOutage        bool
	startedInPartialOutage bool
	answered               atomic.Bool // by any broker
}

// shouldFail reports whether to fail a fold. It chooses folds that directly follow another one, whose effects
// are probably not committed yet.
func (s *runner) shouldFail(l *member) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	now, last := time.Now(), l.lastFold
	l.lastFold = now

	fails := !s.healed && now.Before(l.failingUntil) && now.Equal(last)
	l.handlerFailed = l.handlerFailed || fails
	return fails
}

func (l *member) isCrashed() bool {
	select {
	case <-l.crashed:
		return true
	default:
		return false
	}
}

// current returns the running member, or nil.
func (s *slot) current() *member {
	if n := len(s.members); n > 0 && !s.members[n-1].stopped && !s.members[n-1].isCrashed() {
		return s.members[n-1]
	}
	return nil
}

// start keeps a member running in the slot until leave is called.
func (s *runner) start(slot *slot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	slot.wanted = true
	if s.halted {
		return
	}
	if slot.idle != nil {
		select {
		case <-slot.idle:
		default:
			return // the supervisor is still running, and will start the next member
		}
	}
	slot.idle = make(chan struct{})
	go func() {
		for s.runNextMember(slot) {
			time.Sleep(time.Second)
		}
	}()
}

// runNextMember runs one member until it exits or crashes. It returns false if the slot should stay empty.
func (s *runner) runNextMember(slot *slot) bool {
	ctx, cancel := context.WithCancel(s.w.Ctx)
	l := &member{writeMode: slot.writeMode, net: s.newNetwork(), cancel: cancel, crashed: make(chan struct{})}
	l.processing = s.Processing[slot.number]
	l.startedInOutage = s.inOutage.Load()
	l.startedInPartialOutage = s.inPartialOutage.Load()
	s.mu.Lock()
	if !slot.wanted || s.halted {
		close(slot.idle)
		s.mu.Unlock()
		cancel()
		return false
	}
	l.name = fmt.Sprintf("%d.%d", slot.number, len(slot.members)+1)
	if len(s.Stores.Disks) > 0 {
		l.disk = s.newDisk(slot)
	}
	slot.members = append(slot.members, l)
	s.mu.Unlock()
	done := make(chan struct{})
	s.memberGoroutines.Go(func() {
		defer close(done)
		defer cancel()
		s.run(ctx, slot, l)
	})
	select {
	case <-done:
	case <-l.crashed: // it is disconnected, so its remaining goroutines are harmless
	}
	return true
}

func (s *runner) run(ctx context.Context, slot *slot, l *member) {
	m, err := persistence.New(s.options(slot, l)...)
	if err != nil {
		panic(err)
	}
	s.mu.Lock()
	l.module = m
	s.logLocked("member %s starts", l.name)
	s.mu.Unlock()
	stopProbes := probe.Module(s.Seed+uint64(slot.number), m)
	err = s.service.serve(ctx, m, l)
	stopProbes()
	s.mu.Lock()
	l.stopped, l.exited, l.err = true, ctx.Err() == nil, err
	s.logLocked("member %s exits: %v", l.name, err)
	lost := s.recreated
	s.mu.Unlock()
	s.checkExit(l)
	if _, isMismatch := errors.AsType[*persistence.MismatchError](err); isMismatch && !lost {
		s.reportFault("MISMATCH: no data was deleted, but member %s exits: %v", l.name, err)
		s.leave(slot) // the next member would exit too
	}
	if err = m.Close(s.w.Ctx); err != nil {
		s.logf("member %s: Close: %v", l.name, err)
	}
}

func (s *runner) options(slot *slot, l *member) []persistence.Option {
	kafka := []kgo.Opt{
		l.net.Opt(),
		kgo.WithHooks(answerHook{l}),
		kgo.HeartbeatInterval(s.Heartbeat),
		kgo.SessionTimeout(s.Session),
		kgo.RebalanceTimeout(2 * s.Session),
		kgo.FetchMaxWait(time.Second),
		kgo.MetadataMaxAge(10 * time.Second),
		kgo.DisableClientMetrics(),
	}

	protocol := s.Protocol
	if protocol == mixed && slot.number%2 == 1 && slot != s.extraSlot() {
		protocol = "eager"
	}
	switch protocol {
	case mixed:
		kafka = append(kafka, kgo.Balancers(kgo.CooperativeStickyBalancer(), kgo.RangeBalancer()))
	case "eager":
		kafka = append(kafka, kgo.Balancers(kgo.RangeBalancer()))
	case "cooperative": // the library's default
	default:
		kafka = append(kafka, kgo.ServerSideBalancer())
		if len(s.w.Secondary) == 0 && s.Stores.Standbys == 0 {
			kafka = append(kafka, kgo.Balancers(kgo.StickyBalancer()))
		}
	}
	if s.Static {
		kafka = append(kafka, kgo.InstanceID(fmt.Sprint("slot-", slot.number)))
	}
	if s.Service == onCore {
		checkClosed := func(_ context.Context, _ *kgo.Client, released map[string][]int32) {
			s.checkClosed(l, released[s.w.Input])
		}
		kafka = append(kafka, kgo.OnPartitionsRevoked(checkClosed), kgo.OnPartitionsLost(checkClosed))
	}

	more := slices.Concat(s.service.options(), s.mismatchOptions(), s.storeOptions(slot, l), l.processing.options())
	share := persistence.ShareAlways
	if slot.number < len(s.Share) {
		share = s.Share[slot.number]
	}
	if !s.DefaultInterval {
		more = append(more, persistence.TransactionInterval(s.Interval))
	}
	return s.w.Options(kafka, append(more,
		persistence.SharedTransactions(share),
		persistence.TransactionLinger(s.Linger),
		persistence.CommitInterval(s.CommitInterval),
		persistence.TransactionTimeout(s.TransactionTimeout),
		persistence.RecoveryStallTimeout(time.Minute),
		persistence.WithTrace(persistence.Trace{
			Fenced:       func(f persistence.FenceInfo) { s.noteRejected(l, f.Partition, f.Err) },
			TakenOver:    func(i persistence.TakeoverInfo) { l.serving.Store(i.Partition, nil) },
			GivenUp:      func(i persistence.GiveUpInfo) { l.serving.Delete(i.Partition) },
			Mismatch:     func(i persistence.MismatchInfo) { s.noteMismatch(l, i) },
			RecoveryDone: func(i persistence.RecoveryInfo) { s.noteCopy(l, i) },
		}),
		persistence.Logger(s.logger(l.name)),
	)...)
}

func (s *runner) logger(name string) *slog.Logger {
	level := slog.LevelInfo
	if s.verbose {
		level = slog.LevelDebug
	}
	return slog.New(slog.NewTextHandler(traceWriter{s, name}, &slog.HandlerOptions{Level: level}))
}

// traceWriter copies log lines into the trace.
type traceWriter struct {
	s    *runner
	name string
}

func (l traceWriter) Write(b []byte) (int, error) {
	_, text, _ := strings.Cut(strings.TrimSpace(string(b)), " ") // drop the timestamp
	l.s.logf("    %s %s", l.name, text)
	return len(b), nil
}

// anyWanted reports whether any slot should have a running member.
func (s *runner) anyWanted() (wanted bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, slot := range s.slots {
		wanted = wanted || slot.wanted
	}
	return wanted
}

func (s *runner) leave(slot *slot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	slot.wanted = false
	if l := slot.current(); l != nil {
		l.cancel()
	}
}

// stopAll stops all members, and waits for their goroutines, including those of crashed members.
func (s *runner) stopAll() {
	for _, slot := range s.slots {
		s.leave(slot)
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for _, slot := range s.slots {
			if slot.idle != nil {
				<-slot.idle
			}
		}
		s.memberGoroutines.Wait()
	}()
	s.await("all members to stop", done)
}

// await waits until done is closed, and reports a hang if that takes longer than stopTime.
func (s *runner) await(what string, done <-chan struct{}) {
	began := time.Now()
	for late := false; !ended(done, time.Second); {
		if !late && time.Since(began) > stopTime {
			late = true
			stacks := make([]byte, 4<<20)
			if !s.verbose {
				stacks = nil
			}
			s.reportFault("HANG: waited %v for %s\n%s", stopTime, what, stacks[:runtime.Stack(stacks, true)])
		}
		if time.Since(began) > time.Hour {
			panic(fmt.Sprintf("waited an hour for %s, in %v\n%s", what, s.History, strings.Join(s.result.Trace, "\n")))
		}
	}
}

// awaitReady waits until all running members are ready, and each partition is served by exactly one of them.
func (s *runner) awaitReady() {
	began := time.Now()
	for {
		var missing []error
		served := make(map[int32]string)
		s.mu.Lock()
		for _, slot := range s.slots {
			if !slot.wanted {
				continue
			}
			l := slot.current()
			if l == nil || l.module == nil {
				missing = append(missing, fmt.Errorf("member %d is not running", slot.number))
				continue
			}
			h := l.module.Health()
			if err := h.Ready(); err != nil {
				missing = append(missing, fmt.Errorf("member %s: %w", l.name, err))
			}
			for _, p := range h.Partitions {
				if p.Stage != persistence.StageServing {
					continue
				}
				// kfake never answers the pending JoinGroup of an evicted member.
				if other := served[p.Partition]; other != "" {
					missing = append(missing, fmt.Errorf("partition %d is served by both %s and %s", p.Partition, other, l.name))
				}
				served[p.Partition] = l.name
			}
		}
		s.mu.Unlock()
		if len(missing) == 0 && len(served) == int(s.partitions.Load()) {
			return
		}
		if time.Since(began) > settleTime {
			s.reportFault("UNREADY: %v after all faults ended, partitions are served by %v: %v", settleTime, served, errors.Join(missing...))
			return
		}
		time.Sleep(500 * time.Millisecond)
	}
}

// forceRebalance makes a static group reassign all partitions once its members have joined. If a static member is evicted
// while another is briefly away, kfake, unlike Kafka, leaves the evicted member's partitions unassigned.
func (s *runner) forceRebalance() {
	if !s.Static {
		return
	}
	for began := time.Now(); time.Since(began) < settleTime && !s.joined(); time.Sleep(time.Second) {
	}
	if s.Protocol != "KIP-848" {
		admin := kadm.NewClient(s.w.Admin)
		for began := time.Now(); time.Since(began) < settleTime; time.Sleep(time.Second) {
			groups, err := admin.DescribeGroups(s.w.Ctx, s.w.Group)
			if err == nil && groups[s.w.Group].State == "Stable" {
				break // a member evicted during a rebalance would never get its JoinGroup response
			}
		}
		for id := range s.memberIDs() {
			s.evictMember(id) // it rejoins
			return
		}
	}
	heartbeat := func(member string, epoch int32) string {
		r := kmsg.NewPtrConsumerGroupHeartbeatRequest()
		r.Group, r.MemberID, r.MemberEpoch = s.w.Group, member, epoch
		r.RebalanceTimeoutMillis, r.SubscribedTopicNames, r.Topics = int32(s.Session.Milliseconds()), []string{s.w.State}, []kmsg.ConsumerGroupHeartbeatRequestTopic{}
		if len(s.w.Secondary) > 0 {
			r.ServerAssignor = new("range") // the group uses the assignor of the last member to join
		}
		resp, err := r.RequestWith(s.w.Ctx, s.w.Admin)
		if err == nil {
			err = kerr.ErrorForCode(resp.ErrorCode)
		}
		if err != nil || resp.MemberID == nil {
			s.logf("  forcing a rebalance failed: %v", err)
			return ""
		}
		return *resp.MemberID
	}
	if member := heartbeat("", 0); member != "" {
		heartbeat(member, -1)
	}
}

// joined reports whether every wanted member has joined the group.
func (s *runner) joined() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, slot := range s.slots {
		if l := slot.current(); slot.wanted && (l == nil || l.module == nil || !l.module.Health().Joined) {
			return false
		}
	}
	return true
}

// running returns the running members.
func (s *runner) running() (all []*member) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, slot := range s.slots {
		if l := slot.current(); l != nil {
			all = append(all, l)
		}
	}
	return all
}

// memberIDs returns the member IDs of the running members, including those of pending joins.
func (s *runner) memberIDs() map[string]bool {
	ids := make(map[string]bool)
	for _, l := range s.running() {
		for _, e := range slices.Backward(l.net.Log(0)) {
			join, ok := e.Request.(*kmsg.JoinGroupRequest)
			if !ok {
				continue
			}
			id := join.MemberID
			if response, ok := e.Response.(*kmsg.JoinGroupResponse); ok && id == "" {
				id = response.MemberID
			}
			if id != "" {
				ids[id] = true
				break
			}
		}
	}
	return ids
}
