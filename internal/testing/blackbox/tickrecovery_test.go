package blackbox

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// These tests check that ticks keep their place between the records when a service catches up, or loses its offsets or states.

// appendToLog adds a record's value to the state "log". markLog adds "|" each minute.
func appendToLog(m *persistence.Module, r *kgo.Record) error {
	return setText(m, r, "log", textOf(m, r, "log")+string(r.Value))
}

var markLog = onTick{time.Minute, func(m *persistence.Module, tick *kgo.Record) error {
	return setText(m, tick, "log", textOf(m, tick, "log")+"|")
}}

func TestALostOffsetNeitherRepeatsNorSkipsATick(t *testing.T) {
	for name, lose := range map[string]func(*kit.Env){"expired": (*kit.Env).DeleteGroup, "reset": rewindToStart} {
		t.Run(name+" after a tick", func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				start := withTicks(markLog)
				produceAt(w, time.Now(), "a")
				start.runFor(t, w, 65*time.Second, appendToLog)
				produceAt(w, time.Now().Add(-10*time.Second), "b") // stamped just before the tick

				lose(w)
				start.runFor(t, w, 20*time.Second, appendToLog)
				require.Equal(t, "a|b", w.Values(0)["log"])
			})
		})

		t.Run(name+" before a tick", func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				start := withTicks(markLog)
				produceAt(w, time.Now(), "a")
				start.runFor(t, w, 20*time.Second, appendToLog)
				sleepUntil(10*time.Minute + 5*time.Second)
				produceAt(w, time.Now(), "b")

				lose(w)
				start.runFor(t, w, 20*time.Second, appendToLog)
				require.Equal(t, "a|b", w.Values(0)["log"])
			})
		})
	}
}

func TestLostSnapshotsAreRestoredWithTheirTicks(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		start := withTicks(markLog)
		produceAt(w, time.Now(), "a")
		start.runFor(t, w, 65*time.Second, appendToLog)
		produceAt(w, time.Now(), "b")
		start.runFor(t, w, 10*time.Second, appendToLog)

		w.Recreate(w.State)
		start.runFor(t, w, 10*time.Second, appendToLog, persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Resume))
		require.Equal(t, "a|b", w.Values(0)["log"])
	})
}

func TestTicksWithSeveralInputsNeedAMergeWait(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		addSecondInput(w)
		require.ErrorContains(t, withTicks(markLog)(w, appendToLog, persistence.MergeWait(0)).result(t), "remove MergeWait(0)")
	})
}
