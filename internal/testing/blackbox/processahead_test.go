package blackbox

import (
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file tests how far calls run ahead of an unfinished record. A low metadata limit keeps the inputs small: a progress
// list then has room for about 200 runs.

func TestConsecutiveRecordsPassASlowOneWithoutFillingTheList(t *testing.T) {
	const others = 1000
	for name, start := range map[string]func(*kit.Env, processFunc, ...persistence.Option) *processor{
		"Process": startProcessor, "ProcessAtomically": startAtomic,
	} {
		t.Run(name, func(t *testing.T) {
			limitedProcessTest(t, 512, func(t *testing.T, w *kit.Env, _ *metadataLimit) {
				produceKeys(w, 0, "slow"+distinctKeys(others))
				proceed := make(chan struct{})
				p := start(w, func(m *persistence.Module, r *kgo.Record) error {
					if string(r.Key) == "slow" {
						select {
						case <-proceed:
						case <-r.Context.Done():
						}
					}
					return countUnderKeys(m, r, "count/"+string(r.Key))
				})

				w.Eventually("the other keys have passed", func() bool {
					time.Sleep(time.Second)
					return len(w.Values(0)) == others
				})
				close(proceed)
				require.NoError(t, p.stop(t))
			})
		})
	}
}

// Each call asks another service, and then updates a total under the program's own lock. The later records answer first,
// so the lock's holder is further ahead than a list reaches.
func TestACallThatIsTooFarAheadDoesNotWaitWithTheProgramsLock(t *testing.T) {
	tier.Race(t)
	const records = 600
	limitedProcessTest(t, 512, func(t *testing.T, w *kit.Env, _ *metadataLimit) {
		produceKeys(w, 0, distinctKeys(records))
		lock := make(chan struct{}, 1)

		p := startProcessor(w, func(m *persistence.Module, r *kgo.Record) error {
			time.Sleep(time.Duration(records-r.Offset) * time.Millisecond)
			select {
			case lock <- struct{}{}:
				defer func() { <-lock }()
			case <-r.Context.Done():
				return r.Context.Err()
			}
			return countUnderKeys(m, r, string(r.Key), "total")
		})

		w.Eventually("all records are committed", func() bool {
			time.Sleep(time.Second)
			return w.Committed(0).Offset == records || p.hasEnded()
		})
		require.NoError(t, p.stop(t))
		require.Equal(t, strconv.Itoa(records), w.Values(0)["total"])
		require.Len(t, p.log.Lines("level=WARN", "taking the partition over again"), 1)
	})
}

func TestACallThatHasWrittenBeyondTheListIsReported(t *testing.T) {
	const pairs = 300
	limitedProcessTest(t, 512, func(t *testing.T, w *kit.Env, _ *metadataLimit) {
		produceLongestList(w, pairs)
		produceKeys(w, 0, "last")
		p := processAll(t, w, 2*pairs+1, delayFirst(func(m *persistence.Module, r *kgo.Record) error {
			if string(r.Key) == "slow" {
				return nil
			}
			if err := countRecord(m, r); err != nil || strings.HasPrefix(string(r.Key), "k") {
				return err
			}
			return countUnderKeys(m, r, "spent/last")
		}))

		require.Equal(t, "1", w.Values(0)["spent/last"])
		require.Len(t, p.log.Lines("level=WARN", "too far ahead"), 1)
	})
}
