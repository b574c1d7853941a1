package flow_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

// These tests add partitions to the topics of a loop or flow that numbers each key's events. An event's value is its number, so an
// output is right if it has the same two numbers.

// numberingPrograms have the same states and outputs.
var numberingPrograms = map[string]func(context.Context, *persistence.Module) error{
	"ProcessSequentially": func(ctx context.Context, m *persistence.Module) error {
		return m.ProcessSequentially(ctx, numberIn(m))
	},
	"ProcessAtomically": func(ctx context.Context, m *persistence.Module) error { return m.ProcessAtomically(ctx, numberIn(m)) },
	"flow": func(ctx context.Context, m *persistence.Module) error {
		f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], event *kgo.Record) error {
			k.State++
			k.Emit(numbered(event, k.State))
			return nil
		}})
		if err != nil {
			return err
		}
		return f.Run(ctx, m)
	},
}

func numberIn(m *persistence.Module) func(*kgo.Record) error {
	return func(event *kgo.Record) error {
		state, _, err := m.Recover(event.Context, event.Key)
		if err != nil {
			return err
		}

		n, _ := strconv.Atoi(string(state.Value))
		next := state.Update(event, []byte(strconv.Itoa(n+1)))
		return m.Apply(event.Context, persistence.Batch{Snapshots: []persistence.Snapshot{next}, Outputs: []*kgo.Record{numbered(event, n+1)}})
	}
}

func numbered(event *kgo.Record, n int) *kgo.Record {
	return &kgo.Record{Topic: "out", Key: event.Key, Value: fmt.Appendf(nil, "%s %d", event.Value, n)}
}

type growingService struct {
	*persistencetest.Cluster
	t      *testing.T
	client *kgo.Client
	sent   map[string]int // by key
	events int
}

func withGrowingService(t *testing.T, partitions int, test func(s *growingService)) {
	persistencetest.Bubble(t, int32(partitions), func(c *persistencetest.Cluster) {
		c.CreateTopic("out")
		client, err := kgo.NewClient(append(c.Kafka(), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerLinger(0),
			kgo.MetadataMinAge(10*time.Millisecond))...)
		require.NoError(t, err)
		defer client.Close()
		test(&growingService{Cluster: c, t: t, client: client, sent: make(map[string]int)})
	})
}

// send writes an event like a producer that knows of the given number of partitions.
func (s *growingService) send(key string, partitions int) {
	s.sent[key]++
	s.events++
	event := &kgo.Record{Topic: s.Input(), Partition: int32(persistence.Murmur2([]byte(key), partitions)), Key: []byte(key)}
	event.Value = []byte(strconv.Itoa(s.sent[key]))
	require.NoError(s.t, s.client.ProduceSync(context.Background(), event).FirstErr())
}

func (s *growingService) sendAllKeys(partitions int) {
	for i := range 24 {
		s.send(fmt.Sprint("k", i), partitions)
	}
}

func (s *growingService) grow(topic string, to int) {
	result, err := kadm.NewClient(s.client).UpdatePartitions(context.Background(), to, topic)
	require.NoError(s.t, err)
	require.NoError(s.t, result.Error())
	s.client.ForceMetadataRefresh()
	time.Sleep(50 * time.Millisecond) // the producer's refresh
}

// rightOutputs returns the number of outputs, and fails if any is wrong.
func (s *growingService) rightOutputs() int {
	outputs := s.Read("out")
	for _, output := range outputs {
		var want, got int
		_, err := fmt.Sscan(string(output.Value), &want, &got)
		require.NoError(s.t, err)
		require.Equal(s.t, want, got, "the count of key %s", output.Key)
	}
	return len(outputs)
}

func (s *growingService) awaitAllOutputs() {
	s.Eventually("all events have their outputs", func() bool { return s.rightOutputs() == s.events })
}

func TestNoWrongResultCommitsWhenPartitionsAreAddedAtARandomMoment(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	for name, program := range numberingPrograms {
		for seed := range faketest.Seeds(20) {
			t.Run(fmt.Sprint(name, "/", seed), func(t *testing.T) {
				t.Parallel()
				r := rand.New(rand.NewPCG(seed, 1))
				from := 2 + r.IntN(3)
				withGrowingService(t, from, func(s *growingService) { s.playGrowth(r, program, from) })
			})
		}
	}
}

