package dispatch_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/dispatch"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/eventtime/wording"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/link/ledger"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/engine/testdriver/memlog"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Times in this file are Unix milliseconds. The wall clock starts at wallStart.
const wallStart = 1_000_000

// partition runs a dispatcher without a scheduler, and keeps what it offers.
type partition struct {
	*dispatch.Dispatcher
	t       *testing.T
	log     *memlog.Log
	owned   *ownedLog
	now     time.Time
	offered []call.Task
	clock   int64 // up to which timers are due
}

// ownedLog is a partition whose inputs count as processed only after a commit.
type ownedLog struct {
	*memlog.Partition
	isProcessed bool
	streamTime  time.Time // replaces the committed time of the inputs, unless it is zero
}

func (o *ownedLog) StreamTime(topic string) time.Time {
	if o.streamTime.IsZero() {
		return o.Partition.StreamTime(topic)
	}
	return o.streamTime
}

func (o *ownedLog) NoteEnd(context.Context, string) (func() bool, error) {
	return func() bool { return o.isProcessed }, nil
}

func newPartition(t *testing.T, spec call.Spec, inputs ...string) *partition {
	log, err := memlog.New(inputs, "", 0)
	require.NoError(t, err)

	p := &partition{t: t, log: log, now: time.UnixMilli(wallStart)}
	p.owned = &ownedLog{Partition: log.Open(&p.now)}
	p.takeOver(spec)
	return p
}

// takeOver starts a dispatcher. It finds the grace that an earlier one has saved.
func (p *partition) takeOver(spec call.Spec) {
	spec.Codec = codecs.Erase(codecs.JSON[int](1))
	spec.Fold = func(context.Context, *call.Key, *kgo.Record) error { return nil }
	spec.AsError = func(f *failure.Failure) error { return f.Err }
	spec.Wording = new(wording.Job)
	require.NoError(p.t, spec.Prepare())

	inputs := p.owned.Inputs()
	var err error
	p.Dispatcher, err = dispatch.New(dispatch.Config{
		Spec: &spec, Partition: p.owned, Inputs: &keystate.Inputs{All: inputs}, Machine: &call.MachineClock{Simulated: &p.now},
		Notices: new(dispatch.Notices), End: new(call.EndOfTime), ReservesKeys: true, TieRanks: make([]int, len(inputs)),
		Count: func(*kgo.Record, int) {},
		Offer: func(tasks []call.Task, clock int64, _ keystate.Position) {
			p.offered = append(p.offered, tasks...)
			p.clock = clock
		},
		Progress:    func() ([]int64, int64) { return make([]int64, len(inputs)), timer.Never },
		StoredGrace: func() (dispatch.StoredGrace, error) { return dispatch.StoredGrace{}, nil },
	})
	require.NoError(p.t, err)
}

func event(topic string, at int64) *kgo.Record {
	return &kgo.Record{Topic: topic, Key: []byte("k"), Timestamp: time.UnixMilli(at)}
}

// send dispatches each record as a poll of its own.
func (p *partition) send(records ...*kgo.Record) error {
	require.NoError(p.t, p.log.Produce(p.now, records))
	p.owned.isProcessed = false
	for p.owned.Undelivered() > 0 {
		if err := p.Dispatch([]*kgo.Record{p.owned.Next()}); err != nil {
			return err
		}
	}
	return nil
}

func (p *partition) last() call.Task { return p.offered[len(p.offered)-1] }

// commit moves the committed offsets and times past all that was offered.
func (p *partition) commit() {
	through := p.last().Position
	through.StreamTime = p.InputTime(0)
	for _, e := range p.Commits.OffsetsAt(through, ledger.Coverage{}).LastRecords {
		require.NoError(p.t, p.owned.Advance(e))
	}
	p.Commits.MarkCommitted(through)
	p.owned.isProcessed = true
}

// pass lets time go by, with the checks that a driver makes.
func (p *partition) pass(d time.Duration) {
	for end := p.now.Add(d); p.now.Before(end); p.now = p.now.Add(dispatch.WatermarkInterval) {
		if check, ok := p.MaintainWatermark(); ok {
			p.FinishTimeCheck(p.RunTimeCheck(context.Background(), check))
		}
	}
}

func acceptAll(*kgo.Record, int64, int64) bool  { return true }
func acceptNone(*kgo.Record, int64, int64) bool { return false }

