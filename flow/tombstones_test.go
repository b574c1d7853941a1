package flow_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

// This file tests tombstones that a stuck key keeps the offset from passing. Its waits are in virtual time.

const tombstoneRetention = 20 * time.Minute

// stuckService is a flow in which the key "stuck" retries until it is repaired. It emits each event, and "delete" deletes the key.
type stuckService struct {
	*persistencetest.Cluster
	isRepaired atomic.Bool

	mu  sync.Mutex
	log bytes.Buffer
}

func (s *stuckService) Write(line []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.log.Write(line)
}

func (s *stuckService) warnsOfExpiry() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return strings.Contains(s.log.String(), "may have expired")
}

func (s *stuckService) start(more ...persistence.Option) *persistencetest.Member {
	spec := appendingSpec(func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
		if string(e.Key) == "stuck" && !s.isRepaired.Load() {
			return persistence.ErrTransient
		}
		if string(e.Value) == "delete" {
			k.Delete()
		}
		return nil
	})
	quiet := persistence.Kafka(kgo.HeartbeatInterval(time.Minute), kgo.SessionTimeout(4*time.Minute)) // fewer requests in the long waits
	return s.Start(service(spec, append(more, quiet, persistence.Logger(slog.New(slog.NewTextHandler(s, nil))))...))
}

// withStuckKey runs a test whose first member has stopped, with two deleted keys behind the stuck one. It has created "back" again.
func withStuckKey(t *testing.T, test func(s *stuckService), options ...persistence.Option) {
	bubble(t, func(c *persistencetest.Cluster) {
		s := &stuckService{Cluster: c}
		m := s.start(options...)
		c.Produce(events("stuck=1", "gone=1", "gone=delete", "back=delete", "back=2")...)
		c.Eventually("the other keys are done", func() bool { return len(c.Read("out")) == 4 })
		require.NoError(t, m.Stop())

		keepTombstonesFor(t, c, tombstoneRetention)
		test(s)
	})
}

func keepTombstonesFor(t *testing.T, c *persistencetest.Cluster, retention time.Duration) {
	client := admin(t, c)
	defer client.Close()
	setting := kadm.AlterConfig{Name: "delete.retention.ms", Value: new(fmt.Sprint(retention.Milliseconds()))}
	_, err := client.AlterTopicConfigs(context.Background(), []kadm.AlterConfig{setting}, c.Snapshots())
	require.NoError(t, err)
}

func TestATombstoneThatTheOffsetHasNotPassedDoesNotExpire(t *testing.T) {
	tier.Long(t)
	for name, options := range map[string][]persistence.Option{
		"in memory":   nil,
		"local store": {persistence.LocalStore(store.Memory(0))},
	} {
		t.Run(name, func(t *testing.T) {
			withStuckKey(t, func(s *stuckService) {
				// This owner inherits one tombstone, and writes another.
				m := s.start(options...)
				s.Produce(events("later=1", "later=delete")...)
				for range 3 {
					time.Sleep(tombstoneRetention / 2)
					s.Produce(events("other=1")...) // the cleaner spares the end of the log
				}
				s.Eventually("the other keys are done", func() bool { return len(s.Read("out")) == 9 })
				require.NoError(t, m.Stop())

				s.isRepaired.Store(true)
				m = s.start()
				s.Settle(m)
				require.Len(t, s.Read("out"), 10, "only the stuck event is folded")
				require.Equal(t, map[string]string{"stuck": `"1"`, "back": `"2"`, "other": `"111"`}, s.State())
				require.False(t, s.warnsOfExpiry())

				// Once the offset has passed them, the tombstones are left to expire.
				time.Sleep(tombstoneRetention + time.Minute)
				for _, r := range s.Read(s.Snapshots()) {
					require.False(t, r.Value == nil && time.Since(r.Timestamp) < tombstoneRetention, "key %s is renewed", r.Key)
				}
			})
		})
	}
}

// A renewal lies beyond the recovery's target, and would let the cleaner remove the tombstone that the recovery has yet to read.
func TestNoTombstoneIsRenewedDuringARecovery(t *testing.T) {
	withStuckKey(t, func(s *stuckService) {
		time.Sleep(tombstoneRetention / 2) // so that the tombstone is due

		endOfLog := func() int64 {
			snapshots := s.Read(s.Snapshots())
			return snapshots[len(snapshots)-1].Offset
		}
		before := endOfLog()
		recovering := make(chan struct{})
		resume := make(chan struct{})
		s.start(persistence.WithTrace(persistence.Trace{RecoveryStarted: func(persistence.RecoveryInfo) {
			close(recovering)
			<-resume
		}}))

		<-recovering
		time.Sleep(20 * time.Second)
		during := endOfLog()
		close(resume)
		require.Equal(t, before, during)
		s.Eventually("the tombstone is renewed", func() bool { return endOfLog() > before })
	})
}

