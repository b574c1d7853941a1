package persistence

import (
	"context"
	"log/slog"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/wire"
)

// An error of the input may come when a handler polls already and the poller
// has not yet let the partition fetch.
func TestAnErrorBeforeTheFirstFetchWakesThePoll(t *testing.T) {
	withPartition(t, func(ctx context.Context, p *Partition) {
		polled := make(chan error, 1)
		go func() {
			_, err := p.Poll(ctx)
			polled <- err
		}()
		synctest.Wait()
		p.input.deliver(fetched([]*kgo.Record{{}}, nil)) // from before: dropped
		p.input.deliver(fetched(nil, kerr.OffsetOutOfRange))
		require.ErrorIs(t, <-polled, kerr.OffsetOutOfRange)
	})
}

// The group's offset may be of an input topic that is no more, and kgo checks it before
// the takeover has decided to begin elsewhere.
func TestALossWhereNobodyReadsIsNone(t *testing.T) {
	loss := func(at int64) error { return &kgo.ErrDataLoss{Topic: "in", ConsumedTo: at} }
	for _, told := range []string{"before", "after"} {
		withPartition(t, func(ctx context.Context, p *Partition) {
			if told == "before" {
				p.input.deliver(fetched(nil, loss(7)))
			}
			p.input.locate(7)
			p.input.begin(offsets.Position{Offset: 6}, wire.Span{})
			if told == "after" {
				p.input.deliver(fetched(nil, loss(7)))
			}
			p.input.start()
			p.input.deliver(fetched([]*kgo.Record{{Offset: 6}}, nil))
			records, err := p.input.take()
			require.NoError(t, err)
			require.Len(t, records, 1)
			p.input.deliver(fetched(nil, loss(7))) // the new reader has come there
			_, err = p.input.take()
			require.ErrorAs(t, err, new(*kgo.ErrDataLoss))
		})
	}
}

// Somebody else may have let the client fetch before the ownership polls: the events that come then are not its own yet,
// and it reads them again.
func TestWhatComesBeforeTheFirstFetchIsReadAgain(t *testing.T) {
	withPartition(t, func(_ context.Context, p *Partition) {
		p.input.locate(100)
		p.input.begin(offsets.Position{Offset: 100}, wire.Span{})
		p.input.deliver(fetched([]*kgo.Record{{Offset: 100}}, nil))
		at, move := p.input.start()
		require.True(t, move, "the client is behind the event")
		require.EqualValues(t, 100, at.Offset)
	})
}

// An ownership may end while the client is being moved for it, and the next one be there already.
func TestAnOwnershipBeginsWhereItShouldThoughTheClientWasMovedForTheLastOne(t *testing.T) {
	withPartition(t, func(_ context.Context, old *Partition) {
		next := old.m.newPartition(0)
		defer next.kill(ErrClosed)
		next.input.locate(100)
		next.input.begin(offsets.Position{Offset: 100}, wire.Span{})
		old.m.assigned.Assign(2, []int32{0}, func(int32) *Partition { return next })
		old.m.poller.begin([]*Partition{old})
		_, move := next.input.start()
		require.True(t, move)
	})
}

// After a loss kgo reads on from where the log has been cut, which the handler is past.
// It has those records and the error in one poll if that comes late, in this order.
func TestRecordsAfterALossAreNotDelivered(t *testing.T) {
	withPartition(t, func(ctx context.Context, p *Partition) {
		p.m.assigned.Assign(1, []int32{0}, func(int32) *Partition { return p })
		p.input.locate(1)
		p.input.begin(offsets.Position{Offset: 1}, wire.Span{})
		p.input.start()
		part := func(p kgo.FetchPartition) kgo.Fetch {
			return kgo.Fetch{Topics: []kgo.FetchTopic{{Topic: "in", Partitions: []kgo.FetchPartition{p}}}}
		}
		p.m.poller.dispatchAll(kgo.Fetches{
			part(kgo.FetchPartition{Records: []*kgo.Record{{Offset: 1}}}),
			part(kgo.FetchPartition{Err: &kgo.ErrDataLoss{Topic: "in", ConsumedTo: 3, ResetTo: 1}}),
		})
		records, err := p.Poll(ctx)
		require.ErrorIs(t, err, ErrInput)
		require.Empty(t, records)
	})
}

