package pollloop

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/keyorder"
	"github.com/kafkafence/persistence/internal/state/localcopy"
	"github.com/kafkafence/persistence/internal/state/ownership"
	"github.com/kafkafence/persistence/internal/state/topics"
	"github.com/kafkafence/persistence/internal/state/validate"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// fixture is an ownership whose inputs each have three records of one key. Nothing commits its queue.
type fixture struct {
	*Tracker
	*faketest.Fixture
	stored   []localcopy.Row // what a recovery finds
	failures []error         // of the module
}

var key = []byte("k")

func withTracker(t *testing.T, test func(f *fixture)) { withInputs(t, []string{"in"}, test) }

func withInputs(t *testing.T, inputs []string, test func(f *fixture)) {
	f := &fixture{Fixture: faketest.New(t, kfake.SeedTopics(1, inputs...))}
	client := f.Client(kgo.ConsumeTopics(inputs...))
	for _, topic := range slices.Repeat(inputs, 3) {
		require.NoError(t, client.ProduceSync(f.Ctx, &kgo.Record{Topic: topic, Key: key}).FirstErr())
	}
	own := ownership.New(ownership.Member{
		Topics: topics.NewSet(&topics.Config{User: kafkaopts.User{Topics: inputs}}, client, client),
		Fail:   func(err error) { f.failures = append(f.failures, err) },
	}, 0, consumer.Config{Logger: slog.New(slog.DiscardHandler)})
	own.WriteError = func(err error) error { return err }
	for _, in := range own.Inputs.All {
		in.SetFetchedOffset(0)
		in.Begin(offsets.Position{Epoch: wire.NoEpoch}, wire.Span{End: 3})
	}
	loop := new(Loop)
	loop.Start(Run)
	f.Tracker = loop.Track(own, Config{
		MaxOutstanding: 10, MaxRecords: 10, MaxBytes: 1 << 20,
		Validator:      &validate.Validator{Topics: own.Topics},
		StartFetching:  func() {},
		Observe:        func([]*kgo.Record) {},
		HandlerRunning: func() bool { return false },
		SubmitFailed:   func(_ commit.SourceRecord, err error) error { return err },
		Load: func(each func(localcopy.Row) error, _ func()) (err error) {
			for _, row := range f.stored {
				err = errors.Join(err, each(row))
			}
			return err
		},
	})
	defer own.Terminate(errdefs.ErrClosed)
	poller := &consumer.Poller{Client: client, Budget: budget.New(budget.MinBytes), Log: own.Log, Fail: own.Fail,
		Find: func(int32) (*consumer.Inputs, error) { return own.Inputs, nil },
		All:  func() []*consumer.Inputs { return []*consumer.Inputs{own.Inputs} },
	}
	poller.Start(own.Inputs)
	go poller.Run(own.Ctx)
	test(f)
}

func (f *fixture) next() *kgo.Record {
	records, err := f.Order.Poll(f.Ctx, 1)
	require.NoError(f, err)
	return records[0]
}

func (f *fixture) committable() int {
	return int(f.ownership.Inputs.Primary.Offsets.Committable().Offset)
}

func (f *fixture) state(r *kgo.Record) *Snapshot {
	s := new(Snapshot)
	require.NoError(f, f.Recover(r.Context, key, s))
	return s
}

// check returns a handler's snapshot for r as it would be written, or the reason why it is refused.
func (f *fixture) check(r *kgo.Record, s Snapshot) (Snapshot, error) {
	get := func(int) Snapshot { return s }
	set := func(_ int, source int64, _ []kgo.RecordHeader) { s.SourceOffset = source }
	write, err := f.Order.CheckKeyOrder(r.Context, Through{Last: r}, 1, get, set)
	if err == nil {
		write.End(false)
	}
	return s, err
}

func (f *fixture) deadLetter(r *kgo.Record) error {
	return f.SubmitDeadLetter(r, &kgo.Record{Topic: "dead"})
}

func TestTheOffsetStopsAtTheOldestRecordThatIsNotDone(t *testing.T) {
	withTracker(t, func(f *fixture) {
		first, second := f.next(), f.next()
		require.NoError(f, f.Done(second))
		require.Equal(f, 0, f.committable())
		require.NoError(f, f.Done(first))
		require.Equal(f, 2, f.committable())
		require.ErrorIs(f, f.Done(&kgo.Record{Topic: "in", Offset: 2}), consumer.ErrNotPolled)
	})
}

