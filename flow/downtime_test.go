package flow_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

// These tests check the wall-clock timers that a takeover recovers. TestRandomProgramsWithDowntime combines them with other features.
//
// Time is virtual, and its passing is the tests' input. A sleep while no member runs is the downtime. A sleep after a start lets the
// timers become due, which is the only way to see that one has not fired, or how late it is.

// alarmService is a flow whose events are commands: "set NAME DURATION", "keep NAME DURATION" (set, unless the key has had an event
// since its last timer), "cancel NAME", "ttl DURATION", "work DURATION" and "skip". Commands are separated by commas. The state
// counts the events since the last timer, and each timer emits its name and that count.
type alarmService struct {
	*persistencetest.Cluster
	t       *testing.T
	spec    flow.Spec[int]
	options []persistence.Option
	member  *persistencetest.Member
	module  atomic.Pointer[persistence.Module]
}

func withAlarms(t *testing.T, test func(s *alarmService)) { withAlarmsInPartitions(t, 1, test) }

func withAlarmsInPartitions(t *testing.T, partitions int32, test func(s *alarmService)) {
	persistencetest.Bubble(t, partitions, func(c *persistencetest.Cluster) {
		c.CreateTopic("out")
		c.CreateTopic("dead")
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 1, Fold: runAlarmCommands}
		spec.Timer = func(_ context.Context, k *flow.Key[int], name string) error {
			k.Emit(&kgo.Record{Topic: "out", Key: k.Key(), Value: fmt.Appendf(nil, " %s after %d", name, k.State)})
			k.State = 0
			return nil
		}
		test(&alarmService{Cluster: c, t: t, spec: spec})
	})
}

// withEachWorkers runs a test with one worker, and with the default number.
func withEachWorkers(t *testing.T, test func(s *alarmService)) {
	for name, workers := range map[string]int{"one worker": 1, "default workers": 0} {
		t.Run(name, func(t *testing.T) {
			withAlarms(t, func(s *alarmService) {
				s.spec.Workers = workers
				test(s)
			})
		})
	}
}

func runAlarmCommands(ctx context.Context, k *flow.Key[int], event *kgo.Record) error {
	k.State++
	for command := range strings.SplitSeq(string(event.Value), ",") {
		words := strings.Fields(command)
		duration, _ := time.ParseDuration(words[len(words)-1])
		switch verb := words[0]; {
		case verb == "set" || verb == "keep" && k.State == 1:
			k.SetTimer(words[1], k.Now().Add(duration))
		case verb == "cancel":
			k.CancelTimer(words[1])
		case verb == "skip":
			k.State--
			k.Unchanged()
		case verb == "ttl":
			k.ExpireAt(k.Now().Add(duration))
		case verb == "work":
			if err := sleepCtx(ctx, duration); err != nil {
				return err
			}
		}
	}
	return nil
}

func (s *alarmService) start() {
	f, err := flow.New(s.spec)
	require.NoError(s.t, err)
	s.member = s.Start(runOnModule(func(ctx context.Context, m *persistence.Module) error {
		s.module.Store(m)
		return f.Run(ctx, m)
	}, s.options...))
}

// runUntilCommitted starts a member, lets it fold the events, and stops it.
func (s *alarmService) runUntilCommitted(all ...string) {
	s.start()
	s.Produce(events(all...)...)
	s.Settle(s.member)
	require.NoError(s.t, s.member.Stop())
}

// runBriefly starts a member, and stops it as soon as it has committed an offset.
func (s *alarmService) runBriefly() {
	before := s.Committed(0)
	s.start()
	s.Eventually("an offset is committed", func() bool { return s.Committed(0) > before })
	require.NoError(s.t, s.member.Stop())
}

// workOfOtherKeys returns events that take one second each, for ten keys without timers.
func workOfOtherKeys(count int) []*kgo.Record {
	var all []*kgo.Record
	for i := range count {
		all = append(all, keyed(fmt.Sprint("other", i%10), "work 1s"))
	}
	return all
}

func (s *alarmService) fired() []string { return pairs(s.Read("out")) }

// timerWait returns PartitionHealth.TimerWait, or "" while the member has no partition.
func (s *alarmService) timerWait() string {
	if m := s.module.Load(); m != nil {
		for _, p := range m.Health().Partitions {
			return p.TimerWait
		}
	}
	return ""
}

// eraseCommitMetadata leaves the offset as a tool commits it: without the time of the stop.
func (s *alarmService) eraseCommitMetadata() {
	client, err := kgo.NewClient(s.Kafka()...)
	require.NoError(s.t, err)
	defer client.Close()

	admin := kadm.NewClient(client)
	groups, err := admin.ListGroups(context.Background())
	require.NoError(s.t, err)
	offsets := make(kadm.Offsets)
	offsets.AddOffset(s.Input(), 0, s.Committed(0), -1)
	require.NoError(s.t, admin.CommitAllOffsets(context.Background(), groups.Groups()[0], offsets))
}

