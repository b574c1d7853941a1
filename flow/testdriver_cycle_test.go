package flow

import (
	"context"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestDriverReportsACycleButNotALongInput(t *testing.T) {
	spec := Spec[int]{
		Codec: JSON[int](1),
		Fold: func(_ context.Context, k *Key[int], e *kgo.Record) error {
			switch string(e.Value) {
			case "timer":
				k.SetTimer("again", k.Now())
			case "output":
				k.Emit(e)
			}
			return nil
		},
		Timer: func(_ context.Context, k *Key[int], name string) error {
			k.SetTimer(name, k.Now())
			return nil
		},
	}
	for _, cycle := range []string{"timer", "output"} {
		d, err := NewTestDriver(spec, TestConfig{})
		require.NoError(t, err)
		d.driver().MaxSteps = 10
		require.NoError(t, d.Send(slices.Repeat([]*kgo.Record{{Key: []byte("a")}}, 100)...))
		require.ErrorContains(t, d.Send(&kgo.Record{Key: []byte("a"), Value: []byte(cycle)}), "still busy after 10 steps", cycle)
	}
}

func TestDriverReportsACycleButNotTheRemovalOfManyEntries(t *testing.T) {
	items := NewMap[int]("items", JSON[int](1))
	fill := func(k *Key[int], n int) {
		for range n {
			k.State++
			items.Of(k).Put(k.State, 0)
		}
		k.SetTimer("remove", k.Now())
	}
	// Each timer call removes one entry, like a window that closes, and then calls after.
	run := func(after func(k *Key[int])) error {
		d, err := NewTestDriver(Spec[int]{
			Codec: JSON[int](1), Collections: []Collection{items},
			Fold: func(_ context.Context, k *Key[int], _ *kgo.Record) error { fill(k, 100); return nil },
			Timer: func(_ context.Context, k *Key[int], name string) error {
				for first := range items.Of(k).All() {
					items.Of(k).Delete(first)
					k.SetTimer(name, k.Now())
					break
				}
				after(k)
				return nil
			},
		}, TestConfig{})
		require.NoError(t, err)
		d.driver().MaxSteps = 10
		return d.Send(&kgo.Record{Key: []byte("a")})
	}
	require.NoError(t, run(func(*Key[int]) {}))
	for name, cycle := range map[string]func(k *Key[int]){
		"replaces each entry": func(k *Key[int]) { fill(k, 1) },
		"grows":               func(k *Key[int]) { fill(k, 2) },
		"refills": func(k *Key[int]) {
			if items.Of(k).Len() == 0 {
				fill(k, 100)
			}
		},
	} {
		require.ErrorContains(t, run(cycle), "still busy after 10 steps", name)
	}
}
