package blackbox

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

// These tests check that a snapshot's source offset is never applied to another input.

// tallyService is a way to run a tally.
type tallyService struct {
	isLoop bool
	opts   []persistence.Option
}

func tallyServices() map[string]tallyService {
	withStore := func() []persistence.Option {
		return []persistence.Option{persistence.LocalStore(store.Memory(1 << 20))}
	}
	return map[string]tallyService{
		"loop":              {isLoop: true},
		"loop with a store": {isLoop: true, opts: withStore()},
		"flow":              {},
		"flow with a store": {opts: withStore()},
	}
}

// serve runs a member for four seconds of virtual time, and calls meanwhile halfway through.
func (s *tally) serve(service tallyService, meanwhile func(*persistence.Module), opts ...persistence.Option) error {
	module, err := persistence.New(s.Options(nil, append(opts, service.opts...)...)...)
	require.NoError(s, err)
	defer module.Close(s.Ctx)

	ctx, cancel := context.WithCancel(s.Ctx)
	ended := make(chan error, 1)
	go func() { ended <- service.run(ctx, module) }()

	time.Sleep(2 * time.Second) // virtual, and enough to process the input
	if meanwhile != nil {
		meanwhile(module)
	}
	time.Sleep(2 * time.Second) // the same for what meanwhile has sent
	cancel()
	return <-ended
}

func (service tallyService) run(ctx context.Context, module *persistence.Module) error {
	if service.isLoop {
		return module.ProcessSequentially(ctx, func(event *kgo.Record) error {
			state, _, err := module.Recover(event.Context, event.Key)
			if err != nil {
				return err
			}
			n, _ := strconv.Atoi(string(state.Value))
			return module.Write(event.Context, state.Update(event, []byte(strconv.Itoa(n+1))))
		})
	}

	counter, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
		k.State++
		return nil
	}})
	if err != nil {
		return err
	}
	return counter.Run(ctx, module)
}

// snapshotsOfAnotherInput returns what a service of the same kind writes for one event of the key "k", on another cluster.
func (s *tally) snapshotsOfAnotherInput(service tallyService) []*kgo.Record {
	other := newTally(s.TB.(*testing.T))
	other.send("sales", "k", 1)
	require.NoError(other, other.serve(tallyService{isLoop: service.isLoop}, nil))
	return other.Read(other.State, 0)
}

// switchToCopy gives the service an input with another topic ID, and the same events at the same offsets.
func (s *tally) switchToCopy(topic string) {
	if !s.Exists(topic) {
		s.CreateTopic(topic, 1, nil)
	}
	s.copyRecords(topic, s.Read(s.Input, 0)[s.End(topic, 0):])
	s.Input = topic
	s.DeleteGroup()
}

var (
	acceptOtherInput  = persistence.OnMismatch(persistence.InputRecreated, persistence.Accept)
	rebuildOtherInput = persistence.OnMismatch(persistence.InputRecreated, persistence.Rebuild)
)

// The model: the service refuses to start from the arrival of stray snapshots until a rebuild, and otherwise counts each event once.
func TestStraySnapshotsAreRefusedAndAcceptedOnesAreNot(t *testing.T) {
	for seed := range faketest.Seeds(10) {
		for name, service := range tallyServices() {
			runTally(t, fmt.Sprint(name, ", seed ", seed), func(s *tally) {
				random := rand.New(rand.NewPCG(seed, 0))
				stray := s.snapshotsOfAnotherInput(service)
				events := 0
				send := func(n int) {
					s.send(s.Input, "k", n)
					events += n
				}
				requireRefusalUntilRebuild := func() {
					for range 2 { // a restart must not clear it
						send(1)
						s.requireMismatch(s.serve(service, nil), persistence.InputRecreated, s.Input)
					}
					require.NoError(s, s.serve(service, nil, rebuildOtherInput))
				}

				send(2)
				require.NoError(s, s.serve(service, nil))
				for range 6 {
					switch random.IntN(4) {
					case 0: // also back to an earlier input, and without a new snapshot
						s.switchToCopy(map[string]string{"sales": "copy", "copy": "sales"}[s.Input])
						require.NoError(s, s.serve(service, nil, acceptOtherInput))
					case 1:
						s.copyRecords(s.State, stray)
						requireRefusalUntilRebuild()
					case 2: // the running member may commit after the stray snapshots
						_ = s.serve(service, func(*persistence.Module) {
							s.copyRecords(s.State, stray)
							send(1)
						})
						requireRefusalUntilRebuild()
					}

					send(random.IntN(2))
					require.NoError(s, s.serve(service, nil))
					require.Equal(s, strconv.Itoa(events), s.Values(0)["k"])
				}
			})
		}
	}
}