// alarmVariants change how a test's service stores its state, or what its next owner knows.
var alarmVariants = map[string]struct{ hasStore, lacksMetadata bool }{
	"memory":                    {},
	"local store":               {hasStore: true},
	"memory, after a tool":      {lacksMetadata: true},
	"local store, after a tool": {hasStore: true, lacksMetadata: true},
}

func (s *alarmService) useStoreWithoutCache() {
	s.options = append(s.options, persistence.LocalStore(store.Memory(0)))
}

func TestRecoveredTimersWaitForTheEventsOfTheDowntime(t *testing.T) {
	for name, variant := range alarmVariants {
		t.Run(name, func(t *testing.T) {
			withAlarms(t, func(s *alarmService) {
				if variant.hasStore {
					s.useStoreWithoutCache()
				}
				s.runUntilCommitted("punctual=set due 1m", "late=set due 1m", "silent=set due 1m", "busy=ttl 1m", "idle=ttl 1m")
				if variant.lacksMetadata {
					s.eraseCommitMetadata()
				}

				// The catch-up takes longer than the timers had left, and other producers' clocks are wrong.
				time.Sleep(30 * time.Second)
				fromTheFuture := keyed("other", "work 1ms")
				fromTheFuture.Timestamp = time.Now().Add(time.Hour)
				s.Produce(fromTheFuture)
				for _, slow := range events(slices.Repeat([]string{"other=work 10s"}, 12)...) {
					if !variant.lacksMetadata { // without the metadata, only timestamps can show lag
						slow.Timestamp = time.Now().Add(-time.Hour)
					}
					s.Produce(slow)
				}
				s.Produce(events("punctual=cancel due", "busy=ttl 1h")...)
				time.Sleep(time.Minute) // the timers become due during the downtime
				s.Produce(events("late=cancel due", "idle=ttl 1h")...)

				s.start()
				s.Eventually("Health explains the wait", func() bool { return strings.Contains(s.timerWait(), "waiting for the backlog") })
				require.NoError(t, s.module.Load().Health().Ready())
				time.Sleep(2*time.Minute + 5*time.Second)

				require.Equal(t, []string{"late due after 1", "silent due after 1"}, s.fired())
				require.Equal(t, "2", s.State()["busy"])
				require.Equal(t, "1", s.State()["idle"])
				require.Empty(t, s.timerWait())
			})
		})
	}
}

// The second owner finds a backlog that is older than the first owner's last commit, as in a service that lags.
func TestRecoveredTimersKeepWaitingAfterASecondTakeover(t *testing.T) {
	tier.Long(t)
	withAlarms(t, func(s *alarmService) {
		s.runUntilCommitted("a=set due 50s", "b=set due 50s")
		s.Produce(events("a=work 1ms")...)
		s.Produce(events(slices.Repeat([]string{"other=work 1s"}, 60)...)...)
		s.Produce(events("a=cancel due")...)
		time.Sleep(45 * time.Second)

		s.start()
		time.Sleep(5 * time.Second) // the timers become due about now
		s.member.Crash()
		s.start()
		time.Sleep(90 * time.Second)
		require.Equal(t, []string{"b due after 1"}, s.fired())
	})
}

// The key's cancellation is folded but not written, while other keys commit until its timer is overdue.
func TestARecoveredTimerWaitsForAReplayedEvent(t *testing.T) {
	withAlarms(t, func(s *alarmService) {
		s.runUntilCommitted("a=set due 20s", "b=set due 30s")
		s.spec.Persist = flow.Every(time.Hour)
		s.start()
		s.Produce(events("other=work 1s", "a=cancel due")...)
		time.Sleep(40 * time.Second)
		require.Equal(t, []string{"b due after 1"}, s.fired())

		s.member.Crash()
		s.start()
		time.Sleep(30 * time.Second)
		require.Equal(t, []string{"b due after 1"}, s.fired())
	})
}

// Only the first of so many timers is in the key's list, and each of the others appears there as if it were new.
func TestAllOfAKeysManyRecoveredTimersWait(t *testing.T) {
	withAlarms(t, func(s *alarmService) {
		s.spec.Collections = []flow.Collection{flow.TimerRecords()}
		var set, cancel []string
		for i := range 200 {
			set = append(set, fmt.Sprintf("a=set t%d %dms", i, 30_000+i))
			cancel = append(cancel, fmt.Sprintf("a=cancel t%d", i))
		}
		s.runUntilCommitted(set...)
		s.Produce(events(cancel[:199]...)...)
		time.Sleep(time.Minute)

		s.start()
		time.Sleep(10 * time.Second)
		require.Equal(t, []string{"a t199 after 399"}, s.fired())
	})
}