func step(t *testing.T, in timing.Input, mode timing.Mode, acceptsDelayed timing.AcceptsDelayed) timing.Policy {
	policy, err := timing.Step(in, mode, 0, acceptsDelayed)
	require.NoError(t, err)
	return policy
}

func TestAnEventBeforeTheCutoffIsDelayedOrLate(t *testing.T) {
	const newest = 10_000
	grace := timing.Sources(2, timing.Grace(time.Second))
	wait := timing.Sources(2, timing.Wait{Period: time.Second})
	waitInLinks := timing.OneSourceDelayingLinks([]string{"link"}, timing.DefaultWait{Period: time.Second})

	type condition struct {
		place, callClock, waited int64
		isLate                   bool
	}
	for name, test := range map[string]struct {
		policy     timing.Policy
		eventTime  int64
		want       condition
		timerClock int64
	}{
		"a flow leaves it to the fold": {timing.Flow(timing.WatermarkClock, false, time.Second, 0), 2000, condition{2000, newest, 0, false}, newest},
		"a sorted flow, in its grace":  {timing.Flow(timing.WatermarkClock, true, time.Second, 0), 9000, condition{9000, 9000, 0, false}, 8999},
		"a sorted flow, behind it":     {timing.Flow(timing.WatermarkClock, true, time.Second, 0), 8999, condition{8999, newest, 0, true}, 8999},

		"grace, at the cutoff": {step(t, grace, timing.Immediate{}, acceptNone), 9000, condition{9000, newest, 0, false}, 9000},
		"grace, refused":       {step(t, grace, timing.Immediate{}, acceptNone), 8999, condition{8999, newest, 0, true}, 9000},
		"grace, delayed":       {step(t, grace, timing.Immediate{}, acceptAll), 2000, condition{9000, newest, 0, false}, 9000},
		"grace in the timers":  {step(t, grace, timing.Immediate{InTimers: 3 * time.Second}, acceptAll), 2000, condition{9000, newest, 0, false}, 12_000},

		"a wait sets the call back": {step(t, wait, timing.Immediate{}, acceptAll), 9500, condition{9500, 9000, 1000, false}, 9000},
		"a wait, delayed":           {step(t, wait, timing.Immediate{}, acceptAll), 2000, condition{9000, 9000, 1000, false}, 9000},
		"stored past the cutoff":    {step(t, wait, timing.StoresDelayed{}, acceptAll), 2000, condition{9001, 9000, 1000, false}, 9000},
		"only the links wait":       {step(t, waitInLinks, timing.Immediate{}, acceptAll), 9500, condition{newest, newest, 1000, false}, newest},

		"one log sorts without a delay": {step(t, timing.Sources(1, nil), timing.Sorted{}, acceptAll), 2000, condition{newest, newest, 0, false}, newest},
		"two logs wait for their ties":  {step(t, timing.Sources(2, nil), timing.Sorted{}, acceptAll), 2000, condition{newest, newest, 0, false}, 9999},
	} {
		t.Run(name, func(t *testing.T) {
			p := newPartition(t, call.Spec{Time: test.policy}, "in")
			require.NoError(t, p.send(event("in", newest), event("in", test.eventTime)))

			task := p.last()
			require.Equal(t, test.want, condition{task.OrderTime, task.InputTime, task.Waited, task.Late})
			require.Equal(t, test.eventTime, task.EventTime())
			require.Equal(t, test.timerClock, p.clock)
		})
	}
}

func TestOnlyAnEventWithAKeyAndACredibleTimeMovesItsInput(t *testing.T) {
	const before, after = 5000, 9000
	errBroken := errors.New("broken")
	withTime := func(at int64, decoded any, err error) func(*kgo.Record) (time.Time, any, error) {
		return func(r *kgo.Record) (time.Time, any, error) {
			if r.Offset == 0 {
				return r.Timestamp, nil, nil
			}
			return time.UnixMilli(at), decoded, err
		}
	}
	farFuture := time.Now().AddDate(1, 0, 0).UnixMilli()

	for name, test := range map[string]struct {
		spec      call.Spec
		key       string
		wantInput int64
		wantErr   error
	}{
		"an ordinary event": {call.Spec{}, "k", after, nil},
		"no key":            {call.Spec{}, "", before, nil},
		"a reserved key":    {call.Spec{}, format.KeyPrefix + "k", before, dispatch.ErrReservedKey},
		"no time":           {call.Spec{Timestamp: withTime(after, nil, errBroken)}, "k", before, call.ErrTimestamp},
		"beyond the skew":   {call.Spec{Timestamp: withTime(farFuture, nil, nil)}, "k", before, call.ErrTimestamp},
		"an estimated time": {call.Spec{Timestamp: withTime(after, call.Estimated{}, nil)}, "k", before, nil},
	} {
		t.Run(name, func(t *testing.T) {
			test.spec.Time = timing.Flow(timing.WatermarkClock, false, 0, 0)
			p := newPartition(t, test.spec, "in")
			second := event("in", after)
			second.Key = []byte(test.key)
			require.NoError(t, p.send(event("in", before), second))

			require.Len(t, p.offered, 2)
			require.ErrorIs(t, p.last().Err, test.wantErr)
			require.Equal(t, test.wantInput, p.InputTime(0))
		})
	}
}

