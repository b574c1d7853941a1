package consumer

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/topics"
)

// A fetch error may arrive while a handler is polling, before the poller has activated the partition.
func TestAnErrorBeforeTheFirstFetchWakesThePoll(t *testing.T) {
	withPartition(t, func(t *testing.T, ctx context.Context, p *Inputs) {
		polled := make(chan error, 1)
		go func() {
			_, err := p.Poll(ctx)
			polled <- err
		}()
		synctest.Wait()
		p.Primary.deliver(fetched([]*kgo.Record{{}}, nil), maxFetchMemory) // dropped, because the partition is not active
		p.Primary.deliver(fetched(nil, kerr.OffsetOutOfRange), maxFetchMemory)
		require.ErrorIs(t, <-polled, kerr.OffsetOutOfRange)
	})
}

// The group's offset may belong to a deleted input topic. kgo validates it before the takeover chooses another
// start.
func TestDataLossAtAnUnusedOffsetIsIgnored(t *testing.T) {
	loss := func(at int64) error { return &kgo.ErrDataLoss{Topic: "in", ConsumedTo: at} }
	for _, reported := range []string{"before", "after"} {
		withPartition(t, func(t *testing.T, ctx context.Context, p *Inputs) {
			if reported == "before" {
				p.Primary.deliver(fetched(nil, loss(7)), maxFetchMemory)
			}
			p.Primary.SetFetchedOffset(7)
			p.Primary.Begin(offsets.Position{Offset: 6}, wire.Span{})
			if reported == "after" {
				p.Primary.deliver(fetched(nil, loss(7)), maxFetchMemory)
			}
			p.Primary.activate(&memberBuffers{budget: budget.New(256 << 20)})
			p.Primary.deliver(fetched([]*kgo.Record{{Offset: 6}}, nil), maxFetchMemory)
			records, err := p.Primary.take()
			require.NoError(t, err)
			require.Len(t, records, 1)
			p.Primary.deliver(fetched(nil, loss(7)), maxFetchMemory) // this ownership has now read up to that offset
			_, err = p.Primary.take()
			require.ErrorAs(t, err, new(*kgo.ErrDataLoss))
		})
	}
}

// The client may fetch before the ownership is active. Those records are dropped and fetched again.
func TestRecordsFetchedBeforeActivationAreFetchedAgain(t *testing.T) {
	withPartition(t, func(t *testing.T, _ context.Context, p *Inputs) {
		p.Primary.SetFetchedOffset(100)
		p.Primary.Begin(offsets.Position{Offset: 100}, wire.Span{})
		p.Primary.deliver(fetched([]*kgo.Record{{Offset: 100}}, nil), maxFetchMemory)
		at, seek := p.Primary.activate(&memberBuffers{budget: budget.New(256 << 20)})
		require.True(t, seek, "the client's position is past the dropped record")
		require.EqualValues(t, 100, at.Offset)
	})
}

// An ownership may end while the client seeks for it, when the next ownership already exists.
func TestOwnershipSeeksAfterASeekForItsPredecessor(t *testing.T) {
	withPartition(t, func(t *testing.T, _ context.Context, old *Inputs) {
		next := newTestInputs(t, discard, "in")
		next.Primary.SetFetchedOffset(100)
		next.Primary.Begin(offsets.Position{Offset: 100}, wire.Span{})
		pollerOf(t, next).startOwnerships([]*Inputs{old})
		_, seek := next.Primary.activate(&memberBuffers{budget: budget.New(256 << 20)})
		require.True(t, seek)
	})
}

