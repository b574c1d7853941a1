package blackbox

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// produceInOrder adds the secondary input "zzz", and then writes one event of the key "k" to each topic.
func produceInOrder(w *kit.Env, topics ...string) {
	w.Secondary = []string{"zzz"}
	w.CreateTopic("zzz", 1, nil)
	for _, topic := range topics {
		require.NoError(w, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: topic, Key: []byte("k")}).FirstErr())
		time.Sleep(time.Second)
	}
}

// storedSources returns the source offsets in the headers of the newest snapshot.
func storedSources(w *kit.Env) (sources []string) {
	records := w.Read(w.State, 0)
	for _, h := range records[len(records)-1].Headers {
		if h.Key == format.FlowSources || h.Key == format.SourceOffset {
			sources = append(sources, string(h.Value))
		}
	}
	return sources
}

func TestSourceOffsetsSurviveChangesToTheHeaders(t *testing.T) {
	for name, headers := range map[string]func(previous, next []kgo.RecordHeader) []kgo.RecordHeader{
		"appended":  func(previous, next []kgo.RecordHeader) []kgo.RecordHeader { return slices.Concat(next, previous) },
		"prepended": func(previous, next []kgo.RecordHeader) []kgo.RecordHeader { return slices.Concat(previous, next) },
		"replaced":  func(previous, _ []kgo.RecordHeader) []kgo.RecordHeader { return previous },
		"removed":   func(_, _ []kgo.RecordHeader) []kgo.RecordHeader { return nil },
	} {
		t.Run(name, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				produceInOrder(w, "zzz", w.Input, "zzz")
				p := newPoller(w, nil)
				for _, r := range p.take(3) {
					state := p.stateBefore(r)
					next := []persistence.Snapshot{state.Update(r, []byte("v"))}
					next[0].Headers = headers(state.Headers, next[0].Headers)
					before := slices.Clone(next[0].Headers)
					require.NoError(t, p.Write(r.Context, next...))
					require.Equal(t, before, next[0].Headers, "the caller's snapshot is not modified")
				}
				require.Equal(t, []string{"zzz=1", "0"}, storedSources(w))
			})
		})
	}
}

func TestAMemberKeepsTheSourceOffsetsOfAnInputThatItLacks(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		produceInOrder(w, "zzz", w.Input)
		p := newPoller(w, nil)
		r := p.take(2)[0]
		require.NoError(t, p.Write(r.Context, p.stateBefore(r).Update(r, []byte("1"))))
		require.NoError(t, p.Close(w.Ctx))

		w.Secondary = nil
		p = newPoller(w, nil)
		r = p.take(1)[0]
		require.NoError(t, p.Write(r.Context, p.stateBefore(r).Update(r, []byte("2"))))
		require.Equal(t, []string{"zzz=0", "0"}, storedSources(w))
	})
}

func TestTheZeroSnapshotContainsNoEvent(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		produceInOrder(w, "zzz", w.Input)
		records := newPoller(w, nil).take(2)
		var zero persistence.Snapshot
		require.False(t, zero.Contains(records[1]))
		next := zero.Update(records[0], []byte("1"))
		require.Equal(t, "k", string(next.Key))
		require.Equal(t, []bool{true, false}, []bool{next.Contains(records[0]), next.Contains(records[1])})
	})
}

func TestSourceOffsetsNeverGoBack(t *testing.T) {
	key, value := []byte("k"), []byte("v")
	for _, local := range []bool{false, true} {
		t.Run(fmt.Sprint("local store ", local), func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				var opts []persistence.Option
				if local {
					opts = withStore(newFaultyStore())
				}
				produceInOrder(w, "zzz", w.Input, w.Input, "zzz", w.Input)
				p := newPoller(w, nil, opts...)
				r := p.take(5)
				write := func(r *kgo.Record, want string, snapshots ...persistence.Snapshot) {
					t.Helper()
					require.NoError(t, p.Write(r.Context, snapshots...))
					require.Equal(t, want, strings.Join(storedSources(w), " "))
				}
				p.askGuard(r...)
				first := p.state(r[0])
				write(r[0], "zzz=0", first.Update(r[0], value))
				write(r[1], "zzz=0 0", first.Update(r[1], value))
				write(r[2], "zzz=0 1", persistence.NewSnapshot(r[2], key, value))
				write(r[2], "zzz=0 1", persistence.NewSnapshot(nil, key, nil))
				p.state(r[2])
				write(r[2], "zzz=0 1", persistence.Snapshot{Key: key, Value: value})
				write(r[3], "zzz=1 2", p.state(r[3]).Update(r[3], value), persistence.NewSnapshot(r[4], key, value))
			})
		})
	}
}

func TestABlindWriteOfAReplayedEventLetsTheLaterOnesBeReplayed(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "k", "k", "k")
		for range 2 {
			p := newPoller(w, nil)
			r := p.take(3)
			p.state(r[0])
			p.askGuard(r[1])
			require.NoError(t, p.Write(r[1].Context, persistence.NewSnapshot(r[1], r[1].Key, []byte("reset"))))
			require.NoError(t, p.count(r[2], "k"))
			require.NoError(t, p.Close(w.Ctx))
			require.Equal(t, "reset+", w.Values(0)["k"])
		}
	})
}
