package scheduler_test

import (
	"cmp"
	"errors"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// A step of rows has no event time and no rollback, and may write its calls through. A rejected record ends its ownership. The model
// then repairs the event that the error names, and the next owner continues.

// firstRowSeed is the lowest seed whose scenario is a step of rows.
const firstRowSeed = 1_000_000_000

// writeThrough says whether a step of rows may write its calls through. It is empty for any other scenario.
type writeThrough string

const (
	alwaysThrough    writeThrough = "on"
	neverThrough     writeThrough = "off"
	sometimesThrough writeThrough = "switching"
)

func TestRandomSchedulesOfRowsMatchTheModel(t *testing.T) {
	writtenThrough := make(map[writeThrough]int)
	for i := range cmp.Or(*modelSeeds, faketest.Seeds(900)) {
		w := newWorld(firstRowSeed+i, nil)
		require.NoError(t, w.run(), "-model.seed=%d", firstRowSeed+i)
		writtenThrough[w.rows] += w.writtenThrough
	}

	require.Positive(t, writtenThrough[alwaysThrough])
	require.Positive(t, writtenThrough[sometimesThrough])
	require.Zero(t, writtenThrough[neverThrough])
}

// becomeRows turns the settings into those of a step of rows.
func (w *world) becomeRows() {
	w.rows = oneOf(w, alwaysThrough, alwaysThrough, sometimesThrough, sometimesThrough, neverThrough)
	w.clock = timing.WatermarkClock
	w.inOrder = false // for the checks, which then take the events of a key in the order of their offsets
	w.keys = oneOf(w, 2, 5, 20, 60)
	w.staysEncoded = true
	w.hasLedger = w.oneIn(2)
	w.keyBatches = w.hasLedger && w.oneIn(4)
	w.failures = false
	w.cache = false
	w.holdsTimers = false
}

// becomeRow takes the event's time away, and most of the timers, because a key with a timer is not written through.
func (e *inputEvent) becomeRow(w *world) {
	e.time = call.NoTime
	e.streamTime = call.NoTime
	if e.timer == "chain" || !w.oneIn(3) {
		e.timer = ""
	}
	if e.timer == "emit" { // only the timer of a page has outputs, and it is due at once
		e.delay = 0
	}

	mayBeRejected := e.does == emits || e.does == updates
	e.isRejected = mayBeRejected && w.oneIn(5*w.rarity)
}

// adaptToRows makes a spec that of a step of rows.
func (w *world) adaptToRows(spec *call.Spec) {
	spec.Time = timing.Rows(false)
	spec.AsError = func(f *failure.Failure) error {
		w.lastFailure = f
		return f.Err
	}
}

func (d *simDriver) switchWriteThrough() {
	isOn := d.rows == alwaysThrough || d.rows == sometimesThrough && d.oneIn(2)
	d.scheduler.SwitchWriteThrough(isOn)
}

// repairRejected checks that the failure which has ended the ownership names an event whose record the brokers reject. If the failure
// is that of several calls, it need only name the key.
func (d *simDriver) repairRejected() {
	f := d.lastFailure
	d.log("the flow ends at event %d of %s: %v", f.Offset, f.Key, f.Err)
	d.ended = true

	hasSeveralCalls := strings.Contains(f.Err.Error(), "caused by one of")
	unwritable, _ := errors.AsType[failure.UnwritableError](f.Err)
	for _, e := range d.input {
		inheritsLargeState := unwritable.IsState() && (f.Offset < 0 || int64(e.offset) < f.Offset)
		isNamed := int64(e.offset) == f.Offset || hasSeveralCalls || inheritsLargeState
		if e.isRejected && e.key == string(f.Key) && isNamed {
			e.isRejected = false
			return
		}
	}
	violated("event %d of %s is reported, but is not at fault: %w", f.Offset, f.Key, f.Err)
}