// After a truncation, kgo resumes at the truncation point, which the handler has already passed. A late poll can
// return those records before the error.
func TestRecordsAfterALossAreNotDelivered(t *testing.T) {
	part := func(p kgo.FetchPartition) kgo.Fetch {
		return kgo.Fetch{Topics: []kgo.FetchTopic{{Topic: "in", Partitions: []kgo.FetchPartition{p}}}}
	}
	for name, nextBatchErr := range map[string]error{
		"a whole response":   nil,
		"the decoding limit": errDecodingLimit,
		"a corrupt batch":    errors.New("unable to decompress batch"),
		"too large a batch":  &kgo.ErrDecompressTooLarge{},
	} {
		t.Run(name, func(t *testing.T) {
			withPartition(t, func(t *testing.T, ctx context.Context, p *Inputs) {
				p.Primary.SetFetchedOffset(1)
				p.Primary.Begin(offsets.Position{Offset: 1}, wire.Span{})
				p.Primary.activate(&memberBuffers{budget: budget.New(256 << 20)})
				pollerOf(t, p).dispatchAll(kgo.Fetches{
					part(kgo.FetchPartition{Records: []*kgo.Record{{Offset: 1}}, Err: nextBatchErr}),
					part(kgo.FetchPartition{Err: &kgo.ErrDataLoss{Topic: "in", ConsumedTo: 3, ResetTo: 1}}),
				})
				records, err := p.Poll(ctx)
				require.ErrorIs(t, err, errdefs.ErrInput)
				require.Empty(t, records)
			})
		})
	}
}

func TestAnOwnershipGetsNoOffsetTwice(t *testing.T) {
	withPartition(t, func(t *testing.T, _ context.Context, p *Inputs) {
		in := p.Primary
		in.SetFetchedOffset(5)
		in.Begin(offsets.Position{Offset: 5}, wire.Span{})
		in.activate(&memberBuffers{budget: budget.New(256 << 20)})

		in.deliver(fetched([]*kgo.Record{{Offset: 4}, {Offset: 5}, {Offset: 6}}, nil), maxFetchMemory)
		in.deliver(fetched([]*kgo.Record{{Offset: 5}}, nil), maxFetchMemory)
		in.deliver(fetched([]*kgo.Record{{Offset: 6}, {Offset: 7}}, nil), maxFetchMemory)

		records, position, err := in.takeAll()
		require.NoError(t, err)
		require.Equal(t, []*kgo.Record{{Offset: 5}, {Offset: 6}, {Offset: 7}}, records)
		require.EqualValues(t, 8, position)
	})
}

func TestPassingEmptyOffsetsSkipsNoEvent(t *testing.T) {
	withPartition(t, func(t *testing.T, _ context.Context, p *Inputs) {
		in := p.Primary
		epoch := int32(3)
		pass := func(from, to int64) {
			in.mu.Lock()
			defer in.mu.Unlock()
			in.skipEmptyLocked(from, offsets.Position{Offset: to, Epoch: epoch})
		}
		in.SetFetchedOffset(0)
		in.Begin(offsets.Position{}, wire.Span{})
		in.activate(&memberBuffers{budget: budget.New(256 << 20)})
		in.deliver(fetched([]*kgo.Record{{Offset: 0}}, nil), maxFetchMemory)
		records, err := in.take()
		require.NoError(t, err)

		pass(0, 9) // outdated, because a record has arrived since the scan
		pass(1, 5)
		require.Zero(t, in.Offsets.Committable().Offset, "the event is unfinished")
		in.Offsets.Advance(offsets.After(records[0]))
		require.EqualValues(t, 5, in.Offsets.Committable().Offset)

		in.deliver(fetched([]*kgo.Record{{Offset: 2, LeaderEpoch: 2}, {Offset: 3, LeaderEpoch: 3}}, nil), maxFetchMemory)
		records, err = in.take()
		require.NoError(t, err, "the events are from a less compacted replica")
		require.Empty(t, records)

		// A scan of the next leader must not vouch for the offsets of the first scan.
		epoch++
		pass(5, 6)
		in.deliver(fetched([]*kgo.Record{{Offset: 4, LeaderEpoch: 4}, {Offset: 5, LeaderEpoch: 4}}, nil), maxFetchMemory)
		records, err = in.take()
		require.ErrorIs(t, err, errdefs.ErrInput)
		require.Empty(t, records)
	})
}

// kgo reports a lasting failure of its metadata requests without a topic, like a fetch that exceeds a size limit.
func TestAFailureOfMetadataRequestsIsNoErrorOfTheInput(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		inputs := newTestInputs(t, slog.New(slog.NewTextHandler(&log, nil)), "in")
		poller := pollerOf(t, inputs)
		poller.All = func() []*Inputs { return []*Inputs{inputs} }

		for range 60 {
			poller.dispatchAll(kgo.NewErrFetch(errors.New("the token has expired")))
			time.Sleep(time.Second)
		}
		require.NoError(t, inputs.Primary.Interrupted())
		require.Contains(t, log.String(), `msg="refreshing the metadata failed; retrying" error="the token has expired"`)
	})
}

