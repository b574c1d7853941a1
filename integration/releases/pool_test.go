package releases

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file hands over the programs "-pool", in which all keys of a partition share one state.

func TestPreviousReleaseWithASharedState(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	old, current := version{previousRelease.member(t), previousRelease.fencectl(t)}, currentVersion(t)

	for _, way := range [][]string{{"sequential-pool"}, {"sequential-pool", "-replay"}, {"atomic-pool"}} {
		deploy(t, "atomic-pool", fmt.Sprint("two inputs and offset resets, with old ", way), func(d *deployment) {
			d.variants = map[string]string{old.member: way[0]}
			d.CreateTopic(tipsTopic, partitions, nil)
			d.flags = append(d.flags, "-input", d.Input+","+tipsTopic)

			d.fillPools(current.member, []string{d.Input, tipsTopic})
			require.Regexp(d, `^=\d+,\d+[^&]*&[^=]+=\d+,\d+`, d.stateHeader(d.State, "pool-0", format.WritersHeader))
			d.rewind(tipsTopic)
			d.fillPools(old.member, []string{d.Input, tipsTopic}, way[1:]...)
			d.rewind(tipsTopic)
			d.fillPools(current.member, []string{d.Input, tipsTopic})
			d.requireRepartitionRefused("several inputs", old, current)
		})
	}

	// Each state's key hashes to its partition. So once the input's records are gone, only the header shows that the state is shared.
	deploy(t, "atomic-pool", "a repartition after an offset reset", func(d *deployment) {
		d.fillPools(current.member, []string{d.Input})
		d.rewind()
		d.fillPools(current.member, []string{d.Input})

		admin := kadm.NewClient(d.Admin)
		ends, err := admin.ListEndOffsets(d.Ctx, d.Input)
		require.NoError(d, err)
		_, err = admin.DeleteRecords(d.Ctx, ends.Offsets())
		require.NoError(d, err)
		d.requireRepartitionRefused("written for records with other keys", old, current)
	})
}

// fillPools writes some events of each key to each input, and runs the only member until it has counted each event once.
func (d *deployment) fillPools(binary string, inputs []string, flags ...string) {
	d.Helper()
	tr := trafficOf(d, trafficModel{})
	var events []*kgo.Record
	for range 3 {
		for _, topic := range inputs {
			for _, key := range keys {
				event := tr.expect(key, addition{stateKey: fmt.Sprint("pool-", partitionOf(key)), amount: 1})[0]
				event.Topic = topic
				events = append(events, event)
			}
		}
	}
	require.NoError(d, d.Admin.ProduceSync(d.Ctx, events...).FirstErr())

	m := d.start(binary, flags...)
	for _, topic := range inputs {
		for id := range d.Partitions {
			d.await("the input is consumed", func() bool { return d.committedOffset(d.Group, topic, id) == d.End(topic, id) })
		}
	}
	m.stop()
	require.Equal(d, d.wantedSums, tr.sums())
}

// requireRepartitionRefused doubles the input's partitions, and tries to move the states with the fencectl of each version.
func (d *deployment) requireRepartitionRefused(reason string, versions ...version) {
	d.Helper()
	d.Grow(d.Input, partitions)
	for _, v := range versions {
		out, err := exec.CommandContext(d.Ctx, v.fencectl, "repartition", "--brokers", strings.Join(d.Brokers, ","), "--group", d.Group,
			"--input", d.Input, "--snapshots", d.State, "--prefix", d.Group, "--settled", "--partitioner", "murmur2").CombinedOutput()
		require.Error(d, err, "%s", out)
		require.Contains(d, string(out), reason)
	}
	require.Equal(d, partitions, d.PartitionsOf(d.State))
}