// The key returns to the cache with a snapshot of the new owner, which still has the recovered timer.
func TestARecoveredTimerWaitsAfterItsKeyHasLeftTheCache(t *testing.T) {
	withAlarms(t, func(s *alarmService) {
		s.useStoreWithoutCache()
		s.runUntilCommitted("a=set due 1m")
		s.Produce(events(slices.Repeat([]string{"a=work 1s", "b=work 1s", "c=work 1s"}, 10)...)...)
		s.Produce(events("a=cancel due")...)
		time.Sleep(50 * time.Second)

		s.start()
		s.Settle(s.member)
		require.Equal(t, "12", s.State()["a"])
		require.Empty(t, s.fired())
	})
}

// A timer flushes a key's events after two seconds, in which about ten of them are folded.
func TestNewTimersFireDuringTheCatchUp(t *testing.T) {
	for name, hasStore := range map[string]bool{"memory": false, "local store": true} {
		t.Run(name, func(t *testing.T) {
			withAlarms(t, func(s *alarmService) {
				if hasStore {
					s.useStoreWithoutCache()
				}
				s.runUntilCommitted("waiting=set due 1m")
				s.Produce(events(slices.Repeat([]string{"a=keep flush 2s,work 100ms", "other=work 100ms"}, 100)...)...)
				time.Sleep(2 * time.Minute)

				s.start()
				time.Sleep(15 * time.Second)
				require.NotEmpty(t, s.timerWait())
				flushes := s.fired()
				require.GreaterOrEqual(t, len(flushes), 5)
				require.Subset(t, []string{"a flush after 10", "a flush after 11"}, flushes)
			})
		})
	}
}

// The flush timer is recovered by then, like the timer that keeps waiting.
func TestABusyKeyIsFlushedAfterASecondTakeover(t *testing.T) {
	tier.Long(t)
	withAlarms(t, func(s *alarmService) {
		s.runUntilCommitted("waiting=set due 1m")
		s.Produce(events(slices.Repeat([]string{"a=keep flush 3s,work 500ms"}, 120)...)...)
		s.Produce(events("waiting=cancel due")...)
		time.Sleep(2 * time.Minute)

		for range 2 {
			s.start()
			time.Sleep(2 * time.Second)
			require.NoError(t, s.member.Stop())
		}
		s.start()
		time.Sleep(20 * time.Second)
		require.GreaterOrEqual(t, len(s.fired()), 4)

		s.Settle(s.member)
		require.NotContains(t, s.fired(), "waiting due after 1")
	})
}

// All timers of a key with so many count as recovered, and one of them is always due.
func TestABoundedRunEndsAlthoughRecoveredTimersAreSetAgain(t *testing.T) {
	tier.Long(t)
	withAlarms(t, func(s *alarmService) {
		var set []string
		for i := range 200 {
			set = append(set, fmt.Sprintf("a=set t%d 30s", i))
		}
		s.runUntilCommitted(set...)
		time.Sleep(time.Minute)

		s.spec.Timer = func(ctx context.Context, k *flow.Key[int], name string) error {
			k.SetTimer(name, k.Now().Add(time.Second))
			return sleepCtx(ctx, 100*time.Millisecond)
		}
		s.spec.Bounded = true
		s.start()
		require.NoError(t, s.member.Wait())
	})
}

// The backlog takes five minutes. One timer's key has events in it, and the other's has none.
func TestARestartOfALaggingServiceDelaysItsTimersOnlyBriefly(t *testing.T) {
	tier.Long(t)
	for name, variant := range alarmVariants {
		t.Run(name, func(t *testing.T) {
			withAlarms(t, func(s *alarmService) {
				if variant.hasStore {
					s.useStoreWithoutCache()
				}
				s.Produce(events("busy=set flush 15s", "quiet=set flush 15s")...)
				time.Sleep(time.Second)
				s.Produce(events(slices.Repeat([]string{"busy=work 1s"}, 300)...)...)
				time.Sleep(time.Minute)

				s.start()
				time.Sleep(10 * time.Second)
				require.NoError(t, s.member.Stop())
				require.Empty(t, s.fired())
				if variant.lacksMetadata {
					s.eraseCommitMetadata()
				}

				s.start()
				time.Sleep(30 * time.Second)
				require.Len(t, s.fired(), 2)
			})
		})
	}
}

// awaitTimer waits until one more timer has fired, and returns how long that took.
func (s *alarmService) awaitTimer() time.Duration {
	began := time.Now()
	before := len(s.fired())
	s.Eventually("a timer fires", func() bool { return len(s.fired()) > before })
	return time.Since(began)
}

// end stops the member, or crashes it.
func (s *alarmService) end(crashes bool) {
	if crashes {
		s.member.Crash()
		return
	}
	require.NoError(s.t, s.member.Stop())
}