// withStraySnapshots runs a test for each service, once it has counted five events of the key "k".
func withStraySnapshots(t *testing.T, test func(s *tally, service tallyService, stray []*kgo.Record)) {
	tier.Long(t)
	for name, service := range tallyServices() {
		runTally(t, name, func(s *tally) {
			s.send("sales", "k", 5)
			require.NoError(s, s.serve(service, nil))
			test(s, service, s.snapshotsOfAnotherInput(service))
		})
	}
}

func TestARunningMemberUsesNoStraySnapshot(t *testing.T) {
	withStraySnapshots(t, func(s *tally, service tallyService, stray []*kgo.Record) {
		err := s.serve(service, func(*persistence.Module) {
			s.copyRecords(s.State, stray)
			time.Sleep(2 * time.Second) // virtual; a local copy reads them
			s.send("sales", "k", 1)
		})

		if hasStore := len(service.opts) > 0; hasStore {
			require.ErrorIs(s, err, persistence.InputRecreated)
			return
		}
		require.NoError(s, err)
		require.Equal(s, "6", s.Values(0)["k"])
	})
}

func TestEachChoiceAppliesToStraySnapshots(t *testing.T) {
	withStraySnapshots(t, func(s *tally, service tallyService, stray []*kgo.Record) {
		s.copyRecords(s.State, stray)
		s.send("sales", "k", 1)

		refusal := s.serve(service, nil)
		require.ErrorContains(s, refusal, "They may have replaced newer states")
		require.NotRegexp(s, "copy-state|Resume|failover.md", refusal.Error())

		found, err := inspect.Service{Client: s.Admin, Group: s.Group, Input: s.Input, Snapshots: s.State}.Inspect(s.Ctx)
		require.NoError(s, err)
		require.Equal(s, []persistence.Mismatch{persistence.InputRecreated}, kit.Mismatches(found[0]))

		var log faketest.Log
		requireRefused := func(m *persistence.Module) {
			time.Sleep(12 * time.Second) // virtual; the member checks the refusal twice
			require.ErrorIs(s, m.Health().Ready(), persistence.InputRecreated)
		}
		refuse := persistence.OnMismatch(persistence.InputRecreated, persistence.Refuse)
		require.NoError(s, s.serve(service, requireRefused, refuse, persistence.Logger(log.Logger())))
		require.Len(s, log.Lines("partition refused"), 1)

		require.NoError(s, s.serve(service, nil, acceptOtherInput))
		s.send("sales", "k", 1)
		require.NoError(s, s.serve(service, nil))
		require.Equal(s, "3", s.Values(0)["k"])
	})
}

func TestStraySnapshotsAreReportedAfterTheCommitIsLost(t *testing.T) {
	runTally(t, "loop", func(s *tally) {
		service := tallyService{isLoop: true}
		other := newTally(s.TB.(*testing.T))
		other.send("sales", "k", 20)
		require.NoError(other, other.serve(service, nil))

		s.send("sales", "own", 5)
		require.NoError(s, s.serve(service, func(*persistence.Module) {
			s.copyRecords(s.State, other.Read(other.State, 0))
			s.send("sales", "own", 1)
		}))
		s.send("sales", "own", 24)
		s.DeleteGroup()

		var log faketest.Log
		require.NoError(s, s.serve(service, nil, persistence.Logger(log.Logger())))
		require.True(s, log.Has("level=ERROR", "snapshots of another input topic lie between"), log.String())
		require.Equal(s, "30", s.Values(0)["own"], "the service must not resume at the other input's offset")
	})
}

