package flow_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
)

func TestNewRejectsAnInvalidCodec(t *testing.T) {
	for want, c := range map[string]flow.Codec[int]{
		"Codec: required":                  nil,
		"required; use":                    flow.WriteOlder[int](nil, nil),
		"a function is nil":                flow.JSON[int](2, nil),
		"1 upgrades for version 3: pass 2": flow.JSON[int](3, func(data []byte) ([]byte, error) { return data, nil }),
	} {
		_, err := flow.New(flow.Spec[int]{Codec: c, Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { return nil }})
		require.ErrorContains(t, err, want)
	}
}

func TestNewRejectsAStateWithAnUnexportedField(t *testing.T) {
	type customer struct {
		Orders int
		cents  int
	}
	_, err := flow.New(flow.Spec[customer]{Codec: flow.JSON[customer](1), Fold: func(_ context.Context, k *flow.Key[customer], _ *kgo.Record) error {
		k.State.cents++
		return nil
	}})
	require.ErrorContains(t, err, "State.cents is unexported")

	_, err = flow.JSON[customer](1).Encode(customer{})
	require.ErrorContains(t, err, "State.cents is unexported")
}

func TestAStateThatARestartWouldChangeIsRefusedBeforeItsOutput(t *testing.T) {
	for refusal, value := range map[string]any{"": []any{1.5, "a", nil}, "(int64) would come back as float64": int64(1), "not valid UTF-8": "\xc8"} {
		state := map[string]any{"sum": value}
		codec := flow.JSON[map[string]any](1)
		_, encodeErr := codec.Encode(state)

		bubble(t, func(c *persistencetest.Cluster) {
			member := c.Start(service(flow.Spec[map[string]any]{Codec: codec, Fold: func(_ context.Context, k *flow.Key[map[string]any], e *kgo.Record) error {
				k.State = state
				k.Emit(&kgo.Record{Topic: "out", Key: e.Key})
				return nil
			}}))
			c.Produce(keyed("ann", "1"))
			time.Sleep(time.Minute)

			if err := member.Stop(); refusal == "" {
				require.NoError(t, errors.Join(err, encodeErr))
				require.Len(t, c.Read("out"), 1)
			} else {
				require.ErrorContains(t, err, refusal)
				require.ErrorContains(t, encodeErr, refusal)
				require.Empty(t, c.Read("out"))
			}
		})
	}
}
