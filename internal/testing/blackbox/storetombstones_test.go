package blackbox

import (
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// The copy drops the tombstone while "zzz" is an input. The cache in memory looks for obsolete tombstones only after
// many deletions.
func TestARecreatedKeyInheritsTheSourceOffsetOfARemovedInput(t *testing.T) {
	for _, stored := range []bool{false, true} {
		t.Run(fmt.Sprint("local store ", stored), func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				var opts []persistence.Option
				if stored {
					opts = withStore(newFaultyStore())
				}
				produceInOrder(w, "zzz", w.Input)
				p := newPoller(w, nil, opts...)
				r := p.take(2)[0]
				require.NoError(t, p.Apply(r.Context, persistence.Batch{Snapshots: []persistence.Snapshot{p.state(r).Update(r, nil)}, Through: r}))
				time.Sleep(5 * time.Second)
				require.NoError(t, p.Close(w.Ctx))

				w.Secondary = nil
				p = newPoller(w, nil, opts...)
				r = p.take(1)[0]
				p.state(r)
				var others []persistence.Snapshot
				for i := range 2000 {
					others = append(others, persistence.NewSnapshot(nil, []byte(strconv.Itoa(i)), nil))
				}
				require.NoError(t, p.Write(r.Context, others...))
				time.Sleep(5 * time.Second)
				require.NoError(t, p.Write(r.Context, p.stateBefore(r).Update(r, []byte("1"))))
				require.Equal(t, []string{"zzz=0", "0"}, storedSources(w))
			})
		})
	}
}

func TestACopyDropsTombstonesWhoseOffsetIsCommittedWithoutAWrite(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "a")
		p := newPoller(w, nil, withStore(newFaultyStore())...)
		r := p.take(1)[0]
		require.NoError(t, p.Write(r.Context, p.stateBefore(r).Update(r, nil)))
		time.Sleep(5 * time.Second)
		require.True(t, p.state(r).Contains(r))
		require.NoError(t, p.done(r))
		time.Sleep(time.Minute)
		require.Negative(t, p.state(r).SourceOffset)
	})
}
