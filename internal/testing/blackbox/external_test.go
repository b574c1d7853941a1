package blackbox

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/state/extension"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// fencedStore is another system with the results of one partition, fenced as the comment of RunFrom describes.
type fencedStore struct {
	mu        sync.Mutex
	token     string
	positions map[string]extension.Position // by input
	values    map[string][]string           // by input
	loads     [][]extension.Position        // the argument of each call of load
}

func newFencedStore() *fencedStore {
	return &fencedStore{positions: map[string]extension.Position{}, values: map[string][]string{}}
}

func (s *fencedStore) load(_ context.Context, _ *persistence.Partition, group []extension.Position) ([]extension.Position, persistence.Handler, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.loads = append(s.loads, slices.Clone(group))
	for i, at := range group {
		if _, found := s.positions[at.Topic]; !found {
			s.positions[at.Topic] = at
		}
		group[i] = s.positions[at.Topic]
	}
	previous, expected := s.token, maps.Clone(s.positions)
	return group, func(ctx context.Context, p *persistence.Partition) error {
		token := rand.Text()
		err := s.update(previous, expected, func() { s.token = token })
		for err == nil {
			var events []*kgo.Record
			if events, err = p.Poll(ctx); err != nil {
				return err
			}
			for _, e := range events {
				next := extension.Position{Topic: e.Topic, TopicID: expected[e.Topic].TopicID, Offset: e.Offset + 1, LeaderEpoch: e.LeaderEpoch}
				err = s.update(token, expected, func() {
					s.positions[e.Topic], expected[e.Topic] = next, next
					s.values[e.Topic] = append(s.values[e.Topic], string(e.Value))
				})
				if err == nil {
					err = p.Advance(e)
				}
				if err != nil {
					break
				}
			}
		}
		return err
	}, nil
}

// update calls change if the token and the positions are as expected.
func (s *fencedStore) update(token string, positions map[string]extension.Position, change func()) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.token != token || !maps.Equal(s.positions, positions) {
		return errdefs.RetakePartition(errors.New("the store has rejected the owner"))
	}
	change()
	return nil
}

// restore takes an input back to its first n events.
func (s *fencedStore) restore(topic string, n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	at := s.positions[topic]
	at.Offset = int64(n)
	s.positions[topic], s.values[topic] = at, s.values[topic][:n]
}

func (s *fencedStore) loaded() [][]extension.Position {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.loads)
}

// await waits until the store has as many values of an input as want, and compares them.
func (s *fencedStore) await(w *kit.Env, topic string, want ...string) {
	w.Helper()
	var got []string
	w.Eventually(fmt.Sprint("the store to have ", want), func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		got = slices.Clone(s.values[topic])
		return len(got) >= len(want)
	})
	require.Equal(w, want, got)
}

type positionLoader = func(context.Context, *persistence.Partition, []extension.Position) ([]extension.Position, persistence.Handler, error)

// loadingMember is a stateless module under RunFrom.
type loadingMember struct {
	*persistence.Module
	cancel context.CancelFunc
	wait   func() error // returns the errors of RunFrom and Close
}

func runFrom(w *kit.Env, load positionLoader, kafka []kgo.Opt, opts ...persistence.Option) *loadingMember {
	w.Helper()
	module, err := persistence.New(w.Options(kafka, append(opts, persistence.SnapshotTopic(""), persistence.Stateless())...)...)
	require.NoError(w, err)
	ctx, cancel := context.WithCancel(w.Ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		err = errors.Join(sealed.Open(module).RunFrom(ctx, load), module.Close(context.Background()))
	}()
	m := &loadingMember{module, cancel, func() error {
		kit.Await(w, done)
		return err
	}}
	w.Cleanup(func() { _ = m.stop() })
	return m
}

func (m *loadingMember) stop() error {
	m.cancel()
	return m.wait()
}

// fromGroup returns a loader that keeps the group's positions.
func fromGroup(h persistence.Handler) positionLoader {
	return func(_ context.Context, _ *persistence.Partition, group []extension.Position) ([]extension.Position, persistence.Handler, error) {
		return group, h, nil
	}
}

func pollUntilReleased(ctx context.Context, p *persistence.Partition) error {
	for {
		if _, err := p.Poll(ctx); err != nil {
			return err
		}
	}
}

func awaitGroupOffset(w *kit.Env, topic string, want int64) {
	w.Helper()
	input := w.Copy()
	input.Input = topic
	w.Eventually(fmt.Sprintf("the group to commit offset %d of %s", want, topic), func() bool { return input.Committed(0).Offset == want })
}

