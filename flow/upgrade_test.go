package flow

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// deployment is a service that runs several releases. Each event holds the number of seconds to add to its key.
type deployment struct {
	*testing.T
	*persistencetest.Cluster
	want map[string]int // seconds of each key
}

// instance is a member that runs some release.
type instance struct {
	*persistencetest.Member
	module atomic.Pointer[persistence.Module]
}

func deploy(t *testing.T, partitions int32, test func(d *deployment)) {
	persistencetest.Bubble(t, partitions, func(c *persistencetest.Cluster) {
		test(&deployment{T: t, Cluster: c, want: make(map[string]int)})
	})
}

// startRelease starts a member. Every third fold fails after changing the state, and is retried.
func startRelease[S any](d *deployment, c Codec[S], add func(state *S, seconds int), own ...persistence.Option) *instance {
	var folds atomic.Int32
	f, err := New(Spec[S]{Codec: c, Poison: Retry(3, 0, Stop()), Fold: func(_ context.Context, k *Key[S], e *kgo.Record) error {
		seconds, err := strconv.Atoi(string(e.Value))
		add(&k.State, seconds)
		if folds.Add(1)%3 == 0 {
			return errors.New("try again")
		}
		return err
	}})
	require.NoError(d, err)
	i := new(instance)
	i.Member = d.Start(func(ctx context.Context, opts ...persistence.Option) error {
		module, err := persistence.New(append(opts, own...)...)
		if err != nil {
			return err
		}
		defer module.Close(context.WithoutCancel(ctx))
		i.module.Store(module)
		return f.Run(ctx, module)
	})
	d.Eventually("the new member to have joined", func() bool {
		m := i.module.Load()
		return m != nil && m.Health().Joined
	})
	return i
}

func (d *deployment) inMinutes(own ...persistence.Option) *instance {
	return startRelease(d, JSON[minutes](1), func(s *minutes, n int) { s.Minutes += n / 60 }, own...)
}

func (d *deployment) readsSeconds() *instance {
	return startRelease(d, WriteOlder(JSON[seconds](2, toSeconds), toMinutes), func(s *seconds, n int) { s.Seconds += n })
}

func (d *deployment) inSeconds() *instance {
	return startRelease(d, JSON[seconds](2, toSeconds), func(s *seconds, n int) { s.Seconds += n })
}

// work produces one event for each of 20 keys.
func (d *deployment) work(seconds int) {
	for i := range 20 {
		key := fmt.Sprint("key", i)
		d.Produce(&kgo.Record{Key: []byte(key), Value: fmt.Append(nil, seconds)})
		d.want[key] += seconds
	}
}

// versions counts the keys by schema version, and checks each state against its events.
func (d *deployment) versions() (n [3]int) {
	got := make(map[string]int)
	for key, value := range d.State() {
		var s struct{ Minutes, Seconds int }
		require.NoError(d, json.Unmarshal([]byte(value), &s))
		got[key] = 60*s.Minutes + s.Seconds
		if strings.Contains(value, "Seconds") {
			n[2]++
		} else {
			n[1]++
		}
	}
	require.Equal(d, d.want, got)
	return n
}

// at returns the member's partitions that are in a stage.
func (i *instance) at(stage persistence.Stage) (ids []int32) {
	for _, p := range i.module.Load().Health().Partitions {
		if p.Stage == stage {
			ids = append(ids, p.Partition)
		}
	}
	return ids
}

// Two members are replaced one at a time, through both steps and a rollback, while events arrive. Every owner can
// read its states.
func TestANewVersionIsDeployedInTwoSteps(t *testing.T) {
	tier.Long(t)
	deploy(t, 4, func(d *deployment) {
		members := []*instance{d.inMinutes(), d.inMinutes()}
		for _, step := range []struct {
			next func() *instance
			want [3]int // the number of keys per version afterwards
		}{
			{d.readsSeconds, [3]int{1: 20}},
			{d.inSeconds, [3]int{2: 20}},
			{d.readsSeconds, [3]int{2: 20}}, // rolled back
			{d.inSeconds, [3]int{2: 20}},
		} {
			for i := range members {
				d.work(60)
				require.NoError(t, members[i].Stop())
				members[i] = step.next()
				d.work(60)
				d.Settle(members[0].Member, members[1].Member)
				d.versions()
			}
			require.Equal(t, step.want, d.versions())
		}
	})
}

// Once all members read the newer version, both releases can run together, crash, and write states that only the
// newer version can represent.
func TestReleasesSideBySide(t *testing.T) {
	tier.Long(t)
	for seed := range faketest.Seeds(5) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			deploy(t, 4, func(d *deployment) {
				r := rand.New(rand.NewPCG(seed, 0))
				releases := []func() *instance{d.readsSeconds, d.inSeconds}
				first := d.inMinutes()
				members := []*instance{d.readsSeconds(), d.readsSeconds()}
				d.work(60)
				require.NoError(t, first.Stop())
				for range 12 {
					i := r.IntN(2)
					d.work(30 * r.IntN(5))
					if r.IntN(3) == 0 {
						members[i].Crash()
					} else {
						require.NoError(t, members[i].Stop())
					}
					members[i] = releases[r.IntN(2)]()
					d.work(30 * r.IntN(5))
					if r.IntN(2) == 0 {
						d.Settle(members[0].Member, members[1].Member)
						d.versions()
					}
				}
				d.Settle(members[0].Member, members[1].Member)
				d.versions()
			})
		})
	}
}