// playGrowth sends events while members come and go, and adds partitions once. Each key's producer learns of them in its own time.
func (s *growingService) playGrowth(r *rand.Rand, program func(context.Context, *persistence.Module) error, from int) {
	to := from + 1 + r.IntN(from+1)
	growsSnapshots := r.IntN(3) == 0
	hasStore := r.IntN(3) == 0

	var members []*persistencetest.Member
	start := func() {
		var options []persistence.Option
		if hasStore {
			options = append(options, persistence.LocalStore(store.Memory(1<<20)))
		}
		members = append(members, s.Start(runOnModule(program, options...)))
	}
	start()
	s.sendAllKeys(from)
	s.awaitAllOutputs()

	const steps = 60
	growsAt := r.IntN(steps)
	knowsGrowth := make(map[string]bool)
	for step := range steps {
		if step == growsAt {
			s.grow(s.Input(), to)
			if growsSnapshots {
				s.grow(s.Snapshots(), to)
			}
		}

		key := fmt.Sprint("k", r.IntN(24))
		knowsGrowth[key] = knowsGrowth[key] || step >= growsAt && r.IntN(2) == 0
		if knowsGrowth[key] {
			s.send(key, to)
		} else {
			s.send(key, from)
		}
		time.Sleep(faketest.Pick(r, 0, 0, 5*time.Millisecond, 100*time.Millisecond)) // the pace of the traffic

		switch r.IntN(30) {
		case 0:
			start()
		case 1:
			members[len(members)-1].Crash()
			members = members[:len(members)-1]
			start()
		}
	}
	s.sendAllKeys(to)

	// Only a multiple lets members go on, and only those that had started before.
	if to%from != 0 {
		for _, m := range members {
			s.requireRefusal(m)
		}
	}
	time.Sleep(30 * time.Second) // any wrong result would commit by now
	s.rightOutputs()
	for _, m := range members {
		_ = m.Stop() // it may have refused the growth
	}

	// An operator now expands the snapshot topic, and tries to clear the refusal with the offsets.
	if !growsSnapshots {
		s.grow(s.Snapshots(), to)
	}
	time.Sleep(time.Minute) // crashed members leave the group
	s.Rewind()
	start()
	require.ErrorIs(s.t, members[len(members)-1].Wait(), persistence.PartitionCountChanged)
	s.rightOutputs()
}

// requireRefusal waits until a member has failed because of the added partitions. A member that has no old partition notices nothing,
// until it takes over those of the others.
func (s *growingService) requireRefusal(m *persistencetest.Member) {
	require.Regexp(s.t, "partition counts|PartitionCountChanged", m.Wait())
}

func TestAServiceStopsBeforeItCommitsARecordOfAKeyThatHasMoved(t *testing.T) {
	for name, program := range numberingPrograms {
		t.Run(name, func(t *testing.T) {
			withGrowingService(t, 4, func(s *growingService) {
				m := s.Start(runOnModule(program))
				s.sendAllKeys(4)
				s.awaitAllOutputs()
				committed := s.Committed(0)

				s.grow(s.Input(), 6)
				s.sendAllKeys(6)
				err := m.Wait()
				require.ErrorIs(t, err, persistence.ErrPartitionMismatch)
				require.ErrorContains(t, err, "has grown from 4 to 6 partitions")
				require.ErrorContains(t, err, "fencectl repartition")
				require.Equal(t, 24, s.rightOutputs())
				require.Equal(t, committed, s.Committed(0))
			})
		})
	}
}

func TestTheOffsetOfARecordThatHasFoundNoStateDoesNotCommitAfterAGrowth(t *testing.T) {
	withGrowingService(t, 2, func(s *growingService) {
		m := s.Start(runOnModule(func(ctx context.Context, m *persistence.Module) error {
			return m.ProcessSequentially(ctx, func(*kgo.Record) error { return nil })
		}))
		s.sendAllKeys(2)
		s.Settle(m)
		committed := s.Committed(0)

		s.grow(s.Input(), 3)
		s.sendAllKeys(3)
		require.ErrorIs(t, m.Wait(), persistence.ErrPartitionMismatch)
		require.Equal(t, committed, s.Committed(0))
	})
}

func TestAMultipleOfThePartitionCountShowsInHealthWithinSeconds(t *testing.T) {
	withGrowingService(t, 2, func(s *growingService) {
		var module atomic.Pointer[persistence.Module]
		m := s.Start(runOnModule(func(ctx context.Context, m *persistence.Module) error {
			module.Store(m)
			return numberingPrograms["ProcessSequentially"](ctx, m)
		}))
		s.sendAllKeys(2)
		s.awaitAllOutputs()

		s.grow(s.Input(), 4)
		s.sendAllKeys(4)
		time.Sleep(10 * time.Second) // Health must show the growth by now
		require.ErrorIs(t, module.Load().Health().Ready(), persistence.ErrPartitionMismatch)
		require.Greater(t, s.rightOutputs(), 24)
		require.NoError(t, m.Stop())
	})
}

