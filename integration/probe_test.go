package integration

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestTheProbePassesBesideARunningService(t *testing.T) {
	tier.Nightly(t)
	_, err := buildFencectl()
	require.NoError(t, err)

	protocols := map[string]kgo.Opt{"classic": kgo.Balancers(kgo.CooperativeStickyBalancer()), "static": kgo.InstanceID("a"), "KIP-848": kgo.ServerSideBalancer()}
	for _, backend := range []kit.Backend{{TransactionVersion: 2}, {TransactionVersion: 0}} {
		for name, protocol := range protocols {
			t.Run(fmt.Sprintf("transaction.version %d, %s", backend.TransactionVersion, name), func(t *testing.T) {
				backend.Brokers = kafkatest.Shared(t, kafkatest.TransactionVersion(int(backend.TransactionVersion))).Brokers()
				probeBesideService(kit.NewEnv(t, backend, 1), protocol)
			})
		}
	}
}

func probeBesideService(w *kit.Env, protocol kgo.Opt) {
	call := fencectl(w)
	probe := []string{"doctor", "--probe", "--group", w.Group, "--input", w.Input, "--snapshots", w.State, "--prefix", w.Prefix}
	text, _ := call(3, probe...) // two checks need the service
	require.Equal(w, 2, strings.Count(text, "ok    fence, "), "the epoch and stable offsets need no service:\n%s", text)

	member := w.StartKafka(false, []kgo.Opt{protocol})
	owner := member.Own()
	w.Produce(0, "a", "b")
	for _, e := range owner.Events(w, 2) {
		text, _ = call(0, probe...)
		require.Equal(w, 4, strings.Count(text, "ok    fence, "), text)

		snapshot := persistence.Snapshot{Key: e.Key, Value: e.Value, SourceOffset: e.Offset}
		require.NoError(w, owner.Apply(w.Ctx, persistence.Batch{Through: e, Snapshots: []persistence.Snapshot{snapshot}}), "the owner was not fenced")
	}
	require.NoError(w, member.Stop())
	require.EqualValues(w, 2, w.Committed(0).Offset)

	left, err := wire.NewCommittedOffsets(w.Admin, w.Group, w.Topic(w.State)).Get(w.Ctx, 0)
	require.NoError(w, err, "the probe leaves no pending offset")
	require.EqualValues(w, -1, left.Offset, "the probe commits nothing")
}