func TestAnErrorThatIsNotTheEventsFaultEndsTheOwnership(t *testing.T) {
	errMisplaced := errors.New("misplaced")
	for name, test := range map[string]struct {
		failures []error // of CheckEvent, one for each call
		want     error
	}{
		"a failed check":           {[]error{errMisplaced}, errMisplaced},
		"transient, and then fine": {[]error{persistence.ErrTransient, nil}, nil},
		"transient to the end":     {[]error{persistence.ErrTransient, persistence.ErrTransient}, persistence.ErrTransient},
	} {
		t.Run(name, func(t *testing.T) {
			spec := call.Spec{Time: timing.Flow(timing.WatermarkClock, false, 0, 0)}
			calls := 0
			spec.CheckEvent = func(*kgo.Record, int64, any, int) (any, error) {
				calls++
				return nil, test.failures[calls-1]
			}
			p := newPartition(t, spec, "in")
			p.Retry = func(attempt func() error) { _ = attempt() }

			require.ErrorIs(t, p.send(event("in", 5000)), test.want)
			require.Len(t, test.failures, calls)
			require.Equal(t, test.want == nil, len(p.offered) == 1, "nothing is offered after an error")
		})
	}
}

func TestTheSlowestInputSetsTheWatermark(t *testing.T) {
	for name, test := range map[string]struct {
		idleTimeout time.Duration
		untimed     []string
		want        func(clock int64) bool
	}{
		"it waits for a quiet input": {0, nil, func(clock int64) bool { return clock == 3000 }},
		"until that is idle":         {2 * time.Second, nil, func(clock int64) bool { return clock >= wallStart }},
		"but not for rows":           {0, []string{"slow"}, func(clock int64) bool { return clock == 9000 }},
	} {
		t.Run(name, func(t *testing.T) {
			spec := call.Spec{
				Time: timing.Flow(timing.WatermarkClock, false, 0, 0), IdleTimeout: test.idleTimeout,
				UntimedInputs: test.untimed,
			}
			p := newPartition(t, spec, "fast", "slow")
			require.NoError(t, p.send(event("slow", 3000), event("fast", 9000)))

			p.commit()
			p.pass(5 * time.Second)
			require.True(t, test.want(p.clock), "the clock is %d", p.clock)
		})
	}
}

func TestADefaultWaitEndsOnTheWallClockOnceItsInputIsProcessed(t *testing.T) {
	const newest = 10_000
	for name, test := range map[string]struct {
		endsOnWallClock, isCommitted bool
		passes                       time.Duration
		want                         int64
	}{
		"after the wait":          {true, true, 4 * time.Second, newest},
		"not before":              {true, true, time.Second, newest - 2000},
		"not before the commit":   {true, false, time.Minute, newest - 2000},
		"not without the setting": {false, true, time.Minute, newest - 2000},
	} {
		t.Run(name, func(t *testing.T) {
			wait := timing.DefaultWait{Period: 2 * time.Second, EndsOnWallClock: test.endsOnWallClock}
			p := newPartition(t, call.Spec{Time: step(t, timing.Sources(1, wait), timing.Immediate{}, acceptAll)}, "in")
			require.NoError(t, p.send(event("in", newest)))
			if test.isCommitted {
				p.commit()
			}

			p.pass(test.passes)
			require.Equal(t, test.want, p.clock)
		})
	}
}

func TestALongerGraceReopensNothingAfterATakeover(t *testing.T) {
	withGrace := func(grace time.Duration) call.Spec {
		return call.Spec{Time: step(t, timing.Sources(1, timing.Grace(grace)), timing.Immediate{}, acceptNone)}
	}
	p := newPartition(t, withGrace(time.Second), "in")
	require.NoError(t, p.send(event("in", 10_000)))
	p.commit()

	p.takeOver(withGrace(5 * time.Second))
	for _, test := range []struct {
		at     int64
		isLate bool
	}{{8999, true}, {9000, false}, {20_000, false}, {15_000, false}, {14_999, true}} {
		require.NoError(t, p.send(event("in", test.at)))
		require.Equal(t, test.isLate, p.last().Late, test.at)
	}
}