// If the first step is left out, the older release leaves those partitions unchanged and serves the others.
func TestAnOlderReleaseRefusesOnlyPartitionsWithNewerStates(t *testing.T) {
	deploy(t, 4, func(d *deployment) {
		older := d.inMinutes()
		d.work(60)
		d.Settle(older.Member)
		newer := d.inSeconds()
		d.Eventually("each to serve two partitions", func() bool {
			return len(older.at(persistence.StageServing)) == 2 && len(newer.at(persistence.StageServing)) == 2
		})
		its := newer.at(persistence.StageServing)
		d.work(60)
		d.Settle(older.Member, newer.Member)
		written := d.versions()
		require.NotZero(t, written[1])
		require.NotZero(t, written[2])

		// Roll back.
		require.NoError(t, newer.Stop())
		d.Eventually("the older release to refuse the newer states", func() bool {
			return len(older.at(persistence.StageRefused)) == 2 && len(older.at(persistence.StageServing)) == 2
		})
		require.Equal(t, its, older.at(persistence.StageRefused))
		health := older.module.Load().Health()
		require.ErrorIs(t, health.Ready(), ErrNewerSnapshot)
		require.ErrorContains(t, health.Ready(), `found "json/2", but this program writes "json/1"`)
		require.NoError(t, health.Alive())
		before := make(map[int32]int64)
		for id := range int32(4) {
			before[id] = d.Committed(id)
		}
		d.work(60)
		d.Eventually("the other partitions to continue", func() bool {
			return !slices.ContainsFunc(older.at(persistence.StageServing), func(id int32) bool { return d.Committed(id) == before[id] })
		})
		for _, id := range its {
			require.Equal(t, before[id], d.Committed(id))
		}

		// Deploy again.
		newer = d.inSeconds()
		require.NoError(t, older.Stop())
		d.Settle(newer.Member)
		d.versions()
		require.NoError(t, newer.Stop())

		// Roll back permanently: the older release rebuilds the state from all events.
		d.Rewind()
		older = d.inMinutes(persistence.OnMismatch(persistence.OffsetBehind, persistence.Rebuild))
		d.Settle(older.Member)
		require.Equal(t, [3]int{1: 20}, d.versions())
	})
}

// A state that was read in the newer version is written in it, even after an event that had no effect or failed.
func TestAStateKeepsItsVersionOverEventsWithoutEffect(t *testing.T) {
	tier.Long(t)
	for _, between := range []string{"skip", "fail", "cannot be encoded", "cannot be deleted"} {
		t.Run(between, func(t *testing.T) {
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
				c.CreateTopic("dead")
				serve := func(codec Codec[seconds], events ...string) {
					f, err := New(Spec[seconds]{Codec: codec, Poison: DeadLetters("dead"), Fold: func(_ context.Context, k *Key[seconds], e *kgo.Record) error {
						switch string(e.Value) {
						case "skip":
							k.Skip()
						case "fail":
							return errors.New("requested failure")
						case "cannot be encoded":
							k.State.Seconds = -1
						case "cannot be deleted":
							k.Delete()
							k.Emit(&kgo.Record{Topic: "dead", Value: make([]byte, 1_100_000)})
						default:
							k.State.Seconds += 60
						}
						return nil
					}})
					require.NoError(t, err)
					m := c.Start(func(ctx context.Context, opts ...persistence.Option) error {
						module, err := persistence.New(opts...)
						if err != nil {
							return err
						}
						defer module.Close(context.WithoutCancel(ctx))
						return f.Run(ctx, module)
					})
					for _, e := range events {
						c.Produce(&kgo.Record{Key: []byte("k"), Value: []byte(e)})
						c.Settle(m)
					}
					require.NoError(t, m.Stop())
				}
				newer := NewCodec("s", 2, func(s seconds) ([]byte, error) {
					if s.Seconds < 0 {
						return nil, errors.New("it cannot be encoded")
					}
					return json.Marshal(s)
				}, func(data []byte) (s seconds, err error) { return s, json.Unmarshal(data, &s) })
				serve(newer, "add")
				serve(WriteOlder(newer, toMinutes), between, "add", between, "add")
				require.Equal(t, map[string]string{"k": `{"Seconds":180}`}, c.State())
			})
		})
	}
}

// The two schema versions of the service's state.
type (
	minutes struct{ Minutes int }
	seconds struct{ Seconds int }
)

func toSeconds(data []byte) ([]byte, error) {
	var old minutes
	if err := json.Unmarshal(data, &old); err != nil {
		return nil, err
	}
	return json.Marshal(seconds{60 * old.Minutes})
}

func toMinutes(s seconds) ([]byte, error) {
	if s.Seconds%60 != 0 {
		return nil, fmt.Errorf("%d s are not whole minutes", s.Seconds)
	}
	return json.Marshal(minutes{s.Seconds / 60})
}