// underEachProtocol runs test with the classic group protocol and with KIP-848.
func underEachProtocol(t *testing.T, partitions int32, test func(w *kit.Env, kafka []kgo.Opt)) {
	for name, kafka := range map[string][]kgo.Opt{"classic": nil, "KIP-848": {kgo.ServerSideBalancer(), kgo.Balancers(kgo.RangeBalancer())}} {
		t.Run(name, func(t *testing.T) {
			onCluster(t, 2, partitions, func(_ *testing.T, _ *kfake.Cluster, w *kit.Env) { test(w, slices.Clip(kafka)) })
		})
	}
}

func TestRunFromResumesEachInputAheadOfOrBehindTheGroup(t *testing.T) {
	underEachProtocol(t, 1, func(w *kit.Env, kafka []kgo.Opt) {
		second := w.Copy()
		second.Input, w.Secondary = "second", []string{"second"}
		w.CreateTopic("second", 1, nil)
		w.Produce(0, "a", "b", "c")
		second.Produce(0, "x", "y", "z")
		s := newFencedStore()
		m := runFrom(w, s.load, kafka)
		s.await(w, w.Input, "a", "b", "c")
		s.await(w, "second", "x", "y", "z")
		require.NoError(w, m.stop())

		for _, inputs := range [][2]*kit.Env{{w, second}, {second, w}} {
			ahead, behind := inputs[0], inputs[1]
			ahead.SetOffset(0, 1)
			s.restore(behind.Input, 1)

			// The group follows the store before any event is processed.
			takeovers := make(chan persistence.TakeoverInfo, 10)
			m = runFrom(w, func(ctx context.Context, p *persistence.Partition, group []extension.Position) ([]extension.Position, persistence.Handler, error) {
				stored, _, err := s.load(ctx, p, group)
				return stored, pollUntilReleased, err
			}, kafka, persistence.WithTrace(persistence.Trace{TakenOver: func(i persistence.TakeoverInfo) { takeovers <- i }}))
			require.Equal(w, "external", kit.Await(w, takeovers).ResumeFrom)
			require.Equal(w, []int64{3, 1}, []int64{ahead.Committed(0).Offset, behind.Committed(0).Offset})
			require.NoError(w, m.stop())

			// The consumer starts at the group's offsets, and must be moved.
			ahead.SetOffset(0, 1)
			behind.SetOffset(0, 3)
			m = runFrom(w, s.load, kafka)
			s.await(w, w.Input, "a", "b", "c")
			s.await(w, "second", "x", "y", "z")
			awaitGroupOffset(w, behind.Input, 3)
			require.NoError(w, m.stop())
			s.await(w, w.Input, "a", "b", "c")
			s.await(w, "second", "x", "y", "z")
		}
	})
}

func TestTheLoaderLearnsWhetherTheGroupHasAnOffset(t *testing.T) {
	for want, start := range map[int64]kgo.Offset{0: kgo.NewOffset().AtStart(), 2: kgo.NewOffset().AtEnd()} {
		inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
			w.Produce(0, "a", "b")
			s, kafka := newFencedStore(), []kgo.Opt{kgo.ConsumeStartOffset(start)}
			m := runFrom(w, s.load, kafka)
			awaitGroupOffset(w, w.Input, 2)
			w.Produce(0, "c")
			s.await(w, w.Input, []string{"a", "b", "c"}[want:]...)
			require.NoError(w, m.stop())
			awaitReadyAndStop(w, runFrom(w, s.load, kafka))

			// The store outlives the group.
			w.DeleteGroup()
			w.Produce(0, "d")
			runFrom(w, s.load, kafka)
			s.await(w, w.Input, []string{"a", "b", "c", "d"}[want:]...)

			loads := s.loaded()
			require.Len(w, loads, 3)
			id := loads[0][0].TopicID
			require.Len(w, id, 22)
			require.Equal(w, []extension.Position{{Topic: w.Input, TopicID: id, Offset: want, LeaderEpoch: -1, Initial: true}}, loads[0])
			require.Equal(w, []extension.Position{{Topic: w.Input, TopicID: id, Offset: 3}}, loads[1])
			require.True(w, loads[2][0].Initial)
		})
	}
}