// Whenever a partition gets another leader, its members hear of it, and those of its topic's other partitions.
func TestAChangeOfLeaderIsNotToldUnlessItLasts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		cfg := defaults()
		cfg.logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}))
		m := offline(cfg, "in")
		m.assigned.Assign(1, []int32{0}, m.newPartition)
		fail := func(err error) {
			for id := range int32(2) {
				m.poller.dispatch(kgo.FetchTopicPartition{Topic: "in", FetchPartition: kgo.FetchPartition{Partition: id, Err: err}})
			}
		}
		for range 30 {
			fail(kerr.NotLeaderForPartition)
			require.Empty(t, log.String())
			time.Sleep(time.Second)
		}
		fail(kerr.NotLeaderForPartition)
		require.Equal(t, 1, strings.Count(log.String(), "trying again"), log.String())
		require.NotContains(t, log.String(), "not owned")
		log.Reset()
		fail(kerr.UnknownServerError)
		require.Contains(t, log.String(), "not owned")
	})
}

// A leader that cannot be reached for long does not take the time away that an answer of the next one has to pass.
func TestAnAnswerAfterALongTroubleEndsNothing(t *testing.T) {
	withPartition(t, func(_ context.Context, p *Partition) {
		in := p.input
		for range 8 {
			in.suspend(syscall.ECONNREFUSED, 0)
			time.Sleep(5 * time.Second)
		}
		require.ErrorIs(t, in.interrupted(), syscall.ECONNREFUSED)
		for began := time.Now(); time.Since(began) < inputPatience; time.Sleep(5 * time.Second) {
			in.deliver(fetched(nil, kerr.UnknownTopicID))
			_, err := in.take()
			require.NoError(t, err)
		}
		in.deliver(fetched(nil, kerr.UnknownTopicID))
		_, err := in.take()
		require.ErrorIs(t, err, ErrInput)
	})
}

// While a broker is away, its partitions are told of now and then.
func TestALastingTroubleIsToldOnceAMinute(t *testing.T) {
	var tr trouble
	told := 0
	for d := time.Duration(0); d <= 5*time.Minute; d += time.Second {
		tr.note(kerr.LeaderNotAvailable, time.Unix(0, 0).Add(d))
		if tr.tell() {
			told++
		}
	}
	require.Equal(t, 5, told)
}

func fetched(records []*kgo.Record, err error) kgo.FetchTopicPartition {
	return kgo.FetchTopicPartition{Topic: "in", FetchPartition: kgo.FetchPartition{Records: records, Err: err}}
}

// withPartition has a partition without a broker.
func withPartition(t *testing.T, test func(ctx context.Context, p *Partition)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		m, err := New(Kafka(kgo.SeedBrokers("broker.invalid:9092"), kgo.ConsumerGroup("g"), kgo.ConsumeTopics("in")),
			SnapshotTopic("state"), TransactionalIDPrefix("p"), Logger(slog.New(slog.DiscardHandler)))
		require.NoError(t, err)
		defer m.Close(ctx)
		p := m.newPartition(0)
		defer p.kill(ErrClosed)
		test(ctx, p)
	})
}

// Stable offset and end are asked for side by side, while events come in.
func TestNothingIsOpenWhereThereAreNoTransactions(t *testing.T) {
	cfg := defaults()
	cfg.snapshotTopic = "state"
	in := offline(cfg, "in").newPartition(0).input
	in.offsets.Start(offsets.Position{Offset: 5})
	in.topic.List = func(_ context.Context, _ string, _ int32, at int64, committed bool) (int64, int32, error) {
		switch {
		case at == wire.LogStart:
			return 0, 0, nil
		case committed:
			return 12, 0, nil
		}
		return 10, 0, nil
	}
	l, err := in.lag(context.Background(), true)
	require.NoError(t, err)
	require.Zero(t, l.Open())
	require.EqualValues(t, 7, l.Behind())
}
