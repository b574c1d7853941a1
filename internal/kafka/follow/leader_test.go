package follow

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// spreadTopic is a topic whose partition n is led by broker n modulo the brokers. It is also its follower's sink.
type spreadTopic struct {
	*faketest.Fixture
	recorder
	producer *kgo.Client
	produced []int64
	applied  []atomic.Int64
	onApply  func(partition int32) // optional

	fetches, held, mostHeld atomic.Int64 // held counts the bytes that have been received but not applied
}

func newSpreadTopic(t *testing.T, brokers, partitions int) *spreadTopic {
	s := &spreadTopic{Fixture: faketest.Virtual(t, brokers), produced: make([]int64, partitions), applied: make([]atomic.Int64, partitions)}
	require.NoError(t, s.CreateTopic("t", int32(partitions), map[string]string{"cleanup.policy": "compact"}))
	for id := range partitions {
		require.NoError(t, s.MoveTopicPartition("t", int32(id), int32(id%brokers)))
	}
	s.producer = s.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ProducerLinger(0))
	return s
}

func (s *spreadTopic) produce(partition, batches, bytes int) {
	for range batches {
		r := &kgo.Record{Topic: "t", Partition: int32(partition), Key: fmt.Append(nil, s.produced[partition]), Value: make([]byte, bytes)}
		require.NoError(s, s.producer.ProduceSync(s.Ctx, r).FirstErr())
		s.produced[partition]++
	}
}

// follow runs a follower until the test ends.
func (s *spreadTopic) follow(cfg Config) {
	cfg.Client, cfg.Topic, cfg.Sink, cfg.Logger, cfg.StallTimeout = s.Client(kgo.WithHooks(s)), "t", s, slog.New(slog.DiscardHandler), time.Minute
	var running sync.WaitGroup
	running.Go(func() { assert.ErrorIs(s, Run(s.Context(), cfg), context.Canceled) })
	s.Cleanup(running.Wait)
}

func (s *spreadTopic) OnBrokerRead(_ kgo.BrokerMetadata, key int16, bytes int, _, _ time.Duration, _ error) {
	if key == kmsg.Fetch.Int16() && bytes > 0 {
		s.fetches.Add(1)
		held := s.held.Add(int64(bytes))
		for most := s.mostHeld.Load(); held > most && !s.mostHeld.CompareAndSwap(most, held); most = s.mostHeld.Load() {
		}
	}
}

func (s *spreadTopic) Apply(partition int32, records []*kgo.Record) error {
	if s.onApply != nil {
		s.onApply(partition)
	}
	for _, r := range records {
		assert.Equal(s, s.applied[partition].Add(1)-1, r.Offset)
		s.held.Add(-int64(len(r.Value)))
	}
	return nil
}

func (s *spreadTopic) Progress(int32, Progress) {}

func (s *spreadTopic) caughtUp(partition int) bool {
	return s.applied[partition].Load() == s.produced[partition]
}

func (s *spreadTopic) awaitAll() {
	s.Helper()
	for id := range s.produced {
		for !s.caughtUp(id) {
			require.NoError(s, s.Ctx.Err(), "partition %d has %d of %d records", id, s.applied[id].Load(), s.produced[id])
			time.Sleep(10 * time.Millisecond)
		}
	}
}

func TestRandomBacklogsAreReadWithinMaxBytes(t *testing.T) {
	for seed := range faketest.Seeds(20) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			faketest.Bubble(t, func(t *testing.T) {
				r := rand.New(rand.NewPCG(seed, 0))
				brokers, maxBytes := 1+r.IntN(8), 256<<10<<r.IntN(3)
				s := newSpreadTopic(t, brokers, brokers+r.IntN(12))
				largest := 0
				for id := range s.produced {
					if r.IntN(4) > 0 {
						bytes := []int{5000, 20_000, 20_000, 150_000}[r.IntN(4)]
						s.produce(id, 1+r.IntN(min(400_000/bytes, 20)), bytes)
						largest = max(largest, bytes)
					}
				}
				s.onApply = func(id int32) { time.Sleep(time.Duration(1+id%3) * 60 * time.Millisecond) }
				s.follow(Config{MaxBytes: maxBytes})
				s.awaitAll()
				require.LessOrEqual(t, s.mostHeld.Load(), int64(maxBytes+largest))

				for id := range s.produced { // these reach long polls
					s.produce(id, r.IntN(3), 1+r.IntN(100_000))
				}
				s.awaitAll()
			})
		})
	}
}