func awaitReadyAndStop(w *kit.Env, m *loadingMember) {
	w.Helper()
	w.Eventually("the member to serve its partition", func() bool { h := m.Health(); return h.Ready() == nil && len(h.Partitions) > 0 })
	require.NoError(w, m.stop())
}

func TestRunFromFailsIfTheInputLacksAStoredPosition(t *testing.T) {
	tier.Long(t)
	for mismatch, damage := range map[persistence.Mismatch]func(w *kit.Env, at *extension.Position){
		persistence.OffsetBelowInput: func(w *kit.Env, at *extension.Position) { w.DeleteRecords(at.Topic, 0, 2); at.Offset = 1 },
		persistence.OffsetAboveInput: func(_ *kit.Env, at *extension.Position) { at.Offset = 4 },
		persistence.InputRecreated:   func(_ *kit.Env, at *extension.Position) { at.TopicID = "AAAAAAAAAAAAAAAAAAAAAg" },
	} {
		for input := range 2 {
			t.Run(fmt.Sprintf("%s/input %d", mismatch.String(), input), func(t *testing.T) {
				inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
					second := w.Copy()
					second.Input, w.Secondary = "second", []string{"second"}
					w.CreateTopic("second", 1, nil)
					w.Produce(0, "a", "b", "c")
					second.Produce(0, "x", "y", "z")
					s := newFencedStore()
					m := runFrom(w, s.load, nil)
					awaitGroupOffset(w, w.Input, 3)
					awaitGroupOffset(w, "second", 3)
					require.NoError(w, m.stop())

					damaged := []*kit.Env{w, second}[input]
					at, token := s.positions[damaged.Input], s.token
					damage(w, &at)
					s.positions[damaged.Input] = at
					err := runFrom(w, s.load, nil, persistence.OnMismatch(persistence.OffsetBelowInput, persistence.Accept)).wait()
					require.ErrorIs(w, err, mismatch)
					require.ErrorContains(w, err, damaged.Input)
					if mismatch == persistence.InputRecreated {
						require.ErrorContains(w, err, "docs/operate/failover.md")
					}
					require.Equal(w, token, s.token, "the handler has run")
					require.EqualValues(w, 3, damaged.Committed(0).Offset)
				})
			})
		}
	}
}

// The log has a record at the stored offset again, but it is another one.
func TestRunFromDetectsATruncatedInputThatHasGrownAgain(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		w.Produce(0, "a")
		require.NoError(w, c.MoveTopicPartition(w.Input, 0, (c.LeaderFor(w.Input, 0)+1)%3))
		w.Produce(0, "b", "c", "d")
		s := newFencedStore()
		s.positions[w.Input] = extension.Position{Topic: w.Input, Offset: 3, LeaderEpoch: 0}
		require.ErrorIs(w, runFrom(w, s.load, nil).wait(), persistence.OffsetAboveInput)
	})
}

func TestRunFromRejectsBadArgumentsAndResults(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		stateful, err := persistence.New(w.Options(nil)...)
		require.NoError(w, err)
		require.ErrorContains(w, sealed.Open(stateful).RunFrom(w.Ctx, newFencedStore().load), "use Stateless")
		require.NoError(w, stateful.Close(w.Ctx))

		w.Secondary = []string{"second"}
		w.CreateTopic("second", 1, nil)
		first, second := extension.Position{Topic: w.Input, LeaderEpoch: -1}, extension.Position{Topic: "second", LeaderEpoch: -1}
		for _, c := range []struct {
			positions []extension.Position
			handler   persistence.Handler
			err       error
			want      string
		}{
			{[]extension.Position{first, second}, pollUntilReleased, errors.New("no such table"), "no such table"},
			{[]extension.Position{first, second}, nil, nil, "must return a handler"},
			{[]extension.Position{first}, pollUntilReleased, nil, "one position for each input"},
			{[]extension.Position{second, first}, pollUntilReleased, nil, "in the order"},
			{[]extension.Position{first, {Topic: "second", Offset: -1, LeaderEpoch: -1}}, pollUntilReleased, nil, "offset -1"},
		} {
			err := runFrom(w, func(context.Context, *persistence.Partition, []extension.Position) ([]extension.Position, persistence.Handler, error) {
				return c.positions, c.handler, c.err
			}, nil).wait()
			require.ErrorContains(w, err, c.want)
			require.EqualValues(w, -1, w.Committed(0).Offset, c.want)
		}
	})
}