// requireNoTimerInCatchUp starts the next owner, and checks that no timer has fired when it has committed all events.
func (s *alarmService) requireNoTimerInCatchUp() {
	s.t.Helper()
	s.start()
	s.Settle(s.member)
	require.Empty(s.t, s.fired())
}

// A spare worker looks past the busy key's events, so they all leave the queue long before they begin. The burst takes 200 s, and the
// timer has 10 s left at the stop.
func TestARestartInABurstDelaysATimerOnlyBriefly(t *testing.T) {
	tier.Long(t)
	for name, variant := range map[string]struct {
		crashes     bool
		persist     flow.Persist
		otherEvents int // they are written during the restart
	}{
		"stop":                     {},
		"crash":                    {crashes: true},
		"stop with delayed writes": {persist: flow.Every(time.Minute)},
		"other keys overtake":      {otherEvents: 300},
	} {
		t.Run(name, func(t *testing.T) {
			withAlarms(t, func(s *alarmService) {
				s.spec.Workers = 3
				s.spec.Persist = variant.persist
				s.start()
				for range 3 { // a running service has committed its timers' clock
					s.Produce(events("waiting=set due 1h")...)
					time.Sleep(61 * time.Second) // longer than the interval of the delayed writes
				}

				s.Produce(events("busy=set flush 40s")...)
				time.Sleep(time.Second) // the burst is newer than the timer
				s.Produce(events(slices.Repeat([]string{"busy=work 1s", "other=work 1ms"}, 200)...)...)
				time.Sleep(29 * time.Second) // the timer has 10 s left
				s.end(variant.crashes)
				require.Empty(t, s.fired())

				s.Produce(events(slices.Repeat([]string{"other=work 1ms"}, variant.otherEvents)...)...)
				s.start()
				require.Less(t, s.awaitTimer(), 30*time.Second)
			})
		})
	}
}

// The rest of the backlog waits for its busy key at the crash, so no event is next.
func TestABusyKeyIsFlushedAfterACrashInTheCatchUp(t *testing.T) {
	tier.Long(t)
	withAlarms(t, func(s *alarmService) {
		s.spec.Workers = 3
		s.runUntilCommitted("waiting=set due 1h")
		time.Sleep(time.Second) // the backlog is newer than the stop
		s.Produce(events(slices.Repeat([]string{"a=keep flush 3s,work 470ms"}, 240)...)...)
		time.Sleep(2 * time.Minute)

		s.start()
		time.Sleep(12 * time.Second) // the key is flushed several times
		s.member.Crash()
		s.start()
		require.Less(t, s.awaitTimer(), 20*time.Second)
	})
}

// The timers are due just after the first short ownership, between two, and after the last. Each key has other events before its
// cancellation, which the last owner reaches only after its other work.
func TestShortLivedOwnersDoNotReleaseRecoveredTimers(t *testing.T) {
	tier.Long(t)
	for name, hasStore := range map[string]bool{"memory": false, "local store": true} {
		t.Run(name, func(t *testing.T) {
			withEachWorkers(t, func(s *alarmService) {
				if hasStore {
					s.useStoreWithoutCache()
				}
				s.runUntilCommitted("a=set due 15s", "b=set due 3m", "c=ttl 10m")
				time.Sleep(10 * time.Second) // downtime
				for range 2 {
					s.Produce(events("a=work 1ms", "b=work 1ms", "c=work 1ms")...)
					s.Produce(workOfOtherKeys(28)...)
				}
				s.Produce(events("a=cancel due", "b=cancel due", "c=ttl 1h")...)

				for range 4 {
					s.runBriefly()
					time.Sleep(2 * time.Minute) // the downtime between two restarts
				}
				time.Sleep(20 * time.Minute) // downtime
				s.requireNoTimerInCatchUp()
				require.Equal(s.t, "4", s.State()["c"])
			})
		})
	}
}

// The events of the downtime have timestamps from before the stop, so only their number shows that they are not lag.
func TestAShortLivedOwnerDoesNotTurnDowntimeIntoLag(t *testing.T) {
	tier.Long(t)
	withEachWorkers(t, func(s *alarmService) {
		s.runUntilCommitted("a=set due 5s")
		for _, event := range workOfOtherKeys(55) {
			event.Timestamp = time.Now().Add(-time.Hour)
			s.Produce(event)
		}
		s.Produce(events("a=cancel due")...)
		time.Sleep(time.Minute) // downtime

		s.runBriefly()
		s.requireNoTimerInCatchUp()
	})
}

// The second owner folds the whole backlog, but commits only the output of another timer.
func TestACatchUpThatWasNotCommittedDoesNotCountAsLag(t *testing.T) {
	tier.Long(t)
	withEachWorkers(t, func(s *alarmService) {
		s.runUntilCommitted("a=set due 10s", "b=set due 1m")
		time.Sleep(time.Second) // the backlog is newer than the stop
		s.Produce(workOfOtherKeys(90)...)
		s.Produce(events("a=cancel due")...)
		time.Sleep(time.Minute) // downtime

		s.spec.Persist = flow.Every(time.Hour)
		s.start()
		time.Sleep(100 * time.Second) // the catch-up ends
		s.member.Crash()

		s.start()
		time.Sleep(100 * time.Second) // and so does its replay
		require.Equal(s.t, []string{"b due after 1"}, s.fired())
	})
}

