package persistence

import (
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/wire"
)

// An input that stays here while another comes and goes has been read on. The next ownership begins where the group is.
func TestAnInputThatStaysIsReadFromWhereTheNextOwnershipBegins(t *testing.T) {
	cfg := defaults()
	cfg.logger = slog.New(slog.DiscardHandler)
	m := offline(cfg, "orders", "profiles")
	inputs := m.topics.Inputs()
	assign := func(topic string, at int64) {
		m.here.add(inputs, map[string][]int32{topic: {0}})
		m.here.locate(inputs, map[string]map[int32]kgo.Offset{topic: {0: kgo.NewOffset().At(at)}})
	}
	moves := func() (moved []bool) {
		p := m.newPartition(0)
		m.here.located(p)
		for _, in := range p.inputs {
			require.True(t, in.isLocated())
			in.begin(offsets.Position{Offset: 100}, wire.Span{})
			_, move := in.start()
			moved = append(moved, move)
		}
		return moved
	}
	assign("orders", 100)
	assign("profiles", 100)
	require.Equal(t, []bool{false, false}, moves())
	require.Equal(t, []int32{0}, m.here.remove(inputs, map[string][]int32{"profiles": {0}}))
	assign("profiles", 100)
	require.Equal(t, []bool{true, false}, moves())
}