func TestALoaderMayOutlastTheRecoveryStallTimeout(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		s, entered, proceed := newFencedStore(), make(chan struct{}), make(chan struct{})
		m := runFrom(w, func(ctx context.Context, p *persistence.Partition, group []extension.Position) ([]extension.Position, persistence.Handler, error) {
			sealed.Open(p).ReportExternal(persistence.ExternalHealth{Err: errors.New("the store is down")})
			close(entered)
			select {
			case <-proceed:
			case <-ctx.Done():
				return nil, nil, ctx.Err()
			}
			sealed.Open(p).ReportExternal(persistence.ExternalHealth{})
			return s.load(ctx, p, group)
		}, quietOptions(false), persistence.RecoveryStallTimeout(5*time.Second), persistence.HandlerTimeout(time.Second, persistence.EndRun))
		kit.Await(w, entered)

		// The position is beyond the end that the takeover saw before the load.
		w.Produce(0, "a", "b", "c")
		s.positions[w.Input] = extension.Position{Topic: w.Input, Offset: 2, LeaderEpoch: -1}
		time.Sleep(time.Minute)
		h := m.Health()
		require.NoError(w, h.Alive())
		require.ErrorContains(w, h.Ready(), "the store is down")
		require.Equal(w, persistence.StageInterrupted, h.Partitions[0].Stage)

		close(proceed)
		s.await(w, w.Input, "c")
		awaitReadyAndStop(w, m)
	})
}

func TestARevocationAndAShutdownCancelTheLoader(t *testing.T) {
	underEachProtocol(t, 2, func(w *kit.Env, kafka []kgo.Opt) {
		entered, canceled := make(chan int32, 10), make(chan int32, 10)
		blocked := runFrom(w, func(ctx context.Context, p *persistence.Partition, _ []extension.Position) ([]extension.Position, persistence.Handler, error) {
			entered <- p.ID()
			<-ctx.Done()
			<-p.Revoked()
			canceled <- p.ID()
			return nil, nil, errors.New("the query was interrupted")
		}, kafka, persistence.RevokeTimeout(30*time.Second))
		kit.Await(w, entered)
		kit.Await(w, entered)

		began, served := time.Now(), make(chan int32, 10)
		runFrom(w, fromGroup(func(ctx context.Context, p *persistence.Partition) error {
			served <- p.ID()
			return pollUntilReleased(ctx, p)
		}), kafka)
		require.Equal(w, kit.Await(w, canceled), kit.Await(w, served))
		require.NoError(w, blocked.stop())
		require.Equal(w, kit.Await(w, canceled), kit.Await(w, served))
		require.Less(w, time.Since(began), 30*time.Second, "a release has waited for RevokeTimeout")
	})
}

// A cooperative rebalance changes the generation of a partition that stays.
func TestALoadSurvivesARebalanceThatLeavesItsPartition(t *testing.T) {
	underEachProtocol(t, 2, func(w *kit.Env, kafka []kgo.Opt) {
		entered, proceed, served := make(chan struct{}, 10), make(chan struct{}), make(chan int32, 10)
		serve := func(ctx context.Context, p *persistence.Partition) error {
			served <- p.ID()
			return pollUntilReleased(ctx, p)
		}
		slow := runFrom(w, func(ctx context.Context, _ *persistence.Partition, group []extension.Position) ([]extension.Position, persistence.Handler, error) {
			entered <- struct{}{}
			select {
			case <-proceed:
			case <-ctx.Done():
			}
			return group, serve, nil
		}, kafka)
		kit.Await(w, entered)
		kit.Await(w, entered)
		runFrom(w, fromGroup(serve), kafka)
		moved := kit.Await(w, served)
		close(proceed)
		require.Equal(w, 1-moved, kit.Await(w, served))
		require.NoError(w, slow.stop())
	})
}