func TestAQueuedDeadLetterHoldsTheOffset(t *testing.T) {
	withTracker(t, func(f *fixture) {
		first, second := f.next(), f.next()
		require.NoError(f, f.deadLetter(first))
		require.ErrorIs(f, f.deadLetter(first), errAlreadyDone)
		require.NoError(f, f.Done(second))
		require.Equal(f, 0, f.committable())
	})
}

func TestAWriteFromAStaleReadIsRefused(t *testing.T) {
	withTracker(t, func(f *fixture) {
		first, second := f.next(), f.next()
		stale := f.state(second)
		_, err := f.check(first, updated(f.state(first), first, "a"))
		require.NoError(f, err)
		_, err = f.check(second, updated(stale, second, "b"))
		require.ErrorIs(f, err, keyorder.ErrRule)
	})
}

func TestAWriteKeepsTheSourceOffsetOfItsKey(t *testing.T) {
	withTracker(t, func(f *fixture) {
		f.stored = []localcopy.Row{{Key: key, Value: []byte("old"), Source: 1}}
		r := f.next()
		require.True(f, f.state(r).Contains(r))
		written, err := f.check(r, Snapshot{Key: key, Value: []byte("new"), SourceOffset: offsets.NoPosition})
		require.NoError(f, err)
		require.EqualValues(f, 1, written.SourceOffset)
	})
}

func TestAfterOneCallIsRejectedAllFail(t *testing.T) {
	withTracker(t, func(f *fixture) {
		first, second := f.next(), f.next()
		f.ownership.BeginRelease(errdefs.ErrRevoked)
		require.NoError(f, f.RejectIfReleasing(errors.New("unrelated")))
		require.NoError(f, f.Done(first))
		require.ErrorIs(f, f.RejectIfReleasing(errdefs.ErrRevoked), errdefs.ErrRevoked)
		require.ErrorIs(f, f.Done(second), errdefs.ErrRevoked)
	})
}

func TestAFailedBatchEndsTheOwnershipAndTheModule(t *testing.T) {
	withTracker(t, func(f *fixture) {
		require.NoError(f, f.deadLetter(f.next()))
		failure := errors.New("refused")
		f.FailSubmitted(failure)
		require.ErrorIs(f, f.ownership.CheckWritable(), errdefs.ErrClosed)
		require.Equal(f, []error{failure}, f.failures)
	})
}

func TestRecordContextsEndOnlyIfTheProgramUsesThem(t *testing.T) {
	for _, uses := range []bool{false, true} {
		withTracker(t, func(f *fixture) {
			r := f.next()
			if uses {
				f.loop.NoteContextUse()
			}
			f.ownership.Terminate(errdefs.ErrLost)
			require.Equal(f, uses, r.Context.Err() != nil)
		})
	}
}

func TestABegunRecordPrecedesItsKeysRecordsOfOtherInputs(t *testing.T) {
	withInputs(t, []string{"a", "b"}, func(f *fixture) {
		polled := map[string]*kgo.Record{}
		for range 6 {
			r := f.next()
			polled[fmt.Sprint(r.Topic, r.Offset)] = r
		}

		// A record is its input and offset, then its key, and then * if it is begun or ! if it is finished.
		for order, want := range map[string]string{
			"a0x b0y b1x":            "a0 b0 b1",
			"a0x b0y b1x*":           "b0 b1 a0",
			"a0y a1x a2y b0x* b1x":   "a0 b0 a1 a2 b1",
			"a0x! b0x* a1x":          "a0 b0 a1",
			"a0- b0-*":               "a0 b0",
			"a0x b0y b1x* a1y*":      "a0 a1 b0 b1", // no order has both begun records first
			"a0z! a1y* a2x b0y b1x*": "a0 a1 b0 b1 a2",
			"b0y a0z! a1y* a2x b1x*": "a0 a1 b0 b1 a2",
		} {
			var records []*kgo.Record
			lists := make([]format.Progress, 2)
			for name := range strings.FieldsSeq(order) {
				r := polled[name[:2]]
				r.Key = []byte(strings.Trim(name[2:], "-*!"))
				records = append(records, r)

				status := map[string]format.RecordStatus{"*": format.RecordBegun, "!": format.RecordFinished}[name[3:]]
				list := &lists[name[0]-'a']
				list.Runs = append(list.Runs, format.StatusRun{End: r.Offset + 1, Status: status})
			}
			f.InheritProgress(lists, nil)

			var got []string
			for _, r := range f.begunFirst(records) {
				got = append(got, fmt.Sprint(r.Topic, r.Offset))
			}
			require.Equal(f, want, strings.Join(got, " "), order)
		}
	})
}

func updated(s *Snapshot, event *kgo.Record, value string) Snapshot {
	next := *s
	next.Update(event, []byte(value))
	return next
}