func TestAnExpiredTombstoneIsAMismatch(t *testing.T) {
	tier.Long(t)
	outputsAfter := map[persistence.Choice]int{persistence.Accept: 7, persistence.Rebuild: 9}
	for choice, outputs := range outputsAfter {
		for name, options := range map[string][]persistence.Option{
			"in memory":         nil,
			"empty local store": {persistence.LocalStore(store.Memory(0))},
		} {
			t.Run(choice.String()+"/"+name, func(t *testing.T) {
				with := func(c persistence.Choice) []persistence.Option {
					return append(options, persistence.OnMismatch(persistence.TombstonesExpired, c))
				}
				withStuckKey(t, func(s *stuckService) {
					time.Sleep(3 * tombstoneRetention)
					s.isRepaired.Store(true)
					require.ErrorIs(t, s.start(options...).Wait(), persistence.TombstonesExpired)

					var refusals atomic.Int32
					trace := persistence.WithTrace(persistence.Trace{Mismatch: func(persistence.MismatchInfo) { refusals.Add(1) }})
					m := s.start(append(with(persistence.Refuse), trace)...)
					time.Sleep(30 * time.Second)
					require.NoError(t, m.Stop())
					require.EqualValues(t, 1, refusals.Load(), "the checks in between start no takeover")

					// Neither a restart nor a longer retention clears the mismatch.
					keepTombstonesFor(t, s.Cluster, 100*tombstoneRetention)
					require.ErrorIs(t, s.start(options...).Wait(), persistence.TombstonesExpired)
					require.Len(t, s.Read("out"), 4)

					m = s.start(with(choice)...)
					s.Settle(m)
					require.NoError(t, m.Stop())
					s.Produce(events("back=3")...)
					s.Settle(s.start(options...))
					require.Len(t, s.Read("out"), outputs+1)
					require.Equal(t, map[string]string{"stuck": `"1"`, "back": `"23"`}, s.State())
				})
			})
		}
	}
}

func TestALocalCopyRestoresATombstoneThatTheLogHasLost(t *testing.T) {
	local := persistence.LocalStore(store.Memory(0))
	bubble(t, func(c *persistencetest.Cluster) {
		s := &stuckService{Cluster: c}

		// Unlike Kafka's cleaner, the cleaner of kfake moves the log start to the first remaining batch, and a copy drops
		// its rows below the log start. This key keeps the log start below the tombstone.
		s.process(t, "first=1")

		m := s.start(local)
		s.Produce(events("stuck=1", "gone=1", "gone=delete")...)
		s.Eventually("the key is deleted", func() bool { return len(s.Read("out")) == 3 })
		time.Sleep(2 * time.Second) // the copy gets the tombstone with its next fetch, for which Stop does not wait
		require.NoError(t, m.Stop())

		keepTombstonesFor(t, c, tombstoneRetention)
		time.Sleep(3 * tombstoneRetention)
		require.ErrorIs(t, s.start().Wait(), persistence.TombstonesExpired)

		m = s.start(local)
		s.Eventually("the tombstone is in the log again", func() bool { return len(s.Read(s.Snapshots())) == 2 })
		require.NoError(t, m.Stop())

		s.isRepaired.Store(true)
		s.Settle(s.start())
		require.Len(t, s.Read("out"), 4)
	})
}

func TestALongStopIsNoMismatchIfTheDeletedKeysExistAgain(t *testing.T) {
	withStuckKey(t, func(s *stuckService) {
		m := s.start()
		s.Produce(events("gone=3")...)
		s.Eventually("the key exists again", func() bool { return len(s.Read("out")) == 5 })
		require.NoError(t, m.Stop())
		time.Sleep(3 * tombstoneRetention)

		s.isRepaired.Store(true)
		s.Settle(s.start())
		require.Len(t, s.Read("out"), 6)
		require.False(t, s.warnsOfExpiry())
	})
}

func TestATombstoneThatExpiresAfterTheTakeoverIsAMismatch(t *testing.T) {
	tier.Long(t)
	withStuckKey(t, func(s *stuckService) {
		s.isRepaired.Store(true)
		var isDelayed atomic.Bool
		m := s.start(persistence.WithTrace(persistence.Trace{RecoveryStarted: func(persistence.RecoveryInfo) {
			if !isDelayed.Swap(true) {
				time.Sleep(3 * tombstoneRetention)
			}
		}}))

		time.Sleep(3 * tombstoneRetention)
		require.ErrorIs(t, m.Wait(), persistence.TombstonesExpired)
		require.Len(t, s.Read("out"), 4)
	})
}