// The second owner sets the timer, which has 5 s left when the partition moves. The rest of the backlog takes over a minute.
func TestATimerFromACatchUpFiresAfterAMove(t *testing.T) {
	tier.Long(t)
	for name, variant := range map[string]struct{ hasStore, followsFailedStart bool }{
		"a key without further events": {},
		"after a failed start":         {followsFailedStart: true},
		"a busy key in a local store":  {hasStore: true},
	} {
		t.Run(name, func(t *testing.T) {
			withEachWorkers(t, func(s *alarmService) {
				if variant.hasStore {
					s.useStoreWithoutCache()
				}
				s.runUntilCommitted("overdue=set due 1m", "distant=set due 24h")
				time.Sleep(time.Second) // the backlog is newer than the stop
				if variant.followsFailedStart {
					s.Produce(events("other0=work 1s", "other0=work 1s", "other0=work 1s")...)
					s.Produce(workOfOtherKeys(10)...)
					s.runBriefly()
				}
				s.Produce(events("a=set flush 15s")...)
				for range 30 {
					s.Produce(workOfOtherKeys(10)...)
					if variant.hasStore {
						s.Produce(events("a=skip")...)
					}
				}
				s.Produce(events("overdue=cancel due")...)
				time.Sleep(10 * time.Minute) // downtime

				s.start()
				s.Eventually("the timer is committed", func() bool { return s.State()["a"] == "1" })
				time.Sleep(10 * time.Second) // the catch-up goes on, but the timer is not due yet
				require.NoError(s.t, s.member.Stop())
				require.Empty(s.t, s.fired())

				time.Sleep(time.Minute) // downtime
				s.start()
				waited := s.awaitTimer()
				require.Greater(s.t, waited, 10*time.Second, "the downtime must not count")
				require.Less(s.t, waited, 30*time.Second)
			})
		})
	}
}

// The short-lived owner removes the key's first timer. That exposes one which is due 5 s after its takeover, like a timer of its own.
func TestATimerBehindAnOverdueOneIsNotTakenForANewOne(t *testing.T) {
	tier.Long(t)
	for name, variant := range map[string]struct {
		byTick      bool
		laterTimers int
	}{
		"an event":    {},
		"a tick":      {byTick: true},
		"many timers": {laterTimers: 200},
	} {
		t.Run(name, func(t *testing.T) {
			withEachWorkers(t, func(s *alarmService) {
				s.useStoreWithoutCache()
				s.spec.Collections = []flow.Collection{flow.TimerRecords()}
				set := "a=set first 30s,set second 65s"
				for i := range variant.laterTimers {
					set += fmt.Sprintf(",set later%d 24h", i)
				}
				s.runUntilCommitted(set)
				time.Sleep(time.Second) // the backlog is newer than the stop
				if !variant.byTick {
					s.Produce(events("a=cancel first")...)
				}
				s.Produce(workOfOtherKeys(55)...)
				s.Produce(events("a=work 1ms", "a=cancel second")...)
				time.Sleep(59 * time.Second) // downtime

				if variant.byTick {
					s.crashAfterTick(func(k *flow.Key[int]) { k.CancelTimer("first") })
					s.useStoreWithoutCache() // the crashed member keeps its store open
				} else {
					s.runBriefly()
				}
				time.Sleep(time.Minute) // downtime
				s.requireNoTimerInCatchUp()
			})
		})
	}
}

// crashAfterTick starts a member, and crashes it when one tick has visited all keys and committed.
func (s *alarmService) crashAfterTick(visit func(k *flow.Key[int])) {
	s.spec.TickEvery = 1500 * time.Millisecond
	s.spec.Tick = func(_ context.Context, tick *flow.Tick[int]) error {
		return tick.Each(func(k *flow.Key[int]) error {
			visit(k)
			k.State = 100
			return nil
		})
	}
	s.start()
	s.Eventually("the tick is committed", func() bool { return s.State()["a"] == "100" })
	s.member.Crash()

	s.spec.TickEvery = 0
	s.spec.Tick = nil
}

