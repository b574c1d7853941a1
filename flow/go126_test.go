package flow_test

import (
	"bytes"
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
)

// temperature has a tag that Go 1.26 ignored.
type temperature struct {
	T int `json:"°C"`
}

func TestAFieldThatGo126StoredUnderAnotherNameNeedsAnUpgrade(t *testing.T) {
	const refusal = `has the member "T", which Go 1.26 wrote`
	encodeAsGo126 := func(v temperature) ([]byte, error) { return fmt.Appendf(nil, `{"T":%d}`, v.T), nil }
	go126 := flow.NewCodec("json", 1, encodeAsGo126, func([]byte) (temperature, error) { return temperature{}, nil })
	unchanged := flow.JSON[temperature](1)
	upgraded := flow.JSON[temperature](2, func(data []byte) ([]byte, error) {
		return bytes.Replace(data, []byte(`"T"`), []byte(`"°C"`), 1), nil
	})

	warming := func(stateCodec, entryCodec flow.Codec[temperature]) flow.Spec[temperature] {
		entries := flow.NewMap[string]("entries", entryCodec)
		return flow.Spec[temperature]{Codec: stateCodec, Collections: []flow.Collection{entries},
			Fold: func(_ context.Context, k *flow.Key[temperature], _ *kgo.Record) error {
				entry, _ := entries.Of(k).Get("e")
				entry.T++
				k.State.T++
				entries.Of(k).Put("e", entry)
				k.Emit(&kgo.Record{Topic: "out", Value: fmt.Append(nil, k.State.T, entry.T)})
				return nil
			}}
	}

	bubble(t, func(c *persistencetest.Cluster) {
		c.Produce(keyed("a", ""))
		m := c.Start(service(warming(go126, go126)))
		c.Settle(m)
		require.NoError(t, m.Stop())

		c.Produce(keyed("a", ""))
		require.ErrorContains(t, c.Start(service(warming(unchanged, upgraded))).Wait(), refusal)
		require.ErrorContains(t, c.Start(service(warming(upgraded, unchanged))).Wait(), refusal)
		view, stop := startView(t, c, flow.ViewConfig[temperature]{Topic: c.Snapshots(), Codec: unchanged})
		require.ErrorContains(t, view.Ready(context.Background()), refusal)
		require.ErrorContains(t, stop(), refusal)

		m = c.Start(service(warming(upgraded, upgraded)))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, []string{"1 1", "2 2"}, values(c.Read("out")))
	})
}