func TestAnInspectionShowsExpiredTombstones(t *testing.T) {
	withStuckKey(t, func(s *stuckService) {
		client, err := kgo.NewClient(s.Kafka()...)
		require.NoError(t, err)
		defer client.Close()
		admin := kadm.NewClient(client)
		groups, err := admin.ListGroups(context.Background())
		require.NoError(t, err)
		group := groups.Groups()[0]
		inspect := func() inspect.Result {
			found, err := inspect.Service{Client: client, Group: group, Input: s.Input(), Snapshots: s.Snapshots()}.Inspect(context.Background())
			require.NoError(t, err)
			return found[0]
		}

		require.Empty(t, kit.Mismatches(inspect()))
		time.Sleep(3 * tombstoneRetention)
		found := inspect()
		require.Equal(t, []persistence.Mismatch{persistence.TombstonesExpired}, kit.Mismatches(found))
	})
}

// process lets a member fold one more event, and stops it.
func (s *stuckService) process(t *testing.T, event string) {
	outputs := len(s.Read("out"))
	m := s.start()
	s.Produce(events(event)...)
	s.Eventually("the event is folded", func() bool { return len(s.Read("out")) > outputs })
	require.NoError(t, m.Stop())
}

func TestACommitWithoutCountsIsAMismatchOnlyIfATombstoneIsCertainlyLost(t *testing.T) {
	tier.Long(t)
	for lastEvent, isLost := range map[string]bool{"back=delete": true, "gone=3": false} {
		withStuckKey(t, func(s *stuckService) {
			s.process(t, lastEvent)

			// A stored commit may declare tombstones although its transaction has replaced the last of them.
			client := admin(t, s.Cluster)
			defer client.Close()
			groups, err := client.ListGroups(context.Background())
			require.NoError(t, err)
			committed, err := client.FetchOffsets(context.Background(), groups.Groups()[0])
			require.NoError(t, err)
			commit := committed[s.Input()][0].Offset
			meta, _ := format.ParseMetadata(commit.Metadata)
			meta.Tombstones = format.NeededTombstones{Since: time.Now().Unix()}
			commit.Metadata = meta.String()
			require.NoError(t, client.CommitAllOffsets(context.Background(), groups.Groups()[0], kadm.Offsets{s.Input(): {0: commit}}))

			time.Sleep(3 * tombstoneRetention)
			s.isRepaired.Store(true)
			if isLost {
				require.ErrorIs(t, s.start().Wait(), persistence.TombstonesExpired)
				return
			}
			s.Settle(s.start())
			require.Len(t, s.Read("out"), 6)
			require.True(t, s.warnsOfExpiry())
		})
	}
}

func TestTheSnapshotsCountTheTombstonesIfTheOffsetHasExpired(t *testing.T) {
	tier.Long(t)
	for name, test := range map[string]struct {
		lastEvent string
		downtime  time.Duration
		isLost    bool
	}{
		"expired":  {"other=1", 3 * tombstoneRetention, true},
		"retained": {"other=1", 0, false},
		"replaced": {"gone=3", 3 * tombstoneRetention, false},
	} {
		t.Run(name, func(t *testing.T) {
			withStuckKey(t, func(s *stuckService) {
				s.process(t, test.lastEvent)
				client := admin(t, s.Cluster)
				defer client.Close()
				groups, err := client.ListGroups(context.Background())
				require.NoError(t, err)
				_, err = client.DeleteGroup(context.Background(), groups.Groups()[0])
				require.NoError(t, err)

				time.Sleep(test.downtime)
				s.isRepaired.Store(true)
				m := s.start()
				outputs := 6
				if test.isLost {
					require.ErrorIs(t, m.Wait(), persistence.TombstonesExpired)
					m = s.start(persistence.OnMismatch(persistence.TombstonesExpired, persistence.Accept))
					outputs += 2
				}
				s.Settle(m)
				require.Len(t, s.Read("out"), outputs)
				require.False(t, s.warnsOfExpiry())
			})
		})
	}
}

// beforeListOffsets is a kgo hook that delays the responses to ListOffsets until it returns.
type beforeListOffsets func()

func (f beforeListOffsets) OnBrokerRead(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, _ error) {
	if key == kmsg.ListOffsets.Int16() {
		f()
	}
}