// The other keys' events arrive during the slow call, and take over a minute. The timer has 10 s left at the stop.
func TestASlowCallDoesNotTurnLagIntoDowntime(t *testing.T) {
	tier.Long(t)
	withEachWorkers(t, func(s *alarmService) {
		s.start()
		s.Produce(events("quiet=set flush 40s")...)
		s.Settle(s.member)
		s.Produce(events("slow=work 45s")...)
		time.Sleep(time.Second) // the call is running
		s.Produce(workOfOtherKeys(300)...)
		time.Sleep(29 * time.Second) // the backlog builds up behind the slow call
		_ = s.member.Stop()          // it reports that it has given up on the slow call
		require.Empty(s.t, s.fired())

		limit := 30 * time.Second
		if s.spec.Workers == 1 { // no timer could fire during the call, so their clock continues from its start
			limit = 55 * time.Second
		}
		s.start()
		require.Less(s.t, s.awaitTimer(), limit)
	})
}

// The fold's database is down from before the stop until after the timer is due. The cancellation was waiting at the stop, like lag.
func TestAnOutageAroundARestartDoesNotCountAsLag(t *testing.T) {
	withAlarms(t, func(s *alarmService) {
		repairedAt := time.Now().Add(4 * time.Minute)
		s.spec.Fold = func(ctx context.Context, k *flow.Key[int], event *kgo.Record) error {
			if string(event.Key) == "other" {
				if err := sleepCtx(ctx, time.Until(repairedAt)); err != nil {
					return err
				}
			}
			return runAlarmCommands(ctx, k, event)
		}
		s.start()
		s.Produce(events("a=set due 1m")...)
		s.Settle(s.member)
		s.Produce(events("other=work 1ms", "other=work 1ms", "other=work 1ms", "a=cancel due")...)
		time.Sleep(30 * time.Second) // the timer has 30 s left
		_ = s.member.Stop()          // it reports that it has given up on the blocked call

		s.start()
		time.Sleep(time.Until(repairedAt)) // the outage goes on after the restart
		s.Settle(s.member)
		require.Empty(t, s.fired())
	})
}

// The service is always 60 s behind, and moves every 25 s, so no owner finishes its own backlog. The third owner commits the first
// one's backlog after 10 s.
func TestATimerWaitsOnlyForTheBacklogOfTheFirstTakeoverAfterItWasDue(t *testing.T) {
	tier.Long(t)
	for name, topics := range map[string][]string{"one input": {""}, "two inputs": {"", "second"}, "an empty input": {"second"}} {
		t.Run(name, func(t *testing.T) {
			withAlarms(t, func(s *alarmService) {
				if slices.Contains(topics, "second") {
					s.CreateInput("second")
					s.CreateInput("empty")
				}
				produceWork := func(seconds int) {
					for i, event := range workOfOtherKeys(seconds) {
						event.Topic = topics[i%len(topics)]
						s.Produce(event)
						time.Sleep(time.Second) // the pace of the traffic
					}
				}
				s.runUntilCommitted("a=set due 30s", "b=set due 70s")
				time.Sleep(time.Second) // the backlog is newer than the stop
				produceWork(60)

				for range 2 {
					s.start()
					produceWork(25)
					require.NoError(t, s.member.Stop())
				}
				require.Empty(t, s.fired())

				s.start()
				produceWork(25)
				require.Equal(t, []string{"a due after 1"}, s.fired(), "b was not due at the first takeover")
				require.NoError(t, s.member.Stop())

				for range 2 { // the backlog of the third takeover is committed after 60 s
					s.start()
					produceWork(25)
					require.NoError(t, s.member.Stop())
				}
				require.Equal(t, []string{"a due after 1", "b due after 1"}, s.fired())
			})
		})
	}
}

// The short-lived owners commit the backlog of one input, and only a part of the other's.
func TestARecoveredTimerWaitsForTheBacklogOfEachInput(t *testing.T) {
	tier.Long(t)
	for name, topics := range map[string]struct{ short, long string }{"primary": {short: "second"}, "secondary": {long: "second"}} {
		t.Run(name, func(t *testing.T) {
			withAlarms(t, func(s *alarmService) {
				s.CreateInput("second")
				s.runUntilCommitted("a=set due 30s")
				time.Sleep(time.Second) // the backlog is newer than the stop
				s.Produce(&kgo.Record{Topic: topics.short, Key: []byte("other"), Value: []byte("work 1ms")})
				time.Sleep(time.Second) // that event is the oldest
				for _, event := range append(workOfOtherKeys(40), keyed("a", "cancel due")) {
					event.Topic = topics.long
					s.Produce(event)
				}
				time.Sleep(time.Minute) // downtime

				for range 2 {
					s.start()
					time.Sleep(10 * time.Second) // a quarter of the backlog
					require.NoError(t, s.member.Stop())
				}
				s.requireNoTimerInCatchUp()
			})
		})
	}
}

