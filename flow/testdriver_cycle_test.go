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
		d.maxSteps = 10
		require.NoError(t, d.Send(slices.Repeat([]*kgo.Record{{Key: []byte("a")}}, 100)...))
		require.ErrorContains(t, d.Send(&kgo.Record{Key: []byte("a"), Value: []byte(cycle)}), "still busy after 10 steps", cycle)
	}
}