// A leader change causes fetch errors, also on members that own other partitions of the topic.
func TestLeaderErrorsAreLoggedOnlyIfTheyPersist(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		logger := slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}))
		l := pollerOf(t, newTestInputs(t, logger, "in"))
		fail := func(err error) {
			for id := range int32(2) {
				l.dispatch(kgo.FetchTopicPartition{Topic: "in", Partition: id, Err: err})
			}
		}
		for range 30 {
			fail(kerr.NotLeaderForPartition)
			require.Empty(t, log.String())
			time.Sleep(time.Second)
		}
		fail(kerr.NotLeaderForPartition)
		require.Equal(t, 1, strings.Count(log.String(), "retrying"), log.String())
		require.NotContains(t, log.String(), "does not own")
		log.Reset()
		fail(kerr.TopicAuthorizationFailed)
		require.Contains(t, log.String(), "does not own")
	})
}

// A long connection failure does not use up the grace period of the next leader's errors.
func TestBrokerErrorAfterAnOutageGetsTheFullGracePeriod(t *testing.T) {
	withPartition(t, func(t *testing.T, _ context.Context, p *Inputs) {
		in := p.Primary
		for range 8 {
			in.recordConnectError(syscall.ECONNREFUSED, 0)
			time.Sleep(5 * time.Second)
		}
		require.ErrorIs(t, in.Interrupted(), syscall.ECONNREFUSED)
		for began := time.Now(); time.Since(began) < inputGracePeriod; time.Sleep(5 * time.Second) {
			in.deliver(fetched(nil, kerr.UnknownTopicID), maxFetchMemory)
			_, err := in.take()
			require.NoError(t, err)
		}
		in.deliver(fetched(nil, kerr.UnknownTopicID), maxFetchMemory)
		_, err := in.take()
		require.ErrorIs(t, err, errdefs.ErrInput)
	})
}

// While a broker is down, its partitions' errors are logged periodically.
func TestPersistentErrorIsLoggedOncePerMinute(t *testing.T) {
	var tr errorStreak
	logged := 0
	for d := time.Duration(0); d <= 5*time.Minute; d += time.Second {
		tr.add(kerr.LeaderNotAvailable, time.Unix(0, 0).Add(d))
		if tr.shouldLog() {
			logged++
		}
	}
	require.Equal(t, 5, logged)
}

func fetched(records []*kgo.Record, err error) kgo.FetchTopicPartition {
	return kgo.FetchTopicPartition{Topic: "in", Records: records, Err: err}
}

// withPartition runs test in virtual time, with a partition that has no broker.
func withPartition(t *testing.T, test func(t *testing.T, ctx context.Context, p *Inputs)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		test(t, ctx, newTestInputs(t, discard, "in"))
	})
}

var discard = slog.New(slog.DiscardHandler)

// offlineClient returns a client that never connects.
func offlineClient(t *testing.T) *kgo.Client {
	cl, err := kgo.NewClient(kgo.DisableClientMetrics(), kgo.Dialer(func(context.Context, string, string) (net.Conn, error) { return nil, syscall.ECONNREFUSED }))
	require.NoError(t, err)
	t.Cleanup(cl.Close)
	return cl
}

func testTopics(t *testing.T, names ...string) []*topics.InputTopic {
	return topics.NewSet(&topics.Config{User: kafkaopts.User{Topics: names}}, offlineClient(t), nil).Inputs()
}

// newTestInputs returns partition 0 of the topics, with a MergeWait of 0.
func newTestInputs(t *testing.T, log *slog.Logger, names ...string) *Inputs {
	return NewInputs(t.Context(), testTopics(t, names...), 0, Config{Logger: log, ReleaseReason: func() error { return nil }, OnProgress: func() {}})
}

// pollerOf returns a poller to which only p is assigned.
func pollerOf(t *testing.T, p *Inputs) *Poller {
	return &Poller{buffers: memberBuffers{budget: budget.New(256 << 20)}, Client: offlineClient(t), Log: p.cfg.Logger, Fail: func(err error) { t.Log("Run would end with:", err) },
		Find: func(id int32) (*Inputs, error) { return map[int32]*Inputs{p.id: p}[id], nil }}
}