func TestAnExpiryDropsStateOnlyAfterTheEventsThatNeedItHaveCommitted(t *testing.T) {
	p := newPartition(t, call.Spec{Time: step(t, timing.Sources(1, timing.Grace(time.Second)), timing.Expiring{Keep: time.Minute}, acceptAll)}, "in")
	require.NoError(t, p.send(event("in", 100_000)))
	require.EqualValues(t, 100_000-61_000, p.last().InputTime, "the fold sees the cutoff at once")
	require.Zero(t, p.clock)

	p.commit()
	p.Expire()
	require.EqualValues(t, 100_000-61_000, p.clock)
}

func TestARowHasNoTime(t *testing.T) {
	spec := call.Spec{
		Time:          timing.Rows(true),
		UntimedInputs: []string{"rows"},
	}
	p := newPartition(t, spec, "rows")
	require.NoError(t, p.send(event("rows", 9000), event("rows", 2000)))

	for _, task := range p.offered {
		require.True(t, task.Untimed && task.AnyOrder && !task.Late)
		require.EqualValues(t, call.NoTime, task.OrderTime)
	}
	require.EqualValues(t, call.NoTime, p.clock)
}

// packOfRows returns a pack of rows with consecutive keys.
func packOfRows(t *testing.T, first, rows int64, written time.Time) *kgo.Record {
	var b pack.Builder
	for i := first; i < first+rows; i++ {
		row := link.Record(&kgo.Record{Key: fmt.Append(nil, i), Value: []byte("1")}, format.Rekeyed{}, link.EventOrder("in", 0, i))
		var e pack.Event
		require.True(t, e.SetRecord(row))
		require.True(t, b.Add(&e))
	}

	r := b.Finish("rows")
	r.Timestamp = written
	return r
}

// The loop sleeps unless it is told to offer or to ask again, so the rest of a poll must always get one of these answers.
func TestTheRestOfAPollThatAgesIntoABacklogIsOfferedAfterItsLinger(t *testing.T) {
	const packs, rowsPerPack = 10, 1000 // more keys than one offer takes
	spec := call.Spec{Time: timing.Rows(true)}
	spec.UntimedInputs, spec.HasLedger, spec.FoldsInKeyBatches = []string{"rows"}, true, true
	p := newPartition(t, spec, "rows")

	var polled []*kgo.Record
	for i := range int64(packs) {
		r := packOfRows(t, i*rowsPerPack, rowsPerPack, p.now.Add(-limits.BacklogAge+time.Millisecond))
		r.Offset = i
		polled = append(polled, r)
	}
	require.NoError(t, p.Dispatch(polled))
	isReady, askAgainIn := p.CanOfferBuffered()
	require.True(t, isReady)
	require.Zero(t, askAgainIn)

	p.now = p.now.Add(time.Millisecond)
	isReady, askAgainIn = p.CanOfferBuffered()
	require.False(t, isReady)
	for !isReady {
		require.Positive(t, askAgainIn)
		p.now = p.now.Add(askAgainIn)
		isReady, askAgainIn = p.CanOfferBuffered()
	}

	require.NoError(t, p.OfferBuffered())
	require.Len(t, p.offered, packs*rowsPerPack)
}

func TestAReplayedEventArrivesAfterTheTimersThatHaveFired(t *testing.T) {
	var p *partition
	spec := call.Spec{
		Time: step(t, timing.Sources(1, nil), timing.Immediate{}, acceptAll), MaxClockSkew: call.UncheckedSkew,
		HasArrivalTime: true,
		Timestamp:      func(*kgo.Record) (time.Time, any, error) { return p.now, nil, nil },
	}
	p = newPartition(t, spec, "in")
	p.owned.streamTime = p.now

	// The event fires timers, but its offset does not commit.
	p.now = p.now.Add(time.Second)
	require.NoError(t, p.send(event("in", wallStart+990)))
	fired := p.clock

	p.now = p.now.Add(-time.Second) // the next owner's clock is behind
	p.takeOver(spec)
	require.NoError(t, p.send(event("in", wallStart+990)))
	require.GreaterOrEqual(t, p.offered[len(p.offered)-1].OrderTime, fired)
}