func TestIdlePartitionsAndLeadersTakeNothingFromABacklog(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		s := newSpreadTopic(t, 4, 200)
		s.produce(0, 400, 5000)
		began := time.Now()
		s.follow(Config{MaxBytes: 2 << 20})
		s.awaitAll()
		require.Less(t, s.fetches.Load(), int64(15), "for 2 MB")
		require.Less(t, time.Since(began), loanWait, "no fetch has waited for a long poll")
	})
}

// Partition 0 holds the whole budget while its sink is blocked. The others have the second leader.
func TestAnExhaustedBudgetDelaysOnlyBacklogs(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		const blocked, backlog, current, takenOver = 0, 1, 3, 5
		s := newSpreadTopic(t, 2, 6)
		unblock, backlogWritten, reselect := make(chan struct{}), make(chan struct{}), make(chan struct{}, 1)
		s.onApply = func(id int32) {
			if id == backlog {
				<-backlogWritten // a follower that kept up with the producer would have no backlog
			}
			if id == blocked {
				select {
				case <-unblock:
				case <-t.Context().Done():
				}
			}
		}
		s.produce(blocked, 20, 20_000)
		var awaited atomic.Bool
		s.follow(Config{MaxBytes: 256 << 10, Reselect: reselect, Awaited: func(id int32) bool { return id == takenOver && awaited.Load() },
			Select: func() map[int32]int64 { return map[int32]int64{blocked: 0, backlog: 0, current: 0, takenOver: 0} }})
		time.Sleep(2 * time.Second)

		s.produce(backlog, 20, 20_000)
		close(backlogWritten)
		time.Sleep(time.Second)
		s.produce(current, 1, 100)
		time.Sleep(2*loanWait + loanWait/2) // ends between two fetches, so that the next one is the first with the takeover
		require.True(t, s.caughtUp(current))
		require.False(t, s.caughtUp(backlog))

		// A failed fetch makes the leader's partitions validate their copies, as a takeover does.
		s.produce(takenOver, 10, 20_000)
		awaited.Store(true)
		s.ControlKey(kmsg.Fetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			response := r.ResponseKind().(*kmsg.FetchResponse)
			response.ErrorCode = -1
			return response, nil, true
		})
		time.Sleep(priorityTime)
		require.True(t, s.caughtUp(takenOver))
		require.False(t, s.caughtUp(backlog))

		close(unblock)
		s.awaitAll()
	})
}

func TestBacklogsOfOneLeaderTakeTurns(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		s := newSpreadTopic(t, 1, 3)
		for id := range s.produced {
			s.produce(id, 5, 200_000)
		}
		var order []int32
		s.onApply = func(id int32) { order = append(order, id) }
		s.follow(Config{MaxBytes: 256 << 10})
		s.awaitAll()
		synctest.Wait()
		require.Equal(t, slices.Repeat([]int32{0, 1, 2}, 5), order)
	})
}

func TestRandomLoansAreGrantedInOrderAndWithinTheBudget(t *testing.T) {
	for seed := range faketest.Seeds(300) {
		r := rand.New(rand.NewPCG(seed, 1))
		b := newBudget(1 + r.Int64N(100))
		var loans []*loan // in the order of their requests
		for step := 0; step < 40 || len(loans) > 0; step++ {
			waiting := slices.DeleteFunc(slices.Clone(loans), (*loan).isGranted)
			if step < 40 && (len(loans) == 0 || r.IntN(2) == 0) {
				l := b.request(1+r.Int64N(60), 1+r.Int64N(120), r.IntN(4) == 0)
				loans, waiting = append(loans, l), append(waiting, l)
			} else {
				i := r.IntN(len(loans))
				b.release(loans[i])
				waiting = slices.DeleteFunc(waiting, func(l *loan) bool { return l == loans[i] })
				loans = slices.Delete(loans, i, i+1)
			}
			var lent int64
			for _, l := range loans {
				lent += l.bytes
				require.True(t, !l.isGranted() || l.least <= l.bytes && l.bytes <= l.most, "seed %d", seed)
			}
			require.LessOrEqual(t, lent, b.size, "seed %d", seed)
			require.True(t, lent > 0 || len(loans) == 0, "seed %d: all wait", seed)
			for i, earlier := range waiting {
				for _, later := range waiting[i+1:] {
					first, second := earlier, later
					if later.takeover && !earlier.takeover {
						first, second = later, earlier
					}
					require.True(t, first.isGranted() || !second.isGranted(), "seed %d: a request was overtaken", seed)
				}
			}
		}
		require.Equal(t, b.size, b.free, "seed %d", seed)
	}
}