// The cancellation is the backlog's last event, and fails. The offsets of the skipped events before it are committed afterwards.
func TestARecoveredTimerWaitsForTheEventThatStoppedTheFlow(t *testing.T) {
	withEachWorkers(t, func(s *alarmService) {
		s.runUntilCommitted("a=set due 30s")
		s.Produce(events("other=work 100ms,skip", "other=work 100ms,skip", "a=work 500ms,cancel due")...)
		time.Sleep(time.Minute) // downtime

		s.spec.Fold = func(ctx context.Context, k *flow.Key[int], event *kgo.Record) error {
			err := runAlarmCommands(ctx, k, event)
			if string(event.Key) == "a" {
				return errors.New("a bug")
			}
			return err
		}
		s.options = append(s.options, persistence.CommitInterval(5*time.Second))
		s.start()
		require.ErrorContains(s.t, s.member.Wait(), "a bug")

		s.spec.Fold = runAlarmCommands
		s.requireNoTimerInCatchUp()
	})
}

// The cancellation has begun before the timer is due, and is still being retried at the end, while another key commits.
func TestARecoveredTimerWaitsForAnUnfinishedEvent(t *testing.T) {
	tier.Long(t)
	for name, crashes := range map[string]bool{"stop": false, "crash": true} {
		t.Run(name, func(t *testing.T) {
			withAlarms(t, func(s *alarmService) {
				s.spec.Workers = 3
				s.spec.Poison = flow.DeadLetters("dead") // with Stop, a transient error would end the ownership
				s.spec.Fold = func(ctx context.Context, k *flow.Key[int], event *kgo.Record) error {
					if string(event.Value) == "cancel due" {
						return fmt.Errorf("a dependency is down: %w", persistence.ErrTransient)
					}
					return runAlarmCommands(ctx, k, event)
				}
				s.start()
				s.Produce(events("a=set due 10s", "a=cancel due")...)
				s.Produce(events(slices.Repeat([]string{"other=work 1s"}, 30)...)...)
				time.Sleep(20 * time.Second) // the timer becomes overdue
				s.end(crashes)

				s.spec.Fold = runAlarmCommands
				s.requireNoTimerInCatchUp()
			})
		})
	}
}

// The stop waits 1.8 s for another key's call. The cancellation is written in that time, and the timer becomes due after it.
func TestARecoveredTimerWaitsForAnEventThatArrivedDuringTheStop(t *testing.T) {
	withAlarms(t, func(s *alarmService) {
		s.spec.Workers = 3
		s.start()
		s.Produce(events("a=set due 10s")...)
		s.Settle(s.member)
		time.Sleep(8500 * time.Millisecond) // the timer has 1.5 s left
		s.Produce(events("other=work 1800ms")...)
		time.Sleep(100 * time.Millisecond) // the call is running

		stopped := make(chan error, 1)
		go func() { stopped <- s.member.Stop() }()
		time.Sleep(200 * time.Millisecond) // the stop is waiting, and begins no more calls
		s.Produce(events("a=cancel due")...)
		require.NoError(t, <-stopped)

		s.requireNoTimerInCatchUp()
	})
}

// The service gets 3 s of work a second, and the brokers reject an output every 20 s. The timer has 10 s left at the stop.
func TestRollbacksInALaggingServiceDoNotDelayItsTimers(t *testing.T) {
	tier.Long(t)
	withAlarms(t, func(s *alarmService) {
		s.spec.Poison = flow.DeadLetters("dead")
		s.spec.Fold = func(ctx context.Context, k *flow.Key[int], event *kgo.Record) error {
			if string(event.Value) == "oversized" {
				k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 3<<20)})
				return nil
			}
			return runAlarmCommands(ctx, k, event)
		}
		s.start()
		s.Produce(events("quiet=set flush 130s")...)
		for second := range 120 {
			if second%20 == 10 {
				s.Produce(keyed(fmt.Sprint("bad", second), "oversized"))
			}
			s.Produce(events("x=work 1s", "y=work 1s", "z=work 1s")...)
			time.Sleep(time.Second) // the pace of the traffic
		}
		require.NoError(t, s.member.Stop())
		require.Len(t, s.Read("dead"), 2)

		s.start()
		require.Less(t, s.awaitTimer(), 30*time.Second)
	})
}

// The cancellation is collected, and its encoding hangs. The offset of an earlier event commits meanwhile.
func TestARecoveredTimerWaitsForAnEventWhoseWriteWasNotSent(t *testing.T) {
	withAlarms(t, func(s *alarmService) {
		working := s.spec.Codec
		encode := func(count int) ([]byte, error) {
			if count == 2 {
				time.Sleep(70 * time.Second)
			}
			return working.Encode(count)
		}
		s.spec.Codec = flow.NewCodec(working.ID(), 1, encode, func(data []byte) (int, error) { return working.Decode(data, 1) })
		s.spec.Persist = flow.Every(3 * time.Second)
		s.options = append(s.options, persistence.CommitInterval(5*time.Second))

		s.start()
		time.Sleep(time.Second) // the cancellation then arrives between two writes, and the timer is due before the next
		s.Produce(events("a=set due 60500ms")...)
		time.Sleep(time.Minute) // the timer has half a second left
		s.Produce(events("other=skip")...)
		time.Sleep(20 * time.Millisecond) // the events arrive in separate polls
		s.Produce(events("a=cancel due")...)
		time.Sleep(69 * time.Second) // the encoding still hangs
		require.EqualValues(t, 2, s.Committed(0))
		s.member.Crash()

		s.spec.Codec = working
		s.requireNoTimerInCatchUp()
	})
}