func TestStraySnapshotsOfASecondaryInputAreRefused(t *testing.T) {
	runTally(t, "flow", func(s *tally) {
		s.addRefunds()
		stray := s.Read(s.State, 0)
		s.Recreate("refunds")
		require.NoError(s, s.drain(rebuildOtherInput))

		s.copyRecords(s.State, stray)
		s.send("refunds", "k", 8)
		s.requireMismatch(s.drain(), persistence.InputRecreated, "refunds")
	})
}

// A deploy is rolled back after a failover, and so has the mirrored snapshot topic again.
func TestTheSnapshotTopicOfAnotherInputCannotBeResumed(t *testing.T) {
	withStraySnapshots(t, func(s *tally, service tallyService, stray []*kgo.Record) {
		s.State += "-mirrored"
		s.CreateTopic(s.State, 1, map[string]string{"cleanup.policy": "compact"})
		s.copyRecords(s.State, stray)

		refusal := s.serve(service, nil).Error()
		firstLine, _, _ := strings.Cut(refusal, "\n")
		require.Contains(s, firstLine, "first check SnapshotTopic")
		require.NotContains(s, refusal, "Resume")

		for _, choice := range []persistence.Choice{persistence.Resume, persistence.Accept} {
			err := s.serve(service, nil, persistence.OnMismatch(persistence.SnapshotsTruncated, choice))
			s.requireMismatch(err, persistence.InputRecreated, "sales")
		}
	})
}

// A marker has the time of its commit, which is later than that of the copied events around it. The search for the first
// event takes longer than the stall timeout.
func TestAStartTimeResolvesToAnEventAndNotToAMarker(t *testing.T) {
	runTally(t, "loop", func(s *tally) {
		start := time.Now().Add(-time.Hour)
		copier := s.Client(kgo.TransactionalID("copier"), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()))
		for _, age := range []time.Duration{6, 5, 4, 3, 2, 1, 0} {
			event := &kgo.Record{Topic: "sales", Key: []byte("k"), Value: make([]byte, 900_000), Timestamp: start.Add(-age * time.Minute)}
			require.NoError(s, copier.BeginTransaction())
			require.NoError(s, copier.ProduceSync(s.Ctx, event).FirstErr())
			require.NoError(s, copier.EndTransaction(s.Ctx, kgo.TryCommit))
		}

		network := s.NewNetwork()
		network.LimitBandwidth(300_000) // three seconds for each event
		kafka := persistence.Kafka(network.Opt(), kgo.ConsumeStartOffset(kgo.NewOffset().AfterMilli(start.UnixMilli())))
		waitForSearch := func(*persistence.Module) { time.Sleep(time.Minute) } // virtual
		require.NoError(s, s.serve(tallyService{isLoop: true}, waitForSearch, kafka, persistence.RecoveryStallTimeout(12*time.Second)))
		require.Equal(s, s.End("sales", 0), s.Committed(0).Offset)
		require.Equal(s, "1", s.Values(0)["k"])
	})
}

func TestInputsWithDifferentPartitionCountsAreNotBlamedOnTheSnapshotTopic(t *testing.T) {
	runTally(t, "loop", func(s *tally) {
		s.CreateTopic("wide", 2, nil)
		s.Secondary = []string{"wide"}

		err := s.serve(tallyService{isLoop: true}, nil)
		require.ErrorIs(s, err, persistence.ErrPartitionMismatch)
		require.NotContains(s, err.Error(), "snapshot")
	})
}
