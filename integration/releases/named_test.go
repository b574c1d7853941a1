package releases

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file rolls a service with named states back to a release that does not know them.

func TestPreviousReleaseRefusesNamedStates(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	old, current := previousRelease.member(t), currentMember(t)

	deploy(t, "named", "in memory", func(d *deployment) {
		d.serveAlone(current, "")
		d.requireRefusalOfNamedStates(old)
		d.serveAlone(current, "")
	})
	deploy(t, "named", "on a disk that the previous release continues", func(d *deployment) {
		disk := d.TempDir()
		d.serveAlone(current, disk)
		d.serveAlone(current, "") // leaves values that the disk lacks
		d.requireRefusalOfNamedStates(old, "-disk", disk)
		d.serveAlone(current, disk)
	})
	deploy(t, "named", "on a disk that the previous release fills", func(d *deployment) {
		disk := d.TempDir()
		d.serveAlone(current, "")
		d.requireRefusalOfNamedStates(old, "-disk", disk)
		d.serveAlone(current, disk)
	})
}

// requireRefusalOfNamedStates gives a release's own counter a round of events. The counter must change no state, offset or output.
func (d *deployment) requireRefusalOfNamedStates(binary string, flags ...string) {
	d.Helper()
	d.variants = map[string]string{binary: "sequential"}
	before := d.storedResults()

	d.produce()
	logged := d.requireRefusal("unknown record kind", binary, flags...)
	require.Contains(d, logged, "named")
	require.Equal(d, before, d.storedResults())
}

// storedResults describes the committed outputs, offsets and snapshots.
func (d *deployment) storedResults() []string {
	d.Helper()
	results := d.written()
	for id := range d.Partitions {
		results = append(results, fmt.Sprint("partition ", id, " is at offset ", d.Committed(id).Offset))
		for _, r := range d.Read(d.State, id) {
			results = append(results, fmt.Sprintf("%d: %q is %q", r.Offset, r.Key, r.Value))
		}
	}
	return results
}