// The stale member reads the new owner's token, so only the takeover's commit keeps it from replacing that.
func TestAStaleMemberWhoseLoadReturnsLateGetsNoHandler(t *testing.T) {
	underEachProtocol(t, 1, func(w *kit.Env, kafka []kgo.Opt) {
		s, network := newFencedStore(), w.NewNetwork()
		entered, proceed, returned := make(chan *persistence.Partition, 1), make(chan struct{}), make(chan error, 1)
		var handled atomic.Bool
		var loads atomic.Int32
		stale := runFrom(w, func(ctx context.Context, p *persistence.Partition, group []extension.Position) ([]extension.Position, persistence.Handler, error) {
			if loads.Add(1) > 1 {
				return s.load(ctx, p, group)
			}
			entered <- p
			<-proceed
			stored, handler, err := s.load(ctx, p, group)
			returned <- ctx.Err()
			return stored, func(ctx context.Context, p *persistence.Partition) error {
				handled.Store(true)
				return handler(ctx, p)
			}, err
		}, append(kafka, network.Opt()))
		p := kit.Await(w, entered)

		if kafka == nil {
			network.MakeZombie(sealed.Open(stale.Module).Client())
		} else {
			network.All(kmsg.ConsumerGroupHeartbeat, kit.Hold).Await()
			leave := kmsg.NewPtrConsumerGroupHeartbeatRequest()
			leave.Group, leave.MemberEpoch = w.Group, -1
			leave.MemberID, _ = sealed.Open(stale.Module).Client().GroupMetadata()
			resp, err := leave.RequestWith(w.Ctx, w.Admin)
			require.NoError(w, err)
			require.NoError(w, kerr.ErrorForCode(resp.ErrorCode))
		}
		owner := runFrom(w, s.load, kafka)
		w.Produce(0, "a")
		s.await(w, w.Input, "a")

		close(proceed)
		require.NoError(w, kit.Await(w, returned), "the stale member must not know of its loss yet")
		kit.Await(w, p.Revoked())
		w.Produce(0, "b")
		s.await(w, w.Input, "a", "b")
		require.Len(w, s.loaded(), 2, "the owner was disturbed")

		network.Heal()
		require.NoError(w, owner.stop())
		w.Produce(0, "c")
		s.await(w, w.Input, "a", "b", "c")
		require.NoError(w, stale.stop())
		require.False(w, handled.Load())
	})
}

func TestRetakePartitionReplaysWhatTheStoreHasLost(t *testing.T) {
	underEachProtocol(t, 1, func(w *kit.Env, kafka []kgo.Opt) {
		s := newFencedStore()
		m := runFrom(w, s.load, kafka)
		w.Produce(0, "a", "b", "c")
		awaitGroupOffset(w, w.Input, 3)
		s.restore(w.Input, 1)
		w.Produce(0, "d")
		s.await(w, w.Input, "a", "b", "c", "d")
		awaitGroupOffset(w, w.Input, 4)
		require.Len(w, s.loaded(), 2)
		require.NoError(w, m.stop())
	})
}

func TestRetakePartitionStartsOverFromWhatIsCommitted(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		const retakes = 10 // more than the fences that end Run
		cause, released := errors.New("in doubt"), make(chan error, retakes+1)
		type ownership struct {
			began time.Time
			state string
			first int64
		}
		ownerships, n := make(chan ownership, retakes+1), 0
		w.Produce(0, "a", "b")
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			began := time.Now()
			state, err := kit.RecoverStates(ctx, p)
			if err != nil {
				return err
			}
			events, err := p.Poll(ctx)
			if err != nil {
				return err
			}
			ownerships <- ownership{began, string(state["k"].Value), events[0].Offset}
			switch n++; {
			case n == 1:
				err = p.Apply(ctx, persistence.Batch{Snapshots: []persistence.Snapshot{persistence.NewSnapshot(events[0], []byte("k"), []byte("a"))}, Through: events[0]})
			case n > retakes:
				return pollUntilReleased(ctx, p)
			default:
				err = p.Advance(events[0]) // is not flushed
			}
			if err != nil {
				return err
			}
			return fmt.Errorf("wrapped: %w", errdefs.RetakePartition(cause))
		}, nil, persistence.CommitInterval(time.Minute), persistence.WithTrace(persistence.Trace{GivenUp: func(i persistence.GiveUpInfo) { released <- i.Reason }}))

		previous := kit.Await(w, ownerships)
		for range retakes {
			o := kit.Await(w, ownerships)
			require.Equal(w, ownership{o.began, "a", 1}, o)
			require.GreaterOrEqual(w, o.began.Sub(previous.began), 100*time.Millisecond)
			reason := kit.Await(w, released)
			require.ErrorIs(w, reason, cause)
			require.ErrorIs(w, reason, persistence.ErrLost)
			previous = o
		}
		require.NoError(w, m.Stop())
	})
}