func TestAStartRefusesStateThatWasWrittenUnderAnotherPartitionCount(t *testing.T) {
	for name, program := range numberingPrograms {
		t.Run(name, func(t *testing.T) {
			withGrowingService(t, 2, func(s *growingService) {
				m := s.Start(runOnModule(program))
				s.sendAllKeys(2)
				s.awaitAllOutputs()
				require.NoError(t, m.Stop())

				s.grow(s.Input(), 4)
				s.grow(s.Snapshots(), 4)
				s.sendAllKeys(4)
				err := s.Start(runOnModule(program)).Wait()
				require.ErrorIs(t, err, persistence.PartitionCountChanged)
				require.ErrorContains(t, err, "keep the group's offsets until then")
				require.Equal(t, 24, s.rightOutputs())
			})
		})
	}
}

// The producer keeps using two partitions.
func TestAServiceWhoseKeysNeverMoveCanAcceptAnyGrowth(t *testing.T) {
	withGrowingService(t, 2, func(s *growingService) {
		program := numberingPrograms["ProcessSequentially"]
		accepting := runOnModule(program, persistence.OnMismatch(persistence.PartitionCountChanged, persistence.Accept))
		m := s.Start(accepting)
		s.sendAllKeys(2)
		s.awaitAllOutputs()

		s.grow(s.Input(), 3)
		s.grow(s.Snapshots(), 3)
		for _, next := range []persistencetest.Run{accepting, runOnModule(program), runOnModule(program)} {
			s.sendAllKeys(2)
			s.awaitAllOutputs()
			require.NoError(t, m.Stop())
			m = s.Start(next)
		}
		s.sendAllKeys(2)
		s.awaitAllOutputs()
	})
}

// requestCounts is a hook that counts a member's requests by kind.
type requestCounts [kmsg.MaxKey + 1]atomic.Int64

func (c *requestCounts) OnBrokerWrite(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, _ error) {
	c[key].Add(1)
}

func TestThePartitionsOfATransactionShareOneCount(t *testing.T) {
	tier.Long(t)
	withGrowingService(t, 6, func(s *growingService) {
		var requests requestCounts
		s.Start(runOnModule(numberingPrograms["ProcessSequentially"], persistence.Kafka(kgo.WithHooks(&requests))))
		traffic := func() {
			for range 100 {
				s.sendAllKeys(6)
				time.Sleep(10 * time.Millisecond) // the pace of the traffic
			}
			s.awaitAllOutputs()
		}

		traffic() // the partitions begin to share their transactions
		requests[kmsg.Metadata].Store(0)
		requests[kmsg.EndTxn].Store(0)
		traffic()
		require.InEpsilon(t, requests[kmsg.EndTxn].Load(), requests[kmsg.Metadata].Load(), 0.1, "the client also requests metadata of its own")
	})
}

// A count would stop the service. The consumer learns of the added partition only after five minutes.
func TestAnIdleServiceCountsNoPartitions(t *testing.T) {
	withGrowingService(t, 2, func(s *growingService) {
		m := s.Start(runOnModule(numberingPrograms["ProcessSequentially"]))
		s.sendAllKeys(2)
		s.Settle(m)

		s.grow(s.Input(), 3)
		time.Sleep(2 * time.Minute) // the service is idle
		require.NoError(t, m.Stop())
	})
}

func TestALoopContinuesAfterAGrowthUntilARecordHasAKey(t *testing.T) {
	totals := runOnModule(func(ctx context.Context, m *persistence.Module) error {
		return m.ProcessSequentially(ctx, func(event *kgo.Record) error {
			state, _, err := m.Recover(event.Context, fmt.Append(nil, "total", event.Partition))
			if err != nil {
				return err
			}

			n, _ := strconv.Atoi(string(state.Value))
			next := state.Update(event, []byte(strconv.Itoa(n+1)))
			return m.Apply(event.Context, persistence.Batch{Snapshots: []persistence.Snapshot{next}, Outputs: []*kgo.Record{numbered(event, n+1)}})
		})
	})
	withGrowingService(t, 2, func(s *growingService) {
		sendWithoutKeys := func(partitions int32) {
			for id := range partitions {
				s.sent[fmt.Sprint(id)]++
				s.events++
				event := &kgo.Record{Topic: s.Input(), Partition: id, Value: fmt.Append(nil, s.sent[fmt.Sprint(id)])}
				require.NoError(t, s.client.ProduceSync(context.Background(), event).FirstErr())
			}
			s.awaitAllOutputs()
		}
		m := s.Start(totals)
		sendWithoutKeys(2)

		s.grow(s.Input(), 3)
		s.grow(s.Snapshots(), 3)
		sendWithoutKeys(2)
		for range 2 {
			require.NoError(t, m.Stop())
			m = s.Start(totals)
			sendWithoutKeys(3)
		}

		s.send("ann", 3)
		require.ErrorIs(t, m.Wait(), persistence.ErrPartitionMismatch)
		require.Equal(t, s.events-1, s.rightOutputs())
	})
}