func TestAKeyThatReturnsDuringAnInspectionIsNoMismatch(t *testing.T) {
	withStuckKey(t, func(s *stuckService) {
		hasReadCommit := make(chan struct{})
		keyHasReturned := make(chan struct{})
		signal := sync.OnceFunc(func() { close(hasReadCommit) })
		client, err := kgo.NewClient(append(s.Kafka(), kgo.WithHooks(beforeListOffsets(func() {
			signal()
			<-keyHasReturned
		})))...)
		require.NoError(t, err)
		defer client.Close()

		groups, err := kadm.NewClient(client).ListGroups(context.Background())
		require.NoError(t, err)
		inspector := inspect.Service{Client: client, Group: groups.Groups()[0], Input: s.Input(), Snapshots: s.Snapshots()}

		s.start()
		s.Produce(events("other=1")...)
		s.Eventually("the member runs", func() bool { return len(s.Read("out")) == 5 })

		var found []inspect.Result
		var inspection sync.WaitGroup
		inspection.Go(func() { found, err = inspector.Inspect(context.Background()) })
		<-hasReadCommit
		s.Produce(events("gone=3")...)
		s.Eventually("the key exists again", func() bool { return len(s.Read("out")) == 6 })
		close(keyHasReturned)

		inspection.Wait()
		require.NoError(t, err)
		require.Empty(t, kit.Mismatches(found[0]))
	})
}

// emitAndDelete emits a record, and deletes its state unless the value is "keep".
func emitAndDelete(m *persistence.Module, r *kgo.Record) error {
	state, _, err := m.Recover(r.Context, r.Key)
	if err != nil || state.Contains(r) {
		return err
	}

	var value []byte
	if string(r.Value) == "keep" {
		value = r.Value
	}
	return m.Apply(r.Context, persistence.Batch{Snapshots: []persistence.Snapshot{state.Update(r, value)}, Outputs: []*kgo.Record{{Topic: "out", Key: r.Key}}})
}

// deletingLoop runs emitAndDelete. Until the loop is repaired, the first record waits before that.
func deletingLoop(isRepaired bool, options ...persistence.Option) persistencetest.Run {
	return runOnModule(func(ctx context.Context, m *persistence.Module) error {
		return m.ProcessAtomically(ctx, func(r *kgo.Record) error {
			if r.Offset == 0 && !isRepaired {
				return sleepCtx(ctx, time.Hour)
			}
			return emitAndDelete(m, r)
		})
	}, options...)
}

// deleteAllButTheFirst runs emitAndDelete in a handler, and finishes no record.
func deleteAllButTheFirst(ctx context.Context, m *persistence.Module) error {
	return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
		for {
			records, err := p.Poll(ctx)
			for _, r := range records {
				if r.Offset > 0 {
					err = errors.Join(err, emitAndDelete(m, r))
				}
			}
			if err != nil {
				return err
			}
		}
	})
}

// addProgressList gives the commit a list, as a loop whose calls committed out of order has stored it.
func addProgressList(t *testing.T, c *persistencetest.Cluster, runs []format.StatusRun) {
	client := admin(t, c)
	defer client.Close()
	groups, err := client.ListGroups(context.Background())
	require.NoError(t, err)
	group := groups.Groups()[0]
	committed, err := client.FetchOffsets(context.Background(), group)
	require.NoError(t, err)

	commit := committed[c.Input()][0].Offset
	meta, _ := format.ParseMetadata(commit.Metadata)
	meta.Progress = (&format.Progress{Runs: runs}).Encode()
	commit.Metadata = meta.String()
	require.NoError(t, client.CommitAllOffsets(context.Background(), group, kadm.Offsets{c.Input(): {0: commit}}))
}

func TestALoopNeedsOnlyTheTombstonesOfBegunRecords(t *testing.T) {
	const begun, finished = format.RecordBegun, format.RecordFinished
	for name, runs := range map[string][]format.StatusRun{
		"finished": {{End: 1}, {End: 4, Status: finished}},
		"begun":    {{End: 1}, {End: 2, Status: finished}, {End: 3, Status: begun}, {End: 4, Status: finished}},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(c *persistencetest.Cluster) {
				c.Produce(events("first=delete", "a=delete", "b=delete", "last=keep")...)
				m := c.Start(runOnModule(deleteAllButTheFirst))
				c.Eventually("the later records are written", func() bool { return len(c.Read("out")) == 3 })
				require.NoError(t, m.Stop())
				addProgressList(t, c, runs)

				m = c.Start(deletingLoop(false))
				time.Sleep(time.Minute) // it takes over, and counts the tombstones that its list needs
				require.NoError(t, m.Stop())
				keepTombstonesFor(t, c, tombstoneRetention)
				time.Sleep(3 * tombstoneRetention)
				require.Len(t, c.Read(c.Snapshots()), 1, "the tombstones have expired")

				outputs := 4
				var options []persistence.Option
				if name == "begun" {
					require.ErrorIs(t, c.Start(deletingLoop(true)).Wait(), persistence.TombstonesExpired)
					options = append(options, persistence.OnMismatch(persistence.TombstonesExpired, persistence.Accept))
					outputs++ // only the begun record is repeated
				}
				c.Settle(c.Start(deletingLoop(true, options...)))
				require.Len(t, c.Read("out"), outputs)
			})
		})
	}
}