func TestRetakePartitionDuringAReleaseOnlyEndsTheOwnership(t *testing.T) {
	underEachProtocol(t, 2, func(w *kit.Env, kafka []kgo.Opt) {
		start := func() (*loadingMember, chan int32) {
			served := make(chan int32, 10)
			return runFrom(w, fromGroup(func(ctx context.Context, p *persistence.Partition) error {
				served <- p.ID()
				_ = pollUntilReleased(ctx, p)
				return errdefs.RetakePartition(errors.New("the store has rejected the owner"))
			}), kafka), served
		}
		first, servedByFirst := start()
		kit.Await(w, servedByFirst)
		kit.Await(w, servedByFirst)
		second, servedBySecond := start()
		kit.Await(w, servedBySecond)
		time.Sleep(time.Second)
		require.NoError(w, first.stop())
		kit.Await(w, servedBySecond)
		require.NoError(w, second.stop())
		require.Empty(w, servedByFirst)
		require.Empty(w, servedBySecond)
	})
}

func TestPositionsPassMarkersButNoUnprocessedEvent(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		w.Secondary = []string{"second"}
		w.CreateTopic("second", 1, nil)
		producer := w.Foreign("upstream")
		producer.Events(kgo.TryCommit, "a")
		producer.Events(kgo.TryAbort, "b")
		owned, polled := make(chan *persistence.Partition, 1), make(chan *kgo.Record, 1)
		runFrom(w, fromGroup(func(ctx context.Context, p *persistence.Partition) error {
			owned <- p
			for {
				events, err := p.Poll(ctx)
				if err != nil {
					return err
				}
				polled <- events[0]
			}
		}), nil)
		p, event := kit.Await(w, owned), kit.Await(w, polled)
		time.Sleep(5 * time.Second)
		require.Zero(w, sealed.Open(p).Positions()[0].Offset)

		require.NoError(w, p.Advance(event))
		w.Eventually("the position to pass the markers", func() bool { return sealed.Open(p).Positions()[0].Offset == 4 })
		topics, err := kadm.NewClient(w.Admin).ListTopics(w.Ctx, w.Input, "second")
		require.NoError(w, err)
		for i, topic := range []string{w.Input, "second"} {
			at, id := sealed.Open(p).Positions()[i], topics[topic].ID
			require.Equal(w, topic, at.Topic)
			require.Equal(w, base64.RawURLEncoding.EncodeToString(id[:]), at.TopicID)
		}
		require.Zero(w, sealed.Open(p).Positions()[1].Offset)
	})
}

func TestReportExternalShowsInHealthAndSuspendsTheHandlerTimeout(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		const timeout = 10 * time.Second
		owned := make(chan *persistence.Partition, 1)
		w.Produce(0, "a")
		m := runFrom(w, fromGroup(func(ctx context.Context, p *persistence.Partition) error {
			if _, err := p.Poll(ctx); err != nil {
				return err
			}
			owned <- p
			<-p.Revoked()
			return nil
		}), quietOptions(false), persistence.HandlerTimeout(timeout, persistence.Report), persistence.ProgressTimeout(2*timeout))
		p := kit.Await(w, owned)
		w.Produce(0, "b")
		asJSON := func() string {
			text, err := json.Marshal(m.Health())
			require.NoError(w, err)
			return string(text)
		}
		require.NotContains(w, asJSON(), "External")

		sealed.Open(p).ReportExternal(persistence.ExternalHealth{})
		require.Contains(w, asJSON(), `"External":{}`)
		require.NoError(w, m.Health().Ready())

		down := errors.New("the store is down")
		sealed.Open(p).ReportExternal(persistence.ExternalHealth{Oldest: time.Unix(60, 0).UTC(), Err: down, Held: true, Rejected: 2})
		time.Sleep(6 * timeout)
		synctest.Wait()
		h := m.Health()
		require.Contains(w, asJSON(), `"External":{"Oldest":"1970-01-01T00:01:00Z","Err":"the store is down","Held":true,"Rejected":2}`)
		require.ErrorIs(w, h.Ready(), down)
		require.ErrorIs(w, h.Partitions[0].External.Err, down)
		require.Equal(w, persistence.StageInterrupted, h.Partitions[0].Stage)
		require.NoError(w, h.Alive())
		h.Partitions[0].External.Rejected = 0
		require.EqualValues(w, 2, m.Health().Partitions[0].External.Rejected, "Health must return a copy")

		sealed.Open(p).ReportExternal(persistence.ExternalHealth{})
		time.Sleep(timeout / 2)
		require.NoError(w, m.Health().Alive(), "the timeout starts again")
		time.Sleep(timeout)
		require.ErrorAs(w, m.Health().Alive(), new(*persistence.HandlerStuckError))
	})
}
