package window_test

import (
	"bytes"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
)

func TestOneEventMatchesMorePartnersThanACallMayChange(t *testing.T) {
	const partners = 280
	key := bytes.Repeat([]byte("k"), 64<<10) // counts for each changed entry
	for _, policy := range []flow.ErrorPolicy{{}, flow.DeadLetters("dead")} {
		spec, err := window.OuterJoin(window.JoinSpec{Left: "l", Right: "r", Output: func(left, right *kgo.Record) (*kgo.Record, error) {
			require.True(t, left != nil && right != nil)
			return &kgo.Record{Topic: "out", Key: left.Key}, nil
		}})
		require.NoError(t, err)
		spec.Poison, spec.Key = policy, func(*kgo.Record) []byte { return key }
		d, err := flow.NewTestDriver(spec, flow.TestConfig{})
		require.NoError(t, err)
		for range partners {
			require.NoError(t, d.Send(&kgo.Record{Topic: "l", Key: key[:1], Timestamp: time.UnixMilli(1)}))
		}
		require.NoError(t, d.Send(&kgo.Record{Topic: "r", Key: key[:1], Timestamp: time.UnixMilli(1)}))
		require.NoError(t, d.EndInput())
		require.Equal(t, partners, len(d.Outputs("out")))
	}
}