// The timer's key has 20 s of the backlog to itself.
func TestHealthExplainsTheWaitOfABusyKeysTimer(t *testing.T) {
	withAlarms(t, func(s *alarmService) {
		s.spec.Workers = 3
		s.runUntilCommitted("a=set due 30s")
		s.Produce(events(slices.Repeat([]string{"a=work 1s"}, 20)...)...)
		time.Sleep(time.Minute)

		s.start()
		s.Eventually("the catch-up has begun", func() bool { return s.Committed(0) > 5 })
		require.Contains(t, s.timerWait(), "waiting for the backlog")
	})
}

func TestRecoveredTimersDoNotWaitForRecordsThatAreNoEvents(t *testing.T) {
	for name, end := range map[string]func(*kgo.Client) error{
		"committed": func(c *kgo.Client) error { return c.EndTransaction(context.Background(), kgo.TryCommit) },
		"aborted":   func(c *kgo.Client) error { return c.EndTransaction(context.Background(), kgo.TryAbort) },
		"open":      func(*kgo.Client) error { return nil },
	} {
		t.Run(name, func(t *testing.T) {
			withAlarms(t, func(s *alarmService) {
				s.CreateInput("empty")
				s.runUntilCommitted("a=set due 30s")

				producer, err := kgo.NewClient(append(s.Kafka(), kgo.TransactionalID("producer"), kgo.TransactionTimeout(10*time.Minute))...)
				require.NoError(t, err)
				defer producer.Close()
				require.NoError(t, producer.BeginTransaction())
				event := &kgo.Record{Topic: s.Input(), Key: []byte("other"), Value: []byte("work 1ms")}
				require.NoError(t, producer.ProduceSync(context.Background(), event).FirstErr())
				require.NoError(t, end(producer))
				time.Sleep(time.Minute)

				s.start()
				time.Sleep(5 * time.Second)
				require.NoError(t, producer.EndTransaction(context.Background(), kgo.TryAbort)) // Read waits for an open transaction
				require.Equal(t, []string{"a due after 1"}, s.fired())
			})
		})
	}
}

func TestAStuckBacklogHoldsTimersForFiveMinutes(t *testing.T) {
	tier.Long(t)
	withAlarms(t, func(s *alarmService) {
		s.spec.Workers = 4
		s.spec.MaxInFlight = 2
		s.runUntilCommitted("a=set due 30s")

		// The events behind the stuck one are more than a few polls return.
		s.Produce(events("stuck=work 24h")...)
		for range 16 {
			incompressible := make([]byte, 512<<10)
			_, _ = rand.Read(incompressible) // it never fails
			s.Produce(keyed("stuck", string(incompressible)))
		}
		time.Sleep(time.Minute)

		s.start()
		time.Sleep(4*time.Minute + 50*time.Second)
		require.Empty(t, s.fired())
		time.Sleep(20 * time.Second)
		require.Equal(t, []string{"a due after 1"}, s.fired())
	})
}

func TestAStuckKeyHoldsOnlyItsOwnTimersOnceTheBacklogIsRead(t *testing.T) {
	withAlarms(t, func(s *alarmService) {
		s.spec.Workers = 4
		s.runUntilCommitted("a=set due 30s", "stuck=set due 30s")
		s.Produce(events("stuck=work 20s", "stuck=cancel due")...)
		time.Sleep(time.Minute)

		s.start()
		time.Sleep(5 * time.Second)
		require.Equal(t, []string{"a due after 1"}, s.fired())
		s.Settle(s.member)
		require.Equal(t, []string{"a due after 1"}, s.fired())
	})
}

func TestABoundedRunFiresTheTimersThatHaveWaitedForItsInput(t *testing.T) {
	withAlarms(t, func(s *alarmService) {
		s.runUntilCommitted("a=set due 30s", "b=set due 31s", "c=set due 32s", "d=set due 33s", "e=set due 1h")
		s.Produce(events("other=work 1s", "a=cancel due")...)
		time.Sleep(time.Minute)

		emit := s.spec.Timer
		s.spec.Timer = func(ctx context.Context, k *flow.Key[int], name string) error {
			time.Sleep(5 * time.Second) // so that the input is committed long before the last timer fires
			return emit(ctx, k, name)
		}
		s.spec.Bounded = true
		s.start()
		require.NoError(t, s.member.Wait())
		require.Equal(t, []string{"b due after 1", "c due after 1", "d due after 1"}, s.fired())
	})
}
